//! The network between the two shards. It delays, loses and repeats messages, and may be cut in either direction.

use super::host::Promise;
use crate::plan::MS;
use crate::random::Random;
use skink_replication::moves::{MoveError, Operation, Request, Response};
use std::collections::BTreeMap;

/// A message, with the promise that its caller waits for, or has given up on.
#[derive(Clone)]
pub enum Message {
    Request(Request, Promise<Response>),
    Response(Result<Response, MoveError>, Promise<Response>),
}

pub struct Links {
    random: Random,
    pub has_faults: bool,
    /// For each shard, the time until which nothing reaches it.
    blocked_until: [u64; 2],
    sent: u64,
    /// The messages and the shards that they go to, by their time of arrival.
    in_flight: BTreeMap<(u64, u64), (usize, Message)>,
}

impl Links {
    pub fn new(random: Random) -> Links {
        Links { random, has_faults: true, blocked_until: [0; 2], sent: 0, in_flight: BTreeMap::new() }
    }

    pub fn block(&mut self, to: usize, until: u64) {
        self.blocked_until[to] = self.blocked_until[to].max(until);
    }

    pub fn is_blocked(&self, to: usize, now: u64) -> bool {
        self.has_faults && now < self.blocked_until[to]
    }

    pub fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    pub fn send(&mut self, to: usize, message: Message, now: u64) {
        let usual = now + self.random.between(MS, 2 * MS);
        // This is mostly long after the caller's timeout, and often during a later move.
        let late = now + self.random.between(50, 2500) * MS;
        let is_step = matches!(&message, Message::Request(Request { operation: Operation::Change(_), .. }, _));
        // There are many more pages than steps.
        let arrivals = match self.random.below(if is_step { 40 } else { 1500 }) {
            _ if !self.has_faults => vec![usual],
            0..10 if self.is_blocked(to, now) => vec![self.blocked_until[to]],
            _ if self.is_blocked(to, now) => vec![],
            0 => vec![],
            1 | 2 => vec![late],
            // A server asks the next member if one does not answer, except for a page.
            3..10 if is_step => vec![usual, late],
            _ => vec![usual],
        };
        for arrival in arrivals {
            self.sent += 1;
            self.in_flight.insert((arrival, self.sent), (to, message.clone()));
        }
    }

    /// Removes the next message that has arrived, and returns it with its shard.
    pub fn receive(&mut self, now: u64) -> Option<(usize, Message)> {
        self.in_flight.first_entry().filter(|first| first.key().0 <= now).map(|first| first.remove())
    }
}
