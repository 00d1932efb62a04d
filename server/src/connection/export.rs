//! `EXPORT`: reads all keys from one cut, a page per request.
//!
//! The cut stays pinned between requests, which keeps replaced segment files on disk. Exports are therefore limited in
//! number, and end when their client stops reading.

use super::ThreadContext;
use super::operation::{self, Operation, OperationResult, run_blocking};
use super::pipeline::Pipeline;
use crate::proxy::{Mailbox, uses_local_clock};
use crate::redis::Shape;
use crate::resp::Frame;
use bytes::Bytes;
use skink_engine::command::{Command, Entry, Range, Reply, Versioned};
use skink_engine::engine::PinnedCut;
use skink_engine::error::Fault;
use skink_engine::evaluate::{View, Walk};
use std::ops::Bound;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Sleep;

/// Maximum number of rows in a page.
const PAGE_ROWS: u32 = 8192;
/// A page ends with the row that brings its keys and values to this many bytes.
const PAGE_BYTES: usize = 512 << 10;
/// How long a cut stays pinned without a request for a page.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

const NOT_OPEN: &str = "ERR this connection has no export in progress; send EXPORT BEGIN first";
const ALREADY_OPEN: &str = "ERR this connection has an export in progress; read it to the end, or send RESET";
const TIMED_OUT: &str = "ERR the export ended because no page was requested for 10 minutes; start it again";
const TOO_MANY: &str = "TRYAGAIN too many exports are in progress on this replica";

/// The state that an export reads.
pub(super) struct Snapshot {
    cut: PinnedCut,
    /// The time at which expiry is evaluated, in milliseconds since the Unix epoch.
    now_ms: u64,
    _permit: OwnedSemaphorePermit,
}

impl Snapshot {
    /// Returns the next entries in key order, or none at the end.
    fn page(&self, after: Option<Bytes>) -> Result<Vec<Entry>, Fault> {
        let range = Range { start: after.map_or(Bound::Unbounded, Bound::Excluded), end: Bound::Unbounded };
        let (mut entries, mut bytes) = (Vec::new(), 0);
        self.cut.walk(&range, &mut |key, stored| {
            if stored.is_visible_at(self.now_ms) {
                let value = Bytes::copy_from_slice(stored.value);
                bytes += key.len() + value.len();
                let version = Versioned { value, revision: stored.revision, expires_at_ms: stored.expires_at_ms };
                entries.push(Entry { key: Bytes::copy_from_slice(key), version });
            }
            if entries.len() < PAGE_ROWS as usize && bytes < PAGE_BYTES { Walk::On } else { Walk::Stop }
        })?;
        Ok(entries)
    }
}

#[derive(Default)]
enum State {
    /// There is no export, or an operation holds its snapshot.
    #[default]
    Closed,
    Idle(Box<Snapshot>, Pin<Box<Sleep>>),
    TimedOut,
}

/// A connection's export.
#[derive(Default)]
pub(super) struct Export(State);

impl Export {
    /// Handles `EXPORT BEGIN`.
    pub(super) fn begin(&mut self, context: &Rc<ThreadContext>, pipeline: &mut Pipeline) {
        if matches!(self.0, State::Idle(..)) {
            return pipeline.error(ALREADY_OPEN);
        }
        self.0 = State::Closed;
        match Arc::clone(&context.server.exports).try_acquire_owned() {
            Ok(permit) => pipeline.start(pin(Rc::clone(context), permit)),
            Err(_) => pipeline.error(TOO_MANY),
        }
    }

    /// Handles `EXPORT NEXT`.
    pub(super) fn next(&mut self, context: &Rc<ThreadContext>, pipeline: &mut Pipeline, after: Option<Bytes>) {
        match std::mem::take(&mut self.0) {
            State::Closed => pipeline.error(NOT_OPEN),
            State::TimedOut => pipeline.error(TIMED_OUT),
            State::Idle(snapshot, _) => pipeline.start(read_page(Rc::clone(context), snapshot, after)),
        }
    }

    /// Takes the snapshot from a finished operation, and keeps it for the next request.
    pub(super) fn keep(&mut self, snapshot: Box<Snapshot>) {
        self.0 = State::Idle(snapshot, Box::pin(tokio::time::sleep(IDLE_TIMEOUT)));
    }

    /// Ends the export if it has been idle for too long, and otherwise arranges a wake-up for that time.
    pub(super) fn poll_timeout(&mut self, cx: &mut Context<'_>) {
        if let State::Idle(_, timeout) = &mut self.0
            && timeout.as_mut().poll(cx).is_ready()
        {
            self.close();
            self.0 = State::TimedOut;
        }
    }

    /// Ends the export, if there is one.
    pub(super) fn close(&mut self) {
        // Unpinning may unmap a file of every segment, which is too slow for an IO thread.
        if let State::Idle(snapshot, _) = std::mem::take(&mut self.0)
            && tokio::runtime::Handle::try_current().is_ok()
        {
            drop(run_blocking(move || drop(snapshot)));
        }
    }
}

impl Drop for Export {
    fn drop(&mut self) {
        self.close();
    }
}

/// Pins a cut that includes every acknowledged write, and answers with its number of keys.
fn pin(context: Rc<ThreadContext>, permit: OwnedSemaphorePermit) -> Operation {
    Box::pin(async move {
        let replica = &context.server.replica;
        let is_log_blocked = uses_local_clock(replica, false);
        // An empty read through the log advances the ordered time, so that the cut excludes keys that have expired.
        let no_keys = Command::ReadMany { keys: Vec::new() };
        if !is_log_blocked && let Err(refusal) = context.proxy.read_through_log(no_keys, &Mailbox::default()).await {
            return OperationResult::Refused(refusal);
        }
        let cut = match operation::pin(Arc::clone(replica), false).await {
            Ok(Ok(cut)) => cut,
            Ok(Err(refusal)) => return OperationResult::Refused(refusal),
            Err(_) => return OperationResult::Close,
        };
        let now_ms = if is_log_blocked { replica.read_time().now_ms.max(cut.time_ms()) } else { cut.time_ms() };
        match cut.count() {
            Ok(keys) => {
                let snapshot = Box::new(Snapshot { cut, now_ms, _permit: permit });
                OperationResult::Exported(snapshot, Reply::Integer(keys.try_into().unwrap_or(i64::MAX)), Shape::Integer)
            }
            Err(fault) => OperationResult::LocalRead(Err(fault), Shape::Integer),
        }
    })
}

/// Reads a page on a blocking thread. An empty page or an error ends the export.
fn read_page(context: Rc<ThreadContext>, snapshot: Box<Snapshot>, after: Option<Bytes>) -> Operation {
    Box::pin(async move {
        let permit = Arc::clone(&context.server.range_reads).acquire_owned().await;
        let page = run_blocking(move || {
            let _permit = permit;
            let entries = snapshot.page(after)?;
            Ok(((!entries.is_empty()).then_some(snapshot), Reply::Entries { entries, next: None }))
        });
        let shape = Shape::Rows(PAGE_ROWS);
        match page.await {
            Ok(Ok((Some(snapshot), reply))) => OperationResult::Exported(snapshot, reply, shape),
            Ok(last) => OperationResult::LocalRead(last.map(|(_, reply)| reply), shape),
            Err(error) => OperationResult::Frame(Frame::error(format!("ERR the export failed: {error}"))),
        }
    })
}
