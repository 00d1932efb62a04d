//! `skink shell`: runs statements and Redis commands from a terminal, a pipe or the command line.
//!
//! ```text
//! text (editor, stdin, -c) -> Splitter -> Unit -> Session -> request -> reply -> View -> stdout
//! ```
//!
//! Non-interactive input stops at the first error, because later commands may depend on the one that failed.

mod complete;
mod dot;
mod interactive;
mod render;
mod session;
mod split;
mod transaction;

use crate::cli::ShellArguments;
use crate::client::{Access, AccessArguments, AccessError, ClientError};
use crate::logging;
use crate::report;
use crate::settings::LogLevel;
use render::Mode;
use session::{Outcome, Session, Settings};
use skink_engine::error::Fault;
use skink_server::{RunningServer, ServerConfig, StartError, start};
use split::Splitter;
use std::fs::File;
use std::io::{self, ErrorKind, IsTerminal, Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::ffi::OsStrExt;
use std::process::ExitCode;
use tempfile::NamedTempFile;
use thiserror::Error;

/// Maximum buffered length of an unterminated statement, in bytes. It exceeds the server's request limit.
const MAX_HELD_LEN: usize = 64 << 20;

/// A fatal error of the shell.
#[derive(Debug, Error)]
pub enum ShellError {
    /// The connection to the server failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The password or certificates cannot be loaded.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// The shell's private server failed to start.
    #[error("cannot start the server on {data}")]
    Start {
        /// The data directory.
        data: String,
        /// The cause.
        source: StartError,
    },
    /// This user must not write to the data directory.
    #[error(transparent)]
    Directory(Fault),
    /// The private server's password file cannot be created.
    #[error(
        "cannot create a temporary password file for the shell's private server; set TMPDIR to a writable directory"
    )]
    Password(#[source] io::Error),
    /// The shell's private server failed.
    #[error("the server stopped because of a fault")]
    Fault(#[source] Fault),
    /// The input cannot be read.
    #[error("cannot read the input")]
    Input(#[source] io::Error),
    /// A statement exceeds the buffer limit.
    #[error("a statement is not terminated within {} MiB", MAX_HELD_LEN >> 20)]
    Endless,
    /// The output cannot be written.
    #[error("cannot write the results")]
    Output(#[source] io::Error),
    /// The line editor failed.
    #[error("the line editor failed")]
    Editor(#[source] rustyline::error::ReadlineError),
}

/// Runs the shell.
///
/// # Errors
/// Fails on an I/O error with the server, the terminal, or the input or output.
pub fn run(arguments: &ShellArguments) -> Result<ExitCode, ShellError> {
    let Some(data) = &arguments.data else {
        return run_session(arguments, arguments.connect.clone(), Access::read(&arguments.access)?, "");
    };
    crate::ownership::check_user(data).map_err(ShellError::Directory)?;
    // Every local user can reach the private server's port, so it needs a password.
    let password = password_file().map_err(ShellError::Password)?;
    let password_file = Some(password.path().to_path_buf());
    let access = Access::read(&AccessArguments { password_file: password_file.clone(), tls_ca: None })?;
    let config =
        ServerConfig { password_file, ..ServerConfig::new(data.clone(), SocketAddr::from((Ipv4Addr::LOCALHOST, 0))) };
    // Log only warnings and errors, to keep the session readable.
    logging::subscribe(std::env::var_os("RUST_LOG").is_none().then_some(LogLevel::Warn), io::stderr);
    let server = start(config).map_err(|source| ShellError::Start { data: data.display().to_string(), source })?;
    let outcome = run_session(arguments, server.address().to_string(), access, "a private server on ");
    stop(server)?;
    outcome
}

/// Creates a temporary file with a random password that only this user can read.
fn password_file() -> io::Result<NamedTempFile> {
    let mut random = [0; 16];
    File::open("/dev/urandom")?.read_exact(&mut random)?;
    let mut file = NamedTempFile::with_prefix("skink-shell-")?;
    writeln!(file, "{:032x}", u128::from_le_bytes(random))?;
    Ok(file)
}

fn stop(server: RunningServer) -> Result<(), ShellError> {
    server.stopper().stop();
    server.wait().map_err(ShellError::Fault)
}

fn run_session(
    arguments: &ShellArguments,
    address: String,
    access: Access,
    whose: &str,
) -> Result<ExitCode, ShellError> {
    let mut out = io::stdout();
    let in_terminal = out.is_terminal();
    let interactive = arguments.text.is_none() && io::stdin().is_terminal();
    let settings = Settings {
        mode: Mode::Table,
        timing: interactive,
        in_terminal,
        fit_terminal: in_terminal && arguments.text.is_none(),
    };
    let mut session = Session::open(address, access, settings)?;
    let outcome = match &arguments.text {
        Some(text) => run_text(&mut session, &mut text.as_bytes(), &mut out),
        None if interactive => interactive::run(&mut session, whose, &mut out),
        None => run_text(&mut session, &mut io::stdin().lock(), &mut out),
    };
    match outcome {
        // The reader closed the pipe, and the remaining input was not executed. Exit as if killed by SIGPIPE.
        Err(ShellError::Output(error)) if error.kind() == ErrorKind::BrokenPipe => Ok(ExitCode::from(128 + 13)),
        outcome => outcome,
    }
}

/// Runs `text` to its end or to the first error.
fn run_text(session: &mut Session, text: &mut dyn Read, out: &mut dyn Write) -> Result<ExitCode, ShellError> {
    let mut splitter = Splitter::default();
    let mut piece = vec![0; 64 << 10];
    loop {
        let len = match text.read(&mut piece) {
            Ok(len) => len,
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => return Err(ShellError::Input(error)),
        };
        splitter.push(piece.get(..len).unwrap_or_default());
        let mut next = splitter.next_unit();
        if len == 0 && next.is_none() {
            next = splitter.finish();
        }
        while let Some(unit) = next {
            match session.run(&unit, out) {
                Ok(Outcome::Done) => {}
                Ok(Outcome::Failed) => return Ok(ExitCode::FAILURE),
                Ok(Outcome::Quit) => return Ok(end(session)),
                Err(error) => return Err(error),
            }
            next = splitter.next_unit();
        }
        if len == 0 {
            return Ok(end(session));
        }
        if splitter.held() > MAX_HELD_LEN {
            return Err(ShellError::Endless);
        }
    }
}

fn end(session: &Session) -> ExitCode {
    if session.end() == Outcome::Failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Prints a connection error in an interactive session. The next request reconnects.
fn print_error(error: &ClientError) {
    report::print(error);
}
