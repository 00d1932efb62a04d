//! `EXPORT` and `STATEMENT CURSOR`: read all keys, or those of a range, from one cut, a page per request.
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
use skink_engine::command::{Command, Entry, Pattern, Range, RangeQuery, Reply, Versioned};
use skink_engine::engine::PinnedCut;
use skink_engine::error::Fault;
use skink_engine::evaluate::{View, Walk};
use skink_engine::key::Space;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

/// Maximum number of rows in a page.
const PAGE_ROWS: u32 = 8192;
/// A page ends with the row that brings its keys and values to this many bytes.
const PAGE_BYTES: usize = 512 << 10;

const NOT_OPEN: &str = "ERR this connection has no export in progress; send EXPORT BEGIN or STATEMENT CURSOR first";
const ALREADY_OPEN: &str = "ERR this connection has an export in progress; read it to the end, or send RESET";
const TIMED_OUT: &str = "ERR the export or cursor ended because no page was requested for 10 minutes; start it again";

/// The keys that an export returns.
pub(super) enum Selection {
    /// All keys, for `EXPORT`.
    Everything,
    /// The result of a `READ WHERE`, whose limit is not capped.
    Cursor { query: RangeQuery, is_stale: bool },
}

/// The state that an export reads.
pub(super) struct Snapshot {
    cut: PinnedCut,
    /// The time at which expiry is evaluated, in milliseconds since the Unix epoch.
    now_ms: u64,
    /// The limit is the number of rows left, or `u32::MAX` for all.
    query: RangeQuery,
    /// The last key returned.
    position: Option<Bytes>,
    _permit: OwnedSemaphorePermit,
}

impl Snapshot {
    /// Returns the keys that the export reads.
    pub(super) fn query(&self) -> &RangeQuery {
        &self.query
    }

    /// Returns the entries after a key, or none at the end.
    fn page(&mut self, after: Option<Bytes>) -> Result<Vec<Entry>, Fault> {
        let (range, order) = (self.query.narrowed(), self.query.order);
        let range = after.map_or_else(|| range.clone(), |key| range.after(key, order));
        let matcher = self.query.pattern.as_ref().map(Pattern::matcher);
        let max_rows = self.query.limit.min(PAGE_ROWS) as usize;
        let (mut entries, mut bytes) = (Vec::new(), 0);
        self.cut.walk(Space::DEFAULT, &range, order, &mut |key, stored| {
            let is_selected = stored.is_visible_at(self.now_ms) && matcher.as_ref().is_none_or(|it| it.matches(key));
            if is_selected && entries.len() < max_rows {
                let value = Bytes::copy_from_slice(stored.value);
                bytes += key.len() + value.len();
                let version = Versioned { value, revision: stored.revision, expires_at_ms: stored.expires_at_ms };
                entries.push(Entry { key: Bytes::copy_from_slice(key), version });
            }
            if entries.len() < max_rows && bytes < PAGE_BYTES { Walk::On } else { Walk::Stop }
        })?;
        self.position = entries.last().map(|entry| entry.key.clone());
        if self.query.limit != u32::MAX {
            self.query.limit -= entries.len() as u32;
        }
        Ok(entries)
    }
}

/// Handles `EXPORT BEGIN` and `STATEMENT CURSOR`.
pub(super) fn begin(
    lease: &mut Lease<Snapshot>,
    context: &Rc<ThreadContext>,
    pipeline: &mut Pipeline,
    selection: Selection,
) {
    if lease.is_held() {
        return pipeline.error(ALREADY_OPEN);
    }
    lease.close();
    let (permits, name) = match selection {
        Selection::Everything => (&context.server.exports, "exports"),
        Selection::Cursor { .. } => (&context.server.cursors, "cursors"),
    };
    match Arc::clone(permits).try_acquire_owned() {
        Ok(permit) => pipeline.start(pin(Rc::clone(context), selection, permit)),
        Err(_) => pipeline.error(format_args!("TRYAGAIN too many {name} are open on this replica")),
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

/// Handles `STATEMENT NEXT`.
pub(super) fn advance(lease: &mut Lease<Snapshot>, context: &Rc<ThreadContext>, pipeline: &mut Pipeline) {
    let after = lease.get().and_then(|snapshot| snapshot.position.clone());
    next(lease, context, pipeline, after);
}

/// Pins a cut that includes every acknowledged write, unless it may be stale. Answers an export with its key count.
fn pin(context: Rc<ThreadContext>, selection: Selection, permit: OwnedSemaphorePermit) -> Operation {
    Box::pin(async move {
        let replica = &context.server.replica;
        let (query, is_stale, shape) = match selection {
            Selection::Everything => (RangeQuery::new(Range::all(), u32::MAX), false, Shape::Integer),
            Selection::Cursor { query, is_stale } => (query, is_stale, Shape::Status),
        };
        let is_log_blocked = uses_local_clock(replica, is_stale);
        // An empty read through the log advances the ordered time, so that the cut excludes keys that have expired.
        let no_keys = Command::ReadMany { keys: Vec::new() };
        if !is_log_blocked && let Err(refusal) = context.proxy.read_through_log(no_keys, &Mailbox::default()).await {
            return OperationResult::Refused(refusal);
        }
        let cut = match operation::pin(Arc::clone(replica), is_stale).await {
            Ok(Ok(cut)) => cut,
            Ok(Err(refusal)) => return OperationResult::Refused(refusal),
            Err(_) => return OperationResult::Close,
        };
        let now_ms = if is_log_blocked { replica.read_time().now_ms.max(cut.time_ms()) } else { cut.time_ms() };
        match cut.count(Space::DEFAULT) {
            Ok(keys) => {
                let snapshot = Box::new(Snapshot { cut, now_ms, query, position: None, _permit: permit });
                OperationResult::Exported(snapshot, Reply::Integer(keys.try_into().unwrap_or(i64::MAX)), shape)
            }
            Err(fault) => OperationResult::LocalRead(Err(fault), shape),
        }
    })
}

/// Reads a page on a blocking thread. An empty page or an error ends the export.
fn read_page(context: Rc<ThreadContext>, mut snapshot: Box<Snapshot>, after: Option<Bytes>) -> Operation {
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
