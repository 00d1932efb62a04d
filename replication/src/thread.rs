//! Named threads.

use skink_engine::error::Fault;
use std::thread::JoinHandle;

/// Starts a thread. Fails if the process has reached its thread limit.
pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, Fault> {
    std::thread::Builder::new().name(name.into()).spawn(run).map_err(|error| {
        Fault::Refused(format!("a thread cannot be started: {error}; raise the process's thread limit"))
    })
}
