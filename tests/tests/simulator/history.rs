//! The history of client calls, and the sequential specification that it is checked against.

use bytes::Bytes;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// An operation on an object. An object is a single key, or the set of accounts that transactions access together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Get,
    Set(Bytes),
    /// Sets the key and reads it in the same batch.
    SetAndGet(Bytes),
    Append(Bytes),
    Add(i64),
    Delete,
    /// Moves an amount between two accounts, in one transaction.
    Transfer {
        from: usize,
        to: usize,
        amount: i64,
    },
    /// A transfer whose transaction fails and is rolled back.
    FailToTransfer,
    /// Overwrites two accounts with a balance, in one command.
    SetBalances([usize; 2], i64),
    /// Reads all accounts atomically.
    GetAll,
}

/// The result that a client observes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Done,
    Value(Option<Bytes>),
    Integer(i64),
    Integers(Vec<i64>),
    NotAnInteger,
    RolledBack,
}

/// An object's state.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum State {
    Value(Option<Bytes>),
    Accounts(Vec<i64>),
}

impl State {
    /// Applies an action, and returns the new state and the result.
    pub fn after(&self, action: &Action) -> (State, Outcome) {
        match self {
            State::Value(value) => {
                let (value, outcome) = act_on_value(value.as_ref(), action);
                (State::Value(value), outcome)
            }
            State::Accounts(accounts) => {
                let mut accounts = accounts.clone();
                let outcome = match action {
                    Action::Transfer { from, to, amount } => {
                        accounts[*from] -= amount;
                        accounts[*to] += amount;
                        Outcome::Integers(vec![accounts[*from], accounts[*to]])
                    }
                    Action::SetBalances(numbers, balance) => {
                        numbers.iter().for_each(|number| accounts[*number] = *balance);
                        Outcome::Done
                    }
                    Action::FailToTransfer => Outcome::RolledBack,
                    _ => Outcome::Integers(accounts.clone()),
                };
                (State::Accounts(accounts), outcome)
            }
        }
    }
}

fn act_on_value(value: Option<&Bytes>, action: &Action) -> (Option<Bytes>, Outcome) {
    match action {
        Action::Set(new) => (Some(new.clone()), Outcome::Done),
        Action::SetAndGet(new) => (Some(new.clone()), Outcome::Value(Some(new.clone()))),
        Action::Append(more) => {
            let mut longer = value.map_or_else(Vec::new, |value| value.to_vec());
            longer.extend_from_slice(more);
            let len = longer.len() as i64;
            (Some(longer.into()), Outcome::Integer(len))
        }
        Action::Add(by) => {
            let present = value.map_or(Some(0), |value| std::str::from_utf8(value).ok()?.parse::<i64>().ok());
            match present {
                Some(present) => {
                    let sum = present + by;
                    (Some(Bytes::from(sum.to_string())), Outcome::Integer(sum))
                }
                None => (value.cloned(), Outcome::NotAnInteger),
            }
        }
        Action::Delete => (None, Outcome::Integer(i64::from(value.is_some()))),
        _ => (value.cloned(), Outcome::Value(value.cloned())),
    }
}

/// How a call ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ending {
    /// The client received a reply.
    Answered(Outcome),
    /// The call may have taken effect, or may do so at any later time.
    Unknown,
    /// The call took effect at some point, but the client received no reply.
    Happened,
}

/// A client call.
#[derive(Debug, Clone)]
pub struct Call {
    pub action: Action,
    pub invoked: u64,
    /// The time at which the client got a reply or gave up.
    pub returned: u64,
    pub ending: Ending,
}

/// All calls, by object.
#[derive(Debug, Default)]
pub struct History {
    /// A logical clock that orders invocations and responses.
    stamp: Rc<Cell<u64>>,
    objects: BTreeMap<String, Vec<Call>>,
}

impl History {
    /// Returns the next logical timestamp.
    pub fn stamp(&mut self) -> u64 {
        self.stamp.set(self.stamp.get() + 1);
        self.stamp.get()
    }

    /// Returns an empty history for another cluster, sharing the same logical clock.
    pub fn beside(&self) -> History {
        History { stamp: Rc::clone(&self.stamp), objects: BTreeMap::new() }
    }

    /// Adds the calls of another cluster's clients.
    pub fn merge(&mut self, other: &History) {
        for (object, calls) in other.objects() {
            self.objects.entry(object.clone()).or_default().extend_from_slice(calls);
        }
    }

    /// Records a call that has ended for its client.
    pub fn add(&mut self, object: &str, call: Call) {
        self.objects.entry(object.to_owned()).or_default().push(call);
    }

    pub fn objects(&self) -> impl Iterator<Item = (&String, &Vec<Call>)> {
        self.objects.iter()
    }
}
