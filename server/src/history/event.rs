//! Events, and the bounded collection that holds the latest ones of each kind and user.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Events kept of each kind and user, so that a flood evicts none of another kind or user.
pub(super) const MAX_EVENTS_PER_SERIES: usize = 500;
/// Events kept of all users together. One user can fill only five series.
pub(super) const MAX_USER_EVENTS: usize = 5000;
/// Maximum bytes of an event's detail.
pub(super) const MAX_DETAIL_LEN: usize = 300;
/// Maximum bytes of a user name.
const MAX_USER_LEN: usize = 64;
/// The last millisecond of the year 9999, beyond which RFC 3339 has no notation.
const MAX_TIME_MS: u64 = 253_402_300_799_999;

/// What an event is about. The store records a kind by its position, so add new ones at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Kind {
    /// The server started or stopped, or something happened to the history itself.
    Server,
    Recovery,
    Election,
    Membership,
    Checkpoint,
    /// A backup failed, or left something out.
    Backup,
    Alarm,
    /// A client sent an administrative command.
    Command,
    /// A client deleted all keys.
    Flush,
    /// A client deleted a range of keys.
    Delete,
    BackupFinished,
    /// Unconfirmed deliveries were returned or dropped.
    Redelivery,
    /// A call exceeded a limit, or was killed.
    Abort,
    /// The shard's slots have changed, or a move has taken a step.
    Shard,
    /// A peer has reported a backup that finished later than any that was known here.
    PeerBackup,
    /// A tool has begun to change many keys.
    Change,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Server => "server",
            Kind::Recovery => "recovery",
            Kind::Election => "election",
            Kind::Membership => "membership",
            Kind::Checkpoint => "checkpoint",
            Kind::Backup | Kind::BackupFinished | Kind::PeerBackup => "backup",
            Kind::Alarm => "alarm",
            Kind::Command => "command",
            Kind::Flush => "flush",
            Kind::Delete => "delete",
            Kind::Redelivery => "redelivery",
            Kind::Abort => "abort",
            Kind::Shard => "shard",
            Kind::Change => "change",
        }
    }
}

/// The client that caused an event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Actor {
    user: String,
    address: Option<IpAddr>,
}

impl Actor {
    pub(crate) fn new(user: &str, address: Option<IpAddr>) -> Actor {
        Actor { user: printable(user, MAX_USER_LEN), address }
    }

    /// Returns the name of its user, as it is safe to show.
    pub(crate) fn user(&self) -> &str {
        &self.user
    }
}

/// One entry of the history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Event {
    /// This machine's clock, in milliseconds since 1970.
    time_ms: u64,
    kind: Kind,
    actor: Option<Actor>,
    revision: Option<u64>,
    detail: String,
}

impl Event {
    /// The names of the fields of [`Event::row`].
    pub(crate) const COLUMNS: [&str; 6] = ["time", "event", "user", "address", "revision", "detail"];

    /// Creates an event that happens now. `detail` must not contain passwords, keys or values.
    pub(crate) fn new(kind: Kind, detail: impl Display) -> Event {
        let time_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        Event { time_ms, kind, actor: None, revision: None, detail: printable(&detail.to_string(), MAX_DETAIL_LEN) }
    }

    pub(crate) fn by(self, actor: Actor) -> Event {
        Event { actor: Some(actor), ..self }
    }

    /// Sets the time, in milliseconds since 1970.
    pub(crate) fn at_time(self, time_ms: u64) -> Event {
        Event { time_ms, ..self }
    }

    pub(crate) fn at_revision(self, revision: u64) -> Event {
        Event { revision: Some(revision), ..self }
    }

    fn series(&self) -> Series {
        (self.kind, self.actor.as_ref().map(|actor| actor.user.clone()))
    }

    /// Returns the fields as text. Those that do not apply are empty.
    pub(crate) fn row(&self) -> [String; 6] {
        let time = UNIX_EPOCH + Duration::from_millis(self.time_ms.min(MAX_TIME_MS));
        let actor = self.actor.as_ref();
        [
            humantime::format_rfc3339_millis(time).to_string(),
            self.kind.name().to_string(),
            actor.map(|actor| actor.user.clone()).unwrap_or_default(),
            actor.and_then(|actor| actor.address).map(|address| address.to_string()).unwrap_or_default(),
            self.revision.map(|revision| revision.to_string()).unwrap_or_default(),
            self.detail.clone(),
        ]
    }
}

/// Truncates `text` and blanks its control characters, with which a client could forge lines on a terminal.
fn printable(text: &str, max_len: usize) -> String {
    let kept = &text[..text.floor_char_boundary(max_len)];
    kept.replace(char::is_control, " ") + if kept.len() < text.len() { "..." } else { "" }
}

/// Events by sequence number, which gives their order even if the clock jumps.
pub(super) type Numbered = BTreeMap<u64, Arc<Event>>;

/// The events that evict each other: those of one kind, and of one user or of the server.
type Series = (Kind, Option<String>);

/// The latest events of each series.
#[derive(Default)]
pub(super) struct Events {
    /// No series is empty.
    by_series: BTreeMap<Series, VecDeque<(u64, Arc<Event>)>>,
    user_events: usize,
    next_number: u64,
}

