//! Connections that were accepted and are not authenticated yet: anybody's, so they are few, short-lived and say little.

use super::host::Host;
use super::negotiation::{Acceptor, AcceptorStep, Applicant, Failure};
use super::stream::{Stream, StreamError};
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Instant;

/// Most of them at a time. The oldest one from the address that has most gives way, so that a flood keeps no replica out.
pub(super) const MAX_STRANGERS: usize = 64;

/// A connection in its handshake.
#[derive(Debug)]
struct Stranger {
    stream: Stream,
    acceptor: Acceptor,
    deadline: Instant,
}

/// All of them, the oldest first.
#[derive(Debug, Default)]
pub(super) struct Lobby {
    strangers: VecDeque<Stranger>,
}

impl Lobby {
    /// Takes a connection in.
    pub(super) fn enter(&mut self, stream: Stream, host: &mut Host, now: Instant) {
        let deadline = now + host.options.handshake_deadline;
        self.strangers.push_back(Stranger { stream, acceptor: Acceptor::Waiting, deadline });
        if self.strangers.len() <= MAX_STRANGERS {
            return;
        }
        let addresses: Vec<IpAddr> = self.strangers.iter().map(|stranger| stranger.stream.address().ip()).collect();
        let count = |address| addresses.iter().filter(|other| *other == address).count();
        if let Some((oldest, address)) = addresses.iter().enumerate().min_by_key(|(_, it)| Reverse(count(*it))) {
            self.strangers.remove(oldest);
            host.stranger_trouble(*address, "too many wait to be authenticated", now);
        }
    }

    /// Goes on with all handshakes; hands out those who are who they say.
    pub(super) fn progress(&mut self, host: &mut Host, now: Instant) -> Vec<(Stream, Applicant)> {
        let mut applicants = Vec::new();
        // What is left goes round once.
        for _ in 0..self.strangers.len() {
            let Some(mut stranger) = self.strangers.pop_front() else { break };
            match stranger.progress(host) {
                Ok(Some(applicant)) => applicants.push((stranger.stream, applicant)),
                Ok(None) if now >= stranger.deadline => {
                    host.stranger_trouble(stranger.stream.address().ip(), "it was not authenticated in time", now);
                }
                Ok(None) => self.strangers.push_back(stranger),
                Err(text) => {
                    if let Some(text) = text {
                        host.stranger_trouble(stranger.stream.address().ip(), &text, now);
                    }
                }
            }
        }
        applicants
    }

    /// How many there are.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.strangers.len()
    }

    pub(super) fn streams_mut(&mut self) -> impl Iterator<Item = &mut Stream> {
        self.strangers.iter_mut().map(|stranger| &mut stranger.stream)
    }

    /// When to look at the time again.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.strangers.iter().map(|stranger| stranger.deadline).min()
    }
}

impl Stranger {
    /// Goes on with the handshake. An error is the end, with what is worth telling.
    fn progress(&mut self, host: &mut Host) -> Result<Option<Applicant>, Option<String>> {
        while let Some(message) = self.receive(host)? {
            match self.acceptor.receive(&message, host.options.versions, host.secret(), || host.nonce()) {
                Ok(AcceptorStep::Say(answer)) => {
                    self.stream.push(&[&answer]);
                    self.flush()?;
                }
                Ok(AcceptorStep::Decide(applicant)) => return Ok(Some(applicant)),
                Err(failure) => return Err(Some(self.turn_away(&failure, host))),
            }
        }
        self.flush()?;
        Ok(None)
    }

    fn receive(&mut self, host: &mut Host) -> Result<Option<bytes::Bytes>, Option<String>> {
        self.stream.receive_one(&mut host.scratch).map_err(|error| match error {
            // Checks whether anybody listens here do so.
            StreamError::Closed | StreamError::Io(_) if !self.stream.has_spoken() => None,
            StreamError::Frame(_) => Some(Failure::Garbage.to_string()),
            error => Some(error.to_string()),
        })
    }

    fn flush(&mut self) -> Result<(), Option<String>> {
        self.stream.flush(usize::MAX).map_err(|error| Some(error.to_string()))
    }

    fn turn_away(&mut self, failure: &Failure, host: &Host) -> String {
        if let Some(refusal) = failure.refusal(host.own()) {
            self.stream.push(&[&refusal.encode()]);
            // It is closed in any case.
            let _ = self.stream.flush(usize::MAX);
        }
        failure.to_string()
    }
}
