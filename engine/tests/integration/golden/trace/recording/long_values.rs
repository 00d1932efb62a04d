//! Histories for long strings, elements and keys, and for polls and moves of slots.

use super::{KEY, MAX_VALUE_LEN, Recorder, STREAM_MS, TYPES, copy, delete, insert, long, reap_orphans, transaction};
use bytes::Bytes;
use skink_engine::command::family::hash::HashOperation;
use skink_engine::command::family::keyspace::ExpiryRule;
use skink_engine::command::family::list::{ListOperation, Side};
use skink_engine::command::family::migration::{KeyChange, Page};
use skink_engine::command::family::set::SetOperation;
use skink_engine::command::family::sorted_set::SortedSetOperation;
use skink_engine::command::family::stream::{
    Claim, GroupOperation, Keep, NewId, Progress, ReadPosition, Reader, SEEN_PRECISION_MS, StreamId, StreamOperation,
    Trim,
};
use skink_engine::command::{
    Command, CommandError, ENTRY_MARGIN, Expiry, HashCommand, KeyspaceCommand, ListCommand, MAX_KEY_LEN, Order, Put,
    PutMode, Reply, SetCommand, SortedSetCommand, StreamCommand, StringCommand, Transaction,
};
use skink_engine::command::{DatabaseCommand, Handover, Move, OwnershipChange, Step};
use skink_engine::key::slot::{Slot, SlotSet};
use skink_engine::key::{Space, ValueType};
use skink_engine::position::Revision;
use skink_engine::testing::strategies;

const CHUNK_LEN: usize = 4096;

impl Recorder<'_> {
    fn has_nodes(&self) -> bool {
        self.execution.engine.store().key_count_in(Space::NODES) > 0
    }
}

/// Returns a command that writes a plain string whose chunks all differ.
fn put_plain(len: usize) -> Command {
    Put::new(PutMode::Upsert, KEY, Bytes::from_iter((0..len).map(|offset| (offset % 251) as u8))).into()
}

fn append(len: usize) -> Command {
    StringCommand::Append { key: KEY, bytes: long(len) }.into()
}

/// Converts strings on both sides of the threshold, and changes them at the ends of chunks.
pub(super) fn chunked_strings(recorder: &mut Recorder<'_>) {
    recorder.set_notifications("AnKE");
    let expire = || KeyspaceCommand::SetExpiry { key: KEY, expiry: Expiry::InMs(1000), rule: ExpiryRule::Always };
    for (len, is_converted) in [(4 * CHUNK_LEN - 1, false), (4 * CHUNK_LEN, true)] {
        recorder.run(put_plain(len));
        recorder.run(append(1));
        assert_eq!(recorder.has_nodes(), is_converted);
        recorder.run(delete(&KEY));
        reap_orphans(recorder);
        recorder.run(put_plain(len));
        // An expiry directly after the write converts nothing.
        for has_nodes in [false, false, is_converted] {
            assert_eq!(recorder.has_nodes(), has_nodes);
            recorder.run(expire());
            recorder.run(StringCommand::Length { key: KEY });
        }
    }
    for len in [5 * CHUNK_LEN, 200 * CHUNK_LEN + 1] {
        recorder.run(put_plain(len));
        for offset in [0, CHUNK_LEN - 1, CHUNK_LEN, len - 1, len, len + 3 * CHUNK_LEN] {
            for count in [0, 1, 2, CHUNK_LEN + 1] {
                recorder.run(StringCommand::WritePart { key: KEY, offset: offset as u64, bytes: long(count) });
                recorder.run(StringCommand::ReadPart { key: KEY, start: offset as i64, end: (offset + count) as i64 });
                recorder.run(append(count));
            }
        }
        let mut draft = recorder.large_draft();
        for command in [append(CHUNK_LEN), copy(&KEY, "copy")] {
            draft.evaluate(&command).unwrap();
        }
        let apply = draft.close().unwrap().unwrap().into_command();
        assert!(matches!(recorder.run(apply), Reply::Written(_)));
        assert!(recorder.run(append(MAX_VALUE_LEN)).is_failure());
    }
    recorder.run(KeyspaceCommand::Purge { keys: vec!["copy".into()] });
    reap_orphans(recorder);
}

