//! `EXPORT`: reads all keys from one cut, a page per request.
//!
//! The cut stays pinned between requests, which keeps replaced segment files on disk. Exports are therefore limited in
//! number, and end when their client stops reading.

use super::ThreadContext;
use super::lease::{Absent, Lease};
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
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

/// Maximum number of rows in a page.
const PAGE_ROWS: u32 = 8192;
/// A page ends with the row that brings its keys and values to this many bytes.
const PAGE_BYTES: usize = 512 << 10;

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

/// Handles `EXPORT BEGIN`.
pub(super) fn begin(lease: &mut Lease<Snapshot>, context: &Rc<ThreadContext>, pipeline: &mut Pipeline) {
    if lease.is_held() {
        return pipeline.error(ALREADY_OPEN);
    }
    lease.close();
    match Arc::clone(&context.server.exports).try_acquire_owned() {
        Ok(permit) => pipeline.start(pin(Rc::clone(context), permit)),
        Err(_) => pipeline.error(TOO_MANY),
    }
}

/// Handles `EXPORT NEXT`.
pub(super) fn next(
    lease: &mut Lease<Snapshot>,
    context: &Rc<ThreadContext>,
    pipeline: &mut Pipeline,
    after: Option<Bytes>,
) {
    match lease.take() {
        Ok(snapshot) => pipeline.start(read_page(Rc::clone(context), snapshot, after)),
        Err(Absent::Closed) => pipeline.error(NOT_OPEN),
        Err(Absent::TimedOut) => pipeline.error(TIMED_OUT),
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
