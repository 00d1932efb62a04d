//! Rules 1 to 5: checkpoints replacing old entries on donors, followers and leaders.

use super::cluster::{Cluster, LARGE, at, replica};
use crate::paxos::admission::{AdmissionState, Fit, MessageVerdict, Role};
use crate::paxos::recovery::RecoveryError;
use crate::paxos::{
    Ballot, CheckpointMetadata, DurableState, Effect, Leadership, Message, Options, OrderingFrame, Recovery, Request,
    Rule, Rules, Sequence, StopSign, Suffix, Sync,
};
use skink_engine::position::LogPosition;
use std::panic::{AssertUnwindSafe, catch_unwind};

const ALL: [usize; 3] = [0, 1, 2];

fn options() -> Options {
    Options { kept_entries: 0, ..Options::default() }
}

/// Creates a cluster in which replica 2 was offline while the others wrote entries 1 to 5 and truncated 1 to 4.
fn one_behind(options: Options) -> (Cluster, CheckpointMetadata) {
    let mut cluster = Cluster::new(3, options);
    cluster.lead(0, &ALL);
    (1..=4).for_each(|sequence| cluster.write(0, sequence, &[0, 1]));
    let checkpoint = cluster.checkpoint(0);
    cluster.checkpoint(1);
    cluster.write(0, 5, &[0, 1]);
    cluster.settle(&[0, 1]);
    cluster.connect(0, 2);
    cluster.settle(&ALL);
    (cluster, checkpoint)
}

#[test]
fn sync_with_gap_waits_for_checkpoint() {
    let (mut cluster, checkpoint) = one_behind(options());
    assert_eq!(cluster.protocol(2).accepted(), at(0));
    let request = Request::Checkpoint { at_least: at(4) };
    assert!(cluster.has_effect(2, |effect| *effect == Effect::Ask { peer: replica(0), request }));
    cluster.install(2, checkpoint);
    assert_eq!(cluster.protocol(2).decided(), at(4));
    let restarts = |effect: &Effect| matches!(effect, Effect::RestartSession { .. });
    assert!(cluster.has_effect(2, restarts), "all sessions restart");
    cluster.connect(0, 2);
    cluster.connect(1, 2);
    cluster.store(2, 5);
    cluster.settle(&ALL);
    assert_eq!(cluster.delivered(2), [5]);
}

/// Ending the session would abort the checkpoint transfer.
#[test]
fn session_survives_writes_while_awaiting_checkpoint() {
    let (mut cluster, checkpoint) = one_behind(Options { max_held: 8, ..options() });
    (6..=30).for_each(|sequence| cluster.write(0, sequence, &ALL));
    assert!(!cluster.has_effect(2, |effect| matches!(effect, Effect::RestartSession { .. })));
    cluster.install(2, checkpoint);
    cluster.connect(0, 2);
    cluster.store(2, 5);
    cluster.settle(&ALL);
    assert_eq!(cluster.protocol(2).decided(), at(30));
}

/// A lagging replica writes all missing entries as one frame, which must fit in a WAL file.
#[test]
fn retained_entries_are_limited_by_key_count() {
    let mut cluster = Cluster::new(3, Options { kept_keys: 60_000, ..Options::default() });
    cluster.lead(0, &ALL);
    (0..4).for_each(|number| cluster.write(0, LARGE + number, &[0, 1]));
    cluster.checkpoint(0);
    cluster.checkpoint(1);
    cluster.connect(0, 2);
    cluster.settle(&ALL);
    let request = Request::Checkpoint { at_least: at(3) };
    assert!(cluster.has_effect(2, |effect| *effect == Effect::Ask { peer: replica(0), request }), "one is kept");
}

#[test]
fn oversized_sync_falls_back_to_checkpoint() {
    let mut cluster = Cluster::new(3, Options { max_sync_bytes: 300_000, ..Options::default() });
    cluster.lead(0, &ALL);
    (0..4).for_each(|number| cluster.write(0, LARGE + number, &[0, 1]));
    cluster.connect(0, 2);
    cluster.settle(&ALL);
    let request = Request::Checkpoint { at_least: at(3) };
    assert!(cluster.has_effect(2, |effect| *effect == Effect::Ask { peer: replica(0), request }), "one fits");
    let checkpoint = cluster.checkpoint(0);
    cluster.install(2, checkpoint);
    cluster.connect(0, 2);
    cluster.settle(&ALL);
    cluster.write(0, 5, &ALL);
    assert_eq!(cluster.delivered(2), [5]);
}

