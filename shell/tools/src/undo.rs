//! `skink undo`: brings keys back from a restore point while the cluster serves.
//!
//! ```text
//! find the point -> its scope -> compare with the present -> preview, ask -> take a point -> compare again, and write
//! ```
//!
//! It keeps no record of its own. A key that equals the point's is done, so a second run finishes an interrupted one.
//! Each write names the revision that it may replace, so it never overwrites what another client has written meanwhile.
//!
//! A job queue is restored whole or not at all, because the keys of two generations of jobs must not mix.

mod compare;
mod cursor;
mod plan;
mod room;
mod scope;

use crate::arguments::UndoArguments;
use crate::client::points::{LAST, Past, PointError};
use crate::client::{AccessError, ClientError, Connector, Recorder};
use crate::dump::Record;
use crate::export::ExportError;
use crate::export::source::Source;
use crate::import::TargetError;
use crate::import::rewriter::Rewriter;
use crate::terminal::progress::{self, Unit};
use crate::terminal::report;
use crate::terminal::sanitize::sanitize;
use compare::{Difference, Visit};
use plan::{Plan, name_of};
use room::Room;
use scope::Scope;
use skink_commands::command::restore_point::Cause;
use skink_commands::key::Space;
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;
use thiserror::Error;

/// For how long a job queue must stay unchanged before it is replaced.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// Why an undo failed.
#[derive(Debug, Error)]
pub enum UndoError {
    /// The password or certificates cannot be loaded.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// A connection failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// There is no such point.
    #[error(transparent)]
    Point(#[from] PointError),
    /// The point or the present cannot be read.
    #[error("the undo did not finish, because the keys cannot be compared")]
    Read(#[from] ExportError),
    /// A write failed.
    #[error("the undo did not finish; run it again")]
    Write(#[from] TargetError),
    /// The server answered with this error.
    #[error("{0}")]
    Refused(String),
    /// The server's answer is not part of the protocol.
    #[error("unexpected reply to RESTOREPOINT; check that --connect names a Skink server of this version")]
    Unexpected,
    /// The point with this description does not say which keys to restore.
    #[error("{0} does not say which keys were lost; name them with --match, such as --match 'user:*'")]
    NeedsPattern(String),
    /// The server at this address has missed some of the keys that a change has recorded.
    #[error("{0} was recovering during the change, and knows only some of its keys; connect to another replica")]
    Gap(String),
    /// `--replace-queue` has this name, which no queue has.
    #[error("the restore point has no job queue named {0}")]
    NoSuchQueue(String),
    /// The user has not agreed.
    #[error("not confirmed, so nothing was changed; --yes runs without asking")]
    NotConfirmed,
    /// These queues were to be restored, but their keys keep changing.
    #[error("clients are using the job queue {0}, so nothing was changed; stop them, and run skink undo again")]
    Busy(String),
    /// These queues are not as the point has them.
    #[error(
        "the job queue {0} was left as it is, because it has been used since; to replace it, stop its clients, and run \
         skink undo again with --replace-queue NAME"
    )]
    Queues(String),
    /// A client has written to these queues while they were being restored.
    #[error(
        "a client wrote to the job queue {0} during the undo, so it now mixes old and new jobs; stop its clients at \
         once, and run skink undo again with --replace-queue NAME"
    )]
    Mixed(String),
    /// More writes would make a server remove the point.
    #[error(
        "the undo stopped, because the disk is too small for both the restore point and the restored keys; add disk \
         space and run it again, or save the point to another disk with skink export --at, and import that file"
    )]
    NoRoom,
    /// Some keys were not restored, for these reasons.
    #[error("the undo is incomplete: {}", .0.join("; "))]
    Incomplete(Vec<String>),
    /// The output cannot be written.
    #[error("cannot write the results")]
    Output(#[from] io::Error),
}

/// An undo whose point has been found.
struct Undo<'a> {
    arguments: &'a UndoArguments,
    connector: Connector,
    /// The servers of each shard that has the point, for reading that.
    holders: Vec<Connector>,
    scope: Scope,
    /// The queues to replace even if they have been used.
    replaced: BTreeSet<usize>,
}

