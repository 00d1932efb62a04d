//! Tests of drafts and stored scripts.

use super::scripts::MAX_EVICTABLE;
use super::{Draft, DraftError, InFlight};
use crate::command::family::stream::{NewId, Progress, ReadPosition, Reader, SEEN_PRECISION_MS, StreamOperation};
use crate::command::{
    Action, Command, Context, DatabaseCommand, Effect, KeyspaceCommand, MAX_DRAFT_MEMORY, MAX_KEY_LEN,
    MAX_KEYS_PER_COMMAND, Publish, Put, PutMode, Reply, StreamCommand, WriteKind,
};
use crate::engine::{Engine, EngineOptions};
use crate::env::sim::environment;
use crate::key::{Key, Space};
use crate::position::Instance;
use crate::testing::model::{Model, agree};
use crate::testing::strategies::{MAX_VALUE_LEN, databases, history};
use bytes::Bytes;
use proptest::proptest;
use std::path::Path;
use std::sync::Arc;

const MAX_SIZE: usize = 32 << 20;

fn open(max_value_len: u32) -> Arc<Engine> {
    let options = EngineOptions { segments: 3, log_file_len: 2 << 20, max_value_len, ..EngineOptions::default() };
    Arc::new(Engine::open(environment(1, 64 << 20).0, Path::new("/data"), options).unwrap().0)
}

fn begin(engine: &Arc<Engine>, instance: u64, now_ms: u64) -> Draft {
    Draft::new(engine, Instance::new(instance).unwrap().revision(0), now_ms, MAX_SIZE)
}

fn close(draft: &mut Draft) -> Option<(Context, Command)> {
    Some((draft.context(), draft.close().unwrap()?.into_command()))
}

fn execute(engine: &Engine, (context, command): (Context, Command)) {
    let reply = engine.store().execute(&command, context).unwrap();
    let Reply::Transaction(replies) = &reply else { panic!("{reply:?}") };
    assert!(!replies.iter().any(|reply| matches!(reply, Reply::Failed(_))), "{reply:?}");
}

fn put(key: &'static str, value: impl Into<Bytes>) -> Command {
    Put::new(PutMode::Upsert, key, value).into()
}

fn id(number: usize) -> [u8; 20] {
    format!("{number:020}").into_bytes().try_into().unwrap()
}

proptest! {
    #[test]
    #[ignore = "slow: takes several seconds"]
    fn rounds_equal_sequential_execution(steps in history(1..=120), round_len in 1..40_usize, call_len in 1..8_usize) {
        let (engine, mut model) = (open(MAX_VALUE_LEN as u32), Model::new());
        for (round, instance) in steps.chunks(round_len).zip(1..) {
            let (now_ms, mut batch) = (round[0].context.now_ms, Vec::new());
            let mut draft = begin(&engine, instance, now_ms);
            for call in round.chunks(call_len) {
                for command in call.iter().flat_map(|step| step.command.parts()).filter(|part| !part.is_transaction()) {
                    let (expected, reply) = (model.execute(command, draft.context()), draft.evaluate(command).unwrap());
                    assert!(agree(&expected, &reply), "{command:?}: {reply:?} instead of {expected:?}");
                }
                batch.extend(close(&mut draft));
            }
            batch.into_iter().for_each(|transaction| execute(&engine, transaction));
            for (read, expected) in databases().into_iter().flat_map(|database| model.read_back(database, now_ms)) {
                let reply = engine.store().execute(&read, draft.context()).unwrap();
                assert!(agree(&expected, &reply), "{read:?}: {reply:?} instead of {expected:?}");
            }
        }
    }
}

#[test]
fn consumer_of_a_stream_may_use_the_reserve_of_the_disk() {
    let (engine, progress) = (open(1 << 20), Ok(Progress { last_id: None, entries_read: None }));
    let reader = Some(Box::new(Reader { group: "g".into(), consumer: "c".into(), acknowledges: true }));
    let poll = StreamCommand::Read { keys: vec!["s".into()], after: vec![Ok(ReadPosition::New)], count: 1, reader };
    let on_stream = |operation| StreamCommand::one("s".into(), operation);
    let create = on_stream(StreamOperation::CreateGroup { name: "g".into(), progress, creates_stream: true });
    let fields = vec![("f".into(), "v".into())];
    let add = on_stream(StreamOperation::Add { id: NewId::Automatic, fields, trim: None, only_if_exists: false });
    let (adds, consumes) = (WriteKind::Add, WriteKind::Consume);
    let steps = [(&create, adds), (&poll, consumes), (&poll, consumes), (&add, adds), (&poll, consumes)];
    for ((command, kind), instance) in steps.into_iter().zip(1..) {
        let mut draft = begin(&engine, instance, (1 << 40) + instance * SEEN_PRECISION_MS);
        draft.evaluate(&command.clone().into()).unwrap();
        assert_eq!(draft.write_kind(), kind, "at {instance}");
        execute(&engine, close(&mut draft).unwrap());
    }
}

