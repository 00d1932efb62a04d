//! The interactive shell: reads entries from a line editor and runs them.
//!
//! An entry is one line or one bracketed paste, plus the lines that complete its last statement or comment. Nothing in
//! it runs before it is complete, and it stops at its first error.

use super::ShellError;
use super::block::Block;
use super::helper::LineHelper;
use super::input_history::HistoryFile;
use super::interrupt::Interrupt;
use super::mistakes;
use super::pager::Pager;
use super::script::Source;
use super::session::{Origin, Outcome, Session};
use super::split::{Pending, Splitter, Unit};
use super::sql::Confirm;
use crate::client::Connector;
use crate::terminal::report;
use rustix::termios::{self, InputModes, LocalModes, OptionalActions, QueueSelector, Termios};
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{CompletionType, Config, Editor};
use skink_commands::key::Space;
use std::io::{self, ErrorKind, Write};

const MAX_HISTORY: usize = 10_000;

/// Values of `TERM` for which rustyline leaves editing and echo to the terminal driver.
const PLAIN_TERMINALS: [&str; 3] = ["dumb", "cons25", "emacs"];

type LineEditor = Editor<LineHelper, FileHistory>;

/// Reads and runs input until the user quits. `whose` precedes the server's address in the greeting.
///
/// # Errors
/// Fails on a terminal I/O error.
pub fn run(
    session: &mut Session,
    whose: &str,
    keeps_history: bool,
    out: &mut dyn Write,
) -> Result<Outcome, ShellError> {
    let mode = TypeAheadMode::enter();
    let interrupt = Interrupt::install()?;
    session.connection().cancel_on(interrupt.clone());
    let version = env!("CARGO_PKG_VERSION");
    let shard = session.connection().shard().map_or(String::new(), |name| format!("shard {name} at "));
    writeln!(
        out,
        "skink {version}, connected to {whose}{shard}{}; type .help for help",
        session.connection().address()
    )
    .map_err(ShellError::Output)?;
    let mut history = FileHistory::with_config(&config()?);
    let file = if keeps_history { HistoryFile::load(&mut history) } else { HistoryFile::default() };
    let server = session.connection().server();
    let mut terminal = Terminal { editor: editor(history)?, file, unread: None, server, can_page: mode.is_some() };
    loop {
        terminal.server = session.connection().server();
        let entry = match terminal.read_entry(session)? {
            Input::Text(entry) => entry,
            Input::Interrupted => {
                if std::mem::take(session.block()).is_open() {
                    report::warn("the transaction was discarded");
                }
                continue;
            }
            Input::End => return Ok(Outcome::Done),
            Input::Unfinished => {
                report::warn("the input ended inside a statement or comment, which was not run");
                return Ok(Outcome::Failed);
            }
        };
        if mode.is_none() {
            // On a plain terminal, Ctrl-C at the prompt is a signal too. It does not concern the entry typed after it.
            interrupt.take();
        }
        if terminal.run_entry(session, &entry, out)? == Outcome::Quit {
            return Ok(Outcome::Quit);
        }
        if interrupt.take() {
            // Input typed ahead may depend on the cancelled request, and the part that the editor has buffered may end
            // in the middle of a line. Both are discarded.
            let _ = termios::tcflush(io::stdin(), QueueSelector::IFlush);
            terminal.editor = editor(std::mem::take(terminal.editor.history_mut()))?;
        }
    }
}

fn config() -> Result<Config, ShellError> {
    let config = Config::builder().max_history_size(MAX_HISTORY).map_err(ShellError::Editor)?;
    Ok(config.completion_type(CompletionType::List).build())
}

fn editor(history: FileHistory) -> Result<LineEditor, ShellError> {
    Editor::with_history(config()?, history).map_err(ShellError::Editor)
}

/// The result of reading from the terminal.
enum Input {
    Text(String),
    /// Ctrl-C, which discards the entry.
    Interrupted,
    /// Ctrl-D.
    End,
    /// Ctrl-D in the middle of an entry.
    Unfinished,
}

