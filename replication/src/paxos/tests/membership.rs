//! Rules 14 and 15: lost disks and stop signs.

use super::cluster::{Cluster, at, configuration, replica};
use crate::paxos::{
    DeliveredContent, Effect, Event, Leadership, MembershipChange, Message, Options, Recovery, RecoveryError, Rule,
    Rules, StopSign,
};
use skink_engine::position::LogPosition;

const ALL: [usize; 3] = [0, 1, 2];

#[test]
fn replica_is_silent_after_disk_loss_until_barrier() {
    let mut cluster = Cluster::new(3, Options::default());
    cluster.lead(0, &ALL);
    cluster.write(0, 1, &ALL);
    let before = cluster.promise(0);
    cluster.lose_disk(2, 2);
    assert!(cluster.protocol(2).is_silent());
    // A replica that has forgotten its votes must not be part of a quorum.
    cluster.campaign(1);
    cluster.settle(&[1, 2]);
    assert_eq!(cluster.protocol(1).leadership(), Leadership::Prepares);
    cluster.settle(&ALL);
    cluster.live(100, &ALL);
    assert!(!cluster.protocol(2).is_silent());
    assert!(cluster.promise(2) > before, "a ballot that was taken after the loss");
    let is_barrier =
        |content: &DeliveredContent| matches!(content, DeliveredContent::Barrier(it) if it.incarnation == 2);
    for index in ALL {
        assert!(cluster.member(index).delivered.iter().any(|it| is_barrier(&it.content)), "{index}");
    }
    assert_eq!(cluster.protocol(2).decided(), cluster.protocol(0).decided());
}

#[test]
fn lost_vote_loses_write_without_barrier() {
    let elects = |rule: Option<Rule>| {
        let mut cluster = rule.map_or_else(|| Cluster::new(3, Options::default()), |rule| Cluster::without(3, rule));
        cluster.lead(0, &ALL);
        // Decided by 0 and 2 alone.
        cluster.write(0, 1, &[0, 2]);
        assert_eq!(cluster.delivered(0), [1]);
        cluster.lose_disk(2, 2);
        cluster.lead(1, &[1, 2]);
        cluster.protocol(1).leadership() == Leadership::Leads
    };
    assert!(!elects(None));
    assert!(elects(Some(Rule::Barrier)), "1 and 2 lead without the write");
}

const FIVE: [usize; 5] = [0, 1, 2, 3, 4];

/// With five replicas, 3 campaigns and 4 promises. Replica 4 then loses its disk, and 0 to 2 decide its barrier in a
/// lower ballot. Then the candidate reaches 2. The old disk's promise arrives before that or, with `is_late`, after it.
fn promise_of_a_lost_disk(rules: Rules, is_late: bool) -> Cluster {
    let mut cluster = Cluster::new(5, Options { rules, ..Options::default() });
    cluster.lead(0, &FIVE);
    cluster.write(0, 1, &FIVE);
    cluster.campaign(3);
    cluster.sync(3);
    while cluster.pass(3, 4).is_some() {}
    cluster.sync(4);
    let promise = cluster.drop_wire(4, 3).pop().unwrap();
    assert!(matches!(promise.message, Message::Promise { .. }));
    let (peer, session) = (replica(4), promise.session);
    let mut promise = Some(Event::Received { peer, envelope: promise });
    promise.take_if(|_| !is_late).into_iter().for_each(|promise| cluster.event(3, promise));
    cluster.lose_disk(4, 2);
    if is_late {
        // The candidate has not noticed anything.
        cluster.part(3, 4);
        cluster.event(3, Event::Connected { peer, session, incarnation: 1 });
    }
    cluster.settle(&[0, 1, 2, 4]);
    assert!(!cluster.protocol(4).is_silent() && cluster.promise(4) < cluster.promise(3));
    cluster.settle(&[2, 3]);
    promise.into_iter().for_each(|promise| cluster.event(3, promise));
    cluster
}

