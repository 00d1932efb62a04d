//! A replay of the own log leaves out what is written over, and nobody can tell.

use super::cluster::Cluster;
use super::handoff::{busy, report};
use crate::node::{Passes, Touches};
use crate::read_ahead::ReadAhead;
use crate::recovery::RecoveryMode;
use skink_engine::command::{Command, Put, PutMode, Transaction};
use skink_engine::log::BodyReader;
use skink_engine::position::Instance;
use std::sync::Arc;
use std::time::Duration;

const KEYS: usize = 20;
const OLD: usize = 1000;

fn key(number: usize) -> String {
    format!("key/{}", number % KEYS)
}

fn set(key: String, value: usize) -> Command {
    Command::Put(Put::new(PutMode::Upsert, key, value.to_string()))
}

/// The keys are set and counted on, again and again; once in the middle, what one of them is then decides about another key.
fn old(number: usize) -> Command {
    if number == OLD / 2 + 3 {
        // It overflows unless the key is between 100 and 700: where it is missing, and where it is newer.
        let add = |by| Command::Increment { key: key(3).into(), by };
        let commands = vec![set("witness".into(), 1), add(i64::MAX - 700), add(-i64::MAX), add(i64::MIN + 600)];
        return Command::Transaction(Transaction { preconditions: Vec::new(), commands, all_or_nothing: true });
    }
    match number / KEYS % 2 {
        0 => set(key(number), number),
        _ => Command::Increment { key: key(number).into(), by: 1 },
    }
}

/// The sum of the digests of the first replica's segments.
fn digest(cluster: &mut Cluster) -> u64 {
    cluster.node(1).engine.segment_cuts().iter().fold(0, |sum, cut| sum.wrapping_add(cut.totals.digest))
}

fn without_checkpoints(cluster: &mut Cluster, members: u8) {
    for number in 1..=members {
        let options = &mut cluster.node(number).options;
        (options.checkpoint_log_bytes, options.checkpoint_interval) = (u64::MAX, Duration::from_secs(3600));
    }
}

/// All have executed the old commands, and were killed; what the state of the first one was.
fn killed(members: u8, mode: RecoveryMode) -> (Cluster, u64) {
    let mut cluster = Cluster::of(members, mode);
    cluster.until("it serves", |cluster| cluster.serves(1));
    without_checkpoints(&mut cluster, members);
    let answers: Vec<_> = (0..OLD).map(|number| cluster.execute(1, old(number))).collect();
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    // Its frame says that they are decided.
    cluster.put(1, "last");
    let before = digest(&mut cluster);
    (1..=members).for_each(|number| cluster.kill(number));
    (cluster, before)
}

/// Goes on, cycle by cycle, until the first replica has left something out, and has most of its slice before it.
fn into_the_slice(cluster: &mut Cluster) {
    cluster.node(1).options.burst = 1;
    cluster.until("a slice is executed", |cluster| {
        cluster.node(1).early_counts().dead > 0 && cluster.node(1).executed().get() > 2 * KEYS as u64
    });
    assert!(cluster.node(1).executed().get() < OLD as u64 / 4 && !cluster.node(1).is_in_order());
}

/// A replica that is alone comes to the end of its replay, and to the state with this digest.
fn ends_as(cluster: &mut Cluster, before: u64) {
    cluster.until("it is up to date", |cluster| cluster.node(1).is_current_alone());
    assert_eq!(digest(cluster), before);
}

#[test]
fn dead_commands_are_left_out_and_the_state_is_the_same() {
    for (mode, reads_ahead) in RecoveryMode::ALL.into_iter().zip([false, true, false, true]) {
        let (mut cluster, before) = killed(1, mode);
        cluster.heal();
        if reads_ahead {
            let files = Arc::clone(cluster.node(1).engine.log_files());
            cluster.node(1).set_read_ahead(ReadAhead::new(files));
        }
        cluster.until("it is up to date", |cluster| cluster.node(1).is_current_alone());
        assert_eq!(digest(&mut cluster), before, "{mode}");
        // Of each key the last two are live; and the transaction, with the write that it has read.
        let dead = if mode.slices() { OLD - 2 * KEYS - 2 } else { 0 };
        assert_eq!(cluster.node(1).early_counts().dead, dead as u64, "{mode}");
    }
}

#[test]
fn what_is_executed_ahead_before_and_in_a_slice_has_its_last_value() {
    let (mut cluster, before) = killed(1, RecoveryMode::OnDemand);
    cluster.heal();
    cluster.node(1).options.early_bytes = usize::MAX;
    let read = |cluster: &mut Cluster, number| {
        let touches = cluster.touches(&key(number));
        let told = cluster.ask(1, vec![touches]);
        cluster.until("it is read", |_| told.lock().iter().any(|(passes, _)| *passes != Passes::Some(Vec::new())));
        let value = cluster.node(1).engine.read(key(number).as_bytes(), 0, |it| it.unwrap().value.to_vec()).unwrap();
        assert_eq!(value, (OLD - 2 * KEYS + number + 1).to_string().as_bytes());
    };
    cluster.node(1).options.burst = 1;
    read(&mut cluster, 7);
    into_the_slice(&mut cluster);
    read(&mut cluster, 3);
    assert!(!cluster.node(1).is_in_order());
    ends_as(&mut cluster, before);
}

