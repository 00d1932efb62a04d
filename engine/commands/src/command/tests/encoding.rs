//! Pins the encoding of commands.
//!
//! `tests/golden/commands.txt` has the bytes of one sample per line. A byte that is a tag is followed by the number of
//! values that decode in its place, so a new variant changes the file even without a sample. `just golden` rewrites it.

mod collections;
mod sorted_set;
mod stream;

use crate::command::HashCommand;
use crate::command::cache::{Cache, CacheDeclaration, CachePattern};
use crate::command::family::bitmap::{BitOperator, BitRange, BitUnit, Field, FieldAction, FieldEncoding, Overflow};
use crate::command::family::delivery::{DeliveryRecord, DeliverySlot, Keep};
use crate::command::family::hash::HashOperation;
use crate::command::family::keyspace::{ExpiryRule, Property, TimeForm};
use crate::command::family::list::ListOperation;
use crate::command::family::list::Side;
use crate::command::family::migration::{ChangedKeys, Difference, Page};
use crate::command::family::string::{BoundedIncrement, Bounds, SubsequenceOutput};
use crate::command::restore_point::{self, Cause, Change, Deletion, PointNote};
use crate::command::{
    Action, Apply, BitmapCommand, Command, Condition, DatabaseCommand, DeliveryCommand, DumpCommand, Effect, Expiry,
    Flush, HyperLogLogCommand, KeyEvent, KeyspaceCommand, Message, Order, OrphanPart, Pattern, Precondition, Publish,
    Put, PutMode, Range, RangeQuery, RowCommand, RowOperation, StringCommand, Transaction, TreeId, Unmet,
};
use crate::command::{Context, Handover, ListCommand, Move, OwnershipChange, Step};
use crate::key::slot::Slot;
use crate::key::slot::SlotSet;
use crate::key::{KeyBuf, Space, ValueType};
use crate::position::Instance;
use crate::position::Revision;
use crate::testing::state::MapState;
use crate::version::ClusterVersion;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::fs;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

/// The number of values that a tag of one byte can have.
const TAG_VALUES: u8 = 128;

fn key() -> Bytes {
    "key".into()
}

fn keys() -> Vec<Bytes> {
    vec![key(), Bytes::from_static(b"\x00\xff")]
}

