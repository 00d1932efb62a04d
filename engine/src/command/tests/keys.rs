//! Tests of the limits on copying, and of the properties of a random key.

use super::{Session, put};
use crate::command::{
    Command, CommandError, Expiry, MAX_EXAMINED_KEYS, MAX_REWRITTEN_LEN, Order, Put, PutMode, Range, Reply, Transaction,
};
use crate::command::{Stored, View, Walk, evaluate};
use crate::error::Fault;
use crate::key::{Key, Space, ValueType};
use crate::position::Revision;
use bytes::Bytes;
use std::cell::Cell;
use std::collections::BTreeSet;

fn transaction(commands: Vec<Command>) -> Command {
    Command::Transaction(Transaction { preconditions: Vec::new(), commands, all_or_nothing: true })
}

fn picks(count: u64) -> impl Iterator<Item = Command> {
    (0..count).map(|number| Command::RandomKey { seed: number.wrapping_mul(0x9e37_79b9_7f4a_7c15) })
}

fn picked(keys: &[&'static str]) -> Reply {
    Reply::Scanned { keys: keys.iter().copied().map(Bytes::from).collect(), cursor: 0 }
}

#[test]
fn renames_and_copies_count_as_rewriting() {
    let mut session = Session::new();
    session.context.max_value_len = MAX_REWRITTEN_LEN / 16;
    session.run(Command::Put(Put::new(PutMode::Upsert, "a", vec![0; MAX_REWRITTEN_LEN / 16])));
    let copy = Command::Copy { source: "a".into(), destination: "b".into(), replace: true };
    let rename = Command::Rename { source: "b".into(), destination: "c".into(), replace: true };
    let commands = |count| [copy.clone(), rename.clone()].into_iter().cycle().take(count).collect();
    let too_much = Reply::Failed(CommandError::TooMuchRewritten { max: MAX_REWRITTEN_LEN });
    assert_eq!(session.run(transaction(commands(17))), too_much);
    assert_eq!(session.state.entries().len(), 1);
    assert_eq!(session.run(transaction(commands(16))), Reply::Transaction(vec![Reply::Integer(1); 16]));
}

#[test]
fn random_key_finds_the_only_visible_key() {
    let mut session = Session::new();
    for number in 0..100 {
        let put = Put::new(PutMode::Upsert, number.to_string(), "");
        session.run(Command::Put(Put { expiry: Expiry::InMs(1), ..put }));
    }
    session.context.now_ms += 1;
    for pick in picks(50) {
        assert_eq!(session.run(pick.clone()), picked(&[]));
        let delete = Command::Delete { key: "k".into(), condition: None };
        let commands = vec![put("k", "v", Expiry::Never), pick.clone(), delete.clone(), pick.clone()];
        let Reply::Transaction(replies) = session.run(transaction(commands)) else { panic!("it commits") };
        assert_eq!([&replies[1], &replies[3]], [&picked(&["k"]), &picked(&[])]);
        session.run(put("k", "v", Expiry::Never));
        assert_eq!(session.run(pick), picked(&["k"]));
        session.run(delete);
    }
}

#[test]
fn random_key_reaches_every_key() {
    let mut session = Session::new();
    for number in 0..50 {
        session.run(Command::Put(Put::new(PutMode::Upsert, number.to_string(), "")));
    }
    let mut seen = BTreeSet::new();
    for pick in picks(1000) {
        let Reply::Scanned { keys, cursor: 0 } = session.run(pick) else { panic!("it finds a key") };
        assert_eq!(keys.len(), 1);
        seen.extend(keys);
    }
    assert_eq!(seen.len(), 50);
}

/// An endless state of expired keys, which counts those that were visited.
struct Expired(Cell<usize>);

impl View for Expired {
    fn stored(&self, _: Key<'_>) -> Result<Option<Stored<'_>>, Fault> {
        Ok(None)
    }

    fn walk(&self, _: Space, _: &Range, _: Order, _: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk) -> Result<(), Fault> {
        unreachable!("a random key needs no key order")
    }

    fn scan(
        &self,
        _: Space,
        cursor: u64,
        limit: usize,
        visit: &mut dyn FnMut(&[u8], Stored<'_>),
    ) -> Result<u64, Fault> {
        self.0.set(self.0.get() + limit);
        (0..limit).for_each(|_| {
            visit(
                b"old",
                Stored { value_type: ValueType::String, value: b"", revision: Revision::ZERO, expires_at_ms: 1 },
            )
        });
        Ok(cursor + 1)
    }

    fn count(&self, _: Space) -> Result<u64, Fault> {
        Ok(u64::MAX)
    }
}

#[test]
fn random_key_gives_up_without_cancelling_transaction() {
    let (view, commands) = (Expired(Cell::new(0)), picks(1).chain([put("k", "v", Expiry::Never)]));
    let outcome = evaluate(&transaction(commands.collect()), &view, Session::new().context).unwrap();
    let replies = vec![Reply::Scanned { keys: Vec::new(), cursor: 1 }, Reply::Written(Revision::ZERO)];
    assert_eq!((outcome.reply, outcome.effects.len()), (Reply::Transaction(replies), 1));
    assert_eq!(view.0.get(), MAX_EXAMINED_KEYS);
}
