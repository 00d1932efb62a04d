//! Tests of the commands on a key that does not hold a string.

use super::against_model::assert_same;
use super::encoding::samples;
use super::{Session, put, transaction};
use crate::command::family::hash::HashOperation;
use crate::command::family::keyspace::{ExpiryRule, Property};
use crate::command::{Action, CommandError, Condition, Expiry, HashCommand, KeyspaceCommand, Reply, StringCommand};
use crate::key::{Space, ValueType};
use crate::testing::model::{Model, agree};

/// Returns a session and a model in which `key` is a hash with nodes and an expiry.
fn with_hash() -> (Session, Model) {
    let entries = (0..20).map(|field| (field.to_string().into(), "value".into())).collect();
    let fill = HashCommand { key: "key".into(), operation: HashOperation::Set { entries, counts: true } };
    let expire =
        KeyspaceCommand::SetExpiry { key: "key".into(), expiry: Expiry::AtMs(5_000), rule: ExpiryRule::Always };
    let (mut session, mut model) = (Session::new(), Model::new());
    let both = transaction(vec![fill.into(), expire.into()]);
    assert_eq!(session.run(both.clone()), model.execute(&both, session.context));
    (session, model)
}

#[test]
fn only_commands_that_need_another_type_fail() {
    let compares_value = |condition: &Condition| !matches!(condition, Condition::RevisionIs(_));
    for command in samples() {
        let needs_other = match &command.action {
            Action::String(StringCommand::Put(put)) => put.return_previous || put.condition.iter().any(compares_value),
            // `LCS` has an error of its own.
            Action::String(
                StringCommand::PutMany { .. }
                | StringCommand::PutManyExpiring { .. }
                | StringCommand::ReadMany { .. }
                | StringCommand::Subsequence { .. },
            ) => false,
            Action::String(_) | Action::Bitmap(_) | Action::HyperLogLog(_) | Action::List(_) | Action::Set(_) => true,
            Action::SortedSet(_) | Action::Geo(_) | Action::Sort(_) | Action::Stream(_) => true,
            Action::Delivery(command) => command.is_take(),
            Action::Apply(_) => continue,
            Action::Dump(_) => false,
            Action::Publish(_)
            | Action::Note(_)
            | Action::DeclareCache(_)
            | Action::Finalize(_)
            | Action::SetNotifications(_)
            | Action::ChangeOwnership(_) => false,
            Action::Migrate(_) => false,
            Action::Keyspace(KeyspaceCommand::DeleteIf { condition, .. }) => compares_value(condition),
            Action::Keyspace(_) | Action::Database(_) | Action::Transaction(_) | Action::Hash(_) | Action::Row(_) => {
                false
            }
        };
        let (mut session, mut model) = with_hash();
        let reply = session.run(command.clone());
        assert_eq!(
            reply == Reply::Failed(CommandError::WrongType(ValueType::Hash)),
            needs_other,
            "{command:?}: {reply:?}"
        );
        assert!(agree(&model.execute(&command, session.context), &reply), "{command:?}: {reply:?}");
        assert_same(&model, &session.state, &command);
    }
}

#[test]
fn type_is_carried_until_key_is_overwritten() {
    let (mut session, database) = (with_hash().0, Space::database(1).unwrap());
    for command in [
        KeyspaceCommand::SetExpiry { key: "key".into(), expiry: Expiry::AtMs(9_000), rule: ExpiryRule::Always },
        KeyspaceCommand::Copy { source: "key".into(), destination: "copy".into(), database: None, replace: false },
        KeyspaceCommand::Rename { source: "copy".into(), destination: "renamed".into(), replace: false },
        KeyspaceCommand::Move { key: "renamed".into(), database },
    ] {
        assert_eq!(session.run(command), Reply::Integer(1));
    }
    assert_eq!(
        session.run(KeyspaceCommand::Inspect { key: "key".into(), property: Property::Type }),
        Reply::Status("hash")
    );
    assert_eq!(session.run(StringCommand::ReadMany { keys: vec!["key".into()] }), Reply::Array(vec![Reply::Missing]));
    session.run(put("key", "v", Expiry::Keep));
    let heads = session.state.entries().iter().filter(|(key, _)| key.space.is_database());
    let records: Vec<_> = heads.map(|(_, it)| (it.value_type, it.expires_at_ms)).collect();
    assert_eq!(records, [(ValueType::String, 9_000), (ValueType::Hash, 9_000)]);
}
