//! Tests of the limits on deleting a range, which random commands on a few keys never reach.

use super::Session;
use crate::command::{
    Command, CommandError, MAX_EXAMINED_KEYS, MAX_RANGE_LIMIT, Order, Pattern, Put, PutMode, Range, RangeQuery, Reply,
    Transaction,
};
use crate::command::{Stored, View, Walk, evaluate};
use crate::error::Fault;
use crate::key::{Key, Space, ValueType};
use crate::position::Revision;
use crate::testing::model::Model;

fn delete(limit: u32) -> Command {
    Command::DeleteRange(RangeQuery::new(Range::all(), limit))
}

#[test]
fn too_many_matches_delete_nothing() {
    let (mut session, mut model) = (Session::new(), Model::new());
    let mut run = |command: Command| {
        let reply = session.run(command.clone());
        assert_eq!(model.execute(&command, session.context), reply);
        reply
    };
    for number in 0..=MAX_RANGE_LIMIT {
        run(Command::Put(Put::new(PutMode::Upsert, format!("{number:06}"), "")));
    }
    let too_many = Reply::Failed(CommandError::TooManyDeleted { max: MAX_RANGE_LIMIT });
    assert_eq!(run(delete(u32::MAX)), too_many);
    let commands = vec![delete(MAX_RANGE_LIMIT), delete(1)];
    assert_eq!(
        run(Command::Transaction(Transaction { preconditions: vec![], commands, all_or_nothing: false })),
        too_many
    );
    assert!(matches!(run(delete(1)), Reply::RangeDeleted { count: 1, .. }));
    assert!(matches!(run(delete(u32::MAX)), Reply::RangeDeleted { count: MAX_RANGE_LIMIT, .. }));
}

/// A state that only a walk can see, with this many keys.
struct Keys(usize);

impl View for Keys {
    fn stored(&self, _: Key<'_>) -> Result<Option<Stored<'_>>, Fault> {
        Ok(None)
    }

    fn walk(
        &self,
        _: Space,
        _: &Range,
        _: Order,
        visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk,
    ) -> Result<(), Fault> {
        let stored = Stored { value_type: ValueType::String, value: b"", revision: Revision::ZERO, expires_at_ms: 0 };
        let _ = (0..self.0).find(|number| visit(&number.to_be_bytes(), stored) == Walk::Stop);
        Ok(())
    }

    fn scan(&self, _: Space, _: u64, _: usize, _: &mut dyn FnMut(&[u8], Stored<'_>)) -> Result<u64, Fault> {
        Ok(0)
    }

    fn count(&self, _: Space) -> Result<u64, Fault> {
        Ok(self.0 as u64)
    }
}

#[test]
fn pattern_examines_limited_number_of_keys() {
    let query = RangeQuery { pattern: Some(Pattern::Like("_".into())), ..RangeQuery::new(Range::all(), u32::MAX) };
    let command = Command::DeleteRange(query);
    let reply = |keys| evaluate(&command, &Keys(keys), Session::new().context).unwrap().reply;
    assert!(matches!(reply(MAX_EXAMINED_KEYS), Reply::RangeDeleted { count: 0, .. }));
    assert_eq!(reply(usize::MAX), Reply::Failed(CommandError::TooManyExamined { max: MAX_EXAMINED_KEYS }));
}