impl Events {
    pub(super) fn push(&mut self, event: Event) {
        self.insert(self.next_number, Arc::new(event));
    }

    /// Returns whether `event` is here, or is so old that it would have been evicted.
    pub(super) fn has_had(&self, event: &Event) -> bool {
        let Some(events) = self.by_series.get(&event.series()) else { return false };
        events.iter().any(|(_, other)| **other == *event)
            || events.len() == MAX_EVENTS_PER_SERIES && events.iter().all(|(_, other)| other.time_ms >= event.time_ms)
    }

    fn insert(&mut self, number: u64, event: Arc<Event>) {
        let events = self.by_series.entry(event.series()).or_default();
        if events.len() == MAX_EVENTS_PER_SERIES {
            events.pop_front();
        } else if event.actor.is_some() {
            self.user_events += 1;
        }
        events.push_back((number, event));
        self.next_number = number.saturating_add(1);
        if self.user_events > MAX_USER_EVENTS {
            self.shorten_longest_user_series();
        }
    }

    /// Of equally long series, the one with the latest event is shortened: that is where a flood is.
    fn shorten_longest_user_series(&mut self) {
        let of_users = self.by_series.iter_mut().filter(|((_, user), _)| user.is_some()).map(|(_, events)| events);
        if let Some(events) = of_users.max_by_key(|events| (events.len(), events.back().map(|(number, _)| *number))) {
            events.pop_front();
            self.user_events -= 1;
        }
        self.by_series.retain(|_, events| !events.is_empty());
    }

    /// Puts stored events, which keep their numbers, before the present ones. An event that is in both is kept once.
    pub(super) fn prepend(&mut self, stored: Numbered) {
        let mut recent = std::mem::take(self).newest_of_each_series(usize::MAX);
        recent.retain(|_, event| !stored.values().any(|other| other == event));
        stored.into_iter().for_each(|(number, event)| self.insert(number, event));
        recent.into_values().for_each(|event| self.insert(self.next_number, event));
    }

    pub(super) fn latest_time_ms(&self, kind: Kind) -> Option<u64> {
        self.by_series.get(&(kind, None))?.back().map(|(_, event)| event.time_ms)
    }

    pub(super) fn newest_of_each_series(&self, limit: usize) -> Numbered {
        self.by_series.values().flat_map(|events| events.iter().rev().take(limit).cloned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{Actor, Event, Events, Kind, MAX_DETAIL_LEN, MAX_EVENTS_PER_SERIES, MAX_USER_EVENTS};

    #[test]
    fn floods_of_many_users_are_bounded_and_spare_the_others() {
        let mut events = Events::default();
        for _ in 0..MAX_EVENTS_PER_SERIES {
            events.push(Event::new(Kind::Election, "kept"));
        }
        for _ in 0..100 {
            events.push(Event::new(Kind::Command, "kept").by(Actor::new("admin", None)));
        }
        for number in 0..30_000 {
            events.push(Event::new(Kind::Command, "flood").by(Actor::new(&(number / 1000).to_string(), None)));
        }
        let all = events.newest_of_each_series(usize::MAX);
        assert_eq!(all.len(), MAX_EVENTS_PER_SERIES + MAX_USER_EVENTS);
        assert_eq!(all.values().filter(|event| event.detail == "kept").count(), MAX_EVENTS_PER_SERIES + 100);
    }

    #[test]
    fn event_is_recognized_after_loading_and_after_eviction() {
        let (event, mut earlier, mut events) =
            (Event::new(Kind::Recovery, "e").at_time(5), Events::default(), Events::default());
        earlier.push(event.clone());
        assert!(!events.has_had(&event));
        events.push(event.clone());
        events.prepend(earlier.newest_of_each_series(usize::MAX));
        assert!(events.has_had(&event) && !events.has_had(&event.clone().at_time(4)));
        assert_eq!(events.newest_of_each_series(usize::MAX).len(), 1);
        (0..MAX_EVENTS_PER_SERIES).for_each(|_| events.push(Event::new(Kind::Recovery, "later").at_time(6)));
        assert!(events.has_had(&event) && !events.has_had(&event.at_time(7)));
    }

    #[test]
    fn events_keep_their_encoding() {
        for (kind, tag) in [(Kind::Redelivery, 11), (Kind::Abort, 12)] {
            let event = Event { time_ms: 5, ..Event::new(kind, "d").by(Actor::new("u", None)).at_revision(7) };
            assert_eq!(postcard::to_vec(&event).unwrap(), [5, tag, 1, 1, b'u', 0, 1, 7, 1, b'd']);
        }
    }

    #[test]
    fn hostile_fields_are_bounded_and_printable() {
        let event = Event::new(Kind::Command, format!("a{}", "ä".repeat(1000))).by(Actor::new("a\n\x1b[2Jb", None));
        let [time, _, user, _, _, detail] = Event { time_ms: u64::MAX, ..event }.row();
        assert_eq!((time.as_str(), user.as_str()), ("9999-12-31T23:59:59.999Z", "a  [2Jb"));
        assert!(detail.len() <= MAX_DETAIL_LEN + 3 && detail.ends_with("ä..."), "{detail}");
    }
}
