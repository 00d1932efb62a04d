//! Tests of chunked strings: when a string becomes one, what it costs, and that no reply shows it.

use super::{Session, transaction};
use crate::command::evaluation::budget::Budget;
use crate::command::execution::evaluate_part;
use crate::command::family::bitmap::{BitOperator, BitRange, Field, FieldAction, FieldEncoding, Overflow};
use crate::command::family::keyspace::ExpiryRule;
use crate::command::sizes::CHUNK_LEN;
use crate::command::{
    Action, BitmapCommand, Command, Effect, Expiry, HyperLogLogCommand, KeyspaceCommand, Limit, Outcome, Put, PutMode,
    Reply, Size, StringCommand, View, check_collection, evaluate,
};
use crate::key::{Space, ValueType};
use crate::testing::plan;
use crate::testing::state::MapState;
use crate::testing::strategies::string_history;
use crate::version::ClusterVersion;
use bytes::Bytes;
use proptest::proptest;

const MAX_LEN: usize = 1 << 20;

fn set(len: usize) -> Command {
    Put::new(PutMode::Upsert, "k", Vec::from_iter((0..len).map(|at| (at % 251) as u8))).into()
}

fn expire(expiry: Expiry) -> Command {
    KeyspaceCommand::SetExpiry { key: "k".into(), expiry, rule: ExpiryRule::Always }.into()
}

fn append() -> Command {
    StringCommand::Append { key: "k".into(), bytes: "x".into() }.into()
}

fn flip(offset: usize) -> Field {
    Field { encoding: FieldEncoding::BIT, offset: offset as u32, action: FieldAction::Increment(1, Overflow::Wrap) }
}

/// Returns a session with real sizes, in which a string of `len` bytes was set a while ago.
fn session(version: ClusterVersion, len: usize) -> Session {
    let mut session = Session { state: MapState::at(version), ..Session::new() };
    session.context.max_value_len = MAX_LEN;
    session.run(set(len));
    session.run(super::read("k"));
    session
}

fn is_chunked(session: &Session) -> bool {
    session.state.entries()[&"k".into()].value_type == ValueType::ChunkedString
}

proptest! {
    /// The next version of the test build has only plain strings.
    #[test]
    #[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
    fn replies_and_events_are_those_of_plain_strings(steps in string_history(1..=100)) {
        let mut states = [ClusterVersion::Next, ClusterVersion::V9].map(MapState::at);
        let notify = Command::from(Action::SetNotifications("AKEn".parse().unwrap()));
        states.iter_mut().for_each(|state| drop(state.execute(&notify, steps[0].context)));
        for step in &steps {
            let [plain, chunked] = states.each_mut().map(|state| {
                let Outcome { reply, effects, messages } = state.evaluate(&step.command, step.context);
                state.commit(&step.command, effects, step.context);
                (reply, messages)
            });
            assert_eq!(plain, chunked, "{:?}", step.command);
        }
        assert!(states[0].entries().values().all(|record| record.value_type != ValueType::ChunkedString));
    }
}

#[test]
fn only_a_change_to_a_long_string_chunks_it() {
    let chunks = |version, len, command: &Command| {
        let mut session = session(version, len);
        assert!(!session.run(command.clone()).is_failure());
        is_chunked(&session)
    };
    let read_and_expire = StringCommand::ReadAndExpire { key: "k".into(), expiry: Expiry::InMs(5) }.into();
    let set_bit = BitmapCommand::Field { key: "k".into(), field: flip(9) }.into();
    for change in [append(), expire(Expiry::InMs(5)), read_and_expire, set_bit] {
        assert!(chunks(ClusterVersion::V9, 16 << 10, &change), "{change:?}");
        assert!(
            !chunks(ClusterVersion::V9, (16 << 10) - 1, &change) && !chunks(ClusterVersion::Next, 16 << 10, &change)
        );
    }
    let get_bit = BitmapCommand::Field { key: "k".into(), field: Field { action: FieldAction::Get, ..flip(9) } }.into();
    for other in [set(20_000), get_bit, expire(Expiry::Never)] {
        assert!(!chunks(ClusterVersion::V9, 16 << 10, &other));
    }
}

#[test]
fn expiry_right_after_a_write_leaves_no_orphan() {
    let mut session = session(ClusterVersion::V9, 0);
    let pair = [set(20_000), expire(Expiry::InMs(5))];
    session.run(transaction(pair.to_vec()));
    pair.iter().for_each(|command| drop(session.run(command.clone())));
    assert_eq!(session.state.entries().len(), 1);
}

#[test]
fn internal_strings_stay_plain() {
    let mut session = session(ClusterVersion::V9, 0);
    for command in [set(20_000), append()] {
        session.run(Command { database: Space::SCRIPTS, ..command });
    }
    assert_eq!(session.state.entries().len(), 2);
}

