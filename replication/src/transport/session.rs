//! An open session: three connections that open and close together.

use super::event::{Channel, Sent, TransportEvent};
use super::host::Host;
use super::stream::{Stream, StreamError};
use crate::paxos::{ReplicaId, SessionNumber};
use bytes::Bytes;
use std::time::{Duration, Instant};
use thiserror::Error;

/// Maximum bytes read or written per connection in one turn, so that no connection delays another for long.
const TURN_LEN: usize = 1 << 20;

/// Why a session ends.
#[derive(Debug, Error)]
pub(super) enum SessionError {
    /// One of the connections failed.
    #[error("{0}")]
    Stream(#[from] StreamError),
    /// The idle timeout expired: the peer is down or unreachable.
    #[error("nothing received for {} ms", .0.as_millis())]
    Silent(Duration),
}

/// Returns a channel's idle timeout. Bulk channels get longer, because packet loss delays them more often.
fn timeout(channel: Channel, silence: Duration) -> Duration {
    if channel == Channel::Heartbeat { silence } else { 2 * silence }
}

/// An open session.
#[derive(Debug)]
pub(super) struct Session {
    number: SessionNumber,
    /// Indexed like [`Channel::ALL`].
    streams: [Stream; 3],
    opened: Instant,
    /// When each connection last received data, and when it last sent data.
    heard: [Instant; 3],
    said: [Instant; 3],
}

impl Session {
    /// Creates a session from three authenticated connections, ordered like [`Channel::ALL`].
    pub(super) fn new(number: SessionNumber, streams: [Stream; 3], now: Instant) -> Session {
        Session { number, streams, opened: now, heard: [now; 3], said: [now; 3] }
    }

    pub(super) fn number(&self) -> SessionNumber {
        self.number
    }

    pub(super) fn opened(&self) -> Instant {
        self.opened
    }

    pub(super) fn streams_mut(&mut self) -> &mut [Stream; 3] {
        &mut self.streams
    }

    pub(super) fn stream(&self, channel: Channel) -> &Stream {
        &self.streams[channel as usize]
    }

    pub(super) fn stream_mut(&mut self, channel: Channel) -> &mut Stream {
        &mut self.streams[channel as usize]
    }

    /// Reads a bounded amount of data from a channel. Messages decoded before an error are still delivered.
    pub(super) fn receive(
        &mut self,
        peer: ReplicaId,
        channel: Channel,
        host: &mut Host,
        now: Instant,
    ) -> Result<(), SessionError> {
        let session = self.number;
        let received = self.stream_mut(channel).receive(TURN_LEN, &mut host.scratch, &mut host.bodies);
        for body in host.bodies.drain(..) {
            // An empty body is a keepalive.
            if !body.is_empty() {
                host.events.push(TransportEvent::Received { peer, session, channel, body });
            }
        }
        if received? > 0 {
            self.heard[channel as usize] = now;
        }
        Ok(())
    }

    /// Queues a message.
    pub(super) fn send(&mut self, channel: Channel, first: &[u8], second: &Bytes, host: &Host, now: Instant) -> Sent {
        let limits = host.options.limits(channel);
        let len = first.len() + second.len();
        if len > limits.max_body_len {
            return Sent::TooLong;
        }
        let stream = self.stream_mut(channel);
        if stream.backlog() + len + super::frame::HEAD_LEN > limits.max_buffered_len {
            return Sent::Full;
        }
        stream.push_shared(first, second);
        self.said[channel as usize] = now;
        Sent::Buffered
    }

    /// Writes queued data in order of channel priority.
    pub(super) fn flush(&mut self) -> Result<(), SessionError> {
        for stream in &mut self.streams {
            stream.flush(TURN_LEN)?;
        }
        Ok(())
    }

    /// Sends keepalives on idle connections and fails if one has timed out. Each connection is checked separately,
    /// because a middlebox can drop the traffic of just one, or close one that looks unused.
    pub(super) fn check_time(&mut self, silence: Duration, now: Instant) -> Result<(), SessionError> {
        for channel in Channel::ALL {
            let (at, timeout) = (channel as usize, timeout(channel, silence));
            if now.saturating_duration_since(self.heard[at]) >= timeout {
                return Err(SessionError::Silent(timeout));
            }
            if now.saturating_duration_since(self.said[at]) >= silence / 3 {
                self.said[at] = now;
                // Queued data serves as a keepalive when it arrives.
                if self.streams[at].backlog() == 0 {
                    self.streams[at].push(&[]);
                }
            }
        }
        Ok(())
    }

    /// Returns the next keepalive or timeout deadline.
    pub(super) fn deadline(&self, silence: Duration) -> Instant {
        let heard = Channel::ALL.map(|channel| self.heard[channel as usize] + timeout(channel, silence));
        heard.into_iter().chain(self.said.map(|said| said + silence / 3)).fold(heard[0], Instant::min)
    }

    /// Returns whether there may be work to do without waiting.
    pub(super) fn has_work(&self) -> bool {
        self.streams.iter().any(|stream| stream.is_readable() || stream.has_work())
    }
}
