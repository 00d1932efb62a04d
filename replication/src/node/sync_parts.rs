//! A long sync travels in parts (`docs/decisions/0047-a-sync-in-parts.md`).
//!
//! ```text
//! leader:    encode, send | encode, send | encode, send                 each in the memory of the one before
//! follower:                 read, decode | read, decode | read, decode --> the order gets one AcceptSync
//! ```
//!
//! The order never sees a part: a follower that took the leader's round with less than its log could outvote what is decided.

use super::message::PeerMessage;
use super::{Channel, Node, Output};
use crate::paxos::{Entry, Envelope, MAX_LEN, Message, ReplicaId, SessionNumber};
use crate::wire::WireVersion;
use serde::{Deserialize, Serialize};

/// Some of the entries of an AcceptSync.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncPart {
    /// How many entries are before these.
    pub before: u64,
    /// Whether none are behind them.
    pub is_last: bool,
    /// The message, with these entries alone.
    pub envelope: Envelope,
}

fn entries_of(envelope: &mut Envelope) -> Option<&mut Vec<Entry>> {
    match &mut envelope.message {
        Message::AcceptSync { sync, .. } => Some(&mut sync.entries),
        _ => None,
    }
}

/// How many of the first entries make a part of about so many bytes: one at least, if there is any.
fn first_part(entries: &[Entry], len: u64) -> usize {
    let mut bytes = 0;
    let is_full = |entry: &Entry| {
        bytes += entry.max_encoded_len();
        bytes >= len
    };
    entries.iter().position(is_full).map_or(entries.len(), |last| last + 1)
}

/// The messages of one sync, for the control connection, each encoded when it is asked for.
pub struct SyncParts {
    /// Without its entries.
    envelope: Envelope,
    rest: std::vec::IntoIter<Entry>,
    before: u64,
    part_len: u64,
    version: WireVersion,
}

impl SyncParts {
    /// Takes the entries out of a message, if that is a sync of more than one part and the session knows of parts.
    fn take(envelope: &mut Envelope, part_len: u64, version: WireVersion) -> Option<SyncParts> {
        let entries = entries_of(envelope).filter(|_| version >= WireVersion::SYNC_PARTS)?;
        let rest = (first_part(entries, part_len) < entries.len()).then(|| std::mem::take(entries).into_iter())?;
        Some(SyncParts { envelope: envelope.clone(), rest, before: 0, part_len, version })
    }
}

impl Iterator for SyncParts {
    type Item = (Vec<u8>, bytes::Bytes);

    fn next(&mut self) -> Option<Self::Item> {
        let count = Some(first_part(self.rest.as_slice(), self.part_len)).filter(|count| *count > 0)?;
        let mut envelope = self.envelope.clone();
        entries_of(&mut envelope)?.extend(self.rest.by_ref().take(count));
        let part = SyncPart { before: self.before, is_last: self.rest.len() == 0, envelope };
        self.before += count as u64;
        Some(PeerMessage::SyncPart(part).encode(self.version))
    }
}

/// What has come of a sync in a session.
#[derive(Debug, Default)]
pub(super) struct Gathered {
    /// Without its entries.
    envelope: Option<Envelope>,
    entries: Vec<Entry>,
    /// Bytes of the messages.
    len: usize,
}

impl Gathered {
    /// Takes a part that came in so many bytes; with the last one, answers with the sync. After an error nothing is kept.
    fn add(&mut self, part: SyncPart, len: usize) -> Result<Option<Envelope>, &'static str> {
        const NO_SYNC: &str = "a part of something that is no sync";
        let SyncPart { before, is_last, mut envelope } = part;
        let mut all = std::mem::take(self);
        let entries = std::mem::take(entries_of(&mut envelope).ok_or(NO_SYNC)?);
        if before != all.entries.len() as u64 || all.envelope.as_ref().is_some_and(|first| *first != envelope) {
            return Err("a part of a sync that does not go on from the one before");
        }
        all.len += len;
        if all.len > MAX_LEN {
            return Err("a sync that is longer than any log");
        }
        all.entries.extend(entries);
        if !is_last {
            *self = Gathered { envelope: Some(envelope), ..all };
            return Ok(None);
        }
        *entries_of(&mut envelope).ok_or(NO_SYNC)? = all.entries;
        Ok(Some(envelope))
    }
}

impl Node {
    /// Sends a message of the order. What is of a session that is over goes with it.
    pub(super) fn send_order(&mut self, peer: ReplicaId, envelope: Envelope) {
        let Some(&open) = self.sessions.get(&peer).filter(|open| open.number == envelope.session) else { return };
        let Some(mut envelope) = self.hold_decision(peer, envelope) else { return };
        self.send_decisions(peer);
        match SyncParts::take(&mut envelope, self.options.sync_part_len, open.version) {
            Some(parts) => self.outputs.push(Output::SendParts { peer, session: open.number, parts: Box::new(parts) }),
            None => self.send(peer, Channel::Control, &PeerMessage::Order(envelope)),
        }
    }

    /// A part came, in so many bytes. One that does not fit ends the session.
    pub(super) fn sync_part_arrived(&mut self, peer: ReplicaId, session: SessionNumber, part: SyncPart, len: usize) {
        self.heard_of(peer, part.envelope.configuration);
        match self.gathered_syncs.entry(peer).or_default().add(part, len) {
            Ok(Some(envelope)) => self.order_received(peer, envelope),
            Ok(None) => {}
            Err(reason) => self.outputs.push(Output::RestartSession { peer, session, reason }),
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
