//! `RESTOREPOINT` and the statements about restore points.

use crate::auth::needs::Needs;
use crate::connection::admin::failure;
use crate::connection::pinned::state::Tense;
use crate::connection::pipeline::Pipeline;
use crate::connection::pipeline::operation::{Effect, Operation, OperationResult};
use crate::connection::session::auth::Auth;
use crate::context::ServerContext;
use crate::history::{Event, Kind};
use crate::observability::points::rows;
use crate::proxy::barrier::{read_settings, unless_stalled};
use crate::proxy::errors::write_error_text;
use crate::proxy::mass_changes::{NoPoint, Prepared, written};
use crate::resp::Frame;
use crate::statement::show::{PointRow, to_table};
use crate::util::blocking::run_blocking;
use bytes::Bytes;
use skink_engine::backup::archive::{Point, Points};
use skink_engine::command::restore_point::{Cause, Change, ChangedKeys, PointNote};
use skink_engine::error::Fault;
use skink_engine::position::{Instance, Revision};
use skink_replication::batch::WriteError;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// For how long, and how often, a reader looks for a point that this replica may still be writing.
const WRITING_TIMEOUT: Duration = Duration::from_secs(30);
const WRITING_POLL: Duration = Duration::from_millis(10);
/// A tool needs at least one of these commands to change a key.
const WRITES: [&str; 7] = ["set", "hset", "del", "hdel", "expire", "restore", "rename"];

fn may_run(auth: &Auth, command: &'static str) -> bool {
    auth.authorize(|| [Needs::commands(&[command])]).is_ok()
}

/// Runs `work` on a blocking thread, once the points have been read from the disk and have their notes.
async fn with_points<T: Send + 'static>(
    server: &ServerContext,
    work: impl FnOnce(&Points) -> Result<T, Fault> + Send + 'static,
) -> Result<T, Fault> {
    let engine = Arc::clone(server.replica.engine());
    let done = run_blocking(move || {
        engine.archive().points().catch_up();
        work(engine.archive().points())
    });
    done.await.map_err(Fault::refused).flatten()
}

/// Answers `SHOW RESTORE POINTS`. Other users' names need the permission for the history, and the numbers of keys that
/// for `INFO`. It works without a quorum too.
pub(crate) fn show(server: &Arc<ServerContext>, auth: &Auth) -> Operation {
    let (server, actor) = (Arc::clone(server), auth.actor());
    let (sees_users, sees_keys) = (may_run(auth, "acl|log"), may_run(auth, "info"));
    Box::pin(async move {
        let _ = with_points(&server, |_| Ok(())).await;
        let mut rows = rows(&server).await;
        for row in &mut rows {
            row.user.take_if(|user| !sees_users && user != actor.user());
            row.keys.take_if(|_| !sees_keys);
        }
        let frame = |row: Vec<String>| Frame::Array(row.into_iter().map(Frame::bulk).collect());
        OperationResult::Frame(Frame::Array(to_table(rows.into_iter()).into_iter().map(frame).collect()))
    })
}

/// Takes a point for a change, unless it shares one.
async fn prepare(server: &ServerContext, change: Change, after: Revision) -> Prepared {
    let (sender, done) = oneshot::channel();
    server.mass_changes.prepare(change, after, move |prepared| drop(sender.send(prepared)));
    let prepared = unless_stalled(Arc::clone(&server.replica), done, |errors| NoPoint::new(errors.refused)).await;
    prepared.unwrap_or(Err(NoPoint::STOPPED))
}

/// Takes a point with a name, and answers with its number.
pub(crate) fn create(server: &Arc<ServerContext>, auth: &Auth, name: String, pipeline: &mut Pipeline) {
    let (server, change) = (Arc::clone(server), Change { name, ..Change::new(Cause::Named, auth.actor().user()) });
    pipeline.start(Box::pin(async move {
        OperationResult::Frame(match prepare(&server, change, Instance::MAX.revision(0)).await {
            Ok((point, _)) => Frame::Integer(point.get() as i64),
            Err(reason) => failure(&server.replica, "no restore point was taken", reason),
        })
    }));
}

/// Handles `RESTOREPOINT BEGIN`. The history has the change even if there is no point.
pub(crate) fn begin(server: &Arc<ServerContext>, auth: &Auth, cause: Cause, after: Revision, pipeline: &mut Pipeline) {
    if !WRITES.into_iter().any(|command| may_run(auth, command)) {
        return pipeline.error("NOPERM this user may not change keys");
    }
    let (server, actor) = (Arc::clone(server), auth.actor());
    pipeline.start(Box::pin(async move {
        let prepared = prepare(&server, Change::new(cause, actor.user()), after).await;
        let what = format!("{}{}", cause.name(), if cause <= Cause::Update { " by a query" } else { "" });
        let (event, reply) = match prepared {
            Ok((point, change)) => (
                Event::new(Kind::Change, format_args!("{what}, after restore point {point}")).at_revision(change.get()),
                Frame::Array([point.get(), change.get()].map(|number| Frame::Integer(number as i64)).into()),
            ),
            Err(reason) => (
                Event::new(Kind::Change, format_args!("{what}, without a restore point")),
                Frame::bulk(reason.to_string()),
            ),
        };
        server.history.record(event.by(actor));
        OperationResult::Frame(reply)
    }));
}

/// Sends a note through the log.
async fn note(server: &ServerContext, note: PointNote) -> Result<Revision, WriteError> {
    let (sender, done) = oneshot::channel();
    server.replica.note_point(note, Box::new(move |outcome| drop(sender.send(written(outcome)))));
    let written = unless_stalled(Arc::clone(&server.replica), done, |errors| errors.uncertain).await;
    written.unwrap_or_else(|_| Err(WriteError::Uncertain("the replica has stopped".into())))
}

