//! Named threads, and the reader threads that keep disk reads off the replica thread.

use skink_engine::error::Fault;
use skink_engine::position::LogPosition;
use skink_engine::wal::{BodyReader, LogFiles};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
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

/// A thread with its own queues of requests `Q` and results `R`. It starts with the first request.
pub(crate) struct ReaderThread<Q, R> {
    start: Box<dyn Fn() -> Option<Running<Q, R>> + Send>,
    running: Option<Running<Q, R>>,
}

struct Running<Q, R> {
    requests: Sender<Q>,
    results: Receiver<R>,
    thread: JoinHandle<()>,
}

impl<Q: Send + 'static, R: Send + 'static> ReaderThread<Q, R> {
    /// `run` must return once either channel is closed. It blocks while `max_results` results wait to be taken.
    pub(crate) fn new(
        name: &'static str,
        max_results: usize,
        run: impl FnOnce(&Receiver<Q>, &SyncSender<R>) + Clone + Send + 'static,
    ) -> Self {
        let start = move || {
            let ((requests, queue), (done, results), run) = (channel(), sync_channel(max_results), run.clone());
            Some(Running { requests, results, thread: spawn(name, move || run(&queue, &done)).ok()? })
        };
        ReaderThread { start: Box::new(start), running: None }
    }
}

impl<Q, R> ReaderThread<Q, R> {
    /// Queues a request. Returns `false` if the thread cannot start or has died; earlier requests are then lost too.
    pub(crate) fn send(&mut self, request: Q) -> bool {
        self.running = self.running.take().or_else(&self.start).filter(|it| it.requests.send(request).is_ok());
        self.running.is_some()
    }

    /// Returns the queue of results, if the thread is running.
    pub(crate) fn results(&self) -> Option<&Receiver<R>> {
        self.running.as_ref().map(|running| &running.results)
    }

    /// Discards both queues and joins the thread, which may hold a data directory that the caller wants to reopen.
    pub(crate) fn stop(&mut self) {
        if let Some(Running { requests, results, thread }) = self.running.take() {
            drop((requests, results));
            // A panic has already been printed.
            let _ = thread.join();
        }
    }
}

impl<Q, R> Drop for ReaderThread<Q, R> {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns a function that reads payloads from a WAL that another thread appends to. It returns `None` on any fault.
pub(crate) fn wal_reader(files: &LogFiles) -> impl FnMut(LogPosition) -> Option<Vec<u8>> {
    let mut reader = BodyReader::new(files);
    move |position| {
        reader.read(position).ok().or_else(|| {
            // Retry with a fresh reader, because its buffer may predate the write of this payload.
            reader = BodyReader::new(files);
            reader.read(position).ok()
        })
    }
}
