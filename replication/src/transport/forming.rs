//! A session being established: its first connection has assigned the number, and the other two are being dialed.

use super::dial::Dial;
use super::event::Channel;
use super::stream::Stream;
use crate::paxos::SessionNumber;
use crate::types::wire::WireVersion;
use std::time::Instant;

/// A partly established session. Only handshake messages are read from its connections.
#[derive(Debug)]
pub(super) struct Forming {
    pub(super) number: SessionNumber,
    /// Identifies the peer's data directory.
    pub(super) incarnation: u64,
    /// The wire version of all its connections.
    pub(super) version: WireVersion,
    pub(super) deadline: Instant,
    /// Indexed like [`Channel::ALL`].
    streams: [Option<Stream>; 3],
    /// At the dialing end, the connections that are still in their handshake.
    pub(super) dials: Vec<Dial>,
}

impl Forming {
    pub(super) fn new(number: SessionNumber, incarnation: u64, version: WireVersion, deadline: Instant) -> Forming {
        Forming { number, incarnation, version, deadline, streams: [None, None, None], dials: Vec::new() }
    }

    /// Returns whether a channel has no connection yet.
    pub(super) fn lacks(&self, channel: Channel) -> bool {
        self.streams[channel as usize].is_none()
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
        self.streams.iter_mut().flatten().chain(self.dials.iter_mut().map(Dial::stream_mut))
    }
}
