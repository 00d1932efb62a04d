//! Rounds on top of undecided batches, and submissions that follow unanswered ones.

use super::{Outcomes, begin, call, count, finish, increment, interpret, settle, three, values, wait};
use crate::batch::round::{Caller, Client, Ending, Owner};
use crate::node::tests::cluster::Cluster;
use skink_engine::command::{ReadTime, Reply, StringCommand};
use std::sync::Arc;

/// Returns an idle cluster whose leader hears no follower, so that nothing is decided, and the leader.
fn undecided() -> (Cluster, u8) {
    let (mut cluster, leader, _) = three();
    cluster.silent = (1..=3).map(|from| (from, leader)).collect();
    (cluster, leader)
}

/// Submits calls, and runs their round if one can begin.
fn run(cluster: &mut Cluster, at: u8, keys: &[&str]) -> Outcomes {
    let answer = call(cluster, at, keys);
    settle(cluster);
    answer
}

fn unexecuted(cluster: &mut Cluster, at: u8) -> u64 {
    let node = cluster.node(at);
    node.core.paxos().accepted().get() - node.executed().get()
}

fn call_after(cluster: &mut Cluster, at: u8, client: &Arc<Client>, follows_previous: bool, keys: &[&str]) -> Outcomes {
    let answer = Outcomes::default();
    let (told, calls) = (Arc::clone(&answer), keys.iter().map(|key| key.to_string().into()).collect());
    let caller = Some(Caller { client: Arc::downgrade(client), follows_previous });
    cluster.node(at).submit_calls(Owner::default(), calls, caller, Box::new(move |it| *told.lock() = Some(it)));
    answer
}

#[test]
fn rounds_build_on_undecided_ones_and_nobody_else_sees_their_writes() {
    let (mut cluster, leader) = undecided();
    let first = run(&mut cluster, leader, &["n"]);
    let write = cluster.write(leader, "other");
    let later = [(); 2].map(|()| run(&mut cluster, leader, &["n"]));
    assert_eq!(unexecuted(&mut cluster, leader), 4);
    assert!(first.lock().is_none() && later.iter().all(|answer| answer.lock().is_none()));
    let read = StringCommand::Read { key: "n".into() }.into();
    let store = cluster.node(leader).core.cx.engine.store();
    assert_eq!(store.read_local(&read, ReadTime::at(0)).unwrap(), Some(Reply::Missing));
    cluster.silent.clear();
    assert_eq!([&first, &later[0], &later[1]].map(|answer| values(&mut cluster, answer)), [[1], [2], [3]]);
    wait(&mut cluster, &write).unwrap();
}

#[test]
fn call_waits_for_an_undecided_write_to_its_key() {
    let (mut cluster, leader) = undecided();
    let first = run(&mut cluster, leader, &["n"]);
    let write = cluster.execute(leader, increment(b"n"));
    let second = run(&mut cluster, leader, &["n"]);
    assert_eq!(unexecuted(&mut cluster, leader), 2);
    cluster.silent.clear();
    assert_eq!([first, second].map(|answer| values(&mut cluster, &answer)), [[1], [3]]);
    assert_eq!(wait(&mut cluster, &write), Ok(vec![Reply::Integer(2)]));
}

#[test]
fn undecided_rounds_are_bounded_in_number_and_in_memory() {
    let long_reply = "n".to_owned() + &" ".repeat(16 << 20);
    for (key, calls, max_rounds) in [("n", 260, 256), (&long_reply, 6, 4)] {
        let (mut cluster, leader) = undecided();
        let answers: Vec<Outcomes> = (0..calls).map(|_| run(&mut cluster, leader, &[key])).collect();
        assert!(unexecuted(&mut cluster, leader) <= max_rounds);
        cluster.silent.clear();
        assert!(answers.iter().flat_map(|answer| values(&mut cluster, answer)).eq(1..=calls));
    }
}

#[test]
fn next_round_does_not_see_discarded_writes() {
    let (mut cluster, leader) = undecided();
    let (first, mut round) = begin(&mut cluster, leader, &["n", "n"]);
    round.run_next(interpret);
    round.run_next(|call, draft| {
        interpret(call, draft);
        Ending::Discard("0".into())
    });
    drop(round);
    let second = run(&mut cluster, leader, &["n"]);
    cluster.silent.clear();
    assert_eq!([first, second].map(|answer| values(&mut cluster, &answer)), [vec![1, 0], vec![2]]);
}

#[test]
fn aborted_round_aborts_its_successors_and_their_calls_take_effect_once() {
    let (mut cluster, leader, follower) = three();
    cluster.cut_off(leader);
    let answers = [(); 3].map(|()| run(&mut cluster, leader, &["n"]));
    assert_eq!(unexecuted(&mut cluster, leader), 3);
    let write = cluster.execute(follower, increment(b"n"));
    assert_eq!(wait(&mut cluster, &write), Ok(vec![Reply::Integer(1)]));
    cluster.heal();
    let mut all = answers.map(|answer| values(&mut cluster, &answer)[0]);
    all.sort_unstable();
    assert_eq!((all, count(&mut cluster, follower)), ([2, 3, 4], 4));
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn submission_runs_only_after_all_calls_of_the_one_that_it_follows() {
    let long_reply = "n".to_owned() + &" ".repeat(300 << 10);
    for (first_calls, completed, expected) in
        [(["n", "n"], 2, vec![3]), (["n", "n"], 1, vec![]), (["n", &long_reply], 2, vec![])]
    {
        let (mut cluster, _, follower) = three();
        let client = Arc::default();
        cluster.rounds = Some(Vec::new());
        let first = call_after(&mut cluster, follower, &client, false, &first_calls);
        settle(&mut cluster);
        let mut round = cluster.rounds.take().unwrap().remove(0);
        let second = call_after(&mut cluster, follower, &client, true, &["n"]);
        settle(&mut cluster);
        if completed == first_calls.len() {
            finish(round);
        } else {
            round.run_next(interpret);
            drop(round);
        }
        assert_eq!((values(&mut cluster, &first).len(), values(&mut cluster, &second)), (completed, expected));
    }
}
