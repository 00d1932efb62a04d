//! Rules 11 and 13: no follower stays stuck, and a replica that cannot write does not lead.

use super::cluster::{Cluster, at, replica};
use crate::paxos::{Candidacy, Effect, Event, Leadership, Message, Options, Rule, Rules};

const ALL: [usize; 3] = [0, 1, 2];

#[test]
fn new_leader_is_elected_after_crash() {
    let mut cluster = Cluster::new(3, Options::default());
    let first = cluster.live(100, &ALL).unwrap();
    let rest: Vec<usize> = ALL.into_iter().filter(|index| *index != first).collect();
    let second = cluster.live(100, &rest).unwrap();
    cluster.write(second, 1, &rest);
    assert_eq!(cluster.delivered(rest[0]), [1]);
    assert!(cluster.has_effect(second, |effect| *effect == Effect::LeadershipChanged(Leadership::Leads)));
}

/// Returns a cluster whose leader has failed, and the surviving members. With `has_ended`, the leader's connections
/// were closed; otherwise its machine vanished silently.
fn without_leader(has_ended: bool) -> (Cluster, Vec<usize>) {
    let mut cluster = Cluster::new(3, Options::default());
    let first = cluster.live(100, &ALL).unwrap();
    let rest: Vec<usize> = ALL.into_iter().filter(|index| *index != first).collect();
    let peer = replica(first);
    for index in rest.iter().filter(|_| has_ended) {
        let session = cluster.protocol(*index).sessions.get(peer).unwrap().number;
        cluster.event(*index, Event::Disconnected { peer, session });
    }
    (cluster, rest)
}

#[test]
fn leader_disconnect_speeds_up_election() {
    let ticks = |has_ended| {
        let (mut cluster, rest) = without_leader(has_ended);
        1 + (0..100).take_while(|_| cluster.live(1, &rest).is_none()).count()
    };
    let (timeout, seen, unseen) = (Options::default().ticks.election as usize, ticks(true), ticks(false));
    assert!(seen <= timeout + 2 && 2 * timeout < unseen + 2 && 2 * seen < unseen, "{seen} and {unseen} ticks");
}

#[test]
fn follower_does_not_preempt_new_leader() {
    for ahead in 0..10 {
        let (mut cluster, rest) = without_leader(false);
        let leads = |effect: &&Effect| **effect == Effect::LeadershipChanged(Leadership::Leads);
        let times = |cluster: &mut Cluster| -> usize {
            rest.iter().map(|index| cluster.member(*index).effects.iter().filter(leads).count()).sum()
        };
        let before = times(&mut cluster);
        // Make the rounds of the higher-numbered replica, which wins ties, end earlier.
        (0..ahead).for_each(|_| cluster.tick(&rest[1..]));
        cluster.live(100, &rest).unwrap();
        assert_eq!(times(&mut cluster) - before, 1, "{ahead} ticks ahead");
    }
}

/// Lets each member run alone for some ticks, so that its heartbeats are lost and its rounds end at its own time.
fn run_apart(cluster: &mut Cluster, ticks: [usize; 3]) {
    for index in ALL {
        cluster.live(ticks[index], &[index]);
    }
}

/// Returns combinations of ticks that put each member anywhere in its first or second round.
fn offsets() -> impl Iterator<Item = [usize; 3]> {
    const TICKS: [usize; 6] = [1, 5, 9, 10, 14, 19];
    TICKS.into_iter().flat_map(|a| TICKS.into_iter().flat_map(move |b| TICKS.map(|c| [a, b, c])))
}

/// Waits until a member leads, and returns whether it then keeps its ballot while only `survivors` run.
fn keeps_lead(cluster: &mut Cluster, leader: usize, survivors: &[usize]) -> bool {
    cluster.settle(&ALL);
    assert!((0..100).any(|_| cluster.live(1, &ALL) == Some(leader)));
    let ballot = cluster.promise(leader);
    cluster.live(50, survivors) == Some(leader) && cluster.promise(leader) == ballot
}

