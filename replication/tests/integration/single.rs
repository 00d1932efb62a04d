//! Tests a standalone replica, as a server runs it, on a simulated disk with seeded power cuts and sync failures.
//!
//! After any fault, acknowledged writes are present and refused writes are absent. A fault stops the replica
//! immediately.

mod gate;

use gate::Gate;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use skink_engine::backup::verify::verify;
use skink_engine::command::{Command, Context, DatabaseCommand, Expiry, Put, PutMode, Range, RangeQuery, Reply};
use skink_engine::engine::{Engine, EngineOptions, RestoreOptions};
use skink_engine::env::Environment;
use skink_engine::env::sim::{Faults, SimDisk, environment};
use skink_engine::error::Fault;
use skink_engine::position::{Instance, Revision};
use skink_replication::batch::{BatchEncoder, BatchOutcome, LocalBatch, LocalCommand, Refusal, WriteError};
use skink_replication::runtime::{Replica, ReplicaOptions};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Timeout for events that must happen.
const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_FILE_LEN: usize = 4 << 20;
/// The key that holds the number of executed batches.
const COUNT: &str = "count";

fn root() -> &'static Path {
    Path::new("/data")
}

fn start(environment: &Environment) -> Result<Replica, Fault> {
    let engine =
        EngineOptions { segments: 2, log_file_len: 128 << 10, max_value_len: 10_000, ..EngineOptions::default() };
    let options = ReplicaOptions { engine, checkpoint_log_bytes: 64 << 10, ..ReplicaOptions::default() };
    Replica::start(environment.clone(), root(), options)
}

fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let started = Instant::now();
    while !is_so() {
        assert!(started.elapsed() < TIMEOUT, "{what}");
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// Builds batch `number`, which writes its own key and the count.
fn batch(replica: &Replica, number: u64) -> LocalBatch {
    let put = |key: String, value: String| {
        LocalCommand::ordered(replica.engine().store().plan(Put::new(PutMode::Upsert, key, value).into()))
    };
    let value = format!("{number} {}", "x".repeat((number * 37 % 3000) as usize));
    let commands = vec![put(format!("key{number:06}"), value), put(COUNT.into(), number.to_string())];
    let (content, payload) = BatchEncoder::default().encode(&commands);
    LocalBatch { proxy: 1, commands, content, payload }
}

/// The outcome of each batch, by number.
type Outcomes = Arc<Mutex<BTreeMap<u64, BatchOutcome>>>;

fn submit(replica: &Replica, number: u64, outcomes: &Outcomes) {
    let outcomes = Arc::clone(outcomes);
    let reply = Box::new(move |outcome| {
        outcomes.lock().insert(number, outcome);
    });
    // Alternate between executing on this thread (if the replica is idle) and on the replica thread.
    match number.is_multiple_of(2) {
        true => replica.submit_and_help(batch(replica, number), reply),
        false => replica.submit(batch(replica, number), reply),
    }
}

/// Returns the number of batches in the state, after checking that they form a complete prefix.
fn executed(replica: &Replica) -> u64 {
    let context = Context { revision: Revision::ZERO, now_ms: 0, max_value_len: 10_000 };
    let all = Command::from(DatabaseCommand::ReadRange(RangeQuery::new(Range::all(), 100_000)));
    let Ok(Reply::Entries { entries, .. }) = replica.engine().store().execute(&all, context) else {
        panic!("cannot read the state")
    };
    let mut values: BTreeMap<String, String> = entries
        .iter()
        .map(|entry| (String::from_utf8_lossy(&entry.key).into(), String::from_utf8_lossy(&entry.version.value).into()))
        .collect();
    let count = values.remove(COUNT).map_or(0, |count| count.parse().unwrap());
    assert_eq!(values.len() as u64, count, "one key of each batch");
    for (number, (key, value)) in (1..).zip(values) {
        assert!(key == format!("key{number:06}") && value.starts_with(&format!("{number} ")), "{key}: {value}");
    }
    count
}

fn faults(random: &mut StdRng) -> Faults {
    let none = Faults::default();
    match random.random_range(0..4) {
        0 => Faults { syncs_until_failure: Some(random.random_range(0..60)), ..none },
        1 => Faults { syncs_until_full: Some(random.random_range(0..20)), ..none },
        2 => Faults { changes_until_power_cut: Some(random.random_range(0..250)), ..none },
        _ => none,
    }
}

/// Runs one process lifetime, ending in a fault or a graceful shutdown, followed by a power cut. `is_there` is the
/// number of batches in the state before. Returns the minimum and maximum number afterwards.
fn life(environment: &Environment, disk: &SimDisk, random: &mut StdRng, is_there: u64) -> (u64, u64) {
    let outcomes = Outcomes::default();
    let mut left = None;
    let mut submitted = is_there;
    if random.random_bool(0.3) {
        disk.set_faults(faults(random));
    }
    if let Ok(replica) = start(environment) {
        let is_stopped = || replica.has_stopped();
        if random.random_bool(0.7) {
            disk.set_faults(faults(random));
        }
        for _ in 0..random.random_range(0..40) {
            for _ in 0..random.random_range(1..6) {
                submitted += 1;
                submit(&replica, submitted, &outcomes);
            }
            if random.random_bool(0.1) {
                replica.checkpoint(Box::new(|_| ()));
            }
            if random.random_bool(0.7) {
                until("neither a reply nor a stop", || outcomes.lock().contains_key(&submitted) || is_stopped());
            }
        }
        until("neither a reply nor a stop", || outcomes.lock().len() as u64 == submitted - is_there || is_stopped());
        let mut is_in_order = false;
        let all_acknowledged = outcomes.lock().values().filter(|it| it.is_ok()).count() as u64 == submitted - is_there;
        if all_acknowledged && random.random_bool(0.7) {
            is_in_order = true;
            replica.stop();
        } else if all_acknowledged {
            // Simulate a kill: file handles fail, and the replica stops on its own.
            disk.kill();
            submitted += 1;
            submit(&replica, submitted, &outcomes);
        }
        until("the replica does not stop", is_stopped);
        let result = replica.wait();
        assert!(all_acknowledged || result.is_err(), "the fault is reported");
        // A graceful shutdown ends by removing obsolete files, and a power cut during that step goes unreported. By
        // then, everything executed is in a checkpoint.
        assert!(disk.is_powered() || result.is_err() || is_in_order);
        if is_in_order && result.is_ok() {
            let executed = replica.statistics().instance.load(Ordering::Relaxed);
            assert_eq!(replica.last_checkpoint().get(), executed, "a graceful shutdown leaves a checkpoint");
            left = replica.engine().checkpoints().retained_checkpoints().pop();
        }
        assert!(result.as_ref().err().is_none_or(|fault| matches!(fault, Fault::Io { .. })), "{result:?}");
    }
    disk.power_cut();
    if let Some((instance, folder)) = left {
        let manifest = environment.disk.metadata(&folder.join("MANIFEST"));
        assert!(manifest.is_ok(), "checkpoint {instance} was not durable: {manifest:?}");
    }
    let outcomes = outcomes.lock();
    let mut acknowledged = outcomes.iter().filter(|(_, outcome)| outcome.is_ok()).map(|(number, _)| *number);
    let refused = outcomes.iter().find(|(_, outcome)| outcome.is_err()).map(|(number, _)| *number);
    assert!(
        outcomes.values().all(|outcome| matches!(outcome, Ok(_) | Err(WriteError::Refused(Refusal::ShuttingDown)))),
        "{outcomes:?}"
    );
    (acknowledged.next_back().unwrap_or(is_there), refused.map_or(submitted, |first| first - 1))
}

/// Runs three lifetimes on one disk and checks each with a restart. Returns how many of them lost an unanswered batch.
fn lives(seed: u64) -> u64 {
    let mut random = StdRng::seed_from_u64(seed);
    let (environment, disk, _) = environment(seed, MAX_FILE_LEN);
    let (mut is_there, mut lost) = (0, 0);
    for _ in 0..3 {
        let (least, most) = life(&environment, &disk, &mut random, is_there);
        let replica = start(&environment).unwrap();
        until("it is not up to date", || replica.is_current());
        is_there = executed(&replica);
        assert!((least..=most).contains(&is_there), "seed {seed}: {is_there} batches, expected {least} to {most}");
        lost += u64::from(is_there < most);
        replica.stop();
        replica.wait().unwrap();
        let report = verify(&environment, root()).unwrap();
        assert!(report.is_clean(), "seed {seed}: {:?}", report.damage);
    }
    lost
}

#[test]
#[ignore = "slow: takes several seconds"]
fn faults_keep_acknowledged_and_drop_refused_writes() {
    // A run spends most of its time waiting, so use several threads.
    const THREADS: usize = 6;
    let lost = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for first in 0..THREADS as u64 {
            let lost = &lost;
            scope.spawn(move || lost.fetch_add((first..300).step_by(THREADS).map(lives).sum(), Ordering::Relaxed));
        }
    });
    let lost = lost.into_inner();
    assert!(lost > 20, "the faults lost too few unanswered batches: {lost}");
}

/// Submits the next batch from each reply callback, so that the replica always has work.
fn submit_for_ever(replica: &Arc<Replica>, next: &Arc<AtomicU64>) {
    let (weak, again) = (Arc::downgrade(replica), Arc::clone(next));
    let reply = move |outcome: BatchOutcome| {
        if let (Ok(_), Some(replica)) = (outcome, weak.upgrade()) {
            submit_for_ever(&replica, &again);
        }
    };
    replica.submit(batch(replica, next.fetch_add(1, Ordering::Relaxed) % 100), Box::new(reply));
}

