//! Runs slow work away from an event loop.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs `work` on a thread of Tokio's blocking pool. Fails if it panics, or without running it if no thread can start.
pub(crate) fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = io::Result<T>> {
    // If the pool is empty and cannot start a thread, Tokio panics but keeps the task for a later thread. The task
    // therefore receives its work only after it has been spawned.
    let (sender, receiver) = std::sync::mpsc::channel::<Box<dyn FnOnce() -> T + Send>>();
    let spawn = AssertUnwindSafe(|| tokio::task::spawn_blocking(move || receiver.recv().map(|work| work())));
    let task = catch_unwind(spawn).inspect(|_| drop(sender.send(Box::new(work))));
    async move {
        let no_thread = "the server cannot start a thread; check ulimit -u, or TasksMax in a systemd unit";
        task.map_err(|_| io::Error::other(no_thread))?.await.map_err(io::Error::other)?.map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::run_blocking;
    use std::sync::Arc;

    #[test]
    fn blocking_work_fails_and_is_dropped_if_no_thread_can_start() {
        let run = |stack_size| {
            let runtime = tokio::runtime::Builder::new_current_thread().thread_stack_size(stack_size).build().unwrap();
            let permit = Arc::new(7);
            let captured = Arc::clone(&permit);
            let result = runtime.block_on(async { run_blocking(move || *captured).await });
            assert_eq!(Arc::strong_count(&permit), 1, "the work must not stay queued");
            result
        };
        assert_eq!(run(1 << 20).unwrap(), 7);
        // No address space has room for this stack. Unlike RLIMIT_NPROC, that also stops root.
        assert!(run(1 << 60).unwrap_err().to_string().contains("cannot start a thread"));
    }
}