/// The founder with the highest number wins the first round.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn first_leader_is_not_deposed() {
    for ticks in offsets() {
        for survivors in [&ALL[..], &[0, 2], &[1, 2]] {
            let mut cluster = Cluster::disconnected(3, Options::default());
            run_apart(&mut cluster, ticks);
            cluster.connect_all();
            assert!(keeps_lead(&mut cluster, 2, survivors), "{ticks:?}, {survivors:?}");
        }
    }
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn leader_that_regains_its_quorum_is_not_deposed() {
    for ticks in offsets() {
        for survivors in [&ALL[..], &[0, 2], &[1, 2]] {
            let mut cluster = Cluster::new(3, Options::default());
            assert_eq!(cluster.live(30, &ALL), Some(2));
            run_apart(&mut cluster, ticks.map(|ticks| 30 + ticks));
            cluster.connect_all();
            assert!(keeps_lead(&mut cluster, 2, survivors), "{ticks:?}, {survivors:?}");
        }
    }
}

/// The previous leader campaigns as soon as a new configuration starts.
#[test]
fn first_candidate_of_a_configuration_is_not_deposed() {
    for leader in ALL {
        let mut cluster = Cluster::new(3, Options::default());
        cluster.protocol(leader).campaign();
        cluster.take(leader);
        assert!(keeps_lead(&mut cluster, leader, &ALL), "{leader}");
    }
}

/// Creates five replicas: 0 leads, and only 2 has received the Prepare of candidate 1.
fn heard_by_one(rules: Rules) -> Cluster {
    let mut cluster = Cluster::new(5, Options { rules, ..Options::default() });
    let who = [0, 1, 2, 3, 4];
    cluster.lead(0, &who);
    cluster.write(0, 1, &who);
    cluster.campaign(1);
    cluster.sync(1);
    cluster.pass(1, 2);
    cluster.sync(2);
    assert!(cluster.promise(2) > cluster.promise(0));
    cluster
}

/// Kills that candidate and returns whether its follower makes progress again.
fn dead_candidate(rules: Rules) -> bool {
    let mut cluster = heard_by_one(rules);
    let rest = [0, 2, 3, 4];
    // The follower's promise goes to the dead candidate, and the leader's ballot is lower.
    cluster.write(0, 2, &rest);
    let Some(leader) = cluster.live(300, &rest) else { return false };
    cluster.write(leader, 3, &rest);
    cluster.delivered(2).last() == Some(&3)
}

#[test]
fn follower_of_dead_candidate_rejoins() {
    assert!(dead_candidate(Rules::default()));
    let both = Rules::without(&[Rule::OutbidRefusal, Rule::OutbidRequest]);
    assert!(!dead_candidate(both), "the rules are necessary");
}

/// The follower receives no write that it could reject.
#[test]
fn follower_of_dead_candidate_rejoins_when_idle() {
    let mut cluster = heard_by_one(Rules::default());
    let leader = cluster.live(300, &[0, 2, 3, 4]).unwrap();
    assert_eq!(cluster.promise(2), cluster.promise(leader));
}

#[test]
fn leader_preempts_higher_requests_and_refusals() {
    let takes_ballot = |message: fn(crate::paxos::Ballot) -> Message, rules| {
        let mut cluster = Cluster::new(3, Options { rules, ..Options::default() });
        cluster.lead(0, &ALL);
        let ballot = crate::paxos::Ballot::new(7, super::cluster::replica(2));
        cluster.say(1, 0, message(ballot));
        (0..3 * Options::default().ticks.election).for_each(|_| cluster.tick(&ALL));
        cluster.promise(0) > ballot
    };
    let request = |ballot| Message::PrepareRequest { ballot };
    let refusal = |ballot| Message::NotAccepted { ballot };
    assert!(takes_ballot(request, Rules::default()) && takes_ballot(refusal, Rules::default()));
    assert!(!takes_ballot(request, Rules::without(&[Rule::OutbidRequest])));
    assert!(!takes_ballot(refusal, Rules::without(&[Rule::OutbidRefusal])));
}

/// Runs two leaders that cannot reach each other, both receiving batches every tick. Also returns the number of prepare
/// phases.
fn rivals(rules: Rules, ticks: u64) -> (Cluster, usize) {
    let mut cluster = Cluster::new(3, Options { rules, ..Options::default() });
    cluster.lead(0, &ALL);
    cluster.part(0, 1);
    cluster.lead(1, &[1, 2]);
    for sequence in 0..2 * ticks {
        cluster.write(sequence as usize % 2, sequence + 1, &ALL);
        cluster.tick(if sequence % 2 == 1 { &ALL } else { &[] });
    }
    let prepares = |effect: &&Effect| **effect == Effect::LeadershipChanged(Leadership::Prepares);
    let count = ALL.iter().map(|index| cluster.member(*index).effects.iter().filter(prepares).count()).sum();
    (cluster, count)
}

