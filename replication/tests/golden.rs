//! Checks the encodings of payloads and of the replica handshake, byte for byte.
//!
//! After a deliberate change, `SKINK_REGENERATE_GOLDEN=1 cargo test --workspace --test golden written` regenerates the
//! fixtures. Compressed data is only checked for decoding, because another zstd version may compress differently.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its helpers too")]

use bytes::Bytes;
use skink_engine::command::{
    BitCommand, BitOperator, BitRange, BitUnit, Command, Condition, Expiry, ExpiryRule, Field, FieldAction,
    FieldEncoding, Float, Order, Overflow, Pattern, Precondition, Put, PutMode, Range, RangeQuery, SubsequenceOutput,
    SubsequenceQuery, Transaction, Unmet,
};
use skink_engine::key::KeyHash;
use skink_engine::position::Revision;
use skink_replication::batch::{BatchEncoder, LocalCommand, decode};
use skink_replication::header::Content;
use skink_replication::transport::fuzzing;
use skink_replication::wire::WireVersions;
use std::fs;
use std::ops::Bound;
use std::path::{Path, PathBuf};

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name)
}

/// Reads a fixture, first replacing it with `bytes` if regeneration is requested.
fn fixture(name: &str, bytes: &[u8]) -> Vec<u8> {
    if std::env::var_os("SKINK_REGENERATE_GOLDEN").is_some_and(|value| value == "1") {
        fs::create_dir_all(path("")).unwrap();
        fs::write(path(name), bytes).unwrap();
    }
    fs::read(path(name)).unwrap()
}

/// Returns every command, and every variant within a command, at least once.
fn commands() -> Vec<Command> {
    let key = || Bytes::from_static(b"key");
    let keys = || vec![Bytes::from_static(b"key"), Bytes::from_static(b"\x00\xff")];
    let put = |mode, condition, expiry, return_previous, unmet| {
        Command::Put(Put { condition, expiry, return_previous, unmet, ..Put::new(mode, key(), "value") })
    };
    let range = |start, end, pattern| RangeQuery { pattern, ..RangeQuery::new(Range { start, end }, 300) };
    let rules =
        [ExpiryRule::Always, ExpiryRule::IfNone, ExpiryRule::IfSome, ExpiryRule::IfLater, ExpiryRule::IfEarlier];
    let mut commands = vec![
        put(PutMode::Create, None, Expiry::Never, false, Unmet::Fail),
        put(PutMode::Update, Some(Condition::ValueIs("old".into())), Expiry::Keep, true, Unmet::Missing),
        put(
            PutMode::Upsert,
            Some(Condition::RevisionIs(Revision::from_raw(70_000))),
            Expiry::InMs(-1),
            false,
            Unmet::Fail,
        ),
        put(PutMode::Upsert, None, Expiry::AtMs(1_700_000_000_000), false, Unmet::Fail),
        Command::PutMany { entries: vec![(key(), "value".into())], only_if_none_exists: true },
        Command::Delete { key: key(), condition: None },
        Command::DeleteMany { keys: keys() },
        Command::Read { key: key() },
        Command::ReadMany { keys: keys() },
        Command::Exists { keys: keys() },
        Command::Length { key: key() },
        Command::TimeToLive { key: key() },
        Command::ReadPart { key: key(), start: 0, end: -1 },
        Command::WritePart { key: key(), offset: 200, bytes: "part".into() },
        Command::Append { key: key(), bytes: "more".into() },
        Command::Increment { key: key(), by: i64::MIN },
        Command::ReadRange(range(Bound::Unbounded, Bound::Included(key()), None)),
        Command::CountRange(range(Bound::Excluded(key()), Bound::Unbounded, Some(Pattern::Like("k%".into())))),
        Command::Scan { cursor: 1 << 40, limit: 10, pattern: Some(Pattern::Glob("k*".into())) },
        Command::Count,
        Command::Flush,
        Command::Transaction(Transaction {
            preconditions: vec![
                Precondition { key: key(), revision: Some(Revision::from_raw(7)) },
                Precondition { key: key(), revision: None },
            ],
            commands: vec![Command::Count, Command::Read { key: key() }],
            all_or_nothing: true,
        }),
        Command::Sweep { keys: keys() },
    ];
    commands.extend(rules.map(|rule| Command::SetExpiry { key: key(), expiry: Expiry::InMs(500), rule }));
    let descending = RangeQuery { order: Order::Descending, ..range(Bound::Unbounded, Bound::Unbounded, None) };
    commands.push(Command::DeleteRange(RangeQuery { with_values: false, ..descending.clone() }));
    commands.push(Command::ReadRange(descending));
    commands.extend([
        Command::Delete { key: key(), condition: Some(Condition::ValueIsNot("old".into())) },
        Command::SetExpiry { key: key(), expiry: Expiry::InMs(500), rule: ExpiryRule::IfSomeAndEarlier },
        Command::Rename { source: key(), destination: "to".into(), replace: true },
        Command::Copy { source: key(), destination: "to".into(), replace: false },
        Command::Describe { key: key() },
        Command::RandomKey { seed: 300 },
    ]);
    commands.extend(computing_commands());
    commands
}

