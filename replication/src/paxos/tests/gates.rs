//! Rules 2 and 6 to 10: the gates that hold inbound messages for payloads and outbound messages for the WAL.

use super::cluster::{Cluster, LARGE, at, batch, header, replica};
use crate::paxos::admission::{AdmissionState, MessageVerdict, Role};
use crate::paxos::state::LogState;
use crate::paxos::{
    Ballot, DurableState, Effect, Entry, Event, Gate, Message, Options, PaxosRefusal, Request, Rule, Rules, Sequence,
    Sync,
};
use crate::types::header::{Content, Digests, Header};

const ALL: [usize; 3] = [0, 1, 2];

fn cluster(options: Options) -> Cluster {
    let mut cluster = Cluster::new(3, options);
    cluster.lead(0, &ALL);
    cluster
}

fn is_accept(message: &Message) -> bool {
    matches!(message, Message::AcceptDecide { .. })
}

#[test]
fn cycle_writes_one_frame() {
    let mut cluster = cluster(Options::default());
    let before = cluster.member(0).frames.len();
    for sequence in 1..=3 {
        cluster.protocol(0).handle(Event::PayloadStored {
            id: batch(sequence),
            position: skink_engine::position::LogPosition::new(sequence),
        });
        cluster.protocol(0).handle(Event::Proposed { header: header(sequence) });
    }
    cluster.take(0);
    assert_eq!(cluster.member(0).frames.len(), before + 1);
    let frame = cluster.member(0).frames.last().unwrap().clone();
    assert_eq!((frame.suffix.unwrap().entries.len(), frame.payloads.len()), (3, 3));
    let accepts = cluster.wire(0, 1);
    assert!(
        matches!(&accepts[..], [Message::AcceptDecide { entries, .. }] if entries.len() == 3),
        "one message: {accepts:?}"
    );
}

#[test]
fn accept_waits_for_payload_in_order() {
    let mut cluster = cluster(Options::default());
    for sequence in [1, 2] {
        cluster.store(0, sequence);
        cluster.propose(0, sequence);
    }
    cluster.store(1, 2);
    cluster.settle(&[0, 1]);
    assert_eq!(cluster.protocol(1).accepted(), at(0), "2 is behind 1");
    let request = Request::Payload { id: batch(1), instance: at(1) };
    assert!(cluster.has_effect(1, |effect| *effect == Effect::Ask { peer: replica(0), request }));
    cluster.event(0, Event::Asked { peer: replica(1), request });
    assert!(cluster.has_effect(0, |effect| matches!(effect, Effect::SendPayload { id, .. } if *id == batch(1))));
    cluster.store(1, 1);
    cluster.settle(&[0, 1]);
    assert_eq!(cluster.protocol(1).accepted(), at(2));
    assert_eq!(cluster.delivered(0), [1, 2]);
}

#[test]
fn syncs_and_promises_wait_for_needed_payloads() {
    let configuration = super::cluster::configuration(3);
    let state = LogState::new(DurableState::empty(configuration.clone()), Rules::default());
    let ballot = Ballot::new(5, replica(0));
    let judge = |leads, accepts, rules, message: &Message| {
        let role = Role { promise: ballot, leads, accepts };
        AdmissionState { role, state: &state, configuration: &configuration, rules }.judge(message)
    };
    let entries = [1, 2].map(|sequence| Entry::Header(header(sequence))).to_vec();
    let sync = Sync { after: at(3), gap_end: None, entries, stop_sign: None };
    let sequence = Sequence { sync: 1, number: 1 };
    let accept = |decided| Message::AcceptSync { ballot, sequence, decided: at(decided), sync: sync.clone() };
    let promise =
        Message::Promise { ballot, accepted_round: ballot, decided: at(3), accepted: at(5), sync: Some(sync.clone()) };
    let both = MessageVerdict::NeedsPayloads(vec![(batch(1), at(4)), (batch(2), at(5))]);
    let all = Rules::default();
    assert_eq!(judge(false, false, all, &accept(3)), both);
    assert_eq!(
        judge(false, false, all, &accept(4)),
        MessageVerdict::NeedsPayloads(vec![(batch(2), at(5))]),
        "4 is decided"
    );
    assert_eq!(judge(false, true, all, &accept(3)), MessageVerdict::HandOver, "it is ignored");
    assert_eq!(judge(true, false, all, &promise), both);
    assert_eq!(judge(true, true, all, &promise), MessageVerdict::HandOver, "the sync in it is ignored");
    let without = |rule| Rules::without(&[rule]);
    assert_eq!(judge(false, false, without(Rule::PayloadsBeforeSync), &accept(3)), MessageVerdict::HandOver);
    assert_eq!(judge(true, false, without(Rule::PayloadsBeforePromise), &promise), MessageVerdict::HandOver);
}