fn acknowledge(result: Result<Revision, WriteError>) -> OperationResult {
    OperationResult::Frame(result.map_or_else(|error| Frame::error(write_error_text(&error)), |_| Frame::OK))
}

/// Handles `RESTOREPOINT RECORD`, which only the user of the change may send.
pub(crate) fn record(
    server: &Arc<ServerContext>,
    auth: &Auth,
    point: Instance,
    keys: ChangedKeys,
    pipeline: &mut Pipeline,
) {
    let points = server.replica.engine().archive().points();
    let change = points.get(point).and_then(|point| points.describe(&point).changes.remove(&keys.change));
    if change.is_none_or(|change| change.user != auth.actor().user()) {
        return pipeline.error(format_args!("ERR restore point {point} is gone, or has no such change of this user"));
    }
    let server = Arc::clone(server);
    let operation = async move { acknowledge(note(&server, PointNote::Keys(point, keys)).await) };
    pipeline.start_with_effect(Box::pin(operation), Effect::Uncertain);
}

/// Erases all points. Answers once this replica has removed their files; the others do so as they execute the note.
pub(crate) fn erase(server: &Arc<ServerContext>, pipeline: &mut Pipeline) {
    let server = Arc::clone(server);
    let operation = async move {
        let result = note(&server, PointNote::Erase).await;
        let remove = |points: &Points| {
            while points.maintain() {}
            Ok(())
        };
        match with_points(&server, remove).await {
            Ok(()) => acknowledge(result),
            Err(fault) => OperationResult::Frame(failure(&server.replica, "the erasure did not finish", fault)),
        }
    };
    pipeline.start_with_effect(Box::pin(operation), Effect::Uncertain);
}

/// Handles `RESTOREPOINT READ`. Each point may name its shard.
pub(crate) fn read(server: &Arc<ServerContext>, points: &[(Option<Bytes>, Instance)]) -> Operation {
    let shard = server.shards.as_ref().and_then(|shards| shards.name()).map(str::as_bytes);
    let own = points.iter().find(|(name, _)| name.is_none() || name.as_deref() == shard).map(|(_, point)| *point);
    let (server, is_present) = (Arc::clone(server), points.is_empty());
    Box::pin(async move {
        match own {
            _ if is_present => OperationResult::Switched(Tense::initial(server.backup.as_ref())),
            None => OperationResult::Switched(Tense::Past(server.backup.clone())),
            Some(number) => match find(&server, number).await {
                Ok(point) => OperationResult::Switched(Tense::Past(Some(point))),
                Err(error) => OperationResult::Frame(error),
            },
        }
    })
}

/// Returns a point of this replica, or the error reply. It waits for one that a peer has written already.
async fn find(server: &ServerContext, number: Instance) -> Result<Arc<Point>, Frame> {
    let points = server.replica.engine().archive().points();
    if let Ok(Some(point)) = with_points(server, move |points| Ok(points.get(number))).await {
        return Ok(point);
    }
    let is_kept = |row: &PointRow| row.point == number.get() && !row.replicas.is_empty();
    let Some(row) = rows(server).await.into_iter().find(is_kept) else {
        return Err(Frame::error(format!("ERR there is no restore point {number}; see SHOW RESTORE POINTS")));
    };
    let deadline = Instant::now() + WRITING_TIMEOUT;
    while points.settled() < number && points.obstacle().is_none() && Instant::now() < deadline {
        tokio::time::sleep(WRITING_POLL).await;
    }
    let replicas = row.replicas;
    let lacking = format!("ERR this replica lacks restore point {number}; connect to one of replicas {replicas}");
    points.get(number).ok_or_else(|| Frame::error(lacking))
}

/// Answers `RESTOREPOINT ROOM`.
pub(crate) fn room(server: &Arc<ServerContext>, tense: &Tense) -> Operation {
    let (server, point) = (Arc::clone(server), tense.point());
    Box::pin(async move {
        let measure = move |points: &Points| match point {
            Some(point) => points.room_beside(&point).map(|bytes| Frame::Integer(bytes as i64)),
            None => points.obstacle().map_or(Ok(Frame::Null), |obstacle| Err(Fault::refused(obstacle))),
        };
        let room = with_points(&server, measure).await;
        OperationResult::Frame(room.unwrap_or_else(|fault| Frame::error(format!("ERR {fault}"))))
    })
}

/// Answers `RESTOREPOINT CHANGES`, or `KEYS` with its change and part, for the point that a connection reads.
pub(crate) fn notes(server: &Arc<ServerContext>, tense: &Tense, part: Option<(Revision, u32)>) -> Operation {
    let (server, point) = (Arc::clone(server), tense.point());
    Box::pin(async move {
        let Some(point) = point else {
            return OperationResult::Frame(Frame::error("ERR send RESTOREPOINT READ first"));
        };
        // Like a change of the settings, a note conflicts with every read.
        if let Err(refusal) = read_settings(&server.replica).await {
            return OperationResult::Refused(refusal);
        }
        let read = move |points: &Points| {
            let encoded = match part {
                None => postcard::to_vec(&points.describe(&point).changes),
                Some((change, part)) => postcard::to_vec(&points.changed_keys(&point, change, part)?),
            };
            encoded.map_err(Fault::refused)
        };
        let encoded = with_points(&server, read).await;
        OperationResult::Frame(encoded.map_or_else(|fault| Frame::error(format!("ERR {fault}")), Frame::bulk))
    })
}
