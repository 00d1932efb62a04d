//! Hand-off: a recovering replica receives the state from a donor.

use super::cluster::{Cluster, id};
use crate::core::peers::message::PeerMessage;
use crate::core::peers::message::handoff::Handoff;
use crate::node::{ReadSet, ReadyReads};
use crate::recovery::HandoffReport;
use crate::recovery::RecoveryMode;
use skink_engine::command::{Command, KeyspaceCommand, StringCommand};
use skink_engine::position::Instance;

/// Builds a cluster in which replica 3 missed a write to each of these keys and has just restarted.
pub(super) fn missed(keys: &[String]) -> Cluster {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    cluster.put(1, "quiet");
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    write(&mut cluster, keys);
    cluster.check_equal(&[1, 2]);
    // Wait until both replicas have exchanged their status.
    cluster.run(30);
    cluster.heal();
    cluster
}

pub(super) fn write(cluster: &mut Cluster, keys: &[String]) {
    let answers: Vec<_> = keys.iter().map(|key| cluster.write(1, key)).collect();
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
}

pub(super) fn busy(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("busy/{}", number % 500)).collect()
}

fn append(key: &str) -> Command {
    Command::from(StringCommand::Append { key: key.to_string().into(), bytes: "more".into() })
}

/// Limits hand-off chunks to one key.
pub(super) fn slow(cluster: &mut Cluster) {
    for number in [1, 2] {
        cluster.node(number).core.cx.options.handoff.part = 1;
    }
}

pub(super) fn report(cluster: &mut Cluster, number: u8) -> HandoffReport {
    cluster.node(number).handoff().expect("a hand-off took place")
}

#[test]
fn handoff_replaces_replay() {
    let mut cluster = missed(&busy(1000));
    cluster.until("it is handed over", |cluster| cluster.node(3).handoff().is_some_and(|report| report.is_done));
    cluster.check_equal(&[1, 2, 3]);
    let report = report(&mut cluster, 3);
    assert_eq!((report.segments, report.versions), ((2, 2), 500), "only the last version of each key");
    let (commands, ..) = cluster.node(3).counts();
    assert!(commands < 100, "{commands} commands were executed");
    cluster.has(3, &busy(500));
}

/// Returns the number of headers that the Paxos log holds in memory or has held since the last checkpoint.
fn headers(cluster: &mut Cluster, number: u8) -> usize {
    cluster.node(number).core.ordering.paxos.headers_after(Instance::ZERO).len()
}

#[test]
fn handoff_skips_missed_log_entries() {
    let mut cluster = missed(&busy(1000));
    let touches = vec![cluster.touches("busy/7"), cluster.touches("quiet")];
    let told = cluster.ask(3, touches);
    cluster.until("reads are answered", |_| !told.lock().is_empty());
    assert!(headers(&mut cluster, 3) < 100, "{} headers came", headers(&mut cluster, 3));
    cluster.check_equal(&[1, 2, 3]);
    // Its checkpoint covers the entries that its WAL lacks.
    cluster.power_cut(3);
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    cluster.has(3, &busy(500));
}

#[test]
fn no_log_skip_when_only_donor_is_complete() {
    let mut cluster = missed(&[]);
    cluster.kill(3);
    write(&mut cluster, &busy(1000));
    cluster.check_equal(&[1, 2]);
    cluster.kill(2);
    cluster.start(3);
    cluster.until("it is handed over", |cluster| cluster.node(3).handoff().is_some_and(|report| report.is_done));
    assert!(headers(&mut cluster, 3) > 500, "{} headers came", headers(&mut cluster, 3));
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
}

