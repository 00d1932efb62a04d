//! Script rounds. Each call increments the key that it names, and its reply is the new value.

mod in_flight;
mod runaways;

use super::cluster::{Answer, Cluster, id};
use super::cycle::at_rest;
use super::handoff::{busy, missed, report, slow};
use crate::batch::round::{CallOutcome, Caller, Client, Ending, Owner, Round};
use crate::batch::{BatchOutcome, Refusal, WriteError};
use crate::constants::sizes::MAX_SUBMISSION_CALLS;
use crate::node::message::{PeerMessage, ScriptMessage};
use crate::node::{Channel, Output, Step};
use crate::paxos::{Ballot, MembershipChange};
use crate::types::wire::WireVersion;
use bytes::Bytes;
use skink_engine::command::{Command, Expiry, Put, PutMode, Reply, StringCommand};
use skink_engine::engine::{Draft, DraftError};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

type Outcomes = Answer<Vec<CallOutcome>>;

fn increment(key: &[u8]) -> Command {
    StringCommand::Increment { key: Bytes::copy_from_slice(key), by: 1 }.into()
}

/// Runs a call. Its reply is padded with as many spaces as it has itself.
fn interpret(call: &Bytes, draft: &mut Draft) -> Ending {
    let key = call.trim_ascii();
    let value = match draft.evaluate(&increment(key)) {
        Ok(Reply::Integer(value)) => value,
        Err(DraftError::Conflict) => return Ending::Discard("no client may see this".into()),
        other => panic!("not a counter: {other:?}"),
    };
    Ending::Commit((value.to_string() + &" ".repeat(call.len() - key.len())).into())
}

pub(super) fn finish(mut round: Round) {
    while round.run_next(interpret) {}
}

pub(super) fn call(cluster: &mut Cluster, at: u8, keys: &[&str]) -> Outcomes {
    call_as(cluster, at, Owner::default(), keys)
}

fn call_as(cluster: &mut Cluster, at: u8, owner: Owner, keys: &[&str]) -> Outcomes {
    let answer = Outcomes::default();
    let (told, calls) = (Arc::clone(&answer), keys.iter().map(|key| key.to_string().into()).collect());
    cluster.node(at).submit_calls(owner, calls, None, Box::new(move |outcomes| *told.lock() = Some(outcomes)));
    answer
}

/// Submits calls, and returns their round before it runs.
fn begin(cluster: &mut Cluster, at: u8, keys: &[&str]) -> (Outcomes, Round) {
    begin_as(cluster, at, Owner::default(), keys)
}

fn begin_as(cluster: &mut Cluster, at: u8, owner: Owner, keys: &[&str]) -> (Outcomes, Round) {
    cluster.rounds = Some(Vec::new());
    let answer = call_as(cluster, at, owner, keys);
    cluster.until("a round begins", |cluster| cluster.rounds.as_ref().is_some_and(|it| !it.is_empty()));
    (answer, cluster.rounds.take().unwrap().remove(0))
}

fn wait<T>(cluster: &mut Cluster, answer: &Answer<T>) -> T {
    cluster.until("it is answered", |_| answer.lock().is_some());
    answer.lock().take().unwrap()
}

fn values(cluster: &mut Cluster, answer: &Outcomes) -> Vec<usize> {
    let parse = |it: CallOutcome| std::str::from_utf8(&it.unwrap()).unwrap().trim().parse().unwrap();
    wait(cluster, answer).into_iter().map(parse).collect()
}

fn is_declined(answer: &Outcomes) -> bool {
    *answer.lock() == Some(vec![Err(Refusal::ShuttingDown.into())])
}

/// Increments `n` with another call, and returns its earlier value.
pub(super) fn count(cluster: &mut Cluster, at: u8) -> usize {
    let answer = call(cluster, at, &["n"]);
    values(cluster, &answer)[0] - 1
}

