//! Asynchronous WAL writes, which let the writer's thread do other work during a long write.

use super::file::LogFiles;
use crate::env::{BlockBuffer, DiskFile};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};

/// Whole blocks and their destination.
pub(super) struct Write {
    pub(super) files: Arc<LogFiles>,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) offset: u64,
    pub(super) buffer: BlockBuffer,
}

/// The buffer and result of a completed write.
pub(super) type Written = (BlockBuffer, io::Result<()>);

impl Write {
    /// Performs the write, blocking until it is durable.
    pub(super) fn perform(self) -> Written {
        self.files.writes.fetch_add(1, Ordering::Relaxed);
        let result = self.file.write_all_at(self.buffer.as_slice(), self.offset);
        self.files.writes.fetch_add(1, Ordering::Relaxed);
        (self.buffer, result)
    }
}

/// Performs one write at a time. Without a thread, the write runs in `wait`, the latest point at which a thread could
/// finish it.
#[derive(Default)]
pub(super) struct Flusher {
    /// Whether to start a thread on the first write. Most WALs never write asynchronously.
    pub(super) may_have_thread: bool,
    thread: Option<Thread>,
    deferred: Option<Write>,
}

struct Thread {
    writes: Sender<Write>,
    written: Receiver<Written>,
    handle: JoinHandle<()>,
}

impl Thread {
    fn start() -> io::Result<Thread> {
        let ((writes, to_write), (tell, written)) = (channel::<Write>(), channel());
        let run = move || to_write.iter().for_each(|write| drop(tell.send(write.perform())));
        Ok(Thread { writes, written, handle: thread::Builder::new().name("skink-log".into()).spawn(run)? })
    }
}

impl Flusher {
    /// Starts a write. The caller must have waited for the previous one.
    pub(super) fn begin(&mut self, write: Write) {
        if std::mem::take(&mut self.may_have_thread) {
            // If no thread can be spawned, writes are merely slower.
            self.thread = Thread::start().ok();
        }
        match &self.thread {
            Some(thread) => {
                self.deferred = thread.writes.send(write).err().map(|refused| refused.0);
                // With no idle CPU, the disk would otherwise sit idle until this thread's time slice ends.
                thread::yield_now();
            }
            None => self.deferred = Some(write),
        }
    }

    /// Waits for the write in flight.
    pub(super) fn wait(&mut self) -> Written {
        let written = match self.deferred.take() {
            Some(write) => Some(write.perform()),
            None => self.thread.as_ref().and_then(|thread| thread.written.recv().ok()),
        };
        written.unwrap_or_else(|| (BlockBuffer::new(), Err(io::Error::other("the WAL writer thread has exited"))))
    }
}

/// Joins the thread, so that no write is still in flight when the WAL is reopened.
impl Drop for Flusher {
    fn drop(&mut self) {
        if let Some(Thread { writes, handle, .. }) = self.thread.take() {
            drop(writes);
            let _ = handle.join();
        }
    }
}