/// Two replicas recover one after the other. Their handed-off state is only in memory when the power fails and the
/// third replica loses its disk. Each one's WAL has what the other missed.
#[test]
fn survives_disk_and_power_loss_after_two_handoffs() {
    for donor_is_third in [false, true] {
        let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
        cluster.put(1, "quiet");
        cluster.check_equal(&[1, 2, 3]);
        let mut keys = Vec::new();
        for (back, other) in [(1, 2), (2, 1)] {
            let missed: Vec<String> = (0..110).map(|number| format!("{back}/{number}")).collect();
            (1..=3).for_each(|number| cluster.node(number).core.cx.options.checkpoint_log_bytes = u64::MAX);
            cluster.kill(back);
            let answers: Vec<_> = missed.iter().map(|key| cluster.write(other, key)).collect();
            cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
            keys.extend(missed);
            cluster.run(30);
            if donor_is_third {
                cluster.cut_off(other);
            }
            cluster.start(back);
            cluster.node(back).core.cx.options.handoff.cut_after = u64::MAX / 2;
            cluster.run(3);
            cluster.heal();
            cluster.until("it is up to date", |cluster| {
                cluster.node(back).handoff().is_some_and(|report| report.is_done) && cluster.serves(back)
            });
            cluster.run(30);
        }
        for back in [1, 2] {
            let (handed_over, node) = (report(&mut cluster, back).instance, cluster.node(back));
            assert!(node.core.cx.engine.checkpoints().last_checkpoint() < handed_over, "test precondition");
        }
        (1..=3).for_each(|number| cluster.power_cut(number));
        [1, 2].into_iter().for_each(|number| cluster.start(number));
        cluster.start_empty(3, 1);
        cluster.check_equal(&[1, 2, 3]);
        (1..=3).for_each(|number| cluster.has(number, &keys));
    }
}

#[test]
fn few_missed_batches_are_executed() {
    let mut cluster = missed(&busy(50));
    cluster.check_equal(&[1, 2, 3]);
    assert!(cluster.node(3).handoff().is_none());
}