#[test]
fn prepare_overtakes_waiting_messages() {
    let has_promised = |rules| {
        let mut cluster = cluster(Options { rules, ..Options::default() });
        cluster.store(0, 1);
        cluster.propose(0, 1);
        cluster.pass(0, 1);
        cluster.campaign(0);
        cluster.sync(0);
        while cluster.pass(0, 1).is_some() {}
        cluster.promise(1) == cluster.promise(0)
    };
    assert!(has_promised(Rules::default()));
    assert!(!has_promised(Rules::without(&[Rule::PrepareOvertakes])), "the rule is necessary");
}

#[test]
fn stale_messages_do_not_wait() {
    let has_passed = |rules| {
        let mut cluster = cluster(Options { rules, ..Options::default() });
        cluster.store(0, 1);
        cluster.propose(0, 1);
        // Another leader takes over before the message arrives.
        cluster.lead(2, &[1, 2]);
        cluster.pass(0, 1);
        cluster.sync(1);
        cluster.wire(1, 0).iter().any(|message| matches!(message, Message::NotAccepted { .. }))
    };
    assert!(has_passed(Rules::default()));
    assert!(!has_passed(Rules::without(&[Rule::PassStale])), "the rule is necessary");
}

#[test]
fn request_for_dropped_payload_gets_checkpoint() {
    let answer = |rules| {
        let mut cluster = cluster(Options { rules, kept_entries: 0, ..Options::default() });
        cluster.write(0, 1, &ALL);
        cluster.checkpoint(0);
        cluster.event(0, Event::LogDropped { before: skink_engine::position::LogPosition::new(50) });
        cluster
            .event(0, Event::Asked { peer: replica(1), request: Request::Payload { id: batch(1), instance: at(1) } });
        cluster.has_effect(0, |effect| matches!(effect, Effect::SendCheckpoint { .. }))
    };
    assert!(answer(Rules::default()));
    assert!(!answer(Rules::without(&[Rule::CheckpointForGone])));
}

#[test]
fn referenced_payloads_are_retained_all_while_preparing() {
    let mut cluster = cluster(Options::default());
    cluster.store(0, 9);
    cluster.write(0, 1, &ALL);
    let named = cluster.protocol(0).needed().payload.unwrap();
    assert_eq!(named.get(), 2, "9 is not in the log");
    cluster.checkpoint(0);
    assert_eq!(cluster.protocol(0).needed().payload, None);
    cluster.campaign(0);
    assert_eq!(cluster.protocol(0).needed().payload.unwrap().get(), 1, "a sync may still refer to it");
}

#[test]
fn payload_before_cut_must_be_stored_again() {
    let mut cluster = cluster(Options::default());
    cluster.store(0, 9);
    cluster.write(0, 1, &ALL);
    assert!(cluster.protocol(0).has_payload(&batch(9)));
    // The cut retains payloads that the log refers to. Batch 9 is not in the log, and its payload precedes the cut.
    let log_position =
        cluster.protocol(0).needed_by(at(1)).payload.unwrap_or(skink_engine::position::LogPosition::new(2));
    cluster.event(0, Event::Cut { log_position });
    assert!(!cluster.protocol(0).has_payload(&batch(9)), "it is stored again before anything relies on it");
    assert!(cluster.protocol(0).payload(&batch(9)).is_some(), "and may be read as long as it is there");
    cluster.propose(0, 9);
    assert!(!cluster.wire(0, 1).iter().any(is_accept));
    cluster.store(0, 9);
    assert!(cluster.protocol(0).has_payload(&batch(9)));
}

/// The payload's file is removed with the cut's checkpoint. The entry could then not be executed, and the next
/// checkpoint would refer to a missing file.
#[test]
fn decided_entry_refetches_payload_before_cut() {
    let mut cluster = cluster(Options::default());
    cluster.store(2, 9);
    cluster.event(2, Event::Cut { log_position: skink_engine::position::LogPosition::new(2) });
    cluster.write(0, 9, &[0, 1]);
    cluster.connect(0, 2);
    cluster.settle(&ALL);
    assert_eq!(cluster.delivered(2), [9]);
    assert_eq!(cluster.protocol(2).needed_by(at(0)).payload, None);
    let request = Request::Payload { id: batch(9), instance: at(1) };
    assert!(cluster.has_effect(2, |effect| *effect == Effect::Ask { peer: replica(0), request }));
}