#[test]
fn failed_checkpoint_stops_replica_under_load() {
    let (environment, disk, _) = environment(1, MAX_FILE_LEN);
    let disk = gate::failing_checkpoints(&disk);
    let replica = Arc::new(start(&Environment { disk, ..environment }).unwrap());
    until("it is not up to date", || replica.is_current());
    let next = Arc::new(AtomicU64::new(0));
    (0..20).for_each(|_| submit_for_ever(&replica, &next));
    replica.checkpoint(Box::new(|_| ()));
    until("the replica keeps running", || replica.has_stopped());
    let fault = replica.wait().unwrap_err();
    assert!(matches!(fault, Fault::Io { action: "syncing", .. }), "{fault}");
    assert!(next.load(Ordering::Relaxed) > 20, "there was load");
}

#[test]
fn wal_failure_refuses_writes_despite_busy_background() {
    let (environment, disk, _) = environment(1, MAX_FILE_LEN);
    let (gated, gate) = Gate::closed(&disk);
    let replica = start(&Environment { disk: gated, ..environment }).unwrap();
    let _opens = gate.opens_when_dropped();
    until("it is not up to date", || replica.is_current() && gate.is_reached());
    let outcomes = Outcomes::default();
    submit(&replica, 1, &outcomes);
    until("nothing is acknowledged", || outcomes.lock().get(&1).is_some_and(Result::is_ok));
    let checkpoint = Arc::new(Mutex::new(None));
    let made = Arc::clone(&checkpoint);
    replica.checkpoint(Box::new(move |result| *made.lock() = Some(result)));
    until("no checkpoint starts", || replica.statistics().instance.load(Ordering::Relaxed) == 2);
    disk.set_faults(Faults { syncs_until_failure: Some(0), ..Faults::default() });
    let mut number = 1;
    until("submitted batches are never refused", || {
        number += 1;
        submit(&replica, number, &outcomes);
        outcomes.lock().get(&number) == Some(&Err(WriteError::Refused(Refusal::ShuttingDown)))
    });
    assert_eq!(outcomes.lock().values().filter(|outcome| outcome.is_ok()).count(), 1);
    assert!(gate.is_closed() && !replica.has_stopped());
    // The queued checkpoint is cancelled instead of started.
    until("the checkpoint has no outcome", || checkpoint.lock().is_some());
    assert!(checkpoint.lock().as_ref().is_some_and(Result::is_err), "{checkpoint:?}");
    disk.set_faults(Faults::default());
    gate.open();
    assert!(matches!(replica.wait().unwrap_err(), Fault::Io { .. }));
}

/// The WAL stays on disk for as long as the server is down. Without a seal, corruption of its last write would look
/// like a torn write.
#[test]
fn shutdown_right_after_write_seals_wal() {
    let (environment, disk, _) = environment(1, MAX_FILE_LEN);
    let replica = start(&environment).unwrap();
    until("it is not up to date", || replica.is_current());
    let outcomes = Outcomes::default();
    submit(&replica, 1, &outcomes);
    replica.stop();
    replica.wait().unwrap();
    drop(replica);
    assert!(outcomes.lock()[&1].is_ok());
    let log = root().join("log/0000000000000000.log");
    let bytes = environment.disk.read(&log, u64::MAX).unwrap();
    let key = bytes.windows(9).position(|bytes| bytes == b"key000001").unwrap();
    disk.flip_bit(&log, key as u64, 0).unwrap();
    assert!(!verify(&environment, root()).unwrap().is_clean());
}

/// The search for expired keys must not need the disk space to copy a segment from the backup.
#[test]
fn lazy_restore_with_expiring_keys_survives_full_disk() {
    let (environment, disk, _) = environment(1, MAX_FILE_LEN);
    let options = EngineOptions { segments: 2, log_file_len: 128 << 10, max_value_len: 10_000, ..Default::default() };
    let (engine, opened) = Engine::open(environment.clone(), Path::new("/first"), options).unwrap();
    let instance = Instance::new(1).unwrap();
    for number in 0..200 {
        let put = Put::new(PutMode::Upsert, number.to_string(), vec![1; 9000]);
        let context = Context { revision: instance.revision(number), now_ms: 1, max_value_len: 10_000 };
        engine.store().execute(&Command::from(Put { expiry: Expiry::AtMs(i64::MAX >> 2), ..put }), context).unwrap();
    }
    engine
        .checkpoint(&engine.checkpoints().cut(instance, 1, opened.writer.end(), Vec::new(), Vec::new()).unwrap(), false)
        .unwrap();
    engine.backups().backup(Path::new("/backup")).unwrap();
    let how = RestoreOptions { log_file_len: Some(128 << 10), is_on_demand: true };
    Engine::restore(&environment, Path::new("/backup"), root(), how).unwrap();
    let used = Faults::default().capacity - environment.disk.free_bytes(root()).unwrap();
    disk.set_faults(Faults { capacity: used + (300 << 10), ..Faults::default() });
    let replica = start(&environment).unwrap();
    std::thread::sleep(Duration::from_millis(500));
    disk.set_faults(Faults::default());
    until("the backup is never copied", || {
        replica.has_stopped() || replica.engine().store().backup_backed_count() == 0
    });
    replica.stop();
    replica.wait().unwrap();
}
