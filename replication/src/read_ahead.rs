//! Payloads of old batches, read and decoded by a thread of their own while those before them are executed.
//!
//! ```text
//! ask: what is to be executed, in order --> the thread: log, checksums, commands --> take, in the same order
//! ```
//!
//! Who executes faster than the thread reads waits for it, as both would wait for one disk. What can't be read is read again by who
//! executes: that one tells of faults.

use crate::batch::{self, LocalCommand};
use crate::header::Header;
use crate::replica::spawn;
use skink_engine::log::{BodyReader, LogFiles};
use skink_engine::position::LogPosition;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::thread::JoinHandle;

/// Batches that are asked for and not taken, at most.
const MAX_BATCHES: usize = 1024;
/// Batches that are handed over at a time, or as many as have commands of so many bytes: to wake a thread takes as long as to read several.
const GROUP: usize = 32;
const GROUP_BYTES: usize = 256 << 10;
/// What is longer is left to who executes, so that memory has few of the longest values at a time.
const MAX_BYTES: usize = 32 << 20;
/// Groups that wait to be taken, at most. The longest batches are a group each.
const MAX_GROUPS: usize = 4;

/// A batch whose payload is in the log.
pub(crate) struct OldBatch {
    /// From 1, ascending in the order in which they are needed: its instance, where that is the order.
    pub(crate) number: u64,
    pub(crate) header: Arc<Header>,
    pub(crate) position: LogPosition,
}

/// What came of it: nothing if it can't be read.
struct Decoded {
    number: u64,
    commands: Option<Vec<LocalCommand>>,
}

/// The thread's ends.
struct Reader {
    wanted: Sender<Vec<OldBatch>>,
    decoded: Receiver<Vec<Decoded>>,
    thread: JoinHandle<()>,
}

/// Reads ahead of execution; it has a thread as long as there is something to read.
pub struct ReadAhead {
    files: Arc<LogFiles>,
    reader: Option<Reader>,
    /// The last number that was looked at, whether it was asked for or not.
    last: u64,
    here: VecDeque<Decoded>,
    /// Those that are here, or on their way.
    batches: usize,
    /// Batches whose commands were here when they were needed.
    taken: u64,
}

impl ReadAhead {
    /// Of this log.
    pub fn new(files: Arc<LogFiles>) -> ReadAhead {
        ReadAhead { files, reader: None, last: 0, here: VecDeque::new(), batches: 0, taken: 0 }
    }

    #[cfg(test)]
    pub(crate) fn taken(&self) -> u64 {
        self.taken
    }

    /// The last number that was looked at.
    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    /// Whether anything is read.
    pub(crate) fn is_busy(&self) -> bool {
        self.reader.is_some()
    }

    /// Whether so little is under way that more should be asked for.
    pub(crate) fn has_room(&self) -> bool {
        self.batches <= MAX_BATCHES / 2
    }

    /// Asks for what of the next numbers, up to `last`, is to be read; in their order.
    pub(crate) fn ask(&mut self, last: u64, wanted: Vec<OldBatch>) {
        self.last = last;
        if wanted.is_empty() {
            return;
        }
        self.batches += wanted.len();
        if self.reader.is_none() {
            self.reader = Reader::start(&self.files);
        }
        // Without a thread, all is read by who executes.
        if self.reader.as_ref().is_none_or(|reader| reader.wanted.send(wanted).is_err()) {
            self.end();
        }
    }

    /// The commands of a batch, if it was asked for. Those of all before it are let go.
    pub(crate) fn take(&mut self, number: u64) -> Option<Vec<LocalCommand>> {
        loop {
            while let Some(next) = self.here.pop_front_if(|next| next.number <= number) {
                self.batches -= 1;
                if next.number == number {
                    self.taken += u64::from(next.commands.is_some());
                    return next.commands;
                }
            }
            if !self.here.is_empty() || self.batches == 0 || number > self.last {
                return None;
            }
            match self.reader.as_ref()?.decoded.recv() {
                Ok(decoded) => self.here.extend(decoded),
                Err(_) => self.end(),
            }
        }
    }

