//! Puts published messages and keyspace notifications back into log order.
//!
//! ```text
//! commands, in any order --record--> held, by revision --release: all earlier commands have executed--> subscribers
//! ```
//!
//! Each instance is released at most once: either with all of its messages, or as part of a gap.

use crate::command::Message;
use crate::env::memory::MemoryBudget;
use crate::position::{Instance, Revision};
use std::collections::BTreeMap;

/// The bytes of held messages beyond which they become a gap. Only out-of-order execution holds them for long. Those
/// of one command do not count, so that no single request causes a gap.
const MAX_HELD_BYTES: usize = 128 << 20;

/// The next part of the sequence of published messages.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Published {
    /// The instance up to which messages may be missing. The gap precedes `messages`.
    pub gap: Option<Instance>,
    /// The messages with their instances, in log order.
    pub messages: Vec<(Instance, Message)>,
}

/// The messages of executed commands that have not been released.
#[derive(Default)]
pub(super) struct Outbox {
    held: BTreeMap<Revision, Vec<Message>>,
    bytes: usize,
    /// At least the bytes of the held command that has the most.
    largest: usize,
    released: Instance,
    /// The last instance with a message that there was no room for, or that is unknown.
    dropped: Instance,
    /// See [`Store::last_message`](super::Store::last_message).
    last_message: Instance,
}

impl Outbox {
    pub(super) fn last_message(&self) -> Instance {
        self.last_message
    }

    /// Records that this instance has published a message, or that it or an earlier one may have.
    pub(super) fn note_message(&mut self, instance: Instance) {
        self.last_message = self.last_message.max(instance);
    }

    /// Holds the messages of an executed command. A replica whose state is replaced may execute a command again.
    pub(super) fn record(&mut self, messages: Vec<Message>, revision: Revision) {
        if messages.iter().any(|message| matches!(message, Message::Publish(_))) {
            self.note_message(revision.instance());
        }
        if self.bytes > MemoryBudget::of_process().scale(MAX_HELD_BYTES) + self.largest {
            self.record_gap(revision.instance());
        } else if revision.instance() > self.released {
            self.held.entry(revision).or_insert_with(|| {
                let bytes = messages.iter().map(Message::size).sum();
                self.bytes += bytes;
                self.largest = self.largest.max(bytes);
                messages
            });
        }
    }

    /// Records that messages of this instance may be missing.
    pub(super) fn record_gap(&mut self, instance: Instance) {
        self.dropped = self.dropped.max(instance);
    }

    /// See [`Store::take_published`](super::Store::take_published).
    pub(super) fn release(&mut self, executed: Instance, skipped: Instance) -> Published {
        let missing = skipped.max(self.dropped);
        let mut published = Published { gap: (missing > self.released).then_some(missing), messages: Vec::new() };
        self.released = self.released.max(executed).max(missing);
        while let Some(first) = self.held.first_entry().filter(|first| first.key().instance() <= self.released) {
            let (revision, messages) = first.remove_entry();
            self.bytes -= messages.iter().map(Message::size).sum::<usize>();
            if revision.instance() > missing {
                published.messages.extend(messages.into_iter().map(|message| (revision.instance(), message)));
            }
        }
        self.largest = self.largest.min(self.bytes);
        published
    }
}

#[cfg(test)]
mod tests {
    use super::{MAX_HELD_BYTES, Outbox};
    use crate::command::{Message, Publish};
    use crate::position::Instance;

    fn at(number: u64) -> Instance {
        Instance::new(number).unwrap()
    }

    fn publish(text: &str) -> Message {
        Message::Publish(Publish { channel: "c".into(), message: text.to_owned().into(), is_sharded: false })
    }

    fn record(outbox: &mut Outbox, messages: &[(u64, u16, &str)]) {
        for (instance, index, text) in messages {
            outbox.record(vec![publish(text)], at(*instance).revision(*index));
        }
    }

    /// Returns the gap's instance, followed by the messages.
    fn release(outbox: &mut Outbox, executed: u64, skipped: u64) -> String {
        let published = outbox.release(at(executed), at(skipped));
        let texts = published.messages.iter().map(|(_, message)| match message {
            Message::Publish(published) => published.message.escape_ascii().to_string(),
            Message::Event(event) => event.name.to_string(),
        });
        published.gap.map(|gap| gap.to_string()).into_iter().chain(texts).collect()
    }

    #[test]
    fn messages_leave_once_and_in_log_order() {
        let outbox = &mut Outbox::default();
        record(outbox, &[(3, 0, "c"), (2, 1, "b"), (2, 0, "a")]);
        assert_eq!([release(outbox, 1, 0), release(outbox, 2, 0)], ["", "ab"]);
        record(outbox, &[(2, 1, "b"), (3, 0, "c")]);
        assert_eq!((release(outbox, 3, 0), outbox.bytes), ("c".into(), 0));
    }

    #[test]
    fn skipped_instances_and_overflow_are_gaps() {
        let outbox = &mut Outbox::default();
        record(outbox, &[(2, 0, "a"), (6, 0, "b")]);
        assert_eq!([release(outbox, 1, 5), release(outbox, 6, 5)], ["5", "b"]);
        let long = "x".repeat(MAX_HELD_BYTES);
        record(outbox, &[(8, 0, &long), (8, 1, &long)]);
        assert_eq!(release(outbox, 6, 5), "", "one command causes no gap");
        record(outbox, &[(9, 0, "c")]);
        assert_eq!((release(outbox, 6, 5), outbox.bytes), ("9".into(), 0));
        record(outbox, &[(7, 0, "d"), (10, 0, "e")]);
        assert_eq!(release(outbox, 10, 5), "e");
    }
}
