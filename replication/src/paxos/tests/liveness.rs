//! Rules 11 and 13: nobody is left behind, and who can't write doesn't lead.

use super::cluster::{Cluster, at, replica};
use crate::paxos::{Candidacy, Effect, Event, Leadership, Message, Options, Rule, Rules};

const ALL: [usize; 3] = [0, 1, 2];

#[test]
fn a_leader_is_elected_and_another_one_after_its_crash() {
    let mut cluster = Cluster::new(3, Options::default());
    let first = cluster.live(100, &ALL).unwrap();
    let rest: Vec<usize> = ALL.into_iter().filter(|index| *index != first).collect();
    let second = cluster.live(100, &rest).unwrap();
    cluster.write(second, 1, &rest);
    assert_eq!(cluster.delivered(rest[0]), [1]);
    assert!(cluster.has_effect(second, |effect| *effect == Effect::LeadershipChanged(Leadership::Leads)));
}

/// A cluster whose leader's process has died, so that its connections ended, or whose machine is gone without a word; and the others.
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
fn who_sees_the_leader_go_does_not_wait_for_an_election_timeout() {
    let ticks = |has_ended| {
        let (mut cluster, rest) = without_leader(has_ended);
        1 + (0..100).take_while(|_| cluster.live(1, &rest).is_none()).count()
    };
    let (timeout, seen, unseen) = (Options::default().ticks.election as usize, ticks(true), ticks(false));
    assert!(seen <= timeout + 2 && 2 * timeout < unseen + 2 && 2 * seen < unseen, "{seen} and {unseen} ticks");
}

#[test]
fn who_has_promised_to_a_new_leader_does_not_outbid_it() {
    for ahead in 0..10 {
        let (mut cluster, rest) = without_leader(false);
        let leads = |effect: &&Effect| **effect == Effect::LeadershipChanged(Leadership::Leads);
        let times = |cluster: &mut Cluster| -> usize {
            rest.iter().map(|index| cluster.member(*index).effects.iter().filter(leads).count()).sum()
        };
        let before = times(&mut cluster);
        // The rounds of the one with the higher number, which wins where two stand at the same time, end earlier.
        (0..ahead).for_each(|_| cluster.tick(&rest[1..]));
        cluster.live(100, &rest).unwrap();
        assert_eq!(times(&mut cluster) - before, 1, "{ahead} ticks ahead");
    }
}

/// Of five, 0 leads, and the candidate 1 is heard by 2 alone.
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

/// That candidate dies; whether its follower goes on.
fn dead_candidate(rules: Rules) -> bool {
    let mut cluster = heard_by_one(rules);
    let rest = [0, 2, 3, 4];
    // Its promise goes to the dead. It hears of a leader whose ballot is lower.
    cluster.write(0, 2, &rest);
    let Some(leader) = cluster.live(100, &rest) else { return false };
    cluster.write(leader, 3, &rest);
    cluster.delivered(2).last() == Some(&3)
}

#[test]
fn a_follower_that_promised_to_a_dead_candidate_is_brought_back() {
    assert!(dead_candidate(Rules::default()));
    let both = Rules::without(&[Rule::OutbidRefusal, Rule::OutbidRequest]);
    assert!(!dead_candidate(both), "what the rules are for");
}

/// No write is sent to it that it could refuse.
#[test]
fn a_follower_that_promised_to_a_dead_candidate_is_brought_back_also_where_nobody_writes() {
    let mut cluster = heard_by_one(Rules::default());
    let leader = cluster.live(300, &[0, 2, 3, 4]).unwrap();
    assert_eq!(cluster.promise(2), cluster.promise(leader));
}

#[test]
fn a_leader_outbids_those_who_ask_and_those_who_refuse() {
    let takes_ballot = |message: fn(crate::paxos::Ballot) -> Message, rules| {
        let mut cluster = Cluster::new(3, Options { rules, ..Options::default() });
        cluster.lead(0, &ALL);
        let ballot = crate::paxos::Ballot::new(7, super::cluster::replica(2));
        cluster.say(1, 0, message(ballot));
        cluster.promise(0) > ballot
    };
    let request = |ballot| Message::PrepareRequest { ballot };
    let refusal = |ballot| Message::NotAccepted { ballot };
    assert!(takes_ballot(request, Rules::default()) && takes_ballot(refusal, Rules::default()));
    assert!(!takes_ballot(request, Rules::without(&[Rule::OutbidRequest])));
    assert!(!takes_ballot(refusal, Rules::without(&[Rule::OutbidRefusal])));
}

/// Two lead that can't talk to each other, and both are given batches in every tick. How often they began to prepare.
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
fn two_leaders_that_can_not_talk_to_each_other_seldom_outbid_each_other() {
    assert!(rivals(Rules::without(&[Rule::OutbidSeldom]), 200).1 > 200, "what the rule is for");
    let (cluster, prepares) = rivals(Rules::default(), 200);
    assert!(prepares <= 12, "{prepares}");
    assert!(cluster.delivered(2).len() >= 190, "{}", cluster.delivered(2).len());
}

#[test]
fn a_rival_that_is_gone_is_outbid_when_the_pause_is_over() {
    let (mut cluster, _) = rivals(Rules::default(), 10);
    assert!(cluster.promise(2) > cluster.promise(0));
    // Nobody says it again, and nobody is elected: only the first one's time passes.
    (0..50).for_each(|_| cluster.event(0, Event::Tick));
    assert!(cluster.promise(0) > cluster.promise(2));
}

