//! A batch in the plan: what it touches, and what of it is executed.

use crate::header::{Content, Digests, Header, KeyDigests};
use crate::identity::Verdict;
use crate::node::part::{LocalReads, Part};
use crate::paxos::{Delivered, DeliveredContent};
use crate::progress::Progress;
use skink_engine::position::LogPosition;
use std::cell::Cell;
use std::sync::Arc;

/// Which of the batches that touch a key.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Among {
    All,
    /// Those that do more than [overwrite](crate::header::Touch::Overwrite) it: everything else on that key has its order with them.
    Ordered,
}

/// The last batches that touch a key, as distances from some instance; 0 for none.
#[derive(Clone, Copy, Default)]
pub(super) struct Link {
    pub(super) all: u32,
    pub(super) ordered: u32,
}

impl Link {
    pub(super) fn among(self, among: Among) -> Option<u64> {
        let distance = if among == Among::All { self.all } else { self.ordered };
        (distance > 0).then_some(u64::from(distance))
    }
}

/// What a batch touches.
pub(super) enum Touches {
    /// Nothing: it is skipped, or no batch of commands.
    Nothing,
    /// Its keys. Once the table has them: for each, how far before it the last ones are that touch it, too. Overwrites that are executed may be left out.
    Keys(Box<[Cell<Link>]>),
    /// Everything, or what comes after it must wait for it.
    Everything,
}

/// A batch that is not executed, or only in part.
pub(in crate::node) struct Planned {
    /// Its time, monotonic, in milliseconds since 1970.
    pub(in crate::node) time_ms: u64,
    pub(super) touches: Touches,
    pub(super) is_marker: bool,
    /// It does nothing else with any key: known without a look at its header, which is elsewhere in memory.
    only_overwrites: bool,
    header: Option<Arc<Header>>,
    /// Its keys, where they are more than those in its header, ascending.
    keys: Option<Box<[u32]>>,
    /// Where its payload was when it was delivered.
    pub(in crate::node) payload: Option<LogPosition>,
    /// What of it is executed already; `None`: nothing.
    pub(in crate::node) part: Option<Box<Part>>,
}

impl Planned {
    pub(super) fn of(delivered: &Delivered, local: LocalReads, ahead: &mut Progress) -> Planned {
        let is_marker = delivered.is_marker();
        let nothing = |touches, time_ms| Planned {
            time_ms,
            touches,
            is_marker,
            only_overwrites: false,
            header: None,
            keys: None,
            payload: None,
            part: None,
        };
        let DeliveredContent::Header { header, payload } = &delivered.content else {
            ahead.pass(delivered.instance);
            let is_end = matches!(delivered.content, DeliveredContent::StopSign(_));
            return nothing(if is_end { Touches::Everything } else { Touches::Nothing }, ahead.time_ms);
        };
        let (time_ms, verdict) = ahead.deliver(delivered.instance, header);
        let touches = match &header.content {
            Content::Commands { digests, .. } if verdict == Verdict::Execute => match (digests, &local) {
                (Digests::Everything, _) | (_, LocalReads::Everything) => Touches::Everything,
                (Digests::Keys(_), _) => Touches::Keys(Box::default()),
            },
            Content::Commands { .. } | Content::CheckpointMarker => return nothing(Touches::Nothing, time_ms),
        };
        let keys = if let LocalReads::Keys(keys) = local { Some(keys) } else { None };
        let only_overwrites = keys.is_none() && keys_of(header).is_some_and(|keys| keys.overwritten() == keys.len());
        let header = Some(Arc::clone(header));
        Planned { time_ms, touches, is_marker, only_overwrites, header, keys, payload: *payload, part: None }
    }

    /// Its header, if it is a batch of commands that are to be executed.
    pub(in crate::node) fn header(&self) -> Option<&Arc<Header>> {
        self.header.as_ref()
    }

    /// Whether nothing that touches the key is left in it.
    pub(super) fn is_settled(&self, digest: u32) -> bool {
        self.part.as_ref().is_some_and(|part| part.is_settled(digest))
    }

    /// Whether it can be one of such batches, for any key.
    pub(super) fn may_be(&self, among: Among) -> bool {
        among == Among::All || !self.only_overwrites
    }

    /// The number of a key, if it touches that as such batches do.
    pub(super) fn number(&self, digest: u32, among: Among) -> Option<usize> {
        let Touches::Keys(_) = &self.touches else { return None };
        match (&self.keys, among) {
            (Some(keys), _) => keys.binary_search(&digest).ok(),
            (None, Among::All) => keys_of(self.header.as_ref()?)?.number(digest),
            (None, Among::Ordered) => keys_of(self.header.as_ref()?)?.number_unless_overwritten(digest),
        }
    }

    /// Of a key that it touches, whether it only overwrites that.
    pub(super) fn overwrites(&self, digest: u32) -> bool {
        self.number(digest, Among::Ordered).is_none()
    }

    /// How many of its keys it only overwrites: those with the first numbers. With local reads none counts as such.
    pub(super) fn overwritten(&self) -> usize {
        self.header.as_deref().and_then(keys_of).filter(|_| self.keys.is_none()).map_or(0, KeyDigests::overwritten)
    }

    /// For each of its keys, once the table has them.
    pub(super) fn links(&self) -> &[Cell<Link>] {
        if let Touches::Keys(links) = &self.touches { links } else { &[] }
    }

    pub(super) fn key_count(&self) -> usize {
        let in_header = || self.header.as_deref().and_then(keys_of).map_or(0, KeyDigests::len);
        self.keys.as_ref().map_or_else(in_header, |keys| keys.len())
    }

    /// Its key of a number.
    pub(super) fn key(&self, number: usize) -> Option<u32> {
        match (&self.keys, &self.header) {
            (Some(keys), _) => keys.get(number).copied(),
            (None, Some(header)) => keys_of(header)?.get(number),
            (None, None) => None,
        }
    }
}

fn keys_of(header: &Header) -> Option<&KeyDigests> {
    match &header.content {
        Content::Commands { digests: Digests::Keys(keys), .. } => Some(keys),
        _ => None,
    }
}