/// Returns every command, and every variant within a command, at least once. Fields of one type have different values.
pub(super) fn samples() -> Vec<Command> {
    let other = Space::database(15).unwrap();
    let preconditions = vec![
        Precondition { key: key().into(), revision: Some(Revision::from_raw(7)) },
        Precondition { key: KeyBuf::new(other, key()), revision: None },
    ];
    let commands = vec![Command::new(other, DatabaseCommand::Count)];
    let mut all = vec![Transaction { preconditions, commands, all_or_nothing: true }.into()];
    all.push(Publish { channel: key(), message: "text".into(), is_sharded: true }.into());
    all.extend(database().into_iter().map(Command::from));
    all.extend(keyspace(other).into_iter().map(Command::from));
    all.extend(string().into_iter().map(Command::from));
    all.extend(bitmap().into_iter().map(Command::from));
    all.push(HyperLogLogCommand::Add { key: key(), elements: keys() }.into());
    all.push(HyperLogLogCommand::Count { keys: keys() }.into());
    all.push(HyperLogLogCommand::Merge { keys: keys() }.into());
    all.extend(collections::hash().into_iter().map(Command::from));
    all.extend(collections::list().into_iter().map(Command::from));
    all.extend(collections::set().into_iter().map(Command::from));
    all.extend(sorted_set::sorted_set().into_iter().map(Command::from));
    all.extend(sorted_set::geo().map(Command::from));
    all.push(sorted_set::sort().into());
    all.extend(stream::samples().into_iter().map(Command::from));
    all.push(DumpCommand::Dump { key: key() }.into());
    all.push(DumpCommand::Restore { key: key(), payload: "text".into(), expiry: Expiry::Never, replace: true }.into());
    all.push(Action::Finalize(ClusterVersion::V9).into());
    all.extend(delivery().map(Command::from));
    all.extend([Flush::Database(other), Flush::All].map(apply));
    all.push(Action::SetNotifications("Egx".parse().unwrap()).into());
    all.push(DatabaseCommand::RankBySize(RangeQuery::new(Range::all(), 2)).into());
    all.extend(row().map(|operation| RowCommand { key: key(), operation }.into()));
    let pattern = Some(Pattern::Slot(Slot::of(b"key")));
    all.push(DatabaseCommand::CountRange(RangeQuery { pattern, ..RangeQuery::new(Range::all(), 2) }).into());
    all.push(apply_with_chunks());
    all.extend(ownership_steps().map(|step| OwnershipChange { after_steps: 3, seen_steps: 300, step }.into()));
    all.push(page().into());
    all.push(Action::Finalize(ClusterVersion::V10).into());
    let (keep, slot) = (vec![Keep::MESSAGE | Keep::CALL, Keep::ID], DeliverySlot(*b"0123456789abcdef"));
    all.push(DeliveryCommand::TakeJob { keys: keys(), keep, side: Side::Right, slot, names_key: false }.into());
    all.push(KeyspaceCommand::Inspect { key: key(), property: Property::Revision }.into());
    all.extend(notes(other).map(|note| Action::Note(note.into()).into()));
    let patterns = vec![CachePattern { database: Some(other), glob: "k*".into() }];
    all.push(CacheDeclaration { replica: 2, cache: Some(Arc::new(Cache { patterns, limit: 300 })) }.into());
    all.push(KeyspaceCommand::Evict { key: key(), revision: Revision::from_raw(7) }.into());
    let (entries, mode, expiry) = (vec![(key(), "value".into())], PutMode::Update, Expiry::InMs(500));
    all.push(StringCommand::PutManyExpiring { entries: entries.clone(), mode, expiry }.into());
    let operation = HashOperation::SetExpiringIf { entries, expiry, mode, key_exists: true };
    all.push(HashCommand { key: key(), operation }.into());
    let floats = Bounds::Float { by: "0.5".into(), min: None, max: Some("3".into()) };
    for bounds in [Bounds::Integer { by: 1, min: -2, max: 3 }, floats] {
        let increment = Box::new(BoundedIncrement { bounds, saturates: true, expiry, keeps_expiry: false });
        all.push(StringCommand::IncrementWithin { key: key(), increment }.into());
    }
    all.extend(stream::of_version_10().into_iter().map(Command::from));
    all
}

fn notes(database: Space) -> impl Iterator<Item = PointNote> {
    use Cause::{Delete, FlushAll, FlushDb, Hourly, Import, MoreDeletions, Named, Undo, Update};
    let (point, revision) = (Instance::new(300).unwrap(), Revision::from_raw(7));
    let deletes = [None, Some(RangeQuery::new(Range::all(), 2))].map(|query| Deletion { database, query }).into();
    let change = Change { cause: Cause::DeleteWhere, user: "user".into(), name: "name".into(), deletes };
    let keys = vec![(database, key(), Some(revision)), (Space::DEFAULT, key(), None)];
    let keys = restore_point::ChangedKeys { change: revision, part: 2, is_last: true, keys };
    let causes = [FlushAll, FlushDb, MoreDeletions, Delete, Update, Import, Undo, Named, Hourly];
    let changes = [change].into_iter().chain(causes.map(|cause| Change::new(cause, "")));
    changes.map(move |change| PointNote::Change(point, change)).chain([PointNote::Keys(point, keys), PointNote::Erase])
}

fn ownership_steps() -> [Step; 11] {
    let slots: SlotSet = "0-5,300".parse().unwrap();
    let moving = Move { slots: slots.clone(), peer: "b".into(), peer_cluster: 300, peer_steps: 2 };
    [
        Step::Export(moving.clone()),
        Step::Freeze,
        Step::Release { compared_at_ms: 300 },
        Step::Abort("reason".into()),
        Step::Finish,
        Step::Import(moving),
        Step::Own(Handover { time_ms: 300, revision: Revision::from_raw(7) }),
        Step::Discard,
        Step::Purged,
        Step::Claim(slots.clone()),
        Step::Confirm(slots),
    ]
}