#[test]
fn small_change_is_a_small_write() {
    let mut session = session(ClusterVersion::V9, MAX_LEN - 100);
    session.run(append());
    let rename = KeyspaceCommand::Rename { source: "k".into(), destination: "l".into(), replace: true };
    for (command, chunks) in [
        (expire(Expiry::InMs(5)), 0),
        (expire(Expiry::Never), 0),
        (append(), 1),
        (BitmapCommand::Fields { key: "k".into(), fields: [1, 9, 4_000_000].map(flip).into() }.into(), 2),
        (StringCommand::WritePart { key: "k".into(), offset: CHUNK_LEN as u64 - 1, bytes: "ab".into() }.into(), 2),
        (rename.into(), 0),
    ] {
        let effects = session.state.evaluate(&command, session.context).effects;
        let len = |effect: &Effect| if let Effect::Put { value, .. } = effect { value.len() } else { 0 };
        let written: usize = effects.iter().map(len).sum();
        assert!((1..=1280 + chunks * (CHUNK_LEN + 1280)).contains(&written), "{command:?} writes {written} bytes");
        let size = Size { is_chunked: true, ..Size::of_string(MAX_LEN) };
        assert!(super::cost(&command, |_| size).rewritten_bytes <= 3 * CHUNK_LEN, "{command:?}");
        session.run(command);
    }
}

/// These charges are linear, so the longest value that can be configured also stays within the limits.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn longest_string_needs_no_more_work_than_a_plain_one() {
    let (key, other) = (Bytes::from("k"), Bytes::from("l"));
    let commands: [Command; 9] = [
        expire(Expiry::InMs(5)),
        append(),
        StringCommand::ReadAndExpire { key: key.clone(), expiry: Expiry::Never }.into(),
        StringCommand::WritePart { key: key.clone(), offset: 0, bytes: vec![1; MAX_LEN].into() }.into(),
        BitmapCommand::Fields { key: key.clone(), fields: vec![flip(1); 1001] }.into(),
        BitmapCommand::Count { key: key.clone(), range: BitRange::ALL }.into(),
        BitmapCommand::Combine { operator: BitOperator::Not, destination: other.clone(), sources: vec![key.clone()] }
            .into(),
        KeyspaceCommand::Copy { source: key, destination: other, database: None, replace: true }.into(),
        super::read("l"),
    ];
    let mut sessions = [ClusterVersion::Next, ClusterVersion::V9].map(|version| session(version, MAX_LEN - 1));
    for (index, command) in commands.into_iter().enumerate() {
        let [plain, chunked] = sessions.each_mut().map(|session| {
            let (mut budget, mut context) = (Budget::new(MAX_LEN), session.context);
            context.revision = context.revision.instance().next().revision(0);
            evaluate_part(&command, &session.state, context, &mut budget, None).unwrap();
            assert!(budget.spent(Limit::ChunkWork) < 3 * MAX_LEN as u64, "command {index}");
            assert!(budget.spent(Limit::WrittenBytes) < 9 * MAX_LEN as u64 / 8, "command {index}");
            (session.run(command.clone()), budget.spent(Limit::Work))
        });
        assert!(plain == chunked && !plain.0.is_failure(), "command {index}");
    }
    assert!(is_chunked(&sessions[1]));
}

#[test]
fn search_for_a_bit_reads_little_beyond_it() {
    let mut session = session(ClusterVersion::V9, 0);
    session.run(Put::new(PutMode::Upsert, "k", vec![0; MAX_LEN]));
    for offset in [8 * MAX_LEN - 1, 8 * 3 * CHUNK_LEN, 8 * CHUNK_LEN - 1] {
        session.run(BitmapCommand::Field { key: "k".into(), field: flip(offset) });
        let find = BitmapCommand::Find { key: "k".into(), bit: true, range: BitRange::ALL }.into();
        let mut budget = Budget::new(MAX_LEN);
        let found = evaluate_part(&find, &session.state, session.context, &mut budget, None).unwrap().reply;
        assert!(is_chunked(&session) && found == Reply::Integer(offset as i64), "{found:?}");
        assert!(budget.spent(Limit::ChunkWork) < (offset / 4 + 4 * CHUNK_LEN) as u64, "{offset}");
    }
}

#[test]
fn chunked_hyperloglog_is_counted_and_changed() {
    let mut session = Session::new();
    session.context.max_value_len = 1 << 10;
    let add = |element: &'static str| HyperLogLogCommand::Add { key: "k".into(), elements: vec![element.into()] };
    let count = HyperLogLogCommand::Count { keys: vec!["k".into()] };
    for (element, size) in [("a", 1), ("b", 2)] {
        assert_eq!(session.run(add(element)), Reply::Integer(1));
        session.run(expire(Expiry::InMs(9)));
        session.run(count.clone());
        session.run(expire(Expiry::InMs(5)));
        assert!(is_chunked(&session));
        assert_eq!(session.run(count.clone()), Reply::Integer(size));
    }
}

#[test]
fn wrong_chunk_length_is_a_defect_and_a_fault() {
    /// The offset of the metadata in a head without nodes.
    const CHUNK_LEN_AT: usize = 4;
    let mut session = Session::new();
    session.context.max_value_len = 1 << 10;
    for command in [set(16), expire(Expiry::InMs(9)), super::read("k"), expire(Expiry::InMs(5))] {
        session.run(command);
    }
    for (chunk_len, is_valid) in [(4, true), (0, false), (3, false), (5, false)] {
        let mut records = session.state.entries().clone();
        let head = &mut records.get_mut(&"k".into()).unwrap().value;
        *head = [&head[..CHUNK_LEN_AT], &[chunk_len], &head[CHUNK_LEN_AT + 1..]].concat().into();
        let state = MapState::from(records);
        let stored = state.stored("k".into()).unwrap().unwrap();
        assert_eq!(check_collection("k".into(), stored, &mut |_| Ok(None)).is_ok(), is_valid, "{chunk_len}");
        assert_eq!(evaluate(&plan(&super::read("k")), &state, session.context).is_ok(), is_valid, "{chunk_len}");
    }
}
