//! `UPDATE` and `DELETE` of the keys that a query finds.
//!
//! ```text
//! query -> keys and their revisions, in a temporary file -> confirmation -> one guarded statement for each key
//! ```
//!
//! The change is not atomic. Each statement has `IF REVISION`, so it skips a key that has changed since the query, and
//! takes effect at most once even if it is sent twice.

use super::absence;
use super::catalog::Catalog;
use super::error::QueryError;
use super::key_scan::{KeyScan, Selection};
use super::query::{self, Finished, Page, Purpose};
use super::text::{Edits, Sql};
use super::value::Value;
use super::warnings;
use crate::client::{Client, ErrorCode, Reply, Timeouts};
use crate::repl::ShellError;
use crate::repl::connection::{Connection, Resend};
use crate::repl::mistakes::parse_all;
use crate::repl::render::{Cell, Grid, View};
use crate::terminal::progress::{self, Unit};
use skink_commands::command::{Action, Command, Condition, Put, PutMode, RowCommand, RowOperation};
use skink_commands::key::ValueType;
use skink_commands::key::slot::{Slot, SlotSet};
use skink_commands::position::Revision;
use skink_protocol::statement::{Literal, Statement, StatementKind};
use std::fs::File;
use std::io::{BufReader, BufWriter, Read, Seek, Write};
use std::time::Duration;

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
    /// It gets this [`RowOperation::Set`].
    Update(RowOperation),
}

impl Change {
    /// Returns whether a statement has the form of a change: `UPDATE` or `DELETE`, and then `WHERE KEY IN (`.
    pub fn is_one(sql: &Sql) -> bool {
        sql.is(0, "UPDATE DELETE") && sql.is_phrase(1, "WHERE KEY IN (")
    }

    /// Parses such a statement. Returns the change, and the tokens and edits of its query.
    ///
    /// # Errors
    /// Fails if the text around the query is invalid.
    pub fn parse(mut sql: Sql) -> Result<(Change, Sql, Edits), QueryError> {
        let invalid = |message: &str, at: usize, hint: &str| QueryError::invalid(message, Some(sql.start(at)), hint);
        let end =
            sql.closer(4).ok_or_else(|| invalid("this parenthesis is not closed", 4, "add ) after the query"))? + 1;
        let change = if sql.is(0, "DELETE") {
            if end < sql.len() {
                return Err(invalid("expected the end", end, "put all conditions and any LIMIT into the query"));
            }
            Change::Delete
        } else if sql.is(end, "SET") {
            parse_assignments(&sql, end)?
        } else {
            return Err(invalid("expected SET", end, "put all conditions and any LIMIT into the query"));
        };
        // Tokens 0 to 4 are `UPDATE WHERE KEY IN (`, or the same with `DELETE`. The parentheses hold a query, nothing,
        // or a list of keys. The edits turn each of these into a query.
        let mut edits = Edits::default();
        if sql.is(5, "SELECT WITH VALUES") {
            edits.replace(sql.bytes(0..5), "");
            edits.replace(sql.start(end - 1)..sql.text().len(), "");
        } else if end == 6 {
            edits.replace(0..sql.text().len(), "VALUES (NULL)");
        } else {
            edits.replace(sql.bytes(0..4), "VALUES");
            let commas = sql.outermost(5..end - 1).filter(|at| sql.is(*at, ","));
            commas.for_each(|at| edits.replace(sql.bytes(at..at + 1), "), ("));
            edits.replace(sql.bytes(0..end).end..sql.text().len(), "");
        }
        sql.truncate(end);
        Ok((change, sql, edits))
    }

    /// Describes the effect on this many keys, to follow "This".
    pub fn effect(&self, keys: u64) -> String {
        format!("{} {}", if let Change::Delete = self { "deletes" } else { "updates" }, progress::keys(keys))
    }

