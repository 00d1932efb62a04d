//! Reads old payloads from the WAL for other replicas, on a separate thread (R4).
//!
//! ```text
//! ask --> reader thread: WAL read, checksum --> wakes the node --> take, then send
//! ```
//!
//! WAL writes bypass the page cache, so every payload comes from the disk, and a recovering replica requests dozens at
//! a time. On the node's thread these reads would delay every client of the cluster. If a read fails here, the node
//! repeats it and reports the fault.

use crate::paxos::ReplicaId;
use crate::thread::{ReaderThread, wal_reader};
use crate::types::header::BatchId;
use bytes::Bytes;
use rustc_hash::FxHashSet;
use skink_engine::position::LogPosition;
use skink_engine::wal::LogFiles;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender};
use std::time::Duration;

/// Maximum pending requests. Further requests are dropped, and the peer retries them.
const MAX_WANTED: usize = 1024;
/// Maximum payloads that have been read but not yet taken.
pub(crate) const MAX_READ: usize = 8;
/// Idle time after which the reader closes its file, which the WAL may need to delete or recycle.
const LINGER: Duration = Duration::from_millis(100);

/// A payload requested by a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Wanted {
    pub(crate) peer: ReplicaId,
    pub(crate) id: BatchId,
    pub(crate) position: LogPosition,
}

/// A request and its payload; `None` if the read failed.
type Read = (Wanted, Option<Bytes>);

/// Reads payloads for other replicas. The thread starts on the first request and exits when the reader is dropped.
pub(crate) struct PayloadReader {
    thread: ReaderThread<Wanted, Read>,
    in_flight: FxHashSet<Wanted>,
}

impl PayloadReader {
    /// Creates a reader for the WAL `files`. `wake` is called whenever a result is ready.
    pub(crate) fn new(files: Arc<LogFiles>, wake: impl Fn() + Clone + Send + 'static) -> PayloadReader {
        let thread =
            ReaderThread::new("skink-payloads", MAX_READ, move |asked, results| run(&files, asked, results, wake));
        PayloadReader { thread, in_flight: FxHashSet::default() }
    }

    /// Requests a payload that is already in the WAL. Returns `false` if no thread is available, in which case the
    /// caller must read it.
    pub(crate) fn ask(&mut self, wanted: Wanted) -> bool {
        if self.in_flight.len() >= MAX_WANTED || !self.in_flight.insert(wanted) {
            return true;
        }
        let is_sent = self.thread.send(wanted);
        if !is_sent {
            self.in_flight.clear();
        }
        is_sent
    }

    /// Returns the number of requests whose results have not been taken.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Returns the next completed read without blocking.
    pub(crate) fn take(&mut self) -> Option<Read> {
        let (wanted, bytes) = self.thread.results()?.try_recv().ok()?;
        self.in_flight.remove(&wanted);
        Some((wanted, bytes))
    }
}

fn run(files: &LogFiles, asked: &Receiver<Wanted>, results: &SyncSender<Read>, wake: impl Fn()) {
    while let Ok(first) = asked.recv() {
        let mut read = wal_reader(files);
        for wanted in std::iter::once(first).chain(std::iter::from_fn(|| asked.recv_timeout(LINGER).ok())) {
            if results.send((wanted, read(wanted.position).map(Bytes::from))).is_err() {
                return;
            }
            wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Arc, BatchId, PayloadReader, ReplicaId, Wanted};
    use skink_engine::engine::{Engine, EngineOptions};
    use skink_engine::env::sim::environment;
    use skink_engine::wal::FrameKind;
    use std::path::Path;
    use std::sync::mpsc::channel;

    #[test]
    fn reads_each_request_once_as_wal_grows() {
        let options = EngineOptions { segments: 1, log_file_len: 1 << 20, max_value_len: 100, ..Default::default() };
        let (engine, mut opened) = Engine::open(environment(1, 4 << 20).0, Path::new("/data"), options).unwrap();
        let (wakes, woken) = channel();
        let mut reader = PayloadReader::new(Arc::clone(engine.log_files()), move || _ = wakes.send(()));
        let at = |position| Wanted {
            peer: ReplicaId::FIRST,
            id: BatchId { proxy: 1, incarnation: 1, sequence: 1 },
            position,
        };
        for number in 0..20 {
            let wanted = at(opened.writer.append(FrameKind::Payload, &[&[number; 10]]).unwrap());
            opened.writer.flush().unwrap();
            assert!(reader.ask(wanted) && reader.ask(wanted));
            woken.recv().unwrap();
            assert_eq!(reader.take(), Some((wanted, Some(vec![number; 10].into()))));
        }
        let nowhere = at(opened.writer.end());
        assert!(reader.ask(nowhere));
        woken.recv().unwrap();
        assert_eq!([reader.take(), reader.take()], [Some((nowhere, None)), None]);
    }
}
