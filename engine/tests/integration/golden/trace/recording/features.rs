//! Histories for single features: deliveries, large calls, notifications, consumer groups and rows.

use super::{KEY, MAX_VALUE_LEN, Recorder, STREAM_MS, TYPES, copy, delete, insert, long, member, transaction};
use bytes::Bytes;
use proptest::strategy::Strategy;
use skink_engine::command::family::collection::{Indexes, MemberScan};
use skink_engine::command::family::delivery::{DROPPED, DeliverySlot, RETURNED};
use skink_engine::command::family::hash::HashOperation;
use skink_engine::command::family::keyspace::Property;
use skink_engine::command::family::list::{ListOperation, Side};
use skink_engine::command::family::set::SetOperation;
use skink_engine::command::family::sorted_set::{Rule, Selection, SortedSetOperation};
use skink_engine::command::family::stream::{
    Claim, GroupOperation, Keep, NewId, ReadPosition, Reader, StreamId, StreamOperation, Trim,
};
use skink_engine::command::family::string::SubsequenceOutput;
use skink_engine::command::{
    Action, Apply, Command, DatabaseCommand, DeliveryCommand, Double, Effect, Expiry, HashCommand, KeyspaceCommand,
    ListCommand, MAX_KEY_LEN, Order, Publish, Put, PutMode, Range, RangeQuery, Reply, RowCommand, RowOperation,
    SetCommand, SortedSetCommand, StreamCommand, StringCommand, max_record_value_len,
};
use skink_engine::key::{Space, ValueType};
use skink_engine::testing::strategies;

impl Recorder<'_> {
    fn apply(&mut self, effects: Vec<Effect>) -> Reply {
        self.run(Apply { effects, messages: Vec::new(), flush: None })
    }
}

fn short_members(count: u64) -> impl Iterator<Item = Bytes> {
    (0..count).map(|number| format!("m{number}").into())
}

/// Runs a random history with deliveries. Their returns name revisions, so it must start at revision 1.
pub(super) fn random_history(recorder: &mut Recorder<'_>) {
    let steps = recorder.draw(strategies::history(200..=200).prop_filter("has a delivery", |steps| {
        steps.iter().any(|step| matches!(step.command.action, Action::Delivery(_)))
    }));
    recorder.set_notifications("AnKE");
    for step in steps.into_iter().skip(1) {
        recorder.elapsed_ms = step.context.now_ms - recorder.execution.context.now_ms;
        let is_valid = step.command.is_flat();
        recorder.run(if is_valid { step.command } else { DatabaseCommand::Count.into() });
    }
}

/// Ends deliveries in every way, and flushes around them.
pub(super) fn deliveries(recorder: &mut Recorder<'_>) {
    let slot = DeliverySlot([1; 16]);
    let take = |side, is_kept: bool| DeliveryCommand::Take {
        keys: vec!["missing".into(), KEY],
        is_kept: vec![!is_kept, is_kept],
        side,
        slot,
        names_key: side == Side::Left,
    };
    let flush_with = |keys| {
        let entries = short_members(keys).map(|key| (key, Bytes::new())).collect();
        vec![
            delete(&KEY),
            StringCommand::PutMany { entries, only_if_none_exists: false }.into(),
            DatabaseCommand::Flush.into(),
        ]
    };
    recorder.set_notifications("AnKE");
    // A row has the list's length, the side, the commands between a take and its return, the reply to that, and the
    // number of deliveries that stay open.
    for (len, side, between, reply, open) in [
        (1, Side::Left, vec![], RETURNED, 0),
        (300, Side::Left, vec![], RETURNED, 0),
        (300, Side::Right, vec![], RETURNED, 0),
        (2, Side::Right, vec![Put::new(PutMode::Upsert, KEY, "").into()], DROPPED, 0),
        (2, Side::Right, vec![Command::confirm_deliveries(&[slot])], Reply::Null, 0),
        (1, Side::Right, vec![take(Side::Left, true).into()], Reply::Null, 0),
        (2, Side::Right, vec![take(Side::Left, true).into()], Reply::Null, 1),
        (2, Side::Right, vec![take(Side::Left, false).into()], Reply::Null, 0),
        (2, Side::Right, vec![DatabaseCommand::FlushAll.into()], Reply::Null, 0),
        // The flush of a larger database gives the record a new revision.
        (2, Side::Right, flush_with(4096), RETURNED, 0),
        (2, Side::Right, flush_with(4097), Reply::Null, 1),
    ] {
        recorder.refill(ValueType::List, (0..len).map(member));
        let put_back = DeliveryCommand::Return { slot, revision: recorder.execution.context.revision, key: KEY };
        recorder.run(take(side, true));
        for command in between {
            recorder.run(command);
        }
        assert_eq!(recorder.run(put_back.clone()), reply);
        assert_eq!(recorder.run(put_back), Reply::Null);
        assert_eq!(recorder.execution.engine.store().key_count_in(Space::DELIVERIES), open);
    }
    recorder.refill(ValueType::List, [long(MAX_VALUE_LEN)]);
    assert_eq!(recorder.run(take(Side::Right, true)).data_len(), MAX_VALUE_LEN);
}

