//! The registry of waiters: who waits for which key, in order of arrival. A *waiter* is a client in a blocking command
//! such as `BLPOP`, and an *attempt* is one execution of that command that does not block.
//!
//! Waiters that compete for the same elements form a queue. A change signals only the first. If that one finds
//! elements that nobody has claimed, it claims its share and steps out, which signals the next at once. A push thus
//! starts as many attempts as it can serve, and all of them are in flight together.
//!
//! No wake-up is lost, because the first waiter is signalled whenever the key, the claims or the queue's head change.

use parking_lot::Mutex;
use skink_engine::engine::ChangeFeed;
use skink_engine::key::KeyBuf;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::task::Waker;

/// What a waiter takes from its keys. Waiters of one class compete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Class {
    List,
    SortedSet,
    /// Stream entries that a consumer group offers. The SHA-256 hash is of its name, which can be long, and of the idle
    /// time for `CLAIM`.
    Group([u8; 32]),
    /// Stream entries that are new to the client with this ID.
    Reader(u64),
}

/// Why a waiter is woken. A later variant replaces an earlier one that is still pending.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Signal {
    /// The local state may have something for it.
    Changed,
    /// The replica is recovering, so only a linearizable read sees recent writes.
    Behind,
    /// The replica cannot learn of writes.
    Outage,
    /// The server is shutting down.
    Shutdown,
    /// `CLIENT UNBLOCK`.
    Unblocked { with_error: bool },
}

impl Signal {
    /// Returns whether it ends the wait.
    fn is_release(self) -> bool {
        self >= Signal::Outage
    }
}

#[derive(Default)]
struct Queue {
    /// The demand of each waiter that is making no attempt, by ticket number.
    waiting: BTreeMap<u64, u64>,
    /// The elements claimed by each of the others, and their sum.
    claims: HashMap<u64, u64>,
    claimed: u64,
}

impl Queue {
    /// Returns how much of `supply` is left for a waiter after all claims and all earlier waiters.
    fn share(&self, ticket: u64, supply: u64) -> Option<u64> {
        let mut ahead = self.waiting.range(..ticket).map(|(_, demand)| *demand);
        ahead.try_fold(supply.checked_sub(self.claimed)?, u64::checked_sub).filter(|left| *left > 0)
    }

    fn remove(&mut self, ticket: u64) {
        self.waiting.remove(&ticket);
        self.claimed -= self.claims.remove(&ticket).unwrap_or(0);
    }

    fn signal_first(&self, waiters: &mut HashMap<u64, WaiterEntry>, signal: Signal) {
        if let Some(first) = self.waiting.keys().next().and_then(|ticket| waiters.get_mut(ticket)) {
            first.signal(signal);
        }
    }
}

struct WaiterEntry {
    client: u64,
    needs_quorum: bool,
    signal: Option<Signal>,
    waker: Option<Waker>,
}

