//! Resolves `host:port` to socket addresses.
//!
//! Numeric addresses are parsed immediately. Host names go to the system resolver, which can block for many seconds
//! while a name server is down. That must not end a session, so each lookup runs on a short-lived thread, with at most
//! one lookup per name at a time.
//!
//! While lookups fail or hang, the last answer is used. If it leads to another host, the handshake fails.

use super::Waker;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

/// How long a result is cached.
const KEPT: Duration = Duration::from_secs(1);
/// How long a lookup may run before the last answer stands in. The transport's next poll notices.
const PATIENCE: Duration = Duration::from_millis(500);

type Addresses = Result<Vec<SocketAddr>, LookupError>;

/// Why a name yields no address. The texts are those of the operating system.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum LookupError {
    #[error("its name cannot be looked up: {0}")]
    Failed(String),
    #[error("cannot start a thread to look up its name: {0}")]
    NoThread(String),
    #[error("its name has no address")]
    NoAddress,
}

#[derive(Debug)]
enum Lookup {
    Running(Instant),
    Done(Addresses, Instant),
}

/// Round-robin over a name's addresses, because the peer may listen on only one of them.
#[derive(Debug, Default)]
pub(super) struct RoundRobin(usize);

impl RoundRobin {
    pub(super) fn next_of(&mut self, addresses: &[SocketAddr]) -> Result<SocketAddr, LookupError> {
        let address = addresses.get(self.0 % addresses.len().max(1)).ok_or(LookupError::NoAddress)?;
        self.0 += 1;
        Ok(*address)
    }
}

/// A non-blocking, caching name resolver.
#[derive(Debug)]
pub(super) struct Resolver {
    lookups: BTreeMap<String, Lookup>,
    /// The last successful answer for each name.
    answers: BTreeMap<String, Vec<SocketAddr>>,
    /// The names whose failure has been logged since their last answer.
    failing: BTreeSet<String>,
    done: Receiver<(String, Addresses)>,
    sender: Sender<(String, Addresses)>,
    waker: Waker,
}

impl Resolver {
    /// Creates a resolver that wakes `waker` when a lookup completes.
    pub(super) fn new(waker: Waker) -> Resolver {
        let (sender, done) = mpsc::channel();
        Resolver { lookups: BTreeMap::new(), answers: BTreeMap::new(), failing: BTreeSet::new(), done, sender, waker }
    }

    /// Caches a fake result for a name, for one minute.
    #[cfg(test)]
    pub(super) fn pretend(&mut self, text: &str, addresses: Vec<SocketAddr>) {
        self.lookups.insert(text.to_owned(), Lookup::Done(Ok(addresses), Instant::now() + 60 * KEPT));
    }

    /// Returns the addresses for `text`, or `None` while the lookup is in progress.
    pub(super) fn lookup(&mut self, text: &str, now: Instant) -> Option<Addresses> {
        if let Ok(address) = text.parse() {
            return Some(Ok(vec![address]));
        }
        let result = self.query(text, now);
        let Some(last) = self.answers.get(text) else { return result };
        let error = match (&result, self.lookups.get(text)) {
            (Some(Err(error)), _) => error.to_string(),
            (None, Some(Lookup::Running(since))) if now >= *since + PATIENCE => {
                "the name server does not answer".into()
            }
            _ => return result,
        };
        if self.failing.insert(text.to_owned()) {
            tracing::warn!(addresses = ?last, "using the last known addresses of {text}: {error}");
        }
        Some(Ok(last.clone()))
    }

    /// Returns the system resolver's recent result for a name. Without one, starts a lookup unless one is running.
    fn query(&mut self, text: &str, now: Instant) -> Option<Addresses> {
        for (text, addresses) in self.done.try_iter() {
            if let Ok(addresses) = &addresses {
                self.answers.insert(text.clone(), addresses.clone());
                self.failing.remove(&text);
            }
            self.lookups.insert(text, Lookup::Done(addresses, now));
        }
        self.lookups
            .retain(|_, lookup| !matches!(lookup, Lookup::Done(_, at) if now.saturating_duration_since(*at) >= KEPT));
        match self.lookups.get(text) {
            Some(Lookup::Done(addresses, _)) => return Some(addresses.clone()),
            Some(Lookup::Running(_)) => return None,
            None => {}
        }
        let (name, sender, waker) = (text.to_owned(), self.sender.clone(), self.waker.clone());
        let run = move || {
            let addresses = match name.to_socket_addrs() {
                Ok(addresses) => Ok(addresses.collect()),
                Err(error) => Err(LookupError::Failed(error.to_string())),
            };
            // The send fails only if the transport has been dropped.
            if sender.send((name, addresses)).is_ok() {
                let _ = waker.wake();
            }
        };
        match std::thread::Builder::new().name("skink-resolve".into()).spawn(run) {
            Ok(_) => {
                self.lookups.insert(text.to_owned(), Lookup::Running(now));
                None
            }
            Err(error) => Some(Err(LookupError::NoThread(error.to_string()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{KEPT, Lookup, LookupError, PATIENCE, Resolver};
    use crate::transport::Waker;
    use mio::{Events, Poll, Token};
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    #[test]
    fn last_answer_stands_in_while_lookups_fail_or_hang() {
        let poll = Poll::new().unwrap();
        let mut resolver = Resolver::new(Waker(Arc::new(mio::Waker::new(poll.registry(), Token(0)).unwrap())));
        let now = Instant::now();
        for address in ["127.0.0.1:7", "127.0.0.2:7"] {
            let answer = Ok(vec![address.parse().unwrap()]);
            for result in [answer.clone(), Err(LookupError::Failed("no such name".into()))] {
                resolver.sender.send(("peer".into(), result)).unwrap();
                assert_eq!(resolver.lookup("peer", now), Some(answer.clone()));
            }
            resolver.lookups.insert("peer".into(), Lookup::Running(now));
            assert_eq!(resolver.lookup("peer", now), None, "a new answer is preferred");
            assert_eq!(resolver.lookup("peer", now + PATIENCE), Some(answer));
        }
    }

    #[test]
    fn parses_numeric_addresses_and_resolves_names_asynchronously() {
        let mut poll = Poll::new().unwrap();
        let waker = Waker(Arc::new(mio::Waker::new(poll.registry(), Token(0)).unwrap()));
        let mut resolver = Resolver::new(waker);
        let now = Instant::now();
        assert_eq!(resolver.lookup("127.0.0.1:7", now), Some(Ok(vec!["127.0.0.1:7".parse().unwrap()])));
        assert_eq!(resolver.lookup("[::1]:7", now), Some(Ok(vec!["[::1]:7".parse().unwrap()])));
        // A name without a port is invalid, so no name server is queried.
        assert_eq!(resolver.lookup("localhost", now), None);
        poll.poll(&mut Events::with_capacity(4), Some(Duration::from_secs(60))).unwrap();
        let found = resolver.lookup("localhost", now).expect("the waker was woken when it was done");
        assert!(found.unwrap_err().to_string().contains("cannot be looked up"));
        assert_eq!(resolver.lookup("localhost", now + KEPT), None, "asked again");
    }
}