/// Runs random commands on chunked strings, which are restored often because many commands replace them.
pub(super) fn commands_on_chunked_strings(recorder: &mut Recorder<'_>) {
    recorder.set_notifications("AnKE");
    for _ in 0..40 {
        let copies = ["", "a", "aa", "ab", "b", "ba", "c", "a*", "a%"].map(|name| copy(&KEY, name));
        recorder.run(transaction([put_plain(4 * CHUNK_LEN), append(100)].into_iter().chain(copies).collect()));
        recorder.run_random(&strategies::single_command(), 25);
    }
}

/// Adds, finds and removes elements that differ only at their ends, on both sides of the lengths at which separators
/// are truncated and an element gets a leaf of its own.
pub(super) fn long_elements(recorder: &mut Recorder<'_>) {
    for (value_type, _) in TYPES {
        for len in [127, 128, 129, 1016, 1017, 1024, 1025, 15_000, 17_000, 70_000] {
            let element = |number: u64| Bytes::from([&long(len - 1)[..], &[(number * 7 % 24) as u8]].concat());
            recorder.refill(value_type, ["short".into()].into_iter().chain((0..20).map(element)));
            for number in 16..24 {
                recorder.run(insert(value_type, &KEY, [element(number)].into_iter()));
                recorder.run(removal(value_type, element(number - 16), number));
            }
        }
    }
    let set = |field_len, value_len| {
        let entries = vec![(long(field_len), long(value_len))];
        HashCommand { key: "hash".into(), operation: HashOperation::Set { entries: entries.into(), counts: true } }
    };
    assert!(!recorder.run(set(MAX_VALUE_LEN, MAX_VALUE_LEN)).is_failure());
    assert!(recorder.run(set(MAX_VALUE_LEN + ENTRY_MARGIN, MAX_VALUE_LEN + ENTRY_MARGIN)).is_failure());
}

/// Returns a command that removes an element, or the stream entry with this sequence number.
fn removal(value_type: ValueType, element: Bytes, sequence: u64) -> Command {
    match value_type {
        ValueType::String | ValueType::ChunkedString => delete(&KEY),
        ValueType::Hash => HashCommand { key: KEY, operation: HashOperation::Delete { fields: vec![element] } }.into(),
        ValueType::List => ListCommand::One { key: KEY, operation: ListOperation::Remove { element, count: 1 } }.into(),
        ValueType::Set => SetCommand::One { key: KEY, operation: SetOperation::Remove(vec![element]) }.into(),
        ValueType::SortedSet => {
            SortedSetCommand::One { key: KEY, operation: SortedSetOperation::Remove(vec![element]) }.into()
        }
        ValueType::Stream => on_stream(StreamOperation::Delete(Ok(vec![StreamId { ms: STREAM_MS, sequence }]))),
    }
}

/// Stores each type under the longest key, and names a longer one.
pub(super) fn long_keys(recorder: &mut Recorder<'_>) {
    recorder.set_notifications("AnKE");
    for value_type in ValueType::COLLECTIONS.into_iter().chain([ValueType::String]) {
        recorder.refill(value_type, (0..20).map(|number| long(500 + number)));
        for (key, fails) in [(long(MAX_KEY_LEN), false), (long(MAX_KEY_LEN + 1), true)] {
            assert_eq!(recorder.run(copy(&KEY, key.clone())).is_failure(), fails);
            recorder.run(insert(value_type, &key, [long(1)].into_iter()));
            assert!(!recorder.run(KeyspaceCommand::Exists { keys: vec![key.clone()] }).is_failure());
            assert!(!recorder.run(delete(&key)).is_failure());
        }
    }
}

fn on_stream(operation: StreamOperation) -> Command {
    StreamCommand::one(KEY, operation).into()
}

fn on_group(operation: GroupOperation) -> Command {
    on_stream(StreamOperation::Group { name: "g".into(), operation })
}

fn read_as(consumer: &'static str, count: u64) -> Command {
    let reader = Some(Box::new(Reader { group: "g".into(), consumer: consumer.into(), acknowledges: true }));
    StreamCommand::Read { keys: vec![KEY], after: vec![Ok(ReadPosition::New)], count, reader }.into()
}

