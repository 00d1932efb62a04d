//! Test helpers that poll several transports on one thread until a condition holds.

use super::certificates::{Authority, source};
use super::tap::Tap;
use crate::paxos::{ReplicaId, SessionNumber};
use crate::transport::{Agreement, Channel, Sent, Transport, TransportEvent, TransportOptions};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Timeout for events that must happen.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn replica(number: u8) -> ReplicaId {
    ReplicaId::new(number).unwrap()
}

pub(super) fn agreement() -> Agreement {
    Agreement::new(b"cluster 7, formats 1", "cluster 7 with formats 1")
}

/// Returns the options for a replica on a free port, with TLS.
pub(super) fn options(number: u8) -> TransportOptions {
    TransportOptions { tls: source(Authority::ours().replica()), ..plaintext(number) }
}

/// Returns the options for a replica on a free port, without TLS.
pub(super) fn plaintext(number: u8) -> TransportOptions {
    TransportOptions::new(replica(number), SocketAddr::from(([127, 0, 0, 1], 0)), Arc::new(rand::random::<u64>))
}

/// A transport and the events that it has returned.
pub(super) struct Member {
    pub(super) transport: Transport,
    pub(super) events: Vec<TransportEvent>,
}

impl Member {
    pub(super) fn new(options: TransportOptions) -> Member {
        Member { transport: Transport::bind(options).unwrap(), events: Vec::new() }
    }

    pub(super) fn poll(&mut self) {
        self.transport.poll(Duration::from_millis(1), &mut self.events).unwrap();
    }

    pub(super) fn has(&self, is_meant: impl Fn(&TransportEvent) -> bool) -> bool {
        self.events.iter().any(is_meant)
    }

    /// Returns the open session with a peer, according to the events.
    pub(super) fn session(&self, with: u8) -> Option<SessionNumber> {
        self.events.iter().fold(None, |open, event| match event {
            TransportEvent::Connected { peer, session, .. } if *peer == replica(with) => Some(*session),
            TransportEvent::Disconnected { peer, session } if *peer == replica(with) => {
                assert_eq!(open, Some(*session), "only an open session ends");
                None
            }
            TransportEvent::Received { peer, session, .. } if *peer == replica(with) => {
                assert_eq!(open, Some(*session), "messages belong to the open session");
                open
            }
            _ => open,
        })
    }

    /// Returns the messages received from a peer on a channel.
    pub(super) fn bodies(&self, from: u8, through: Channel) -> Vec<Vec<u8>> {
        let body = |event: &TransportEvent| match event {
            TransportEvent::Received { peer, channel, body, .. } if *peer == replica(from) && *channel == through => {
                Some(body.to_vec())
            }
            _ => None,
        };
        self.events.iter().filter_map(body).collect()
    }

    /// Returns the texts of all warnings.
    pub(super) fn warnings(&self) -> Vec<&str> {
        self.events
            .iter()
            .filter_map(|event| match event {
                TransportEvent::Warning { text, .. } => Some(text.as_str()),
                _ => None,
            })
            .collect()
    }

    /// Returns whether one warning contains all these fragments.
    pub(super) fn has_warning(&self, words: &[&str]) -> bool {
        self.warnings().iter().any(|text| words.iter().all(|word| text.contains(word)))
    }

    /// Sends a message in the open session.
    pub(super) fn send(&mut self, to: u8, channel: Channel, body: &[u8]) {
        let session = self.session(to).unwrap();
        assert_eq!(self.transport.send(replica(to), session, channel, &[], &body.to_vec().into()), Sent::Buffered);
    }
}

/// Polls all members in turn until the condition holds.
pub(super) fn until(members: &mut [&mut Member], mut holds: impl FnMut(&mut [&mut Member]) -> bool) {
    let started = Instant::now();
    while !holds(members) {
        if started.elapsed() >= TIMEOUT {
            let said: Vec<_> = members.iter().map(|member| &member.events).collect();
            panic!("timed out waiting for the condition: {said:#?}");
        }
        members.iter_mut().for_each(|member| member.poll());
    }
}

/// Polls all members for a fixed time, to give unwanted events a chance to occur.
pub(super) fn linger(members: &mut [&mut Member], time: Duration) {
    let started = Instant::now();
    while started.elapsed() < time {
        members.iter_mut().for_each(|member| member.poll());
    }
}

/// Returns a member's listening address.
pub(super) fn address(member: &Member) -> SocketAddr {
    member.transport.local_address().unwrap()
}

/// Gives every member all addresses and enables sessions.
pub(super) fn open_all(members: &mut [&mut Member], numbers: &[u8]) {
    let addresses: BTreeMap<ReplicaId, String> = numbers
        .iter()
        .zip(members.iter())
        .map(|(number, member)| (replica(*number), address(member).to_string()))
        .collect();
    for (member, number) in members.iter_mut().zip(numbers) {
        member.transport.set_peers(addresses.clone());
        member.transport.open_sessions(agreement(), 100 + u64::from(*number));
    }
}

/// Returns two replicas with an open session; the second is the dialer.
pub(super) fn pair() -> (Member, Member) {
    pair_with(options(1), options(2))
}

/// Returns two replicas with an open session through a tap; the second is the dialer. The tap's links are ordered
/// like [`Channel::ALL`].
pub(super) fn tapped(first: TransportOptions, second: TransportOptions) -> (Member, Member, Tap) {
    let (mut one, mut two) = (Member::new(first), Member::new(second));
    let mut tap = Tap::new(address(&one));
    one.transport.set_peers(BTreeMap::from([(replica(2), "127.0.0.1:1".into())]));
    two.transport.set_peers(BTreeMap::from([(replica(1), tap.address().to_string())]));
    one.transport.open_sessions(agreement(), 101);
    two.transport.open_sessions(agreement(), 102);
    until(&mut [&mut one, &mut two], |members| {
        tap.step();
        members[0].session(2).is_some() && members[1].session(1).is_some()
    });
    (one, two, tap)
}

/// Like `pair`, with the given options.
pub(super) fn pair_with(first: TransportOptions, second: TransportOptions) -> (Member, Member) {
    let (mut one, mut two) = (Member::new(first), Member::new(second));
    open_all(&mut [&mut one, &mut two], &[1, 2]);
    until(&mut [&mut one, &mut two], |members| members[0].session(2).is_some() && members[1].session(1).is_some());
    (one, two)
}
