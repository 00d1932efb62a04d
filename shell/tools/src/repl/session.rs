//! A shell session: runs input units and prints their results and errors.
//!
//! A unit is one statement, Redis command or dot command, as `split` finds them. `Session::run` refuses those that do
//! not fit an open `MULTI` or `BEGIN`, and passes the others to `query` (SQL), `statement`, `command` or `dot`.

use super::block::{self, Block, Step};
use super::connection::{Connection, Resend};
use super::dot::{self, DotCommand};
use super::job_keys::JobKeys;
use super::mistakes::{self, parse_all};
use super::output::OutputFile;
use super::render::{Mode, Printer, View, reply_json, reply_of_command, views};
use super::scope::Scope;
use super::script::{self, Source};
use super::split::{Splitter, Unit, selects_database};
use super::sql::{self, Confirm, QueryError};
use super::{ShellError, cursor, help, shards, survey, transaction};
use crate::client::{ErrorCode, GenericError, Reply};
use crate::terminal::report;
use crate::terminal::sanitize::sanitize;
use bytes::Bytes;
use skink_commands::key::Space;
use skink_protocol::redis::{self, Flags, table};
use skink_protocol::resp::{Arguments, ProtocolError, split_inline};
use skink_protocol::statement::{self, Limits, Statement, StatementError, StatementKind, parse_script};
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Maximum depth of files that `.read` each other.
const MAX_READ_DEPTH: usize = 16;

const NO_SUBSCRIPTIONS: &str = "ERR the shell cannot subscribe\nhint: use redis-cli to watch a channel";
const NO_MONITOR: &str =
    "ERR the shell cannot stream commands\nhint: use SHOW HOT KEYS; or SHOW HOT COMMANDS; or run redis-cli monitor";

const COMMAND_IN_BLOCK: &str = "SYNTAX only statements are allowed between BEGIN and COMMIT, so the transaction has \
    failed\nhint: end it with ROLLBACK; then use statements such as UPSERT 'key' = 'value'; or MULTI for commands";
const STATEMENT_IN_MULTI: &str = "ERR only Redis commands are allowed between MULTI and EXEC, so the transaction has \
    failed\nhint: end it with DISCARD, then use commands such as SET key value, or BEGIN; for statements";
const QUERY_IN_BLOCK: &str = "SYNTAX a query cannot run between BEGIN and COMMIT, so the transaction has failed\nhint: \
    end it with ROLLBACK; then run the query by itself";
const UNFINISHED_BLOCK: &str = "SYNTAX BEGIN has no COMMIT or ROLLBACK after it; the transaction was not executed";

/// The position of a unit in its input.
#[derive(Debug, Clone)]
pub struct Origin {
    /// The unit's first line, from 1.
    pub line: usize,
    /// The prefix of its errors, such as `line 7`.
    pub location: Option<String>,
}

impl Origin {
    /// Prints an error of the unit.
    fn failed(&self, error: &str) -> Outcome {
        match &self.location {
            Some(location) => failed(&format!("{location}: {error}")),
            None => failed(error),
        }
    }
}

/// Display settings.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// The output format.
    pub mode: Mode,
    /// Whether to print the elapsed time.
    pub timing: bool,
    /// Whether an interactive session shows long results in a pager.
    pub pager: bool,
    /// Whether the output is a terminal, which must not receive control characters from values.
    pub in_terminal: bool,
    /// Whether rows that are wider than the terminal are shown vertically.
    pub fit_terminal: bool,
}

/// The outcome of running a unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The unit succeeded.
    Done,
    /// The unit failed, and the error was printed.
    Failed,
    /// The user asked to quit.
    Quit,
}

/// A connection, and the settings for showing its replies.
#[derive(Debug)]
pub struct Session {
    connection: Connection,
    settings: Settings,
    /// Where results go in place of stdout.
    output: Option<OutputFile>,
    block: Block,
    /// Number of `.read` commands in progress.
    read_depth: usize,
    /// The last statement or command, if `.watch` may repeat it.
    watchable: Option<Unit>,
    /// The number of a query such as `SELECT 1;`, until it is clear that it was not meant to switch databases.
    doubted_database: Option<u8>,
}