/// Returns a page with each kind of change.
fn page() -> Page {
    let run = |state: &mut MapState, instance, action: Action| {
        let context = Context { revision: Instance::new(instance).unwrap().revision(0), now_ms: 1, max_value_len: 100 };
        assert!(!state.execute(&action.into(), context).is_failure());
    };
    let mut state = MapState::new();
    run(&mut state, 1, Put::new(PutMode::Upsert, "deleted", "value").into());
    let old = Arc::new(state.clone());
    run(&mut state, 2, KeyspaceCommand::Delete { keys: vec!["deleted".into()] }.into());
    run(&mut state, 3, Put::new(PutMode::Upsert, "string", "value").into());
    let operation = ListOperation::Push { side: Side::Left, elements: vec!["a".into()].into(), only_if_exists: false };
    run(&mut state, 4, ListCommand::One { key: "list".into(), operation }.into());
    let mut difference = Difference::new(Some(old), Arc::new(state), SlotSet::all(), ChangedKeys::All);
    difference.next_page(3, 1000).unwrap().unwrap()
}

fn row() -> [RowOperation; 4] {
    let (entries, revision) = (vec![("field".into(), "value".into())], Some(Revision::from_raw(7)));
    let increments = vec![("sum".into(), crate::command::Amount::parse(b"-2.50").unwrap())];
    [
        RowOperation::Set { entries, increments, mode: PutMode::Update, revision, expiry: Expiry::InMs(500) },
        RowOperation::Delete { fields: keys(), revision },
        RowOperation::Get { fields: keys() },
        RowOperation::Elements { types: vec![ValueType::Hash], order: Order::Descending, limit: Some(3) },
    ]
}

fn apply(flush: Flush) -> Command {
    let effects = vec![
        Effect::Flush,
        Effect::Put { key: key().into(), value_type: ValueType::Hash, value: "head".into(), expires_at_ms: 300 },
        Effect::Delete { key: KeyBuf::new(Space::NODES, key()) },
    ];
    let messages = vec![
        Message::Publish(Publish { channel: key(), message: "text".into(), is_sharded: false }),
        Message::Event(KeyEvent { name: "hset".into(), key: key().into(), flags: "Kh".parse().unwrap() }),
    ];
    Apply { effects, messages, flush: Some(flush) }.into()
}

fn apply_with_chunks() -> Command {
    let head =
        Effect::Put { key: key().into(), value_type: ValueType::ChunkedString, value: "head".into(), expires_at_ms: 0 };
    Apply { effects: vec![head], messages: Vec::new(), flush: None }.into()
}

fn delivery() -> [DeliveryCommand; 2] {
    let slot = DeliverySlot(*b"0123456789abcdef");
    [
        DeliveryCommand::Take { keys: keys(), is_kept: vec![true, false], side: Side::Right, slot, names_key: false },
        DeliveryCommand::Return { slot, revision: Revision::from_raw(7), key: key() },
    ]
}

fn database() -> Vec<DatabaseCommand> {
    let range = |start, end| RangeQuery::new(Range { start, end }, 300);
    let names = || RangeQuery { with_values: false, ..RangeQuery::new(Range::all(), 2) };
    let pattern = Some(Pattern::Glob("k*".into()));
    vec![
        DatabaseCommand::ReadRange(range(Bound::Unbounded, Bound::Included(key()))),
        DatabaseCommand::ListRange(RangeQuery { pattern: Some(Pattern::Like("k%".into())), ..names() }),
        DatabaseCommand::CountRange(range(Bound::Excluded(key()), Bound::Unbounded)),
        DatabaseCommand::DeleteRange(RangeQuery { order: Order::Descending, ..names() }),
        DatabaseCommand::Scan { cursor: 1 << 40, limit: 10, pattern, type_name: Some("hash".into()) },
        DatabaseCommand::RandomKey { seed: 300 },
        DatabaseCommand::Count,
        DatabaseCommand::Flush,
        DatabaseCommand::FlushAll,
    ]
}

