//! The commands that need cluster version 10. Each is derived from an older one, and so meets the same keys and ids.

use crate::command::family::hash::HashOperation;
use crate::command::family::stream::{GroupOperation, References, Removal, StreamId, StreamOperation as Op};
use crate::command::family::string::{BoundedIncrement, Bounds};
use crate::command::{Action, Command, Expiry, HashCommand, PutMode, StreamCommand, StringCommand};
use bytes::Bytes;

/// Replaces a command by a similar one of version 10, if there is one. `choice` is a random number.
pub fn relative(command: Command, choice: u32) -> Command {
    let mut rest = choice as usize;
    let mut below = |count: usize| (rest % count, rest /= count).0;
    let references = [References::Keep, References::Delete, References::Respect][below(3)];
    let mode = [PutMode::Upsert, PutMode::Upsert, PutMode::Create, PutMode::Update][below(4)];
    let expiry = [Expiry::Never, Expiry::Keep, Expiry::InMs(15), Expiry::InMs(400), Expiry::AtMs(1)][below(5)];
    let (min_idle_ms, saturates, keeps_expiry) = ([0, 1, 10, 100][below(4)], below(2) == 0, below(2) == 0);
    let within = |key, bounds| {
        let increment = Box::new(BoundedIncrement { bounds, saturates, expiry, keeps_expiry });
        StringCommand::IncrementWithin { key, increment }.into()
    };
    let action = match command.action {
        Action::String(StringCommand::PutMany { entries, .. }) => {
            StringCommand::PutManyExpiring { entries, mode, expiry }.into()
        }
        Action::String(StringCommand::Increment { key, by }) => {
            within(key, Bounds::Integer { by, min: [i64::MIN, -3, 2][below(3)], max: [i64::MAX, 5][below(2)] })
        }
        Action::String(StringCommand::IncrementFloat { key, .. }) => {
            let [min, max] = ["-1.5", "2.25"].map(|bound| (below(2) == 0).then(|| Bytes::from(bound)));
            within(key, Bounds::Float { by: ["0.75", "-2", "3"][below(3)].into(), min, max })
        }
        Action::Hash(HashCommand { key, operation: HashOperation::SetExpiring { entries, expiry, mode } }) => {
            let operation = HashOperation::SetExpiringIf { entries, expiry, mode, key_exists: below(2) == 0 };
            HashCommand { key, operation }.into()
        }
        Action::Stream(StreamCommand::One { key, operation }) => {
            StreamCommand::one(key, on_stream(*operation, references)).into()
        }
        Action::Stream(StreamCommand::Read { keys, after, count: count @ 1.., reader: Some(reader) }) => {
            StreamCommand::ReadClaiming { keys, after, count, claimer: Box::new((*reader, min_idle_ms)) }.into()
        }
        Action::Stream(StreamCommand::Probe { keys, group }) => {
            StreamCommand::ProbeClaiming { keys, group, min_idle_ms }.into()
        }
        action => action,
    };
    Command { action, ..command }
}

fn on_stream(operation: Op, references: References) -> Op {
    let removal = |group, ids: Vec<StreamId>| Removal {
        group,
        references,
        ids: ids.into_iter().map(|id| (id != StreamId::MAX).then_some(id)).collect(),
    };
    match operation {
        Op::Add { id, fields, trim: Some(trim), only_if_exists } => {
            Op::AddWith { id, fields, trim, references, only_if_exists }
        }
        Op::Trim(trim) => Op::TrimWith(trim, references),
        Op::Delete(ids) => Op::Remove(ids.map(|ids| removal(None, ids))),
        Op::Group { name, operation: GroupOperation::Acknowledge(ids) } => {
            Op::Remove(ids.map(|ids| removal(Some(name), ids)))
        }
        operation => operation,
    }
}