impl WaiterEntry {
    fn signal(&mut self, signal: Signal) {
        self.signal = self.signal.max(Some(signal));
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// The waiters of a server.
pub(crate) struct Registry {
    /// Watches exactly the keys of `queues`.
    changes: Arc<ChangeFeed>,
    queues: HashMap<KeyBuf, HashMap<Class, Queue>>,
    /// By ticket number.
    waiters: HashMap<u64, WaiterEntry>,
    last_ticket: u64,
}

impl Registry {
    pub(crate) fn shared(changes: Arc<ChangeFeed>) -> Arc<Mutex<Registry>> {
        Arc::new(Mutex::new(Registry { changes, queues: HashMap::new(), waiters: HashMap::new(), last_ticket: 0 }))
    }

    /// Returns the number of keys that have waiters.
    pub(crate) fn key_count(&self) -> usize {
        self.queues.len()
    }

    /// Signals the first waiter of each queue for a key that has changed.
    pub(super) fn signal_key(&mut self, key: &KeyBuf) {
        let queues = self.queues.get(key).into_iter().flat_map(HashMap::values);
        queues.for_each(|queue| queue.signal_first(&mut self.waiters, Signal::Changed));
    }

    /// Signals the first waiter of every queue.
    pub(super) fn signal_all(&mut self, signal: Signal) {
        self.queues.values().flat_map(HashMap::values).for_each(|queue| queue.signal_first(&mut self.waiters, signal));
    }

    /// Ends the wait of all that need a quorum, which is all but stale readers.
    pub(super) fn report_outage(&mut self) {
        self.waiters.values_mut().filter(|entry| entry.needs_quorum).for_each(|entry| entry.signal(Signal::Outage));
    }

    /// Handles `CLIENT UNBLOCK`, and returns whether the client was waiting.
    pub(crate) fn unblock(&mut self, client: u64, with_error: bool) -> bool {
        let is_blocked =
            |entry: &&mut WaiterEntry| entry.client == client && !entry.signal.is_some_and(Signal::is_release);
        let Some(entry) = self.waiters.values_mut().find(is_blocked) else { return false };
        entry.signal(Signal::Unblocked { with_error });
        true
    }

    /// Changes each queue of a ticket, which `change` gets with the key's index, and signals its first waiter.
    fn update(&mut self, ticket: &Ticket, change: impl Fn(usize, &mut Queue)) {
        for (index, key) in ticket.keys.iter().enumerate() {
            // A key can be named twice, so its queue may be gone.
            let Some(queues) = self.queues.get_mut(key) else { continue };
            let Some(queue) = queues.get_mut(&ticket.class) else { continue };
            change(index, queue);
            queue.signal_first(&mut self.waiters, Signal::Changed);
            if queue.waiting.is_empty() && queue.claims.is_empty() {
                queues.remove(&ticket.class);
            }
            if queues.is_empty() {
                self.queues.remove(key);
                self.changes.unwatch(key);
            }
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty() && self.waiters.is_empty()
    }
}

/// A waiter's place in the queues of its keys, which it gives up on drop.
pub(super) struct Ticket {
    registry: Arc<Mutex<Registry>>,
    number: u64,
    keys: Vec<KeyBuf>,
    class: Class,
    /// The most elements that one attempt takes.
    demand: u64,
}

impl Ticket {
    pub(super) fn new(
        shared: &Arc<Mutex<Registry>>,
        client: u64,
        needs_quorum: bool,
        keys: Vec<KeyBuf>,
        class: Class,
        demand: u64,
    ) -> Ticket {
        let registry = &mut *shared.lock();
        registry.last_ticket += 1;
        let number = registry.last_ticket;
        registry.waiters.insert(number, WaiterEntry { client, needs_quorum, signal: None, waker: None });
        for key in &keys {
            let queues = registry.queues.entry(key.clone()).or_default();
            if queues.is_empty() {
                registry.changes.watch(key.clone());
            }
            queues.entry(class).or_default().waiting.insert(number, demand);
        }
        Ticket { registry: Arc::clone(shared), number, keys, class, demand }
    }

    /// Takes the pending signal. The next one wakes `waker`. A release stays pending, so that the waiter does not count
    /// as blocked again before it is dropped.
    pub(super) fn take_signal(&self, waker: &Waker) -> Option<Signal> {
        let mut registry = self.registry.lock();
        let entry = registry.waiters.get_mut(&self.number)?;
        entry.waker = Some(waker.clone());
        if entry.signal.is_some_and(Signal::is_release) { entry.signal } else { entry.signal.take() }
    }

    /// Given the elements that each key offers, claims a share of the first key that has one left, and steps out of all
    /// queues. Returns `false` if there is no such key.
    pub(super) fn claim(&self, supplies: impl Iterator<Item = u64>) -> bool {
        let mut registry = self.registry.lock();
        let mut offers = self.keys.iter().zip(supplies).enumerate().filter(|(_, (_, supply))| *supply > 0);
        let found = offers.find_map(|(index, (key, supply))| {
            Some((index, registry.queues[key][&self.class].share(self.number, supply)?.min(self.demand)))
        });
        let Some((chosen, share)) = found else { return false };
        registry.update(self, |index, queue| {
            let share = if index == chosen { share } else { 0 };
            queue.waiting.remove(&self.number);
            *queue.claims.entry(self.number).or_default() += share;
            queue.claimed += share;
        });
        true
    }

    /// Gives up any claim, and returns to the same place in all queues.
    pub(super) fn requeue(&self) {
        self.registry.lock().update(self, |_, queue| {
            queue.remove(self.number);
            queue.waiting.insert(self.number, self.demand);
        });
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut registry = self.registry.lock();
        registry.waiters.remove(&self.number);
        registry.update(self, |_, queue| queue.remove(self.number));
    }
}
