//! A peer: its address and the lifecycle of the session with it.
//!
//! ```text
//! the higher id dials     Down -> Dialing (control) -> Forming (heartbeat, payload) -> Open
//! the lower id accepts    Down ----------------------> Forming ----------------------> Open
//! ```
//!
//! Any failure closes all connections of the session and returns to `Down`. At each end, a session's number is higher
//! than any earlier one known to the process. The first number is taken from the clock.

use super::dial::{Backoff, Dial};
use super::event::{Channel, TransportEvent};
use super::forming::Forming;
use super::handshake::{Answer, Purpose, Terms};
use super::host::Host;
use super::negotiation::{Applicant, Failure};
use super::resolve::RoundRobin;
use super::session::Session;
use super::stream::{Stream, StreamError};
use crate::paxos::{ReplicaId, SessionNumber};
use crate::types::wire::WireVersion;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Maximum session number; no clock produces a higher one.
const MAX_NUMBER: u64 = u64::MAX / 2;
/// A session that lasts this long counts as stable.
const GOOD: Duration = Duration::from_secs(1);

/// The state of the session.
#[derive(Debug)]
enum Link {
    Down,
    Dialing(Dial),
    Forming(Forming),
    Open(Session),
}

/// A peer.
#[derive(Debug)]
pub(super) struct Peer {
    id: ReplicaId,
    pub(super) address: String,
    link: Link,
    /// The peer's incarnation in the open session.
    incarnation: u64,
    /// The highest session number used with the peer.
    last: SessionNumber,
    backoff: Backoff,
    /// The peer's host name is being resolved; the resolver wakes the poll when it is done.
    is_looked_up: bool,
    /// Rotates through the host name's addresses for session dials.
    dials: RoundRobin,
    /// Rotates through the host name's addresses for discovery.
    pub(super) discoveries: RoundRobin,
    /// An active refusal: its end, the incarnation that it applies to, and the reason.
    refused: Option<(Instant, u64, String)>,
}

impl Peer {
    pub(super) fn new(id: ReplicaId, address: String, now: Instant) -> Peer {
        Peer {
            id,
            address,
            link: Link::Down,
            incarnation: 0,
            last: SessionNumber::default(),
            backoff: Backoff::new(now),
            is_looked_up: false,
            dials: RoundRobin::default(),
            discoveries: RoundRobin::default(),
            refused: None,
        }
    }

    /// Returns the open session, if any.
    pub(super) fn session(&self) -> Option<&Session> {
        match &self.link {
            Link::Open(session) => Some(session),
            _ => None,
        }
    }

    /// Returns the open session, if any.
    pub(super) fn session_mut(&mut self) -> Option<&mut Session> {
        match &mut self.link {
            Link::Open(session) => Some(session),
            _ => None,
        }
    }

    /// Returns whether `session` is the open session.
    pub(super) fn is_in(&self, session: SessionNumber) -> bool {
        self.session().is_some_and(|open| open.number() == session)
    }

