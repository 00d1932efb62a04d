//! Tests of opening sessions, sending messages and closing sessions.

use super::cluster::{
    Member, address, agreement, linger, open_all, options, pair, pair_with, plaintext, replica, until,
};
use super::tap::Tap;
use crate::transport::{Channel, Sent, TransportEvent, TransportOptions};
use crate::types::wire::{WireVersion, WireVersions};
use std::collections::BTreeMap;
use std::time::Duration;

#[test]
fn three_replicas_open_sessions_with_each_other() {
    let mut members = [1, 3, 9].map(|number| Member::new(options(number)));
    let [one, three, nine] = &mut members;
    open_all(&mut [one, three, nine], &[1, 3, 9]);
    until(&mut [one, three, nine], |members| {
        let open = [(0, 3), (0, 9), (1, 1), (1, 9), (2, 1), (2, 3)];
        open.iter().all(|(member, peer)| members[*member].session(*peer).is_some())
    });
    assert_eq!(one.session(3), three.session(1), "both ends have the same number");
    assert_eq!(one.session(9), nine.session(1));
    assert!(
        one.has(
            |event| matches!(event, TransportEvent::Connected { peer, incarnation: 109, .. } if *peer == replica(9))
        )
    );
    assert!(
        nine.has(
            |event| matches!(event, TransportEvent::Connected { peer, incarnation: 101, .. } if *peer == replica(1))
        )
    );
    assert_eq!((one.warnings(), three.warnings(), nine.warnings()), (vec![], vec![], vec![]));
}

#[test]
fn session_negotiates_newest_common_version() {
    let speaks =
        |number, oldest, newest| TransportOptions { versions: WireVersions::new(oldest, newest), ..options(number) };
    // Replica 2 is the dialer.
    for (first, second, spoken) in [((1, 2), (1, 1), 1), ((1, 1), (1, 2), 1), ((1, 2), (1, 2), 2), ((2, 3), (1, 2), 2)]
    {
        let (mut one, mut two) = pair_with(speaks(1, first.0, first.1), speaks(2, second.0, second.1));
        for member in [&one, &two] {
            let speaks = |event: &TransportEvent| matches!(event, TransportEvent::Connected { version, .. } if *version == WireVersion::new(spoken));
            assert!(member.has(speaks), "{first:?} and {second:?}: {:?}", member.events);
        }
        for channel in Channel::ALL {
            one.send(2, channel, b"there");
            two.send(1, channel, b"back");
        }
        until(&mut [&mut one, &mut two], |members| {
            Channel::ALL.iter().all(|channel| {
                members[0].bodies(2, *channel) == [b"back"] && members[1].bodies(1, *channel) == [b"there"]
            })
        });
        // Discovery works with every version combination.
        one.transport.set_discovery(b"one".to_vec());
        two.transport.discover(replica(1));
        until(&mut [&mut one, &mut two], |members| {
            members[1].has(|event| matches!(event, TransportEvent::Discovered { blob, .. } if &blob[..] == b"one"))
        });
    }
}

#[test]
fn messages_on_a_channel_arrive_in_order() {
    let (mut one, mut two) = pair();
    let body = |number: u32| [&number.to_le_bytes()[..], &vec![number as u8; (number as usize * 37) % 5000]].concat();
    for number in 0..1000 {
        for channel in [Channel::Control, Channel::Payload] {
            one.send(2, channel, &body(number));
            two.send(1, channel, &body(number));
        }
        if number % 50 == 0 {
            one.send(2, Channel::Heartbeat, &number.to_le_bytes());
            one.transport.flush();
            one.poll();
            two.poll();
        }
    }
    until(&mut [&mut one, &mut two], |members| {
        members.iter().zip([2, 1]).all(|(member, from)| member.bodies(from, Channel::Payload).len() == 1000)
    });
    let expected: Vec<Vec<u8>> = (0..1000).map(body).collect();
    for (member, from) in [(&one, 2), (&two, 1)] {
        assert_eq!(member.bodies(from, Channel::Control), expected);
        assert_eq!(member.bodies(from, Channel::Payload), expected);
    }
    assert_eq!(two.bodies(1, Channel::Heartbeat).len(), 20);
}