    /// Nothing more is to be read. What is asked for later may have any numbers.
    pub(crate) fn end(&mut self) {
        if let Some(Reader { wanted, decoded, thread }) = self.reader.take() {
            drop((wanted, decoded));
            // It has panicked where it says so; whoever executes meets the same.
            let _ = thread.join();
        }
        self.here.clear();
        (self.batches, self.last) = (0, 0);
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        self.end();
    }
}

impl Reader {
    fn start(files: &Arc<LogFiles>) -> Option<Reader> {
        let ((wanted, batches), (results, decoded)) = (channel(), sync_channel(MAX_GROUPS));
        let files = Arc::clone(files);
        let thread = spawn("skink-read-ahead", move || read(&files, &batches, &results));
        thread.ok().map(|thread| Reader { wanted, decoded, thread })
    }
}

/// Ends when one of the channels does.
fn read(files: &LogFiles, wanted: &Receiver<Vec<OldBatch>>, results: &SyncSender<Vec<Decoded>>) {
    let mut reader = BodyReader::new(files);
    while let Ok(batches) = wanted.recv() {
        let (mut group, mut bytes) = (Vec::with_capacity(GROUP), 0);
        let mut left = batches.len();
        for OldBatch { number, header, position } in batches {
            let body = reader.read(position).or_else(|_| {
                // It may have read on before this was written.
                reader = BodyReader::new(files);
                reader.read(position)
            });
            let commands = body.ok().and_then(|body| batch::commands(&header, &body.into()).ok());
            let len = commands.iter().flatten().map(|local| local.command.size()).sum::<usize>();
            bytes += len;
            left -= 1;
            group.push(Decoded { number, commands: commands.filter(|_| len <= MAX_BYTES) });
            if group.len() >= GROUP || bytes >= GROUP_BYTES || left == 0 {
                if results.send(std::mem::take(&mut group)).is_err() {
                    return;
                }
                bytes = 0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{MAX_BATCHES, OldBatch, ReadAhead};
    use crate::header::{BatchId, Content, Digests, Header};
    use skink_engine::engine::{Engine, EngineOptions};
    use skink_engine::env::sim::environment;
    use skink_engine::position::LogPosition;
    use std::path::Path;
    use std::sync::Arc;

    fn batch(number: u64) -> OldBatch {
        let id = BatchId { proxy: 1, incarnation: 1, sequence: number };
        let content = Content::Commands { digests: Digests::Everything, payload_len: 9, payload_crc: 9 };
        let header = Arc::new(Header { id, time_ms: 0, content });
        OldBatch { number, header, position: LogPosition::new(1 << 40) }
    }

    #[test]
    fn what_can_not_be_read_is_left_to_who_executes_and_nobody_waits_for_what_was_not_asked_for() {
        let (environment, ..) = environment(1, 16 << 20);
        let options = EngineOptions { segments: 2, log_file_len: 1 << 20, max_value_len: 1 << 10, identity: None };
        let (engine, _) = Engine::open(environment, Path::new("/data"), options).unwrap();
        let mut ahead = ReadAhead::new(Arc::clone(engine.log_files()));
        assert!(ahead.take(1).is_none() && ahead.has_room());
        let last = 2 * MAX_BATCHES as u64;
        ahead.ask(last, (5..).map(|number| batch(2 * number)).take_while(|it| it.number < last).collect());
        assert!(ahead.is_busy() && !ahead.has_room());
        for number in (1..last + 20).chain([12, 1 << 20]) {
            assert!(ahead.take(number).is_none());
        }
        assert!(ahead.has_room());
        ahead.ask(1 << 21, vec![batch(1 << 21)]);
        ahead.end();
        assert!(ahead.take(1 << 21).is_none() && !ahead.is_busy());
    }
}
