//! `UPDATE` and `DELETE` of the keys that a query finds.
//!
//! ```text
//! query -> one guarded statement for each key, in a temporary file -> confirmation -> a restore point -> the shards
//! ```
//!
//! The change is not atomic. Each statement has `IF REVISION`, so it skips a key that has changed since the query, and
//! takes effect at most once even if it is sent twice.

mod assignment;
pub mod syntax;
mod update;

use super::absence;
use super::catalog::Catalog;
use super::error::QueryError;
use super::key_scan::{KeyRow, KeyScan, Selection};
use super::query::{self, Finished, Page, Purpose};
use super::snapshot::Snapshot;
use super::value::Value;
use super::warnings;
use crate::client::{Client, ErrorCode, Recorder, Reply, Timeouts};
use crate::repl::ShellError;
use crate::repl::connection::{Connection, Resend};
use crate::repl::interrupt::cancellable;
use crate::repl::render::{Cell, Grid, View};
use crate::terminal::progress::{self, Unit};
use skink_commands::command::Expiry;
use skink_commands::command::restore_point::Cause;
use skink_commands::key::Space;
use skink_commands::key::slot::{Slot, SlotSet};
use skink_protocol::statement::{Literal, Statement, StatementKind};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, BufWriter, Read, Seek, Write};
use std::ops::Range;
use std::time::Duration;
use update::Update;

/// The most statements that are sent before their replies are read, and the most bytes in them.
const BATCH_LEN: usize = 1000;
const BATCH_BYTES: usize = 1 << 20;
/// How often a statement is sent again while its shard has no leader, and the pause before each time.
const MAX_RETRIES: usize = 30;
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The most keys that are remembered for a message.
const MAX_NAMED: usize = 16;

/// What happens to each key.
#[derive(Debug, Clone)]
pub enum Change {
    /// It is deleted.
    Delete,
    /// It gets new fields, a new value or a new expiry.
    Update(Update),
}

impl Change {
    /// Returns the tokens of each expression that the query computes after the key.
    fn expressions(&self) -> impl Iterator<Item = Range<usize>> {
        let assignments = if let Change::Update(update) = self { &update.assignments[..] } else { &[] };
        assignments.iter().filter_map(|assignment| assignment.expression())
    }

    /// Returns the purpose of its query.
    pub fn purpose(&self) -> Purpose {
        Purpose::Change { values: self.expressions().count() }
    }

    /// Describes the effect on this many keys, to follow "This".
    pub fn effect(&self, keys: u64) -> String {
        format!("{} {}", if let Change::Delete = self { "deletes" } else { "updates" }, progress::keys(keys))
    }

    /// Returns the text of the statement for a key and its `computed` values, or `None` if there is nothing to do.
    fn statement(
        &self,
        row: &KeyRow,
        computed: Vec<Value>,
        snapshot: &mut Snapshot,
    ) -> Result<Option<String>, QueryError> {
        let Change::Update(update) = self else {
            return Ok(Some(format!("DELETE {} IF REVISION = {}", Literal(&row.key), row.revision)));
        };
        Ok(update.command(row, computed, snapshot)?.map(|command| {
            let statement = Statement::Command { command, kind: StatementKind::Update, is_stale: false };
            statement.to_text().expect("the language has every command of an update")
        }))
    }
}

/// A key, and the statement that changes it unless it differs from the query's snapshot.
struct Target {
    key: Vec<u8>,
    statement: String,
}

impl Target {
    fn write(&self, out: &mut impl Write) -> std::io::Result<()> {
        out.write_all([self.key.len() as u64, self.statement.len() as u64].map(u64::to_le_bytes).as_flattened())?;
        out.write_all(&self.key).and_then(|()| out.write_all(self.statement.as_bytes()))
    }

    fn read(input: &mut impl Read) -> std::io::Result<Target> {
        let mut header = [[0; 8]; 2];
        input.read_exact(header.as_flattened_mut())?;
        let [mut key, mut statement] = header.map(|len| vec![0; u64::from_le_bytes(len) as usize]);
        input.read_exact(&mut key).and_then(|()| input.read_exact(&mut statement))?;
        Ok(Target { key, statement: String::from_utf8(statement).map_err(std::io::Error::other)? })
    }
}

