//! Old payloads that other replicas ask for, read from the log by a thread of their own (R4).
//!
//! ```text
//! ask --> the thread: log, checksum --> wakes the node --> take, and send
//! ```
//!
//! The log is written past the system's cache, so each of them comes from the disk, and who catches up asks for dozens at a time. On the
//! node's thread all clients of the cluster would wait for that. What can't be read here is read again by the node, which tells of faults.

use crate::header::BatchId;
use crate::paxos::ReplicaId;
use crate::replica::spawn;
use bytes::Bytes;
use rustc_hash::FxHashSet;
use skink_engine::log::{BodyReader, LogFiles};
use skink_engine::position::LogPosition;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::time::Duration;

/// Questions that wait, at most. Who gets no answer asks again.
const MAX_WANTED: usize = 1024;
/// Payloads that are read and wait to be taken, at most.
pub(crate) const MAX_READ: usize = 8;
/// Time without a question after which no file is kept open: it may be one that the log wants to let go of.
const LINGER: Duration = Duration::from_millis(100);

/// A payload that a peer asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Wanted {
    pub(crate) peer: ReplicaId,
    pub(crate) id: BatchId,
    pub(crate) position: LogPosition,
}

/// Its bytes; `None` if they can't be read.
type Read = (Wanted, Option<Bytes>);
type Wake = Arc<dyn Fn() + Send + Sync>;

/// Reads for other replicas. Its thread begins with the first question, and ends with it.
pub(crate) struct PayloadReader {
    files: Arc<LogFiles>,
    wake: Wake,
    ends: Option<(Sender<Wanted>, Receiver<Read>)>,
    under_way: FxHashSet<Wanted>,
}

impl PayloadReader {
    /// Of this log; `wake` is called when there is something to take.
    pub(crate) fn new(files: Arc<LogFiles>, wake: impl Fn() + Send + Sync + 'static) -> PayloadReader {
        PayloadReader { files, wake: Arc::new(wake), ends: None, under_way: FxHashSet::default() }
    }

    /// Asks for a payload that is written; `false` if there is no thread, and the caller has to read it.
    pub(crate) fn ask(&mut self, wanted: Wanted) -> bool {
        if self.under_way.len() >= MAX_WANTED || !self.under_way.insert(wanted) {
            return true;
        }
        if self.ends.is_none() {
            let ((asks, asked), (results, read)) = (channel(), sync_channel(MAX_READ));
            let (files, wake) = (Arc::clone(&self.files), Arc::clone(&self.wake));
            self.ends =
                spawn("skink-payloads", move || run(&files, &asked, &results, &wake)).ok().map(|_| (asks, read));
        }
        if self.ends.as_ref().is_none_or(|(asks, _)| asks.send(wanted).is_err()) {
            self.ends = None;
            self.under_way.clear();
        }
        self.ends.is_some()
    }

    /// How many were asked for and not taken.
    pub(crate) fn under_way(&self) -> usize {
        self.under_way.len()
    }

    /// The next one that was read; it does not wait.
    pub(crate) fn take(&mut self) -> Option<Read> {
        let (wanted, bytes) = self.ends.as_ref()?.1.try_recv().ok()?;
        self.under_way.remove(&wanted);
        Some((wanted, bytes))
    }
}

fn run(files: &LogFiles, asked: &Receiver<Wanted>, results: &SyncSender<Read>, wake: &Wake) {
    while let Ok(first) = asked.recv() {
        let mut reader = BodyReader::new(files);
        for wanted in std::iter::once(first).chain(std::iter::from_fn(|| asked.recv_timeout(LINGER).ok())) {
            // What a reader has seen of the file may be from before this was written.
            let bytes = reader.read(wanted.position).or_else(|_| {
                reader = BodyReader::new(files);
                reader.read(wanted.position)
            });
            if results.send((wanted, bytes.ok().map(Bytes::from))).is_err() {
                return;
            }
            wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Arc, BatchId, PayloadReader, ReplicaId, Wanted, channel};
    use skink_engine::engine::{Engine, EngineOptions};
    use skink_engine::env::sim::environment;
    use skink_engine::log::FrameKind;
    use std::path::Path;

    #[test]
    fn what_is_asked_for_comes_once_also_where_the_log_has_grown_since_the_last() {
        let options = EngineOptions { segments: 1, log_file_len: 1 << 20, max_value_len: 100, identity: None };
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