impl Session {
    /// Starts a session on `connection`.
    pub fn new(connection: Connection, settings: Settings) -> Session {
        Session {
            connection,
            settings,
            output: None,
            block: Block::Closed,
            read_depth: 0,
            watchable: None,
            doubted_database: None,
        }
    }

    /// Returns the session's connection.
    pub fn connection(&mut self) -> &mut Connection {
        &mut self.connection
    }

    /// Returns the state of the session's `BEGIN` block.
    pub fn block(&mut self) -> &mut Block {
        &mut self.block
    }

    /// Returns whether the user wants long results in a pager.
    pub fn uses_pager(&self) -> bool {
        self.settings.pager
    }

    /// Returns whether results go to a file.
    pub fn has_output_file(&self) -> bool {
        self.output.is_some()
    }

    /// Warns if a unit is a `DELETE WHERE` that covers keys of a job library. A change by a query warns by itself.
    pub fn warn_of_job_keys(&mut self, unit: &Unit) {
        let Unit::Statement(text) = unit else { return };
        let may_delete = text.get(..6).is_some_and(|word| word.eq_ignore_ascii_case(b"DELETE"));
        let ranges = if may_delete { mistakes::deleted_ranges(text) } else { Vec::new() };
        // If the connection fails, the statement reports that.
        if !ranges.is_empty()
            && !self.connection.is_in_transaction()
            && let Ok(mut job_keys) = JobKeys::ask(&mut self.connection)
        {
            ranges.iter().for_each(|range| job_keys.note_range(range));
            job_keys.warn();
        }
    }

    /// Ends the input, failing if a transaction is still open.
    pub fn end(&self) -> Outcome {
        match self.connection.is_in_transaction() {
            true => failed("ERR MULTI without EXEC; the transaction was not executed"),
            false if self.block.is_open() => failed(UNFINISHED_BLOCK),
            false => Outcome::Done,
        }
    }

    /// Runs one unit and prints its result. `confirm` is asked before the keys that a query has found are changed.
    ///
    /// # Errors
    /// Fails if the connection or the output fails. Error replies are printed and give [`Outcome::Failed`].
    pub fn run(
        &mut self,
        unit: &Unit,
        origin: Origin,
        confirm: Confirm<'_>,
        out: &mut dyn Write,
    ) -> Result<Outcome, ShellError> {
        let started = Instant::now();
        if let Some(number) = self.doubted_database.take_if(|_| may_write(unit)) {
            let problem = format!(
                "ERR SELECT {number}; ran as a query and did not switch databases, so this was not run\nhint: type .use \
                 {number} to switch, or repeat this to run it in the current database"
            );
            return self.refuse(&problem, origin);
        }
        let mut file = self.output.as_ref().map(OutputFile::writer);
        let results: &mut dyn Write = if let Some(file) = &mut file { file } else { &mut *out };
        let outcome = match unit {
            Unit::Statement(_) if self.connection.is_in_transaction() => {
                return self.refuse(STATEMENT_IN_MULTI, origin);
            }
            Unit::Statement(text) if let Some(request) = sql::Request::of(text).transpose() => match request {
                _ if self.block.is_open() => return self.refuse(QUERY_IN_BLOCK, origin),
                Ok(request) => self.query(&request, &origin, confirm, results)?,
                Err(error) => origin.failed(&query_error(error, text, &origin)),
            },
            Unit::Statement(text) => match self.block.add(text) {
                None => self.statement(text, &origin, results)?,
                Some(Step::Complete(text)) => self.statement(&text, &origin, results)?,
                Some(Step::Queued) => return Ok(Outcome::Done),
                Some(Step::Invalid(error)) => origin.failed(&format!("SYNTAX {}", explain(error, text, &origin))),
                Some(Step::Refused(error)) => origin.failed(&error),
            },
            Unit::Command(line) if let Some(hint) = mistakes::sql_hint(line) => {
                return self.refuse(&format!("SYNTAX this looks like SQL, and was not run\nhint: {hint}"), origin);
            }
            Unit::Command(line) => match words(line) {
                Err(problem) => {
                    let syntax_error = statement_syntax_error(line, origin.line).filter(|_| line.is_ascii());
                    return self.refuse(&syntax_error.unwrap_or(problem), origin);
                }
                Ok(words) if is_quit(&words) => Outcome::Quit,
                Ok(words) if let Some(help) = help_request(&words) => return self.dot(Ok(help), origin, out),
                Ok(_) if self.block.is_open() => {
                    let misspelled = statement_syntax_error(line, origin.line);
                    return self.refuse(misspelled.as_deref().unwrap_or(COMMAND_IN_BLOCK), origin);
                }
                Ok(words) if redis::find(&words).is_ok_and(|command| command.changes_subscriptions()) => {
                    return self.refuse(NO_SUBSCRIPTIONS, origin);
                }
                Ok(words) if redis::find(&words).is_ok_and(|command| command.name == "monitor") => {
                    return self.refuse(NO_MONITOR, origin);
                }
                Ok(words) => self.command(&words, line, &origin, results)?,
            },
            Unit::Dot(line) => return self.dot(dot::parse(line), origin, out),
            Unit::UnclosedComment => {
                return self
                    .refuse("SYNTAX a /* comment has no closing */; quote an argument that starts with /*", origin);
            }
        };
        file.map_or(Ok(()), |mut file| file.flush()).map_err(ShellError::Output)?;
        if self.settings.timing && outcome != Outcome::Quit {
            writeln!(out, "{}", format_elapsed(started.elapsed())).map_err(ShellError::Output)?;
        }
        out.flush().map_err(ShellError::Output)?;
        Ok(outcome)
    }