/// The line editor and its history.
struct Terminal {
    editor: LineEditor,
    file: HistoryFile,
    /// A line that arrived in place of an answer, and is the next one to run.
    unread: Option<String>,
    /// Where keys are looked up for completion.
    server: (Connector, String),
    /// Whether the terminal can run a full-screen program.
    can_page: bool,
}

impl Terminal {
    /// Reads a line that follows the lines `earlier` of its entry.
    fn read_line(&mut self, prompt: &str, earlier: &str) -> Result<Input, ShellError> {
        if let Some(line) = self.unread.take() {
            return Ok(Input::Text(line));
        }
        self.editor.set_helper(Some(LineHelper::new(earlier, self.server.clone())));
        match self.editor.readline(prompt) {
            Ok(shown) => {
                let line = self.editor.helper().into_iter().fold(shown.clone(), |line, it| it.entered(line));
                if line != shown {
                    let line = crate::terminal::sanitize::sanitize(&line.replace('\t', " "));
                    let _ = writeln!(io::stderr(), "note: a pasted tab is not completed; the line is: {line}");
                }
                Ok(Input::Text(line))
            }
            Err(ReadlineError::Interrupted) => Ok(Input::Interrupted),
            Err(ReadlineError::Eof) => Ok(Input::End),
            Err(error) => {
                // The rest of a paste must not reach the program that reads the terminal next.
                let _ = termios::tcflush(io::stdin(), QueueSelector::IFlush);
                Err(ShellError::Editor(error))
            }
        }
    }

    fn read_entry(&mut self, session: &mut Session) -> Result<Input, ShellError> {
        let (mut entry, mut splitter) = (String::new(), Splitter::default());
        let is_in_multi = session.connection().is_in_transaction();
        let state = match session.block() {
            Block::Closed if is_in_multi => "multi",
            Block::Closed => "skink",
            Block::Open { .. } | Block::Failed => "begin",
        };
        let point = session.connection().past().map(|past| format!("@{}", past.row.point));
        let state = format!("{state}{}", point.unwrap_or_default());
        let mut prompt: &str = &match session.connection().database() {
            Some(Space::DEFAULT) => format!("{state}> "),
            Some(database) => format!("{state}[{database}]> "),
            None => format!("{state}[?]> "),
        };
        loop {
            let line = match self.read_line(prompt, &entry)? {
                Input::Text(line) => line + "\n",
                Input::End if !entry.is_empty() => return Ok(Input::Unfinished),
                other => return Ok(other),
            };
            entry.push_str(&line);
            splitter.push(line.as_bytes());
            while splitter.next_unit().is_some() {}
            prompt = match splitter.pending() {
                None => break,
                // No statement is valid here, and waiting for its `;` would swallow `EXEC`.
                Some(Pending::Statement) if is_in_multi => break,
                Some(Pending::Statement | Pending::Command) => "  ...> ",
                Some(Pending::Quote) => "quote> ",
                Some(Pending::Comment) => "   /*> ",
            };
        }
        self.file.add(self.editor.history_mut(), &entry);
        Ok(Input::Text(entry))
    }

