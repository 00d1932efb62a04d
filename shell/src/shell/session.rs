//! A shell session with one server: runs input units and prints their results and errors.

use super::ShellError;
use super::dot::{self, DotCommand, HELP};
use super::render::{Mode, View, reply_json, reply_of_command, views, write_view};
use super::split::{Unit, ambiguity};
use super::transaction::{self, Admission, Transaction};
use crate::client::{Access, Client, ClientError, Reply, Timeouts};
use crate::sanitize::sanitize;
use bytes::Bytes;
use skink_server::redis::table;
use skink_server::resp::{Arguments, ProtocolError, split_inline};
use skink_server::statement::{Limits, Statement, StatementError, parse_script};
use std::io::{self, Write};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Display settings.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// The output format.
    pub mode: Mode,
    /// Whether to print the elapsed time.
    pub timing: bool,
    /// Whether the output is a terminal, which must not receive control characters from values.
    pub in_terminal: bool,
    /// Whether to truncate tables to the terminal's width.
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

/// A session with one server, which reconnects after a connection failure.
#[derive(Debug)]
pub struct Session {
    address: String,
    access: Access,
    /// `None` after a connection failure, until the next request reconnects.
    client: Option<Client>,
    transaction: Transaction,
    settings: Settings,
}

impl Session {
    /// Connects to the server at `address`.
    ///
    /// # Errors
    /// Fails if the connection cannot be established.
    pub fn open(address: String, access: Access, settings: Settings) -> Result<Session, ClientError> {
        let client = Client::connect_as(&access, &address, Timeouts::default())?;
        Ok(Session { address, access, client: Some(client), transaction: Transaction::default(), settings })
    }

    /// Returns the server's address.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Ends the input, failing if a transaction is still open.
    pub fn end(&self) -> Outcome {
        match self.transaction.is_open() {
            true => failed("ERR MULTI without EXEC; the transaction was not executed"),
            false => Outcome::Done,
        }
    }

    /// Runs one unit and prints its result.
    ///
    /// # Errors
    /// Fails if the connection or the output fails. Error replies are printed and give [`Outcome::Failed`].
    pub fn run(&mut self, unit: &Unit, out: &mut dyn Write) -> Result<Outcome, ShellError> {
        let started = Instant::now();
        let outcome = match unit {
            Unit::Statement(text) => self.statement(text, out)?,
            Unit::Command(line) => match words(line) {
                Err(problem) => failed(&statement_syntax_error(line).unwrap_or(problem)),
                Ok(words) if is_quit(&words) => Outcome::Quit,
                Ok(words) if is_secondary(&words) => {
                    out.write_all(HELP.as_bytes()).map_err(ShellError::Output)?;
                    Outcome::Done
                }
                Ok(words) => self.command(&words, line, out)?,
            },
            Unit::Dot(line) => return self.dot(line, out),
        };
        if self.settings.timing && outcome != Outcome::Quit {
            writeln!(out, "{}", format_elapsed(started.elapsed())).map_err(ShellError::Output)?;
        }
        out.flush().map_err(ShellError::Output)?;
        Ok(outcome)
    }

    fn statement(&mut self, text: &[u8], out: &mut dyn Write) -> Result<Outcome, ShellError> {
        let reply = self.request(&[b"STATEMENT", b"ROWS", text])?;
        // The server's parse is authoritative. The shell parses too, to interpret the reply and to show the position of
        // a syntax error, which does not fit in a one-line RESP error.
        let parsed =
            parse_script(text, Limits { max_text_len: usize::MAX, max_value_len: usize::MAX, ..Limits::default() });
        if let Reply::Error(error) = &reply {
            return Ok(failed(&with_location(error, parsed)));
        }
        let statements: Vec<Statement> = parsed.unwrap_or_default();
        let mut outcome = Outcome::Done;
        for view in views(&statements, &reply) {
            if let View::Error(error) = &view {
                outcome = failed(error);
            }
            write_view(&view, self.settings.mode, self.width(), now_ms(), out).map_err(ShellError::Output)?;
        }
        Ok(outcome)
    }

    fn command(&mut self, words: &Arguments, line: &[u8], out: &mut dyn Write) -> Result<Outcome, ShellError> {
        let arguments: Vec<&[u8]> = words.iter().map(AsRef::as_ref).collect();
        let reply = self.request(&arguments)?;
        let written = match &reply {
            Reply::Error(error) => return Ok(failed(statement_syntax_error(line).as_ref().unwrap_or(error))),
            reply if self.settings.mode == Mode::Json => writeln!(out, "{}", reply_json(reply)),
            reply => reply_of_command(&arguments, reply, self.settings.in_terminal, out),
        };
        written.map_err(ShellError::Output)?;
        let failure = arguments.first().and_then(|name| transaction::failure(name, &reply));
        Ok(failure.map_or(Outcome::Done, |failure| failed(&failure)))
    }

