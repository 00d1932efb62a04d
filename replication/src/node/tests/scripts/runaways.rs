//! `SCRIPT KILL` and the short time limit.

use super::{Outcomes, begin, begin_as, call, call_as, count, increment, interpret, settle, three, values, wait};
use crate::batch::round::{Ending, KILL_CALL, KILL_DENIED, KILLED, Owner, Round, UserId};
use crate::batch::{Refusal, WriteError};
use crate::constants::sizes::CALL_WINDOW_BYTES;
use crate::node::tests::cluster::Cluster;
use std::time::Duration;

/// Ticks between the short limit and the timeout of [`patient`], and beyond both.
const SLOW: usize = 120;
const ENDLESS: usize = 220;
/// Stands for a large plain request.
const NO_SCRIPT: u8 = 0;
const OTHER: Owner = Owner { user: UserId([1; 16]), is_admin: false };
const ADMIN: Owner = Owner { user: UserId([2; 16]), is_admin: true };

fn kill(cluster: &mut Cluster, at: u8) -> Outcomes {
    kill_as(cluster, at, Owner::default())
}

fn kill_as(cluster: &mut Cluster, at: u8, owner: Owner) -> Outcomes {
    call_as(cluster, at, owner, &[str::from_utf8(KILL_CALL).unwrap()])
}

fn has_killed(cluster: &mut Cluster, kill: &Outcomes) -> bool {
    wait(cluster, kill).remove(0).unwrap() == KILLED
}

/// Runs a round's last call as this script, which writes and then lasts as long as `during`.
fn run_script(mut round: Round, script: u8, during: impl FnOnce()) {
    let current = round.current_script();
    assert!(round.run_next(|call, draft| {
        current.set((script != NO_SCRIPT).then_some([script; 20]));
        let ending = interpret(call, draft);
        during();
        ending
    }));
}

fn patient(mut cluster: Cluster) -> Cluster {
    cluster.node(1).core.cx.options.script_timeout = Duration::from_secs(2);
    cluster
}

/// Runs a script for some ticks at replica 1, and checks its error, or that it is "done".
#[track_caller]
fn expect(cluster: &mut Cluster, script: u8, ticks: usize, expected: &str) {
    let (answer, round) = begin(cluster, 1, &["n"]);
    run_script(round, script, || cluster.run(ticks));
    let text = wait(cluster, &answer).remove(0).map_or_else(|error| error.to_string(), |_| "done".into());
    assert!(text.contains(expected), "{text}");
}

fn skip(cluster: &mut Cluster, seconds: u64) {
    let cx = &mut cluster.node(1).core.cx;
    cx.now += cx.options.ticks(Duration::from_secs(seconds));
}

#[test]
fn kill_from_any_replica_discards_only_the_busy_call() {
    let (mut cluster, leader, follower) = three();
    for at in 1..=3 {
        let before = count(&mut cluster, leader);
        let (answer, mut round) = begin(&mut cluster, follower, &["n"; 2]);
        let (write, queued) = (cluster.write(at, "held"), call(&mut cluster, at, &["n"]));
        round.run_next(interpret);
        let kill = kill(&mut cluster, at);
        run_script(round, at, || assert!(has_killed(&mut cluster, &kill)));
        let outcomes = wait(&mut cluster, &answer);
        let [Ok(_), Err(WriteError::Refused(Refusal::ScriptAborted { script, reason, .. }))] = &outcomes[..] else {
            panic!("{outcomes:?}")
        };
        assert!(**script == [at; 20] && reason.starts_with("Script killed by user"), "{outcomes:?}");
        wait(&mut cluster, &write).unwrap();
        assert_eq!(values(&mut cluster, &queued), [before + 3]);
    }
}

#[test]
fn only_its_user_or_an_administrator_kills_a_call() {
    let (mut cluster, leader, follower) = three();
    for (script, caller_at, killer_at, killer) in [(1, leader, follower, OTHER), (2, follower, leader, ADMIN)] {
        let (answer, round) = begin_as(&mut cluster, caller_at, OTHER, &["n"]);
        run_script(round, script, || {
            let denied = kill(&mut cluster, killer_at);
            assert_eq!(wait(&mut cluster, &denied), [Ok(KILL_DENIED.into())]);
            let allowed = kill_as(&mut cluster, killer_at, killer);
            assert!(has_killed(&mut cluster, &allowed));
        });
        wait(&mut cluster, &answer).remove(0).unwrap_err();
    }
}

