//! Keyspace notifications and messages. The names and order of events are compared with a real server elsewhere.

use super::{Session, put};
use crate::command::{Action, Command, Expiry, KeyspaceCommand, Message, Publish, Put, PutMode, Transaction};
use crate::key::{KeyBuf, ValueType};
use crate::testing::model::Model;
use crate::testing::state::MapState;
use crate::testing::strategies::{Step, history};
use proptest::proptest;
use std::collections::{BTreeMap, BTreeSet};

fn enable_all() -> Command {
    Action::SetNotifications("KEAn".parse().unwrap()).into()
}

proptest! {
    #[test]
    #[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
    fn events_report_the_changes_of_the_model(steps in history(1..=60)) {
        let (mut state, mut model) = (MapState::new(), Model::new());
        state.execute(&enable_all(), steps[0].context);
        for Step { command, context } in steps {
            let (before, outcome) = (model.clone(), state.evaluate(&command, context));
            model.execute(&command, context);
            state.commit(&command, outcome.effects, context);
            // A flush has no events.
            let is_purge = |part: &Command| matches!(part.action, Action::Keyspace(KeyspaceCommand::Purge { .. }));
            if command.flush().is_some() || command.parts().iter().any(is_purge) {
                continue;
            }
            let mut events = BTreeMap::<KeyBuf, Vec<_>>::new();
            for message in outcome.messages {
                if let Message::Event(event) = message {
                    events.entry(event.key).or_default().push(event.name);
                }
            }
            let keys: BTreeSet<_> = before.entries().keys().chain(model.entries().keys()).chain(events.keys()).collect();
            for key in keys.into_iter().filter(|key| key.space.is_database()) {
                let names = events.get(key).map_or(&[][..], Vec::as_slice);
                let count = |wanted: &[&str]| names.iter().filter(|name| wanted.contains(&name.as_ref())).count();
                let [old, new] = [&before, &model].map(|model| model.entries().get(key));
                let [was_visible, is_visible] =
                    [&before, &model].map(|model| model.get(key.as_key(), context.now_ms).is_some());
                let what = format!("{names:?} for {key:?} from {command:?}");
                // A hash whose fields have all expired gets `hexpired` and `del` instead.
                let is_replaced = old.is_some() && !was_visible && old != new;
                let is_emptied = is_replaced && names.first().is_some_and(|name| name == "hexpired");
                // As in Redis, another type replaces such a hash without any event.
                let is_silent = old.is_some_and(|it| !(1..=context.now_ms).contains(&it.expires_at_ms))
                    && new.is_some_and(|it| it.value_type != ValueType::Hash);
                assert_eq!(count(&["expired"]), usize::from(is_replaced && !is_emptied && !is_silent), "{what}");
                let mut exists = was_visible || is_emptied;
                for (index, name) in names.iter().enumerate() {
                    // As in Redis, these create their destination anew, without a `del`.
                    let replaces = names.get(index + 1).is_some_and(|next| ["rename_to", "copy_to", "restore"].contains(&next.as_ref()));
                    if ["new", "del", "evicted", "rename_from", "move_from"].contains(&name.as_ref()) {
                        assert!(if name == "new" { !exists || replaces } else { exists }, "{what}");
                        exists = name == "new";
                    }
                }
                assert_eq!(exists, is_visible, "{what}");
                // Deliveries and acknowledgements change a stream without an event.
                if new.is_some_and(|record| record.value_type != ValueType::Stream) {
                    assert_eq!(names.len() > count(&["expired", "new"]), old != new, "{what}");
                }
            }
        }
    }
}

#[test]
fn only_successful_parts_of_committed_transactions_have_messages() {
    let mut session = Session::with("key", "value");
    session.run(enable_all());
    let publish =
        |text: &str| Publish { channel: "c".into(), message: text.to_owned().into(), is_sharded: false }.into();
    let create = Put::new(PutMode::Create, "key", "").into();
    let commands =
        vec![publish("first"), put("key", "", Expiry::Never), create, publish(&"x".repeat(65)), publish("last")];
    let committed = Transaction::of(commands);
    let texts = |transaction: Transaction| {
        let messages = session.state.evaluate(&transaction.into(), session.context).messages;
        let published = messages.into_iter().flat_map(|message| match message {
            Message::Publish(message) => vec![message],
            Message::Event(event) => event.into_messages().collect(),
        });
        Vec::from_iter(published.map(|sent| format!("{} {}", sent.channel.escape_ascii(), sent.message.escape_ascii())))
    };
    assert!(texts(Transaction { all_or_nothing: true, ..committed.clone() }).is_empty());
    assert_eq!(texts(committed), ["c first", "__keyspace@0__:key set", "__keyevent@0__:set key", "c last"]);
}