/// Applies the records of drafts and continues on their trees, then tries malformed changes.
pub(super) fn large_calls(recorder: &mut Recorder<'_>) {
    recorder.set_notifications("AnKE");
    let fills =
        TYPES.map(|(value_type, initial)| insert(value_type, &format!("{initial}0").into(), (0..100).map(member)));
    let mut commands = vec![Command::from(DatabaseCommand::FlushAll)];
    commands.extend(fills.iter().flat_map(Command::parts).cloned());
    for family in strategies::collection_commands() {
        commands.push(Publish { channel: KEY, message: "text".into(), is_sharded: false }.into());
        let mut draft = recorder.large_draft();
        for command in &commands {
            draft.evaluate(command).unwrap();
        }
        let apply = draft.close().unwrap().unwrap().into_command();
        assert!(matches!(apply.action, Action::Apply(_)));
        assert!(matches!(recorder.run(apply), Reply::Written(_)));
        recorder.run_random(&family, 10);
        commands = recorder.draw(proptest::collection::vec(&family, 20));
        commands.retain(|command| !command.is_read_only());
    }
    let put = |key_len, value_len| Effect::Put {
        key: long(key_len).into(),
        value_type: ValueType::String,
        value: long(value_len),
        expires_at_ms: u64::MAX >> 1,
    };
    let nested = Apply { effects: vec![put(1, 1)], messages: Vec::new(), flush: None };
    recorder.run(transaction(vec![nested.into()]));
    for excess in [0, 1] {
        for effect in [
            put(MAX_KEY_LEN + excess, 1),
            Effect::Delete { key: long(MAX_KEY_LEN + excess).into() },
            put(1, max_record_value_len(MAX_VALUE_LEN) + excess),
        ] {
            assert_eq!(recorder.apply(vec![effect]).is_failure(), excess == 1);
        }
    }
    for misplaced in [put(1, 1), put(2, 1), Effect::Flush] {
        assert!(recorder.apply(vec![put(2, 1), misplaced]).is_failure());
    }
}

/// Causes events of every class under each flag.
pub(super) fn notification_flags(recorder: &mut Recorder<'_>) {
    for flags in ["", "An", "KE", "Kg", "E$", "Kl", "Es", "Kh", "Ez", "Kx", "Et", "Kn", "Eed"] {
        recorder.set_notifications(flags);
        for (value_type, _) in TYPES {
            recorder.refill(value_type, short_members(1));
        }
        for _ in 0..2 {
            recorder.run(Put { expiry: Expiry::InMs(1), ..Put::new(PutMode::Upsert, KEY, "") });
            recorder.elapsed_ms = 2;
        }
        recorder.run(KeyspaceCommand::Sweep { keys: vec![KEY] });
    }
}

/// Runs the commands whose replies follow Redis 7.2, on both sides of their thresholds.
pub(super) fn replies(recorder: &mut Recorder<'_>) {
    let on_sorted_set = |operation| Command::from(SortedSetCommand::One { key: KEY, operation });
    let scan = || MemberScan { cursor: 0, limit: 1, pattern: None, error: None };
    for (value_type, command) in [
        (ValueType::Set, Command::from(SetCommand::One { key: KEY, operation: SetOperation::Scan(scan()) })),
        (ValueType::Hash, HashCommand { key: KEY, operation: HashOperation::Scan(scan()) }.into()),
    ] {
        for len in [64, 65] {
            recorder.refill(value_type, short_members(3).chain([long(len)]));
            recorder.run(command.clone());
        }
    }
    for value_type in [ValueType::List, ValueType::Set] {
        for len in [1, 128, 129] {
            recorder.refill(value_type, (0..len).map(|byte: u8| vec![byte].into()));
            recorder.run(KeyspaceCommand::Inspect { key: KEY, property: Property::Encoding });
        }
    }
    recorder.run(delete(&KEY));
    let scores = [0.1, -0.0, 1e-7, 1e-5, 1e15, 1e17, 1e21, 1e23, 5e-324, 1.0 / 3.0, f64::MAX, f64::INFINITY];
    let entries = scores.map(Double).into_iter().zip(short_members(100)).collect();
    recorder.run(on_sorted_set(SortedSetOperation::Add { entries, rule: Rule::ALWAYS, counts_changes: false }));
    recorder.run(on_sorted_set(SortedSetOperation::Scan(scan())));
    recorder.refill(ValueType::SortedSet, (0..300).map(member));
    for (number, order) in [(7, Order::Ascending), (299, Order::Descending), (300, Order::Ascending)] {
        let rank = SortedSetOperation::RankWithScore { member: member(number), order };
        assert!(!recorder.run(on_sorted_set(rank)).is_failure());
    }
}

