//! Tests of the trims and scans that depend on the sizes of elements.

use super::Session;
use crate::command::ClusterVersion::{self, V6, V7};
use crate::command::family::collection::MemberScan;
use crate::command::family::set::SetOperation;
use crate::command::family::stream::{Keep, NewId, StreamOperation, Trim};
use crate::command::{Command, DEFAULT_MAX_VALUE_LEN, Reply, SetCommand, StreamCommand};
use crate::testing::model::Model;
use crate::testing::state::MapState;

const TRIM: Trim = Trim { keep: Keep::Newest(10), limit: Some(10_000) };

/// Checks the commands against the model, and returns the last reply.
fn run(version: ClusterVersion, commands: impl IntoIterator<Item = Command>) -> Reply {
    let (mut session, mut model) = (Session { state: MapState::at(version), ..Session::new() }, Model::at(version));
    session.context.max_value_len = DEFAULT_MAX_VALUE_LEN;
    let mut reply = Reply::Null;
    for command in commands {
        reply = session.run(command.clone());
        assert_eq!(reply, model.execute(&command, session.context));
    }
    reply
}

#[test]
fn approximate_trim_bounds_bytes_from_version_7() {
    let add = |count, len, trim| {
        let fields = vec![("f".into(), "v".repeat(len).into())];
        vec![StreamOperation::Add { id: NewId::Automatic, fields, trim, only_if_exists: false }; count]
    };
    let trim = |limit| vec![StreamOperation::Trim(Trim { limit: Some(limit), ..TRIM })];
    for (operations, old_len, new_len) in [
        (add(99, 1, Some(TRIM)), 99, 99),
        (add(99, 100, Some(TRIM)), 99, 27),
        (add(20, 5_000, Some(TRIM)), 20, 10),
        ([add(10, 5_000, None), add(10, 1, Some(TRIM))].concat(), 20, 10),
        ([add(1, 1, None), add(9, 5_000, None), add(17, 1, Some(TRIM))].concat(), 27, 10),
        ([add(150, 200, None), trim(10_000)].concat(), 50, 10),
        ([add(20, 5_000, None), trim(3)].concat(), 20, 17),
    ] {
        let operations = operations.into_iter().chain([StreamOperation::Length]);
        let commands = operations.map(|operation| StreamCommand::one("key".into(), operation).into());
        assert_eq!([V6, V7].map(|version| run(version, commands.clone())), [old_len, new_len].map(Reply::Integer));
    }
}

#[test]
fn scan_of_long_members_respects_its_limit_from_version_7() {
    for (version, len, is_whole) in [(V6, 65, true), (V7, 64, true), (V7, 65, false)] {
        let add = SetOperation::Add(vec!["a".into(), "b".into(), "c".repeat(len).into()]);
        let scan = SetOperation::Scan(MemberScan { cursor: 0, limit: 1, pattern: None, error: None });
        let reply = run(version, [add, scan].map(|operation| SetCommand::One { key: "key".into(), operation }.into()));
        assert!(matches!(reply, Reply::Array(step) if (step[0] == Reply::Bytes("0".into())) == is_whole));
    }
}