    fn dot(&mut self, line: &[u8], out: &mut dyn Write) -> Result<Outcome, ShellError> {
        match dot::parse(line) {
            Err(problem) => return Ok(failed(&problem)),
            Ok(DotCommand::Quit) => return Ok(Outcome::Quit),
            Ok(DotCommand::Help) => out.write_all(HELP.as_bytes()).map_err(ShellError::Output)?,
            Ok(DotCommand::Mode(mode)) => self.settings.mode = mode,
            Ok(DotCommand::Timing(timing)) => self.settings.timing = timing,
        }
        Ok(Outcome::Done)
    }

    /// Sends a request, unless it belongs to a transaction that was lost with its connection.
    fn request(&mut self, arguments: &[&[u8]]) -> Result<Reply, ClientError> {
        let name = arguments.first().copied().unwrap_or_default();
        match self.transaction.admit(name) {
            Admission::Send => {}
            Admission::Done => return Ok(Reply::Status("OK".into())),
            Admission::Refused(why) => return Ok(Reply::Error(why.into())),
        }
        let reply = self.send(arguments).inspect_err(|_| self.transaction.on_disconnect(name))?;
        self.transaction.answered(name, &reply);
        if name.eq_ignore_ascii_case(b"RESET") {
            // RESET clears authentication, so reconnect to authenticate again.
            self.client = None;
        }
        Ok(reply)
    }

    /// Sends a request, reconnecting first if necessary.
    fn send(&mut self, arguments: &[&[u8]]) -> Result<Reply, ClientError> {
        let mut client = match self.client.take() {
            Some(client) => client,
            None => Client::connect_as(&self.access, &self.address, Timeouts::default())?,
        };
        let reply = client.request(arguments)?;
        self.client = Some(client);
        Ok(reply)
    }

    /// Returns the terminal's width, if results should be fitted to it.
    fn width(&self) -> Option<usize> {
        if !self.settings.fit_terminal {
            return None;
        }
        let size = rustix::termios::tcgetwinsize(io::stdout()).ok()?;
        // A terminal of unknown width reports 0.
        (size.ws_col > 0).then_some(usize::from(size.ws_col))
    }
}

/// Prints a server or input error on stderr.
fn failed(error: &str) -> Outcome {
    // If stderr is closed, there is nowhere to report that.
    let _ = writeln!(io::stderr(), "{}", sanitize(error));
    Outcome::Failed
}

/// Adds the source line and caret to a server error, if the local parser found the same error.
fn with_location(error: &str, parsed: Result<Vec<Statement>, StatementError>) -> String {
    match parsed {
        Err(place) if error.contains('\n') || !error.contains(&place.message) => error.to_string(),
        Err(place) => {
            let code = error.split(' ').next().filter(|code| code.bytes().all(|byte| byte.is_ascii_uppercase()));
            code.map_or_else(|| place.to_string(), |code| format!("{code} {place}"))
        }
        Ok(_) => error.to_string(),
    }
}

/// Splits a line into arguments by the server's rules for inline commands.
fn words(line: &[u8]) -> Result<Arguments, String> {
    if let Some(problem) = ambiguity(line) {
        return Err(problem.to_string());
    }
    match split_inline(&Bytes::copy_from_slice(line)) {
        Some(words) if words.is_empty() => Err("expected a command".to_string()),
        Some(words) => Ok(words),
        None => Err(ProtocolError::UnbalancedQuotes.to_string()),
    }
}

/// Returns a syntax error if the line looks like a statement with a misspelled or SQL keyword, rather than a command.
fn statement_syntax_error(line: &[u8]) -> Option<String> {
    let first = line.split(|byte| !byte.is_ascii_alphanumeric()).find(|word| !word.is_empty())?;
    // Redis's SELECT takes only one argument.
    let is_query = first.eq_ignore_ascii_case(b"SELECT") && line.split(u8::is_ascii_whitespace).count() > 2;
    if table::lookup(first).is_some() && !is_query {
        return None;
    }
    let error = parse_script(line, Limits::default()).err()?;
    error.hint.is_some().then(|| format!("SYNTAX {error}"))
}

/// Returns whether the input is `HELP` or `?`, which act like `.help`.
fn is_secondary(words: &Arguments) -> bool {
    words.len() == 1 && words.iter().any(|word| word.eq_ignore_ascii_case(b"HELP") || word.as_ref() == b"?")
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
    use skink_server::statement::{Limits, parse_script};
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
        for (line, meant) in [("CRATE 'a'='b'", "CREATE"), ("SELECT * FROM x", "READ"), ("UPDAT 'a' = 'b'", "UPDATE")] {
            let error = statement_syntax_error(line.as_bytes()).unwrap();
            assert!(error.starts_with("SYNTAX ") && error.contains(&format!("did you mean {meant}?")), "{error}");
        }
        for line in ["GET 'a", "SET a", "SELECT 5", "NONSENSE 1", ""] {
            assert_eq!(statement_syntax_error(line.as_bytes()), None, "{line}");
        }
    }

    #[test]
    fn syntax_error_shows_source_line() {
        let text = b"READ user:1;";
        let error = parse_script(text, Limits::default()).unwrap_err();
        let flat = format!("SYNTAX {}", error.to_string().replace('\n', " | "));
        let shown = with_location(&flat, parse_script(text, Limits::default()));
        assert!(shown.starts_with("SYNTAX expected") && shown.contains("\nLINE 1: READ user:1;\n"), "{shown}");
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
