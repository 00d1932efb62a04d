//! Measures storage engines within this process: reads, unsynced updates and durable updates.

pub mod engine;
#[cfg(feature = "competitors")]
mod fjall;
#[cfg(feature = "competitors")]
mod lmdb;
#[cfg(feature = "competitors")]
mod redb;
mod skink;
#[cfg(feature = "competitors")]
mod sled;

use crate::Result;
use crate::results::Measurement;
use crate::workload::{Picker, Workload};
use engine::{Embedded, Engine, Options};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

/// Keys that are loaded at once, enough to make a commit cheap.
const LOAD_BATCH: u64 = 1024;
/// Operations between two clock reads. A clock read costs a tenth of an engine read.
const OPERATIONS_PER_CLOCK_READ: usize = 16;

/// Loads the workload into a new engine in `folder`, and measures each kind of operation for one window.
pub fn measure(engine: &Engine, folder: &Path, workload: &Workload, window: Duration) -> Result<Vec<Measurement>> {
    let open = |durable| (engine.open)(folder, &Options::new(workload.live_bytes(), durable));
    let read = |engine: &dyn Embedded, number: u64, value: &mut Vec<u8>| {
        let is_correct = engine.get(&workload.key(number), value)? && workload.check_header(number, value).is_some();
        if is_correct { Ok(()) } else { Err(format!("key number {number} has a wrong value or none").into()) }
    };
    let update = |engine: &dyn Embedded, number: u64, value: &mut Vec<u8>| {
        value.clear();
        workload.append_value(number, 1, value);
        Ok(engine.put(&workload.key(number), value)?)
    };
    let (start, unsynced) = (Instant::now(), open(false)?);
    load(&*unsynced, workload)?;
    let mut measurements = vec![Measurement::new("load", "/s", workload.keys() as f64 / start.elapsed().as_secs_f64())];
    // Warm up the caches.
    (0..workload.keys()).try_for_each(|number| read(&*unsynced, number, &mut Vec::new()))?;
    for (name, operation) in [("read", &read as Operation<'_>), ("update", &update)] {
        for threads in [1, 2] {
            let throughput = run(&*unsynced, operation, threads, workload, window)?;
            measurements.push(Measurement::new(format!("{name}, threads: {threads}"), "/s", throughput));
        }
    }
    unsynced.flush()?;
    drop(unsynced);
    let throughput = run(&*open(true)?, &update, 64, workload, window)?;
    measurements.push(Measurement::new("durable, threads: 64", "/s", throughput));
    Ok(measurements)
}

/// Writes every key once, and makes it durable.
fn load(engine: &dyn Embedded, workload: &Workload) -> Result<()> {
    let pair = |number| {
        let mut value = Vec::new();
        workload.append_value(number, 0, &mut value);
        (workload.key(number), value)
    };
    for start in (0..workload.keys()).step_by(LOAD_BATCH as usize) {
        engine.put_many(&(start..workload.keys().min(start + LOAD_BATCH)).map(pair).collect::<Vec<_>>())?;
    }
    Ok(engine.flush()?)
}

/// An operation on the key with a given number, with a buffer for the value.
type Operation<'a> = &'a (dyn Fn(&dyn Embedded, u64, &mut Vec<u8>) -> Result<()> + Sync);

/// Repeats `operation` on random keys in each thread, and returns the operations per second.
fn run(
    engine: &dyn Embedded,
    operation: Operation<'_>,
    threads: u64,
    workload: &Workload,
    window: Duration,
) -> Result<f64> {
    let start = Instant::now();
    let run_thread = |index| {
        let (mut picker, mut value, mut count) = (Picker::uniform(workload, 100 * threads + index), Vec::new(), 0);
        while start.elapsed() < window {
            for number in std::iter::from_fn(|| picker.next_number()).take(OPERATIONS_PER_CLOCK_READ) {
                operation(engine, number, &mut value)?;
            }
            count += OPERATIONS_PER_CLOCK_READ;
        }
        Result::Ok(count)
    };
    let count = thread::scope(|scope| {
        let running: Vec<_> = (0..threads).map(|index| scope.spawn(move || run_thread(index))).collect();
        running.into_iter().map(|thread| thread.join().expect("a benchmark thread panicked")).sum::<Result<usize>>()
    })?;
    Ok(count as f64 / start.elapsed().as_secs_f64())
}
