//! Tests that incompatible replicas are refused, with a warning at both ends.

use super::cluster::{Member, address, agreement, open_all, options, pair_with, plaintext, replica, until};
use crate::transport::{Agreement, TransportError, TransportEvent, TransportOptions};
use crate::types::wire::WireVersions;
use std::collections::BTreeMap;
use std::time::Duration;

/// Lets the second replica dial the first until each has reported a warning with the given fragments.
pub(super) fn until_refused(one: &mut Member, two: &mut Member, at_one: &[&str], at_two: &[&str]) {
    until(&mut [one, two], |members| members[0].has_warning(at_one) && members[1].has_warning(at_two));
    assert!(![one, two].iter().any(|member| member.has(|event| matches!(event, TransportEvent::Connected { .. }))));
}

#[test]
fn only_loopback_is_allowed_without_tls() {
    let (mut one, mut two) = pair_with(plaintext(1), plaintext(2));
    let refused =
        crate::transport::Transport::bind(TransportOptions { listen: "0.0.0.0:0".parse().ok(), ..plaintext(3) });
    let Err(TransportError::Refused(text)) = refused else { panic!("{refused:?}") };
    assert!(text.contains("0.0.0.0 is not a loopback address: give every replica a certificate"), "{text}");
    // An unassigned address; nothing is sent to it.
    two.transport.set_peers(BTreeMap::from([(replica(1), "192.0.2.1:7000".into())]));
    let session = two.session(1).unwrap();
    two.transport.restart_session(replica(1), session);
    until(&mut [&mut one, &mut two], |members| members[1].has_warning(&["192.0.2.1 is not a loopback address"]));
}

#[test]
fn version_mismatch_is_reported_with_advice() {
    let speaks =
        |number, oldest, newest| TransportOptions { versions: WireVersions::new(oldest, newest), ..options(number) };
    for [first, second] in [[(9, 10), (11, 12)], [(11, 12), (9, 10)]] {
        let (mut one, mut two) = (Member::new(speaks(1, first.0, first.1)), Member::new(speaks(2, second.0, second.1)));
        open_all(&mut [&mut one, &mut two], &[1, 2]);
        let [first, second] = [first, second].map(|(oldest, newest)| format!("versions {oldest} to {newest}"));
        let advice = "upgrade the older one to a release that supports version 11";
        until_refused(
            &mut one,
            &mut two,
            &[&format!("the peer supports {second} of the replication protocol, and this replica {first}: {advice}")],
            &[&format!(
                "replica 1 supports {first} of the replication protocol, and the dialing replica {second}: {advice}"
            )],
        );
    }
}

#[test]
fn fingerprint_mismatch_reports_both_descriptions() {
    let (mut one, mut two) = (Member::new(options(1)), Member::new(options(2)));
    open_all(&mut [&mut one, &mut two], &[1, 2]);
    two.transport.open_sessions(Agreement::new(b"cluster 8", "cluster 8 with formats 1"), 1);
    let text = "replica 2 has cluster 8 with formats 1, replica 1 has cluster 7 with formats 1";
    until_refused(&mut one, &mut two, &["replica 2 at 127.0.0.1 was refused", text], &["it refused", text]);
}

#[test]
fn wrong_address_is_refused() {
    let mut members = [1, 2, 3].map(|number| Member::new(options(number)));
    let [one, two, three] = &mut members;
    open_all(&mut [one, two, three], &[1, 2, 3]);
    // Replica 3 has the addresses of replicas 1 and 2 swapped.
    let wrong = BTreeMap::from([(replica(1), address(two).to_string()), (replica(2), address(one).to_string())]);
    three.transport.set_peers(wrong);
    until(&mut [one, two, three], |members| {
        members[2].has_warning(&["no session with replica 2", "this is replica 1, not replica 2: correct the address"])
            && members[2].has_warning(&["no session with replica 1", "this is replica 2, not replica 1"])
            && members[0].has_warning(&["replica 3 at 127.0.0.1 was refused: this is replica 1, not replica 2"])
            && members[0].session(2).is_some()
    });
}

#[test]
fn duplicate_replica_id_is_refused() {
    let (mut one, mut other) = (Member::new(options(2)), Member::new(options(2)));
    let addresses = BTreeMap::from([(replica(1), address(&one).to_string())]);
    other.transport.set_peers(addresses);
    other.transport.open_sessions(agreement(), 1);
    until(&mut [&mut one, &mut other], |members| members[1].has_warning(&["two replicas have the number 2"]));
}