fn keyspace(database: Space) -> Vec<KeyspaceCommand> {
    use ExpiryRule::{Always, IfEarlier, IfLater, IfNone, IfSome, IfSomeAndEarlier};
    use Property::{Encoding, Frequency, IdleTime, References, Size, Type};
    let mut all = vec![
        KeyspaceCommand::Delete { keys: keys() },
        KeyspaceCommand::DeleteIf { key: key(), condition: Condition::ValueIsNot("old".into()), unmet: Unmet::Skip },
        KeyspaceCommand::Sweep { keys: keys() },
        KeyspaceCommand::Exists { keys: keys() },
        KeyspaceCommand::Rename { source: key(), destination: "to".into(), replace: true },
        KeyspaceCommand::Copy { source: key(), destination: "to".into(), database: Some(database), replace: false },
        KeyspaceCommand::Move { key: key(), database },
    ];
    let forms = [TimeForm::InSeconds, TimeForm::InMs, TimeForm::AtSeconds, TimeForm::AtMs];
    all.extend(forms.map(|form| KeyspaceCommand::TimeToLive { key: key(), form }));
    let rules = [Always, IfNone, IfSome, IfLater, IfEarlier, IfSomeAndEarlier];
    all.extend(rules.map(|rule| KeyspaceCommand::SetExpiry { key: key(), expiry: Expiry::InMs(500), rule }));
    all.push(KeyspaceCommand::Read { keys: vec![key()], types: (0..6).map_while(ValueType::from_number).collect() });
    let properties = [Type, Encoding, References, IdleTime, Frequency, Size];
    all.extend(properties.map(|property| KeyspaceCommand::Inspect { key: key(), property }));
    let tree = TreeId::new(Revision::from_raw(7), 1);
    let (owner, previous, nodes) = (KeyBuf::new(database, key()), Some(tree.node(2)), vec![tree.node(3)]);
    all.push(KeyspaceCommand::Reap { parts: vec![OrphanPart { tree, owner, previous, nodes, is_last: true }] });
    all.push(KeyspaceCommand::Purge { keys: keys() });
    all
}

fn string() -> Vec<StringCommand> {
    let put = |mode, condition, expiry| Put { condition, expiry, ..Put::new(mode, key(), "value") };
    let subsequence = |output| StringCommand::Subsequence { keys: [key(), "other".into()], output };
    vec![
        StringCommand::Put(put(PutMode::Create, None, Expiry::Never)),
        StringCommand::Put(put(PutMode::Update, Some(Condition::ValueIs("old".into())), Expiry::Keep)),
        StringCommand::Put(put(
            PutMode::Upsert,
            Some(Condition::RevisionIs(Revision::from_raw(70_000))),
            Expiry::InMs(-1),
        )),
        StringCommand::Put(Put {
            return_previous: true,
            unmet: Unmet::Skip,
            ..put(PutMode::Upsert, None, Expiry::Never)
        }),
        StringCommand::PutMany { entries: vec![(key(), "value".into())], only_if_none_exists: true },
        StringCommand::Read { key: key() },
        StringCommand::ReadMany { keys: keys() },
        StringCommand::ReadAndDelete { key: key() },
        StringCommand::ReadAndExpire { key: key(), expiry: Expiry::AtMs(1_700_000_000_000) },
        StringCommand::Length { key: key() },
        StringCommand::ReadPart { key: key(), start: 2, end: -1 },
        StringCommand::WritePart { key: key(), offset: 200, bytes: "part".into() },
        StringCommand::Append { key: key(), bytes: "more".into() },
        StringCommand::Increment { key: key(), by: i64::MIN },
        StringCommand::IncrementFloat { key: key(), by: "0.1".into() },
        subsequence(SubsequenceOutput::Bytes),
        subsequence(SubsequenceOutput::Length),
        subsequence(SubsequenceOutput::Matches { min_len: 4, with_lens: true }),
    ]
}