#[test]
fn lost_disk_promise_is_void_among_five() {
    for is_late in [false, true] {
        let run = |rules| {
            let mut cluster = promise_of_a_lost_disk(rules, is_late);
            cluster.write(0, 2, &[0, 1, 4]);
            assert_eq!(cluster.delivered(0), [1, 2]);
            cluster.write(3, 3, &[1, 2, 3]);
            cluster
        };
        assert_eq!(run(Rules::without(&[Rule::VoidPromise])).delivered(3), [1, 3], "the rule is necessary");
        let mut cluster = run(Rules::default());
        cluster.write(3, 4, &[1, 2, 3]);
        assert_eq!(cluster.delivered(3), [1, 2, 4]);
    }
}

#[test]
fn new_incarnation_replaces_void_promise() {
    let mut cluster = promise_of_a_lost_disk(Rules::default(), false);
    assert_eq!(cluster.protocol(3).leadership(), Leadership::Prepares);
    cluster.settle(&[2, 3, 4]);
    assert_eq!(cluster.protocol(3).leadership(), Leadership::Leads);
}

#[test]
fn promise_stays_void_after_second_disk_loss() {
    let leadership = |rules| {
        let mut cluster = Cluster::new(5, Options { rules, ..Options::default() });
        cluster.lead(0, &FIVE);
        cluster.write(0, 1, &FIVE);
        cluster.campaign(3);
        cluster.lead(3, &[3, 4]);
        cluster.lose_disk(4, 2);
        cluster.settle(&[0, 1, 2, 4]);
        cluster.write(0, 2, &[0, 1, 2, 4]);
        cluster.lose_disk(2, 2);
        while cluster.pass(2, 0).is_some() {}
        cluster.settle(&[0, 1, 4]);
        // Replica 2 is seeded but has no log yet.
        while cluster.pass(0, 2).is_some() {}
        assert!(!cluster.protocol(2).is_silent());
        cluster.settle(&[2, 3]);
        cluster.protocol(3).leadership()
    };
    assert_eq!(leadership(Rules::without(&[Rule::VoidPromise])), Leadership::Leads, "the rule is necessary");
    assert_eq!(leadership(Rules::default()), Leadership::Prepares);
}

/// An old disk can reappear, for example after one start with its volume unmounted.
#[test]
fn accepted_barrier_blocks_old_disk_vote() {
    for candidate in [1, 2] {
        let mut cluster = Cluster::new(3, Options::default());
        cluster.lead(0, &ALL);
        cluster.write(0, 1, &ALL);
        let old = cluster.frames(2).to_vec();
        cluster.lose_disk(2, 2);
        while cluster.pass(2, 0).is_some() {}
        while cluster.protocol(1).accepted() < at(2) {
            for (from, to) in [(0, 1), (1, 0)] {
                cluster.sync(from);
                while cluster.pass(from, to).is_some() {}
                cluster.sync(to);
            }
        }
        // Replica 1 does not learn that the barrier is decided.
        cluster.break_link(0, 1);
        cluster.settle(&[0, 2]);
        cluster.write(0, 2, &[0, 2]);
        assert_eq!(cluster.delivered(0), [1, 2]);
        cluster.put_disk_back(2, old);
        cluster.campaign(candidate);
        cluster.lead(candidate, &[1, 2]);
        assert_eq!(cluster.protocol(candidate).leadership(), Leadership::Prepares, "{candidate}");
    }
}

/// The last replica starts with an empty disk and then with its old one again. The `holders` have accepted the barrier,
/// but it is not decided.
fn with_undecided_barrier(members: usize, holders: &[usize]) -> Cluster {
    let (all, last): (Vec<usize>, _) = ((0..members).collect(), members - 1);
    let mut cluster = Cluster::new(members, Options::default());
    cluster.lead(0, &all);
    cluster.write(0, 1, &all);
    let old = cluster.frames(last).to_vec();
    cluster.lose_disk(last, 2);
    while cluster.pass(last, 0).is_some() {}
    cluster.sync(0);
    for other in 1..last {
        while cluster.pass(0, other).is_some() {}
        cluster.sync(other);
    }
    (1..last).for_each(|other| while cluster.pass(other, 0).is_some() {});
    cluster.sync(0);
    for holder in holders {
        while cluster.pass(0, *holder).is_some() {}
        cluster.sync(*holder);
        assert_eq!(cluster.protocol(*holder).accepted(), at(2));
    }
    cluster.restart(0, None, None);
    cluster.put_disk_back(last, old);
    cluster
}

