//! Answers `SHOW QUEUES` and `RESTOREPOINT QUEUES` from a pinned state, on a blocking thread.

use crate::connection::pipeline::operation::{Operation, OperationResult, Source, slice_permit};
use crate::connection::thread::ThreadContext;
use crate::context::ServerContext;
use crate::observability::queues;
use crate::proxy::errors::{command_error_text, report_fault};
use crate::resp::Frame;
use crate::statement::show::to_table;
use crate::util::blocking::run_blocking;
use skink_engine::engine::PinnedCut;
use skink_engine::error::Fault;
use std::rc::Rc;
use std::sync::Arc;

/// Lists something about the queues of a cut, with expiry at a time.
pub(crate) type Listing = fn(&ServerContext, &PinnedCut, u64) -> Result<Vec<Frame>, Fault>;

/// The listing of `SHOW QUEUES`.
pub(crate) fn table(server: &ServerContext, cut: &PinnedCut, now_ms: u64) -> Result<Vec<Frame>, Fault> {
    let row = |cells: Vec<String>| Frame::Array(cells.into_iter().map(Frame::bulk).collect());
    Ok(to_table(queues::rows(server, cut, now_ms)?.into_iter()).into_iter().map(row).collect())
}

/// Returns the operation that answers.
pub(super) fn list(context: &Rc<ThreadContext>, source: Source, listing: Listing) -> Operation {
    let context = Rc::clone(context);
    Box::pin(async move { run(&context, source, listing).await.map_or_else(|failure| failure, OperationResult::Frame) })
}

async fn run(context: &ThreadContext, source: Source, listing: Listing) -> Result<Frame, OperationResult> {
    let source = source.settle(context).await?;
    let (server, permit) = (Arc::clone(&context.server), slice_permit(context).await);
    let (state, now_ms) = source.pin(&server.replica).await?;
    let reply = run_blocking(move || {
        let _permit = permit;
        let reply = state.read(|cut| match cut.ownership().check_confirmed() {
            Ok(()) => listing(&server, cut, now_ms).map(Frame::Array),
            Err(error) => Ok(Frame::error(command_error_text(&error))),
        });
        reply.unwrap_or_else(|fault| Frame::error(report_fault(&server.replica, &fault)))
    });
    Ok(reply.await.unwrap_or_else(|error| Frame::error(format!("ERR the read failed: {error}"))))
}