#[test]
fn working_rival_is_not_preempted() {
    assert!(rivals(Rules::without(&[Rule::OutbidOnlyFailed]), 200).1 > 200, "the rule is necessary");
    let (cluster, prepares) = rivals(Rules::default(), 200);
    assert_eq!(prepares, 2);
    assert!(cluster.delivered(2).len() >= 190, "{}", cluster.delivered(2).len());
}

#[test]
fn rival_is_preempted_once_no_peer_reports_it() {
    let (mut cluster, _) = rivals(Rules::default(), 10);
    assert!(cluster.promise(2) > cluster.promise(0));
    // No further message or election triggers it: only replica 0's clock advances.
    (0..50).for_each(|_| cluster.event(0, Event::Tick));
    assert!(cluster.promise(0) > cluster.promise(2));
}

#[test]
fn candidate_that_only_sends_does_not_block_election() {
    let mut cluster = Cluster::new(3, Options::default());
    cluster.lead(1, &ALL);
    cluster.campaign(0);
    cluster.sync(0);
    let prepare = cluster.drop_wire(0, 1).pop().unwrap().message;
    assert!(matches!(prepare, Message::Prepare { .. }));
    assert!((0..20).any(|_| {
        [1, 2].into_iter().for_each(|to| cluster.say(0, to, prepare.clone()));
        cluster.live(5, &[1, 2]).is_some()
    }));
}

#[test]
fn stuck_candidate_contacts_peers_again() {
    let asks = |rules| {
        let mut cluster = Cluster::new(3, Options { rules, ..Options::default() });
        cluster.campaign(0);
        cluster.sync(0);
        cluster.drop_wire(0, 1);
        let ticks = 2 * Options::default().ticks.election;
        (0..ticks).for_each(|_| cluster.event(0, Event::Tick));
        cluster.wire(0, 1).iter().any(|message| matches!(message, Message::PrepareRequest { .. }))
    };
    assert!(asks(Rules::default()));
    assert!(!asks(Rules::without(&[Rule::AskAgain])));
}

#[test]
fn stalled_wal_stops_heartbeats() {
    let leads_after_stall = |rules| {
        let mut cluster = Cluster::new(3, Options { rules, ..Options::default() });
        let leader = cluster.live(100, &ALL).unwrap();
        let rest: Vec<usize> = ALL.into_iter().filter(|index| *index != leader).collect();
        cluster.store(leader, 1);
        cluster.propose(leader, 1);
        // The leader's WAL writes never complete; the followers' do.
        for _ in 0..150 {
            cluster.tick(&ALL);
            while cluster.pass(leader, rest[0]).is_some() || cluster.pass(leader, rest[1]).is_some() {}
            cluster.settle(&rest);
        }
        rest.iter().any(|index| cluster.protocol(*index).leadership() == Leadership::Leads)
    };
    assert!(leads_after_stall(Rules::default()));
    assert!(!leads_after_stall(Rules::without(&[Rule::SilentWhenStalled])), "the rule is necessary");
}

#[test]
fn ineligible_leader_steps_down_for_good() {
    let mut cluster = Cluster::new(3, Options::default());
    let first = cluster.live(100, &ALL).unwrap();
    cluster.protocol(first).set_candidacy(Candidacy::Silent);
    let second = cluster.live(100, &ALL).unwrap();
    assert_ne!(second, first, "another replica takes over while it is still running");
    cluster.write(second, 1, &ALL);
    assert_eq!(cluster.delivered(first), [1]);
    // A replica that was offline and still believes it leads immediately learns of a higher ballot.
    let leader_after_absence = |candidacy| {
        let mut cluster = Cluster::new(3, Options::default());
        let first = cluster.live(100, &ALL).unwrap();
        let rest: Vec<usize> = ALL.into_iter().filter(|index| *index != first).collect();
        cluster.live(100, &rest).unwrap();
        cluster.protocol(first).set_candidacy(candidacy);
        rest.iter().for_each(|other| cluster.connect(first, *other));
        cluster.live(100, &ALL) == Some(first)
    };
    assert!(![Candidacy::Stands, Candidacy::Abstains, Candidacy::Silent].into_iter().any(leader_after_absence));
}