#[test]
fn restarted_session_gets_higher_number() {
    let (mut one, mut two) = pair();
    // Restart at the acceptor, and then at the dialer.
    for is_first in [true, false] {
        let old = one.session(2).unwrap();
        let (member, peer) = if is_first { (&mut one, 2) } else { (&mut two, 1) };
        member.transport.restart_session(replica(peer), old);
        assert_eq!(member.transport.send(replica(peer), old, Channel::Control, b"late", &"".into()), Sent::NoSession);
        until(&mut [&mut one, &mut two], |members| {
            members[0].session(2) > Some(old) && members[0].session(2) == members[1].session(1)
        });
        one.transport.restart_session(replica(2), old);
        assert!(one.session(2) > Some(old), "an old number restarts nothing");
    }
    linger(&mut [&mut one, &mut two], Duration::from_millis(50));
    let ends = |event: &&TransportEvent| matches!(event, TransportEvent::Disconnected { .. });
    assert_eq!((one.events.iter().filter(ends).count(), two.events.iter().filter(ends).count()), (2, 2));
}

#[test]
fn restart_reason_is_reported_once_with_address() {
    let (mut one, mut two) = pair();
    let old = two.session(1).unwrap();
    // Do not poll in between: the end of a stable session would reset the deduplication.
    for reason in ["garbage", "garbage", "garbage", "too slow"] {
        two.transport.abort_session(replica(1), old, reason);
    }
    until(&mut [&mut one, &mut two], |members| members[1].session(1) > Some(old));
    let said = |reason| format!("restarting the session with replica 1 at {}: {reason}", address(&one));
    let told: Vec<&str> = two.warnings().into_iter().filter(|text| text.contains("restarting")).collect();
    assert_eq!(told, [said("garbage"), said("too slow")]);
}

#[test]
fn early_messages_wait_until_session_is_established() {
    let (mut one, mut two) = (Member::new(options(1)), Member::new(options(2)));
    let mut tap = Tap::new(address(&one));
    one.transport.set_peers(BTreeMap::from([(replica(2), "127.0.0.1:1".into())]));
    two.transport.set_peers(BTreeMap::from([(replica(1), tap.address().to_string())]));
    one.transport.open_sessions(agreement(), 1);
    two.transport.open_sessions(agreement(), 1);
    // Delay the last welcome message.
    until(&mut [&mut one, &mut two], |members| {
        tap.step();
        if let Some(last) = tap.links.get_mut(2) {
            last.back.is_stuck = !last.back.recorded.is_empty();
        }
        members[0].session(2).is_some()
    });
    one.send(2, Channel::Control, b"early");
    one.transport.flush();
    for _ in 0..20 {
        tap.step();
        two.poll();
    }
    assert_eq!(two.events, [], "it is not connected yet");
    tap.links[2].back.is_stuck = false;
    until(&mut [&mut one, &mut two], |members| {
        tap.step();
        members[1].session(1).is_some() && members[1].bodies(1, Channel::Control) == [b"early"]
    });
}

#[test]
fn close_is_detected_after_preceding_messages() {
    // Use a long idle timeout, so that only the close can end the session.
    let [first, second] =
        [1, 2].map(|number| TransportOptions { silence: Duration::from_secs(3600), ..options(number) });
    let (mut one, mut two) = pair_with(first, second);
    let old = two.session(1).unwrap();
    for channel in Channel::ALL {
        two.send(1, channel, b"last");
    }
    two.transport.flush();
    two.transport.restart_session(replica(1), old);
    until(&mut [&mut one], |members| members[0].session(2).is_none());
    // The first connection that is read ends the session.
    assert_eq!(one.bodies(2, Channel::Heartbeat), [b"last"]);
}

#[test]
fn discovery_tries_all_addresses_of_a_name() {
    let (mut one, mut two) = (Member::new(options(1)), Member::new(options(2)));
    let nobody = std::net::SocketAddr::from(([127, 0, 0, 2], address(&two).port()));
    one.transport.host.resolver.pretend("two:1", vec![nobody, address(&two)]);
    one.transport.set_peers([(replica(2), "two:1".to_owned())].into());
    until(&mut [&mut one, &mut two], |members| {
        members[0].transport.discover(replica(2));
        members[0].has(|event| matches!(event, TransportEvent::Discovered { .. }))
    });
}

