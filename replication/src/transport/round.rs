//! The poll loop: waits for work and then runs one round of it.
//!
//! In a round, each connection gets one turn of bounded length. Handshakes go first because they are short, then the
//! heartbeat connections of all peers, then control, then payloads. Remaining work carries over to the next round,
//! which starts without waiting.

use super::discovery::{Discovery, Exchange};
use super::event::{Channel, TransportEvent};
use super::handshake::Purpose;
use super::listener::Listener;
use super::negotiation::Applicant;
use super::peer::{Peer, reject_connection};
use super::stream::Stream;
use super::{LISTENER, Transport, TransportError, WAKER, agreement};
use rustix::event::{PollFd, PollFlags, Timespec};
use std::io::ErrorKind;
use std::time::{Duration, Instant};

/// Maximum concurrent discoveries started by peers; on overflow the oldest is dropped.
const MAX_EXCHANGES: usize = 16;

impl Transport {
    /// Waits up to `timeout` for activity and appends the resulting events. Call this at least three times per idle
    /// timeout.
    ///
    /// # Errors
    /// Polling the sockets failed.
    pub fn poll(&mut self, timeout: Duration, events: &mut Vec<TransportEvent>) -> Result<(), TransportError> {
        let mut timeout = self.time_to_wait(timeout, Instant::now());
        // epoll rounds up to whole milliseconds, so a shorter time is spent waiting for its descriptor.
        if !timeout.is_zero() && timeout < Duration::from_millis(1) {
            let time = Timespec { tv_sec: 0, tv_nsec: std::mem::take(&mut timeout).subsec_nanos().into() };
            // An interruption only ends the wait early.
            let _ = rustix::event::poll(&mut [PollFd::new(self.poll.registry(), PollFlags::IN)], Some(&time));
        }
        match self.poll.poll(&mut self.ready, Some(timeout)) {
            Ok(()) => self.mark(),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error.into()),
        }
        self.round(Instant::now());
        self.host.events.move_to(events);
        Ok(())
    }

    /// Returns how long the poll may block, at most `timeout`.
    fn time_to_wait(&self, timeout: Duration, now: Instant) -> Duration {
        let listener = self.listener.as_ref();
        let has_work = !self.host.events.is_empty()
            || listener.is_some_and(Listener::has_work)
            || self.pending_handshakes.has_work()
            || self.peers.values().any(Peer::has_work);
        if has_work {
            return Duration::ZERO;
        }
        let deadlines = self.peers.values().filter_map(|peer| peer.deadline(&self.host));
        let deadlines =
            deadlines.chain(self.pending_handshakes.deadline()).chain(listener.and_then(Listener::deadline));
        let deadlines = deadlines.chain(self.discoveries.values().filter_map(Discovery::deadline));
        let deadlines = deadlines.chain(self.exchanges.iter().map(Exchange::deadline));
        deadlines.map(|deadline| deadline.saturating_duration_since(now)).fold(timeout, Duration::min)
    }

    /// Records the readiness events on their sockets.
    fn mark(&mut self) {
        let mut streams: Vec<&mut Stream> = Vec::new();
        if self.ready.iter().any(|event| ![WAKER, LISTENER].contains(&event.token())) {
            streams.extend(self.peers.values_mut().flat_map(Peer::streams_mut));
            streams.extend(self.pending_handshakes.streams_mut());
            streams.extend(self.discoveries.values_mut().filter_map(Discovery::stream_mut));
            streams.extend(self.exchanges.iter_mut().map(Exchange::stream_mut));
        }
        for event in &self.ready {
            if event.token() == LISTENER {
                self.listener.iter_mut().for_each(Listener::mark);
            } else if let Some(stream) = streams.iter_mut().find(|stream| stream.token() == event.token()) {
                stream.mark(event);
            }
        }
    }

    fn round(&mut self, now: Instant) {
        if let Some(listener) = &mut self.listener {
            listener.accept(&mut self.pending_handshakes, &mut self.host, now);
        }
        for (stream, applicant) in self.pending_handshakes.progress(&mut self.host, now) {
            self.decide(stream, applicant, now);
        }
        for (id, peer) in &mut self.peers {
            // If the first dial after a restart fails, the membership may have changed, so ask the peer.
            if peer.serve_dials(&mut self.host, now) {
                self.discoveries.entry(*id).or_insert(Discovery::Wanted);
            }
        }
        self.serve_discoveries(now);
        for channel in Channel::ALL {
            for peer in self.peers.values_mut() {
                peer.receive(channel, &mut self.host, now);
            }
        }
        // Check timeouts after reading, so that a late poll does not disconnect a peer whose data has already arrived.
        for peer in self.peers.values_mut() {
            peer.check_time(&mut self.host, now);
            peer.flush(&mut self.host, now);
        }
    }

    /// Admits or refuses an authenticated connection.
    fn decide(&mut self, mut stream: Stream, applicant: Applicant, now: Instant) {
        let own = self.host.own();
        let from = applicant.hello.from;
        let agreement = self.host.identity.agreement();
        let is_discovery = applicant.hello.purpose == Purpose::Discovery;
        let decided = agreement::check_address(&applicant, own).and_then(|()| match is_discovery {
            true => Ok(()),
            false => agreement::admit(&applicant, own, agreement, &self.peers),
        });
        match (decided, self.peers.get_mut(&from)) {
            (Err(agreement::Rejection(text)), _) => {
                let address = stream.address().ip();
                reject_connection(stream, &text);
                self.host.events.warn(Some(from), format!("replica {from} at {address} was refused: {text}"), now);
            }
            (Ok(()), peer) if is_discovery => {
                if let Some(peer) = peer {
                    peer.is_there(applicant.hello.incarnation, now);
                }
                stream.push(&[&self.host.identity.welcome(self.host.options.versions, applicant.hello.session)]);
                if self.exchanges.len() >= MAX_EXCHANGES {
                    self.exchanges.remove(0);
                }
                self.exchanges.push(Exchange::new(from, applicant.version, stream, &self.host, now));
            }
            (Ok(()), Some(peer)) => peer.accept(stream, &applicant, &mut self.host, now),
            (Ok(()), None) => {}
        }
    }

    /// Advances all discoveries, in which two replicas describe their clusters to each other: the `discoveries` that
    /// this replica has started, and the `exchanges` that peers have.
    pub(super) fn serve_discoveries(&mut self, now: Instant) {
        let Transport { host, peers, discoveries, exchanges, .. } = self;
        discoveries.retain(|id, discovery| {
            let Some(peer) = peers.get_mut(id) else { return false };
            match discovery.progress(*id, &peer.address, &mut peer.discoveries, host, now) {
                Ok(is_over) => !is_over,
                Err(error) => {
                    host.events.warn(Some(*id), format!("cannot query replica {id} at {}: {error}", peer.address), now);
                    false
                }
            }
        });
        exchanges.retain_mut(|exchange| match exchange.progress(host, now) {
            Ok(is_over) => !is_over,
            Err(error) => {
                let peer = exchange.peer();
                host.events.warn(Some(peer), format!("discovery started by replica {peer} failed: {error}"), now);
                false
            }
        });
    }
}
