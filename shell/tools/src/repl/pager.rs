//! Shows a result that is taller than the terminal in the user's pager.
//!
//! Output is held back until it exceeds the screen, so short results start no process.

use super::helper::is_input_pending;
use crate::terminal::report;
use rustix::termios::{self, OptionalActions, Termios};
use std::io::{self, ErrorKind, Write};
use std::process::{Child, Command, Stdio};

/// The options of `less`: quit if the text fits, pass colors, and leave the text on the screen.
const LESS_OPTIONS: &str = "FRX";

/// The output of one request. After the user quits the pager, writes are discarded, so that the request still reports
/// its errors, and `flush` fails with `BrokenPipe`, so that a stream can end early.
pub struct Pager<'a> {
    terminal: &'a mut dyn Write,
    state: State,
}

enum State {
    /// The output so far fits a screen of `columns` and `rows`.
    Holding { text: Vec<u8>, columns: usize, rows: usize },
    /// Holds the pager, whose input is closed once it has quit, and the terminal's mode before it started.
    Paging(Child, Option<Termios>),
    /// There is no pager.
    Direct,
}

impl<'a> Pager<'a> {
    /// Starts a result. It goes straight to `terminal` if stdout is not a terminal of known size.
    pub fn new(terminal: &'a mut dyn Write) -> Pager<'a> {
        let state = match termios::tcgetwinsize(io::stdout()) {
            Ok(size) if size.ws_col > 0 && size.ws_row > 0 => {
                State::Holding { text: Vec::new(), columns: size.ws_col.into(), rows: size.ws_row.into() }
            }
            _ => State::Direct,
        };
        Pager { terminal, state }
    }

    /// Ends the result, and waits until the user has quit the pager.
    ///
    /// # Errors
    /// Fails if the terminal cannot be written.
    pub fn finish(self) -> io::Result<()> {
        match self.state {
            State::Holding { text, .. } => self.terminal.write_all(&text)?,
            State::Paging(mut pager, mode) => {
                // These are the codes with which `sh` reports a command that it cannot run.
                if matches!(pager.wait()?.code(), Some(126 | 127)) {
                    report::warn("the pager failed, so the result was not shown; correct PAGER, or type .pager off");
                }
                if let Some(mode) = mode {
                    // A pager that was killed leaves its own mode behind.
                    termios::tcsetattr(io::stdin(), OptionalActions::Now, &mode)?;
                }
            }
            State::Direct => {}
        }
        self.terminal.flush()
    }
}

impl Write for Pager<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.state {
            State::Direct => self.terminal.write_all(bytes)?,
            State::Paging(pager, _) => drop(pager.stdin.take_if(|input| input.write_all(bytes).is_err())),
            State::Holding { text, columns, rows } => {
                text.extend_from_slice(bytes);
                if !fits(text, *columns, *rows) {
                    let (text, mode) = (std::mem::take(text), termios::tcgetattr(io::stdin()).ok());
                    // Input typed during the request is meant for the shell.
                    let pager = if is_input_pending() { None } else { start() };
                    self.state = pager.map_or(State::Direct, |pager| State::Paging(pager, mode));
                    self.write_all(&text)?;
                }
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        match &self.state {
            State::Paging(Child { stdin: None, .. }, _) => Err(ErrorKind::BrokenPipe.into()),
            State::Paging(..) | State::Holding { .. } => Ok(()),
            State::Direct => self.terminal.flush(),
        }
    }
}

/// Returns whether `text` and a prompt after it fit on the screen.
fn fits(text: &[u8], columns: usize, rows: usize) -> bool {
    let height = |line: &str| line.chars().count().div_ceil(columns).max(1);
    String::from_utf8_lossy(text).lines().map(height).sum::<usize>() < rows
}

/// Starts `$PAGER`, or `less`. An empty `PAGER` turns paging off.
fn start() -> Option<Child> {
    let chosen = std::env::var("PAGER").ok();
    let line = chosen.as_deref().unwrap_or("less");
    // Without `sh` in between, a missing program is noticed before any output is lost.
    let needs_shell = line.contains(|character| "|&;<>()$`\\\"'*?~=".contains(character));
    let words: Vec<&str> = if needs_shell { vec!["sh", "-c", line] } else { line.split_whitespace().collect() };
    let (program, arguments) = words.split_first()?;
    let mut command = Command::new(program);
    if std::env::var_os("LESS").is_none() {
        command.env("LESS", LESS_OPTIONS);
    }
    let pager = command.args(arguments).stdin(Stdio::piped()).spawn();
    if let (Err(error), Some(_)) = (&pager, &chosen) {
        report::warn(&format!("cannot start the pager {program}: {error}; correct PAGER, or type .pager off"));
    }
    pager.ok()
}