    /// Returns the text of the statement for one key.
    fn statement(&self, target: &Target) -> String {
        let (key, revision) = (target.key.clone().into(), Revision::from_raw(target.revision));
        let command: Command = match self.clone() {
            Change::Delete => return format!("DELETE {} IF REVISION = {revision}", Literal(&target.key)),
            // A table shows a string in the column `value`.
            Change::Update(RowOperation::Set { ref entries, ref increments, expiry, .. })
                if let ([(field, value)], [], true) = (&entries[..], &increments[..], target.is_string)
                    && field.eq_ignore_ascii_case(b"value") =>
            {
                let condition = Some(Condition::RevisionIs(revision));
                Put { expiry, condition, ..Put::new(PutMode::Update, key, value.clone()) }.into()
            }
            Change::Update(mut operation) => {
                if let RowOperation::Set { revision: guard, .. } = &mut operation {
                    *guard = Some(revision);
                }
                RowCommand { key, operation }.into()
            }
        };
        let statement = Statement::Command { command, kind: StatementKind::Update, is_stale: false };
        statement.to_text().expect("a parsed statement can be printed")
    }
}

/// Parses the tokens from `SET` on as the end of an ordinary `UPDATE`.
fn parse_assignments(sql: &Sql, start: usize) -> Result<Change, QueryError> {
    const HEAD: &str = "UPDATE '' ";
    let offset = sql.start(start);
    let statements = parse_all([HEAD, &sql.text()[offset..]].concat().as_bytes()).map_err(|error| {
        let offset = Some((offset + error.offset).saturating_sub(HEAD.len()));
        QueryError::Invalid { message: error.message, offset, hint: error.hint }
    })?;
    match &statements[..] {
        [Statement::Command { command: Command { action: Action::Row(row), .. }, .. }]
            if let RowOperation::Set { revision: None, .. } = row.operation =>
        {
            Ok(Change::Update(row.operation.clone()))
        }
        _ => Err(QueryError::invalid("this UPDATE takes no IF", Some(offset), "the shell adds each key's IF REVISION")),
    }
}

/// A key as the query's snapshot has it.
struct Target {
    key: Vec<u8>,
    revision: u64,
    is_string: bool,
}

impl Target {
    fn write(&self, out: &mut impl Write) -> std::io::Result<()> {
        out.write_all(&[self.key.len() as u64, self.revision, self.is_string.into()].map(u64::to_le_bytes).concat())?;
        out.write_all(&self.key)
    }

    fn read(input: &mut impl Read) -> std::io::Result<Target> {
        let mut header = [[0; 8]; 3];
        input.read_exact(header.as_flattened_mut())?;
        let [len, revision, is_string] = header.map(u64::from_le_bytes);
        let mut key = vec![0; len as usize];
        input.read_exact(&mut key).map(|()| Target { key, revision, is_string: is_string == 1 })
    }
}

/// The existing keys that a query has found.
pub struct Targets {
    /// Their number.
    pub count: u64,
    /// The query's warnings.
    pub warnings: Vec<String>,
    file: File,
    /// The slots of each shard, and the server that was read.
    owners: Vec<(SlotSet, String)>,
}

impl Targets {
    /// Runs a query, and looks up its keys in its snapshot.
    ///
    /// # Errors
    /// Fails if the query does, or if the temporary file cannot be written.
    pub fn find(catalog: &Catalog) -> Result<Targets, QueryError> {
        let (mut out, mut count, mut found) = (BufWriter::new(tempfile::tempfile()?), 0, 0);
        let mut add = |page: Page| {
            let key = |value| match value {
                Value::Text(key) => Ok(key),
                _ => Err(QueryError::Doubtful(
                    "it returns a computed number with a fraction, and 1.10 is the same number as 1.1; return a text"
                        .into(),
                )),
            };
            found += page.rows.len() as u64;
            let keys = Selection::Named(page.rows.into_iter().flatten().map(key).collect::<Result<_, _>>()?);
            catalog.with_snapshot(|snapshot| {
                let mut scan = KeyScan::new(snapshot, &keys);
                while let Some(row) = scan.next(snapshot)? {
                    let is_string = row.value_type == ValueType::String;
                    Target { key: row.key, revision: row.revision, is_string }.write(&mut out)?;
                    count += 1;
                }
                Ok(())
            })
        };
        let Finished { last, mut warnings, compiled } = query::run(catalog, Purpose::Change, &mut add)?;
        add(last)?;
        absence::check(catalog, &compiled, count > 0)?;
        if found > count {
            warnings
                .push(format!("{} of the {found} values that the query found are not existing keys", found - count));
        }
        let mut file = out.into_inner().map_err(|error| error.into_error())?;
        file.rewind()?;
        Ok(Targets { count, warnings, file, owners: catalog.with_snapshot(|snapshot| Ok(snapshot.owners()))? })
    }

