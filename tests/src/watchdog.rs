//! Fails a hung test with a message instead of letting it run forever.

use crate::binary::skink;
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The running child processes of this test binary.
static CHILDREN: Mutex<Vec<Pid>> = Mutex::new(Vec::new());

/// Registers a process to be killed if the watchdog fires.
pub fn adopt(child: Pid) {
    CHILDREN.lock().unwrap_or_else(PoisonError::into_inner).push(child);
}

/// Unregisters a process that has been reaped.
pub fn forget(child: Pid) {
    CHILDREN.lock().unwrap_or_else(PoisonError::into_inner).retain(|other| *other != child);
}

/// Concurrent tests share one limit, and together open more than the 1,024 files that a login shell usually allows.
fn raise_open_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // If this is not permitted, the current limit may still be enough.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

/// Kills the test process and its servers unless it is dropped before its timeout.
#[must_use]
pub struct Watchdog {
    _disarm: Sender<()>,
}

impl Watchdog {
    /// Arms a watchdog for `test`. Choose many times the expected duration on a busy machine. The timer starts after
    /// the server binary is built, which can take longer than the timeout.
    pub fn minutes(minutes: u64, test: &'static str) -> Watchdog {
        skink();
        raise_open_file_limit();
        let (disarm, disarmed) = channel();
        std::thread::spawn(move || {
            if disarmed.recv_timeout(Duration::from_secs(60 * minutes)) == Err(RecvTimeoutError::Timeout) {
                eprintln!("{test} timed out after {minutes} minutes");
                for child in CHILDREN.lock().unwrap_or_else(PoisonError::into_inner).iter() {
                    let _ = kill_process(*child, Signal::KILL);
                }
                std::process::exit(101);
            }
        });
        Watchdog { _disarm: disarm }
    }
}
