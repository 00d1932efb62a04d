//! Messages for subscribers. Publishing one changes no key, but takes a position in the replicated log.

use crate::command::encoding::shared;
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::{Action, Command, Description, Reply, Usage};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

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
    /// It counts as a write, so that every replica executes it.
    #[inline(always)]
    pub(super) fn describe(&self) -> Description<'_> {
        Description { usage: Usage::Write, ..Description::NOTHING }
    }

    pub(super) fn evaluate(&self, cx: &mut Evaluation<'_>) -> Evaluated {
        cx.check_value_len(self.message.len() as u64)?;
        // Copy, so that a short message does not pin the payload of its batch.
        let [channel, message] = [&self.channel, &self.message].map(|bytes| Bytes::copy_from_slice(bytes));
        cx.publish(Publish { channel, message, ..*self });
        Ok(Reply::Integer(0))
    }

    /// Estimates the bytes that the message takes in a queue.
    pub fn size(&self) -> usize {
        2 * size_of::<Publish>() + self.channel.len() + self.message.len()
    }
}

impl Command {
    /// Returns the message, if this command itself publishes one.
    #[inline]
    pub fn message(&self) -> Option<&Publish> {
        if let Action::Publish(message) = &self.action { Some(message) } else { None }
    }

    /// Returns the messages that the command or its parts try to publish.
    #[inline]
    pub fn messages(&self) -> impl Iterator<Item = &Publish> {
        self.parts().iter().filter_map(Command::message)
    }
}
