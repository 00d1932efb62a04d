//! `skink serve`: a server on a data directory, until a signal stops it.
//!
//! ```text
//! settings -> start -> ready (a line on stdout) -> SIGINT or SIGTERM: a clean stop -> exit 0
//!                                               -> a second signal: exit at once, 128 + its number
//!                                               -> a fault: exit 3, or a new start in the same process
//! ```
//!
//! No thread of the server writes to stdout or stderr itself ([`crate::logging`]), so every way out of the process flushes the log first.

use crate::cli::ServeArguments;
use crate::logging::{self, FLUSH_TIMEOUT, LogQueue};
use crate::report;
use crate::settings::Checked;
use crate::signals::{self, SignalHandler};
use signal_hook::iterator::Signals;
use skink_engine::error::Fault;
use skink_server::{ServerConfig, StartError, start};
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use thiserror::Error;

/// The settings are wrong; clap ends with the same where it finds that.
const EXIT_USAGE: u8 = 2;
/// The server stopped because it could not go on.
const EXIT_FAULT: u8 = 3;

/// Why there is no server.
#[derive(Debug, Error)]
enum ServeError {
    /// The system does not let signals be taken.
    #[error("can't take signals")]
    Signals(#[source] io::Error),
    /// The system gives it no thread.
    #[error("can't start a thread")]
    Thread(#[source] io::Error),
    /// The system does not let the process begin anew.
    #[error("can't start again")]
    Again(#[source] io::Error),
    /// The server does not start.
    #[error("the server does not start on {data}")]
    Start {
        /// The data directory.
        data: String,
        /// Why.
        source: StartError,
    },
}

/// Runs a server until it is stopped, and reports why it did not start or could not go on.
pub fn run(arguments: ServeArguments) -> ExitCode {
    let signals = signals::catch_hangup().map_err(ServeError::Signals);
    skink_server::reserve_descriptors();
    let log = match LogQueue::start(io::stderr()) {
        Ok(log) => log,
        Err(error) => return report::conclude(Err(ServeError::Thread(error))),
    };
    logging::capture_panics(&log);
    let code = signals.and_then(|signals| serve(arguments, signals, &log)).unwrap_or_else(|error| {
        log.push_final(report::error_text(&error));
        ExitCode::FAILURE
    });
    log.flush(FLUSH_TIMEOUT);
    code
}

fn serve(arguments: ServeArguments, signals: Signals, log: &Arc<LogQueue>) -> Result<ExitCode, ServeError> {
    let Checked { config, log: level, warnings } = match arguments.settings.checked(arguments.config.as_deref()) {
        Ok(checked) => checked,
        Err(error) => {
            log.push_final(report::error_text(&error));
            return Ok(ExitCode::from(EXIT_USAGE));
        }
    };
    logging::subscribe(level, Arc::clone(log));
    if arguments.end_with_stdin {
        let log = Arc::clone(log);
        let builder = std::thread::Builder::new().name("stdin".into());
        builder.spawn(move || end_with_stdin(&log)).map_err(ServeError::Thread)?;
    }
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    // Before the start, which can take its time: a signal during it ends it.
    let handler = SignalHandler::start(signals, Arc::clone(log)).map_err(ServeError::Signals)?;
    let data = config.data.display().to_string();
    let config = ServerConfig { log_lines_dropped: log.dropped(), ..config };
    let server = start(config).map_err(|source| ServeError::Start { data: data.clone(), source })?;
    handler.on_started(&server);
    // A script that has seen the ready line can rely on the start-up messages being in the log.
    log.flush(FLUSH_TIMEOUT);
    let (version, address) = (env!("CARGO_PKG_VERSION"), server.address());
    logging::print_line(format!("skink {version} ready on {address} (data {data})"));
    match server.wait() {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(Fault::StartAgain(_)) if handler.is_stopping() => Ok(ExitCode::SUCCESS),
        Err(Fault::StartAgain(_)) => {
            log.flush(FLUSH_TIMEOUT);
            signals::defer_hangup().map_err(ServeError::Signals)?;
            Err(ServeError::Again(start_again()))
        }
        Err(fault) => {
            log.push_final(report::error_text(&fault));
            Ok(ExitCode::from(EXIT_FAULT))
        }
    }
}

/// Ends the process when nobody has the other end of stdin any more, as after `kill -9` of whoever started it.
fn end_with_stdin(log: &LogQueue) {
    // What an error says is the same: there is no other end.
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
    log.flush(FLUSH_TIMEOUT);
    std::process::exit(0);
}

/// Begins anew with the same arguments, as if whoever watches over the process had started it again: nothing of it is left
/// that the next one would have to wait for. It returns if that fails.
fn start_again() -> io::Error {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_else(|| "skink".into());
    // A release may have taken the program's place meanwhile: that one is for whoever installed it to start.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let program = program.unwrap_or_else(|| "/proc/self/exe".into());
    Command::new(program).arg0(name).args(arguments).exec()
}
