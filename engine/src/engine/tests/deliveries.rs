//! Tests of what becomes of an open delivery when its slot, its list or its database changes.

use super::{context, options};
use crate::command::family::database::FEW_KEYS;
use crate::command::family::delivery::{DROPPED, DeliverySlot, RETURNED};
use crate::command::family::keyspace::{ExpiryRule, TimeForm};
use crate::command::family::list::{ListOperation, Side};
use crate::command::{
    Command, Context, DatabaseCommand, DeliveryCommand, Expiry, KeyspaceCommand, ListCommand, MAX_KEY_LEN, Put,
    PutMode, Reply, StringCommand, Transaction,
};
use crate::engine::{Draft, Engine};
use crate::env::sim::environment;
use crate::key::Space;
use bytes::Bytes;
use std::path::Path;
use std::sync::Arc;

const SLOT: DeliverySlot = DeliverySlot([1; 16]);
const KEY: Bytes = Bytes::from_static(b"queue");

/// An engine that executes each command at the next instance.
struct Bench {
    engine: Arc<Engine>,
    context: Context,
}

impl Bench {
    /// Creates the list `a b c`, and takes `a`.
    fn new() -> Bench {
        let (engine, _) = Engine::open(environment(1, 4 << 20).0, Path::new("/data"), options()).unwrap();
        let mut bench = Bench { engine: Arc::new(engine), context: context(1) };
        bench.run(push(KEY, ["a", "b", "c"].map(Bytes::from).into()));
        assert_eq!(bench.run(take(KEY, Side::Left)), Reply::Bytes("a".into()));
        bench
    }

    fn run(&mut self, command: impl Into<Command>) -> Reply {
        let reply = self.engine.store().execute(&command.into(), self.context).unwrap();
        self.context.revision = self.context.revision.instance().next().revision(0);
        reply
    }

    /// Returns the command that returns the only open delivery.
    fn return_command(&self) -> Command {
        let [open] = self.engine.store().open_deliveries().unwrap().try_into().unwrap();
        self.engine.store().return_command(open).unwrap().unwrap()
    }