#[test]
fn outcome_is_committed_only_at_its_instance_and_time() {
    let engine = open(100);
    let mut draft = begin(&engine, 7, 1000);
    draft.evaluate(&put("key", "value")).unwrap();
    let (plan, (drafted, _)) = (draft.close().unwrap(), draft.finish().unwrap());
    let commit = |instance, now_ms| drafted.commit(&engine, plan.iter(), Instance::new(instance).unwrap(), now_ms);
    assert!(!commit(8, 1000).unwrap() && !commit(7, 1001).unwrap());
    assert_eq!(engine.store().key_count(), 0);
    assert!(commit(7, 1000).unwrap());
    assert_eq!(engine.store().key_count(), 1);
}

#[test]
fn draft_with_unclosed_writes_has_no_outcome() {
    let engine = open(100);
    let mut draft = begin(&engine, 1, 1000);
    draft.evaluate(&put("kept", "value")).unwrap();
    draft.close().unwrap();
    draft.evaluate(&put("discarded", "value")).unwrap();
    assert!(draft.finish().is_none());
}

#[test]
fn only_keys_of_other_batches_in_flight_conflict() {
    let engine = open(100);
    let digest = |key: Key<'_>| engine.store().hash(key).digest();
    let written = [digest("busy".into()), digest(Key::new(Space::SCRIPTS, &id(1)))];
    let follow = || {
        let mut draft = begin(&engine, 2, 1000);
        let may_write = Box::new(move |digest| written.contains(&digest));
        draft.follow(InFlight { executed: Instance::ZERO, drafted: None, may_write });
        draft.evaluate(&put("free", "value")).unwrap();
        assert!(!draft.has_script(&id(2)).unwrap() && !draft.has_conflict());
        draft
    };
    let read = KeyspaceCommand::Exists { keys: vec!["free".into(), "busy".into()] }.into();
    for command in [put("busy", "value"), read, DatabaseCommand::Count.into()] {
        let mut draft = follow();
        assert!(matches!(draft.evaluate(&command), Err(DraftError::Conflict)) && draft.has_conflict());
    }
    assert!(matches!(follow().has_script(&id(1)), Err(DraftError::Conflict)));
}

#[test]
fn transaction_fits_its_maximum_size() {
    let engine = open(1000);
    let sizes = (0..1000).map_while(|len| {
        let mut draft = Draft::new(&engine, Instance::MAX.revision(0), u64::MAX, 500);
        draft.evaluate(&put("key", vec![0; len])).ok()?;
        let (_, command) = close(&mut draft)?;
        command.is_transaction().then(|| crate::testing::plan(&command).size())
    });
    assert!((400..=500).contains(&sizes.max().unwrap()));
}

#[test]
fn scripts_outlive_flushes_until_they_are_removed() {
    let (engine, source) = (open(1000), Bytes::from("return 1"));
    for (flush, number) in [(DatabaseCommand::FlushAll, 1), (DatabaseCommand::Flush, 2)] {
        let mut draft = begin(&engine, number as u64, 1000);
        draft.evaluate(&put("key", "value")).unwrap();
        draft.pin_script(id(number), &source).unwrap();
        draft.evaluate(&flush.into()).unwrap();
        execute(&engine, close(&mut draft).unwrap());
        assert_eq!(engine.store().key_count(), 0);
    }
    let mut draft = begin(&engine, 3, 1000);
    assert_eq!([1, 2, 3].map(|number| draft.script(&id(number)).unwrap()), [Some(source.clone()), Some(source), None]);
    draft.remove_scripts().unwrap();
    execute(&engine, close(&mut draft).unwrap());
    assert_eq!(engine.store().key_count_in(Space::SCRIPTS), 0);
}

#[test]
fn eviction_spares_pinned_and_recently_used_scripts() {
    let (engine, source) = (open(1 << 20), Bytes::from("return 1"));
    let mut draft = begin(&engine, 1, 1000);
    for number in 0..3 * MAX_EVICTABLE {
        draft.cache_script(id(number), &source, |script| u64::from(*script == id(1))).unwrap();
        draft.pin_script(id(0), &source).unwrap();
    }
    assert_eq!(
        [0, 1, 2, 3 * MAX_EVICTABLE - 1].map(|number| draft.has_script(&id(number)).unwrap()),
        [true, true, false, true]
    );
    execute(&engine, close(&mut draft).unwrap());
    assert!(engine.store().key_count_in(Space::SCRIPTS) <= MAX_EVICTABLE as u64 + 2);
}