    /// Sends the statements. Returns the report, which has an error if any key was neither changed nor skipped.
    pub fn apply(self, change: &Change, connection: &mut Connection) -> Vec<View> {
        let (connector, address) = connection.server();
        let connect =
            |server: &String| connector.named_by(&address, std::slice::from_ref(server)).connect(Timeouts::default());
        let shards = self.owners.iter().map(|(slots, server)| (slots.clone(), connect(server).ok())).collect();
        let mut sender = Sender { change, connection, shards, report: Report::default() };
        let (bar, mut input) = (progress::bar("changing", Unit::Keys, Some(self.count)), BufReader::new(self.file));
        let mut left = self.count;
        // Returns whether keys are left. The pause of zero only checks for a cancellation.
        let mut send_batch = || {
            sender.connection.pause(Duration::ZERO)?;
            let (mut batch, mut bytes) = (Vec::new(), 0);
            while left > 0 && batch.len() < BATCH_LEN && bytes < BATCH_BYTES {
                let target = Target::read(&mut input).map_err(QueryError::from)?;
                let text = sender.change.statement(&target);
                (left, bytes) = (left - 1, bytes + text.len());
                batch.push((target.key, text));
            }
            bar.inc(batch.len() as u64);
            sender.send(&batch).map(|()| left > 0)
        };
        let stopped =
            std::iter::repeat_with(&mut send_batch).find(|more| !matches!(more, Ok(true))).and_then(Result::err);
        sender.report.into_views(change, self.count, stopped)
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

/// Sends statements to their shards.
struct Sender<'a> {
    change: &'a Change,
    /// It follows redirections and fails over, but takes one statement at a time.
    connection: &'a mut Connection,
    /// A connection for each shard's slots, unless it has failed.
    shards: Vec<(SlotSet, Option<Client>)>,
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
            let (slots, client) = &mut self.shards[shard];
            let own = Vec::from_iter(batch.iter().filter(|(key, _)| slots.contains(Slot::of(key))));
            let requests = own.iter().map(|(_, text)| vec![&b"STATEMENT"[..], text.as_bytes()]);
            let replies = match client.as_mut().map(|client| client.pipeline(requests)) {
                Some(Ok(replies)) => replies,
                Some(Err(error)) => {
                    *client = None;
                    vec![Reply::Error(format!("UNCERTAIN {error}")); own.len()]
                }
                None => vec![Reply::Error("TRYAGAIN".into()); own.len()],
            };
            for ((key, text), reply) in own.into_iter().zip(replies) {
                self.settle(key, text, reply, &mut stop);
            }
            stop.take().map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    /// Records the outcome of a statement, after sending it again if it has none yet and nothing has stopped the run.
    fn settle(&mut self, key: &[u8], text: &str, mut reply: Reply, stop: &mut Option<ShellError>) {
        use ErrorCode::{
            ClusterDown, ConditionFailed, Generic, Loading, Moved, NotFound, TryAgain, Uncertain, WrongType,
        };
        let mut is_uncertain = false;
        for retries in 0.. {
            let Reply::Error(error) = reply else { return self.report.done += 1 };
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
                ConditionFailed | NotFound => return self.report.skipped.add(key),
                _ => {
                    // Only these two can be about one key.
                    if !matches!(code, WrongType | Generic) {
                        stop.get_or_insert(ShellError::Refused("the other keys would fail too".into()));
                    }
                    self.report.first_error.get_or_insert(error);
                    return self.report.failed.add(key);
                }
            }
            if let Err(cancelled) = self.connection.pause(if retries == 0 { Duration::ZERO } else { RETRY_PAUSE }) {
                *stop = Some(cancelled);
                break;
            }
            reply = match self.connection.request(&[b"STATEMENT", text.as_bytes()], Resend::Never) {
                Ok(reply) => reply,
                Err(error) => Reply::Error(format!("UNCERTAIN {error}")),
            };
        }
        if is_uncertain {
            self.report.uncertain.add(key);
        }
    }
}