#[test]
fn requested_keys_are_transferred_first() {
    let mut cluster = missed(&busy(900));
    slow(&mut cluster);
    let touches =
        vec![cluster.touches("busy/7"), cluster.touches("quiet"), cluster.touches("never"), ReadSet::Everything];
    let told = cluster.ask(3, touches);
    let written: Vec<_> = ["busy/9", "new"].iter().map(|key| cluster.execute(3, append(key))).collect();
    let count = |told: &[(ReadyReads, bool)]| {
        let numbers = |passes: &ReadyReads| if let ReadyReads::Some(reads) = passes { reads.len() } else { 4 };
        told.iter().map(|(passes, _)| numbers(passes)).sum::<usize>()
    };
    cluster.until("reads of one key are answered", |_| count(&told.lock()) >= 3);
    cluster.until("writes are answered", |_| written.iter().all(|answer| answer.lock().is_some()));
    let before = report(&mut cluster, 3);
    assert!(before.pulled_keys >= 3 && !before.is_done, "{before:?}");
    assert!(written.iter().all(|answer| answer.lock().take().unwrap().is_ok()));
    assert!(told.lock().iter().all(|(passes, _)| *passes != ReadyReads::Some(vec![3])), "a range needs all of it");
    cluster.until("all reads are answered", |_| count(&told.lock()) >= 4);
    assert!(report(&mut cluster, 3).is_done);
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn only_requested_keys_transfer_before_first_answer() {
    let mut cluster = missed(&busy(900));
    cluster.until("a donor has a cut", |cluster| cluster.node(3).handoff().is_some());
    assert!(
        cluster.node(3).recovery.speedy.dependency_log().entered().is_none(),
        "entries up to the cut need no indexing"
    );
    cluster.run(3);
    assert_eq!(report(&mut cluster, 3).versions, 0);
    // Without any request, the transfer still starts eventually.
    cluster.until("it is handed over", |cluster| cluster.node(3).handoff().is_some_and(|report| report.is_done));
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn blind_writes_do_not_pull_keys() {
    let mut cluster = missed(&busy(900));
    slow(&mut cluster);
    cluster.until("a donor has a cut", |cluster| cluster.node(3).handoff().is_some());
    let written: Vec<_> = ["busy/9", "quiet", "new"].iter().map(|key| cluster.write(3, key)).collect();
    cluster.until("writes are answered", |_| written.iter().all(|answer| answer.lock().is_some()));
    let before = report(&mut cluster, 3);
    assert!(before.pulled_keys == 0 && !before.is_done, "{before:?}");
    // An append needs the existing value.
    let appended: Vec<_> = ["busy/9", "busy/10"].iter().map(|key| cluster.execute(3, append(key))).collect();
    cluster.until("appends are answered", |_| appended.iter().all(|answer| answer.lock().is_some()));
    let after = report(&mut cluster, 3);
    assert!(after.pulled_keys >= 2 && !after.is_done, "{after:?}");
    cluster.check_equal(&[1, 2, 3]);
    cluster.has(3, &busy(500));
}

/// Otherwise all new commands would be executed in one burst at the end.
#[test]
fn independent_new_commands_execute_during_handoff() {
    let mut cluster = missed(&busy(900));
    slow(&mut cluster);
    (1..=3).for_each(|number| cluster.node(number).core.cx.options.checkpoint_log_bytes = u64::MAX);
    cluster.until("the hand-off has begun", |cluster| cluster.node(3).handoff().is_some_and(|it| it.versions > 0));
    // Hold back the rest of the state, so that few of the appended keys have arrived.
    cluster.loses = Some(|message| matches!(message, PeerMessage::Handoff(Handoff::PullRange { .. })));
    // Some writes follow an append that is waiting for the old value, in the same batch or a later one.
    let mut answers: Vec<_> = (400..440).map(|number| cluster.execute(1, append(&format!("busy/{number}")))).collect();
    answers.extend(busy(460).iter().skip(400).chain(&busy(60)).map(|key| cluster.write(1, key)));
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    cluster.until("all are tried", |cluster| cluster.node(3).out_of_order_counts().commands >= 80);
    cluster.run(2);
    assert!(!report(&mut cluster, 3).is_done, "test precondition");
    let node = cluster.node(3);
    let ahead = node.out_of_order_counts().commands;
    assert!((80..=90).contains(&ahead), "{ahead} were executed ahead");
    assert!(node.recovery.speedy.dependency_log().is_executed(node.core.execution.delivered()), "the last one is");
    assert_eq!(report(&mut cluster, 3).pulled_keys, 0, "no key comes ahead of its segment for it");
    cluster.loses = None;
    cluster.check_equal(&[1, 2, 3]);
    assert!(report(&mut cluster, 3).is_done);
}

#[test]
fn handoff_applies_deletions_and_recreations() {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    write(&mut cluster, &busy(500));
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    let remove = |number: usize| Command::from(KeyspaceCommand::Delete { keys: vec![format!("busy/{number}").into()] });
    let removed: Vec<_> = (0..300).map(|number| cluster.execute(1, remove(number))).collect();
    cluster.until("all are answered", |_| removed.iter().all(|answer| answer.lock().is_some()));
    write(&mut cluster, &busy(10));
    cluster.check_equal(&[1, 2]);
    cluster.heal();
    // Read one deleted key and write another before their segments arrive.
    let (gone, back) = (cluster.touches("busy/200"), cluster.write(3, "busy/100"));
    let told = cluster.ask(3, vec![gone]);
    cluster.until("both are answered", |_| back.lock().is_some() && !told.lock().is_empty());
    cluster.check_equal(&[1, 2, 3]);
    assert!(report(&mut cluster, 3).is_done);
    let engine = std::sync::Arc::clone(&cluster.node(3).core.cx.engine);
    let is_there =
        |number: usize| engine.store().read(format!("busy/{number}").as_bytes().into(), 0, |it| it.is_some()).unwrap();
    let there: Vec<usize> = (0..500).filter(|number| is_there(*number)).collect();
    let expected: Vec<usize> = (0..10).chain([100]).chain(300..500).collect();
    assert_eq!(there, expected);
}

#[test]
fn donor_failover_executes_nothing_twice() {
    let mut cluster = missed(&busy(900));
    slow(&mut cluster);
    cluster.until("the hand-off has begun", |cluster| cluster.node(3).handoff().is_some_and(|it| it.versions > 0));
    let first = report(&mut cluster, 3);
    let other = 3 - first.donor.get();
    let add =
        |number: usize| Command::from(StringCommand::Increment { key: format!("count/{}", number % 7).into(), by: 1 });
    let ahead: Vec<_> = (0..20).map(|number| cluster.execute(3, add(number))).collect();
    cluster.until("some are answered", |_| ahead.iter().any(|answer| answer.lock().is_some()));
    // These keys are overwritten before they arrive, and those writes are in the next donor's cut.
    write_at(&mut cluster, 3, &(400..460).map(|number| format!("busy/{number}")).collect::<Vec<_>>());
    cluster.kill(first.donor.get());
    write_at(&mut cluster, other, &busy(100));
    cluster.until("another donor takes over", |cluster| cluster.node(3).handoff().is_some_and(|it| it.is_done));
    let second = report(&mut cluster, 3);
    assert!(second.donor.get() == other && second.pulled_keys < 30, "no more than were waited for: {second:?}");
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn refusing_donor_is_replaced_by_other_peer() {
    for (first, other) in [(1, 2), (2, 1)] {
        let mut cluster = missed(&busy(900));
        cluster.kill(3);
        cluster.node(first).core.cx.options.out_of_order_lag = 0;
        // Make the session with the refusing peer open first.
        cluster.cut_off(other);
        cluster.start(3);
        cluster.run(2);
        cluster.heal();
        cluster.until("it has a donor", |cluster| cluster.node(3).handoff().is_some());
        assert_eq!(report(&mut cluster, 3).donor, id(other));
        cluster.check_equal(&[1, 2, 3]);
    }
}

/// Two of three replicas recover at once, and their donor fails mid-transfer. Neither can be the other's donor, but
/// together they have all the data.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn replicas_restart_from_own_checkpoints_without_donor() {
    let mut cluster = missed(&busy(900));
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    write(&mut cluster, &busy(900));
    cluster.kill(2);
    let donor = &mut cluster.node(1).core.cx.options.handoff;
    (donor.lag, donor.part) = (1, 1);
    cluster.heal();
    let is_begun = |cluster: &mut Cluster, number| cluster.node(number).recovery.phase().is_handoff();
    cluster.until("both have begun", |cluster| is_begun(cluster, 2) && is_begun(cluster, 3));
    cluster.kill(1);
    write_at(&mut cluster, 2, &busy(20));
    cluster.check_equal(&[2, 3]);
    assert!(!cluster.began_again.is_empty(), "test precondition");
    cluster.has(3, &busy(500));
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
}

fn write_at(cluster: &mut Cluster, number: u8, keys: &[String]) {
    let answers: Vec<_> = keys.iter().map(|key| cluster.write(number, key)).collect();
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
}

#[test]
fn crash_during_handoff_restarts_from_checkpoint() {
    let mut cluster = missed(&busy(900));
    slow(&mut cluster);
    for _ in 0..5 {
        cluster.until("the hand-off has begun", |cluster| cluster.node(3).handoff().is_some_and(|it| it.versions > 0));
        cluster.power_cut(3);
        cluster.heal();
    }
    cluster.check_equal(&[1, 2, 3]);
    assert!(report(&mut cluster, 3).is_done);
    // The next start has a checkpoint of the transferred state.
    cluster.put(1, "after");
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn recovering_replica_is_not_a_donor() {
    let mut cluster = Cluster::of(5, RecoveryMode::Handoff);
    cluster.put(1, "quiet");
    cluster.check_equal(&[1, 2, 3, 4, 5]);
    cluster.kill(4);
    cluster.kill(5);
    write(&mut cluster, &busy(900));
    cluster.check_equal(&[1, 2, 3]);
    cluster.heal();
    cluster.check_equal(&[1, 2, 3, 4, 5]);
    for number in [4, 5] {
        let report = report(&mut cluster, number);
        assert!(report.is_done && report.donor.get() <= 3, "{report:?}");
    }
}

#[test]
fn empty_replica_serves_during_handoff() {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    write(&mut cluster, &busy(500));
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    write(&mut cluster, &busy(1500));
    cluster.check_equal(&[1, 2]);
    for number in [1, 2] {
        cluster.node(number).core.cx.options.handoff.per_tick = 8 << 10;
    }
    cluster.start_empty(3, 1);
    let key = "busy/7".to_owned();
    cluster.until("it is admitted", |cluster| cluster.node(3).core.refusal().is_none());
    let node = cluster.node(3);
    assert!(
        node.core.ordering.batches.incarnation() > Some(node.core.cx.incarnation),
        "must exceed every incarnation of the old disk"
    );
    let touches = vec![cluster.touches(&key)];
    let told = cluster.ask(3, touches);
    cluster
        .until("a read is answered", |_| told.lock().iter().any(|(passes, _)| *passes != ReadyReads::Some(Vec::new())));
    let before = report(&mut cluster, 3);
    assert!(before.pulled_keys >= 1 && !before.is_done, "{before:?}");
    cluster.has(3, &[key]);
    assert!(headers(&mut cluster, 3) < 100, "{} headers came", headers(&mut cluster, 3));
    cluster.check_equal(&[1, 2, 3]);
    cluster.power_cut(3);
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    cluster.has(3, &busy(500));
}

/// Entries decided by two replicas are on only their disks while the third lags, so neither may discard its log.
#[test]
fn no_log_skip_while_third_replica_lags() {
    let mut cluster = missed(&busy(10));
    cluster.check_equal(&[1, 2, 3]);
    // Wait until all replicas have exchanged their status.
    cluster.run(30);
    let end = cluster.node(1).executed();
    let may_fast_forward =
        |cluster: &mut Cluster, log_end: Instance| cluster.node(1).fast_forward_for(id(3), log_end).is_some();
    assert!(may_fast_forward(&mut cluster, end));
    assert!(!may_fast_forward(&mut cluster, end.next()), "no replica has reported that entry");
    cluster.cut_off(2);
    cluster.run(2);
    assert!(!may_fast_forward(&mut cluster, end), "the third replica's progress is unknown");
}

#[test]
fn donor_respects_rate_limit() {
    const PER_TICK: u64 = 2 << 10;
    let mut cluster = missed(&busy(900));
    for number in [1, 2] {
        cluster.node(number).core.cx.options.handoff.per_tick = PER_TICK as usize;
    }
    let bytes = |cluster: &mut Cluster| cluster.node(3).handoff().map_or(0, |it| it.bytes);
    let part = cluster.node(1).core.cx.options.handoff.part as u64;
    let (mut ticks, mut given) = (0, 0);
    while !cluster.node(3).handoff().is_some_and(|it| it.is_done) {
        cluster.tick();
        given = bytes(&mut cluster);
        ticks += u64::from(given > 0);
        // The last version in a chunk may exceed the limit.
        assert!(given <= (ticks + 1) * PER_TICK + 2 * part, "{given} bytes in {ticks} ticks");
    }
    assert!(given > 4 * PER_TICK, "{given} bytes are too few to test the limit");
}

#[test]
fn sessions_are_hidden_from_paxos_during_donor_search() {
    let mut cluster = missed(&busy(900));
    // Neither peer can be a donor now: each has too large a backlog, and refuses only after a delay.
    for number in [1, 2] {
        cluster.node(number).core.cx.options.out_of_order_lag = 0;
    }
    cluster.run(5);
    assert!(cluster.node(3).recovery.phase().holds_sessions());
    assert_eq!(cluster.node(3).core.ordering.held_sessions(), 2);
    let known = cluster.node(3).executed();
    assert!(headers(&mut cluster, 3) < 100, "Paxos has already seen a session");
    // One peer fails during the search, so its session must not be passed to Paxos later.
    cluster.kill(2);
    cluster.until("it goes on without", |cluster| !cluster.node(3).recovery.phase().is_seeking_donor());
    assert_eq!(cluster.node(3).core.ordering.held_sessions(), 0);
    cluster.until("it executes", |cluster| cluster.node(3).executed() > known);
    assert!(cluster.node(3).handoff().is_none(), "no donor was available");
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
}

/// Simulates a power cut between the two durable writes of a fast-forward.
#[test]
fn interrupted_fast_forward_completes_after_restart() {
    let mut cluster = missed(&[]);
    cluster.kill(3);
    write(&mut cluster, &busy(500));
    cluster.check_equal(&[1, 2]);
    cluster.run(30);
    let end = cluster.node(1).executed();
    let fast_forward = cluster.node(1).fast_forward_for(id(3), end).expect("both have all of it");
    cluster.put_fast_forward(3, &fast_forward);
    write(&mut cluster, &busy(20));
    cluster.heal();
    assert!(cluster.node(3).recovery.phase().is_handoff(), "it goes on with what it was in the middle of");
    let told = cluster.touches("busy/300");
    let told = cluster.ask(3, vec![told]);
    let is_answered =
        |told: &[(ReadyReads, bool)]| told.iter().any(|(passes, _)| *passes != ReadyReads::Some(Vec::new()));
    cluster.until("a read is answered", |_| is_answered(&told.lock()));
    cluster.check_equal(&[1, 2, 3]);
    assert!(report(&mut cluster, 3).is_done && report(&mut cluster, 3).instance >= end);
    cluster.has(3, &busy(500));
}

/// The backlog that builds up during a hand-off can be as large as the one that triggered it.
#[test]
fn backlog_after_handoff_is_replayed() {
    let mut cluster = missed(&busy(900));
    slow(&mut cluster);
    cluster.until("the hand-off has begun", |cluster| cluster.node(3).handoff().is_some_and(|it| it.versions > 0));
    let first = report(&mut cluster, 3);
    cluster.node(3).core.cx.options.slice_batches = 1;
    let mut answers = Vec::new();
    while !report(&mut cluster, 3).is_done {
        // Appends need the existing value, so they cannot execute during the hand-off.
        answers.extend(busy(60).iter().map(|key| cluster.execute(1, append(key))));
        cluster.tick();
    }
    assert!(
        cluster.node(3).core.execution.backlog().len() >= cluster.node(3).core.cx.options.handoff.lag,
        "test precondition"
    );
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(report(&mut cluster, 3).instance, first.instance, "it was handed over once");
}

/// Keys that the recovering replica already has cost only their hashes, so many fit in one chunk.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn chunks_cover_more_keys_when_little_changed() {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    write(&mut cluster, &(0..2000).map(|number| format!("old/{number}")).collect::<Vec<_>>());
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    write(&mut cluster, &vec!["one".to_owned(); 300]);
    cluster.check_equal(&[1, 2]);
    slow(&mut cluster);
    cluster.run(30);
    cluster.heal();
    cluster.until("the hand-off has begun", |cluster| cluster.node(3).handoff().is_some());
    let mut ticks = 0;
    while !report(&mut cluster, 3).is_done {
        cluster.tick();
        ticks += 1;
        assert!(ticks < 20, "{:?}", report(&mut cluster, 3));
    }
    cluster.check_equal(&[1, 2, 3]);
    assert!(report(&mut cluster, 3).versions < 10);
}