fn bitmap() -> Vec<BitmapCommand> {
    let field = |action| Field { encoding: FieldEncoding::new(true, 9).unwrap(), offset: 300, action };
    let writes = [
        FieldAction::Set(-1, Overflow::Wrap),
        FieldAction::Increment(1, Overflow::Saturate),
        FieldAction::Increment(2, Overflow::Fail),
    ];
    let mut all = vec![
        BitmapCommand::Fields { key: key(), fields: writes.map(field).into() },
        BitmapCommand::Field { key: key(), field: field(FieldAction::Get) },
        BitmapCommand::Count { key: key(), range: BitRange::ALL },
        BitmapCommand::Find { key: key(), bit: true, range: BitRange { start: 1, end: Some(-2), unit: BitUnit::Bit } },
        BitmapCommand::InvalidRange { key: key(), if_missing: -1, error: "text".into() },
    ];
    let operators = [BitOperator::And, BitOperator::Or, BitOperator::Xor, BitOperator::Not];
    all.extend(operators.map(|operator| BitmapCommand::Combine {
        operator,
        destination: "to".into(),
        sources: keys(),
    }));
    all
}

fn encode(command: &Command) -> Vec<u8> {
    postcard::to_vec(command).unwrap()
}

/// Returns the bytes that may follow the start of an encoding, or none if the next byte is not a tag.
fn tags_after(start: &[u8]) -> Vec<u8> {
    let decodes = |tag: &u8| {
        let result = postcard::from_bytes::<Command>(&[start, &[*tag]].concat());
        matches!(result, Ok(_) | Err(postcard::DeserializerError::Decode(postcard::DecodeError::Pop(_))))
    };
    if decodes(&(TAG_VALUES - 1)) { Vec::new() } else { (0..TAG_VALUES).filter(decodes).collect() }
}

#[test]
fn encodings_match_the_golden_file() {
    let line = |command: &Command| {
        let bytes = encode(command);
        assert_eq!(postcard::from_bytes(&bytes).as_ref(), Ok(command));
        let shown = bytes.iter().enumerate().map(|(at, byte)| match tags_after(&bytes[..at]).len() {
            0 => format!("{byte:02x}"),
            count => format!("{byte:02x}/{count}"),
        });
        shown.collect::<Vec<_>>().join(" ") + "\n"
    };
    let lines: Vec<String> = samples().iter().map(line).collect();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/commands.txt");
    if std::env::var_os("SKINK_REGENERATE_GOLDEN").is_some_and(|value| value == "1") {
        fs::write(&path, lines.concat()).unwrap();
    }
    let golden = fs::read_to_string(path).unwrap();
    for ((line, expected), command) in lines.iter().zip(golden.split_inclusive('\n')).zip(samples()) {
        assert_eq!(line, expected, "the encoding has changed at {command:?}; see docs/reference/formats.md");
    }
    assert_eq!(lines.len(), golden.lines().count(), "the commands have changed; see docs/reference/formats.md");
}

#[test]
fn delivery_record_keeps_its_encoding() {
    let delivery =
        DeliveryRecord { database: Space::database(15).unwrap(), key: key(), side: Side::Right, element: "job".into() };
    let bytes = b"\x0f\x03key\x01\x03job";
    assert_eq!(delivery.encode(), bytes[..]);
    assert_eq!(DeliveryRecord::decode(bytes), Some(delivery));
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn every_variant_has_a_sample() {
    let variants = |command: &Command| {
        let text = format!("{:?}", command.action);
        let words = text.split(|it: char| !it.is_alphabetic());
        let mut names: Vec<String> =
            words.filter(|word| word.starts_with(char::is_uppercase)).map(String::from).collect();
        // Two families may have commands of the same name.
        names.push(names[..2].join("::"));
        names
    };
    let sampled: BTreeSet<String> = samples().iter().flat_map(variants).collect();
    for bytes in samples().iter().map(encode) {
        for start in (0..bytes.len()).map(|len| &bytes[..len]) {
            // The fields after the tag are filled with zeros or ones.
            let probes =
                tags_after(start).into_iter().flat_map(|tag| [0, 1].map(|it| [start, &[tag], &[it; 200]].concat()));
            let commands = probes.filter_map(|probe| postcard::from_bytes::<Command>(&probe).ok());
            // The next version exists only in test builds.
            for command in
                commands.filter(|command| ClusterVersion::NEWEST.allow(crate::testing::plan(command).since()).is_ok())
            {
                assert!(variants(&command).iter().all(|name| sampled.contains(name)), "add a sample like {command:?}");
            }
        }
    }
}
