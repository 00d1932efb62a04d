//! The request clock, for the threads that serve clients.

use super::{Replica, Shared};
use std::cell::Cell;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

/// A monotonic clock that stands still while requests wait for a long script or command. Use it for every timeout that
/// such a wait must not trigger.
///
/// A script round pauses this clock, so a timeout on it would never end inside one. Two rules keep it from there: a
/// shared [`Replica`] does not provide it, and it is not `Sync`, as everything must be that an
/// [interpreter](Replica::set_interpreter) is created from.
///
/// ```compile_fail,E0277
/// fn attach(replica: &mut skink_replication::runtime::Replica) {
///     let clock = replica.request_clock();
///     replica.set_interpreter(1 << 20, move || {
///         let clock = clock.clone();
///         Box::new(move |_| _ = clock.now())
///     });
/// }
/// ```
#[derive(Clone)]
pub struct RequestClock {
    shared: Arc<Shared>,
    not_sync: PhantomData<Cell<()>>,
}

impl RequestClock {
    /// Returns the time since the replica started, without the pauses.
    pub fn now(&self) -> Duration {
        self.shared.request_time()
    }
}

impl Replica {
    /// Returns the request clock. This needs exclusive access, which code inside a script round never has.
    pub fn request_clock(&mut self) -> RequestClock {
        RequestClock { shared: Arc::clone(&self.shared), not_sync: PhantomData }
    }
}
