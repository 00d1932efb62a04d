//! What a waiter must know about each blocking command: its *sources*, which are the keys that it waits for.

use super::registry::Class;
use bytes::Bytes;
use sha2::{Digest, Sha256};
use skink_engine::command::list::ListOperation;
use skink_engine::command::sorted_set::SortedSetOperation;
use skink_engine::command::stream::StreamId;
use skink_engine::command::{Action, Command, ListCommand, Reply, SortedSetCommand, StreamCommand, Transaction};

/// Returns a client's sources, its class and its demand, or `None` if the command has a reply in any state.
pub(super) fn of(command: &Command, client: u64) -> Option<(&[Bytes], Class, u64)> {
    Some(match &command.action {
        Action::List(ListCommand::PopFirst { keys, count, .. }) => (&keys[..], Class::List, count.unwrap_or(1)),
        Action::List(ListCommand::Move { source, .. }) => (std::slice::from_ref(source), Class::List, 1),
        Action::SortedSet(SortedSetCommand::PopFirst { keys, count, .. }) => {
            (&keys[..], Class::SortedSet, count.unwrap_or(1))
        }
        Action::Stream(StreamCommand::Read { keys, after, count, reader }) => match reader {
            None if after.iter().all(Result::is_ok) => (&keys[..], Class::Reader(client), *count),
            Some(reader) if after.iter().all(|id| *id == Ok(None)) => {
                (&keys[..], Class::Group(Sha256::digest(&reader.group).into()), *count)
            }
            _ => return None,
        },
        _ => return None,
    })
}

/// Returns the read-only command that examines the sources.
pub(super) fn probe(command: &Command) -> Command {
    if let Action::Stream(read) = &command.action
        && let Some(probe) = read.probe()
    {
        return Command::new(command.database, probe);
    }
    let (keys, class, _) = of(command, 0).expect("a waiter's command has sources");
    let part = |(index, key): (usize, Bytes)| -> Action {
        match (&class, positions(command).get(index)) {
            (Class::List, _) => ListCommand::One { key, operation: ListOperation::Length }.into(),
            (Class::SortedSet, _) => SortedSetCommand::One { key, operation: SortedSetOperation::Length }.into(),
            (_, Some(id @ Ok(Some(_)))) => {
                StreamCommand::Read { keys: vec![key], after: vec![id.clone()], count: 1, reader: None }.into()
            }
            _ => StreamCommand::LastIds { keys: vec![key] }.into(),
        }
    };
    let commands = keys.iter().cloned().enumerate().map(|it| Command::new(command.database, part(it))).collect();
    Transaction { preconditions: Vec::new(), commands, all_or_nothing: false, guard: None }.into()
}

/// Splits the reply to a probe into one for each source, unless it has failed as a whole.
pub(super) fn split(reply: Reply) -> Vec<Reply> {
    if let Reply::Transaction(replies) | Reply::Array(replies) = reply { replies } else { vec![reply] }
}

/// Returns the number of elements that a source offers, given its reply to the probe.
pub(super) fn supply(reply: &Reply) -> u64 {
    match reply {
        Reply::Integer(count) => count.unsigned_abs(),
        Reply::PairMap(_) => 1,
        _ => 0,
    }
}

/// Returns the IDs of an `XREAD`.
fn positions(command: &Command) -> &[Result<Option<StreamId>, String>] {
    if let Action::Stream(StreamCommand::Read { after, reader: None, .. }) = &command.action { after } else { &[] }
}

/// Returns whether the command is an `XREAD` with `$`.
pub(super) fn is_unresolved(command: &Command) -> bool {
    positions(command).contains(&Ok(None))
}

/// Replaces each `$` by the last ID that the probe has found.
pub(super) fn resolve(command: &mut Command, probed: &[Reply]) {
    let Action::Stream(StreamCommand::Read { after, .. }) = &mut command.action else { return };
    for (after, reply) in after.iter_mut().zip(probed) {
        if let Reply::Array(ids) = reply
            && let [Reply::Bytes(id)] = &ids[..]
        {
            *after = Ok(StreamId::parse(id, 0));
        }
    }
}

/// Returns the command without the sources that failed the probe, because they have another type.
pub(super) fn without_failed(mut command: Command, probed: &[Reply]) -> Command {
    fn retain<T>(items: &mut Vec<T>, probed: &[Reply]) {
        let mut probed = probed.iter();
        items.retain(|_| !probed.next().is_some_and(Reply::is_failure));
    }
    match &mut command.action {
        Action::List(ListCommand::PopFirst { keys, .. })
        | Action::SortedSet(SortedSetCommand::PopFirst { keys, .. }) => {
            retain(keys, probed);
        }
        Action::Stream(StreamCommand::Read { keys, after, .. }) => {
            retain(keys, probed);
            retain(after, probed);
        }
        _ => {}
    }
    command
}
