//! A start that has read only the tail of its log, as a jump makes the rest needless (`docs/decisions/0031-the-tail-of-the-log.md`).
//!
//! ```text
//! checkpoint ........ unread ........ | tail |      a donor is asked --> a jump behind the tail: the rest is never read
//!                                                                   '--> anything else: it is read, as any start does
//! ```
//!
//! Every frame says promise, accepted round and decided index, so the tail tells what a donor must know. Until one of the two happens the
//! order stands still: it is shown no session, no tick and no read, no frame is written, and no batch leaves. So it can be made anew.

use super::Node;
use super::handoff::message::Handoff;
use super::message::PeerMessage;
use super::start::Origin;
use skink_engine::catalog::Catalog;
use skink_engine::error::Fault;
use skink_engine::log::LogScan;

/// Ticks in which a donor may answer. After that there is nothing better to do than to read.
const PATIENCE: u64 = 3;

/// What is needed to read the rest.
pub(super) struct Unread {
    origin: Origin,
    tail: LogScan,
    ticks: u64,
}

impl Unread {
    pub(super) fn new(origin: Origin, tail: LogScan) -> Unread {
        Unread { origin, tail, ticks: 0 }
    }
}

impl Node {
    /// Whether only the tail of the log is read, and the order stands still.
    pub fn has_unread_log(&self) -> bool {
        self.unread.is_some()
    }

    /// A tick passes; whether the order still stands still.
    pub(super) fn tick_unread(&mut self) -> Result<bool, Fault> {
        if let Some(unread) = &mut self.unread {
            unread.ticks += 1;
            if unread.ticks > PATIENCE {
                self.read_whole_log()?;
            }
        }
        Ok(self.has_unread_log())
    }

    /// Reads the rest, unless a message is one of the few that are known to do without.
    pub(super) fn read_log_for(&mut self, message: &PeerMessage) -> Result<(), Fault> {
        match message {
            // It is held back with its session.
            PeerMessage::Order(_) => Ok(()),
            PeerMessage::Payload { .. } | PeerMessage::Status(..) | PeerMessage::Digest(_) => Ok(()),
            PeerMessage::Summary(_) | PeerMessage::Diverged(_) => Ok(()),
            PeerMessage::Alarms(_) => Ok(()),
            PeerMessage::Handoff(Handoff::Pinned { instance, jump: Some(jump), .. }) if jump.instance == *instance => {
                Ok(())
            }
            _ => self.read_whole_log(),
        }
    }

    /// Makes the order anew from all of the log, if that was not read yet.
    pub(super) fn read_whole_log(&mut self) -> Result<(), Fault> {
        let Some(Unread { origin, mut tail, .. }) = self.unread.take() else { return Ok(()) };
        let (state, last) = origin.recover(self.engine.log_files(), &mut tail)?;
        self.protocol = origin.protocol(state);
        self.divergence.recheck();
        self.log.go_on_after(&tail, last);
        self.count_with(&Catalog::open(self.engine.environment(), &self.engine.directory().catalog())?, None)?;
        tracing::info!(frames = tail.frames.len(), "the log is read");
        self.go_on_after_reading();
        if !self.handoffs.is_asking_first() {
            self.meet_held();
            self.propose_all();
        }
        // What the log has is delivered before anything else happens, as after any start.
        self.perform_all()
    }

    /// A jump is durable, and with it the number of this start.
    pub(super) fn leave_log_unread(&mut self) {
        if self.unread.take().is_some() {
            self.go_on_after_reading();
        }
    }

    /// Makes the number of this start durable (O3), in one write with another fact.
    pub(super) fn count_with(&self, catalog: &Catalog, fact: Option<(&str, &[u8])>) -> Result<(), Fault> {
        let Some(incarnation) = self.batches.incarnation() else {
            unreachable!("who reads a tail knows the number of its start")
        };
        catalog.count(incarnation, fact)
    }

    fn go_on_after_reading(&mut self) {
        self.protocol.set_candidacy(self.candidacy());
        for (header, payload) in self.batches.propose_all(self.now) {
            self.spread_payload(&header, &payload);
        }
        self.is_stirred = true;
    }
}