/// Asks each command that may stop early for more than its portion. The lengths make the overhead per element decide
/// where it stops.
pub(super) fn portions(recorder: &mut Recorder<'_>) {
    let size = |recorder: &Recorder<'_>| recorder.execution.engine.store().size_of((&KEY).into()).elements;
    let element = |number: u8| Bytes::from([&[number], &long(MAX_VALUE_LEN - 33)[..]].concat());
    let count = Some(100);
    for (value_type, pop) in [
        (
            ValueType::List,
            ListCommand::One { key: KEY, operation: ListOperation::Pop { side: Side::Left, count } }.into(),
        ),
        (ValueType::SortedSet, {
            let operation = SortedSetOperation::Pop { order: Order::Ascending, count };
            Command::from(SortedSetCommand::One { key: KEY, operation })
        }),
    ] {
        recorder.run(delete(&KEY));
        for number in 0..33 {
            recorder.run(insert(value_type, &KEY, [element(number)].into_iter()));
        }
        recorder.run(pop);
        assert_eq!(size(recorder), 1);
    }
    recorder.run(delete(&KEY));
    let progress = Ok(Progress { last_id: Some(StreamId::ZERO), entries_read: None });
    recorder.run(on_stream(StreamOperation::CreateGroup { name: "g".into(), progress, creates_stream: true }));
    for _ in 0..195 {
        let (id, fields) = (NewId::InMs(STREAM_MS), vec![("f".into(), long(MAX_VALUE_LEN - 1000))]);
        recorder.run(on_stream(StreamOperation::Add { id, fields, trim: None, only_if_exists: false }));
    }
    let claim = Claim { consumer: "b".into(), ..Claim::default() };
    let ids = Vec::from_iter((0..40).map(|sequence| StreamId { ms: STREAM_MS, sequence }));
    for command in [
        StreamCommand::Read {
            keys: vec![KEY],
            after: vec![Ok(ReadPosition::After(StreamId::ZERO))],
            count: 100,
            reader: None,
        }
        .into(),
        read_as("a", 100),
        read_as("a", 8),
        on_group(GroupOperation::Claim(Ok((claim.clone(), ids, StreamId::ZERO)))),
        on_group(GroupOperation::AutoClaim { claim, start: StreamId::ZERO, count: 100 }),
        on_stream(StreamOperation::Trim(Trim { keep: Keep::Newest(0), limit: Some(10_000) })),
    ] {
        assert!(!recorder.run(command).is_failure());
    }
    assert_eq!(size(recorder), 2);
}

/// Polls without getting entries, just before and at the time from which that updates the consumer.
pub(super) fn polls(recorder: &mut Recorder<'_>) {
    recorder.refill(ValueType::Stream, [long(1)]);
    let see = StreamCommand::SeeConsumer { keys: vec![KEY], group: "g".into(), consumer: "a".into() };
    for poll in [read_as("a", 1), see.into()] {
        for elapsed_ms in [SEEN_PRECISION_MS - 1, 1] {
            recorder.elapsed_ms = elapsed_ms;
            recorder.run(poll.clone());
            recorder.run(on_group(GroupOperation::Consumers));
        }
    }
}

/// Moves all slots away and back, and tries other commands after each step.
pub(super) fn moves(recorder: &mut Recorder<'_>) {
    let moving = Move { slots: SlotSet::all(), peer: "b".into(), peer_cluster: 1, peer_steps: 0 };
    let handover = Handover { time_ms: 0, revision: Revision::from_raw(1 << 40) };
    let steps = [
        (Step::Export(moving.clone()), true),
        (Step::Freeze, false),
        (Step::Abort("reason".into()), true),
        (Step::Export(moving.clone()), true),
        (Step::Freeze, false),
        (Step::Release { compared_at_ms: 0 }, false),
        (Step::Finish, false),
        (Step::Purged, false),
        (Step::Import(moving), false),
        (Step::Own(handover), true),
    ];
    recorder.run(DatabaseCommand::FlushAll);
    for (after_steps, (step, is_served)) in (0..).zip(steps) {
        let change = OwnershipChange { after_steps, seen_steps: 0, step };
        assert!(!recorder.run(change.clone()).is_failure() && recorder.run(change).is_failure());
        assert_eq!(recorder.run(append(1)) != Reply::Failed(CommandError::NotServed(Slot::of(&KEY))), is_served);
        let string = KeyChange::String { value: "imported".into(), expires_at_ms: 0 };
        for change in [KeyChange::Delete, string] {
            recorder.run(Page { steps: after_steps + 1, keys: vec![KEY], changes: vec![change] });
        }
        recorder.run(StringCommand::Read { key: KEY });
        recorder.run(KeyspaceCommand::Sweep { keys: vec![KEY] });
        recorder.run(Transaction::of(vec![append(1)]));
    }
}