    /// Empties the list. Asserts that it had these elements, and that no delivery is open.
    #[track_caller]
    fn assert_settled(&mut self, elements: &[&'static str]) {
        let pop = ListCommand::One { key: KEY, operation: ListOperation::Pop { side: Side::Left, count: None } };
        for expected in elements.iter().map(|element| Reply::Bytes(Bytes::from(*element))).chain([Reply::Null]) {
            assert_eq!(self.run(pop.clone()), expected);
        }
        assert_eq!(self.engine.store().open_deliveries().unwrap(), []);
    }
}

fn push(key: Bytes, elements: Vec<Bytes>) -> ListCommand {
    ListCommand::One {
        key,
        operation: ListOperation::Push { side: Side::Right, elements: elements.into(), only_if_exists: false },
    }
}

fn take(key: Bytes, side: Side) -> DeliveryCommand {
    DeliveryCommand::Take { keys: vec![key], is_kept: vec![true], side, slot: SLOT, names_key: false }
}

#[test]
fn element_returns_only_once() {
    let mut bench = Bench::new();
    let command = bench.return_command();
    assert_eq!([bench.run(command.clone()), bench.run(command)], [RETURNED, Reply::Null]);
    bench.assert_settled(&["a", "b", "c"]);
}

#[test]
fn overwritten_delivery_does_not_return() {
    let mut bench = Bench::new();
    let (listed, late) = (bench.engine.store().open_deliveries().unwrap()[0], bench.return_command());
    bench.run(take(KEY, Side::Right));
    assert_eq!(bench.engine.store().return_command(listed).unwrap(), None);
    assert_eq!(bench.run(late), Reply::Null);
    assert_eq!(bench.run(bench.return_command()), RETURNED);
    bench.assert_settled(&["b", "c"]);
}

#[test]
fn confirmed_delivery_does_not_return() {
    for confirmation in [Command::confirm_deliveries(&[SLOT]), take("empty".into(), Side::Left).into()] {
        let mut bench = Bench::new();
        let late = bench.return_command();
        bench.run(confirmation);
        assert_eq!(bench.run(late), Reply::Null);
        bench.assert_settled(&["b", "c"]);
    }
}

#[test]
fn return_recreates_deleted_or_expired_list_without_expiry() {
    let expire = KeyspaceCommand::SetExpiry { key: KEY, expiry: Expiry::InMs(5), rule: ExpiryRule::Always };
    for removal in [KeyspaceCommand::Delete { keys: vec![KEY] }, expire] {
        let mut bench = Bench::new();
        bench.run(removal);
        bench.context.now_ms += 10;
        assert_eq!(bench.run(bench.return_command()), RETURNED);
        assert_eq!(bench.run(KeyspaceCommand::TimeToLive { key: KEY, form: TimeForm::InMs }), Reply::Integer(-1));
        bench.assert_settled(&["a"]);
    }
}

#[test]
fn key_of_another_type_fails_take_and_drops_returned_element() {
    let mut bench = Bench::new();
    bench.run(Put::new(PutMode::Upsert, KEY, "text"));
    assert!(bench.run(take(KEY, Side::Left)).is_failure());
    assert_eq!(bench.run(bench.return_command()), DROPPED);
    assert_eq!(super::get(&bench.engine, "queue"), Some(b"text".to_vec()));
    assert_eq!(bench.engine.store().open_deliveries().unwrap(), []);
}

/// Flushing the only database that has keys replaces the whole state.
#[test]
fn flush_of_small_database_leaves_delivery_unchanged() {
    let mut bench = Bench::new();
    let command = bench.return_command();
    bench.run(DatabaseCommand::Flush);
    assert_eq!(bench.run(command), RETURNED);
    bench.assert_settled(&["a"]);
}

/// Returns commands that fill and flush two databases in turn. Each flush replaces the whole state.
fn large_flushes() -> Vec<Command> {
    let entries = (0..=FEW_KEYS).map(|number| (number.to_string().into(), Bytes::new())).collect();
    let fill = StringCommand::PutMany { entries, only_if_none_exists: false };
    let commands = |database| [Command::new(database, fill.clone()), Command::new(database, DatabaseCommand::Flush)];
    Space::databases().take(2).flat_map(commands).collect()
}

#[test]
fn delivery_outlives_flushes_of_databases() {
    let both = Transaction { preconditions: vec![], commands: large_flushes(), all_or_nothing: true };
    for commands in [large_flushes(), vec![both.into()]] {
        let mut bench = Bench::new();
        for command in commands {
            bench.run(command);
        }
        assert_eq!(bench.run(bench.return_command()), RETURNED);
        bench.assert_settled(&["a"]);
    }
}

#[test]
fn delivery_outlives_flushes_in_draft() {
    let mut bench = Bench::new();
    let Context { revision, now_ms, .. } = bench.context;
    let mut draft = Draft::new(&bench.engine, revision, now_ms, 1 << 20);
    for command in large_flushes() {
        assert!(!draft.evaluate(&command).unwrap().is_failure());
    }
    bench.run(draft.close().unwrap().unwrap().into_command());
    assert_eq!(bench.run(bench.return_command()), RETURNED);
    bench.assert_settled(&["a"]);
}

#[test]
fn flush_of_everything_removes_deliveries() {
    let mut bench = Bench::new();
    let late = bench.return_command();
    bench.run(DatabaseCommand::FlushAll);
    assert_eq!(bench.run(late), Reply::Null);
    bench.assert_settled(&[]);
}

#[test]
fn largest_element_returns_to_longest_key_in_its_database() {
    let (mut bench, database) = (Bench::new(), Space::database(15).unwrap());
    let key = Bytes::from(vec![b'k'; MAX_KEY_LEN]);
    let element = Bytes::from(vec![b'e'; bench.context.max_value_len]);
    bench.run(Command::new(database, push(key.clone(), vec![element.clone()])));
    for _ in 0..2 {
        assert!(bench.run(Command::new(database, take(key.clone(), Side::Left))) == Reply::Bytes(element.clone()));
        (0..bench.engine.store().segment_count()).for_each(|segment| bench.engine.store().scrub(segment).unwrap());
        assert_eq!(bench.run(bench.return_command()), RETURNED);
    }
}