    /// Prints why a unit is not sent. An open `MULTI` or `BEGIN` then fails as a whole.
    ///
    /// # Errors
    /// Fails if the connection does.
    pub fn refuse(&mut self, reason: &str, origin: Origin) -> Result<Outcome, ShellError> {
        let outcome = origin.failed(reason);
        self.block.fail();
        if self.connection.is_in_transaction() {
            // The server aborts the transaction because of the missing argument.
            self.connection.request(&[b"GET"], Resend::Never)?;
        }
        Ok(outcome)
    }

    /// Runs a statement. The shell itself gathers the `SHOW`s that ask all replicas (`survey`), `SHOW QUEUES`, and what
    /// covers all shards. Any other goes to the server, and is read with a cursor if its result is too large.
    fn statement(&mut self, text: &[u8], origin: &Origin, out: &mut dyn Write) -> Result<Outcome, ShellError> {
        match statement::survey::parse(text) {
            Ok(None) => {}
            Ok(Some(survey)) => {
                self.watchable = Some(Unit::Statement(text.to_vec()));
                let views = survey::run(&mut self.connection, &survey)?;
                return self.print(views, origin, out);
            }
            Err(error) => {
                self.watchable = None;
                return Ok(origin.failed(&format!("SYNTAX {}", explain(error, text, origin))));
            }
        }
        // The server's parse is authoritative. The shell parses too, to interpret the reply and to show the position of
        // a syntax error, which does not fit in a one-line RESP error.
        let parsed = parse_all(text);
        let only_reads = parsed.as_ref().is_ok_and(|statements| statements.iter().all(is_read));
        self.watchable = only_reads.then(|| Unit::Statement(text.to_vec()));
        if let Ok([Statement::Show(statement::ShowTopic::Queues)]) = parsed.as_deref() {
            let views = super::queues::run(&mut self.connection)?;
            return self.print(views, origin, out);
        }
        let printer = self.printer();
        if let Ok([statement]) = parsed.as_deref()
            && let Some(views) = shards::run(&mut self.connection, statement, text, printer, out)?
        {
            return self.print(views, origin, out);
        }
        let resend = if only_reads { Resend::Harmless } else { Resend::Never };
        let request: [&[u8]; 3] = [b"STATEMENT", b"ROWS", text];
        self.connection.refresh_coverage(&request)?;
        let reply = self.connection.request(&request, resend)?;
        let warning = self.connection.shard_warning(|| Scope::of(&request)).map(View::Warning);
        if let Reply::Error(error) = &reply {
            if GenericError::of(error) == Some(GenericError::ResultTooLarge) {
                let printer = self.printer();
                cursor::stream(&mut self.connection, text, parsed.iter().flatten().next(), printer, out)?;
                return self.print(Vec::from_iter(warning), origin, out);
            }
            let error = with_location(error, parsed.map_err(|error| explain(error, text, origin)));
            return Ok(origin.failed(&with_pattern_hint(error, text)));
        }
        let statements: Vec<Statement> = parsed.unwrap_or_default();
        if let ([Statement::Command { kind: StatementKind::Expire, .. }], Reply::Integer(0)) = (&statements[..], &reply)
            && let Some(hint) = sql::pattern_hint(text)
        {
            return Ok(origin.failed(&format!("ERR no key was changed\nhint: {hint}")));
        }
        self.print(views(&statements, &reply).into_iter().chain(warning).collect(), origin, out)
    }

