//! An open session: three connections that live and die together.

use super::event::{Channel, Sent, TransportEvent};
use super::host::Host;
use super::stream::{Stream, StreamError};
use crate::paxos::{ReplicaId, SessionNumber};
use bytes::Bytes;
use std::time::{Duration, Instant};
use thiserror::Error;

/// What is read and written at once, so that no connection has to wait long for another one.
const TURN_LEN: usize = 1 << 20;

/// Why a session ends.
#[derive(Debug, Error)]
pub(super) enum SessionError {
    /// One of its connections did.
    #[error("{0}")]
    Stream(#[from] StreamError),
    /// The peer is gone, or the way to it.
    #[error("nothing came for {} ms", .0.as_millis())]
    Silent(Duration),
}

/// How long a connection may be silent. Those that carry much get longer, as a lost packet holds them up more often.
fn patience(channel: Channel, silence: Duration) -> Duration {
    if channel == Channel::Heartbeat { silence } else { 2 * silence }
}

/// An open session.
#[derive(Debug)]
pub(super) struct Session {
    number: SessionNumber,
    /// By [`Channel::ALL`].
    streams: [Stream; 3],
    opened: Instant,
    /// When something last came through each, and was last sent.
    heard: [Instant; 3],
    said: [Instant; 3],
}

impl Session {
    /// Of three authenticated connections, by [`Channel::ALL`].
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

    /// Reads what came through a channel, up to a bound. Bodies before an error count.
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
            // An empty body only says that the connection lives.
            if !body.is_empty() {
                host.events.push(TransportEvent::Received { peer, session, channel, body });
            }
        }
        if received? > 0 {
            self.heard[channel as usize] = now;
        }
        Ok(())
    }

    /// Adds a body to what waits.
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

    /// Writes what waits, the most urgent first.
    pub(super) fn flush(&mut self) -> Result<(), SessionError> {
        for stream in &mut self.streams {
            stream.flush(TURN_LEN)?;
        }
        Ok(())
    }

    /// Says something where nothing was said for long, and ends if nothing was heard. Each connection by itself: a forwarder may
    /// swallow what goes through one of them, or close one that it takes for unused.
    pub(super) fn check_time(&mut self, silence: Duration, now: Instant) -> Result<(), SessionError> {
        for channel in Channel::ALL {
            let (at, patience) = (channel as usize, patience(channel, silence));
            if now.saturating_duration_since(self.heard[at]) >= patience {
                return Err(SessionError::Silent(patience));
            }
            if now.saturating_duration_since(self.said[at]) >= silence / 3 {
                self.said[at] = now;
                // What waits says as much when it arrives.
                if self.streams[at].backlog() == 0 {
                    self.streams[at].push(&[]);
                }
            }
        }
        Ok(())
    }

    /// When to look at the time again.
    pub(super) fn deadline(&self, silence: Duration) -> Instant {
        let heard = Channel::ALL.map(|channel| self.heard[channel as usize] + patience(channel, silence));
        heard.into_iter().chain(self.said.map(|said| said + silence / 3)).fold(heard[0], Instant::min)
    }

    /// Whether there may be something to do right now.
    pub(super) fn has_work(&self) -> bool {
        self.streams.iter().any(|stream| stream.is_readable() || stream.has_work())
    }
}