#[test]
fn undecided_barrier_holder_follows_old_disk() {
    let mut cluster = with_undecided_barrier(5, &[3]);
    cluster.campaign(4);
    cluster.campaign(4);
    cluster.settle(&[3, 4]);
    cluster.lead(4, &[3, 4]);
    cluster.settle(&[1, 2, 4]);
    assert_eq!(cluster.live(100, &[1, 2, 3, 4]), Some(4));
    cluster.write(4, 2, &[2, 3, 4]);
    assert_eq!(cluster.delivered(3), [1, 2]);
}

#[test]
fn superseded_candidate_does_not_block_election() {
    let mut cluster = with_undecided_barrier(3, &[1]);
    cluster.campaign(2);
    cluster.lead(2, &ALL);
    assert_eq!(cluster.protocol(2).leadership(), Leadership::Prepares);
    assert!(matches!(cluster.live(200, &ALL), Some(0 | 1)));
}

#[test]
fn election_succeeds_once_barrier_holder_leaves() {
    let mut cluster = with_undecided_barrier(3, &[]);
    cluster.campaign(2);
    cluster.lead(2, &[0, 2]);
    assert_eq!(cluster.protocol(2).leadership(), Leadership::Prepares);
    cluster.part(0, 2);
    cluster.connect(1, 2);
    assert!(cluster.live(200, &[1, 2]).is_some());
}

#[test]
fn old_disk_rejoins_before_barrier_is_proposed() {
    let mut cluster = Cluster::new(3, Options::default());
    cluster.lead(0, &ALL);
    let old = cluster.frames(2).to_vec();
    cluster.lose_disk(2, 2);
    cluster.settle(&[0, 2]);
    assert_eq!(cluster.protocol(0).leadership(), Leadership::Prepares, "replica 1 is unreachable");
    cluster.put_disk_back(2, old);
    cluster.settle(&[0, 2]);
    cluster.write(0, 1, &[0, 2]);
    assert_eq!(cluster.delivered(2), [1]);
    assert_eq!(cluster.protocol(0).incarnation(replica(2)), Some(1));
}

#[test]
fn stale_incarnation_is_rejected() {
    let mut cluster = Cluster::new(3, Options::default());
    cluster.lead(0, &ALL);
    cluster.lose_disk(2, 5);
    cluster.live(60, &ALL);
    let session = crate::paxos::SessionNumber::new(1000);
    cluster.event(0, Event::Connected { peer: replica(2), session, incarnation: 1 });
    assert!(cluster.has_effect(0, |effect| *effect == Effect::RefusePeer { peer: replica(2), known: 5 }));
    let request = Message::PrepareRequest { ballot: cluster.promise(2) };
    cluster.say(2, 0, request);
    assert!(cluster.wire(0, 2).is_empty(), "it is not answered");
}

#[test]
fn lost_writes_are_reported_and_resynchronized() {
    let mut cluster = Cluster::new(3, Options::default());
    cluster.lead(0, &ALL);
    cluster.write(0, 1, &ALL);
    let copied = cluster.frames(2).len();
    // Decided by 0 and 2 alone.
    cluster.write(0, 2, &[0, 2]);
    assert_eq!(cluster.delivered(0), [1, 2]);
    let forgot = |cluster: &Cluster| cluster.has_effect(0, |it| *it == Effect::Forgot { peer: replica(2) });
    cluster.restart(2, None, None);
    cluster.settle(&ALL);
    assert!(!forgot(&cluster), "nothing is missing");
    cluster.restart(2, Some(copied), None);
    cluster.settle(&[0, 2]);
    assert!(forgot(&cluster));
    assert_eq!(cluster.protocol(2).decided(), cluster.protocol(0).decided());
}

