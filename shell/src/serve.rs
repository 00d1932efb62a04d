//! `skink serve`: a server on a data directory, until a signal stops it.
//!
//! ```text
//! settings -> start -> ready (a line on stdout) -> SIGINT or SIGTERM: a clean stop -> exit 0
//!                                               -> a second signal: exit at once, 128 + its number
//!                                               -> a fault: exit 3, or a new start in the same process
//! ```
//!
//! Signals are taken by the signal-hook crate: it hands them to a thread as values, so that what is done about them
//! is ordinary code, which a handler's can't be; ctrlc can't tell the signals apart, and tokio's needs a
//! runtime here for nothing else.

use crate::cli::ServeArguments;
use crate::report;
use crate::settings::{Checked, LogLevel};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use skink_engine::error::Fault;
use skink_server::{StartError, Stopper, start};
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::sync::{Arc, Mutex, PoisonError};
use thiserror::Error;
use tracing_subscriber::EnvFilter;

/// The settings are wrong; clap ends with the same where it finds that.
const EXIT_USAGE: u8 = 2;
/// The server stopped because it could not go on.
const EXIT_FAULT: u8 = 3;

/// Why there is no server.
#[derive(Debug, Error)]
pub enum ServeError {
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

/// Runs a server until it is stopped.
///
/// # Errors
/// It does not start. That the settings are wrong, or that it stopped because of a fault, is an exit code, reported here.
pub fn run(arguments: ServeArguments) -> Result<ExitCode, ServeError> {
    skink_server::reserve_descriptors();
    let Checked { config, log, warnings } = match arguments.settings.checked(arguments.config.as_deref()) {
        Ok(checked) => checked,
        Err(error) => {
            report::print(&error);
            return Ok(ExitCode::from(EXIT_USAGE));
        }
    };
    log_to_stderr(log);
    if arguments.end_with_stdin {
        std::thread::Builder::new().name("stdin".into()).spawn(end_with_stdin).map_err(ServeError::Thread)?;
    }
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    // Before the start, which can take its time: a signal during it ends it.
    let stop = StopOnSignal::install().map_err(ServeError::Signals)?;
    let data = config.data.display().to_string();
    let server = start(config).map_err(|source| ServeError::Start { data: data.clone(), source })?;
    stop.is_started(server.stopper());
    let (version, address) = (env!("CARGO_PKG_VERSION"), server.address());
    // Whoever closed stdout does not want to know.
    let _ = writeln!(io::stdout(), "skink {version} ready on {address} (data {data})");
    match server.wait() {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(Fault::StartAgain(_)) if stop.is_asked() => Ok(ExitCode::SUCCESS),
        Err(Fault::StartAgain(_)) => Err(ServeError::Again(start_again())),
        Err(fault) => {
            report::print(&fault);
            Ok(ExitCode::from(EXIT_FAULT))
        }
    }
}

/// Ends the process when nobody has the other end of stdin any more, as after `kill -9` of whoever started it.
fn end_with_stdin() {
    // What an error says is the same: there is no other end.
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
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

/// Logs in compact lines on stderr: as asked for, else by `RUST_LOG`, else at the level `info`.
pub fn log_to_stderr(level: Option<LogLevel>) {
    let filter = match level {
        Some(level) => EnvFilter::new(level.directive()),
        None => EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info")),
    };
    let in_terminal = io::IsTerminal::is_terminal(&io::stderr());
    // It fails only where there is a subscriber already, which then goes on.
    let _ = tracing_subscriber::fmt()
        .compact()
        .with_ansi(in_terminal)
        .with_writer(io::stderr)
        // It would tell on stderr that stderr is full or gone, and panic.
        .log_internal_errors(false)
        .with_env_filter(filter)
        .try_init();
}

/// Asks the server to stop at the first signal, and ends the process at the second.
struct StopOnSignal {
    state: Arc<Mutex<StopState>>,
}

#[derive(Default)]
struct StopState {
    /// How to stop the server, once it has started.
    stopper: Option<Stopper>,
    /// Whether a signal has come.
    asked: bool,
}

impl StopOnSignal {
    fn install() -> io::Result<StopOnSignal> {
        let mut signals = Signals::new([SIGINT, SIGTERM])?;
        let state = Arc::new(Mutex::new(StopState::default()));
        let shared = Arc::clone(&state);
        std::thread::Builder::new().name("signals".to_string()).spawn(move || {
            for signal in signals.forever() {
                let mut state = shared.lock().unwrap_or_else(PoisonError::into_inner);
                if state.asked {
                    tracing::warn!(signal, "a second signal: exiting at once");
                    std::process::exit(128 + signal);
                }
                tracing::info!(signal, "stopping; a second signal exits at once");
                state.asked = true;
                match &state.stopper {
                    Some(stopper) => stopper.stop(),
                    // It may wait for other replicas for as long as they don't come. Nothing was accepted yet.
                    None => std::process::exit(0),
                }
            }
        })?;
        Ok(StopOnSignal { state })
    }

    /// Whether a signal has come.
    fn is_asked(&self) -> bool {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).asked
    }

    /// From now on there is something to stop.
    fn is_started(&self, stopper: Stopper) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).stopper = Some(stopper);
    }
}
