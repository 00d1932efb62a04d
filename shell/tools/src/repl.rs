//! `skink shell`: runs statements, SQL queries and Redis commands from a terminal, a pipe or the command line.
//!
//! ```text
//! text (editor, stdin, -c, .read) -> Splitter -> Unit -> Session -> request -> reply -> View -> stdout
//! ```
//!
//! Non-interactive input stops at the first error, because later commands may depend on the one that failed.

mod block;
mod complete;
mod connection;
mod cursor;
mod dot;
mod help;
mod helper;
mod hot;
mod input_history;
mod interactive;
mod interrupt;
mod job_keys;
mod keys;
mod mistakes;
mod output;
mod pager;
mod queues;
mod redirect;
mod render;
mod scope;
mod script;
mod selection;
mod session;
mod shards;
mod split;
mod sql;
mod survey;
mod syntax;
mod transaction;

use crate::arguments::ShellArguments;
use crate::client::{AccessError, ClientError, Connector};
use connection::Connection;
use render::Mode;
use script::Source;
use session::{Outcome, Session, Settings};
use std::io::{self, ErrorKind, IsTerminal};
use std::os::unix::ffi::OsStrExt;
use std::process::ExitCode;
use thiserror::Error;

/// Maximum buffered length of an unterminated statement, in bytes. It exceeds the server's request limit.
const MAX_HELD_LEN: usize = 64 << 20;

/// A fatal error of the shell.
#[derive(Debug, Error)]
pub enum ShellError {
    /// The connection to the server failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The shard that has the keys of a request cannot be reached.
    #[error("the request was not run, because it was redirected to a server that is unavailable")]
    OtherShard(#[source] ClientError),
    /// The password or certificates cannot be loaded.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// The input cannot be read.
    #[error("cannot read the input")]
    Input(#[source] io::Error),
    /// The user pressed Ctrl-C during a request.
    #[error("cancelled; a request that was already sent may still take effect")]
    Cancelled,
    /// The server answered a request of a cursor with an error.
    #[error("{0}")]
    Refused(String),
    /// A query failed.
    #[error(transparent)]
    Query(#[from] sql::QueryError),
    /// A streamed result ended early.
    #[error("the result is incomplete: it stopped after {rows} rows")]
    Incomplete {
        /// The number of rows printed.
        rows: usize,
        /// The cause.
        source: Box<ShellError>,
    },
    /// The handler or thread that lets Ctrl-C cancel a request cannot be set up.
    #[error("cannot watch for Ctrl-C")]
    Interrupt(#[source] io::Error),
    /// One of the other errors stopped a script.
    #[error("stopped at {location}")]
    Script {
        /// The line, and the file if there is one.
        location: String,
        /// The cause.
        source: Box<ShellError>,
    },
    /// A statement exceeds the buffer limit.
    #[error("a statement is not terminated within {} MiB", MAX_HELD_LEN >> 20)]
    Endless,
    /// A script ends inside a statement that changes the keys that meet its conditions.
    #[error("the input ends in an UPDATE or DELETE WHERE without ;, so it may be truncated; the statement was not run")]
    Unterminated,
    /// The output cannot be written.
    #[error("cannot write the results")]
    Output(#[source] io::Error),
    /// The line editor failed.
    #[error("the line editor failed")]
    Editor(#[source] rustyline::error::ReadlineError),
}

/// Runs the shell on a server. `whose` precedes its address in the greeting.
///
/// # Errors
/// Fails on an I/O error with the server, the terminal, or the input or output.
pub fn run(arguments: &ShellArguments, connector: Connector, whose: &str) -> Result<ExitCode, ShellError> {
    let mut out = io::stdout();
    let in_terminal = out.is_terminal();
    let interactive = arguments.text.is_none() && io::stdin().is_terminal();
    let settings = Settings {
        mode: Mode::Table,
        timing: interactive,
        pager: true,
        in_terminal,
        fit_terminal: in_terminal && arguments.text.is_none(),
    };
    let mut session = Session::new(Connection::open(connector)?, settings);
    let outcome = match &arguments.text {
        Some(text) => {
            let mut text = text.as_bytes();
            let source = if text.trim_ascii_end().contains(&b'\n') { Source::Lines } else { Source::OneLine };
            script::run(&mut session, &mut text, source, &mut out)
        }
        None if interactive => interactive::run(&mut session, whose, !arguments.no_history, &mut out),
        None => script::run(&mut session, &mut io::stdin().lock(), Source::Stdin, &mut out),
    };
    match outcome {
        Ok(outcome) if outcome == Outcome::Failed || session.end() == Outcome::Failed => Ok(ExitCode::FAILURE),
        Ok(_) => Ok(ExitCode::SUCCESS),
        // The reader closed the pipe, and the remaining input was not executed. Exit as if killed by SIGPIPE.
        Err(ShellError::Output(error)) if error.kind() == ErrorKind::BrokenPipe => Ok(ExitCode::from(128 + 13)),
        Err(error) => Err(error),
    }
}
