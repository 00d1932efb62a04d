//! Samples of the commands on streams.

use super::{key, keys};
use crate::command::family::stream::{
    Claim, DeliveryTime, GroupOperation as GroupOp, Interval, InvalidArguments, Keep, NewId, Progress, ReadPosition,
    Reader, References, Removal, StreamId, StreamOperation as Op, Trim,
};
use crate::command::{Order, StreamCommand};

pub(super) fn samples() -> Vec<StreamCommand> {
    let (first, last) = (StreamId { ms: 1, sequence: 2 }, StreamId { ms: 3, sequence: 4 });
    let (ids, progress) = (Interval { first, last }, Progress { last_id: Some(last), entries_read: Some(5) });
    let claim =
        Claim { consumer: "c".into(), min_idle_ms: 6, deliveries: Some(7), is_forced: true, ..Claim::default() };
    let claim = |time| Claim { time: Some(time), ..claim.clone() };
    let add = |id, trim| Op::Add { id, fields: vec![("f".into(), "v".into())], trim, only_if_exists: true };
    let on_stream = [
        add(NewId::Automatic, Some(Trim { keep: Keep::Newest(8), limit: Some(9) })),
        add(NewId::InMs(5), None),
        add(NewId::Exact(first), None),
        Op::Trim(Trim { keep: Keep::From(first), limit: None }),
        Op::Delete(Ok(vec![first, last])),
        Op::SetId { last_id: last, entries_added: Some(5), max_deleted_id: first },
        Op::Length,
        Op::Range { ids, order: Order::Descending, count: 5 },
        Op::Info(Ok(Some(5))),
        Op::Groups,
        Op::CreateGroup { name: "g".into(), progress: Ok(progress), creates_stream: true },
    ];
    let on_group = [
        GroupOp::SetId(Ok(progress)),
        GroupOp::Destroy,
        GroupOp::CreateConsumer("c".into()),
        GroupOp::DeleteConsumer("c".into()),
        GroupOp::Acknowledge(Ok(vec![first])),
        GroupOp::Claim(Ok((claim(DeliveryTime::AgoMs(8)), vec![first], last))),
        GroupOp::AutoClaim { claim: claim(DeliveryTime::AtMs(8)), start: first, count: 5 },
        GroupOp::PendingSummary,
        GroupOp::Pending { ids, count: 5, consumer: Some("c".into()), min_idle_ms: 6 },
        GroupOp::Consumers,
    ];
    let reader = Some(Box::new(Reader { group: "g".into(), consumer: "c".into(), acknowledges: true }));
    let others = [
        StreamCommand::Read {
            keys: keys(),
            after: vec![
                Ok(ReadPosition::After(first)),
                Ok(ReadPosition::New),
                Ok(ReadPosition::Last),
                Err(InvalidArguments("e".into())),
            ],
            count: 5,
            reader,
        },
        StreamCommand::MissingConsumers { keys: keys(), group: "g".into(), consumer: "c".into() },
        StreamCommand::SeeConsumer { keys: keys(), group: "g".into(), consumer: "c".into() },
        StreamCommand::LastIds { keys: keys() },
        StreamCommand::Probe { keys: keys(), group: "g".into() },
    ];
    let operations = on_stream.into_iter().chain(on_group.map(|operation| Op::Group { name: "g".into(), operation }));
    operations.map(|operation| StreamCommand::one(key(), operation)).chain(others).collect()
}

pub(super) fn of_version_10() -> Vec<StreamCommand> {
    let (trim, fields) = (Trim { keep: Keep::Newest(8), limit: Some(9) }, vec![("f".into(), "v".into())]);
    let ids = vec![Some(StreamId { ms: 1, sequence: 2 }), None];
    let operations = [
        Op::Remove(Ok(Removal { group: Some("g".into()), references: References::Keep, ids })),
        Op::AddWith { id: NewId::Automatic, fields, trim, references: References::Delete, only_if_exists: true },
        Op::TrimWith(trim, References::Respect),
    ];
    let claimer = Box::new((Reader { group: "g".into(), consumer: "c".into(), acknowledges: true }, 6));
    let others = [
        StreamCommand::ReadClaiming { keys: vec![key()], after: vec![Ok(ReadPosition::New)], count: 5, claimer },
        StreamCommand::ProbeClaiming { keys: keys(), group: "g".into(), min_idle_ms: 6 },
    ];
    operations.map(|operation| StreamCommand::one(key(), operation)).into_iter().chain(others).collect()
}