#[test]
fn a_read_whose_index_is_within_a_slice_waits_for_its_end() {
    let (mut cluster, _) = killed(1, RecoveryMode::OnDemand);
    cluster.heal();
    into_the_slice(&mut cluster);
    let told = cluster.ask(1, vec![Touches::Everything]);
    let node = cluster.node(1);
    let read = node.reads.close_group(node.now).unwrap();
    node.reads.set_index(read, node.execution.progress.instance);
    let touches = cluster.touches(&key(5));
    let one = cluster.ask(1, vec![touches]);
    let node = cluster.node(1);
    let read = node.reads.close_group(node.now).unwrap();
    node.reads.set_index(read, node.execution.progress.instance);
    cluster.until("one key is read", |_| one.lock().iter().any(|(passes, _)| *passes != Passes::Some(Vec::new())));
    cluster.has(1, &[key(5)]);
    cluster.until("all are read", |_| told.lock().iter().any(|(passes, _)| *passes != Passes::Some(Vec::new())));
    assert!(cluster.node(1).is_in_order());
}

/// As where all were killed under load, and the end of their logs is decided when they have come back.
#[test]
fn what_is_behind_the_split_point_and_in_a_slice_is_not_executed_ahead_of_what_is_live() {
    let (mut cluster, before) = killed(1, RecoveryMode::OnDemand);
    cluster.heal();
    into_the_slice(&mut cluster);
    cluster.node(1).engine.install_all().unwrap();
    cluster.node(1).execution.split = Instance::new(OLD as u64 * 6 / 10);
    let touches = cluster.touches("none");
    cluster.ask(1, vec![touches]);
    ends_as(&mut cluster, before);
}

#[test]
fn there_is_no_cut_in_a_slice_and_a_crash_in_it_loses_nothing() {
    let (mut cluster, before) = killed(1, RecoveryMode::OnDemand);
    cluster.heal();
    into_the_slice(&mut cluster);
    assert!(cluster.node(1).last_cut().is_none());
    cluster.power_cut(1);
    cluster.heal();
    ends_as(&mut cluster, before);
}

#[test]
fn on_a_disk_that_is_nearly_full_a_cut_stays_possible_after_any_batch() {
    let (mut cluster, before) = killed(1, RecoveryMode::OnDemand);
    cluster.heal();
    cluster.leave_free(1, 3 << 20);
    cluster.until("it is up to date", |cluster| cluster.node(1).is_current_alone());
    assert_eq!((digest(&mut cluster), cluster.node(1).early_counts().dead), (before, 0));
}

#[test]
fn commands_that_were_loaded_before_a_slice_began_are_left_out_as_well() {
    let (mut cluster, _) = killed(1, RecoveryMode::OnDemand);
    cluster.heal();
    let node = cluster.node(1);
    (node.options.early_bytes, node.options.burst) = (usize::MAX, 1);
    cluster.until("the log is read", |cluster| cluster.node(1).execution.goes_on());
    let (engine, node) = (Arc::clone(&cluster.node(1).engine), cluster.node(1));
    node.enter_delivered();
    node.execution.early.load_for_reads();
    // It would count on a key whose write before is left out.
    let counts = Instance::new(15 * KEYS as u64 + 6).unwrap();
    assert!(node.load(counts, &mut BodyReader::new(engine.log_files())).unwrap());
    into_the_slice(&mut cluster);
    let part = cluster.node(1).execution.plan.get(counts).unwrap().part.as_ref().unwrap();
    assert!(part.loaded.is_none());
}

#[test]
fn all_replicas_slice_after_all_were_killed_and_agree() {
    let (mut cluster, before) = killed(3, RecoveryMode::Handoff);
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(digest(&mut cluster), before);
    assert!((1..=3).all(|number| cluster.node(number).early_counts().dead > 0));
}

#[test]
fn who_learns_in_a_slice_that_the_logs_are_gone_is_handed_the_state_behind_it() {
    let (mut cluster, _) = killed(3, RecoveryMode::OnDemand);
    [2, 3].into_iter().for_each(|number| cluster.start(number));
    cluster.until("two serve", |cluster| cluster.serves(2));
    let answers: Vec<_> = busy(2000).iter().map(|key| cluster.write(2, key)).collect();
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    cluster.check_equal(&[2, 3]);
    cluster.cut_off(1);
    cluster.start(1);
    into_the_slice(&mut cluster);
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    assert!(report(&mut cluster, 1).is_done);
    assert_eq!(cluster.node(1).transfer(), None);
}

#[test]
fn a_batch_that_has_a_second_place_writes_over_nothing_there() {
    let mut cluster = Cluster::of(1, RecoveryMode::OnDemand);
    cluster.until("it serves", |cluster| cluster.serves(1));
    without_checkpoints(&mut cluster, 1);
    let batch = cluster.execute_to_repeat(1, set(key(0), 0));
    let answers: Vec<_> = (1..OLD).map(|number| cluster.execute(1, set(key(number), number))).collect();
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    cluster.repeat(1, batch);
    cluster.put(1, "last");
    let before = digest(&mut cluster);
    cluster.kill(1);
    cluster.heal();
    ends_as(&mut cluster, before);
    assert!(cluster.node(1).early_counts().dead > 0);
    let value = cluster.node(1).engine.read(key(0).as_bytes(), 0, |stored| stored.unwrap().value.to_vec());
    assert_eq!(value.unwrap(), (OLD - KEYS).to_string().as_bytes());
}
