//! Commands that take a certain time, executed through the worker pool and one by one in the caller's thread.
//!
//! A command spins: it does so many multiplications, as many as were found to take its time on a core of its own. So two
//! threads on one core take twice as long, as real work would.

use super::batches::{Draw, Mix};
use super::simulation::{OwnCosts, Wake};
use skink_engine::command::{Command, Put, PutMode, Reply};
use skink_engine::error::Fault;
use skink_engine::key::KeyHash;
use skink_engine::position::{Instance, Revision};
use skink_replication::batch::LocalCommand;
use skink_replication::executor::{self, Executor, execute_in_order};
use skink_replication::parallelizer::Kind;
use skink_replication::parallelizer::pool::{Options, Pool, Work};
use std::hint::black_box;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// Batches that are handed in before it is waited for all of them, as a replica's turn has 512 commands; more if the pool is worth it.
const TURN: usize = 10;

/// How many multiplications take a microsecond here.
#[derive(Debug, Clone, Copy)]
pub struct Spin {
    steps_per_us: f64,
}

fn spin(steps: u64) -> u64 {
    (0..steps).fold(black_box(1), |sum: u64, step| (sum ^ step).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

impl Spin {
    /// Measures it: the fastest of some runs, as nothing makes one too fast.
    pub fn calibrate() -> Spin {
        const STEPS: u64 = 200_000;
        let run = |_| {
            let begin = Instant::now();
            black_box(spin(STEPS));
            begin.elapsed().as_secs_f64() * 1e6
        };
        let fastest = (0..50).map(run).fold(f64::INFINITY, f64::min);
        Spin { steps_per_us: STEPS as f64 / fastest }
    }
}

struct Spinning {
    steps: u64,
}

impl Executor for Spinning {
    fn execute(&self, _command: &Command, _revision: Revision, _time_ms: u64) -> Result<Reply, Fault> {
        if self.steps > 0 {
            black_box(spin(self.steps));
        }
        Ok(Reply::Done)
    }
}

/// How commands are executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum How {
    /// One after the other, in the caller's thread, without a pool.
    InOrder,
    /// Through a pool of so many threads, as it is meant to be used.
    Pool(usize),
    /// The same, but always by a scheduler.
    Threads(usize),
}

impl How {
    /// What it is called.
    pub fn name(self) -> String {
        match self {
            How::InOrder => "one by one".to_owned(),
            How::Pool(0) => "pool, no threads".to_owned(),
            How::Pool(workers) => format!("pool, {workers} threads"),
            How::Threads(workers) => format!("pool, {workers} threads, never inline"),
        }
    }
}

fn hash(key: &[u8]) -> KeyHash {
    KeyHash::of(key, 1)
}

/// So many batches of a mix.
fn works(mix: Mix, batches: u64, seed: u64) -> Vec<Work> {
    let mut draw = Draw::new(mix, seed);
    let mut command = || {
        let keys = draw.keys();
        let put = |key: &u64| (key.to_be_bytes().to_vec().into(), Default::default());
        let command = match keys.as_slice() {
            [key] => Command::Put(Put::new(PutMode::Upsert, key.to_be_bytes().to_vec(), "")),
            keys => Command::PutMany { entries: keys.iter().map(put).collect(), only_if_none_exists: false },
        };
        LocalCommand { command, is_ordered: true }
    };
    (1..=batches)
        .filter_map(|number| {
            let commands = (0..super::batches::COMMANDS).map(|_| command()).collect();
            Some(Work { instance: Instance::new(number)?, time_ms: 0, commands, is_awaited: true })
        })
        .collect()
}

/// Executes so many batches whose commands take so long, and answers with commands in a second.
///
/// # Errors
/// What the pool stopped at.
pub fn throughput(how: How, mix: Mix, cost_us: u64, batches: u64, calibrated: Spin) -> Result<f64, Fault> {
    let works = works(mix, batches, 1);
    let executor = Spinning { steps: (cost_us as f64 * calibrated.steps_per_us) as u64 };
    let commands = (batches as usize * super::batches::COMMANDS) as f64;
    let (workers, inline_below_ns) = match how {
        How::InOrder => return Ok(commands / in_order(works, &executor)?.as_secs_f64()),
        How::Pool(workers) => (workers, Options::default().inline_below_ns),
        How::Threads(workers) => (workers, 0),
    };
    let options = Options { workers, inline_below_ns, ..Options::default() };
    let pool = Pool::start(&options, Arc::new(executor))?;
    Ok(commands / through(pool, works)?.as_secs_f64())
}

fn in_order(works: Vec<Work>, executor: &dyn Executor) -> Result<Duration, Fault> {
    let begin = Instant::now();
    // Replies stay until the end of a turn, as they do with the pool.
    let mut turn = Vec::with_capacity(TURN);
    for work in works {
        let mut replies = Vec::new();
        let view = executor::Work { instance: work.instance, time_ms: work.time_ms, commands: &work.commands };
        execute_in_order(&view, executor, &mut replies)?;
        turn.push(replies);
        if turn.len() == TURN {
            turn.clear();
        }
    }
    black_box(turn);
    Ok(begin.elapsed())
}

/// A turn at a time, as a replica does it.
fn through(mut pool: Pool, works: Vec<Work>) -> Result<Duration, Fault> {
    let begin = Instant::now();
    let mut done = Vec::with_capacity(TURN);
    let mut waiting = works.into_iter();
    while waiting.len() > 0 {
        let turn = TURN * pool.breadth();
        pool.announce(turn * super::batches::COMMANDS);
        waiting.by_ref().take(turn).for_each(|work| pool.submit(work, hash));
        if let Some(fault) = pool.join(&mut done)? {
            return Err(Fault::Refused(fault));
        }
        done.clear();
    }
    Ok(begin.elapsed())
}

/// What a replica's thread does for a command beside scheduling and executing it: it hands it in, and takes and drops the reply. The
/// medians of some turns.
///
/// # Errors
/// What the pool stopped at.
pub fn own_costs(mix: Mix) -> Result<OwnCosts, Fault> {
    let options = Options { workers: 2, parallelizer: Kind::Sequential, inline_below_ns: 0, ..Options::default() };
    let mut pool = Pool::start(&options, Arc::new(Spinning { steps: 0 }))?;
    let (mut before, mut after) = (Vec::new(), Vec::new());
    let mut done = Vec::new();
    for work in works(mix, 200 * TURN as u64, 1) {
        let begin = Instant::now();
        pool.submit(work, hash);
        before.push(begin.elapsed().as_secs_f64());
        if pool.in_flight() == TURN {
            // Long enough for the other thread to execute it.
            thread::sleep(Duration::from_micros(100));
            let begin = Instant::now();
            pool.join(&mut done)?;
            done.clear();
            after.push(begin.elapsed().as_secs_f64());
        }
    }
    let command_ns = |seconds: f64, batches: usize| seconds * 1e9 / (batches * super::batches::COMMANDS) as f64;
    Ok(OwnCosts { before_ns: command_ns(median(before), 1), after_ns: command_ns(median(after), TURN) })
}

fn median(mut times: Vec<f64>) -> f64 {
    times.sort_by(f64::total_cmp);
    times.get(times.len() / 2).copied().unwrap_or_default()
}

/// Wakes a thread that waits, and is woken by it: the median times of that.
pub fn wake() -> Wake {
    const ROUNDS: usize = 400;
    let (here, there) = (std::sync::mpsc::sync_channel::<()>(1), std::sync::mpsc::sync_channel::<()>(1));
    let (to_peer, at_peer) = here;
    let (to_owner, at_owner) = there;
    let peer = thread::spawn(move || while at_peer.recv().is_ok() && to_owner.send(()).is_ok() {});
    let (mut calls, mut delays) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        // Long enough for the other thread to sleep.
        thread::sleep(Duration::from_micros(100));
        let begin = Instant::now();
        if to_peer.send(()).is_err() {
            break;
        }
        calls.push(begin.elapsed().as_secs_f64() * 1e9);
        if at_owner.recv().is_err() {
            break;
        }
        delays.push(begin.elapsed().as_secs_f64() * 1e9 / 2.0);
    }
    drop(to_peer);
    drop(peer.join());
    Wake { call_ns: median(calls), delay_ns: median(delays) }
}

#[cfg(test)]
mod tests {
    use super::{How, Spin, throughput, wake};
    use crate::schedule::batches::Mix;

    #[test]
    fn commands_take_the_time_that_they_are_to_take() {
        let spin = Spin::calibrate();
        for how in [How::InOrder, How::Pool(0), How::Pool(2), How::Threads(2)] {
            for mix in [Mix::Conflicts(5), Mix::Transactions] {
                // One core or two, of a machine that has other things to do.
                let in_second = throughput(how, mix, 20, 10, spin).unwrap();
                assert!((1e6 / 20.0 / 100.0..4e6 / 20.0).contains(&in_second), "{how:?}: {in_second}");
                assert!(throughput(how, mix, 0, 10, spin).unwrap() > 0.0);
            }
        }
        let wake = wake();
        assert!(wake.call_ns > 0.0 && wake.delay_ns > 0.0);
    }
}
