//! Runs a script: the text of `-c`, a pipe or a file. It stops at the first error, which names its line.

use super::mistakes::destructive_effect;
use super::session::{Origin, Outcome, Session};
use super::split::{Splitter, Unit};
use super::sql::Request;
use super::{MAX_HELD_LEN, ShellError};
use skink_protocol::files::text::TextReader;
use std::io::{BufReader, ErrorKind, Read, Write};
use std::path::Path;

/// Where input comes from, which determines how an error names its position.
#[derive(Debug, Clone, Copy)]
pub enum Source<'a> {
    /// A single line, whose errors need no position.
    OneLine,
    /// Several lines from the command line.
    Lines,
    /// Standard input.
    Stdin,
    /// A file given to `.read`.
    File(&'a Path),
}

impl Source<'_> {
    /// Returns the position of the unit that starts on `line`, counted from 1.
    pub fn origin(self, line: usize) -> Origin {
        let location = match self {
            Source::OneLine => None,
            Source::Lines | Source::Stdin => Some(format!("line {line}")),
            Source::File(path) => Some(format!("{}, line {line}", path.display())),
        };
        Origin { line, location }
    }

    fn may_be_truncated(self) -> bool {
        matches!(self, Source::Stdin | Source::File(_))
    }

    /// Adds the position to an error, unless it concerns the output.
    fn locate(self, line: usize, error: ShellError) -> ShellError {
        match (self.origin(line).location, error) {
            (None, error) | (_, error @ ShellError::Output(_)) => error,
            (Some(location), error) => ShellError::Script { location, source: Box::new(error) },
        }
    }
}

/// Returns whether `unit` is a write with `WHERE`, but without its `;`. If its end is lost, it changes more keys.
fn is_open_ended(unit: &Unit) -> bool {
    let Unit::Statement(text) = unit else { return false };
    let is_change = || matches!(Request::of(text), Ok(Some(request)) if request.is_open_ended());
    !text.ends_with(b";") && (destructive_effect(unit).is_some() || is_change())
}

/// Runs `text` to its end, to the first error, or to `.quit`.
///
/// # Errors
/// Fails if the input, the connection or the output fails. Other errors are printed and give [`Outcome::Failed`].
pub fn run(
    session: &mut Session,
    text: &mut dyn Read,
    source: Source<'_>,
    out: &mut dyn Write,
) -> Result<Outcome, ShellError> {
    let (mut text, mut splitter) = (TextReader::new(BufReader::new(text)), Splitter::default());
    let mut piece = vec![0; 64 << 10];
    loop {
        let len = match text.read(&mut piece) {
            Ok(len) => len,
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => return Err(source.locate(splitter.line(), ShellError::Input(error))),
        };
        splitter.push(piece.get(..len).unwrap_or_default());
        let is_finished = len == 0;
        while let Some(unit) = if is_finished { splitter.finish() } else { splitter.next_unit() } {
            let line = splitter.line();
            if is_finished && source.may_be_truncated() && is_open_ended(&unit) {
                return Err(source.locate(line, ShellError::Unterminated));
            }
            session.warn_of_job_keys(&unit);
            match session
                .run(&unit, source.origin(line), &mut |_| Ok(true), out)
                .map_err(|error| source.locate(line, error))?
            {
                Outcome::Done => {}
                outcome => return Ok(outcome),
            }
        }
        if is_finished {
            return Ok(Outcome::Done);
        }
        if splitter.held() > MAX_HELD_LEN {
            return Err(source.locate(splitter.line(), ShellError::Endless));
        }
    }
}
