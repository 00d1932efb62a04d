//! The simulated network: FIFO sessions that can end at any time, links that stall in one direction, and a side channel
//! that loses and reorders messages.

use crate::random::Random;
use skink_replication::paxos::Envelope;
use skink_replication::types::wire::WireVersion;
use std::collections::VecDeque;

/// An item carried by a session.
#[derive(Debug, Clone)]
pub enum Item {
    /// The receiver learns that the session is open.
    Connected,
    /// An encoded envelope.
    Message(Vec<u8>),
}

#[derive(Debug)]
struct Queued {
    at: u64,
    session: u64,
    item: Item,
}

/// One direction between two replicas.
#[derive(Debug, Default)]
pub struct Link {
    queue: VecDeque<Queued>,
    /// Nothing gets through before this time.
    pub blocked_until: u64,
    last: u64,
}

/// All links of a cluster, and which sessions are open.
#[derive(Debug)]
pub struct Network {
    links: Vec<Vec<Link>>,
    sessions: Vec<Vec<Option<u64>>>,
    next_session: u64,
    /// If set, every message of a session takes this many milliseconds, and disks and cycles take none.
    pub fixed_delay: Option<u64>,
}

impl Network {
    pub fn new(members: usize) -> Network {
        let row = || (0..members).map(|_| Link::default()).collect();
        Network {
            links: (0..members).map(|_| row()).collect(),
            sessions: vec![vec![None; members]; members],
            next_session: 0,
            fixed_delay: None,
        }
    }

    pub fn link(&mut self, from: usize, to: usize) -> &mut Link {
        &mut self.links[from][to]
    }

    /// Repairs both links between two replicas that have no session.
    pub fn reset(&mut self, a: usize, b: usize) {
        (self.links[a][b], self.links[b][a]) = Default::default();
    }

    pub fn session(&self, a: usize, b: usize) -> Option<u64> {
        self.sessions[a][b]
    }

    /// Opens a session. Each end learns of it before any of its messages arrive.
    pub fn connect(&mut self, a: usize, b: usize, now: u64, random: &mut Random) -> [u64; 2] {
        self.next_session += 1;
        for (from, to) in [(a, b), (b, a)] {
            self.sessions[from][to] = Some(self.next_session);
        }
        [(a, b), (b, a)]
            .map(|(from, to)| self.send(from, to, self.next_session, Item::Connected, now, random).unwrap_or(now))
    }

    /// Ends the session and returns the in-flight messages, which the caller may drop or deliver late.
    pub fn cut(&mut self, a: usize, b: usize) -> Vec<(usize, usize, Vec<u8>)> {
        let mut late = Vec::new();
        for (from, to) in [(a, b), (b, a)] {
            self.sessions[from][to] = None;
            for queued in self.links[from][to].queue.drain(..) {
                if let Item::Message(bytes) = queued.item {
                    late.push((from, to, bytes));
                }
            }
        }
        late
    }

    /// Queues an item and returns its arrival time, or `None` if the session is not open.
    pub fn send(
        &mut self,
        from: usize,
        to: usize,
        session: u64,
        item: Item,
        now: u64,
        random: &mut Random,
    ) -> Option<u64> {
        if self.sessions[from][to] != Some(session) {
            return None;
        }
        let link = &mut self.links[from][to];
        let delay = self.fixed_delay.unwrap_or_else(|| random.between(1, 4));
        let at = (now + delay).max(link.last).max(link.blocked_until);
        link.last = at;
        link.queue.push_back(Queued { at, session, item });
        Some(at)
    }

    /// Returns the item that arrives now, or as the error, the time at which to check again.
    pub fn arrive(&mut self, from: usize, to: usize, now: u64) -> Result<Option<(u64, Item)>, u64> {
        let link = &mut self.links[from][to];
        match link.queue.front() {
            None => Ok(None),
            Some(_) if link.blocked_until > now => Err(link.blocked_until),
            Some(front) if front.at > now => Err(front.at),
            Some(_) => Ok(link.queue.pop_front().map(|queued| (queued.session, queued.item))),
        }
    }
}

/// Decodes an envelope.
pub fn decode(bytes: &[u8]) -> Result<Envelope, String> {
    Envelope::decode(bytes, WireVersion::NEWEST).map_err(|error| format!("ENCODING {error}"))
}