fn computing_commands() -> impl Iterator<Item = Command> {
    let key = || Bytes::from_static(b"key");
    let actions = [
        FieldAction::Get,
        FieldAction::Set(-1, Overflow::Wrap),
        FieldAction::Increment(1, Overflow::Saturate),
        FieldAction::Increment(2, Overflow::Fail),
    ];
    let fields = actions.map(|action| Field { encoding: FieldEncoding::new(true, 9).unwrap(), offset: 300, action });
    let bits = [
        BitCommand::Fields { key: key(), fields: fields.to_vec() },
        BitCommand::Count { key: key(), range: BitRange::ALL },
        BitCommand::Find { key: key(), bit: true, range: BitRange { start: 1, end: Some(-2), unit: BitUnit::Bit } },
    ];
    let combinations = [BitOperator::And, BitOperator::Or, BitOperator::Xor, BitOperator::Not]
        .map(|operator| BitCommand::Combine { operator, destination: key(), sources: vec!["a".into()] });
    let subsequences = [SubsequenceOutput::Bytes, SubsequenceOutput::Length, SubsequenceOutput::Matches { min_len: 4 }]
        .map(|output| Command::Subsequence(SubsequenceQuery { keys: ["a".into(), "b".into()], output }));
    let increment = Command::IncrementFloat { key: key(), by: Float::new(0.1) };
    bits.into_iter().chain(combinations).map(Command::Bits).chain(subsequences).chain([increment])
}

fn encode(commands: &[Command]) -> (Content, Bytes) {
    let local: Vec<LocalCommand> =
        commands.iter().map(|command| LocalCommand { command: command.clone(), is_ordered: true }).collect();
    BatchEncoder::default().encode(&local, |key| KeyHash::of(key, 0x1122_3344_5566_7788))
}

#[test]
fn plain_payload_is_written_and_read_unchanged() {
    let (_, payload) = encode(&commands());
    assert_eq!(payload[0] % 2, 0, "short payloads are not compressed");
    let golden = fixture("payload-plain.bin", &payload);
    assert_eq!(decode(&Bytes::from(golden.clone())).unwrap(), commands());
    assert_eq!(payload, golden);
}

#[test]
fn compressed_payload_written_earlier_still_decodes() {
    let many = vec![Command::Append { key: "key".into(), bytes: vec![b'x'; 100].into() }; 40];
    let (_, payload) = encode(&many);
    assert_eq!(payload[0] % 2, 1);
    assert_eq!(decode(&fixture("payload-zstd.bin", &payload).into()).unwrap(), many);
}

#[test]
fn handshake_is_written_and_read_unchanged() {
    let versions = WireVersions::new(4, 4);
    let [hello, welcome] = fuzzing::conversation(versions);
    let messages = [&hello, &welcome, &fuzzing::refusal("a reason")];
    let frames: Vec<u8> = messages.iter().flat_map(|message| fuzzing::frame(message)).collect();
    let golden = fixture("transport-handshake.bin", &frames);
    assert_eq!(frames, golden);
    let frame_len = |start: usize| 8 + u32::from_le_bytes(golden[start..start + 4].try_into().unwrap()) as usize;
    let second = frame_len(0);
    assert!(fuzzing::is_taken(&golden[8..second], &golden[second + 8..second + frame_len(second)], versions));
}
