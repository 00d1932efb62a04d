//! `DUMP` followed by `RESTORE`, for every type.

use super::Session;
use crate::command::rdb::Encoder;
use crate::command::{Command, CommandError, Context, DumpCommand, Expiry, Reply};
use crate::key::ValueType;
use crate::position::Revision;
use crate::testing::model::read_all;
use crate::testing::state::MapState;
use crate::testing::strategies::{Step, history};
use bytes::Bytes;
use proptest::prelude::{prop_assert, prop_assert_eq, proptest};

fn restore(key: &Bytes, payload: impl Into<Bytes>) -> DumpCommand {
    DumpCommand::Restore { key: key.clone(), payload: payload.into(), expiry: Expiry::Never, replace: true }
}

proptest! {
    #[test]
    #[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
    fn restored_keys_equal_their_originals(steps in history(20..=60)) {
        let (mut state, mut copy) = (MapState::new(), MapState::new());
        steps.iter().for_each(|Step { command, context }| _ = state.execute(command, *context));
        let context = Context { max_value_len: 1 << 20, ..steps.last().unwrap().context };
        for ((key, record), number) in state.entries().iter().filter(|(key, _)| key.space.is_database()).zip(1..) {
            let dump = Command::new(key.space, DumpCommand::Dump { key: key.name.clone() });
            let Reply::Bytes(payload) = state.evaluate(&dump, context).reply else { continue };
            let context = Context { revision: Revision::from_raw(number), ..context };
            prop_assert!(!copy.execute(&Command::new(key.space, restore(&key.name, payload.clone())), context).is_failure());
            prop_assert_eq!(copy.evaluate(&dump, context).reply, Reply::Bytes(payload));
            if record.value_type.shown() != ValueType::String {
                let read = Command::new(key.space, read_all(key.name.clone(), record.value_type));
                prop_assert_eq!(copy.evaluate(&read, context).reply, state.evaluate(&read, context).reply);
            }
        }
    }
}

#[test]
fn empty_collections_and_repeated_members_change_nothing() {
    let mut session = Session::with("key", "old");
    for (value_type, members) in [(ValueType::List, &[][..]), (ValueType::Set, &["a", "b", "a"])] {
        let mut encoder = Encoder::begin(value_type, 0);
        encoder.number(members.len() as u64);
        members.iter().for_each(|member| encoder.string(member.as_bytes()));
        let reply = session.run(restore(&"key".into(), encoder.finish()));
        assert_eq!(reply, Reply::Failed(CommandError::Other("Bad data format".into())));
    }
    assert_eq!(session.value("key"), Some(&b"old"[..]));
}
