//! Deferred WAL scan: at startup only the tail of the WAL is read, because a fast-forward would make the rest
//! unnecessary.
//!
//! ```text
//! checkpoint ........ unread ........ | tail |      donor request --> fast-forward: the rest is never read
//!                                                                 '--> anything else: the rest is read as usual
//! ```
//!
//! Every frame records the promise, the accepted round and the decided index, so the tail has all that a donor needs to
//! know. Until one of the two outcomes, Paxos is paused: it sees no session, tick or read, no frame is written and no
//! batch is sent. It can therefore be rebuilt from the full WAL.

use super::Node;
use super::handoff::message::Handoff;
use super::message::PeerMessage;
use super::start::Origin;
use skink_engine::catalog::Catalog;
use skink_engine::error::Fault;
use skink_engine::wal::LogScan;

/// Ticks to wait for a donor's answer before reading the whole WAL.
const TIMEOUT: u64 = 3;

/// The state needed to read the rest of the WAL.
pub(super) struct DeferredScan {
    origin: Origin,
    tail: LogScan,
    ticks: u64,
}

impl DeferredScan {
    pub(super) fn new(origin: Origin, tail: LogScan) -> DeferredScan {
        DeferredScan { origin, tail, ticks: 0 }
    }
}

impl Node {
    /// Returns whether only the tail of the WAL has been read, so that Paxos is paused.
    pub fn has_unread_log(&self) -> bool {
        self.deferred_scan.is_some()
    }

    /// Counts a tick, and reads the whole WAL on timeout. Returns whether Paxos is still paused.
    pub(super) fn tick_unread(&mut self) -> Result<bool, Fault> {
        if let Some(deferred_scan) = &mut self.deferred_scan {
            deferred_scan.ticks += 1;
            if deferred_scan.ticks > TIMEOUT {
                self.read_whole_log()?;
            }
        }
        Ok(self.has_unread_log())
    }

    /// Reads the rest of the WAL, unless the message is one of the few that are known not to need it.
    pub(super) fn read_log_for(&mut self, message: &PeerMessage) -> Result<(), Fault> {
        match message {
            // Paxos messages are held together with their session.
            PeerMessage::Order(_) => Ok(()),
            PeerMessage::Payload { .. } | PeerMessage::Status(..) | PeerMessage::Digest(_) => Ok(()),
            PeerMessage::Summary(_) | PeerMessage::Diverged(_) => Ok(()),
            PeerMessage::Alarms(_) => Ok(()),
            PeerMessage::Handoff(Handoff::Pinned { instance, fast_forward: Some(fast_forward), .. })
                if fast_forward.instance == *instance =>
            {
                Ok(())
            }
            _ => self.read_whole_log(),
        }
    }

    /// Reads the whole WAL and rebuilds the Paxos state from it, unless that has been done.
    pub(super) fn read_whole_log(&mut self) -> Result<(), Fault> {
        let Some(DeferredScan { origin, mut tail, .. }) = self.deferred_scan.take() else { return Ok(()) };
        let (state, last) = origin.recover(self.engine.log_files(), &mut tail)?;
        self.protocol = origin.protocol(state);
        self.divergence.recheck();
        self.log.resume_after(&tail, last);
        self.count_with(&Catalog::open(self.engine.environment(), &self.engine.directory().catalog())?, None)?;
        tracing::info!(frames = tail.frames.len(), "WAL scan complete");
        self.resume_after_scan();
        if !self.handoffs.is_asking_first() {
            self.meet_held();
            self.propose_all();
        }
        // As after any startup, deliver the WAL's entries before anything else happens.
        self.perform_all()
    }

    /// Cancels the deferred scan once a fast-forward, and with it this run's incarnation, is durable.
    pub(super) fn leave_log_unread(&mut self) {
        if self.deferred_scan.take().is_some() {
            self.resume_after_scan();
        }
    }

    /// Makes this run's incarnation durable (O3), in one write with an optional catalog entry.
    pub(super) fn count_with(&self, catalog: &Catalog, fact: Option<(&str, &[u8])>) -> Result<(), Fault> {
        let Some(incarnation) = self.batches.incarnation() else {
            unreachable!("the WAL scan is deferred only if the incarnation is known")
        };
        catalog.count(incarnation, fact)
    }

    fn resume_after_scan(&mut self) {
        self.protocol.set_candidacy(self.candidacy());
        for (header, payload) in self.batches.propose_all(self.now) {
            self.broadcast_payload(&header, &payload);
        }
        self.needs_poll = true;
    }
}