#[test]
fn stop_sign_is_last_entry() {
    let mut cluster = Cluster::new(3, Options::default());
    cluster.lead(0, &ALL);
    cluster.write(0, 1, &ALL);
    let next = StopSign { configuration: 2, members: vec![replica(0), replica(1), replica(3)], addresses: Vec::new() };
    cluster.event(0, Event::Reconfigured { next: next.clone() });
    cluster.settle(&ALL);
    for index in ALL {
        let last = cluster.member(index).delivered.last().unwrap().clone();
        assert_eq!((last.instance, last.content), (at(2), DeliveredContent::StopSign(next.clone().into())), "{index}");
    }
    cluster.store(0, 2);
    cluster.propose(0, 2);
    let is_ending =
        |effect: &Effect| matches!(effect, Effect::Refuse { refusal: crate::paxos::PaxosRefusal::Ending, .. });
    assert!(cluster.has_effect(0, is_ending));
    // The stop sign survives a crash.
    cluster.restart(1, None, None);
    cluster.settle(&ALL);
    assert_eq!(cluster.member(1).delivered.last().unwrap().content, DeliveredContent::StopSign(next.into()));
}

/// Creates four members, led by 0, whose logs all hold two batches and a stop sign that removes the last member.
fn about_to_lose_one() -> Cluster {
    let mut cluster = Cluster::new(4, Options::default());
    let all = [0, 1, 2, 3];
    cluster.lead(0, &all);
    cluster.write(0, 1, &all);
    cluster.write(0, 2, &all);
    let next = MembershipChange::Remove { replica: replica(3) }.stop_sign(&configuration(4)).unwrap();
    assert_eq!(cluster.protocol(0).try_reconfigure(&next), Ok(()));
    cluster.take(0);
    assert_eq!(cluster.protocol(0).stop_sign(), Some(next));
    cluster.settle(&all);
    cluster
}

#[test]
fn instances_continue_across_configurations() {
    let mut cluster = about_to_lose_one();
    for index in 0..4 {
        cluster.succeed(index);
    }
    assert!(cluster.protocol(0).is_member() && !cluster.protocol(3).is_member());
    cluster.protocol(0).campaign();
    cluster.take(0);
    cluster.settle(&ALL);
    assert_eq!(cluster.protocol(0).leadership(), Leadership::Leads);
    cluster.write(0, 3, &ALL);
    for index in ALL {
        let last = cluster.member(index).delivered.last().unwrap().clone();
        assert_eq!(last.instance, at(4), "{index}");
        assert_eq!(cluster.delivered(index), [1, 2, 3], "{index}");
    }
    // A non-member sends nothing and is ignored.
    cluster.event(3, Event::Tick);
    assert!((0..3).all(|peer| cluster.wire(3, peer).is_empty()));
    assert_eq!(cluster.protocol(3).incarnation(replica(3)), Some(2), "rejoining requires a new incarnation");
}

#[test]
fn leader_waits_for_members_switching_late() {
    let mut cluster = about_to_lose_one();
    cluster.succeed(0);
    cluster.protocol(0).campaign();
    cluster.take(0);
    // Members that have not switched yet drop these messages.
    cluster.settle(&ALL);
    assert_eq!(cluster.protocol(0).leadership(), Leadership::Prepares);
    cluster.succeed(2);
    cluster.settle(&ALL);
    assert_eq!(cluster.protocol(0).leadership(), Leadership::Leads);
    cluster.write(0, 3, &[0, 2]);
    cluster.succeed(1);
    cluster.store(1, 3);
    cluster.live(60, &ALL);
    assert_eq!(cluster.delivered(1), [1, 2, 3]);
}