#[test]
fn a_leader_that_can_not_accept_asks_again() {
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
fn a_replica_whose_log_stalls_is_silent() {
    let leads_after_stall = |rules| {
        let mut cluster = Cluster::new(3, Options { rules, ..Options::default() });
        let leader = cluster.live(100, &ALL).unwrap();
        let rest: Vec<usize> = ALL.into_iter().filter(|index| *index != leader).collect();
        cluster.store(leader, 1);
        cluster.propose(leader, 1);
        // Its log writes never end; the others' do.
        for _ in 0..150 {
            cluster.tick(&ALL);
            while cluster.pass(leader, rest[0]).is_some() || cluster.pass(leader, rest[1]).is_some() {}
            cluster.settle(&rest);
        }
        rest.iter().any(|index| cluster.protocol(*index).leadership() == Leadership::Leads)
    };
    assert!(leads_after_stall(Rules::default()));
    assert!(!leads_after_stall(Rules::without(&[Rule::SilentWhenStalled])), "what the rule is for");
}

#[test]
fn who_leaves_leading_to_others_gives_it_up_and_does_not_take_it_back() {
    let mut cluster = Cluster::new(3, Options::default());
    let first = cluster.live(100, &ALL).unwrap();
    cluster.protocol(first).set_candidacy(Candidacy::Silent);
    let second = cluster.live(100, &ALL).unwrap();
    assert_ne!(second, first, "another one leads while it is there");
    cluster.write(second, 1, &ALL);
    assert_eq!(cluster.delivered(first), [1]);
    // One that was away, and still believes that it leads, hears of a higher ballot at once.
    let leader_after_absence = |candidacy| {
        let mut cluster = Cluster::new(3, Options::default());
        let first = cluster.live(100, &ALL).unwrap();
        let rest: Vec<usize> = ALL.into_iter().filter(|index| *index != first).collect();
        cluster.live(100, &rest).unwrap();
        cluster.protocol(first).set_candidacy(candidacy);
        rest.iter().for_each(|other| cluster.connect(first, *other));
        cluster.live(100, &ALL) == Some(first)
    };
    assert!(leader_after_absence(Candidacy::Stands));
    assert!(!leader_after_absence(Candidacy::Silent) && !leader_after_absence(Candidacy::Abstains));
}

/// The one that comes back has the higher number, which wins where two stand at the same time.
#[test]
fn who_comes_back_helps_another_one_to_lead_and_does_not_lead() {
    let does_lead = |candidacy| {
        let mut cluster = Cluster::new(3, Options::default());
        cluster.live(100, &ALL).unwrap();
        cluster.protocol(2).set_candidacy(Candidacy::Abstains);
        let leader = cluster.live(100, &ALL).unwrap();
        assert_ne!(leader, 2, "it gives it up");
        cluster.protocol(2).set_candidacy(candidacy);
        assert_eq!(cluster.live(100, &ALL), Some(leader));
        let rest: Vec<usize> = ALL.into_iter().filter(|index| *index != leader).collect();
        let next = cluster.live(100, &rest)?;
        cluster.write(next, 1, &rest);
        Some(next == 2)
    };
    assert_eq!(does_lead(Candidacy::Abstains), Some(false));
    assert_eq!(does_lead(Candidacy::Stands), Some(true), "else nothing is shown");
    assert_eq!(does_lead(Candidacy::Silent), None, "its word is needed");
}

/// It is the only one that both of the others reach: what it says of the leader keeps the third one from taking over.
#[test]
fn who_comes_back_says_that_there_is_a_leader() {
    for candidacy in [Candidacy::Stands, Candidacy::Abstains] {
        let mut cluster = Cluster::new(3, Options::default());
        let leader = cluster.live(100, &ALL).unwrap();
        let others: Vec<usize> = ALL.into_iter().filter(|index| *index != leader).collect();
        cluster.protocol(others[0]).set_candidacy(candidacy);
        cluster.break_link(leader, others[1]);
        let promise = cluster.promise(others[0]);
        assert_eq!(cluster.live(300, &ALL), Some(leader), "{candidacy:?}");
        assert_eq!(cluster.promise(others[0]), promise, "{candidacy:?}: nobody tried");
    }
}

#[test]
fn reads_get_an_index_here_and_at_the_leader() {
    let mut cluster = Cluster::new(3, Options::default());
    cluster.lead(0, &ALL);
    cluster.write(0, 1, &ALL);
    let read = crate::paxos::ReadId::new(1);
    for index in ALL {
        cluster.event(index, Event::ReadArrived { read });
        cluster.settle(&ALL);
        assert!(cluster.has_effect(index, |effect| *effect == Effect::ReadIndex { read, index: at(1) }), "{index}");
    }
    // What was asked while there was no session is asked at once in the next one.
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
fn a_new_process_gets_no_index_that_the_one_before_it_asked_for() {
    let mut cluster = Cluster::new(3, Options::default());
    cluster.lead(0, &ALL);
    cluster.write(0, 1, &ALL);
    let read = crate::paxos::ReadId::new(1);
    cluster.event(2, Event::ReadArrived { read });
    assert!(matches!(cluster.pass(2, 0), Some(Message::ReadRequest { .. })));
    // The leader asks whether it still leads, and nobody answers yet. What is written meanwhile is decided.
    let questions = cluster.drop_wire(0, 1);
    assert!(!questions.is_empty());
    cluster.write(0, 2, &[0, 1]);
    cluster.restart(2, None, None);
    cluster.settle(&ALL);
    cluster.event(2, Event::ReadArrived { read });
    cluster.live(20, &ALL);
    let index = cluster.member(2).effects.iter().find_map(|effect| match effect {
        Effect::ReadIndex { index, .. } => Some(*index),
        _ => None,
    });
    assert!(index >= Some(at(2)), "{index:?}");
}
