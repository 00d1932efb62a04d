//! Denied requests and failed logins: their error replies, their counters, and the log that `ACL LOG` shows.

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::VecDeque;
use std::time::{Duration, SystemTime};
use thiserror::Error;

/// Maximum number of entries, as in Redis by default.
const MAX_ENTRIES: usize = 128;
/// A denial that repeats within this time is counted in the existing entry.
const GROUPING_TIME: Duration = Duration::from_secs(60);
/// Maximum bytes kept of a key or a name that a client sent.
const MAX_QUOTED_LEN: usize = 128;

/// Why a request is denied. The error's text is the reply where the user's name is not at hand.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
#[error("{} {}", if *self == Denial::Login { "WRONGPASS" } else { "NOPERM" }, self.without_code())]
pub(crate) enum Denial {
    Login,
    Command(Cow<'static, str>),
    /// Holds the start of the key.
    Key(Bytes),
    Range,
    AllKeys {
        write: bool,
    },
    /// Holds the start of the channel or pattern.
    Channel(Bytes),
}

impl Denial {
    pub(super) fn key(key: &[u8]) -> Denial {
        Denial::Key(start_of(key))
    }

    pub(super) fn channel(name: &[u8]) -> Denial {
        Denial::Channel(start_of(name))
    }

    /// Returns the reply without its error code.
    pub(crate) fn without_code(&self) -> String {
        match self {
            Denial::Login => "invalid username-password pair or user is disabled.".into(),
            Denial::Command(name) => format!("this user has no permissions to run the '{name}' command"),
            Denial::Key(_) => "No permissions to access a key".into(),
            Denial::Range => "this request can reach keys that this user has no permissions to access; limit it to a \
                              prefix of the user's keys, as in SCAN 0 MATCH app:* or WHERE KEY LIKE 'app:%'"
                .into(),
            Denial::AllKeys { write } => {
                format!("this request needs permission to {} all keys", if *write { "write" } else { "read" })
            }
            Denial::Channel(_) => "No permissions to access a channel".into(),
        }
    }

    /// Returns a text without an error code, which names the user and the command, key or channel.
    pub(crate) fn details(&self, user: &str) -> String {
        let action = match self {
            Denial::Command(name) => format!("run the '{name}' command"),
            Denial::Key(key) => format!("access the '{}' key", String::from_utf8_lossy(key)),
            Denial::Channel(name) => format!("access the '{}' channel", String::from_utf8_lossy(name)),
            Denial::Login => return self.to_string(),
            Denial::Range | Denial::AllKeys { .. } => return self.without_code(),
        };
        format!("User {user} has no permissions to {action}")
    }

    /// Returns the reason as `ACL LOG` names it.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Denial::Login => "auth",
            Denial::Command(_) => "command",
            Denial::Key(_) | Denial::Range | Denial::AllKeys { .. } => "key",
            Denial::Channel(_) => "channel",
        }
    }
}

fn start_of(text: &[u8]) -> Bytes {
    Bytes::copy_from_slice(text.get(..MAX_QUOTED_LEN).unwrap_or(text))
}

/// A denial, or several equal ones in quick succession.
#[derive(Debug, Clone)]
pub(crate) struct DenialEntry {
    pub(crate) id: u64,
    pub(crate) count: u64,
    pub(crate) denial: Denial,
    /// `toplevel`, `multi` or `lua`.
    pub(crate) context: &'static str,
    pub(crate) user: Bytes,
    /// The latest client, as `CLIENT INFO` describes it.
    pub(crate) client: String,
    pub(crate) first: SystemTime,
    pub(crate) last: SystemTime,
}

/// The numbers of denials since the start, by reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DenialCounts {
    pub(crate) logins: u64,
    pub(crate) commands: u64,
    pub(crate) keys: u64,
    pub(crate) channels: u64,
}

/// The recent denials, in bounded memory.
#[derive(Debug, Default)]
pub(crate) struct DenialLog(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Newest first.
    entries: VecDeque<DenialEntry>,
    next_id: u64,
    counts: DenialCounts,
}

impl DenialLog {
    /// Records that `user` was denied on the connection that `client` describes.
    pub(crate) fn record(&self, denial: &Denial, user: &[u8], context: &'static str, client: String) {
        let (user, now) = (start_of(user), SystemTime::now());
        let mut state = self.0.lock();
        match denial {
            Denial::Login => state.counts.logins += 1,
            Denial::Command(_) => state.counts.commands += 1,
            Denial::Key(_) | Denial::Range | Denial::AllKeys { .. } => state.counts.keys += 1,
            Denial::Channel(_) => state.counts.channels += 1,
        }
        let repeated = state.entries.iter().position(|it| {
            (&it.denial, &it.user, it.context) == (denial, &user, context)
                && now.duration_since(it.last).unwrap_or_default() < GROUPING_TIME
        });
        let entry = match repeated.and_then(|index| state.entries.remove(index)) {
            Some(entry) => DenialEntry { count: entry.count + 1, client, last: now, ..entry },
            None => {
                let id = state.next_id;
                state.next_id += 1;
                DenialEntry { id, count: 1, denial: denial.clone(), context, user, client, first: now, last: now }
            }
        };
        state.entries.truncate(MAX_ENTRIES - 1);
        state.entries.push_front(entry);
    }

    /// Returns at most `count` entries, newest first.
    pub(crate) fn latest(&self, count: usize) -> Vec<DenialEntry> {
        self.0.lock().entries.iter().take(count).cloned().collect()
    }

    /// Removes the entries, but keeps the counts.
    pub(crate) fn clear(&self) {
        self.0.lock().entries.clear();
    }

    pub(crate) fn counts(&self) -> DenialCounts {
        self.0.lock().counts
    }
}
