//! `DUMP` followed by `RESTORE`, for every type.

use super::Session;
use crate::command::family::stream::{NewId, StreamId, StreamOperation};
use crate::command::rdb::{Ambiguous, Encoder, Encoding, version_9};
use crate::command::{Command, CommandError, Context, DumpCommand, Expiry, Reply, Sizes, StreamCommand};
use crate::key::ValueType;
use crate::position::Revision;
use crate::testing::model::{Model, read_all};
use crate::testing::payloads::{seal, values};
use crate::testing::state::MapState;
use crate::testing::strategies::{Step, history};
use crate::version::ClusterVersion::{V9, V10};
use bytes::Bytes;
use proptest::prelude::{prop_assert, prop_assert_eq, proptest};

fn restore(key: &Bytes, payload: impl Into<Bytes>) -> DumpCommand {
    DumpCommand::Restore { key: key.clone(), payload: payload.into(), expiry: Expiry::Never, replace: true }
}

proptest! {
    #[test]
    #[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
    fn restored_keys_equal_their_originals(steps in history(20..=60)) {
        let (mut state, mut copy) = (MapState::new(), MapState::new());
        steps.iter().for_each(|Step { command, context }| _ = state.execute(command, *context));
        let context = Context { max_value_len: 1 << 20, ..steps.last().unwrap().context };
        for ((key, record), number) in state.entries().iter().filter(|(key, _)| key.space.is_database()).zip(1..) {
            let dump = Command::new(key.space, DumpCommand::Dump { key: key.name.clone() });
            let Reply::Bytes(payload) = state.evaluate(&dump, context).reply else { continue };
            let context = Context { revision: Revision::from_raw(number), ..context };
            prop_assert!(!copy.execute(&Command::new(key.space, restore(&key.name, payload.clone())), context).is_failure());
            prop_assert_eq!(copy.evaluate(&dump, context).reply, Reply::Bytes(payload));
            if record.value_type.shown() != ValueType::String {
                let read = Command::new(key.space, read_all(key.name.clone(), record.value_type));
                prop_assert_eq!(copy.evaluate(&read, context).reply, state.evaluate(&read, context).reply);
            }
        }
    }
}

#[test]
fn empty_collections_and_repeated_members_change_nothing() {
    let mut session = Session::with("key", "old");
    for (encoding, members) in [(Encoding::List, &[][..]), (Encoding::Set, &["a", "b", "a"])] {
        let mut encoder = Encoder::begin(encoding);
        encoder.number(members.len() as u64);
        members.iter().for_each(|member| encoder.string(member.as_bytes()));
        let reply = session.run(restore(&"key".into(), encoder.finish()));
        assert_eq!(reply, Reply::Failed(CommandError::Other("Bad data format".into())));
    }
    assert_eq!(session.value("key"), Some(&b"old"[..]));
}

#[test]
fn only_a_payload_that_is_small_once_decompressed_is_an_ordinary_write() {
    let is_large = |payload: Vec<u8>| {
        let sizes = Sizes { max_value_len: 64 << 20, look_up: &|_| Default::default(), small_writes_len: 0 };
        crate::testing::plan(&restore(&"key".into(), payload).into()).cost(&sizes).0.demand.worst_case > 0
    };
    let list = |len: u64| {
        let mut encoder = Encoder::begin(Encoding::List);
        encoder.number(len);
        (0..len).for_each(|_| encoder.string(b"e"));
        encoder.finish()
    };
    // An LZF string: one literal byte, and references that each repeat it 264 times.
    let compressed = |references: u32| {
        let body = [b"\0x".to_vec(), b"\xe0\xff\0".repeat(references as usize)].concat();
        let lengths = [body.len() as u32, 1 + 264 * references].map(|len| [&[0x80][..], &len.to_be_bytes()].concat());
        Vec::from(seal(&[b"\0\xc3", &lengths.concat()[..], &body].concat(), 11))
    };
    assert_eq!([list(100), list(20_000), compressed(10), compressed(10_000)].map(is_large), [false, true, false, true]);
}

fn context() -> Context {
    Context { revision: Revision::from_raw(1), now_ms: 1000, max_value_len: 1 << 20 }
}

fn dump() -> Command {
    DumpCommand::Dump { key: "key".into() }.into()
}

#[test]
fn stream_with_an_ambiguous_string_is_dumped_only_at_version_9() {
    let fields = vec![("body".into(), vec![b'x'; 16_378].into())];
    let id = NewId::Exact(StreamId { ms: 1, sequence: 1 });
    let add =
        StreamCommand::one("key".into(), StreamOperation::Add { id, fields, trim: None, only_if_exists: false }).into();
    let (mut old, mut new, mut model) = (MapState::at(V9), MapState::at(V10), Model::at(V10));
    let _ = (old.execute(&add, context()), new.execute(&add, context()), model.execute(&add, context()));
    let refusal = Reply::Failed(Ambiguous(16_378).into());
    assert_eq!([new.execute(&dump(), context()), model.execute(&dump(), context())], [refusal.clone(), refusal]);

    let Reply::Bytes(payload) = old.execute(&dump(), context()) else { panic!("version 9 has changed") };
    assert_eq!(version_9::check_dump(&payload), Err(Ambiguous(16_378)));
    assert!(version_9::restores_correctly([&payload[..]], context().max_value_len, &mut 0).unwrap());
}

#[test]
fn version_9_still_takes_a_wrong_count_and_refuses_old_encodings() {
    let wrong_count = b"\x14\x0a\x0a\0\0\0\x02\0\x81a\x02\xff";
    let ziplist = values().into_iter().find(|value| value[0] == 10).unwrap();
    for (payload, failures) in [
        (seal(wrong_count, 11), [false, true]),
        (seal(&ziplist, 9), [true, false]),
        (seal(b"\0\x01v", 15), [true, false]),
    ] {
        let command = restore(&"key".into(), payload.clone()).into();
        assert_eq!([V9, V10].map(|version| MapState::at(version).execute(&command, context()).is_failure()), failures);
        assert!(!version_9::restores_correctly([&payload[..]], context().max_value_len, &mut 0).unwrap());
    }
}

#[test]
fn what_is_expanded_or_passed_over_is_charged_even_if_nothing_is_restored() {
    // One byte and 3,000 references to it, where a listpack should be.
    let (compressed, len) = ([&b"\0x"[..], &b"\xe0\xff\0".repeat(3000)].concat(), 1 + 264 * 3000_u32);
    let set = |len: u32| {
        let lens = [compressed.len() as u32, len].map(|len| [&[0x80][..], &len.to_be_bytes()].concat()).concat();
        [&b"\x14\xc3"[..], &lens, &compressed].concat()
    };
    let module = [&b"\x07\x01"[..], &b"\x02\x00".repeat(10_000), b"\0"].concat();
    let empty_nodes = [&b"\x12\x67\x10"[..], &b"\x02\x07\x07\0\0\0\0\0\xff".repeat(10_000)].concat();
    let long_score = b"\x11\x21\x21\0\0\0\x02\0\x81a\x02\x951.0000000000000000001\x16\xff\0".to_vec();
    for (value, least) in
        [(set(len), len / 2), (set(len + 1), len / 2), (module, 320_000), (empty_nodes, 480_000), (long_score, 8192)]
    {
        let command = restore(&"key".into(), seal(&value, 11)).into();
        let [old, new] = [V9, V10].map(|version| MapState::at(version).execute_with_work(&command, context()));
        assert!(old.0.is_failure() && new.0.is_failure());
        assert!((1..2).contains(&((new.1 - old.1) / u64::from(least))), "{} and {} for {least}", old.1, new.1);
    }
}