    /// Runs each unit (statement, Redis command or dot command) of an entry. It asks before a destructive one.
    fn run_entry(&mut self, session: &mut Session, entry: &str, out: &mut dyn Write) -> Result<Outcome, ShellError> {
        let mut splitter = Splitter::default();
        splitter.push(entry.as_bytes());
        let mut units = std::iter::from_fn(|| splitter.finish().map(|unit| (unit, splitter.line()))).peekable();
        while let Some((unit, line)) = units.next() {
            let origin = Source::OneLine.origin(line);
            // A pager would hold up the rest of the entry, or of a `.read` or `.watch`.
            let is_paged = self.can_page && session.uses_pager() && units.peek().is_none();
            let place = match (session.connection().shard(), &unit) {
                (None, _) => String::new(),
                (Some(_), Unit::Statement(_)) => ", on all shards".into(),
                (Some(name), _) => format!(", on shard {name} only"),
            };
            let effect = mistakes::destructive_effect(&unit).map(|effect| format!("{effect}{place}"));
            session.warn_of_job_keys(&unit);
            let is_confirmed = effect.map_or(Ok(true), |effect| self.confirm(&effect))?;
            let confirm = &mut |effect: &str| self.confirm(effect);
            let outcome = match is_confirmed {
                true if is_paged && !matches!(unit, Unit::Dot(_)) => run_paged(session, &unit, origin, confirm, out),
                true => session.run(&unit, origin, confirm, out),
                false => session.refuse("not confirmed, so the command was not run", origin),
            };
            match outcome {
                Ok(Outcome::Done) => {
                    if session.block().is_open() && matches!(unit, Unit::Statement(_)) && units.peek().is_none() {
                        writeln!(out, "QUEUED").and_then(|()| out.flush()).map_err(ShellError::Output)?;
                    }
                    continue;
                }
                Ok(Outcome::Failed) => {}
                Ok(Outcome::Quit) => return Ok(Outcome::Quit),
                Err(error @ ShellError::Output(_)) if !session.has_output_file() => return Err(error),
                // The next request reconnects.
                Err(error) => report::print(&error),
            }
            // The rest of the entry may depend on the unit that failed.
            if let Some((_, line)) = units.peek() {
                report::warn(&format!("the rest of the input, from line {line}, was not run"));
            }
            session.block().fail();
            for (unit, _) in units {
                if let Unit::Statement(text) = unit {
                    session.block().skip(&text);
                }
            }
            return Ok(Outcome::Failed);
        }
        Ok(Outcome::Done)
    }

    /// Asks whether something may run that has this effect.
    fn confirm(&mut self, effect: &str) -> Result<bool, ShellError> {
        let Input::Text(answer) = self.read_line(&format!("This {effect}. Continue? [y/N] "), "")? else {
            return Ok(false);
        };
        match answer.trim().to_ascii_lowercase().as_str() {
            "y" | "yes" => return Ok(true),
            "" | "n" | "no" => {}
            _ => self.unread = Some(answer),
        }
        Ok(false)
    }
}

fn run_paged(
    session: &mut Session,
    unit: &Unit,
    origin: Origin,
    confirm: Confirm<'_>,
    out: &mut dyn Write,
) -> Result<Outcome, ShellError> {
    let mut pager = Pager::new(out);
    let outcome = session.run(unit, origin, confirm, &mut pager);
    pager.finish().map_err(ShellError::Output)?;
    match outcome {
        // The user quit the pager before the end of the result.
        Err(ShellError::Output(error)) if error.kind() == ErrorKind::BrokenPipe => Ok(Outcome::Done),
        outcome => outcome,
    }
}

/// Keeps the terminal driver from editing input that arrives while a request runs, until it is dropped. In canonical
/// mode the driver would truncate lines at 4,095 bytes, and echo input that the editor shows again later.
struct TypeAheadMode {
    original: Termios,
}

impl TypeAheadMode {
    fn enter() -> Option<TypeAheadMode> {
        let name = std::env::var("TERM").unwrap_or_default();
        if PLAIN_TERMINALS.iter().any(|plain| name.eq_ignore_ascii_case(plain)) {
            return None;
        }
        let original = termios::tcgetattr(io::stdin()).ok()?;
        let mut mode = original.clone();
        mode.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
        mode.input_modes -= InputModes::ICRNL;
        termios::tcsetattr(io::stdin(), OptionalActions::Now, &mode).ok()?;
        Some(TypeAheadMode { original })
    }
}

impl Drop for TypeAheadMode {
    fn drop(&mut self) {
        // This fails only if the terminal is gone.
        let _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, &self.original);
    }
}