/// More replies would not fit in the send queue, so the peer would read them for nothing.
#[test]
fn large_payload_requests_are_limited() {
    let mut cluster = cluster(Options::default());
    for sequence in 1..=10 {
        let content = Content::Commands {
            guard: None,
            payload_len: 8 << 20,
            payload_crc: 0,
            max_written: 0,
            work: 0,
            digests: Digests::Everything,
        };
        (0..2).for_each(|index| cluster.store(index, sequence));
        cluster.event(0, Event::Proposed { header: Header { id: batch(sequence), time_ms: 0, content }.into() });
        cluster.settle(&[0, 1]);
    }
    cluster.connect(0, 2);
    cluster.settle(&ALL);
    assert_eq!(cluster.member(2).effects.iter().filter(|effect| matches!(effect, Effect::Ask { .. })).count(), 2);
}

#[test]
fn strict_gate_sends_nothing_before_durable() {
    let mut cluster = cluster(Options { gate: Gate::Strict, ..Options::default() });
    cluster.store(0, 1);
    cluster.propose(0, 1);
    assert_eq!(cluster.wire(0, 1), []);
    cluster.sync(0);
    assert!(matches!(&cluster.wire(0, 1)[..], [message] if is_accept(message)));
    cluster.store(1, 1);
    cluster.pass(0, 1);
    assert_eq!(cluster.wire(1, 0), [], "Accepted waits for the follower's log");
    cluster.sync(1);
    assert!(matches!(&cluster.wire(1, 0)[..], [Message::Accepted { .. }]));
}

#[test]
fn eager_gate_sends_accepts_but_holds_decisions() {
    let mut cluster = cluster(Options::default());
    for sequence in [1, 2] {
        cluster.store(0, sequence);
        cluster.store(1, sequence);
    }
    cluster.propose(0, 1);
    assert!(matches!(&cluster.wire(0, 1)[..], [message] if is_accept(message)), "the leader has written nothing yet");
    cluster.pass(0, 1);
    cluster.sync(1);
    // The follower's vote arrives before the leader's own is durable.
    let envelope = cluster.drop_wire(1, 0).remove(0);
    cluster.protocol(0).handle(Event::Proposed { header: header(2) });
    cluster.protocol(0).handle(Event::Received { peer: replica(1), envelope });
    cluster.take(0);
    assert_eq!((cluster.protocol(0).decided(), cluster.delivered(0)), (at(0), Vec::new()));
    assert!(matches!(&cluster.wire(0, 1)[..], [Message::AcceptDecide { decided, .. }] if *decided == at(0)));
    cluster.sync(0);
    assert_eq!(cluster.delivered(0), [1]);
    assert!(matches!(&cluster.wire(0, 1)[..], [_, Message::Decide { decided, .. }] if *decided == at(1)));
}

/// Has the leader receive a vote for its first entry and propose a second in the same cycle, as is common under load.
fn vote_then_proposal(is_first_durable: bool) -> Cluster {
    let mut cluster = cluster(Options::default());
    (0..2).for_each(|index| cluster.store(index, 1));
    cluster.store(0, 2);
    cluster.propose(0, 1);
    if is_first_durable {
        cluster.sync(0);
    }
    cluster.pass(0, 1);
    cluster.sync(1);
    let envelope = cluster.drop_wire(1, 0).remove(0);
    cluster.protocol(0).handle(Event::Received { peer: replica(1), envelope });
    cluster.propose(0, 2);
    assert_eq!(cluster.protocol(0).decided(), at(is_first_durable.into()));
    cluster
}

#[test]
fn decide_does_not_wait_for_later_writes() {
    let sent = vote_then_proposal(true).wire(0, 1);
    assert!(matches!(sent[..], [Message::Decide { .. }, Message::AcceptDecide { .. }]), "{sent:?}");
}

#[test]
fn decide_waits_for_durable_leader_vote() {
    let mut cluster = vote_then_proposal(false);
    assert!(matches!(cluster.wire(0, 1)[..], [Message::AcceptDecide { .. }]), "the next entry does not wait");
    cluster.sync(0);
    assert!(matches!(cluster.wire(0, 1)[..], [Message::AcceptDecide { .. }, Message::Decide { .. }]));
}

#[test]
fn one_promise_per_session_and_ballot() {
    let promises = |rules| {
        let mut cluster = cluster(Options { rules, ..Options::default() });
        cluster.campaign(0);
        cluster.sync(0);
        cluster.pass(0, 1);
        cluster.sync(1);
        // No reply arrives within the OmniPaxos resend timeout.
        (0..cluster.len() * 10).for_each(|_| cluster.event(1, Event::Tick));
        cluster.wire(1, 0).iter().filter(|message| matches!(message, Message::Promise { .. })).count()
    };
    assert_eq!(promises(Rules::default()), 1);
    assert!(promises(Rules::without(&[Rule::OnePromise])) > 1, "the rule is necessary");
}