fn on_stream(operation: StreamOperation) -> Command {
    StreamCommand::one(KEY, operation).into()
}

/// Reads and claims entries with new and known consumers.
pub(super) fn consumers(recorder: &mut Recorder<'_>) {
    let on_group = |operation| on_stream(StreamOperation::Group { name: "g".into(), operation });
    let read = |consumer: &'static str, acknowledges, count| {
        let reader = Some(Box::new(Reader { group: "g".into(), consumer: consumer.into(), acknowledges }));
        StreamCommand::Read { keys: vec![KEY], after: vec![Ok(ReadPosition::New)], count, reader }
    };
    recorder.run(StreamCommand::Probe { keys: vec![KEY], group: "g".into() });
    recorder.refill(ValueType::Stream, short_members(20));
    let claim = |consumer: &'static str| Claim { consumer: consumer.into(), min_idle_ms: 1000, ..Claim::default() };
    for command in [
        StreamCommand::Probe { keys: vec![KEY], group: "other".into() }.into(),
        read("a", false, 1).into(),
        read("a", true, 1).into(),
        // Removing unread entries changes how the lag and the count of entries read are derived.
        on_stream(StreamOperation::Trim(Trim { keep: Keep::Newest(5), limit: None })),
        on_stream(StreamOperation::Groups),
        read("b", true, 1).into(),
        on_stream(StreamOperation::Delete(Ok(vec![StreamId { ms: STREAM_MS, sequence: 16 }]))),
        read("b", true, 1).into(),
        read("b", true, 10).into(),
        // These get no entries. They create their consumer, but leave a known one unchanged.
        read("c", true, 1).into(),
        read("c", true, 1).into(),
        on_group(GroupOperation::Claim(Ok((claim("d"), Vec::new(), StreamId::ZERO)))),
        on_group(GroupOperation::AutoClaim { claim: claim("e"), start: StreamId::ZERO, count: 1 }),
    ] {
        recorder.run(command);
        recorder.elapsed_ms = 5;
        recorder.run(on_group(GroupOperation::Consumers));
        recorder.run(on_stream(StreamOperation::Info(Ok(Some(10)))));
    }
    for (consumer, count) in [("c", 0), ("unknown", 1)] {
        let missing = StreamCommand::MissingConsumers { keys: vec![KEY], group: "g".into(), consumer: consumer.into() };
        assert_eq!(recorder.run(missing), Reply::Integer(count));
    }
}

/// Trims approximately, with entries whose bytes fill a step before their number does.
pub(super) fn trims(recorder: &mut Recorder<'_>) {
    let trim = Trim { keep: Keep::Newest(3), limit: Some(10_000) };
    for lens in [vec![100; 50], vec![5000; 5], [vec![1, 5000, 5000], vec![1; 20]].concat()] {
        recorder.run(delete(&KEY));
        for len in lens {
            let fields = vec![("f".into(), long(len))];
            let add = StreamOperation::Add { id: NewId::Automatic, fields, trim: Some(trim), only_if_exists: false };
            recorder.run(on_stream(add));
        }
    }
    // These lie on both sides of the threshold.
    for len in 4060..4096 {
        recorder.refill(ValueType::Stream, [len, 1, 1, 1].map(long));
        recorder.run(on_stream(StreamOperation::Trim(trim)));
    }
}