/// Runs the undo. The preview and the result go to stdout.
///
/// # Errors
/// Fails if a server does, if the user does not agree, or if a job queue is left out.
pub fn run(arguments: &UndoArguments) -> Result<ExitCode, UndoError> {
    arguments.connection.connect.reject_database()?;
    let (connector, wanted) = (arguments.connection.connector()?, arguments.point.as_deref().unwrap_or(LAST));
    let past = Past::find(&connector, None, wanted)?;
    let holders = Vec::from_iter(past.shards.iter().map(|shard| shard.connector.at(Some(past.clone()))));
    let scope = Scope::read(&past, &holders, wanted.eq_ignore_ascii_case(LAST), &arguments.matches)?;
    let mut replaced = BTreeSet::new();
    for name in &arguments.replace_queue {
        let named = Vec::from_iter((0..scope.queues.len()).filter(|index| scope.queues[*index].name == *name));
        replaced.extend(named.first().map(|_| &named).ok_or_else(|| UndoError::NoSuchQueue(name.clone()))?);
    }
    let shards = Vec::from_iter(past.shards.iter().filter_map(|shard| shard.name.as_deref())).join(", ");
    say(&format!("{}{}{shards}\n", past.describe(), if shards.is_empty() { "" } else { ", on shards " }))?;
    if scope.omits_changes {
        let point = past.row.point;
        say(&format!("other changes share this point, which precedes them all; skink undo {point} undoes each\n"))?;
    }
    Undo { arguments, connector, holders, scope, replaced }.run()
}

