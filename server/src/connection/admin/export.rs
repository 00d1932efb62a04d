//! `EXPORT`, `STATEMENT CURSOR` and `STATEMENT SNAPSHOT`: read any number of keys from one cut, a page per request.
//!
//! The cut stays pinned between requests, as a `Snapshot` in the connection's `Lease`. An operation takes it from
//! there, and returns it with its result unless it has ended. A pin keeps replaced segment files on
//! disk. Exports are therefore limited in number, and end when their client stops reading.
//!
//! An *export* pages through all keys. A *cursor* pages through one `READ WHERE`, which is a *search* if it names hash
//! fields. `STATEMENT SNAPSHOT` serves whatever reads follow, for the queries of the shell.

use crate::connection::pinned::lease::{Absent, Lease};
use crate::connection::pinned::rows::Layout;
use crate::connection::pinned::scan::{PageLimits, Scan, Stop};
use crate::connection::pinned::snapshot::{Selection, Snapshot};
use crate::connection::pinned::state::Tense;
use crate::connection::pipeline::Pipeline;
use crate::connection::pipeline::operation::{self, Operation, OperationResult, Source};
use crate::connection::thread::ThreadContext;
use crate::redis::{ExportRequest, KeyScan, KeySelection, Shape, SnapshotRequest};
use crate::resp::Frame;
use crate::util::blocking::run_blocking;
use skink_engine::command::{Order, Range, RangeQuery, Reply};
use skink_engine::error::Fault;
use skink_engine::key::Space;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

const NOT_OPEN: &str = "ERR this connection has no export in progress, nor a cursor or a snapshot; send EXPORT BEGIN, STATEMENT CURSOR or \
    STATEMENT SNAPSHOT first";
const NO_CURSOR: &str = "ERR this connection has an export or a snapshot, but no cursor";
const ALREADY_OPEN: &str = "ERR this connection has an export in progress; send EXPORT END or STATEMENT CLOSE";
const TIMED_OUT: &str = "ERR the export or cursor ended because no page was requested for 10 minutes; start it again";

/// Handles an `EXPORT` subcommand.
pub(crate) fn execute(
    request: ExportRequest,
    tense: &Tense,
    lease: &mut Lease<Snapshot>,
    context: &Rc<ThreadContext>,
    pipeline: &mut Pipeline,
) {
    match request {
        ExportRequest::Begin { has_details } => {
            begin(tense, lease, context, pipeline, Selection::Everything { has_details })
        }
        ExportRequest::Next(database, after) => {
            let has_details =
                lease.get().is_some_and(|it| matches!(it.selection, Selection::Everything { has_details: true }));
            let range = after.map_or_else(Range::all, |key| Range::all().after(key, Order::Ascending));
            let keys = KeySelection::Range(RangeQuery::new(range, u32::MAX));
            let scan = Scan::new(database, keys, Layout::Export { has_details }, PageLimits::USUAL);
            read_page(lease, context, pipeline, scan, Paging::Export)
        }
        ExportRequest::Read(command) => read(lease, context, pipeline, move |snapshot| snapshot.read(&command)),
        ExportRequest::Time => read(lease, context, pipeline, |snapshot| Ok(snapshot.time())),
        ExportRequest::Deliveries => read(lease, context, pipeline, Snapshot::delivery_count),
        ExportRequest::DeliveriesAfter(id) => read(lease, context, pipeline, move |snapshot| snapshot.deliveries(id)),
        ExportRequest::Libraries => read(lease, context, pipeline, Snapshot::libraries),
        ExportRequest::End => {
            lease.close();
            pipeline.ok();
        }
    }
}

/// Handles `STATEMENT SNAPSHOT`, `SCAN` and `CALL` in the connection's database.
pub(crate) fn execute_on_snapshot(
    request: SnapshotRequest,
    (database, is_stale, tense): (Space, bool, &Tense),
    lease: &mut Lease<Snapshot>,
    context: &Rc<ThreadContext>,
    pipeline: &mut Pipeline,
) {
    match request {
        SnapshotRequest::Begin => begin(tense, lease, context, pipeline, Selection::OnRequest { is_stale }),
        SnapshotRequest::Scan(scan) => {
            let KeyScan { keys, count, contents } = *scan;
            let scan =
                Scan::new(database, keys, Layout::Summary(contents), PageLimits { rows: count, ..PageLimits::USUAL });
            read_page(lease, context, pipeline, scan, Paging::Snapshot)
        }
        SnapshotRequest::Read { mut command, .. } => {
            command.database = database;
            execute(ExportRequest::Read(command), tense, lease, context, pipeline)
        }
    }
}

/// Pins the state that later requests read.
pub(crate) fn begin(
    tense: &Tense,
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
        Selection::Everything { .. } => (&context.server.exports, "exports"),
        Selection::Cursor { .. } | Selection::Search { .. } => (&context.server.cursors, "cursors"),
        Selection::OnRequest { .. } => (&context.server.cursors, "queries and cursors"),
    };
    match Arc::clone(permits).try_acquire_owned() {
        Ok(permit) => {
            pipeline.start(pin(Rc::clone(context), Source::of(tense, selection.is_stale()), selection, permit))
        }
        Err(_) => pipeline.error(format_args!("TRYAGAIN too many {name} are open on this replica")),
    }
}