#[test]
fn gap_reaches_log_without_rule() {
    let run = |rule| {
        catch_unwind(AssertUnwindSafe(|| one_behind(Options { rules: Rules::without(&[rule]), ..options() }))).is_err()
    };
    assert!(run(Rule::GapInSync), "the storage panics on a gap");
}

#[test]
fn install_keeps_round_and_tail_raises_promise() {
    let mut cluster = Cluster::new(3, options());
    cluster.lead(0, &ALL);
    (1..=4).for_each(|sequence| ALL.iter().for_each(|index| cluster.store(*index, sequence)));
    (1..=4).for_each(|sequence| cluster.propose(0, sequence));
    // Replica 1 accepts all four but learns of no decision.
    while cluster.pass(0, 1).is_some() {}
    cluster.sync(1);
    cluster.drop_wire(1, 0);
    let round = cluster.promise(1);
    let promise = Ballot::new(9, replica(2));
    cluster.install(1, CheckpointMetadata { instance: at(2), promise });
    assert_eq!(cluster.protocol(1).manifest_promise(), promise, "also before the frame is durable");
    let frame = cluster.member(1).frames.last().unwrap().clone();
    assert_eq!((frame.base, frame.decided, frame.promise, frame.accepted_round), (at(2), at(2), promise, round));
    assert_eq!(cluster.protocol(1).accepted(), at(4), "3 and 4 were voted for");
    assert_eq!([cluster.wire(1, 0), cluster.wire(1, 2)], [[], []], "nothing is sent in the old sessions");
    // The same holds after a crash, whether or not the install's frame became durable.
    for frames in [None, Some(cluster.member(1).frames.len() - 1)] {
        cluster.restart(1, frames, Some(CheckpointMetadata { instance: at(2), promise }));
        assert_eq!((cluster.promise(1), cluster.protocol(1).accepted()), (promise, at(4)));
        let base = cluster.protocol(1).log.lock().base();
        assert_eq!(base, 2, "1 and 2 were not known to be decided: the checkpoint may have others in their place");
    }
}

#[test]
fn installing_leader_takes_new_ballot() {
    let role = |rules| {
        let mut cluster = Cluster::new(3, Options { rules, ..options() });
        cluster.lead(0, &ALL);
        let before = cluster.promise(0);
        cluster.install(0, CheckpointMetadata { instance: at(7), promise: before });
        (cluster.protocol(0).leadership(), cluster.promise(0) > before)
    };
    assert_eq!(role(Rules::default()), (Leadership::Prepares, true));
    assert_eq!(role(Rules::without(&[Rule::TakeBallotAfterInstall])), (Leadership::Unknown, false));
}

/// Replica 0 prepares an old ballot, and its messages are delayed. Replica 4 decides in a higher ballot with 1 and 2,
/// and 3 installs their checkpoint. Then 3 receives the old ballot.
fn old_candidate(rules: Rules, crashes: bool) -> Result<(), String> {
    let mut cluster = Cluster::new(5, Options { rules, ..options() });
    cluster.lead(0, &[0, 1, 2]);
    cluster.write(0, 1, &[0, 1, 2]);
    cluster.campaign(0);
    cluster.sync(0);
    let late = cluster.drop_wire(0, 3);
    cluster.pass(0, 1);
    cluster.sync(1);
    let promised = cluster.drop_wire(1, 0);
    cluster.campaign(4);
    cluster.campaign(4);
    cluster.settle(&[1, 2, 4]);
    (2..=6).for_each(|sequence| cluster.write(4, sequence, &[1, 2, 4]));
    let checkpoint = cluster.checkpoint(2);
    assert!(checkpoint.instance >= at(5));
    cluster.install(3, checkpoint);
    if crashes {
        let frames = cluster.member(3).frames.len() - 1;
        cluster.restart(3, Some(frames), Some(checkpoint));
    }
    cluster.connect(0, 3);
    cluster.drop_wire(3, 0);
    drop(late);
    let run = || {
        (0..50).for_each(|_| cluster.event(0, crate::paxos::Event::Tick));
        cluster.settle(&[0, 3]);
        for envelope in promised {
            cluster.event(0, crate::paxos::Event::Received { peer: replica(1), envelope });
        }
        cluster.settle(&[0, 3]);
        [7, 8].iter().for_each(|sequence| cluster.write(0, *sequence, &[0, 3]));
        if cluster.delivered(0).contains(&7) { Err("an old candidate decides".to_owned()) } else { Ok(()) }
    };
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| Err("a broken invariant".to_owned()))
}

