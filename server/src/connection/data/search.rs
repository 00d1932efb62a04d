//! Runs a [`Search`] on a pinned cut, in time slices on a blocking thread.
//!
//! Each slice takes a permit anew, so that other searches have their turn in between. Dropping the operation ends
//! the search after its current slice.

use crate::connection::pinned::lease::Lease;
use crate::connection::pinned::scan::{PageLimits, Scan, Stop};
use crate::connection::pinned::state::State;
use crate::connection::pipeline::operation::{Operation, OperationResult, Source, run_slice, slice_permit};
use crate::connection::thread::ThreadContext;
use crate::redis::{Shape, result_too_large};
use crate::resp::{Frame, ProtocolVersion};
use crate::statement::{Search, SearchOutput};
use skink_engine::command::MAX_RANGE_LIMIT;
use skink_replication::types::metrics::Stopwatch;
use std::rc::Rc;
use std::sync::Arc;

/// The limits of a single reply, which are those of other range reads.
const ONE_REPLY: PageLimits = PageLimits { rows: MAX_RANGE_LIMIT as usize, bytes: 32 << 20, is_only_page: true };

/// A search without a cursor.
struct Running {
    scan: Scan,
    state: State,
    now_ms: u64,
}

/// Returns the operation that answers a search with one reply.
pub(crate) fn in_one_reply(
    context: &Rc<ThreadContext>,
    search: Search,
    rows: bool,
    source: Source,
    version: ProtocolVersion,
    stopwatch: Stopwatch,
) -> Operation {
    let context = Rc::clone(context);
    Box::pin(
        async move { run(&context, search, rows, source, version, &stopwatch).await.unwrap_or_else(|failure| failure) },
    )
}

/// Each pinned cut keeps replaced files on disk, so only a few searches may keep theirs beyond the first slice. The
/// others wait without a cut, and start again. A short search therefore never waits for long ones to end.
async fn run(
    context: &ThreadContext,
    search: Search,
    rows: bool,
    source: Source,
    version: ProtocolVersion,
    stopwatch: &Stopwatch,
) -> Result<OperationResult, OperationResult> {
    let source = source.settle(context).await?;
    let (mut lease, mut long_permit) = (Lease::default(), None);
    loop {
        let permit = slice_permit(context).await;
        let running = match lease.take() {
            Ok(running) => running,
            Err(_) => {
                let (state, now_ms) = source.pin(&context.server.replica).await?;
                Box::new(Running { scan: Scan::of_search(search.clone(), rows, ONE_REPLY), state, now_ms })
            }
        };
        let advance = move |running: &mut Running| running.scan.advance(&running.state, running.now_ms, version);
        let (mut running, stop) = run_slice(running, permit, stopwatch, advance).await?;
        let result = match stop {
            Stop::Paused(_) => None,
            Stop::PageFull(last) => {
                Some(OperationResult::Frame(result_too_large(running.scan.take_page().rows, &last)))
            }
            Stop::Finished if search.output == SearchOutput::Count => {
                Some(OperationResult::Frame(Frame::Integer(running.scan.take_page().rows as i64)))
            }
            Stop::Finished => Some(OperationResult::Page(None, running.scan.take_page().into_reply(version, |_| ()))),
            Stop::Failed(error) => Some(OperationResult::LocalRead(error, Shape::Plain)),
        };
        // The lease releases the cut on another thread.
        lease.keep(running);
        if let Some(result) = result {
            return Ok(result);
        }
        let permits = &context.server.long_searches;
        long_permit = long_permit.or_else(|| Arc::clone(permits).try_acquire_owned().ok());
        if long_permit.is_none() {
            lease.close();
            long_permit = Arc::clone(permits).acquire_owned().await.ok();
        }
    }
}
