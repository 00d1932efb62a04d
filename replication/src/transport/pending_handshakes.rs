//! Pending handshakes: accepted connections that are not authenticated yet. They are untrusted, so their number,
//! lifetime and message size are limited.

use super::host::Host;
use super::negotiation::{Acceptor, AcceptorStep, Applicant, Failure};
use super::stream::{Stream, StreamError};
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Instant;

/// Maximum pending handshakes. On overflow, the oldest one from the address with the most is evicted, so that a flood
/// cannot lock out a replica.
pub(super) const MAX_PENDING_HANDSHAKES: usize = 64;

/// An unauthenticated connection during its handshake.
#[derive(Debug)]
struct PendingHandshake {
    stream: Stream,
    acceptor: Acceptor,
    deadline: Instant,
}

/// All pending handshakes, oldest first.
#[derive(Debug, Default)]
pub(super) struct PendingHandshakes {
    unauthenticated_peers: VecDeque<PendingHandshake>,
}

impl PendingHandshakes {
    /// Adds an accepted connection.
    pub(super) fn enter(&mut self, stream: Stream, host: &mut Host, now: Instant) {
        let deadline = now + host.options.handshake_deadline;
        self.unauthenticated_peers.push_back(PendingHandshake { stream, acceptor: Acceptor::Waiting, deadline });
        if self.unauthenticated_peers.len() <= MAX_PENDING_HANDSHAKES {
            return;
        }
        let addresses: Vec<IpAddr> =
            self.unauthenticated_peers.iter().map(|unauthenticated| unauthenticated.stream.address().ip()).collect();
        let count = |address| addresses.iter().filter(|other| *other == address).count();
        if let Some((oldest, address)) = addresses.iter().enumerate().min_by_key(|(_, it)| Reverse(count(*it))) {
            self.unauthenticated_peers.remove(oldest);
            host.warn_unauthenticated(*address, "too many connections are waiting to authenticate", now);
        }
    }

    /// Advances all handshakes and returns the connections that have authenticated.
    pub(super) fn progress(&mut self, host: &mut Host, now: Instant) -> Vec<(Stream, Applicant)> {
        let mut applicants = Vec::new();
        // Rotate through the queue once, putting back the unfinished handshakes.
        for _ in 0..self.unauthenticated_peers.len() {
            let Some(mut unauthenticated) = self.unauthenticated_peers.pop_front() else { break };
            match unauthenticated.progress(host) {
                Ok(Some(applicant)) => applicants.push((unauthenticated.stream, applicant)),
                Ok(None) if now >= unauthenticated.deadline => {
                    host.warn_unauthenticated(
                        unauthenticated.stream.address().ip(),
                        "it was not authenticated in time",
                        now,
                    );
                }
                Ok(None) => self.unauthenticated_peers.push_back(unauthenticated),
                Err(text) => {
                    if let Some(text) = text {
                        host.warn_unauthenticated(unauthenticated.stream.address().ip(), &text, now);
                    }
                }
            }
        }
        applicants
    }

    /// Returns the number of pending handshakes.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.unauthenticated_peers.len()
    }

    pub(super) fn streams_mut(&mut self) -> impl Iterator<Item = &mut Stream> {
        self.unauthenticated_peers.iter_mut().map(|unauthenticated| &mut unauthenticated.stream)
    }

    /// Returns the earliest handshake deadline.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.unauthenticated_peers.iter().map(|unauthenticated| unauthenticated.deadline).min()
    }
}

impl PendingHandshake {
    /// Advances the handshake. An error ends the connection, and carries a warning if one is worth logging.
    fn progress(&mut self, host: &mut Host) -> Result<Option<Applicant>, Option<String>> {
        while let Some(message) = self.receive(host)? {
            match self.acceptor.receive(&message, host.options.versions, host.secret(), || host.nonce()) {
                Ok(AcceptorStep::Say(answer)) => {
                    self.stream.push(&[&answer]);
                    self.flush()?;
                }
                Ok(AcceptorStep::Decide(applicant)) => return Ok(Some(applicant)),
                Err(failure) => return Err(Some(self.reject_connection(&failure, host))),
            }
        }
        self.flush()?;
        Ok(None)
    }

    fn receive(&mut self, host: &mut Host) -> Result<Option<bytes::Bytes>, Option<String>> {
        self.stream.receive_one(&mut host.scratch).map_err(|error| match error {
            // Port probes and health checks close without sending anything, so do not warn.
            StreamError::Closed | StreamError::Io(_) if !self.stream.has_spoken() => None,
            StreamError::Frame(_) => Some(Failure::Garbage.to_string()),
            error => Some(error.to_string()),
        })
    }

    fn flush(&mut self) -> Result<(), Option<String>> {
        self.stream.flush(usize::MAX).map_err(|error| Some(error.to_string()))
    }

    fn reject_connection(&mut self, failure: &Failure, host: &Host) -> String {
        if let Some(refusal) = failure.refusal(host.own()) {
            self.stream.push(&[&refusal.encode()]);
            // Best effort: the connection is closed either way.
            let _ = self.stream.flush(usize::MAX);
        }
        failure.to_string()
    }
}
