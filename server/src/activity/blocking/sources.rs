//! How a waiter, which is a blocked command, examines its [`Sources`]: the keys that it waits for. It does so with a
//! *probe*, a read that counts what each key offers.

use super::registry::Class;
use crate::redis::{Awaited, Sources};
use sha2::{Digest, Sha256};
use skink_engine::command::family::list::ListOperation;
use skink_engine::command::family::sorted_set::SortedSetOperation;
use skink_engine::command::family::stream::{Deferred, ReadPosition, StreamId};
use skink_engine::command::{Action, Command, ListCommand, Reply, SortedSetCommand, StreamCommand, Transaction};
use std::time::Duration;

/// Returns the class of the waiter of the client with this ID.
pub(super) fn class(awaited: &Awaited, client: u64) -> Class {
    match awaited {
        Awaited::Element => Class::List,
        Awaited::Member => Class::SortedSet,
        Awaited::Entry => Class::Reader(client),
        Awaited::GroupEntry { group, min_idle_ms } => {
            let idle = min_idle_ms.unwrap_or(u64::MAX).to_le_bytes();
            Class::Group(Sha256::new().chain_update(idle).chain_update(group).finalize().into())
        }
    }
}

/// Returns the read-only command that examines the sources.
pub(super) fn probe(command: &Command, sources: &Sources) -> Command {
    let mut commands = Vec::new();
    for (index, key) in sources.keys.iter().cloned().enumerate() {
        let action: Action = match &sources.awaited {
            Awaited::Element => ListCommand::One { key, operation: ListOperation::Length }.into(),
            Awaited::Member => SortedSetCommand::One { key, operation: SortedSetOperation::Length }.into(),
            Awaited::Entry => match positions(command).get(index) {
                Some(id @ Ok(ReadPosition::After(_) | ReadPosition::Last)) => {
                    StreamCommand::Read { keys: vec![key], after: vec![id.clone()], count: 1, reader: None }.into()
                }
                _ => StreamCommand::LastIds { keys: vec![key] }.into(),
            },
            // One command examines all keys, because the group's name can be long.
            Awaited::GroupEntry { group, min_idle_ms } => {
                let (keys, group) = (sources.keys.clone(), group.clone());
                let probe = match *min_idle_ms {
                    None => StreamCommand::Probe { keys, group },
                    Some(min_idle_ms) => StreamCommand::ProbeClaiming { keys, group, min_idle_ms },
                };
                return Command::new(command.database, probe);
            }
        };
        commands.push(Command::new(command.database, action));
    }
    Transaction { preconditions: Vec::new(), commands, all_or_nothing: false }.into()
}

/// For an `XREADGROUP`, returns the read-only command that counts the consumers that it would create.
pub(super) fn missing_consumers(command: &Command) -> Option<Command> {
    let (keys, reader) = if let Action::Stream(stream) = &command.action { stream.reader()? } else { return None };
    let (keys, group, consumer) = (keys.clone(), reader.group.clone(), reader.consumer.clone());
    Some(Command::new(command.database, StreamCommand::MissingConsumers { keys, group, consumer }))
}

/// For an `XREADGROUP`, returns the write that notes its consumer's poll.
pub(super) fn see_consumer(command: &Command) -> Option<Command> {
    let (keys, reader) = if let Action::Stream(stream) = &command.action { stream.reader()? } else { return None };
    let (keys, group, consumer) = (keys.clone(), reader.group.clone(), reader.consumer.clone());
    Some(Command::new(command.database, StreamCommand::SeeConsumer { keys, group, consumer }))
}

/// Splits the reply to a probe into one for each source, unless it has failed as a whole.
pub(super) fn split(reply: Reply) -> Vec<Reply> {
    if let Reply::Transaction(replies) | Reply::Array(replies) = reply { replies } else { vec![reply] }
}

/// Returns the number of elements that a source offers, given its reply to the probe.
pub(super) fn supply(reply: &Reply) -> u64 {
    match reply {
        Reply::Integer(count) => u64::try_from(*count).unwrap_or(0),
        Reply::PairMap(_) => 1,
        _ => 0,
    }
}

/// Returns when a source will offer a pending entry to `CLAIM` even if it does not change.
pub(super) fn delay(reply: &Reply) -> Option<Duration> {
    if let Reply::Integer(ms @ ..0) = reply { Some(Duration::from_millis(ms.unsigned_abs())) } else { None }
}

/// Returns the IDs of an `XREAD`.
fn positions(command: &Command) -> &[Deferred<ReadPosition>] {
    if let Action::Stream(StreamCommand::Read { after, reader: None, .. }) = &command.action { after } else { &[] }
}

/// Returns whether the command is an `XREAD` with `$`.
pub(super) fn is_unresolved(command: &Command) -> bool {
    positions(command).contains(&Ok(ReadPosition::New))
}

/// Replaces each `$` by the last ID that the probe has found.
pub(super) fn resolve(command: &mut Command, probed: &[Reply]) {
    let Action::Stream(StreamCommand::Read { after, .. }) = &mut command.action else { return };
    for (after, reply) in after.iter_mut().zip(probed) {
        if let Reply::Array(ids) = reply
            && let [Reply::Bytes(id)] = &ids[..]
        {
            *after = Ok(StreamId::parse(id, 0).map_or(ReadPosition::New, ReadPosition::After));
        }
    }
}