#[test]
fn new_entry_never_precedes_sync_lacking_it() {
    let is_last = |rules| {
        let mut cluster = cluster(Options { rules, ..Options::default() });
        [1, 2].iter().for_each(|sequence| cluster.store(0, *sequence));
        let ballot = cluster.promise(0);
        let promise = Message::Promise { ballot, accepted_round: ballot, decided: at(0), accepted: at(0), sync: None };
        let envelope = cluster.envelope(promise);
        // All in one cycle.
        let protocol = cluster.protocol(0);
        protocol.handle(Event::Proposed { header: header(1) });
        protocol.handle(Event::Received { peer: replica(1), envelope });
        protocol.handle(Event::Proposed { header: header(2) });
        cluster.take(0);
        cluster.sync(0);
        let messages = cluster.wire(0, 1);
        let sync = messages.iter().position(|message| matches!(message, Message::AcceptSync { .. })).unwrap();
        let holds_2 = |message: &Message| match message {
            Message::AcceptDecide { entries, .. } => entries.iter().any(|entry| entry.payload() == Some(batch(2))),
            _ => false,
        };
        messages.iter().rposition(holds_2).unwrap() > sync
    };
    assert!(is_last(Rules::default()));
    assert!(!is_last(Rules::without(&[Rule::TakeBetween])), "the rule is necessary");
}

#[test]
fn proposal_requires_leader_payload_and_capacity() {
    let mut cluster = cluster(Options { max_undecided: 2, ..Options::default() });
    cluster.propose(0, 1);
    cluster.store(1, 1);
    cluster.propose(1, 1);
    for sequence in 2..=4 {
        cluster.store(0, sequence);
        cluster.propose(0, sequence);
    }
    let refused = |cluster: &mut Cluster, index: usize| cluster.member(index).effects.clone();
    assert_eq!(
        refused(&mut cluster, 0).into_iter().filter(|it| matches!(it, Effect::Refuse { .. })).collect::<Vec<_>>(),
        [
            Effect::Refuse { id: batch(1), refusal: PaxosRefusal::PayloadMissing },
            Effect::Refuse { id: batch(4), refusal: PaxosRefusal::Busy },
        ]
    );
    let not_leader = Effect::Refuse { id: batch(1), refusal: PaxosRefusal::NotLeader(Some(replica(0))) };
    assert!(refused(&mut cluster, 1).contains(&not_leader));
    cluster.settle(&ALL);
    ALL.iter().for_each(|index| (2..=3).for_each(|sequence| cluster.store(*index, sequence)));
    cluster.settle(&ALL);
    cluster.propose(0, 4);
    assert_eq!(cluster.protocol(0).accepted(), at(3), "capacity is available again");
}

#[test]
fn byte_limit_admits_single_oversized_entry() {
    let mut cluster = cluster(Options { max_undecided_bytes: 150, ..Options::default() });
    for sequence in 1..=2 {
        cluster.store(0, sequence);
        cluster.propose(0, sequence);
    }
    assert_eq!(cluster.protocol(0).accepted(), at(1), "100 of 150 bytes are in flight");
    let mut giant = self::cluster(Options { max_undecided_bytes: 50, ..Options::default() });
    giant.write(0, 1, &ALL);
    assert_eq!(giant.delivered(2), [1]);
}

/// A frame must fit in a WAL file, and so must a sync of the undecided entries.
#[test]
fn large_headers_are_limited_in_flight() {
    let mut cluster = cluster(Options { max_cycle_bytes: 400_000, ..Options::default() });
    for number in 0..3 {
        cluster.store(0, LARGE + number);
        cluster.propose(0, LARGE + number);
    }
    assert_eq!(cluster.protocol(0).accepted(), at(2));
}

#[test]
fn follower_splits_backlog_into_bounded_frames() {
    let mut cluster = cluster(Options { max_cycle_bytes: 400_000, ..Options::default() });
    for number in 0..6 {
        cluster.store(0, LARGE + number);
        cluster.store(1, LARGE + number);
    }
    // The first payload reaches the last replica late.
    (1..6).for_each(|number| cluster.store(2, LARGE + number));
    for number in 0..6 {
        cluster.propose(0, LARGE + number);
        cluster.settle(&[0, 1]);
    }
    let mut held = cluster.drop_wire(0, 2);
    // As if none had been decided, so that each needs its payload.
    for envelope in &mut held {
        if let Message::AcceptDecide { decided, .. } | Message::Decide { decided, .. } = &mut envelope.message {
            *decided = at(0);
        }
        cluster.say(0, 2, envelope.message.clone());
    }
    assert_eq!(cluster.protocol(2).accepted(), at(0));
    cluster.store(2, LARGE);
    (0..6).for_each(|_| cluster.take(2));
    assert_eq!(cluster.protocol(2).accepted(), at(6));
    let entries = cluster.frames(2).iter().filter_map(|frame| Some(frame.suffix.as_ref()?.entries.len()));
    assert_eq!(entries.max(), Some(2));
}
