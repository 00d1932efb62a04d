//! A session being accepted: its first connection has arrived, and the others are awaited.

use super::event::Channel;
use super::negotiation::Applicant;
use super::stream::Stream;
use crate::paxos::SessionNumber;
use crate::types::wire::WireVersion;
use std::time::Instant;

/// A partly established session. Only handshake messages are read from its connections.
#[derive(Debug)]
pub(super) struct Forming {
    /// Identifies the peer's data directory.
    pub(super) incarnation: u64,
    /// The wire version of all its connections.
    pub(super) version: WireVersion,
    pub(super) deadline: Instant,
    /// Indexed like [`Channel::ALL`].
    streams: [Option<Stream>; 3],
    /// The number that the dialer proposed, which identifies its attempt.
    proposed: SessionNumber,
}

impl Forming {
    pub(super) fn new(first: &Applicant, deadline: Instant) -> Forming {
        let (proposed, incarnation) = (first.hello.session, first.hello.incarnation);
        Forming { incarnation, version: first.version, deadline, streams: [None, None, None], proposed }
    }

    /// Returns whether a connection belongs to this session, and its channel has none yet.
    pub(super) fn awaits(&self, Applicant { hello, version, .. }: &Applicant, channel: Channel) -> bool {
        (hello.session, hello.incarnation, *version) == (self.proposed, self.incarnation, self.version)
            && self.streams[channel as usize].is_none()
    }

    /// Returns whether the dialer has given up.
    pub(super) fn is_abandoned(&self) -> bool {
        self.streams.iter().flatten().any(Stream::is_ending)
    }

    /// Adds an authenticated connection.
    pub(super) fn add(&mut self, channel: Channel, stream: Stream) {
        self.streams[channel as usize] = Some(stream);
    }

    /// Takes the connections once all three are present.
    pub(super) fn take_complete(&mut self) -> Option<[Stream; 3]> {
        match std::mem::take(&mut self.streams) {
            [Some(heartbeat), Some(control), Some(payload)] => Some([heartbeat, control, payload]),
            incomplete => {
                self.streams = incomplete;
                None
            }
        }
    }

    pub(super) fn streams_mut(&mut self) -> impl Iterator<Item = &mut Stream> {
        self.streams.iter_mut().flatten()
    }
}
