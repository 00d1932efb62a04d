//! A log write that goes on while its writer does something else (`docs/decisions/0041-long-writes.md`).

use super::file::LogFiles;
use crate::env::{BlockBuffer, DiskFile};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};

/// Whole blocks, and their place.
pub(super) struct Write {
    pub(super) files: Arc<LogFiles>,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) offset: u64,
    pub(super) buffer: BlockBuffer,
}

/// The buffer of a write that is over, and whether it is durable.
pub(super) type Written = (BlockBuffer, io::Result<()>);

impl Write {
    /// Waits for the disk.
    pub(super) fn perform(self) -> Written {
        self.files.writes.fetch_add(1, Ordering::Relaxed);
        let result = self.file.write_all_at(self.buffer.as_slice(), self.offset);
        self.files.writes.fetch_add(1, Ordering::Relaxed);
        (self.buffer, result)
    }
}

/// Does one write at a time. Without a thread it does so when it is waited for, which is the latest that one with a thread could.
#[derive(Default)]
pub(super) struct Flusher {
    /// A thread is to be started with the first write: most logs have none that is begun.
    pub(super) may_have_thread: bool,
    thread: Option<Thread>,
    put_off: Option<Write>,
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
    /// Begins a write. The one before must have been waited for.
    pub(super) fn begin(&mut self, write: Write) {
        if std::mem::take(&mut self.may_have_thread) {
            // Where the system has no more threads, it only takes longer.
            self.thread = Thread::start().ok();
        }
        match &self.thread {
            Some(thread) => {
                self.put_off = thread.writes.send(write).err().map(|refused| refused.0);
                // Where no core is idle, the disk would be until this thread's time is up.
                thread::yield_now();
            }
            None => self.put_off = Some(write),
        }
    }

    /// Waits for the write that was begun.
    pub(super) fn wait(&mut self) -> Written {
        let written = match self.put_off.take() {
            Some(write) => Some(write.perform()),
            None => self.thread.as_ref().and_then(|thread| thread.written.recv().ok()),
        };
        written.unwrap_or_else(|| (BlockBuffer::new(), Err(io::Error::other("the log's thread has ended"))))
    }
}

/// Whoever opens the log next must not meet a write of this one.
impl Drop for Flusher {
    fn drop(&mut self) {
        if let Some(Thread { writes, handle, .. }) = self.thread.take() {
            drop(writes);
            let _ = handle.join();
        }
    }
}