    fn query(
        &mut self,
        request: &sql::Request,
        origin: &Origin,
        confirm: Confirm<'_>,
        out: &mut dyn Write,
    ) -> Result<Outcome, ShellError> {
        self.watchable = request.is_read().then(|| Unit::Statement(request.text().into()));
        let is_other_database =
            |number: &u8| Space::database((*number).into()).is_some_and(|it| Some(it) != self.connection.database());
        self.doubted_database = request.lone_number().filter(is_other_database).or(self.doubted_database);
        let printer = self.printer();
        let views = request.run(&mut self.connection, printer, confirm, out);
        self.finish_query(views, request.text().as_bytes(), origin, out)
    }

    fn finish_query(
        &self,
        views: Result<Vec<View>, ShellError>,
        text: &[u8],
        origin: &Origin,
        out: &mut dyn Write,
    ) -> Result<Outcome, ShellError> {
        match views {
            Ok(views) => self.print(views, origin, out),
            Err(ShellError::Query(error)) if !matches!(error, QueryError::Cancelled) => {
                Ok(origin.failed(&query_error(error, text, origin)))
            }
            Err(error) => Err(error),
        }
    }

    fn print(&self, views: Vec<View>, origin: &Origin, out: &mut dyn Write) -> Result<Outcome, ShellError> {
        let mut outcome = Outcome::Done;
        // A pager or a pipe may still be showing rows later, so stderr is safe only before the first.
        for view in &views {
            match view {
                View::Error(error) => outcome = origin.failed(error),
                View::Warning(text) if !self.shown().in_terminal => report::warn(text),
                _ => {}
            }
        }
        for view in views {
            self.printer().view(&view, out).map_err(ShellError::Output)?;
        }
        Ok(outcome)
    }

    /// Sends a Redis command and prints its reply, with a warning if that covers only one replica or shard.
    fn command(
        &mut self,
        words: &Arguments,
        line: &[u8],
        origin: &Origin,
        out: &mut dyn Write,
    ) -> Result<Outcome, ShellError> {
        let arguments: Vec<&[u8]> = words.iter().map(AsRef::as_ref).collect();
        self.watchable = is_watchable(words, line).then(|| Unit::Command(line.to_vec()));
        self.doubted_database.take_if(|_| selects_database(line));
        let only_reads = redis::find(words).is_ok_and(|command| command.flags.has(Flags::READ_ONLY));
        self.connection.refresh_coverage(&arguments)?;
        let reply = self.connection.request(&arguments, if only_reads { Resend::Harmless } else { Resend::Never })?;
        let written = match &reply {
            Reply::Error(error) => {
                let is_unknown = matches!(redis::find(words), Err(redis::RequestError::UnknownCommand { .. }));
                let meant = arguments.first().filter(|_| is_unknown).and_then(|name| mistakes::nearest_command(name));
                let error =
                    meant.map_or(error.clone(), |name| format!("{}\nhint: did you mean {name}?", error.trim_end()));
                return Ok(origin.failed(&statement_syntax_error(line, origin.line).unwrap_or(error)));
            }
            reply if self.shown().mode == Mode::Json => writeln!(out, "{}", reply_json(reply)),
            reply => reply_of_command(&arguments, reply, self.shown().mode, self.shown().in_terminal, out),
        };
        written.map_err(ShellError::Output)?;
        if let Ok(command) = redis::find(words)
            && let Some(warning) = survey::scope_warning(&mut self.connection, command.name)
        {
            self.print(vec![View::Warning(warning)], origin, out)?;
        }
        if let Some(warning) = self.connection.shard_warning(|| Scope::of(&arguments)) {
            self.print(vec![View::Warning(warning)], origin, out)?;
        }
        let failure = arguments.first().and_then(|name| transaction::failure(name, &reply));
        Ok(failure.map_or(Outcome::Done, |failure| origin.failed(&failure)))
    }