#[test]
fn installed_checkpoint_rejects_older_ballots() {
    assert_eq!(old_candidate(Rules::default(), false), Ok(()));
    assert_eq!(old_candidate(Rules::default(), true), Ok(()), "the manifest has the promise if the frame is lost");
    assert!(old_candidate(Rules::without(&[Rule::RaisePromise]), false).is_err(), "the rule is necessary");
}

#[test]
fn sync_never_rewrites_decided_entries() {
    let mut cluster = Cluster::new(3, options());
    cluster.lead(0, &ALL);
    // The last frame says that three are decided.
    (1..=4).for_each(|sequence| cluster.write(0, sequence, &ALL));
    let entries: Vec<_> =
        cluster.member(0).frames.iter().filter_map(|frame| frame.suffix.clone()).flat_map(|it| it.entries).collect();
    let configuration = super::cluster::configuration(3);
    let promise = cluster.promise(1);
    let fit = |rules, after: u64, entries: &[crate::paxos::Entry]| {
        let state = cluster_state(&cluster);
        let role = Role { promise, leads: false, accepts: false };
        let view = AdmissionState { role, state: &state, configuration: &configuration, rules };
        let sync = Sync { after: at(after), gap_end: None, entries: entries.to_vec(), stop_sign: None };
        let sequence = Sequence { sync: 1, number: 1 };
        view.fit(Message::AcceptSync { ballot: promise, sequence, decided: at(after), sync })
    };
    let Fit::Message(Message::AcceptSync { sync, .. }) = fit(Rules::default(), 1, &entries[1..]) else { panic!() };
    assert_eq!((sync.after, sync.entries.len()), (at(3), 1), "2 and 3 are decided here");
    assert_eq!(fit(Rules::default(), 1, &entries[1..2]), Fit::TooShort);
    assert!(matches!(fit(Rules::default(), 5, &[]), Fit::Impossible(_)), "the sync starts past the log's end");
    let Fit::Message(Message::AcceptSync { sync, .. }) = fit(Rules::without(&[Rule::CutOverlap]), 1, &entries[1..])
    else {
        panic!()
    };
    assert_eq!(sync.after, at(1), "the rule is necessary");
}

/// Recovers the Paxos state of replica 1 from its frames.
fn cluster_state(cluster: &Cluster) -> crate::paxos::state::LogState {
    let mut recovery = Recovery::new(super::cluster::configuration(3), at(0), Rules::default());
    for frame in cluster.frames(1) {
        recovery.replay(frame.clone()).unwrap();
    }
    let state: DurableState = recovery.finish(None, LogPosition::ZERO).unwrap();
    crate::paxos::state::LogState::new(state, Rules::default())
}

#[test]
fn promise_with_gap_waits_for_other_quorum() {
    let judged = |rules, accepts| {
        let cluster = Cluster::new(3, options());
        let state = cluster_state(&cluster);
        let promise = Ballot::new(5, replica(1));
        let role = Role { promise, leads: true, accepts };
        let configuration = super::cluster::configuration(3);
        let view = AdmissionState { role, state: &state, configuration: &configuration, rules };
        let sync = Sync { after: at(0), gap_end: Some(at(6)), entries: Vec::new(), stop_sign: None };
        let (accepted_round, decided, accepted) = (Ballot::new(4, replica(2)), at(6), at(6));
        view.judge(&Message::Promise { ballot: promise, accepted_round, decided, accepted, sync: Some(sync) })
    };
    assert_eq!(judged(Rules::default(), false), MessageVerdict::NeedsCheckpoint(at(6)));
    assert_eq!(judged(Rules::default(), true), MessageVerdict::HandOver);
    assert_eq!(judged(Rules::without(&[Rule::ReleaseGap]), true), MessageVerdict::NeedsCheckpoint(at(6)));
}

