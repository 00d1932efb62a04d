//! The thread that runs script rounds, and its replacement.
//!
//! Some operations of an interpreter cannot be interrupted. The node ends the round at its deadline anyway, and the
//! next round gets a new thread. A stuck thread keeps nothing of the replica alive, and exits if its call ever returns.

use super::Replica;
use crate::batch::Refusal;
use crate::batch::round::{Ending, Round};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

/// Scripts are refused while this many threads are stuck, because each occupies a core.
const MAX_STUCK: usize = 2;

/// Runs rounds on the thread that has created it.
pub type Interpreter = Box<dyn FnMut(&mut Round)>;

/// What a script thread needs.
struct Setup {
    create: Box<dyn Fn() -> Interpreter + Send + Sync>,
    stack_size: usize,
    /// Makes the replica collect a round's results. It must not keep the replica alive.
    on_round_end: Box<dyn Fn() + Send + Sync>,
}

/// Exists while a thread is busy with a round.
struct Busy {
    is_cancelled: Arc<AtomicBool>,
    /// When the cancellation was first noticed. The deadline does not tell, because pauses postpone it.
    overdue_since: OnceLock<Instant>,
}

impl Busy {
    fn is_stuck(&self, limit: Duration) -> bool {
        self.is_cancelled.load(Ordering::SeqCst) && self.overdue_since.get_or_init(Instant::now).elapsed() > limit
    }
}

type Assignment = (Box<Round>, Arc<Busy>);

#[derive(Default)]
pub(super) struct ScriptThreads {
    setup: OnceLock<Arc<Setup>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The thread for the next round. It exits when this is dropped.
    current: Option<Sender<Assignment>>,
    /// The rounds that may still occupy a thread. The last is that of `current`.
    rounds: Vec<Weak<Busy>>,
}

impl ScriptThreads {
    fn set_up(&self, setup: Setup) {
        assert!(self.setup.set(Arc::new(setup)).is_ok(), "a replica has one interpreter");
    }

    /// Passes a round to a free thread. Until there is an interpreter, its calls are left for a later round.
    pub(super) fn run(&self, mut round: Box<Round>) {
        let Some(setup) = self.setup.get() else { return };
        let mut state = self.state.lock();
        let is_free = state.rounds.last().is_none_or(|round| round.strong_count() == 0);
        state.rounds.retain(|round| round.strong_count() > 0);
        let thread = match state.current.take() {
            Some(thread) if is_free => Ok(thread),
            _ if state.rounds.len() >= MAX_STUCK => Err("earlier scripts are stuck; see SHOW ALARMS".into()),
            _ => spawn(Arc::clone(setup)).map_err(|error| format!("a thread cannot be started: {error}")),
        };
        match thread {
            Ok(thread) => {
                let is_cancelled = Arc::clone(round.cancel_flag());
                let busy = Arc::new(Busy { is_cancelled, overdue_since: OnceLock::new() });
                state.rounds.push(Arc::downgrade(&busy));
                if thread.send((round, busy)).is_ok() {
                    state.current = Some(thread);
                }
            }
            Err(why) => {
                let refusal = Refusal::Unavailable(format!("the request was not executed, because {why}"));
                while round.run_next(|_, _| Ending::Refuse(refusal.clone())) {}
            }
        }
    }

    /// Describes the threads that are still busy `limit` after their round has ended, if any. Call this regularly.
    pub(super) fn stuck(&self, limit: Duration) -> Option<String> {
        let count =
            self.state.lock().rounds.iter().filter_map(Weak::upgrade).filter(|busy| busy.is_stuck(limit)).count();
        (count > 0).then(|| format!("scripts that cannot be interrupted: {count}; at {MAX_STUCK}, all are refused"))
    }
}

fn spawn(setup: Arc<Setup>) -> std::io::Result<Sender<Assignment>> {
    let (sender, rounds) = mpsc::channel();
    let builder = std::thread::Builder::new().name("skink-script".into()).stack_size(setup.stack_size);
    builder.spawn(move || serve(&setup, &rounds))?;
    Ok(sender)
}

fn serve(setup: &Setup, rounds: &Receiver<Assignment>) {
    let mut interpreter = (setup.create)();
    for (mut round, busy) in rounds {
        interpreter(&mut round);
        // In this order, so that the next round finds this thread free.
        drop(busy);
        drop(round);
        (setup.on_round_end)();
    }
}

impl Replica {
    /// Sets how script calls run. `create` is called once on each script thread, which has `stack_size` bytes of stack.
    ///
    /// # Panics
    /// Panics if this was called before.
    pub fn set_interpreter(&self, stack_size: usize, create: impl Fn() -> Interpreter + Send + Sync + 'static) {
        let standalone = self.standalone.as_ref().map_or_else(Weak::new, Arc::downgrade);
        let shared = Arc::downgrade(&self.shared);
        let on_round_end = move || {
            if let Some(standalone) = standalone.upgrade() {
                // The next round must not wait for the disk.
                standalone.help(false);
            } else if let Some(shared) = shared.upgrade() {
                shared.jobs.wake_up();
            }
        };
        let setup = Setup { create: Box::new(create), stack_size, on_round_end: Box::new(on_round_end) };
        self.shared.script_threads.set_up(setup);
    }
}