fn pin(context: Rc<ThreadContext>, source: Source, selection: Selection, permit: OwnedSemaphorePermit) -> Operation {
    Box::pin(async move {
        let pinned = async { source.settle(&context).await?.pin(&context.server.replica).await };
        match pinned.await.map(|(state, now_ms)| Snapshot::open(selection, state, now_ms, permit)) {
            Ok(Ok((_, failure @ Reply::Failed(_)))) => OperationResult::LocalRead(Ok(failure), Shape::Plain),
            Ok(Ok((snapshot, reply))) => OperationResult::Exported(Box::new(snapshot), reply),
            Ok(Err(fault)) => OperationResult::LocalRead(Err(fault), Shape::Plain),
            Err(failure) => failure,
        }
    })
}

/// Handles `STATEMENT NEXT`.
pub(crate) fn next_page(lease: &mut Lease<Snapshot>, context: &Rc<ThreadContext>, pipeline: &mut Pipeline) {
    let Some(mut snapshot) = take(lease, pipeline) else { return };
    let cursor = snapshot.cursor.take();
    lease.keep(snapshot);
    match cursor {
        Some(scan) => read_page(lease, context, pipeline, scan, Paging::Cursor),
        None => pipeline.error(NO_CURSOR),
    }
}

/// How a client pages through a scan.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Paging {
    /// It names the last key that it has, and an empty page is the end.
    Export,
    /// The snapshot keeps the scan. An error or an empty page ends both.
    Cursor,
    /// Each page takes one slice, and starts with the last key that was examined.
    Snapshot,
}

/// Advances a scan until it has a page. Each slice waits for its turn. A fault ends the snapshot.
fn read_page(
    lease: &mut Lease<Snapshot>,
    context: &Rc<ThreadContext>,
    pipeline: &mut Pipeline,
    mut scan: Scan,
    paging: Paging,
) {
    let Some(snapshot) = take(lease, pipeline) else { return };
    let is_search = matches!(snapshot.selection, Selection::Search { .. });
    let (context, stopwatch) = (Rc::clone(context), pipeline.calls_mut().stopwatch());
    let version = pipeline.output_mut().version();
    // If the operation is dropped, this lease releases the cut on another thread.
    let mut held = Lease::default();
    held.keep(snapshot);
    let page = Box::pin(async move {
        let stop = loop {
            let permit = operation::slice_permit(&context).await;
            let state = Box::new((held.take().ok().expect("the lease holds the snapshot"), scan));
            let advance = move |(snapshot, scan): &mut (Box<Snapshot>, Scan)| snapshot.advance(scan, version);
            let (state, stop) = match operation::run_slice(state, permit, &stopwatch, advance).await {
                Ok(sliced) => sliced,
                Err(failure) => return failure,
            };
            held.keep(state.0);
            scan = state.1;
            if paging == Paging::Snapshot || !matches!(stop, Stop::Paused(_)) {
                break stop;
            }
        };
        let last = match stop {
            Stop::Paused(key) | Stop::PageFull(key) => Some(key),
            Stop::Finished => None,
            Stop::Failed(Ok(error))
                if paging != Paging::Cursor
                    && let Ok(snapshot) = held.take() =>
            {
                return OperationResult::Exported(snapshot, error);
            }
            Stop::Failed(error) => return OperationResult::LocalRead(error, Shape::Plain),
        };
        let page = scan.take_page();
        let mut snapshot = if paging == Paging::Cursor && page.rows == 0 { None } else { held.take().ok() };
        if let (Some(snapshot), Paging::Cursor) = (&mut snapshot, paging) {
            snapshot.cursor = Some(scan);
        }
        let reply = page.into_reply(version, |writer| {
            if paging == Paging::Snapshot {
                writer.array(2);
                writer.optional_bulk(last.as_deref());
            }
        });
        OperationResult::Page(snapshot, reply)
    });
    if is_search { pipeline.start_search(page, 0) } else { pipeline.start(page) }
}

/// Takes the snapshot for an operation, or answers that there is none.
fn take(lease: &mut Lease<Snapshot>, pipeline: &mut Pipeline) -> Option<Box<Snapshot>> {
    let error = |absent| if let Absent::TimedOut = absent { TIMED_OUT } else { NOT_OPEN };
    lease.take().map_err(|absent| pipeline.error(error(absent))).ok()
}

/// Reads from the snapshot on a blocking thread. A fault ends the snapshot.
fn read(
    lease: &mut Lease<Snapshot>,
    context: &ThreadContext,
    pipeline: &mut Pipeline,
    read: impl FnOnce(&Snapshot) -> Result<Reply, Fault> + Send + 'static,
) {
    let Some(snapshot) = take(lease, pipeline) else { return };
    let permits = Arc::clone(&context.server.range_reads);
    pipeline.start(Box::pin(async move {
        let permit = permits.acquire_owned().await;
        let read = run_blocking(move || {
            let _permit = permit;
            read(&snapshot).map(|reply| (snapshot, reply))
        });
        match read.await {
            Ok(Ok((snapshot, reply))) => OperationResult::Exported(snapshot, reply),
            Ok(Err(fault)) => OperationResult::LocalRead(Err(fault), Shape::Plain),
            Err(error) => OperationResult::Frame(Frame::error(format!("ERR the export failed: {error}"))),
        }
    }));
}