    fn dot(
        &mut self,
        command: Result<DotCommand, String>,
        origin: Origin,
        out: &mut dyn Write,
    ) -> Result<Outcome, ShellError> {
        match command {
            Err(problem) => return self.refuse(&problem, origin),
            Ok(DotCommand::Quit) => return Ok(Outcome::Quit),
            Ok(DotCommand::Read(_) | DotCommand::Use(_) | DotCommand::Watch(..)) if self.block.is_open() => {
                return self.refuse(".read, .use and .watch are not allowed between BEGIN and COMMIT", origin);
            }
            Ok(DotCommand::At(_)) if self.block.is_open() || self.connection.is_in_transaction() => {
                return self.refuse(".at is not allowed in a transaction", origin);
            }
            Ok(DotCommand::At(point)) => match self.connection.read_at(point)? {
                Ok(None) => {}
                Ok(Some(past)) => {
                    if self.settings.in_terminal {
                        report::note(&format!("reading {}; .at now returns to the present", past.describe()));
                    }
                    past.warning().iter().for_each(|warning| report::warn(warning));
                }
                Err(problem) => return Ok(origin.failed(&format!("ERR {problem}"))),
            },
            Ok(DotCommand::Read(path)) => return self.read(&path, origin, out),
            Ok(DotCommand::Help(topic)) => match help::text(topic.as_deref()) {
                Ok(text) => out.write_all(text.as_bytes()).map_err(ShellError::Output)?,
                Err(problem) => return Ok(origin.failed(&problem)),
            },
            Ok(DotCommand::Watch(interval, text)) => return self.watch(interval, &text, origin, out),
            Ok(DotCommand::Tables(pattern)) => {
                let views = sql::list_tables(&self.connection, pattern).map(|view| vec![view]);
                let Some(mut file) = self.output.as_ref().map(OutputFile::writer) else {
                    return self.finish_query(views, b"", &origin, out);
                };
                let outcome = self.finish_query(views, b"", &origin, &mut file)?;
                return file.flush().map(|()| outcome).map_err(ShellError::Output);
            }
            Ok(DotCommand::Output(None)) => self.output = None,
            Ok(DotCommand::Output(Some(path))) => match OutputFile::create(&path) {
                Ok(file) => self.output = Some(file),
                Err(error) => return self.refuse(&format!("cannot write {}: {error}", path.display()), origin),
            },
            Ok(DotCommand::Use(number)) => {
                self.doubted_database = None;
                if let Reply::Error(error) =
                    self.connection.request(&[b"SELECT", number.as_bytes()], Resend::Harmless)?
                {
                    return Ok(origin.failed(&format!("{error}\nhint: .use takes a database number from 0 to 15")));
                }
            }
            Ok(DotCommand::Pager(pager)) => self.settings.pager = pager,
            Ok(DotCommand::Mode(mode)) => {
                self.settings.mode = mode;
                self.output.iter_mut().for_each(|file| file.mode = None);
            }
            Ok(DotCommand::Timing(timing)) => self.settings.timing = timing,
        }
        Ok(Outcome::Done)
    }