/// Runs cycles without a tick, and only on replicas that have messages or ask for one.
fn settle(cluster: &mut Cluster) {
    for _ in 0..200 {
        let is_due = |at: &u8| {
            cluster.runs(*at)
                && (cluster.receive(id(*at)).unwrap() | cluster.take(id(*at)) || cluster.node(*at).has_work())
        };
        let due: Vec<u8> = (1..=3).filter(is_due).collect();
        if due.is_empty() {
            return;
        }
        due.into_iter().for_each(|at| _ = cluster.cycle(id(at)));
    }
    panic!("a replica is in a busy loop");
}

/// Returns an idle cluster, its leader and a follower.
fn three() -> (Cluster, u8, u8) {
    let (cluster, leader) = at_rest();
    (cluster, leader, leader % 3 + 1)
}

#[test]
fn held_writes_precede_the_next_round_and_nothing_waits_for_a_tick() {
    let (mut cluster, leader, follower) = three();
    let (first, round) = begin(&mut cluster, follower, &["n", "n"]);
    let second = call(&mut cluster, leader, &["n"]);
    let writes = [leader, follower].map(|at| cluster.execute(at, increment(b"n")));
    settle(&mut cluster);
    assert!(writes.iter().all(|write| write.lock().is_none()));
    finish(round);
    settle(&mut cluster);
    assert!(first.lock().is_some() && second.lock().is_some());
    assert_eq!((values(&mut cluster, &first), values(&mut cluster, &second)), (vec![1, 2], vec![5]));
}

#[test]
fn reads_continue_during_a_round() {
    let (mut cluster, leader, _) = three();
    let (_, round) = begin(&mut cluster, leader, &["n"]);
    (1..=3).for_each(|at| cluster.is_there(at, &["before".into()]));
    assert!(!round.cancel_flag().load(Ordering::SeqCst));
}

#[test]
fn deadline_keeps_complete_calls_fails_the_running_one_and_yields_to_writes() {
    let (mut cluster, leader, follower) = three();
    let (answer, mut round) = begin(&mut cluster, follower, &["n"; 3]);
    let (write, next) = (cluster.write(leader, "held"), call(&mut cluster, leader, &["n"]));
    round.run_next(interpret);
    round.run_next(|call, draft| {
        wait(&mut cluster, &write).unwrap();
        interpret(call, draft)
    });
    assert!(!round.run_next(interpret));
    let outcomes = wait(&mut cluster, &answer);
    assert!(matches!(outcomes[..], [Ok(_), Err(WriteError::Refused(Refusal::Rejected(_)))]), "{outcomes:?}");
    (0..50).for_each(|_| cluster.put(follower, "free"));
    settle(&mut cluster);
    assert!(next.lock().is_none());
    assert_eq!(values(&mut cluster, &next), [2]);
}

#[test]
fn round_is_cancelled_at_its_deadline_and_pauses_the_request_clock() {
    let (mut cluster, leader, _) = three();
    cluster.node(leader).core.cx.options.script_timeout = Duration::from_millis(1500);
    let (_, mut round) = begin(&mut cluster, leader, &["n"]);
    let is_cancelled = Arc::clone(round.cancel_flag());
    assert!(round.run_next(|call, draft| {
        let last = (0..200).find(|_| {
            cluster.tick();
            is_cancelled.load(Ordering::SeqCst)
        });
        assert_eq!(last, Some(150));
        assert!((1..=3).all(|at| cluster.node(at).is_request_clock_paused()));
        interpret(call, draft)
    }));
    assert_eq!(count(&mut cluster, leader), 0);
}

/// Like `three`, with a request timeout of 100 ticks and a far longer script timeout.
fn impatient() -> (Cluster, u8, u8) {
    let (mut cluster, leader, follower) = three();
    for at in 1..=3 {
        let options = &mut cluster.node(at).core.cx.options;
        options.request_timeout = Duration::from_secs(1);
        options.script_timeout = Duration::from_secs(30);
    }
    (cluster, leader, follower)
}