/// The recovering replica has the higher id, which wins ties.
#[test]
fn abstaining_replica_helps_elect_another() {
    let does_lead = |candidacy| {
        let mut cluster = Cluster::new(3, Options::default());
        cluster.live(100, &ALL).unwrap();
        cluster.protocol(2).set_candidacy(Candidacy::Abstains);
        let leader = cluster.live(100, &ALL).unwrap();
        assert_ne!(leader, 2, "it steps down");
        cluster.protocol(2).set_candidacy(candidacy);
        assert_eq!(cluster.live(100, &ALL), Some(leader));
        let rest: Vec<usize> = ALL.into_iter().filter(|index| *index != leader).collect();
        let next = cluster.live(100, &rest)?;
        cluster.write(next, 1, &rest);
        Some(next == 2)
    };
    assert_eq!(does_lead(Candidacy::Abstains), Some(false));
    assert_eq!(does_lead(Candidacy::Stands), Some(true), "otherwise the test proves nothing");
    assert_eq!(does_lead(Candidacy::Silent), None, "its heartbeats are needed for a quorum");
}

/// It is the only replica that both others can reach, so its reports of the leader keep the third from taking over.
#[test]
fn abstaining_replica_reports_current_leader() {
    for candidacy in [Candidacy::Stands, Candidacy::Abstains] {
        let mut cluster = Cluster::new(3, Options::default());
        let leader = cluster.live(100, &ALL).unwrap();
        let others: Vec<usize> = ALL.into_iter().filter(|index| *index != leader).collect();
        cluster.protocol(others[0]).set_candidacy(candidacy);
        cluster.break_link(leader, others[1]);
        let promise = cluster.promise(others[0]);
        assert_eq!(cluster.live(300, &ALL), Some(leader), "{candidacy:?}");
        assert_eq!(cluster.promise(others[0]), promise, "{candidacy:?}: no replica campaigned");
    }
}

#[test]
fn reads_get_index_on_every_replica() {
    let mut cluster = Cluster::new(3, Options::default());
    cluster.lead(0, &ALL);
    cluster.write(0, 1, &ALL);
    let read = crate::paxos::ReadId::new(1);
    for index in ALL {
        cluster.event(index, Event::ReadArrived { read });
        cluster.settle(&ALL);
        assert!(cluster.has_effect(index, |effect| *effect == Effect::ReadIndex { read, index: at(1) }), "{index}");
    }
    // A request lost with its session is resent as soon as the next one opens.
    let early = crate::paxos::ReadId::new(3);
    cluster.event(2, Event::ReadArrived { read: early });
    cluster.connect(0, 2);
    cluster.settle(&ALL);
    assert!(cluster.has_effect(2, |effect| matches!(effect, Effect::ReadIndex { read, .. } if *read == early)));
    // A leader that is cut off answers nothing.
    let late = crate::paxos::ReadId::new(2);
    cluster.event(0, Event::ReadArrived { read: late });
    cluster.settle(&[0]);
    assert!(!cluster.has_effect(0, |effect| matches!(effect, Effect::ReadIndex { read, .. } if *read == late)));
}

/// Every process counts its reads from 1.
#[test]
fn restarted_replica_gets_no_stale_read_index() {
    // With three members, the request would not wait at the leader.
    let all = [0, 1, 2, 3];
    let mut cluster = Cluster::new(4, Options::default());
    cluster.lead(0, &all);
    cluster.write(0, 1, &all);
    let read = crate::paxos::ReadId::new(1);
    cluster.event(2, Event::ReadArrived { read });
    assert!(matches!(cluster.pass(2, 0), Some(Message::ReadRequest { .. })));
    // The leader's confirmation request goes unanswered while another write is decided.
    let questions = cluster.drop_wire(0, 1);
    assert!(!questions.is_empty());
    cluster.write(0, 2, &[0, 1, 3]);
    cluster.restart(2, None, None);
    cluster.settle(&all);
    cluster.event(2, Event::ReadArrived { read });
    cluster.live(20, &all);
    let index = cluster.member(2).effects.iter().find_map(|effect| match effect {
        Effect::ReadIndex { index, .. } => Some(*index),
        _ => None,
    });
    assert!(index >= Some(at(2)), "{index:?}");
}
