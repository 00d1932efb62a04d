//! Compares the parallelizers outside a server: on simulated workers, and in the real worker pool with two threads.
//!
//! Batches have 50 writes, as in the paper. A given share of them goes to one of four hot keys, and every other write
//! has a key of its own.

use crate::Result;
use crate::results::Measurement;
use crate::workload::Random;
use skink_engine::command::{Access, Command, Plan, Put, PutMode, Reply};
use skink_engine::error::Fault;
use skink_engine::key::{Key, KeyHash, Space};
use skink_engine::position::{Instance, Revision};
use skink_replication::batch::LocalCommand;
use skink_replication::parallelizer::pool::{Options, OwnedWork, Pool};
use skink_replication::parallelizer::work::Executor;
use skink_replication::parallelizer::{self, BatchNumber, Footprints, Kind, Touch, Unit};
use std::sync::Arc;
use std::time::{Duration, Instant};

const BATCH: usize = 50;
/// The seed of the key hashes.
const SEED: u64 = 1;
const HOT_KEYS: u64 = 4;
const SIMULATED_WORKERS: usize = 8;
/// Batches that the simulation keeps outstanding.
const SIMULATED_BATCHES: usize = 32;
/// Commands that a worker takes at a time, as in the worker pool.
const TAKE: usize = 32;
/// Batches that are submitted to the pool together, as by a replica.
const SLICE: usize = 10;
/// The execution time of a command in the pool.
const COMMAND_TIME: Duration = Duration::from_micros(10);

type Batch = Vec<[u8; 8]>;

/// Measures a parallelizer on `count` batches, without conflicts and with 5% of the writes on hot keys. The pool
/// repeats the batches for `window`.
pub fn measure(kind: Kind, count: u64, window: Duration) -> Result<Vec<Measurement>> {
    let mut measurements = Vec::new();
    for hot_percent in [0, 5] {
        let batches = batches(count, hot_percent);
        let (speedup, cost_ns) = simulate(kind, &batches);
        let (mut commands, mut time) = (0, Duration::ZERO);
        while time < window {
            time += execute(kind, &batches)?;
            commands += batches.len() * BATCH;
        }
        measurements.extend([
            Measurement::new(format!("simulated-{hot_percent}"), "x", speedup),
            Measurement::new(format!("cost-{hot_percent}"), "ns", cost_ns),
            Measurement::new(format!("pool-{hot_percent}"), "/s", commands as f64 / time.as_secs_f64()),
        ]);
    }
    Ok(measurements)
}

fn batches(count: u64, hot_percent: u64) -> Vec<Batch> {
    let mut random = Random::new(1);
    let mut key = || if random.below(100) < hot_percent { random.below(HOT_KEYS) } else { random.next_u64() };
    (0..count).map(|_| (0..BATCH).map(|_| key().to_be_bytes()).collect()).collect()
}

fn hash(key: Key<'_>) -> KeyHash {
    KeyHash::of(key, SEED)
}

/// Schedules the batches on simulated workers, for which every command takes one step and scheduling takes none.
/// Returns the speedup over one worker, and the real time that scheduling took per command, in nanoseconds.
fn simulate(kind: Kind, batches: &[Batch]) -> (f64, f64) {
    let footprints = batches.iter().map(|batch| {
        let mut footprints = Footprints::default();
        for key in batch {
            footprints
                .push_keys([Touch { digest: hash(Key::new(Space::DEFAULT, key)).digest(), access: Access::Write }]);
        }
        footprints
    });
    let footprints: Vec<Footprints> = footprints.collect();
    let mut waiting = footprints.iter().zip(1..);
    let mut parallelizer = parallelizer::build(kind, SIMULATED_WORKERS);
    // Each worker's unit, and the step at which it is complete.
    let mut workers: [Option<(Unit, usize)>; SIMULATED_WORKERS] = Default::default();
    let (mut now, start) = (0, Instant::now());
    loop {
        while parallelizer.outstanding() < SIMULATED_BATCHES * BATCH
            && let Some((batch, number)) = waiting.next()
        {
            parallelizer.admit(BatchNumber::new(number), batch);
        }
        for (index, worker) in workers.iter_mut().enumerate().filter(|(_, worker)| worker.is_none()) {
            *worker = parallelizer.next_ready(index, TAKE).map(|unit| {
                let end = now + unit.commands().len();
                (unit, end)
            });
        }
        let Some(next) = workers.iter().flatten().map(|(_, end)| *end).min() else { break };
        now = next;
        for (unit, _) in workers.iter_mut().filter_map(|worker| worker.take_if(|(_, end)| *end == next)) {
            parallelizer.complete(unit);
        }
    }
    assert_eq!(parallelizer.outstanding(), 0, "a parallelizer releases every command");
    let commands = (batches.len() * BATCH) as f64;
    (commands / now as f64, start.elapsed().as_secs_f64() * 1e9 / commands)
}

/// An executor that only uses CPU time.
struct BusyExecutor;

impl Executor for BusyExecutor {
    fn execute(&self, _: &Plan, _: Revision, _: u64) -> std::result::Result<Reply, Fault> {
        let start = Instant::now();
        while start.elapsed() < COMMAND_TIME {}
        Ok(Reply::Null)
    }
}

/// Executes the batches in a pool of two threads, and returns the time taken.
fn execute(kind: Kind, batches: &[Batch]) -> Result<Duration> {
    let command = |key: &[u8; 8]| {
        let command = Command::from(Put::new(PutMode::Upsert, key.to_vec(), ""));
        LocalCommand::ordered(Plan::new(command, SEED))
    };
    let work = batches.iter().zip(1..).filter_map(|(batch, number)| {
        let commands = batch.iter().map(command).collect();
        Some(OwnedWork { instance: Instance::new(number)?, time_ms: 0, commands, is_awaited: true })
    });
    let mut waiting = work.collect::<Vec<OwnedWork>>().into_iter();
    let options = Options { workers: 2, parallelizer: kind, ..Options::default() };
    let mut pool = Pool::start(&options, Arc::new(BusyExecutor))?;
    let start = Instant::now();
    while waiting.len() > 0 {
        pool.announce(SLICE * BATCH);
        waiting.by_ref().take(SLICE).for_each(|work| pool.submit(work));
        if pool.join(&mut Vec::new())?.is_some() {
            return Err("the pool reported a full disk".into());
        }
    }
    Ok(start.elapsed())
}

#[cfg(test)]
mod tests {
    use super::{Kind, SIMULATED_WORKERS, batches, simulate};

    #[test]
    fn simulated_speedup_reflects_conflicts() {
        let speedup = |kind, hot_percent| simulate(kind, &batches(200, hot_percent)).0;
        assert_eq!(speedup(Kind::Sequential, 0), 1.0);
        assert_eq!(speedup(Kind::Graph, 100), 1.0);
        assert!(speedup(Kind::Graph, 0) > 0.9 * SIMULATED_WORKERS as f64);
        assert!(speedup(Kind::Table, 100) < 4.1, "four hot keys allow at most four workers");
    }
}