#[test]
fn writes_and_calls_outlast_several_long_rounds() {
    let (mut cluster, leader, _) = impatient();
    let incidents = [1, 2, 3].map(|at| cluster.node(at).incidents());
    cluster.rounds = Some(Vec::new());
    let calls = [1, 2, 3, 1, 2, 3].map(|at| call(&mut cluster, at, &["n"]));
    for _ in &calls {
        cluster.until("a round begins", |cluster| cluster.rounds.as_ref().is_some_and(|rounds| !rounds.is_empty()));
        let mut round = cluster.rounds.as_mut().unwrap().remove(0);
        let writes = [1, 2, 3].map(|at| cluster.write(at, "held"));
        assert!(round.run_next(|call, draft| {
            cluster.run(150);
            interpret(call, draft)
        }));
        assert!(writes.iter().all(|write| write.lock().is_none()));
        drop(round);
        for write in &writes {
            wait(&mut cluster, write).unwrap();
        }
    }
    let mut all = calls.map(|answer| values(&mut cluster, &answer)[0]);
    all.sort_unstable();
    assert_eq!((all, cluster.leader()), ([1, 2, 3, 4, 5, 6], Some(leader)));
    assert_eq!([1, 2, 3].map(|at| cluster.node(at).incidents()), incidents);
}

#[test]
fn lock_that_has_waited_for_a_long_round_gets_its_whole_lifetime() {
    let (mut cluster, leader, follower) = impatient();
    let lock = Command::from(Put { expiry: Expiry::InMs(1000), ..Put::new(PutMode::Create, "lock", "owner") });
    let (_, round) = begin(&mut cluster, leader, &["n"]);
    let first = cluster.execute(follower, lock.clone());
    cluster.run(300);
    finish(round);
    assert!(!wait(&mut cluster, &first).unwrap()[0].is_failure());
    let second = cluster.execute(leader, lock);
    assert!(wait(&mut cluster, &second).unwrap()[0].is_failure());
}

#[test]
fn calls_of_clients_that_leave_during_a_long_round_do_not_run() {
    let (mut cluster, leader, _) = impatient();
    let (_, round) = begin(&mut cluster, leader, &["n"]);
    let client = Arc::new(Client::default());
    for at in 1..=3 {
        cluster.node(at).submit_calls(
            Owner::default(),
            vec!["n".into()],
            Some(Caller { client: Arc::downgrade(&client), follows_previous: false }),
            Box::new(drop),
        );
    }
    cluster.run(50);
    let patient = call(&mut cluster, leader, &["n"]);
    drop(client);
    cluster.run(10);
    assert!((1..=3).all(|at| cluster.node(at).awaits_long_script()));
    finish(round);
    assert_eq!(values(&mut cluster, &patient), [2]);
    cluster.run(50);
    assert_eq!(count(&mut cluster, leader), 2);
    assert!((1..=3).all(|at| !cluster.node(at).awaits_long_script() && cluster.node(at).scripts.outstanding() == 0));
}

#[test]
fn earlier_client_of_a_round_does_not_wait_for_its_long_call() {
    let (mut cluster, leader, _) = impatient();
    let short = call(&mut cluster, leader, &["n"]);
    let (long, mut round) = begin(&mut cluster, leader, &["n"]);
    assert!(round.run_next(interpret));
    assert!(round.run_next(|call, draft| {
        cluster.run(30);
        assert!(short.lock().is_some());
        interpret(call, draft)
    }));
    assert_eq!([short, long].map(|answer| values(&mut cluster, &answer)), [[1], [2]]);
}

#[test]
fn requests_outlast_the_slow_commit_of_a_long_round() {
    let (mut cluster, _, follower) = impatient();
    let (answer, round) = begin(&mut cluster, follower, &["n"]);
    cluster.run(30);
    cluster.loses = Some(|message| matches!(message, PeerMessage::Payload { .. }));
    finish(round);
    let writes = [1, 2, 3].map(|at| cluster.write(at, "held"));
    cluster.run(400);
    assert!(answer.lock().is_none());
    cluster.loses = None;
    assert_eq!(values(&mut cluster, &answer), [1]);
    assert!(writes.iter().all(|write| wait(&mut cluster, write).is_ok()));
    cluster.run(20);
    assert!((1..=3).all(|at| !cluster.node(at).is_request_clock_paused()));
}