#[test]
fn penalties_apply_only_to_their_user() {
    let cluster = &mut patient(Cluster::new(1));
    for script in NO_SCRIPT..3 {
        expect(cluster, script, ENDLESS, "for the next 300 s");
    }
    for script in NO_SCRIPT..=3 {
        let (answer, round) = begin_as(cluster, 1, OTHER, &["n"]);
        run_script(round, script, || cluster.run(SLOW));
        wait(cluster, &answer).remove(0).unwrap();
        expect(cluster, script, SLOW, "this short time limit");
    }
}

#[test]
fn kill_overtakes_a_full_window() {
    let mut cluster = Cluster::new(1);
    let (_, round) = begin(&mut cluster, 1, &[&("n".to_owned() + &" ".repeat(CALL_WINDOW_BYTES))]);
    call(&mut cluster, 1, &["n"]);
    let kill = kill(&mut cluster, 1);
    run_script(round, 1, || assert!(has_killed(&mut cluster, &kill)));
}

#[test]
fn kill_spares_a_short_script_and_the_next_one() {
    let (mut cluster, leader, follower) = three();
    let idle = kill(&mut cluster, follower);
    assert!(!has_killed(&mut cluster, &idle));
    let (short, round) = begin(&mut cluster, leader, &["n"]);
    let kill = kill(&mut cluster, follower);
    run_script(round, 1, || cluster.run(40));
    let (next, round) = begin(&mut cluster, leader, &["n"]);
    run_script(round, 1, || cluster.run(80));
    assert!(!has_killed(&mut cluster, &kill));
    assert_eq!([short, next].map(|answer| values(&mut cluster, &answer)), [[1], [2]]);
}

#[test]
fn kill_at_a_deposed_leader_does_not_claim_success() {
    let (mut cluster, leader, follower) = three();
    let (answer, round) = begin(&mut cluster, leader, &["n"]);
    let mut late = Outcomes::default();
    run_script(round, 1, || {
        cluster.run(60);
        cluster.cut_off(leader);
        late = kill(&mut cluster, leader);
        settle(&mut cluster);
    });
    let write = cluster.execute(follower, increment(b"n"));
    wait(&mut cluster, &write).unwrap();
    cluster.heal();
    assert_eq!(values(&mut cluster, &answer), [2]);
    assert!(!has_killed(&mut cluster, &late));
}

#[test]
fn short_limit_applies_to_one_script_and_expires_despite_retries() {
    let cluster = &mut patient(Cluster::new(1));
    expect(cluster, 1, ENDLESS, "for the next 300 s");
    expect(cluster, 1, 80, "done");
    for _ in 0..3 {
        skip(cluster, 90);
        expect(cluster, 1, SLOW, "an earlier call timed out");
    }
    expect(cluster, 2, SLOW, "done");
    skip(cluster, 30);
    expect(cluster, 1, SLOW, "done");
}

#[test]
fn short_limit_applies_to_all_while_three_scripts_have_timed_out() {
    let cluster = &mut patient(Cluster::new(1));
    for script in 1..=3 {
        expect(cluster, 4, SLOW, "done");
        expect(cluster, script, ENDLESS, "2000 ms");
        skip(cluster, 90);
    }
    expect(cluster, 4, SLOW, "several scripts have timed out");
    skip(cluster, 30);
    expect(cluster, 4, SLOW, "done");
    expect(cluster, 3, SLOW, "an earlier call timed out");
}

#[test]
fn kills_shorten_the_limit_only_of_their_victims() {
    let cluster = &mut patient(Cluster::new(1));
    for script in NO_SCRIPT..=3 {
        let (_, round) = begin(cluster, 1, &["n"]);
        let kill = kill(cluster, 1);
        run_script(round, script, || assert!(has_killed(cluster, &kill)));
        expect(cluster, script, SLOW, "an earlier call was killed");
    }
    expect(cluster, 4, SLOW, "done");
}

#[test]
fn size_limit_shortens_the_time_limit_only_after_a_long_call() {
    let cluster = &mut patient(Cluster::new(1));
    for (ticks, expected) in [(10, "done"), (SLOW, "an earlier call exceeded a size limit")] {
        let (_, mut round) = begin(cluster, 1, &["n"]);
        round.current_script().set(Some([1; 20]));
        cluster.run(ticks);
        round.run_next(|_, _| Ending::Refuse(Refusal::Rejected("too large".into())));
        drop(round);
        expect(cluster, 1, SLOW, expected);
    }
}
