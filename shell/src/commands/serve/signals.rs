//! Signal handling for `skink serve`.
//!
//! | signal | during start-up | afterwards |
//! | --- | --- | --- |
//! | SIGINT, SIGTERM | exit immediately: nothing was accepted yet | graceful shutdown; a second one exits immediately |
//! | SIGHUP | reload as soon as the server has started | reload users and certificates |
//!
//! The signal-hook crate delivers signals to a thread, so the handling code need not be async-signal-safe. The ctrlc
//! crate cannot tell signals apart, and Tokio would need a runtime just for this.

use super::systemd;
use crate::process::logging::LogQueue;
use nix::sys::signal::{SigSet, Signal};
use parking_lot::Mutex;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use skink_server::{Reloader, RunningServer, Stopper};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How long an immediate exit waits for the log.
const EXIT_TIMEOUT: Duration = Duration::from_millis(250);

/// Keeps SIGHUP from ending the process, and queues it for a [`SignalHandler`]. Call it before any thread is started.
///
/// # Errors
/// The handler cannot be installed.
pub fn catch_hangup() -> io::Result<Signals> {
    let signals = Signals::new([SIGHUP])?;
    SigSet::from(Signal::SIGHUP).thread_unblock()?;
    Ok(signals)
}

/// Blocks SIGHUP before an `exec`, which resets handlers but keeps the mask, until the new image calls
/// [`catch_hangup`].
///
/// # Errors
/// The signal mask cannot be changed.
pub fn defer_hangup() -> io::Result<()> {
    Ok(SigSet::from(Signal::SIGHUP).thread_block()?)
}

enum Phase {
    Starting { is_reload_pending: bool },
    Running(Stopper, Reloader),
    Stopping,
}

/// Acts on signals, in a thread of its own.
pub struct SignalHandler {
    phase: Arc<Mutex<Phase>>,
}

impl SignalHandler {
    /// Starts the thread.
    ///
    /// # Errors
    /// A handler cannot be installed, or the thread cannot be started.
    pub fn start(mut signals: Signals, log: Arc<LogQueue>) -> io::Result<SignalHandler> {
        signals.add_signal(SIGINT)?;
        signals.add_signal(SIGTERM)?;
        let phase = Arc::new(Mutex::new(Phase::Starting { is_reload_pending: false }));
        let shared = Arc::clone(&phase);
        std::thread::Builder::new().name("signals".to_string()).spawn(move || {
            for signal in signals.forever() {
                match signal {
                    SIGHUP => reload(&mut shared.lock()),
                    _ => stop(&mut shared.lock(), signal, &log),
                }
            }
        })?;
        Ok(SignalHandler { phase })
    }

    /// Registers the running server as the target of later signals, and performs any pending reload.
    pub fn on_started(&self, server: &RunningServer) {
        let mut phase = self.phase.lock();
        if matches!(*phase, Phase::Starting { is_reload_pending: true }) {
            server.reloader().reload();
        }
        *phase = Phase::Running(server.stopper(), server.reloader());
    }

    /// Returns whether a signal has asked the server to stop.
    pub fn is_stopping(&self) -> bool {
        matches!(*self.phase.lock(), Phase::Stopping)
    }
}

fn reload(phase: &mut Phase) {
    match phase {
        Phase::Starting { is_reload_pending } => {
            tracing::info!("SIGHUP: users and certificates will be reloaded when start-up completes");
            *is_reload_pending = true;
        }
        Phase::Running(_, reloader) => {
            tracing::info!("SIGHUP: reloading users and certificates");
            reloader.reload();
        }
        Phase::Stopping => tracing::info!("SIGHUP: ignored, because the server is stopping"),
    }
}

fn stop(phase: &mut Phase, signal: i32, log: &LogQueue) {
    let code = match std::mem::replace(phase, Phase::Stopping) {
        Phase::Running(stopper, _) => {
            tracing::info!(signal, "stopping; a second signal exits at once");
            systemd::stopping();
            return stopper.stop();
        }
        // Start-up may wait indefinitely for other replicas.
        Phase::Starting { .. } => {
            tracing::info!(signal, "stopping during start-up");
            0
        }
        Phase::Stopping => {
            tracing::warn!(signal, "a second signal: exiting at once");
            128 + signal
        }
    };
    log.flush(EXIT_TIMEOUT);
    std::process::exit(code);
}
