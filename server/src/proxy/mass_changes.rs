//! Precedes each mass change with a restore point, and with a note that says what the change is.
//!
//! ```text
//! is_prepared? --no--> prepare: a marker, unless the change shares a point --> its note --> the change goes on
//! ```
//!
//! A change never fails because its point does. The changes of the next few seconds then go without one.

use parking_lot::Mutex;
use skink_engine::backup::archive::Preparation;
use skink_engine::command::restore_point::{Cause, Change, Deletion, PointNote};
use skink_engine::command::{Action, Command, DatabaseCommand, Reply};
use skink_engine::key::Space;
use skink_engine::position::{Instance, Revision};
use skink_replication::batch::{BatchOutcome, WriteError};
use skink_replication::runtime::Replica;
use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use thiserror::Error;

/// For how long no point is attempted after one has failed.
const PAUSE: Duration = Duration::from_secs(5);

/// A point and the revision of a change's note, or why there are none.
pub(crate) type Prepared = Result<(Instance, Revision), NoPoint>;

/// Why a change has no point. The change may go on.
#[derive(Debug, Error)]
#[error("{0}")]
pub(crate) struct NoPoint(Cow<'static, str>);

impl NoPoint {
    pub(crate) const STOPPED: NoPoint = NoPoint(Cow::Borrowed("the server is stopping"));

    pub(crate) fn new(reason: impl ToString) -> NoPoint {
        NoPoint(reason.to_string().into())
    }
}

/// The preparations of one server.
pub(crate) struct MassChanges {
    /// Weak, because the replica holds the callbacks that use it.
    replica: Weak<Replica>,
    paused_until: Mutex<Option<Instant>>,
    /// Whether the preparation for a script is in progress.
    is_script_waiting: AtomicBool,
}

/// Returns the change that a command makes, if it deletes all keys or ranges of them. Its user is empty.
pub(crate) fn deletion_by(command: &Command) -> Option<Change> {
    let mut change: Option<Change> = None;
    for part in command.parts() {
        let (cause, query) = match &part.action {
            Action::Database(DatabaseCommand::FlushAll) => (Cause::FlushAll, None),
            Action::Database(DatabaseCommand::Flush) => (Cause::FlushDb, None),
            Action::Database(DatabaseCommand::DeleteRange(query)) => (Cause::DeleteWhere, Some(query)),
            _ => continue,
        };
        let change = change.get_or_insert_with(|| Change::new(cause, ""));
        // The most destructive one sorts first.
        change.cause = change.cause.min(cause);
        let databases = Space::databases().filter(|it| cause == Cause::FlushAll || *it == part.database);
        change.deletes.extend(databases.map(|database| Deletion { database, query: query.cloned() }));
    }
    change
}

impl MassChanges {
    pub(crate) fn new(replica: &Arc<Replica>) -> Arc<MassChanges> {
        let (paused_until, is_script_waiting) = Default::default();
        Arc::new(MassChanges { replica: Arc::downgrade(replica), paused_until, is_script_waiting })
    }

    /// Returns whether a deletion may go on.
    pub(crate) fn is_prepared(&self, change: &Change) -> bool {
        let Some(replica) = self.replica.upgrade() else { return true };
        let engine = replica.engine();
        // Flushing an empty database needs no point. A `DELETE WHERE` does, so that it has one on every shard. A
        // replica that is not current may yet have to execute the writes that the deletion would take.
        change.cause < Cause::DeleteWhere && replica.is_current() && engine.store().key_count() == 0
            || self.paused_until.lock().is_some_and(|until| Instant::now() < until)
            || engine.archive().points().prepare(change, Revision::ZERO) == Preparation::Done
    }

    /// Prepares for a deletion, and calls `done` once it [may go on](MassChanges::is_prepared).
    pub(crate) fn prepare_deletion(self: &Arc<Self>, change: Change, done: impl FnOnce() + Send + 'static) {
        let this = Arc::clone(self);
        self.prepare(change.clone(), Revision::ZERO, move |prepared| {
            if !this.is_prepared(&change) {
                if let Err(reason) = prepared {
                    tracing::warn!("{} has no restore point: {reason}", change.cause.name());
                }
                *this.paused_until.lock() = Some(Instant::now() + PAUSE);
            }
            done();
        });
    }

    /// Returns whether the deletion of a script may go on. Otherwise this prepares for it, and the script must run
    /// again.
    pub(crate) fn admit_script(self: &Arc<Self>, change: Change) -> bool {
        let is_prepared = self.is_prepared(&change);
        if !is_prepared && !self.is_script_waiting.swap(true, Ordering::AcqRel) {
            let this = Arc::clone(self);
            self.prepare_deletion(change, move || this.is_script_waiting.store(false, Ordering::Release));
        }
        is_prepared
    }

    /// Notes a change with a new point, or with a recent one that includes the revision `after`. `done` must not block.
    pub(crate) fn prepare(&self, change: Change, after: Revision, done: impl FnOnce(Prepared) + Send + 'static) {
        let Some(replica) = self.replica.upgrade() else { return done(Err(NoPoint::STOPPED)) };
        let (points, weak) = (replica.engine().archive().points(), Weak::clone(&self.replica));
        match points.prepare(&change, after) {
            Preparation::Done => done(Err(NoPoint::new(points.obstacle().unwrap_or("it shares an earlier one")))),
            Preparation::Note(point, change) => note(&replica, point, change, done),
            Preparation::Take => replica.take_point(Box::new(move |taken| match (taken, weak.upgrade()) {
                (Ok(info), Some(replica)) if replica.engine().archive().points().get(info.instance).is_some() => {
                    note(&replica, info.instance, change, done)
                }
                (Ok(_), Some(_)) => done(Err(NoPoint::new("this replica could not keep it; see its log"))),
                (Ok(_), None) => done(Err(NoPoint::STOPPED)),
                (Err(refusal), _) => done(Err(NoPoint::new(refusal))),
            })),
        }
    }
}

fn note(replica: &Replica, point: Instance, change: Change, done: impl FnOnce(Prepared) + Send + 'static) {
    let reply = move |outcome| done(written(outcome).map(|it| (point, it)).map_err(NoPoint::new));
    replica.note_point(PointNote::Change(point, change), Box::new(reply));
}

/// Returns the revision of a note from the outcome of its batch.
pub(crate) fn written(outcome: BatchOutcome) -> Result<Revision, WriteError> {
    match outcome?[..] {
        [Reply::Written(revision)] => Ok(revision),
        _ => Err(WriteError::Uncertain("the reply was lost".into())),
    }
}
