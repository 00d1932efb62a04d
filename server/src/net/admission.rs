//! The limit on client connections.
//!
//! Every connection holds a [`ConnectionSlot`]. When all slots are taken, a new connection evicts one that has not
//! authenticated: the oldest one of the origin that has the most. It is refused only if all connections are
//! authenticated, as they always are without passwords.

use crate::net::origin::Origin;
use crate::util::signal::Signal;
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Evicted connections that their IO threads have not closed yet, at most. They hold descriptors beyond the limit.
pub(crate) const MAX_CLOSING: usize = 16;
/// How long a new connection waits for one of them to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A snapshot of the connection counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ConnectionCounts {
    /// Connections that are open now.
    pub(crate) open: usize,
    /// New connections that were refused at the limit, since the start.
    pub(crate) refused: u64,
    /// Unauthenticated connections that were evicted at the limit, since the start.
    pub(crate) evicted: u64,
}

/// Decides which connections the server keeps.
#[derive(Debug)]
pub(crate) struct Admission {
    requires_authentication: bool,
    state: Mutex<State>,
    closed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    limit: usize,
    counts: ConnectionCounts,
    last_id: u64,
    /// Unauthenticated connections by origin and id, with the signal that evicts each.
    unauthenticated: HashMap<Origin, BTreeMap<u64, Arc<Signal>>>,
    /// Ids of evicted connections that are still open.
    closing: Vec<u64>,
}

impl State {
    fn remove_unauthenticated(&mut self, origin: Origin, id: u64) -> Option<Arc<Signal>> {
        let connections = self.unauthenticated.get_mut(&origin)?;
        let signal = connections.remove(&id);
        if connections.is_empty() {
            self.unauthenticated.remove(&origin);
        }
        signal
    }

    /// Frees a slot; `None` if all connections are authenticated.
    fn evict(&mut self) -> Option<()> {
        let oldest = self.unauthenticated.iter().filter_map(|(origin, connections)| {
            connections.first_key_value().map(|(id, _)| (connections.len(), *id, *origin))
        });
        let (_, id, origin) = oldest.max_by_key(|(count, id, _)| (*count, std::cmp::Reverse(*id)))?;
        self.remove_unauthenticated(origin, id)?.raise();
        self.closing.push(id);
        self.counts.open -= 1;
        self.counts.evicted += 1;
        Some(())
    }
}

impl Admission {
    pub(crate) fn new(limit: usize, requires_authentication: bool) -> Arc<Admission> {
        let state = Mutex::new(State { limit, ..State::default() });
        Arc::new(Admission { requires_authentication, state, closed: Condvar::new() })
    }

    pub(crate) fn limit(&self) -> usize {
        self.state.lock().limit
    }

    /// Changes the limit for new connections. Open ones stay open.
    pub(crate) fn set_limit(&self, limit: usize) {
        self.state.lock().limit = limit;
    }

    pub(crate) fn counts(&self) -> ConnectionCounts {
        self.state.lock().counts
    }

    /// Finds a slot for a new connection; `None` if it must be refused. May block, so IO threads must not call it.
    pub(crate) fn admit(self: &Arc<Self>, origin: Origin) -> Option<ConnectionSlot> {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        let mut state = self.state.lock();
        let is_backlogged = |state: &mut State| state.closing.len() >= MAX_CLOSING;
        self.closed.wait_while_until(&mut state, is_backlogged, deadline);
        if is_backlogged(&mut state) || state.counts.open >= state.limit && state.evict().is_none() {
            state.counts.refused += 1;
            return None;
        }
        state.counts.open += 1;
        state.last_id += 1;
        let slot = ConnectionSlot { admission: Arc::clone(self), id: state.last_id, origin, evicted: Arc::default() };
        drop(state);
        slot.mark_unauthenticated();
        Some(slot)
    }
}

/// One connection's share of the limit. Drop it after the socket.
#[derive(Debug)]
pub(crate) struct ConnectionSlot {
    admission: Arc<Admission>,
    id: u64,
    origin: Origin,
    evicted: Arc<Signal>,
}

impl ConnectionSlot {
    pub(crate) fn origin(&self) -> Origin {
        self.origin
    }

    /// Protects the connection from eviction.
    pub(crate) fn mark_authenticated(&self) {
        self.admission.state.lock().remove_unauthenticated(self.origin, self.id);
    }

    /// Exposes the connection to eviction, if the server has passwords.
    pub(crate) fn mark_unauthenticated(&self) {
        let mut state = self.admission.state.lock();
        if self.admission.requires_authentication && !state.closing.contains(&self.id) {
            state.unauthenticated.entry(self.origin).or_default().insert(self.id, Arc::clone(&self.evicted));
        }
    }

    /// Completes when the connection has been evicted and must be closed. Only its task may wait for this.
    pub(crate) async fn evicted(&self) {
        self.evicted.raised().await;
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut state = self.admission.state.lock();
        state.remove_unauthenticated(self.origin, self.id);
        match state.closing.iter().position(|id| *id == self.id) {
            Some(index) => {
                state.closing.swap_remove(index);
                self.admission.closed.notify_one();
            }
            None => state.counts.open -= 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Admission, ConnectionCounts, ConnectionSlot, MAX_CLOSING, Origin};
    use std::task::{Context, Waker};

    fn origin(last: u8) -> Origin {
        Origin::of([10, 0, 0, last].into())
    }

    fn is_evicted(slot: &ConnectionSlot) -> bool {
        std::pin::pin!(slot.evicted()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn evicts_oldest_unauthenticated_connection_of_busiest_origin() {
        let admission = Admission::new(4, true);
        let slots = [1, 2, 2, 2].map(|last| admission.admit(origin(last)).unwrap());
        slots[1].mark_authenticated();
        let newest = admission.admit(origin(3)).unwrap();
        assert_eq!(slots.each_ref().map(is_evicted), [false, false, true, false]);
        slots.iter().chain([&newest]).for_each(ConnectionSlot::mark_authenticated);
        assert!(admission.admit(origin(3)).is_none());
        drop(slots);
        assert_eq!(admission.counts(), ConnectionCounts { open: 1, refused: 1, evicted: 1 });
    }

    #[test]
    fn evicted_connections_that_stay_open_are_bounded() {
        let admission = Admission::new(1, true);
        let mut slots: Vec<ConnectionSlot> = std::iter::from_fn(|| admission.admit(origin(1))).collect();
        assert_eq!(slots.len(), 1 + MAX_CLOSING);
        slots.remove(0);
        assert!(admission.admit(origin(1)).is_some());
    }
}