#[test]
fn long_round_does_not_hide_a_partition() {
    for is_leader in [false, true] {
        let (mut cluster, leader, follower) = impatient();
        let (_, _round) = begin(&mut cluster, leader, &["n"]);
        cluster.run(30);
        let apart = if is_leader { leader } else { follower };
        // It still hears the others.
        cluster.silent = (1..=3).map(|to| (apart, to)).collect();
        let write = cluster.write(apart, "lost");
        // The contact timeout, and then the request timeout.
        (0..160).for_each(|_| cluster.tick_with_delay());
        assert!(matches!(*write.lock(), Some(Err(WriteError::Uncertain(_)))));
        assert_eq!(cluster.node(follower % 3 + 1).status().leader != Some(id(leader)), is_leader);
    }
}

#[test]
fn busy_peer_stays_in_contact_without_statuses() {
    let (mut cluster, leader, follower) = three();
    cluster.loses = Some(|message| matches!(message, PeerMessage::Status(..)));
    for _ in 0..80 {
        cluster.say(follower, leader, |_| PeerMessage::Busy.encode(WireVersion::NEWEST).0);
        cluster.advance_clock(leader, 10);
        cluster.tick();
    }
    assert_eq!(cluster.node(leader).status().overdue, [id(follower % 3 + 1)]);
}

/// Commits a round in `ms` milliseconds of the leader's clock.
fn commit_in(cluster: &mut Cluster, leader: u8, ms: u64) {
    let (answer, round) = begin(cluster, leader, &["other"]);
    finish(round);
    cluster.cycle(id(leader));
    cluster.advance_clock(leader, ms);
    wait(cluster, &answer);
}

#[test]
fn round_lasts_as_long_as_a_commit_until_a_write_waits() {
    // Each call takes 4 ms.
    for (commit_ms, write_after, expected) in
        [(0, None, 2), (40, None, 10), (400, None, 27), (40, Some(1), 2), (40, Some(7), 7)]
    {
        let (mut cluster, leader, follower) = three();
        commit_in(&mut cluster, leader, commit_ms);
        let (answer, mut round) = begin(&mut cluster, leader, &["n"; 30]);
        let mut calls = 0;
        while round.run_next(interpret) {
            calls += 1;
            cluster.advance_clock(leader, 4);
            if write_after == Some(calls) {
                cluster.write(follower, "held");
            }
            settle(&mut cluster);
        }
        drop(round);
        assert_eq!(values(&mut cluster, &answer).len(), expected, "{commit_ms} ms, a write after {write_after:?}");
    }
}

#[test]
fn extension_postpones_the_deadline_unless_a_write_waits() {
    for (has_write, expected) in [(false, 105), (true, 100)] {
        let (mut cluster, leader, _) = three();
        commit_in(&mut cluster, leader, 60);
        let (_, round) = begin(&mut cluster, leader, &["n"]);
        if has_write {
            cluster.write(leader, "held");
        }
        let last = (0..200).find(|_| {
            cluster.tick();
            round.cancel_flag().load(Ordering::SeqCst)
        });
        assert_eq!(last, Some(expected));
    }
}

#[test]
fn round_that_never_runs_is_repeated() {
    let (mut cluster, _, follower) = three();
    let (answer, _round) = begin(&mut cluster, follower, &["n"]);
    assert_eq!(values(&mut cluster, &answer), [1]);
}

/// Partitions the leader during a round. It still proposes the batch, but its successor increments `n` instead.
fn depose(cluster: &mut Cluster, leader: u8, follower: u8) -> Outcomes {
    let (answer, round) = begin(cluster, leader, &["n"]);
    cluster.cut_off(leader);
    finish(round);
    settle(cluster);
    let write = cluster.execute(follower, increment(b"n"));
    assert_eq!(wait(cluster, &write), Ok(vec![Reply::Integer(1)]));
    answer
}