    /// Iterates over all connections to the peer.
    pub(super) fn streams_mut(&mut self) -> Box<dyn Iterator<Item = &mut Stream> + '_> {
        match &mut self.link {
            Link::Down => Box::new(std::iter::empty()),
            Link::Dialing(dial) => Box::new(std::iter::once(dial.stream_mut())),
            Link::Forming(forming) => Box::new(forming.streams_mut()),
            Link::Open(session) => Box::new(session.streams_mut().iter_mut()),
        }
    }

    /// Ends the session or the attempt to open one.
    pub(super) fn end(&mut self, host: &mut Host, now: Instant) {
        if let Link::Open(session) = std::mem::replace(&mut self.link, Link::Down) {
            host.events.push(TransportEvent::Disconnected { peer: self.id, session: session.number() });
            if now.saturating_duration_since(session.opened()) >= GOOD {
                self.backoff.succeeded();
                host.was_well(self.id);
            }
        }
        self.backoff.failed(host, now);
    }

    /// Like `end`, and reports the failure as a warning.
    fn fail(&mut self, what: &str, error: &dyn std::fmt::Display, host: &mut Host, now: Instant) {
        let text = format!("{what} replica {} at {}: {error}", self.id, self.address);
        self.end(host, now);
        host.warning(Some(self.id), text, now);
    }

    /// Ends the session and refuses new ones for `refusal_wait`.
    pub(super) fn refuse(&mut self, reason: String, host: &mut Host, now: Instant) {
        let until = now + host.options.refusal_wait;
        self.end(host, now);
        self.backoff.wait_until(until);
        self.refused = Some((until, self.incarnation, reason));
    }

    /// Returns why this incarnation is currently refused. A refusal does not apply to the peer's other incarnations.
    fn refusal(&self, incarnation: u64, now: Instant) -> Option<&String> {
        let refused = self.refused.as_ref().filter(|(until, disk, _)| now < *until && *disk == incarnation);
        refused.map(|(.., reason)| reason)
    }

    /// Resets the backoff because the peer ran discovery, as a replica does right after starting.
    pub(super) fn is_there(&mut self, incarnation: u64, now: Instant) {
        if self.refusal(incarnation, now).is_none() {
            self.backoff = Backoff::new(now);
        }
    }

    // ---- before a session is open ----

    /// Returns whether this replica is the one that dials.
    fn is_dialing_end(&self, host: &Host) -> bool {
        host.agreed.is_some() && host.own() > self.id
    }

    /// Dials if the backoff has expired, and advances handshakes.
    pub(super) fn serve_dials(&mut self, host: &mut Host, now: Instant) {
        if let Err(error) = self.try_dials(host, now) {
            self.fail("no session with", &error, host, now);
        }
    }

    fn try_dials(&mut self, host: &mut Host, now: Instant) -> Result<(), String> {
        let is_time = self.is_dialing_end(host) && now >= self.backoff.next();
        match &mut self.link {
            Link::Down if is_time => self.dial(host, now),
            Link::Dialing(dial) => {
                let Some(answer) = dial.progress(host, now).map_err(|error| error.to_string())? else { return Ok(()) };
                self.form(answer, host, now)
            }
            Link::Forming(_) => self.try_forming(host, now),
            Link::Down | Link::Open(_) => Ok(()),
        }
    }

    fn dial(&mut self, host: &mut Host, now: Instant) -> Result<(), String> {
        let addresses = host.resolver.lookup(&self.address, now);
        self.is_looked_up = addresses.is_none();
        let Some(addresses) = addresses else { return Ok(()) };
        let address = self.dials.next_of(&addresses?)?;
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let clock = u64::try_from(since_1970.as_micros()).unwrap_or_default().min(MAX_NUMBER);
        let number = SessionNumber::new(self.next_number().get().max(clock));
        let dial = host.dial(self.id, address, Purpose::Control, number, now).map_err(|error| error.to_string())?;
        self.link = Link::Dialing(dial);
        Ok(())
    }

    fn next_number(&self) -> SessionNumber {
        SessionNumber::new(self.last.get() + 1)
    }

    /// Dials the other two connections after the peer has accepted the first.
    fn form(&mut self, (terms, version): (Terms, WireVersion), host: &mut Host, now: Instant) -> Result<(), String> {
        let Link::Dialing(dial) = std::mem::replace(&mut self.link, Link::Down) else { return Ok(()) };
        if terms.session <= self.last || terms.session.get() > MAX_NUMBER {
            return Err(Failure::Garbage.to_string());
        }
        self.last = terms.session;
        let address = dial.address();
        let deadline = now + host.options.handshake_deadline;
        let mut forming = Forming::new(terms.session, terms.incarnation, version, deadline);
        let establish = |purpose| host.dial(self.id, address, purpose, terms.session, now);
        let dials: Result<Vec<Dial>, _> = [Purpose::Heartbeat, Purpose::Payload].map(establish).into_iter().collect();
        forming.dials = dials.map_err(|error| error.to_string())?;
        forming.add(Channel::Control, established(dial.into_stream(), Channel::Control, host)?);
        self.link = Link::Forming(forming);
        Ok(())
    }

    fn try_forming(&mut self, host: &mut Host, now: Instant) -> Result<(), String> {
        let Link::Forming(forming) = &mut self.link else { return Ok(()) };
        let mut index = 0;
        while let Some(dial) = forming.dials.get_mut(index) {
            let Some(answer) = dial.progress(host, now).map_err(|error| error.to_string())? else {
                index += 1;
                continue;
            };
            let dial = forming.dials.swap_remove(index);
            let channel = dial.purpose().channel().filter(|channel| forming.lacks(*channel));
            let terms = Terms { incarnation: forming.incarnation, session: forming.number };
            let is_right = answer == (terms, forming.version);
            let channel = channel.filter(|_| is_right).ok_or_else(|| Failure::Garbage.to_string())?;
            forming.add(channel, established(dial.into_stream(), channel, host)?);
        }
        self.open_if_complete(host, now);
        match &self.link {
            Link::Forming(forming) if now >= forming.deadline => Err("session setup timed out".into()),
            _ => Ok(()),
        }
    }

    fn open_if_complete(&mut self, host: &mut Host, now: Instant) {
        if let Link::Forming(forming) = &mut self.link
            && let Some(streams) = forming.take_complete()
        {
            let (number, incarnation, version) = (forming.number, forming.incarnation, forming.version);
            self.link = Link::Open(Session::new(number, streams, now));
            self.incarnation = incarnation;
            host.connected(self.id, number, incarnation, version);
        }
    }

    /// Accepts an authenticated connection that has passed the admission checks.
    pub(super) fn accept(&mut self, mut stream: Stream, applicant: &Applicant, host: &mut Host, now: Instant) {
        let answer = match applicant.hello.purpose {
            Purpose::Control => self.accept_first(applicant, host, now),
            _ => self.accept_next(applicant),
        };
        let number = match answer {
            Ok(number) => number,
            Err(text) => {
                let address = stream.address().ip();
                reject_connection(stream, &text);
                host.warning(Some(self.id), format!("replica {} at {address} was refused: {text}", self.id), now);
                return;
            }
        };
        let Some(channel) = applicant.hello.purpose.channel() else { return };
        stream.push(&[&host.welcome(number)]);
        let added = stream.flush(usize::MAX).map_err(|error: StreamError| error.to_string());
        match (added.and_then(|()| established(stream, channel, host)), &mut self.link) {
            (Ok(stream), Link::Forming(forming)) => forming.add(channel, stream),
            (Err(error), _) => return self.fail("no session with", &error, host, now),
            _ => {}
        }
        self.open_if_complete(host, now);
    }

    /// Accepts the first connection of a new session. The peer would not dial if the old session were alive, so that
    /// one ends. A different incarnation is a different process, however, and must not displace a live session.
    fn accept_first(&mut self, applicant: &Applicant, host: &mut Host, now: Instant) -> Result<SessionNumber, String> {
        let (proposed, incarnation) = (applicant.hello.session, applicant.hello.incarnation);
        if let Some(reason) = self.refusal(incarnation, now) {
            return Err(reason.clone());
        }
        if proposed.get() > MAX_NUMBER {
            return Err(format!("{} is not a valid session number", proposed.get()));
        }
        if matches!(self.link, Link::Open(_)) && self.incarnation != incarnation {
            return Err(format!(
                "replica {} is already connected with a different data directory: stop that process first, or give \
                 this replica a unique number",
                self.id
            ));
        }
        self.end(host, now);
        let number = proposed.max(self.next_number());
        self.last = number;
        let deadline = now + host.options.handshake_deadline;
        self.link = Link::Forming(Forming::new(number, incarnation, applicant.version, deadline));
        Ok(number)
    }

    fn accept_next(&self, applicant: &Applicant) -> Result<SessionNumber, String> {
        let hello = &applicant.hello;
        match (&self.link, hello.purpose.channel()) {
            (Link::Forming(forming), Some(channel))
                if forming.number == hello.session
                    && forming.incarnation == hello.incarnation
                    && forming.version == applicant.version
                    && forming.lacks(channel) =>
            {
                Ok(forming.number)
            }
            _ => Err("its session is not being formed".into()),
        }
    }

    // ---- the open session ----

    /// Reads a bounded amount of data from a channel.
    pub(super) fn receive(&mut self, channel: Channel, host: &mut Host, now: Instant) {
        let id = self.id;
        if let Some(session) = self.session_mut()
            && session.stream(channel).is_readable()
            && let Err(error) = session.receive(id, channel, host, now)
        {
            self.fail("the session ended with", &error, host, now);
        }
    }

    /// Writes queued data.
    pub(super) fn flush(&mut self, host: &mut Host, now: Instant) {
        if let Some(Err(error)) = self.session_mut().map(Session::flush) {
            self.fail("the session ended with", &error, host, now);
        }
    }

    /// Sends keepalives and enforces the idle timeout.
    pub(super) fn check_time(&mut self, host: &mut Host, now: Instant) {
        let silence = host.options.silence;
        if let Some(Err(error)) = self.session_mut().map(|session| session.check_time(silence, now)) {
            self.fail("the session ended with", &error, host, now);
        }
    }

    /// Returns whether there may be work to do without waiting.
    pub(super) fn has_work(&self) -> bool {
        self.session().is_some_and(Session::has_work)
    }

    /// Returns the peer's next timer deadline.
    pub(super) fn deadline(&self, host: &Host) -> Option<Instant> {
        match &self.link {
            Link::Down if self.is_looked_up => None,
            Link::Down => self.is_dialing_end(host).then(|| self.backoff.next()),
            Link::Dialing(dial) => Some(dial.deadline()),
            Link::Forming(forming) => Some(forming.deadline),
            Link::Open(session) => Some(session.deadline(host.options.silence)),
        }
    }
}

/// Configures a connection for use in a session.
fn established(mut stream: Stream, channel: Channel, host: &Host) -> Result<Stream, String> {
    let max_body_len = host.options.limits(channel).max_body_len;
    match stream.establish(max_body_len, host.options.silence) {
        Ok(()) => Ok(stream),
        Err(error) => Err(error.to_string()),
    }
}

/// Sends a refusal with the reason and closes the connection.
pub(super) fn reject_connection(mut stream: Stream, text: &str) {
    stream.push(&[&Answer::Refusal(text.to_owned()).encode()]);
    // Best effort: the connection is closed either way.
    let _ = stream.flush(usize::MAX);
}