impl Undo<'_> {
    fn run(mut self) -> Result<ExitCode, UndoError> {
        let (plan, overwrites) = (self.plan()?, self.arguments.overwrite);
        say(&plan.describe(&self.scope, overwrites, |queue| self.is_restored(&plan, queue)))?;
        if self.scope.is_by_pattern {
            say("every key that matches and was deleted since then returns, even if that was on purpose\n")?;
        }
        for queue in Vec::from_iter(plan.used_queues().filter(|it| !self.replaced.contains(it) && !self.arguments.yes))
        {
            let name = self.scope.queue_name(queue);
            if report::confirm(&format!(
                "Replace the job queue {name}, and delete its newer jobs? Stop its clients first."
            )) {
                self.replaced.insert(queue);
            }
        }
        let total = plan.total(overwrites, |queue| self.is_restored(&plan, queue));
        if total > 0
            && !self.arguments.yes
            && !report::confirm(&format!("This changes {}. Continue?", progress::keys(total)))
        {
            return Err(UndoError::NotConfirmed);
        }
        let left_out = BTreeSet::from_iter(plan.used_queues().filter(|queue| !self.replaced.contains(queue)));
        if total > 0 {
            let plan = self.check_quiet(plan)?;
            let disturbed = self.apply(&plan, total)?;
            if !disturbed.is_empty() {
                return Err(UndoError::Mixed(self.names(disturbed)));
            }
        } else {
            // The preview names only a few.
            if plan.later.count > 0 {
                self.compare(&mut |it, _| if it.queue.is_none() { list_kept(it.database, &it.key) } else { Ok(()) })?;
            }
            say("there is nothing to restore; SHOW RESTORE POINTS in skink shell lists any earlier points\n")?;
        }
        if !left_out.is_empty() {
            return Err(UndoError::Queues(self.names(left_out)));
        }
        if self.scope.gaps.is_empty() { Ok(ExitCode::SUCCESS) } else { Err(UndoError::Incomplete(self.scope.gaps)) }
    }

    fn is_restored(&self, plan: &Plan, queue: usize) -> bool {
        plan.queues.get(&queue).is_some_and(|it| it.is_affected && (it.later == 0 || self.replaced.contains(&queue)))
    }

    fn names(&self, queues: impl IntoIterator<Item = usize>) -> String {
        Vec::from_iter(queues.into_iter().map(|queue| self.scope.queue_name(queue))).join(", ")
    }

    fn compare(&self, visit: Visit<'_>) -> Result<(), UndoError> {
        let (mut past, mut present) = (Source::pin_each(&self.holders)?, Source::pin(&self.connector, None)?);
        let now_ms = present.request(0, &[b"READ", b"0", b"TIME"])?.time_ms().ok_or(UndoError::Unexpected)?;
        compare::walk(&self.scope, &mut past, &mut present, now_ms, visit)?;
        [past, present].into_iter().for_each(Source::end);
        Ok(())
    }

    fn plan(&self) -> Result<Plan, UndoError> {
        let (mut plan, bar) = (Plan::default(), progress::bar("comparing", Unit::Keys, None));
        self.compare(&mut |difference, _| {
            bar.inc(1);
            plan.add(&difference);
            Ok(())
        })?;
        Ok(plan)
    }

    /// Checks that no client writes to the queues that will be restored. Returns the plan as of now.
    fn check_quiet(&self, preview: Plan) -> Result<Plan, UndoError> {
        let restored =
            Vec::from_iter(preview.queues.keys().copied().filter(|queue| self.is_restored(&preview, *queue)));
        if restored.is_empty() {
            return Ok(preview);
        }
        // The user may have stopped the clients since the preview.
        let before = if self.arguments.yes { preview } else { self.plan()? };
        std::thread::sleep(QUIET_TIME);
        let now = self.plan()?;
        let is_busy =
            |queue: &usize| before.queues.get(queue) != now.queues.get(queue) || !self.is_restored(&now, *queue);
        match self.names(restored.into_iter().filter(is_busy)) {
            names if names.is_empty() => Ok(now),
            names => Err(UndoError::Busy(names)),
        }
    }

    /// Takes a point, and writes about `total` keys. Returns the queues that a client has written to meanwhile.
    fn apply(&self, plan: &Plan, total: u64) -> Result<BTreeSet<usize>, UndoError> {
        let (mut rewriter, mut points) = (Rewriter::open(&self.connector)?, Vec::new());
        for shard in rewriter.shards() {
            points.extend(Recorder::begin(&shard, Cause::Undo, None)?.map(|recorder| recorder.point().to_string()));
        }
        let (bar, mut disturbed) = (progress::bar("restoring", Unit::Keys, Some(total)), BTreeSet::new());
        let mut room = Room::new(&self.holders);
        self.compare(&mut |Difference { database, key, past, revision, is_later, queue, .. }, cursor| {
            match queue {
                Some(queue) if !self.is_restored(plan, queue) || disturbed.contains(&queue) => return Ok(()),
                Some(queue) if is_later && !self.replaced.contains(&queue) => {
                    disturbed.insert(queue);
                    return Ok(());
                }
                None if is_later && !self.arguments.overwrite => return bar.suspend(|| list_kept(database, &key)),
                _ => bar.inc(1),
            }
            let Some(past) = past else {
                return Ok(revision.map_or(Ok(()), |revision| rewriter.delete(database, key, revision))?);
            };
            let (expires_at_ms, mut failure) = (past.row.expires_at_ms, None);
            let read = cursor.read(&past, &mut |value| {
                let record = Record { database: Some(database), key: key.clone(), value, expires_at_ms };
                let taken = room.take(&record, &mut rewriter);
                failure = taken.and_then(|()| Ok(rewriter.write(record, revision)?)).err();
                failure.as_ref().map_or(Ok(()), |_| Err(ExportError::Unexpected))
            });
            failure.map_or_else(|| Ok(read?), Err)
        })?;
        let (written, declined) = rewriter.finish()?;
        drop(bar);
        for (database, key) in declined {
            match self.scope.queue_of(database, &key) {
                Some(queue) => drop(disturbed.insert(queue)),
                None => list_kept(database, &key)?,
            }
        }
        let before = points.first().map(|point| format!("; restore point {point} has the state before this undo"));
        say(&format!("restored {}{}\n", progress::keys(written), before.unwrap_or_default()))?;
        Ok(disturbed)
    }
}

fn list_kept(database: Space, key: &[u8]) -> Result<(), UndoError> {
    say(&format!("kept {}, which was written since; --overwrite would restore it\n", name_of(database, key)))
}

fn say(text: &str) -> Result<(), UndoError> {
    Ok(io::stdout().write_all(sanitize(text).as_bytes())?)
}
