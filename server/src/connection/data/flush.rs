//! `FLUSHDB` in steps, for a database that one command cannot empty.
//!
//! ```text
//! pin a cut --> scan a page of its keys --> delete them by name, one command at a time --> OK
//!                   ^-----------------------------------------'
//! ```
//!
//! The keys come from one cut, so other clients cannot prolong the flush by adding keys. A cut also keeps compaction
//! from freeing space, so on a nearly full disk each page has its own. Cursors are valid in any cut, and go through one
//! segment after the other, which leaves whole segments to compact early.

use crate::config::timeouts::{ADMISSION_CHECK_INTERVAL, THROTTLE_TIMEOUT};
use crate::connection::admin::audit;
use crate::connection::pipeline::operation::{self, Operation, OperationResult};
use crate::connection::thread::ThreadContext;
use crate::connection::thread::drain::Stage;
use crate::history::Actor;
use crate::proxy::errors::{StepError, report_fault};
use crate::proxy::{Submission, barrier};
use crate::resp::Frame;
use crate::util::blocking::run_blocking;
use bytes::Bytes;
use skink_engine::command::{
    Command, CommandError, DatabaseCommand, KeyGrowth, KeyspaceCommand, MAX_EFFECTS, Plan, RangeView, Reply,
};
use skink_engine::engine::{PinnedCut, Pinning, Store};
use skink_engine::env::memory::MemoryBudget;
use skink_engine::key::{Space, record_len};
use skink_replication::batch::admission::{Basis, Denial, Reservation};
use skink_replication::batch::{Refusal, WriteError};
use skink_replication::types::metrics::Stopwatch;
use std::rc::Rc;
use std::sync::Arc;

/// About the most keys in a page.
const PAGE_KEYS: usize = 8192;
/// A step ends with the key that brings its tombstones to this many bytes. It then takes a few milliseconds.
const STEP_BYTES: u64 = 256 << 10;

/// Returns whether a database has too many keys for one command. The only database with keys can have any number.
pub(crate) fn needs_steps(store: &Store, database: Space) -> bool {
    // With all of its memory, a draft has room for twice as many deletions as a command may have.
    let max = MemoryBudget::of_process().scale(2 * MAX_EFFECTS).min(MAX_EFFECTS);
    store.key_count_in(database) > max as u64
        && Space::databases().any(|other| other != database && store.key_count_in(other) > 0)
}

/// Returns the operation that deletes all keys that a database has when it is first polled.
pub(crate) fn in_steps(context: &Rc<ThreadContext>, database: Space, actor: Actor, stopwatch: Stopwatch) -> Operation {
    let context = Rc::clone(context);
    let mut flush = Flush { context, database, stopwatch, cut: None, has_deleted: false };
    Box::pin(async move {
        OperationResult::Frame(match flush.run(actor).await {
            Ok(()) => Frame::OK,
            Err(error) if flush.has_deleted => Frame::error(format!(
                "UNCERTAIN FLUSHDB may have deleted only some of the keys, so repeat it; it was stopped by: {error}"
            )),
            Err(error) => Frame::error(error.to_string()),
        })
    })
}

/// A flush in progress.
struct Flush {
    context: Rc<ThreadContext>,
    database: Space,
    stopwatch: Stopwatch,
    /// The cut for the next page. `None` after a nearly full disk has released it; that page then pins a new one.
    cut: Option<PinnedCut>,
    /// Whether a step may have been executed.
    has_deleted: bool,
}

impl Flush {
    async fn run(&mut self, actor: Actor) -> Result<(), StepError> {
        let cut = self.pin().await?;
        cut.ownership().check(&self.context.plan(Command::new(self.database, DatabaseCommand::Flush)))?;
        let revision = cut.instance().next().revision(0);
        audit::flush_in_steps(&self.context.server.history, actor, self.database, revision);
        self.cut = Some(cut);
        let mut cursor = 0;
        loop {
            let (keys, next) = self.page(cursor).await?;
            let mut keys = keys.into_iter().peekable();
            while keys.peek().is_some() {
                let step = self.step(&mut keys);
                self.execute(step).await?;
            }
            if next == 0 {
                return Ok(());
            }
            cursor = next;
        }
    }

    async fn pin(&self) -> Result<PinnedCut, StepError> {
        let pinned = barrier::pin(Arc::clone(&self.context.server.replica), Pinning::Everything, false).await;
        Ok(pinned.unwrap_or(Err(Refusal::ShuttingDown))?)
    }

    /// Returns the keys at a cursor, including expired ones, and the next cursor.
    async fn page(&mut self, cursor: u64) -> Result<(Vec<Bytes>, u64), StepError> {
        let cut = match self.cut.take() {
            Some(cut) => cut,
            None => self.pin().await?,
        };
        let database = self.database;
        let scan = move || {
            let mut keys = Vec::new();
            let next = cut.scan(database, cursor, PAGE_KEYS, &mut |key, _| keys.push(Bytes::copy_from_slice(key)));
            (cut, keys, next)
        };
        let (cut, keys, next) =
            run_blocking(scan).await.map_err(|error| StepError::Read(format!("ERR the read failed: {error}")))?;
        self.cut = Some(cut);
        Ok((keys, next.map_err(|fault| StepError::Read(report_fault(&self.context.server.replica, &fault)))?))
    }

    /// Returns the command that deletes the next few keys.
    fn step(&self, rest: &mut impl Iterator<Item = Bytes>) -> Command {
        let replica = &self.context.server.replica;
        // A key takes no more space in the WAL than its tombstone, and the smallest batch holds two of the longest.
        let max_bytes = STEP_BYTES.min(replica.max_batch_len() as u64 / 4);
        let (mut keys, mut bytes) = (Vec::new(), 0);
        while bytes < max_bytes
            && let Some(key) = rest.next()
        {
            bytes += record_len(key.len(), 0);
            keys.push(key);
        }
        Command::new(self.database, KeyspaceCommand::Purge { keys })
    }

    async fn execute(&mut self, step: Command) -> Result<(), StepError> {
        let step = self.context.plan(step);
        let reservation = self.admit(&step).await?;
        let submission = Submission::of_write(step, Some(reservation)).timed_by(Some(self.stopwatch.clone()));
        let result = self.context.proxy.execute(submission).await;
        self.has_deleted |=
            !matches!(result, Err(WriteError::Refused(_)) | Ok(Reply::Failed(CommandError::NotServed(_))));
        if let Reply::Failed(error) = result? { Err(error.into()) } else { Ok(()) }
    }

    /// Waits for the disk space of a step. On a full disk, that comes from compacting what earlier steps have deleted.
    async fn admit(&mut self, step: &Plan) -> Result<Reservation, Refusal> {
        let (replica, clock) = (&self.context.server.replica, &self.context.request_clock);
        let demand = self.context.proxy.estimate(step).0.demand;
        let deadline = clock.now() + THROTTLE_TIMEOUT;
        loop {
            if self.context.drain.stage() != Stage::Serving {
                return Err(Refusal::ShuttingDown);
            }
            if replica.admission().is_nearly_full() {
                self.cut = None;
            }
            match replica.reserve(demand, Basis::Measured, KeyGrowth::new()) {
                Ok(reservation) => return Ok(reservation),
                Err(Denial::Wait) if clock.now() < deadline => tokio::time::sleep(ADMISSION_CHECK_INTERVAL).await,
                Err(Denial::Refused(refusal)) => return Err(refusal),
                Err(Denial::Wait | Denial::Evaluate) => return Err(operation::admission_timeout()),
            }
        }
    }
}