#[test]
fn deposed_leaders_batch_aborts_and_its_call_takes_effect_once() {
    let (mut cluster, leader, follower) = three();
    let answer = depose(&mut cluster, leader, follower);
    assert!(answer.lock().is_none());
    cluster.heal();
    assert_eq!(values(&mut cluster, &answer), [2]);
    assert_eq!(count(&mut cluster, follower), 2);
}

#[test]
fn leftover_batch_does_not_block_a_leader_that_returns() {
    let (mut cluster, leader, follower) = three();
    let answer = depose(&mut cluster, leader, follower);
    cluster.loses = Some(|message| matches!(message, PeerMessage::Propose(_)));
    cluster.heal();
    cluster.until("it follows", |cluster| cluster.serves(leader));
    assert!(answer.lock().is_none());
    (1..=3).filter(|at| *at != leader).for_each(|at| cluster.node(at).begin_shutdown());
    cluster.until("it leads again", |cluster| cluster.leader() == Some(leader));
    assert_eq!(values(&mut cluster, &answer), [2]);
    assert_eq!(count(&mut cluster, follower), 2);
}

#[test]
fn stop_sign_cancels_a_round_and_its_call_takes_effect_once() {
    for removes_leader in [false, true] {
        let (mut cluster, leader, follower) = three();
        let (answer, mut round) = begin(&mut cluster, follower, &["n"]);
        round.run_next(interpret);
        let replica = id(if removes_leader { leader } else { follower % 3 + 1 });
        cluster.change(leader, MembershipChange::Remove { replica }).unwrap();
        assert_eq!(values(&mut cluster, &answer), [1]);
        finish(round);
        assert_eq!(count(&mut cluster, follower), 1);
    }
}

#[test]
fn call_at_a_lost_leader_is_uncertain_and_is_not_sent_again() {
    for is_committed in [false, true] {
        let (mut cluster, leader, follower) = three();
        let (answer, round) = begin(&mut cluster, follower, &["n"]);
        cluster.loses = Some(|message| matches!(message, PeerMessage::Script(_)));
        if is_committed {
            finish(round);
            settle(&mut cluster);
        }
        cluster.kill(leader);
        cluster.loses = None;
        assert!(matches!(wait(&mut cluster, &answer)[..], [Err(WriteError::Uncertain(_))]));
        assert_eq!(count(&mut cluster, follower), usize::from(is_committed));
    }
}

#[test]
fn call_does_not_wait_for_a_deposed_leader_that_only_sends() {
    let (mut cluster, leader, follower) = three();
    cluster.silent = (1..=3).map(|from| (from, leader)).collect();
    let answer = call(&mut cluster, follower, &["n"]);
    (0..110).for_each(|_| cluster.tick_with_delay());
    assert!(matches!(answer.lock().as_deref(), Some([Err(WriteError::Uncertain(_))])));
    assert_eq!(count(&mut cluster, follower), 0);
}

#[test]
fn planned_shutdown_leaves_no_call_uncertain() {
    for (is_leader, hands_over) in [(true, true), (true, false), (false, true)] {
        let (mut cluster, leader, follower) = three();
        let (stopping, other) = (if is_leader { leader } else { follower }, follower % 3 + 1);
        let mut answers = Vec::new();
        let mut load_until = |cluster: &mut Cluster, replicas: &[u8], is_done: &dyn Fn(&mut Cluster) -> bool| {
            assert!((0..500).any(|_| {
                answers.extend(replicas.iter().map(|at| call(cluster, *at, &["n"])));
                cluster.tick_with_delay();
                is_done(cluster)
            }));
        };
        (0..5).for_each(|_| load_until(&mut cluster, &[1, 2, 3], &|_| true));
        if hands_over {
            cluster.node(stopping).begin_shutdown();
            load_until(&mut cluster, &[1, 2, 3], &|it| it.node(stopping).has_handed_over());
        }
        cluster.node(stopping).close_calls();
        load_until(&mut cluster, &[other], &|it| it.node(stopping).outstanding() == 0);
        cluster.node(stopping).shut_down();
        cluster.take(id(stopping));
        cluster.kill(stopping);
        answers.retain(|answer| !is_declined(answer));
        let mut all: Vec<_> = answers.iter().flat_map(|answer| values(&mut cluster, answer)).collect();
        all.sort_unstable();
        assert_eq!(all, Vec::from_iter(1..=answers.len()));
    }
}