    fn read(&mut self, path: &Path, origin: Origin, out: &mut dyn Write) -> Result<Outcome, ShellError> {
        if self.read_depth == MAX_READ_DEPTH {
            let problem =
                format!(".read is nested {MAX_READ_DEPTH} deep; check whether {} reads itself", path.display());
            return self.refuse(&problem, origin);
        }
        let mut file = match File::open(path) {
            Ok(file) => file,
            Err(error) => return self.refuse(&format!("cannot open {}: {error}", path.display()), origin),
        };
        self.read_depth += 1;
        let outcome = script::run(self, &mut file, Source::File(path), out);
        self.read_depth -= 1;
        // A block ends with its file, which may be truncated.
        match (std::mem::take(&mut self.block).is_open(), outcome?) {
            (true, Outcome::Done | Outcome::Quit) => Ok(failed(&format!("{}: {UNFINISHED_BLOCK}", path.display()))),
            (_, outcome) => Ok(outcome),
        }
    }

    /// Repeats `text`, or the previous request, until it fails or the user presses Ctrl-C.
    fn watch(
        &mut self,
        interval: Duration,
        text: &[u8],
        origin: Origin,
        out: &mut dyn Write,
    ) -> Result<Outcome, ShellError> {
        let mut splitter = Splitter::default();
        splitter.push(text);
        let unit = match (splitter.finish(), splitter.finish()) {
            (None, _) => self.watchable.clone(),
            (unit, None) => unit.filter(|unit| match unit {
                Unit::Statement(text) if let Ok(Some(request)) = sql::Request::of(text) => request.is_read(),
                Unit::Statement(text) => !block::opens(text) && parse_all(text).iter().flatten().all(is_read),
                Unit::Command(line) => words(line).is_ok_and(|words| is_watchable(&words, line)),
                Unit::Dot(_) | Unit::UnclosedComment => false,
            }),
            // A transaction is one request.
            _ => matches!(parse_all(text).as_deref(), Ok([it]) if is_read(it)).then(|| Unit::Statement(text.to_vec())),
        };
        let Some(unit) = unit.filter(|_| !self.connection.is_in_transaction()) else {
            return self.refuse(".watch repeats one read, outside MULTI; for example: .watch 2 SHOW REPLICAS", origin);
        };
        loop {
            if !matches!(self.shown().mode, Mode::Csv | Mode::Raw | Mode::Json) {
                let now = humantime::format_rfc3339_seconds(SystemTime::now());
                writeln!(out, "-- {now}, every {interval:?}; Ctrl-C stops").map_err(ShellError::Output)?;
            }
            let round = self.run(&unit, origin.clone(), &mut |_| Ok(false), out);
            match round.and_then(|outcome| match outcome {
                Outcome::Done => self.connection.pause(interval).map(|()| None),
                last => Ok(Some(last)),
            }) {
                Ok(None) => {}
                Ok(Some(last)) => return Ok(last),
                Err(ShellError::Cancelled | ShellError::Query(QueryError::Cancelled)) => return Ok(Outcome::Done),
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the settings for results. A file is no terminal, and its name may choose a format in place of tables.
    fn shown(&self) -> Settings {
        let Some(file) = &self.output else { return self.settings };
        let mode = file.mode.filter(|_| self.settings.mode == Mode::Table).unwrap_or(self.settings.mode);
        Settings { mode, in_terminal: false, fit_terminal: false, ..self.settings }
    }

    fn printer(&self) -> Printer {
        Printer::new(self.shown().mode, self.shown().in_terminal, self.width(), now_ms())
    }

    /// Returns the terminal's width, if results should be fitted to it.
    fn width(&self) -> Option<usize> {
        if !self.shown().fit_terminal {
            return None;
        }
        let size = rustix::termios::tcgetwinsize(io::stdout()).ok()?;
        // A terminal of unknown width reports 0.
        (size.ws_col > 0).then_some(usize::from(size.ws_col))
    }
}

/// Returns whether a command may be repeated unattended: it is known, writes no key, and needs no confirmation.
fn is_watchable(words: &Arguments, line: &[u8]) -> bool {
    redis::find(words).is_ok_and(|command| !command.flags.has(Flags::WRITE))
        && mistakes::destructive_effect(&Unit::Command(line.to_vec())).is_none()
}

/// Returns whether a unit may change keys, so that running it in the wrong database would do harm.
fn may_write(unit: &Unit) -> bool {
    match unit {
        Unit::Statement(text) if let Ok(Some(request)) = sql::Request::of(text) => !request.is_read(),
        Unit::Statement(text) => block::opens(text) || !parse_all(text).iter().flatten().all(is_read),
        Unit::Command(line) => words(line).is_ok_and(|words| {
            redis::find(&words)
                .is_ok_and(|it| it.flags.has(Flags::WRITE) || ["eval", "evalsha", "fcall"].contains(&it.name))
        }),
        Unit::Dot(_) | Unit::UnclosedComment => false,
    }
}

fn is_read(statement: &Statement) -> bool {
    match statement {
        Statement::Command { command, .. } => command.is_read_only(),
        other => matches!(other, Statement::Search { .. } | Statement::Show(_) | Statement::Explain(_)),
    }
}

/// Prints a server or input error on stderr.
fn failed(error: &str) -> Outcome {
    // If stderr is closed, there is nowhere to report that.
    let _ = writeln!(io::stderr(), "{}", sanitize(error));
    Outcome::Failed
}

/// Numbers a syntax error's line as in the whole input, and improves its hint for SQL and for look-alike characters.
fn explain(mut error: StatementError, text: &[u8], origin: &Origin) -> StatementError {
    let (before, after) = text.split_at_checked(error.offset).unwrap_or((text, &[]));
    let start = before.iter().rposition(|byte| *byte == b';').map_or(0, |end| end + 1);
    let sql = mistakes::sql_hint(text.get(start..).unwrap_or_default().trim_ascii_start());
    let with_query = sql::hint(text, error.offset).map(|query| format!("this works: {query}"));
    error.hint = mistakes::lookalike(after).or(with_query).or(sql.map(str::to_string)).or(error.hint.take());
    error.line += origin.line - 1;
    error
}

/// Returns the text of a query's error, with the source line and a caret if its position is known.
fn query_error(error: QueryError, text: &[u8], origin: &Origin) -> String {
    match error {
        QueryError::Invalid { message, offset: Some(offset), hint } => {
            let mut error = StatementError::new(text, offset, message);
            error.hint = text.get(offset..).and_then(mistakes::lookalike).or(hint);
            error.line += origin.line - 1;
            format!("SYNTAX {error}")
        }
        QueryError::Invalid { message, offset: None, hint: Some(hint) } => format!("SYNTAX {message}\nhint: {hint}"),
        error => with_pattern_hint(error.to_string(), text),
    }
}

/// Adds a hint to the error of an `UPDATE` whose key is missing, and looks like a pattern.
fn with_pattern_hint(error: String, text: &[u8]) -> String {
    match sql::pattern_hint(text) {
        Some(hint) if ErrorCode::of(&error) == ErrorCode::NotFound => format!("{error}\nhint: {hint}"),
        _ => error,
    }
}

/// Adds the source line and caret to the server's syntax error, if the local parser rejects the text too.
fn with_location(error: &str, parsed: Result<Vec<Statement>, StatementError>) -> String {
    match parsed {
        Err(place) if ErrorCode::of(error) == ErrorCode::Syntax => format!("SYNTAX {place}"),
        _ => error.to_string(),
    }
}

/// Splits a line into arguments by the server's rules for inline commands.
fn words(line: &[u8]) -> Result<Arguments, String> {
    if let Some(problem) = mistakes::ambiguity(line) {
        return Err(problem);
    }
    match split_inline(&Bytes::copy_from_slice(line)) {
        Some(words) if words.is_empty() => Err("expected a command".to_string()),
        Some(words) => Ok(words),
        None => Err(ProtocolError::UnbalancedQuotes.to_string()),
    }
}

/// Returns a syntax error if the line looks like a statement with a misspelled keyword, rather than a command.
fn statement_syntax_error(line: &[u8], number: usize) -> Option<String> {
    let first = line.split(|byte| !byte.is_ascii_alphanumeric()).find(|word| !word.is_empty())?;
    if table::lookup(first).is_some() {
        return None;
    }
    let mut error = parse_script(line, Limits::default()).err()?;
    error.line = number;
    error.hint.is_some().then(|| format!("SYNTAX {error}"))
}

/// Recognizes `HELP` and `?`, which act like `.help`.
fn help_request(words: &Arguments) -> Option<DotCommand> {
    let mut words = words.iter();
    words.next().filter(|word| word.eq_ignore_ascii_case(b"HELP") || word.as_ref() == b"?")?;
    Some(DotCommand::Help(words.next().map(|topic| String::from_utf8_lossy(topic).into_owned())))
}

/// Returns whether the input is `QUIT` or `EXIT`.
fn is_quit(words: &Arguments) -> bool {
    words.len() == 1
        && words.iter().any(|word| word.eq_ignore_ascii_case(b"QUIT") || word.eq_ignore_ascii_case(b"EXIT"))
}

fn format_elapsed(elapsed: Duration) -> String {
    match elapsed.as_secs_f64() {
        seconds if seconds < 1.0 => format!("{:.1} ms", seconds * 1_000.0),
        seconds => format!("{seconds:.2} s"),
    }
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::{format_elapsed, is_quit, statement_syntax_error, with_location, words};
    use skink_protocol::statement::{Limits, parse_script};
    use std::time::Duration;

    fn typed(line: &str) -> Result<Vec<String>, String> {
        words(line.as_bytes())
            .map(|words| words.iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect())
    }

    #[test]
    fn words_are_split_like_inline_commands() {
        assert_eq!(typed("SET k \"a b\\n\"").unwrap(), ["SET", "k", "a b\n"]);
        assert_eq!(typed("*3").unwrap(), ["*3"]);
        assert!(typed("GET 'k").is_err());
        assert!(typed("").is_err());
        assert_eq!(typed(&format!("SET k {}", "v".repeat(70_000))).unwrap()[2].len(), 70_000);
        assert!(is_quit(&words(b"exit").unwrap()));
        assert!(!is_quit(&words(b"QUIT now").unwrap()));
    }

    #[test]
    fn misspelled_statement_gets_suggestion() {
        for (line, meant) in [("CRATE 'a'='b'", "CREATE"), ("UPDAT 'a' = 'b'", "UPDATE")] {
            let error = statement_syntax_error(line.as_bytes(), 1).unwrap();
            assert!(error.starts_with("SYNTAX ") && error.contains(&format!("did you mean {meant}?")), "{error}");
        }
        for line in ["GET 'a", "SET a", "SELECT 5", "NONSENSE 1", ""] {
            assert_eq!(statement_syntax_error(line.as_bytes(), 1), None, "{line}");
        }
    }

    #[test]
    fn syntax_error_shows_source_line() {
        let text = b"READ user:1;";
        let error = parse_script(text, Limits::default()).unwrap_err();
        let flat = format!("SYNTAX {}", error.to_string().replace('\n', " | "));
        let shown = with_location(&flat, parse_script(text, Limits::default()));
        assert!(shown.starts_with("SYNTAX expected") && shown.contains("\nLINE 1: READ user:1;\n"), "{shown}");
        let quoting = format!("ERR no key is named '{}'", error.message);
        assert_eq!(with_location(&quoting, parse_script(text, Limits::default())), quoting);
        let other = "READONLY the disk is full";
        assert_eq!(with_location(other, parse_script(text, Limits::default())), other);
        assert_eq!(with_location(other, parse_script(b"COUNT", Limits::default())), other);
    }

    #[test]
    fn times_are_readable() {
        assert_eq!(format_elapsed(Duration::from_micros(1250)), "1.2 ms");
        assert_eq!(format_elapsed(Duration::from_millis(2500)), "2.50 s");
    }
}
