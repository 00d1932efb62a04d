//! The channels and patterns that a connection of the Sentinel port subscribes to.

use super::Event;
use crate::resp::ReplyWriter;
use bytes::Bytes;
use skink_engine::command::Pattern;
use std::collections::BTreeSet;

/// Maximum number of subscriptions of a connection. Redis Sentinel has about 50 channels.
const MAX_SUBSCRIPTIONS: usize = 128;
/// Maximum length of a channel or pattern, in bytes.
const MAX_NAME_LEN: usize = 128;

/// What a subscription names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Channel,
    Pattern,
}

/// A connection's subscriptions.
#[derive(Default)]
pub(crate) struct Subscriptions {
    names: BTreeSet<(Kind, Bytes)>,
}

impl Subscriptions {
    pub(crate) fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Adds subscriptions and confirms each. Beyond the limits, adds none and writes an error.
    pub(crate) fn add(&mut self, kind: Kind, names: &[Bytes], writer: &mut ReplyWriter<'_>) {
        let new: BTreeSet<_> = names.iter().filter(|name| !self.names.contains(&(kind, (*name).clone()))).collect();
        if self.names.len() + new.len() > MAX_SUBSCRIPTIONS || names.iter().any(|name| name.len() > MAX_NAME_LEN) {
            return writer.error(format_args!(
                "ERR a connection may subscribe to at most {MAX_SUBSCRIPTIONS} channels and patterns, of at most \
                 {MAX_NAME_LEN} bytes each"
            ));
        }
        let action = if kind == Kind::Channel { "subscribe" } else { "psubscribe" };
        for name in names {
            // Copy, so that the name does not pin the input buffer.
            self.names.insert((kind, Bytes::copy_from_slice(name)));
            self.confirm(action, Some(name), writer);
        }
    }

    /// Ends these subscriptions, or all of the kind if there are no names, and confirms each.
    pub(crate) fn remove(&mut self, kind: Kind, mut names: Vec<Bytes>, writer: &mut ReplyWriter<'_>) {
        let action = if kind == Kind::Channel { "unsubscribe" } else { "punsubscribe" };
        if names.is_empty() {
            names.extend(self.names.iter().filter(|(own, _)| *own == kind).map(|(_, name)| name.clone()));
        }
        if names.is_empty() {
            self.confirm(action, None, writer);
        }
        for name in names {
            self.names.remove(&(kind, name.clone()));
            self.confirm(action, Some(&name), writer);
        }
    }

    fn confirm(&self, action: &str, name: Option<&[u8]>, writer: &mut ReplyWriter<'_>) {
        writer.push(3);
        writer.bulk(action.as_bytes());
        writer.optional_bulk(name);
        writer.integer(self.names.len() as i64);
    }

    /// Writes the event once for each subscription that matches it.
    pub(crate) fn deliver(&self, event: &Event, writer: &mut ReplyWriter<'_>) {
        let channel = event.channel.as_bytes();
        for (kind, name) in &self.names {
            let head: &[&[u8]] = match kind {
                Kind::Channel if name == channel => &[b"message"],
                Kind::Pattern if Pattern::Glob(name.clone()).matches(channel) => &[b"pmessage", name],
                _ => continue,
            };
            writer.push(head.len() + 2);
            head.iter().chain(&[channel, event.message.as_bytes()]).for_each(|part| writer.bulk(part));
        }
    }
}