#[test]
fn shutdown_waits_for_the_running_round_but_not_for_the_queue() {
    for is_leader in [false, true] {
        let (mut cluster, leader, follower) = three();
        let (stopping, other) = (if is_leader { leader } else { follower }, follower % 3 + 1);
        let (running, round) = begin(&mut cluster, stopping, &["n"]);
        let [foreign, own] = [other, stopping].map(|at| {
            let answer = call(&mut cluster, at, &["n"]);
            settle(&mut cluster);
            answer
        });
        cluster.rounds = Some(Vec::new());
        cluster.node(stopping).close_calls();
        settle(&mut cluster);
        assert!(is_declined(&own) && cluster.node(stopping).outstanding() > 0);
        finish(round);
        settle(&mut cluster);
        assert_eq!(cluster.node(stopping).outstanding(), 0);
        cluster.kill(stopping);
        cluster.rounds.take().into_iter().flatten().for_each(finish);
        assert_eq!([running, foreign].map(|answer| values(&mut cluster, &answer)), [[1], [2]]);
        assert_eq!(count(&mut cluster, other), 2);
    }
}

#[test]
fn peer_that_connects_during_a_shutdown_sends_no_call() {
    for is_informed in [false, true] {
        let (mut cluster, leader, follower) = three();
        cluster.cut_off(follower);
        cluster.node(leader).close_calls();
        cluster.heal();
        if is_informed {
            settle(&mut cluster);
        }
        let answer = call(&mut cluster, follower, &["n"]);
        cluster.cycle(id(follower));
        cluster.kill(leader);
        assert_eq!(values(&mut cluster, &answer), [1]);
    }
}

#[test]
fn shutdown_waits_briefly_for_a_peer_that_has_just_connected() {
    let (mut cluster, leader, _) = three();
    cluster.cut_off(leader);
    cluster.heal();
    let node = cluster.node(leader);
    node.close_calls();
    for (ticks, peers) in [(5, 2), (50, 0)] {
        (0..ticks).for_each(|_| node.tick().unwrap());
        assert_eq!(node.outstanding(), peers);
    }
}