/// The existing keys that a query has found.
pub struct Targets {
    /// Their number.
    pub count: u64,
    /// The query's warnings.
    pub warnings: Vec<String>,
    file: File,
    /// The highest of their revisions.
    newest: u64,
    /// The slots of each shard, and the server that was read.
    owners: Vec<(SlotSet, String)>,
}

impl Targets {
    /// Runs the query of a change, and looks up its keys in its snapshot.
    ///
    /// # Errors
    /// Fails if the query does, if a key cannot take the change, or if the temporary file cannot be written.
    pub fn find(catalog: &Catalog, change: &Change) -> Result<Targets, QueryError> {
        let (mut out, mut count, mut found, mut existing) = (BufWriter::new(tempfile::tempfile()?), 0, 0, 0);
        // A misspelled name is the more helpful error, and is known only after the query.
        let (mut refusal, mut newest) = (None, 0);
        let mut add = |page: Page| {
            let entry = |mut row: Vec<Value>| match row.remove(0) {
                Value::Text(key) => Ok((key, row)),
                _ => Err(QueryError::Doubtful(
                    "it returns a computed number with a fraction, and 1.10 is the same number as 1.1; return a text"
                        .into(),
                )),
            };
            let mut computed: BTreeMap<_, _> = page.rows.into_iter().map(entry).collect::<Result<_, _>>()?;
            found += computed.len() as u64;
            let keys = Selection::Named(computed.keys().cloned().collect());
            catalog.with_snapshot(|snapshot| {
                let mut scan = match change {
                    Change::Delete => KeyScan::new(snapshot, &keys),
                    Change::Update(it) => {
                        it.scan(snapshot, &keys, computed.values().flatten().any(|it| *it == Value::Null))
                    }
                };
                while refusal.is_none()
                    && let Some(row) = scan.next(snapshot)?
                {
                    (existing, newest) = (existing + 1, row.revision.max(newest));
                    match change.statement(&row, computed.remove(&row.key).unwrap_or_default(), snapshot) {
                        Ok(Some(statement)) => {
                            Target { key: row.key, statement }.write(&mut out).map(|()| count += 1)?
                        }
                        Ok(None) => {}
                        Err(error) => refusal = Some(error),
                    }
                }
                Ok(())
            })
        };
        let Finished { last, mut warnings, compiled } = query::run(catalog, change.purpose(), &mut add)?;
        add(last)?;
        absence::check(catalog, &compiled, existing > 0)?;
        refusal.map_or(Ok(()), Err)?;
        if let Change::Update(update @ Update { names_table: true, .. }) = change {
            update.check_spellings(&catalog.shared.lock().seen[0])?;
            if update.needs_key && existing == 0 {
                return Err(QueryError::Refused("NOTFOUND the key does not exist".into()));
            }
        }
        if found > existing {
            let missing = found - existing;
            warnings.push(format!("{missing} of the {found} values that the query found are not existing keys"));
        }
        let mut file = out.into_inner().map_err(|error| error.into_error())?;
        file.rewind()?;
        Ok(Targets { count, warnings, file, newest, owners: catalog.with_snapshot(|snapshot| Ok(snapshot.owners()))? })
    }

    /// Passes each key to `visit`.
    ///
    /// # Errors
    /// Fails if the temporary file cannot be read.
    pub fn for_each_key(&self, mut visit: impl FnMut(&[u8])) -> Result<(), QueryError> {
        let mut input = BufReader::new(&self.file);
        (0..self.count).try_for_each(|_| Target::read(&mut input).map(|target| visit(&target.key)))?;
        Ok(input.rewind()?)
    }

