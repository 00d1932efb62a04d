//! The steps of a shutdown, in their order: the request, the leadership transfer, the stop, and the wait for its end.

use super::{Job, Replica};
use skink_engine::error::Fault;
use std::sync::atomic::Ordering;

impl Replica {
    /// Ends [`Replica::wait_for_shutdown_request`], and has no other effect.
    pub fn request_shutdown(&self) {
        self.shared.leadership_transfer.request();
    }

    /// Blocks until [`Replica::request_shutdown`] has been called, the replica has stopped, or it needs a restart to
    /// repair a segment. [`Replica::wait`] then returns [`Fault::StartAgain`].
    pub fn wait_for_shutdown_request(&self) {
        self.shared.leadership_transfer.wait_for_request();
    }

    /// Begins a graceful shutdown: tells the peers, and blocks until another replica leads, none can, or a second has
    /// passed. The replica serves requests until [`Replica::stop`] is called.
    pub fn transfer_leadership(&self) {
        self.shared.jobs.push(Job::BeginShutdown);
        self.shared.leadership_transfer.wait();
    }

    /// Returns whether the replica is shutting down or has stopped.
    pub fn is_stopping(&self) -> bool {
        self.shared.leadership_transfer.has_begun() || self.shared.jobs.is_closed()
    }

    /// Stops the replica gracefully: refuses new requests, executes the submitted batches and takes a final checkpoint.
    pub fn stop(&self) {
        self.shared.jobs.push(Job::Stop);
    }

    /// Returns whether the replica has stopped, gracefully or after a fault.
    pub fn has_stopped(&self) -> bool {
        self.shared.has_stopped.load(Ordering::Acquire)
    }

    /// Waits until the replica has stopped.
    ///
    /// # Errors
    /// The fault that stopped the replica.
    pub fn wait(&self) -> Result<(), Fault> {
        let Some(thread) = self.thread.lock().take() else { return Ok(()) };
        match thread.join() {
            Ok(result) => result,
            Err(_) => Err(Fault::Bug("the replica's thread panicked".into())),
        }
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.stop();
        let _ = self.wait();
    }
}