#[test]
fn sessions_require_formed_cluster_and_membership() {
    let (mut one, mut two) = (Member::new(options(1)), Member::new(options(2)));
    two.transport.set_peers(BTreeMap::from([(replica(1), address(&one).to_string())]));
    two.transport.open_sessions(agreement(), 1);
    let text = "replica 1 opens no sessions yet: it is starting, or its cluster is not formed";
    until_refused(&mut one, &mut two, &["replica 2 at 127.0.0.1 was refused", text], &["it refused", text]);
    one.transport.open_sessions(agreement(), 1);
    one.transport.set_peers(BTreeMap::from([(replica(3), "127.0.0.1:1".into())]));
    let text = "replica 2 is not a member: replica 1 knows of 3 besides itself";
    until_refused(&mut one, &mut two, &["replica 2 at 127.0.0.1 was refused", text], &["it refused", text]);
    one.transport.set_peers(BTreeMap::from([(replica(2), "127.0.0.1:1".into())]));
    until(&mut [&mut one, &mut two], |members| members[0].session(2).is_some() && members[1].session(1).is_some());
    // A removed member loses its session.
    one.transport.set_peers(BTreeMap::new());
    until(&mut [&mut one, &mut two], |members| members[0].session(2).is_none() && members[1].session(1).is_none());
    until(&mut [&mut one, &mut two], |members| members[1].has_warning(&["replica 2 is not a member"]));
}

#[test]
fn refused_peer_waits_and_learns_the_reason() {
    let refusal_wait = Duration::from_millis(300);
    // Refuse at the acceptor, which sends the reason, and then at the dialer.
    for is_first in [true, false] {
        let [first, second] = [1, 2].map(|number| TransportOptions { refusal_wait, ..options(number) });
        let (mut one, mut two) = pair_with(first, second);
        let old = one.session(2).unwrap();
        let (member, peer) = if is_first { (&mut one, 2) } else { (&mut two, 1) };
        // Read the clock first: the wait starts inside the call, and the thread may be preempted after it.
        let refused = std::time::Instant::now();
        member.transport.refuse_peer(replica(peer), old, "its disk is another one".into());
        until(&mut [&mut one, &mut two], |members| {
            members[0].session(2) > Some(old) && members[1].session(1) > Some(old)
        });
        assert!(refused.elapsed() >= refusal_wait);
        let was_told = two.has_warning(&["no session with replica 1", "it refused: its disk is another one"]);
        assert_eq!(was_told, is_first);
    }
}

#[test]
fn refusal_does_not_apply_to_new_incarnation() {
    let patient = |number| TransportOptions { refusal_wait: Duration::from_secs(3600), ..options(number) };
    // Refuse at the acceptor, and then at the dialer.
    for (own, peer) in [(1, 2), (2, 1)] {
        let (one, two) = pair_with(patient(1), patient(2));
        let (mut member, gone) = if own == 1 { (one, two) } else { (two, one) };
        let old = member.session(peer).unwrap();
        member.transport.refuse_peer(replica(peer), old, "its disk is an old one".into());
        drop(gone);
        let mut other = Member::new(options(peer));
        member.transport.set_peers(BTreeMap::from([(replica(peer), address(&other).to_string())]));
        other.transport.set_peers(BTreeMap::from([(replica(own), address(&member).to_string())]));
        other.transport.open_sessions(agreement(), 999);
        other.transport.discover(replica(own));
        until(&mut [&mut member, &mut other], |members| members[0].session(peer) > Some(old));
    }
}

#[test]
fn unreachable_address_is_reported_once() {
    let mut two = Member::new(options(2));
    two.transport.set_peers(BTreeMap::from([(replica(1), "127.0.0.1:1".into())]));
    two.transport.open_sessions(agreement(), 1);
    super::cluster::linger(&mut [&mut two], Duration::from_millis(300));
    assert_eq!(two.warnings().len(), 1);
    assert!(two.has_warning(&["no session with replica 1 at 127.0.0.1:1", "Connection refused"]));
}

#[test]
fn duplicate_replica_does_not_displace_live_session() {
    let (mut one, mut two) = pair_with(options(1), options(2));
    let session = one.session(2).unwrap();
    let mut other = Member::new(options(2));
    other.transport.set_peers(BTreeMap::from([(replica(1), address(&one).to_string())]));
    other.transport.open_sessions(agreement(), 999);
    let words = "replica 2 is already connected with a different data directory";
    until(&mut [&mut one, &mut two, &mut other], |members| members[2].has_warning(&[words]));
    assert!(one.session(2) == Some(session) && one.has_warning(&[words]));
    // The duplicate is admitted once the original has gone.
    drop(two);
    until(&mut [&mut one, &mut other], |members| members[0].session(2).is_some_and(|open| open != session));
}
