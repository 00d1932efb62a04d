//! Tests of connections that break, corrupt data or go silent.

use super::cluster::{Member, options, pair, pair_with, plaintext, replica, tapped, until};
use super::tap::{Tap, TappedLink};
use crate::paxos::SessionNumber;
use crate::transport::{Channel, ChannelLimits, TransportEvent, TransportOptions};
use std::time::Duration;

/// Polls until both ends share a session newer than `old`.
fn until_later(one: &mut Member, two: &mut Member, tap: &mut Tap, old: SessionNumber) {
    until(&mut [one, two], |members| {
        tap.step();
        members[0].session(2) > Some(old) && members[0].session(2) == members[1].session(1)
    });
}

fn disconnects(member: &Member) -> usize {
    member.events.iter().filter(|event| matches!(event, TransportEvent::Disconnected { .. })).count()
}

#[test]
fn session_ends_when_any_connection_breaks() {
    for link in 0..3 {
        let (mut one, mut two, mut tap) = tapped(options(1), options(2));
        let old = one.session(2).unwrap();
        tap.links[link].cut();
        until_later(&mut one, &mut two, &mut tap, old);
        assert_eq!((disconnects(&one), disconnects(&two)), (1, 1), "reported once");
        assert_eq!(tap.links.len(), 6, "all three were dialed again");
        assert!(one.has_warning(&["the session ended with replica 2"]) || two.has_warning(&["with replica 1"]));
        two.send(1, Channel::Control, b"after");
        until(&mut [&mut one, &mut two], |members| {
            tap.step();
            members[0].bodies(2, Channel::Control) == [b"after"]
        });
    }
}

/// Finds the link that carries a channel from replica 2 to replica 1, by sending a message over it.
fn link_of<'t>(one: &mut Member, two: &mut Member, tap: &'t mut Tap, channel: Channel) -> &'t mut TappedLink {
    let lens: Vec<usize> = tap.links.iter().map(|link| link.there.recorded.len()).collect();
    let body = vec![7; 4000];
    two.send(1, channel, &body);
    until(&mut [one, two], |members| {
        tap.step();
        members[0].bodies(2, channel).contains(&body)
    });
    let mut grown = tap.links.iter_mut().zip(lens).filter(|(link, len)| link.there.recorded.len() >= len + 4000);
    grown.next().unwrap().0
}

#[test]
fn corruption_ends_session_before_delivery() {
    for (channel, options) in Channel::ALL.into_iter().flat_map(|it| [options, plaintext].map(|options| (it, options)))
    {
        let (mut one, mut two, mut tap) = tapped(options(1), options(2));
        let old = one.session(2).unwrap();
        link_of(&mut one, &mut two, &mut tap, channel).there.is_noisy = true;
        two.send(1, channel, b"damaged");
        until_later(&mut one, &mut two, &mut tap, old);
        assert_eq!(one.bodies(2, channel).len(), 1, "{channel:?}");
        let reason = if options(1).tls.is_some() { "modified in transit" } else { "checksum mismatch" };
        assert!(one.has_warning(&["the session ended with replica 2 at", reason]), "{:?}", one.warnings());
    }
}

#[test]
fn truncated_message_is_not_delivered() {
    let (mut one, mut two, mut tap) = tapped(options(1), options(2));
    let old = one.session(2).unwrap();
    let link = link_of(&mut one, &mut two, &mut tap, Channel::Payload);
    link.there.recorded.clear();
    two.send(1, Channel::Payload, &vec![8; 32 << 20]);
    until(&mut [&mut one, &mut two], |_| {
        tap.step();
        tap.links.iter().any(|link| link.there.recorded.len() > 1 << 20)
    });
    tap.links.iter_mut().for_each(TappedLink::cut);
    until_later(&mut one, &mut two, &mut tap, old);
    assert_eq!(one.bodies(2, Channel::Payload).len(), 1);
    assert_eq!(two.transport.backlog(replica(1), Channel::Payload), 0, "the rest is dropped with its session");
}