#[test]
fn follower_serves_calls_during_its_handoff() {
    let mut cluster = missed(&busy(900));
    slow(&mut cluster);
    assert_eq!(count(&mut cluster, 3), 0);
    assert!(!report(&mut cluster, 3).is_done);
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn standalone_server_replays_before_a_round_but_does_not_hold_writes() {
    let mut cluster = Cluster::new(1);
    let writes: Vec<_> = (0..200).map(|_| cluster.execute(1, increment(b"n"))).collect();
    wait(&mut cluster, &writes[199]).unwrap();
    cluster.kill(1);
    cluster.start(1);
    let answer = call(&mut cluster, 1, &["n"]);
    cluster.cycle(id(1));
    let write = cluster.write(1, "new");
    assert!((0..100).any(|_| {
        cluster.cycle(id(1));
        write.lock().is_some()
    }));
    assert!(answer.lock().is_none() && cluster.node(1).executed().get() < 200);
    assert_eq!(values(&mut cluster, &answer), [201]);
}

#[test]
fn large_messages_wait_for_capacity_on_the_payload_channel() {
    let (mut cluster, _, follower) = three();
    let large = "n".to_owned() + &" ".repeat(600 << 10);
    let answers = [(); 3].map(|()| call(&mut cluster, follower, &[&large]));
    settle(&mut cluster);
    assert!(answers.iter().all(|answer| answer.lock().is_some()));
    assert_eq!(answers.map(|answer| values(&mut cluster, &answer)[0]), [1, 2, 3]);
    call(&mut cluster, follower, &[&large]);
    for (capacity, expected) in [(0, None), (1, Some(Channel::Payload))] {
        let (node, mut next) = (cluster.node(follower), Some(Step::Begin));
        while let Some(step) = next {
            super::cluster::write_wal(node).unwrap();
            next = node.run(step, &|_| capacity).unwrap();
        }
        let channel = node.take_outputs().into_iter().find_map(|output| match output {
            Output::Send { channel, head, .. } if head.len() > large.len() => Some(channel),
            _ => None,
        });
        assert_eq!(channel, expected);
        assert!(capacity > 0 || !node.has_work());
    }
}

/// Submits a call and a write at the leader in every tick, while fewer than `clients` of their kind wait. Returns the
/// most message delays that a call and a write have waited.
fn delays_under_load(cluster: &mut Cluster, leader: u8, clients: usize) -> (usize, usize) {
    let mut calls: Vec<(usize, Outcomes)> = Vec::new();
    let mut writes: Vec<(usize, Answer<BatchOutcome>)> = Vec::new();
    let mut most = (0, 0);
    for now in 0..100 {
        calls.extend((calls.len() < clients).then(|| (now, call(cluster, leader, &["n"]))));
        writes.extend((writes.len() < clients).then(|| (now, cluster.write(leader, "unrelated"))));
        cluster.tick_with_delay();
        most = (most.0.max(now - calls[0].0), most.1.max(now - writes[0].0));
        calls.retain(|(_, answer)| answer.lock().take().map(|mut it| it.remove(0).unwrap()).is_none());
        writes.retain(|(_, answer)| answer.lock().take().map(Result::unwrap).is_none());
    }
    most
}

#[test]
fn calls_and_writes_under_load_take_one_round_trip() {
    let (mut cluster, leader, _) = three();
    let (call, write) = delays_under_load(&mut cluster, leader, 100);
    assert!(call <= 3 && write <= 3, "{call} and {write} message delays");
}

#[test]
fn neither_calls_nor_writes_starve_under_a_shut_window() {
    let (mut cluster, leader, _) = three();
    (1..=3).for_each(|at| cluster.node(at).core.cx.options.flow_window = 1);
    let (call, write) = delays_under_load(&mut cluster, leader, 4);
    assert!(cluster.node(leader).flow.held_ticks() > 0);
    assert!(call <= 20 && write <= 40, "{call} and {write} message delays");
}

#[test]
fn calls_do_not_starve_if_a_commit_takes_longer_than_a_script_may_run() {
    let (mut cluster, leader, _) = three();
    cluster.node(leader).core.cx.options.script_timeout = Duration::from_millis(10);
    let (call, _) = delays_under_load(&mut cluster, leader, 100);
    assert!(call <= 5, "{call} message delays");
}

#[test]
fn invalid_script_messages_have_no_effect() {
    let (mut cluster, leader, follower) = three();
    let (answer, round) = begin(&mut cluster, follower, &["n"]);
    let (ballot, other) = (cluster.node(leader).core.paxos().promise(), follower % 3 + 1);
    let run = |ballot, count| ScriptMessage::Run {
        id: u64::MAX,
        ballot,
        calls: vec!["n".into(); count],
        owner: Owner::default(),
        after: None,
    };
    let ran = |id, count| ScriptMessage::Ran { id, outcomes: vec![Ok("9".into()); count] };
    for (from, to, message) in [
        (other, leader, run(ballot, 0)),
        (other, leader, run(ballot, MAX_SUBMISSION_CALLS + 1)),
        (other, leader, run(Ballot::NONE, 1)),
        (other, follower, run(ballot, 1)),
        (other, follower, ran(1, 0)),
        (other, follower, ran(1, 1)),
        (leader, follower, ran(1, 2)),
        (leader, follower, ran(u64::MAX, 1)),
        (other, follower, ScriptMessage::Closing),
        (leader, follower, ScriptMessage::Closed),
    ] {
        cluster.say(from, to, |_| PeerMessage::Script(message).encode(WireVersion::NEWEST).0);
        settle(&mut cluster);
    }
    finish(round);
    assert_eq!(values(&mut cluster, &answer), [1]);
    assert_eq!(count(&mut cluster, follower), 1);
}