#[test]
fn restart_recovers_state_from_frames() {
    let mut cluster = Cluster::new(3, Options::default());
    cluster.lead(0, &ALL);
    (1..=3).for_each(|sequence| cluster.write(0, sequence, &ALL));
    let promise = cluster.promise(2);
    cluster.restart(2, None, None);
    assert_eq!(
        (cluster.promise(2), cluster.protocol(2).decided(), cluster.protocol(2).accepted()),
        (promise, at(2), at(3)),
        "the decision of 3 is relearned, because it got no frame of its own"
    );
    cluster.take(2);
    assert_eq!(cluster.delivered(2), [1, 2], "and delivers it again");
    cluster.settle(&ALL);
    assert_eq!(cluster.delivered(2), [1, 2, 3]);
    cluster.write(0, 4, &ALL);
    assert_eq!(cluster.delivered(2), [1, 2, 3, 4]);
}

/// The frame that recorded the install was lost in a crash, and the next frame adds only a stop sign.
#[test]
fn stop_sign_follows_checkpoint_beyond_log_end() {
    let stop_sign = StopSign { configuration: 2, members: vec![replica(0), replica(1)], addresses: Vec::new() };
    for goes_over in [false, true] {
        let mut recovery = Recovery::new(super::cluster::configuration(3), at(9), Rules::default());
        recovery.replay(frame(0, Some(2))).unwrap();
        recovery.replay(OrderingFrame { stop_sign: Some(stop_sign.clone()), ..frame(9, None) }).unwrap();
        if goes_over {
            recovery.replay(OrderingFrame { configuration: 2, ..frame(10, None) }).unwrap();
        }
        let checkpoint = CheckpointMetadata { instance: at(9), promise: Ballot::NONE };
        let state = recovery.finish(Some(checkpoint), LogPosition::ZERO).unwrap();
        assert_eq!(state.stop_sign.is_some(), !goes_over);
        assert_eq!(state.configuration.start(), at(if goes_over { 10 } else { 0 }));
    }
}

/// Returns a frame without entries. `after` sets the end of the log.
fn frame(base: u64, after: Option<u64>) -> OrderingFrame {
    OrderingFrame {
        configuration: 1,
        base: at(base),
        decided: at(base),
        promise: Ballot::NONE,
        accepted_round: Ballot::NONE,
        stop_sign: None,
        incarnations: Vec::new(),
        suffix: after.map(|after| Suffix { after: at(after), entries: Vec::new() }),
        payloads: Vec::new(),
    }
}

#[test]
fn inconsistent_frames_are_corruption() {
    let new = || Recovery::new(super::cluster::configuration(3), at(0), Rules::default());
    let mut recovery = new();
    recovery.replay(frame(0, Some(2))).unwrap();
    assert_eq!(recovery.replay(frame(0, Some(7))).unwrap_err(), RecoveryError::Gap { after: at(7), end: at(2) });
    assert!(recovery.replay(frame(9, Some(9))).is_ok(), "a checkpoint was installed");
    let uncovered = RecoveryError::Uncovered { start: at(9), checkpoint: at(4) };
    let checkpoint = CheckpointMetadata { instance: at(4), promise: Ballot::NONE };
    assert_eq!(recovery.finish(Some(checkpoint), LogPosition::ZERO).unwrap_err(), uncovered);
    let other = OrderingFrame { configuration: 2, ..frame(0, None) };
    assert!(matches!(new().replay(other), Err(RecoveryError::Configuration { found: 2, expected: 1 })));
}

#[test]
fn sessions_restart_after_install() {
    let restarts = |rules| {
        let (mut cluster, checkpoint) = one_behind(Options { rules, ..options() });
        cluster.install(2, checkpoint);
        cluster.has_effect(2, |effect| matches!(effect, Effect::RestartSession { .. }))
    };
    assert!(restarts(Rules::default()) && !restarts(Rules::without(&[Rule::NewSessions])));
}

/// A promise may have carried the header, which enters the log only once a quorum has promised.
#[test]
fn candidate_retains_unreferenced_payloads() {
    let is_kept = |rules| {
        let mut cluster = Cluster::new(5, Options { rules, ..options() });
        cluster.store(0, 1);
        cluster.campaign(0);
        cluster.protocol(0).needed().payload.is_some()
    };
    assert!(is_kept(Rules::default()) && !is_kept(Rules::without(&[Rule::PinWhilePreparing])));
}
