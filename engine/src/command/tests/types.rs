//! Tests of the commands on a key that does not hold a string.

use super::encoding::samples;
use super::{Session, put};
use crate::command::keyspace::{ExpiryRule, Property};
use crate::command::{Action, CommandError, Condition, DatabaseCommand, Expiry, KeyspaceCommand, Reply, StringCommand};
use crate::key::{Space, ValueType};
use crate::testing::model::{Model, agree};
use crate::testing::state::{Record, Records};

fn with_hash() -> Session {
    let record = Record { expires_at_ms: 5_000, ..Record::new(ValueType::Hash, "1") };
    Session { state: Records::from([("key".into(), record)]).into(), ..Session::new() }
}

#[test]
fn only_commands_that_need_a_string_fail() {
    let compares_value = |condition: &Condition| !matches!(condition, Condition::RevisionIs(_));
    for command in samples() {
        let needs_string = match &command.action {
            Action::String(StringCommand::Put(put)) => put.return_previous || put.condition.iter().any(compares_value),
            // `LCS` has an error of its own.
            Action::String(
                StringCommand::PutMany { .. } | StringCommand::ReadMany { .. } | StringCommand::Subsequence { .. },
            ) => false,
            Action::String(_) | Action::Bitmap(_) => true,
            Action::Publish(_) => false,
            Action::Keyspace(KeyspaceCommand::DeleteIf { condition, .. }) => compares_value(condition),
            Action::Keyspace(KeyspaceCommand::Inspect { property, .. }) => *property == Property::Encoding,
            Action::Database(DatabaseCommand::ReadRange(query)) => query.with_values,
            Action::Keyspace(_) | Action::Database(_) | Action::Transaction(_) => false,
        };
        let mut session = with_hash();
        let mut model = Model::from(session.state.entries().clone());
        let reply = session.run(command.clone());
        assert_eq!(reply == Reply::Failed(CommandError::WrongType), needs_string, "{command:?}: {reply:?}");
        assert!(agree(&model.execute(&command, session.context), &reply), "{command:?}: {reply:?}");
        assert_eq!(model.entries(), session.state.entries(), "{command:?}");
    }
}

#[test]
fn type_is_carried_until_key_is_overwritten() {
    let (mut session, database) = (with_hash(), Space::database(1).unwrap());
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
    let records: Vec<_> = session.state.entries().values().map(|it| (it.value_type, it.expires_at_ms)).collect();
    assert_eq!(records, [(ValueType::String, 9_000), (ValueType::Hash, 9_000)]);
}