#[test]
fn restart_recovers_both_configurations() {
    let mut cluster = about_to_lose_one();
    for index in ALL {
        cluster.succeed(index);
    }
    cluster.protocol(0).campaign();
    cluster.take(0);
    cluster.settle(&ALL);
    cluster.write(0, 3, &ALL);
    let checkpoint = crate::paxos::CheckpointMetadata { instance: at(1), promise: cluster.promise(1) };
    cluster.restart(1, None, Some(checkpoint));
    let delivered: Vec<u64> = cluster.delivered(1);
    assert_eq!((cluster.protocol(1).configuration().id(), delivered), (2, vec![2]), "only known decided entries");
    cluster.settle(&ALL);
    cluster.live(60, &ALL);
    assert_eq!(cluster.delivered(1), [2, 3]);
    let instances: Vec<_> = cluster.member(1).delivered.iter().map(|delivered| delivered.instance).collect();
    assert_eq!(instances, [at(2), at(3), at(4)]);
    assert!(matches!(cluster.member(1).delivered[1].content, DeliveredContent::StopSign(_)));
}

#[test]
fn frames_of_earlier_configurations_are_skipped() {
    let mut cluster = about_to_lose_one();
    for index in ALL {
        cluster.succeed(index);
    }
    let old = cluster.frames(1).to_vec();
    cluster.protocol(0).campaign();
    cluster.take(0);
    cluster.settle(&ALL);
    cluster.write(0, 3, &ALL);
    let next = cluster.protocol(1).configuration().clone();
    let mut recovery = Recovery::new(next.clone(), at(3), Rules::default());
    for frame in cluster.frames(1) {
        recovery.replay(frame.clone()).unwrap();
    }
    let checkpoint = crate::paxos::CheckpointMetadata { instance: at(3), promise: cluster.promise(1) };
    let state = recovery.finish(Some(checkpoint), LogPosition::ZERO).unwrap();
    assert_eq!((state.entries.len(), state.earlier.len()), (1, 0));
    // Without its stop sign, a configuration has no successor.
    let mut recovery = Recovery::new(configuration(4), at(0), Rules::default());
    for frame in old.iter().filter(|frame| frame.stop_sign.is_none()) {
        recovery.replay(frame.clone()).unwrap();
    }
    let first = cluster.frames(1).iter().find(|frame| frame.configuration == 2).unwrap().clone();
    assert_eq!(recovery.replay(first), Err(RecoveryError::Configuration { found: 2, expected: 1 }));
    // A newly added replica has no frames of earlier configurations.
    let recovery = Recovery::new(next, at(0), Rules::default());
    assert!(
        recovery
            .finish(Some(crate::paxos::CheckpointMetadata { instance: at(0), ..checkpoint }), LogPosition::ZERO)
            .is_ok()
    );
}

#[test]
fn undecided_stop_sign_is_counted_once() {
    let mut cluster = Cluster::new(3, Options::default());
    cluster.lead(0, &ALL);
    cluster.write(0, 1, &ALL);
    let next = MembershipChange::Remove { replica: replica(2) }.stop_sign(&configuration(3)).unwrap();
    cluster.event(0, Event::Reconfigured { next: next.clone() });
    // One follower accepts it, but its acknowledgement is lost.
    while cluster.pass(0, 1).is_some() {}
    cluster.sync(0);
    cluster.sync(1);
    cluster.drop_wire(1, 0);
    // The same leader takes a new ballot, and then the follower does. Both logs have the stop sign.
    for leader in [0, 1, 0] {
        cluster.connect(0, 1);
        cluster.lead(leader, &[0, 1]);
        assert_eq!(cluster.protocol(leader).accepted(), at(2), "{leader}");
    }
    cluster.connect(0, 2);
    cluster.connect(1, 2);
    cluster.live(60, &ALL);
    for index in ALL {
        let last = cluster.member(index).delivered.last().unwrap().clone();
        assert_eq!((last.instance, last.content), (at(2), DeliveredContent::StopSign(next.clone().into())), "{index}");
    }
}