    /// Takes a restore point, and sends the statements. Returns the report, which has an error if any key was neither
    /// changed nor skipped.
    ///
    /// # Errors
    /// Fails, before anything has changed, if a shard cannot be asked for its point.
    pub fn apply(self, change: &Change, connection: &mut Connection) -> Result<Vec<View>, ShellError> {
        let (connector, address) = connection.server();
        let cause = if let Change::Delete = change { Cause::Delete } else { Cause::Update };
        let mut shards = Vec::new();
        for (slots, server) in self.owners.iter().filter(|_| self.count > 0) {
            let named = connector.named_by(&address, std::slice::from_ref(server));
            // The shell's own list of servers lets the record fail over.
            let servers = if self.owners.len() == 1 && *server == address { connector.clone() } else { named.clone() };
            let begin = move || Recorder::begin(&servers, cause, Some(self.newest));
            let recorder = cancellable(connection.interrupt(), begin)??;
            shards.push(Shard { slots: slots.clone(), client: named.connect(Timeouts::default()).ok(), recorder });
        }
        let (database, deletes) = (connector.database(), cause == Cause::Delete);
        let sets_expiry = matches!(change, Change::Update(it) if it.expiry.is_some_and(|it| it != Expiry::Never));
        let mut sender = Sender { connection, shards, database, deletes, sets_expiry, report: Report::default() };
        let (bar, mut input) = (progress::bar("changing", Unit::Keys, Some(self.count)), BufReader::new(self.file));
        let mut left = self.count;
        // Returns whether keys are left. The pause of zero only checks for a cancellation.
        let mut send_batch = || {
            sender.connection.pause(Duration::ZERO)?;
            let (mut batch, mut bytes) = (Vec::new(), 0);
            while left > 0 && batch.len() < BATCH_LEN && bytes < BATCH_BYTES {
                let Target { key, statement } = Target::read(&mut input).map_err(QueryError::from)?;
                (left, bytes) = (left - 1, bytes + statement.len());
                batch.push((key, statement));
            }
            bar.inc(batch.len() as u64);
            sender.send(&batch).map(|()| left > 0)
        };
        let stopped =
            std::iter::repeat_with(&mut send_batch).find(|more| !matches!(more, Ok(true))).and_then(Result::err);
        Ok(sender.report.into_views(change, self.count, stopped))
    }
}

/// Keys with the same outcome.
#[derive(Default)]
struct Keys {
    count: u64,
    /// The first few.
    named: Vec<String>,
}

impl Keys {
    fn add(&mut self, key: &[u8]) {
        self.count += 1;
        self.named.extend((self.named.len() < MAX_NAMED).then(|| Literal(key).to_string()));
    }

    fn describe(&self, outcome: &str) -> Option<String> {
        Some(format!("{} {outcome}: {}", progress::keys(self.count), warnings::list(self.named.iter().cloned())?))
    }
}

#[derive(Default)]
struct Report {
    done: u64,
    skipped: Keys,
    /// A statement whose reply was lost may be what has changed them.
    uncertain: Keys,
    failed: Keys,
    first_error: Option<String>,
}

impl Report {
    fn into_views(self, change: &Change, total: u64, stopped: Option<ShellError>) -> Vec<View> {
        let columns = [if let Change::Delete = change { "deleted" } else { "updated" }, "skipped"].map(String::from);
        let row = [self.done, self.skipped.count].map(|count| Cell::Integer(count as i64));
        let mut views = vec![View::Grid(Grid { columns: columns.into(), rows: vec![row.into()], counted: false })];
        views.extend(self.skipped.describe("had changed since the query, and stayed untouched").map(View::Warning));
        let uncertain = self.uncertain.describe("may or may not have been changed, because a reply was lost");
        views.extend(uncertain.map(|text| View::Error(format!("UNCERTAIN {text}"))));
        let failed = self.first_error.zip(self.failed.describe("failed"));
        views.extend(failed.map(|(error, keys)| View::Error(format!("{error}\n{keys}"))));
        let left = total - self.done - self.skipped.count - self.uncertain.count - self.failed.count;
        let (stopped, left) = (stopped.filter(|_| left > 0), progress::keys(left));
        views.extend(stopped.map(|why| match why {
            ShellError::Cancelled => View::Error(format!("ERR cancelled with {left} left")),
            why => View::Error(format!("ERR stopped with {left} left: {why}")),
        }));
        views
    }
}

/// The connections to a shard.
struct Shard {
    slots: SlotSet,
    /// `None` once it has failed.
    client: Option<Client>,
    /// `None` if the change has no restore point there.
    recorder: Option<Recorder>,
}

/// Sends statements to their shards, and records the keys that they change.
struct Sender<'a> {
    /// It follows redirections and fails over, but takes one statement at a time.
    connection: &'a mut Connection,
    shards: Vec<Shard>,
    database: Space,
    deletes: bool,
    /// Whether the keys get an expiry, so that the change also explains their absence.
    sets_expiry: bool,
    report: Report,
}