#[test]
fn silent_session_times_out_at_both_ends() {
    let silence = Duration::from_millis(300);
    // Block both directions, then one direction, then one direction of the heartbeat connection only.
    for case in 0..3 {
        let [first, second] = [1, 2].map(|number| TransportOptions { silence, ..options(number) });
        let (mut one, mut two, mut tap) = tapped(first, second);
        let old = one.session(2).unwrap();
        if case == 2 {
            link_of(&mut one, &mut two, &mut tap, Channel::Heartbeat).there.is_stuck = true;
        } else {
            for link in &mut tap.links {
                link.there.is_stuck = true;
                link.back.is_stuck = case == 0;
            }
        }
        until_later(&mut one, &mut two, &mut tap, old);
        assert!(one.has_warning(&["the session ended with replica 2", "nothing received for 300 ms"]));
        assert!(case != 0 || two.has_warning(&["the session ended with replica 1", "nothing received for 300 ms"]));
    }
}

#[test]
fn session_ends_when_one_connection_is_blackholed() {
    let silence = Duration::from_millis(300);
    for channel in [Channel::Control, Channel::Payload] {
        let [first, second] = [1, 2].map(|number| TransportOptions { silence, ..options(number) });
        let (mut one, mut two, mut tap) = tapped(first, second);
        let old = one.session(2).unwrap();
        link_of(&mut one, &mut two, &mut tap, channel).there.is_stuck = true;
        until_later(&mut one, &mut two, &mut tap, old);
        assert!(one.has_warning(&["the session ended with replica 2", "nothing received for"]), "{channel:?}");
    }
}

#[test]
fn idle_session_stays_open() {
    let silence = Duration::from_millis(300);
    let [first, second] = [1, 2].map(|number| TransportOptions { silence, ..options(number) });
    let (mut one, mut two) = pair_with(first, second);
    let old = one.session(2);
    super::cluster::linger(&mut [&mut one, &mut two], 4 * silence);
    assert_eq!((one.session(2), disconnects(&two)), (old, 0));
    for channel in Channel::ALL {
        assert!(one.bodies(2, channel).is_empty(), "keepalives are not delivered");
    }
}

#[test]
fn message_over_receiver_limit_ends_session() {
    let mut first = options(1);
    first.payload = ChannelLimits { max_body_len: 1000, max_buffered_len: 1 << 20 };
    let (mut one, mut two) = pair_with(first, options(2));
    let old = one.session(2);
    two.send(1, Channel::Payload, &[7; 1000]);
    two.send(1, Channel::Payload, &[7; 1001]);
    until(&mut [&mut one, &mut two], |members| members[0].session(2) > old && members[1].session(1) > old);
    assert!(one.has_warning(&["a frame of 1001 bytes exceeds the limit of 1000"]), "{:?}", one.warnings());
    assert_eq!(one.bodies(2, Channel::Payload).len(), 1, "the earlier message is delivered");
}

#[test]
fn restarted_peer_gets_new_session() {
    let (mut one, two) = pair();
    let old = one.session(2).unwrap();
    let (port_one, port_two) = (one.transport.local_address(), two.transport.local_address());
    // Restart the dialer.
    drop(two);
    let mut again = options(2);
    again.listen = port_two;
    again.peers.insert(replica(1), port_one.unwrap().to_string());
    let mut two = Member::new(again);
    two.transport.open_sessions(super::cluster::agreement(), 500);
    until(&mut [&mut one, &mut two], |members| members[0].session(2) > Some(old) && members[1].session(1).is_some());
    let is_new = |event: &TransportEvent| matches!(event, TransportEvent::Connected { incarnation: 500, .. });
    assert!(one.has(is_new));
    // Restart the acceptor.
    let old = two.session(1);
    drop(one);
    let mut again = options(1);
    again.listen = port_one;
    again.peers.insert(replica(2), port_two.unwrap().to_string());
    let mut one = Member::new(again);
    one.transport.open_sessions(super::cluster::agreement(), 501);
    until(&mut [&mut one, &mut two], |members| members[1].session(1) > old && members[0].session(2).is_some());
}