#[test]
fn discovery_informs_both_ends_before_and_after_sessions() {
    let (mut one, mut two) = (Member::new(options(1)), Member::new(options(2)));
    let addresses = BTreeMap::from([(replica(1), address(&one).to_string()), (replica(2), address(&two).to_string())]);
    one.transport.set_peers(addresses.clone());
    two.transport.set_peers(addresses);
    let told = |member: &Member, from: u8, text: &[u8]| {
        member.has(|event| matches!(event, TransportEvent::Discovered { peer, blob, .. } if *peer == replica(from) && blob == text))
    };
    one.transport.set_discovery(b"one".to_vec());
    two.transport.set_discovery(vec![2; crate::transport::MAX_BLOB_LEN]);
    // The replica with the lower id may start a discovery too.
    one.transport.discover(replica(2));
    until(&mut [&mut one, &mut two], |members| {
        told(members[0], 2, &[2; crate::transport::MAX_BLOB_LEN]) && told(members[1], 1, b"one")
    });
    one.transport.open_sessions(agreement(), 1);
    one.transport.set_discovery(b"one, open".to_vec());
    two.transport.discover(replica(1));
    until(&mut [&mut one, &mut two], |members| told(members[1], 1, b"one, open"));
    assert_eq!((one.warnings(), two.warnings()), (vec![], vec![]));
}

#[test]
fn waker_interrupts_poll() {
    let mut one = Member::new(options(1));
    let waker = one.transport.waker();
    let thread = std::thread::spawn(move || waker.wake().unwrap());
    one.transport.poll(Duration::from_secs(3600), &mut one.events).unwrap();
    thread.join().unwrap();
}

#[test]
fn restarted_replica_needs_three_simultaneous_handshakes() {
    for (own, peer) in [(1, 2), (2, 1)] {
        let (mut restarted, mut other) = (Member::new(options(own)), Member::new(options(peer)));
        let mut tap = Tap::new(address(&other));
        // The peer's own attempts fail before they begin, as if it were waiting for its backoff.
        other.transport.set_peers([(replica(own), "no port".into())].into());
        restarted.transport.set_peers([(replica(peer), tap.address().to_string())].into());
        other.transport.open_sessions(agreement(), 1);
        restarted.transport.open_sessions(agreement(), 1);
        restarted.transport.rejoin();
        until(&mut [&mut restarted], |_| {
            tap.step();
            tap.links.len() >= 3
        });
        until(&mut [&mut restarted, &mut other], |members| {
            tap.step();
            members[0].session(peer).is_some() && members[1].session(own).is_some()
        });
        assert_eq!((tap.links.len(), restarted.warnings()), (3, vec![]));
    }
}

#[test]
fn replicas_that_dial_each_other_open_one_session() {
    for (options, head_start) in [options, plaintext].into_iter().flat_map(|it| [0, 1].map(|first| (it, first))) {
        let (mut one, mut two) = (Member::new(options(1)), Member::new(options(2)));
        let members = &mut [&mut one, &mut two];
        open_all(members, &[1, 2]);
        members.iter_mut().for_each(|member| member.transport.rejoin());
        members[head_start].poll();
        until(members, |members| members[0].session(2).is_some() && members[0].session(2) == members[1].session(1));
        linger(members, Duration::from_millis(50));
        assert!(!members.iter().any(|it| it.has(|event| matches!(event, TransportEvent::Disconnected { .. }))));
    }
}

#[test]
fn restarted_replica_that_is_refused_runs_discovery() {
    let (mut one, mut two) = (Member::new(options(1)), Member::new(options(2)));
    open_all(&mut [&mut one, &mut two], &[1, 2]);
    two.transport.set_peers(BTreeMap::new());
    one.transport.rejoin();
    until(&mut [&mut one, &mut two], |members| members[0].has(|it| matches!(it, TransportEvent::Discovered { .. })));
}