impl Sender<'_> {
    /// Sends statements, each given with its key, and records every outcome.
    ///
    /// # Errors
    /// Fails if the later statements would fail too.
    fn send(&mut self, batch: &[(Vec<u8>, String)]) -> Result<(), ShellError> {
        let mut stop = None;
        for shard in 0..self.shards.len() {
            let Shard { slots, client, recorder } = &mut self.shards[shard];
            let asks_revision = recorder.is_some() && !self.deletes;
            let own = Vec::from_iter(batch.iter().filter(|(key, _)| slots.contains(Slot::of(key))));
            let requests = own.iter().map(|(_, text)| request(text, asks_revision));
            let replies = match client.as_mut().map(|client| client.pipeline(requests)) {
                Some(Ok(replies)) => replies,
                Some(Err(error)) => {
                    *client = None;
                    vec![Reply::Error(format!("UNCERTAIN {error}")); own.len()]
                }
                None => vec![Reply::Error("TRYAGAIN".into()); own.len()],
            };
            for ((key, text), reply) in own.into_iter().zip(replies) {
                let revision = self.settle(key, &request(text, asks_revision), reply, &mut stop);
                if let (Some(revision), Some(recorder)) = (revision, &mut self.shards[shard].recorder) {
                    if !self.deletes {
                        recorder.add(self.database, key, revision);
                    }
                    if self.deletes || self.sets_expiry {
                        recorder.add(self.database, key, 0);
                    }
                }
            }
            self.shards[shard].recorder.iter_mut().for_each(Recorder::flush);
            stop.take().map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    /// Records the outcome of a statement, after sending it again if it has none yet and nothing has stopped the run.
    /// Unless the key is certainly unchanged, returns the number in the reply, 0 for none, or [`Recorder::UNKNOWN`].
    fn settle(
        &mut self,
        key: &[u8],
        request: &[&[u8]],
        mut reply: Reply,
        stop: &mut Option<ShellError>,
    ) -> Option<u64> {
        use ErrorCode::{
            ClusterDown, ConditionFailed, Generic, Loading, Moved, NotFound, TryAgain, Uncertain, WrongType,
        };
        let mut is_uncertain = false;
        for retries in 0.. {
            let Reply::Error(error) = reply else {
                self.report.done += 1;
                return Some(reply.number().unwrap_or(0));
            };
            let code = ErrorCode::of(&error);
            is_uncertain |= code == Uncertain;
            match code {
                // These five may pass, so the statement is sent again unless the run has stopped.
                ClusterDown | Loading | Moved | TryAgain | Uncertain if stop.is_some() => break,
                ClusterDown | Loading | Moved | TryAgain | Uncertain if retries < MAX_RETRIES => {}
                // An earlier attempt may have taken effect, so this error does not tell the outcome.
                _ if is_uncertain => {
                    *stop = stop.take().or((retries == MAX_RETRIES).then_some(ShellError::Refused(error)));
                    break;
                }
                ConditionFailed | NotFound => {
                    self.report.skipped.add(key);
                    return None;
                }
                _ => {
                    // Only these two can be about one key.
                    if !matches!(code, WrongType | Generic) {
                        stop.get_or_insert(ShellError::Refused("the other keys would fail too".into()));
                    }
                    self.report.first_error.get_or_insert(error);
                    self.report.failed.add(key);
                    return None;
                }
            }
            if let Err(cancelled) = self.connection.pause(if retries == 0 { Duration::ZERO } else { RETRY_PAUSE }) {
                *stop = Some(cancelled);
                break;
            }
            reply = match self.connection.request(request, Resend::Never) {
                Ok(reply) => reply,
                Err(error) => Reply::Error(format!("UNCERTAIN {error}")),
            };
        }
        if is_uncertain {
            self.report.uncertain.add(key);
        }
        is_uncertain.then_some(Recorder::UNKNOWN)
    }
}

fn request(statement: &str, asks_revision: bool) -> Vec<&[u8]> {
    let words = ["STATEMENT"].into_iter().chain(asks_revision.then_some("REVISION")).chain([statement]);
    words.map(str::as_bytes).collect()
}
