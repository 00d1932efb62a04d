//! Keyspace notifications, as in <https://redis.io/docs/latest/develop/pubsub/keyspace-notifications/>.
//!
//! Only the flags are replicated. Every replica derives the same events while it evaluates a command, and they travel
//! with its effects, like the messages that it publishes. They cost no budget, so the flags never change what a logged
//! command does. A large call logs them, so they count toward its limits.

use super::encoding::shared;
use crate::key::KeyBuf;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fmt::{self, Write};

/// Publishes a message. Subscribers are not part of the state, so the reply is 0, which a server replaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publish {
    /// The channel, which belongs to no database.
    pub channel: Bytes,
    /// The message, which may be as long as a value.
    #[serde(deserialize_with = "shared::bytes")]
    pub message: Bytes,
    /// Whether the channel is a shard channel. Those have a namespace of their own, and match no pattern.
    pub is_sharded: bool,
}

impl Publish {
    /// Estimates the bytes that the message takes in a queue.
    pub fn size(&self) -> usize {
        2 * size_of::<Publish>() + self.channel.len() + self.message.len()
    }
}
use std::str::FromStr;
use thiserror::Error;

/// The letter of each flag, by bit, in the order in which Redis prints them. Skink has no events for `d`.
const LETTERS: &str = "g$lshzxetdnKE";
/// The flags that `A` stands for.
const ALL_CLASSES: u16 = (1 << 10) - 1;
const KEYSPACE: u16 = 1 << 11;
const KEYEVENT: u16 = 1 << 12;

/// A class of events. The discriminant is its mask in [`Notifications`].
#[allow(missing_docs, reason = "the names are those of Redis")]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub enum EventClass {
    Generic = 1 << 0,
    String = 1 << 1,
    List = 1 << 2,
    Set = 1 << 3,
    Hash = 1 << 4,
    SortedSet = 1 << 5,
    Expired = 1 << 6,
    Evicted = 1 << 7,
    Stream = 1 << 8,
    New = 1 << 10,
}

/// The flags of `notify-keyspace-events`. They parse and print as in Redis. By default, all are off.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notifications(pub(super) u16);

impl Notifications {
    /// Returns whether events have a channel: `K` or `E` is set.
    #[inline]
    pub fn are_on(self) -> bool {
        self.0 & (KEYSPACE | KEYEVENT) != 0
    }

    /// Returns whether the events of a class are published.
    #[inline]
    pub fn include(self, class: EventClass) -> bool {
        self.are_on() && self.0 & class as u16 != 0
    }

    /// Returns whether even a blind write must know what it replaces.
    #[inline]
    pub fn depend_on_old_records(self) -> bool {
        self.include(EventClass::Expired) || self.include(EventClass::New)
    }
}

/// Why a text is not a value of `notify-keyspace-events`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum InvalidNotifications {
    /// A letter is unknown. The text is that of Redis.
    #[error("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.")]
    Letter,
    /// The text has the flag `m`.
    #[error("key miss events are not supported, because reads are not replicated; remove the flag 'm'")]
    KeyMiss,
}

impl FromStr for Notifications {
    type Err = InvalidNotifications;

    fn from_str(text: &str) -> Result<Notifications, InvalidNotifications> {
        let mut bits = 0;
        for letter in text.chars().filter(|letter| *letter != 'm') {
            bits |= match letter {
                'A' => ALL_CLASSES,
                _ => 1 << LETTERS.find(letter).ok_or(InvalidNotifications::Letter)?,
            };
        }
        if text.contains('m') { Err(InvalidNotifications::KeyMiss) } else { Ok(Notifications(bits)) }
    }
}

impl fmt::Display for Notifications {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bits = self.0;
        if bits & ALL_CLASSES == ALL_CLASSES {
            f.write_char('A')?;
            bits &= !ALL_CLASSES;
        }
        LETTERS
            .char_indices()
            .filter(|(bit, _)| bits & (1 << bit) != 0)
            .try_for_each(|(_, letter)| f.write_char(letter))
    }
}

/// Something that has happened to a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyEvent {
    /// The event's name in Redis, such as `lpush`.
    pub name: Cow<'static, str>,
    /// The key.
    pub key: KeyBuf,
    /// The flags at that point of the log, which select the channels.
    pub flags: Notifications,
}

impl KeyEvent {
    /// Returns the messages for `__keyspace@<db>__:<key>` and then `__keyevent@<db>__:<name>`, as the flags select.
    pub fn into_messages(self) -> impl Iterator<Item = Publish> {
        let name = match self.name {
            Cow::Borrowed(name) => Bytes::from(name),
            Cow::Owned(name) => Bytes::from(name),
        };
        let channel = |prefix: &[u8], subject: &[u8]| {
            let number = self.key.space.get();
            let digits = [b'0' + number / 10, b'0' + number % 10];
            Bytes::from([prefix, &digits[usize::from(number < 10)..], b"__:", subject].concat())
        };
        let keyspace = (self.flags.0 & KEYSPACE != 0).then(|| channel(b"__keyspace@", &self.key.name));
        let keyevent = (self.flags.0 & KEYEVENT != 0).then(|| channel(b"__keyevent@", &name));
        let both = [(keyspace, name), (keyevent, self.key.name)];
        both.into_iter()
            .filter_map(|(channel, message)| Some(Publish { channel: channel?, message, is_sharded: false }))
    }
}

/// What a command tells subscribers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// A client's message.
    Publish(Publish),
    /// A keyspace notification.
    Event(KeyEvent),
}

impl Message {
    /// Estimates the bytes that the message takes in a queue.
    pub fn size(&self) -> usize {
        match self {
            Message::Publish(message) => message.size(),
            Message::Event(event) => size_of::<Message>() + size_of::<Bytes>() + event.key.name.len(),
        }
    }
}
