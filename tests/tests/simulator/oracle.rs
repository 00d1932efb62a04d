//! The sequential implementations with which the checkers replay a log.

use skink_engine::command::{Command, Context, Reply, Transaction};
use skink_engine::testing::model::{Model, agree};
use skink_engine::testing::state::{MapState, Records};

/// A state that says what each command must return.
pub trait Oracle: Clone {
    fn execute(&mut self, command: &Command, context: Context) -> Reply;

    /// Executes the last of the commands that a script call has sent so far. The call began in the state `start`.
    fn execute_in_call(&mut self, _start: &Self, commands: &[Command], context: Context) -> Reply {
        self.execute(commands.last().unwrap(), context)
    }

    fn entries(&self) -> &Records;

    /// Returns whether a reply is right, given the oracle's.
    fn agrees(expected: &Reply, reply: &Reply) -> bool {
        agree(expected, reply)
    }
}

impl Oracle for Model {
    fn execute(&mut self, command: &Command, context: Context) -> Reply {
        Model::execute(self, command, context)
    }

    fn entries(&self) -> &Records {
        Model::entries(self)
    }
}

impl Oracle for MapState {
    fn execute(&mut self, command: &Command, context: Context) -> Reply {
        MapState::execute(self, command, context)
    }

    /// Separate commands with one revision would give their new trees the same id, so this runs them as a transaction.
    fn execute_in_call(&mut self, start: &Self, commands: &[Command], context: Context) -> Reply {
        self.clone_from(start);
        match MapState::execute(self, &Transaction::of(commands.to_vec()).into(), context) {
            Reply::Transaction(mut replies) => replies.pop().unwrap(),
            refusal => refusal,
        }
    }

    fn entries(&self) -> &Records {
        MapState::entries(self)
    }
}
