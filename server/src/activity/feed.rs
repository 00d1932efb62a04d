//! The lines that `MONITOR` shows.
//!
//! All monitors read one bounded backlog, each at its own position. A command therefore never waits for a monitor, and
//! the backlog does not grow with their number.

use super::slow_log::{REDACTED, public_arguments};
use crate::redis::{CommandSpec, Flags, is_in_category};
use bytes::Bytes;
use parking_lot::Mutex;
use skink_engine::key::Space;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Waker;
use std::time::UNIX_EPOCH;

const MAX_BACKLOG_BYTES: usize = 32 << 20;
/// The bytes of an argument that are shown. Quoting a whole large value could take a script past its time limit.
const MAX_ARGUMENT_LEN: usize = 64 << 10;
/// The bytes of a line after which further arguments are only counted.
const MAX_LINE_LEN: usize = 1 << 20;

/// One command.
#[derive(Clone)]
pub(crate) struct Line {
    /// A RESP status.
    pub(crate) encoded: Arc<[u8]>,
    pub(crate) concerns_channels: bool,
}

#[derive(Default)]
struct RecentLines {
    lines: VecDeque<Line>,
    /// The position of the first line.
    start: usize,
    bytes: usize,
    /// By connection ID.
    wakers: BTreeMap<u64, Waker>,
}

/// The recent commands of a server, while it has monitors.
#[derive(Default)]
pub(crate) struct Feed {
    /// Changes only while the backlog is locked.
    readers: AtomicUsize,
    backlog: Mutex<RecentLines>,
}

impl Feed {
    /// Returns whether a monitor wants this command.
    #[inline]
    pub(crate) fn wants(&self, spec: &CommandSpec) -> bool {
        self.readers.load(Ordering::Relaxed) > 0 && !is_in_category(spec, "admin")
    }

    /// Adds a command that is [wanted](Feed::wants). `source` is the client's address, or `lua`.
    #[cold]
    pub(crate) fn push(&self, database: Space, source: &str, spec: &CommandSpec, arguments: &[Bytes]) {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut text = format!("+{}.{:06} [{database} {source}]", now.as_secs(), now.subsec_micros()).into_bytes();
        let public = public_arguments(spec, arguments);
        for (position, argument) in arguments.iter().enumerate() {
            if text.len() > MAX_LINE_LEN {
                quote(format!("... ({} more arguments)", arguments.len() - position).as_bytes(), &mut text);
                break;
            }
            quote(if position < public { argument } else { REDACTED }, &mut text);
        }
        text.extend(b"\r\n");
        let line = Line { encoded: text.into(), concerns_channels: spec.flags.has(Flags::PUBSUB) };

        let mut backlog = self.backlog.lock();
        backlog.bytes += line.encoded.len();
        backlog.lines.push_back(line);
        while backlog.bytes > MAX_BACKLOG_BYTES
            && let Some(oldest) = backlog.lines.pop_front()
        {
            backlog.bytes -= oldest.encoded.len();
            backlog.start += 1;
        }
        let wakers = std::mem::take(&mut backlog.wakers);
        drop(backlog);
        wakers.into_values().for_each(Waker::wake);
    }

    /// Returns a reader of all later lines, for the connection with this ID.
    pub(crate) fn reader(self: &Arc<Self>, id: u64) -> FeedReader {
        let backlog = self.backlog.lock();
        self.readers.fetch_add(1, Ordering::Relaxed);
        FeedReader { feed: Arc::clone(self), id, position: backlog.start + backlog.lines.len() }
    }
}

/// Appends a space and an argument, quoted as in Redis.
fn quote(argument: &[u8], text: &mut Vec<u8>) {
    text.extend(b" \"");
    let (shown, omitted) = argument.split_at(argument.len().min(MAX_ARGUMENT_LEN));
    for byte in shown {
        match byte {
            0x07 => text.extend(b"\\a"),
            0x08 => text.extend(b"\\b"),
            b'"' | b'\\' | ..b' ' | 0x7f.. => text.extend(byte.escape_ascii()),
            _ => text.push(*byte),
        }
    }
    if !omitted.is_empty() {
        text.extend(format!("... ({} more bytes)", omitted.len()).bytes());
    }
    text.push(b'"');
}

/// A monitor's position in the feed.
pub(crate) struct FeedReader {
    feed: Arc<Feed>,
    id: u64,
    position: usize,
}

impl FeedReader {
    /// Takes the next lines until they reach `bytes`, or returns `None` if one was missed. A new line wakes `waker`.
    pub(crate) fn take(&mut self, mut bytes: usize, waker: &Waker) -> Option<Vec<Line>> {
        let mut backlog = self.feed.backlog.lock();
        backlog.wakers.insert(self.id, waker.clone());
        let mut taken = Vec::new();
        while let Some(line) = backlog.lines.get(self.position.checked_sub(backlog.start)?)
            && bytes > 0
        {
            bytes = bytes.saturating_sub(line.encoded.len());
            taken.push(line.clone());
            self.position += 1;
        }
        Some(taken)
    }
}

impl Drop for FeedReader {
    fn drop(&mut self) {
        let mut backlog = self.feed.backlog.lock();
        backlog.wakers.remove(&self.id);
        if self.feed.readers.fetch_sub(1, Ordering::Relaxed) == 1 {
            *backlog = RecentLines::default();
        }
    }
}