#[test]
fn stored_bytes_are_bounded() {
    let (engine, source) = (open(1 << 20), Bytes::from(vec![b' '; 1 << 20]));
    let mut draft = begin(&engine, 1, 1000);
    for number in 0..40 {
        draft.cache_script(id(number), &source, |_| 0).unwrap();
        draft.close().unwrap();
    }
    assert_eq!((0..40).filter(|number| draft.has_script(&id(*number)).unwrap()).count(), 16);
    (100..116).for_each(|number| draft.pin_script(id(number), &source).unwrap());
    assert!(
        matches!(draft.pin_script(id(116), &source), Err(DraftError::OverLimit(text)) if text.contains("SCRIPT FLUSH"))
    );
}

#[test]
fn drafted_effects_are_bounded_for_the_whole_draft() {
    let engine = open(1 << 20);
    for (keys, is_kept) in [(10, true), (20, false)] {
        let mut draft = begin(&engine, 1, 1000);
        for number in 0..40 {
            draft.evaluate(&Put::new(PutMode::Upsert, (number % keys).to_string(), vec![0; 1_000_000]).into()).unwrap();
            draft.close().unwrap();
        }
        assert_eq!(draft.finish().is_some(), is_kept);
    }
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn call_beyond_any_limit_of_a_transaction_logs_only_its_last_record() {
    let engine = open(1 << 20);
    let context = Context { revision: Instance::ZERO.revision(0), now_ms: 0, max_value_len: 1 << 20 };
    engine.store().execute(&put("long", vec![0; 1_000_000]), context).unwrap();
    let rewrite =
        KeyspaceCommand::Copy { source: "long".into(), destination: "key".into(), database: None, replace: true }
            .into();
    let delete = KeyspaceCommand::Delete { keys: vec!["key".into(); MAX_KEYS_PER_COMMAND + 1] }.into();
    let calls =
        [(put("key", "x"), MAX_KEYS_PER_COMMAND + 1), (rewrite, 700), (put("key", vec![0; 1 << 20]), 33), (delete, 1)];
    for ((command, count), instance) in calls.into_iter().zip(1..) {
        let mut draft = begin(&engine, instance, 1000);
        assert!((0..count).all(|_| !draft.evaluate(&command).unwrap().is_failure()));
        let (context, command) = close(&mut draft).unwrap();
        assert!(matches!(&command.action, Action::Apply(apply) if apply.effects.len() == 1));
        assert_eq!(engine.store().execute(&command, context).unwrap(), Reply::Written(context.revision));
        assert_eq!(engine.store().revision_of("key".into()), Some(context.revision));
    }
}

#[test]
fn memory_of_records_and_messages_is_bounded() {
    let (engine, value) = (open(1 << 20), Bytes::from(vec![0; 1 << 20]));
    let mut draft = begin(&engine, 1, 1000);
    let commands = (0..1000).map(|number| match number % 2 {
        0 => Put::new(PutMode::Upsert, number.to_string(), value.clone()).into(),
        _ => Publish { channel: "channel".into(), message: value.clone(), is_sharded: false }.into(),
    });
    assert_eq!(commands.take_while(|command| draft.evaluate(command).is_ok()).count(), MAX_DRAFT_MEMORY >> 20);
}

#[test]
fn malformed_records_have_no_effect() {
    let engine = open(100);
    let mut draft = begin(&engine, 1, 1000);
    draft.log_records_beyond(64);
    draft.evaluate(&put("key", "value")).unwrap();
    draft.evaluate(&Publish { channel: "channel".into(), message: "text".into(), is_sharded: false }.into()).unwrap();
    let (context, command) = close(&mut draft).unwrap();
    for invalid in [
        Effect::Flush,
        Effect::Delete { key: "key".into() },
        Effect::Delete { key: vec![b'z'; MAX_KEY_LEN + 1].into() },
    ] {
        let Action::Apply(mut apply) = command.action.clone() else { panic!("{command:?}") };
        apply.effects.push(invalid);
        assert!(engine.store().execute(&Action::Apply(apply).into(), context).unwrap().is_failure());
    }
    assert_eq!(engine.store().key_count(), 0);
    assert_eq!(engine.store().take_published(Instance::MAX, Instance::ZERO).messages, []);
}