/// Exceeds the standard limits with the commands that have higher ones.
pub(super) fn raised_limits(recorder: &mut Recorder<'_>) {
    let value = Bytes::from("value");
    recorder.run(Put::new(PutMode::Upsert, value.clone(), long(MAX_VALUE_LEN)));
    let compare = |first| {
        Command::from(StringCommand::Subsequence { keys: [first, value.clone()], output: SubsequenceOutput::Length })
    };
    let removal = |value_type, count: i64| match value_type {
        ValueType::List => {
            ListCommand::One { key: KEY, operation: ListOperation::Trim(Indexes { start: count, stop: -1 }) }.into()
        }
        ValueType::SortedSet => {
            let operation = SortedSetOperation::RemoveRange(Selection::Indexes(Indexes { start: 1, stop: count }));
            SortedSetCommand::One { key: KEY, operation }.into()
        }
        _ => on_stream(StreamOperation::Trim(Trim { keep: Keep::Newest(1100 - count as u64), limit: None })),
    };
    for value_type in [ValueType::SortedSet, ValueType::Stream, ValueType::List] {
        recorder.refill(value_type, short_members(1100));
        for count in [1024, 1025] {
            // The comparison exceeds any limit on work, and the error states the one that applies.
            let commands = vec![removal(value_type, count), compare(value.clone())];
            recorder.run(transaction(commands));
        }
    }
    // Each comparison takes half of the standard work.
    let commands = vec![removal(ValueType::List, 1025), compare(Bytes::new()), compare(Bytes::new())];
    assert!(!recorder.run(transaction(commands)).is_failure());
    // A listing is not limited to one page of a range read.
    recorder.run(transaction(short_members(32).map(|name| copy(&value, name)).collect()));
    recorder.run(DatabaseCommand::ListRange(RangeQuery::new(Range::all(), u32::MAX)));
}

/// Writes a hash as a row, with conditions that hold and fail, and with each change of its expiry.
pub(super) fn rows(recorder: &mut Recorder<'_>) {
    let on_row = |operation| RowCommand { key: KEY, operation };
    let set = |count, mode, revision, expiry| {
        let entries = (0..count).map(|number| (member(number), member(count))).collect();
        let increments = Vec::from_iter(skink_engine::command::Amount::parse(b"2.50").map(|it| ("sum".into(), it)));
        on_row(RowOperation::Set { entries, increments, mode, revision, expiry })
    };
    recorder.set_notifications("AnKE");
    for count in [2, 300] {
        for (mode, fails) in [(PutMode::Update, true), (PutMode::Create, false), (PutMode::Create, true)] {
            assert_eq!(recorder.run(set(count, mode, None, Expiry::Never)).is_failure(), fails);
        }
        for expiry in [Expiry::InMs(100), Expiry::Keep, Expiry::Never] {
            let revision = recorder.execution.engine.store().revision_of((&KEY).into());
            assert!(!recorder.run(set(1, PutMode::Update, revision, expiry)).is_failure());
            recorder.run(set(1, PutMode::Upsert, revision, expiry));
            recorder.run(on_row(RowOperation::Get { fields: vec![member(1), member(count)] }));
        }
        assert!(recorder.run(set(1, PutMode::Upsert, None, Expiry::AtMs(1))).is_failure());
        let revision = recorder.execution.engine.store().revision_of((&KEY).into());
        for (deleted, revision, fails) in [(1, revision, false), (2, revision, true), (count, None, false)] {
            let fields = (0..deleted).map(member).chain(["sum".into()]).collect();
            assert_eq!(recorder.run(on_row(RowOperation::Delete { fields, revision })).is_failure(), fails);
        }
    }
}

/// Reads both ends of each type of collection, and ranks keys of all types by size.
pub(super) fn ends_and_sizes(recorder: &mut Recorder<'_>) {
    let orders = [Order::Ascending, Order::Descending];
    for (value_type, initial) in TYPES {
        for len in [5, 1001] {
            let key = Bytes::from(format!("{initial}:{len}"));
            recorder.run(insert(value_type, &key, short_members(len)));
            for limit in [None, Some(0), Some(3), Some(2000)] {
                for order in orders {
                    let operation = RowOperation::Elements { types: vec![value_type], order, limit };
                    let reply = recorder.run(RowCommand { key: key.clone(), operation });
                    assert!(matches!(reply, Reply::Collection { elements: Some(_), .. }));
                }
            }
        }
    }
    let entries = short_members(1000).map(|key| (key, long(20))).collect();
    recorder.run(StringCommand::PutMany { entries, only_if_none_exists: false });
    for order in orders {
        for (limit, count) in [(0, 0), (12, 12), (1001, 1000)] {
            let reply =
                recorder.run(DatabaseCommand::RankBySize(RangeQuery { order, ..RangeQuery::new(Range::all(), limit) }));
            assert!(matches!(reply, Reply::Array(keys) if keys.len() == count));
        }
    }
}
