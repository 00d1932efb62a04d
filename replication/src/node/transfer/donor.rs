//! The end of a transfer that gives its checkpoint.

use crate::node::message::{PeerMessage, Transfer};
use crate::node::{Channel, Node};
use crate::paxos::ReplicaId;
use bytes::Bytes;
use skink_engine::engine::PinnedCheckpoint;
use skink_engine::error::Fault;
use skink_engine::key::SegmentId;
use skink_engine::position::Instance;

/// Bytes of a file in one message.
const PART: usize = 256 << 10;
/// Ticks after a transfer within which the next one to the same peer is not throttled: the log did not last as long as the first took.
const AGAIN: u64 = 6000;
/// Ticks before another one goes to a peer that did not take the last, at first and at most.
const FIRST_PAUSE: u64 = 10;
pub(super) const MAX_PAUSE: u64 = 500;

/// A transfer to a peer.
pub(super) struct Donation {
    checkpoint: PinnedCheckpoint,
    files: Vec<(SegmentId, u64)>,
    /// Which file is next, and where in it.
    file: usize,
    offset: u64,
    is_throttled: bool,
    pause: u64,
}

/// The last transfer to a peer that came to its end.
#[derive(Clone, Copy)]
pub(super) struct Ended {
    at: u64,
    instance: Instance,
    /// Ticks after which another one may be sent, if this one was in vain.
    pause: u64,
    /// All of it was sent and taken, and no cut was made because of it since.
    is_whole: bool,
}

impl Node {
    pub(in crate::node) fn begin_donation(&mut self, peer: ReplicaId) -> Result<(), Fault> {
        // R3: who has not got everything gives nothing.
        let has_all = !self.transfers.is_receiving() && !self.handoffs.is_open() && !self.needs_backup();
        if self.transfers.donations.contains_key(&peer) || !has_all {
            return Ok(());
        }
        // Its checkpoint is from before what it was handed over, which its log does not have.
        if !self.has_saved_all() {
            self.handoffs.save_now(self.now);
            return Ok(());
        }
        let ended = self.transfers.ended.get(&peer).copied().filter(|ended| self.now < ended.at + AGAIN);
        // Who asks again, and does not have what it was sent, could not take that: for want of room, perhaps.
        let in_vain = ended.filter(|ended| self.statuses.of(peer).checkpoint < ended.instance);
        if in_vain.is_some_and(|ended| self.now < ended.at + ended.pause) {
            return Ok(());
        }
        // Or it found damage, which nobody here looks for in files that compaction has replaced. A new cut has none of those.
        if let Some(ended) = in_vain.filter(|ended| ended.instance == self.engine.last_checkpoint()) {
            if ended.is_whole {
                self.transfers.ended.insert(peer, Ended { is_whole: false, ..ended });
                self.renew_checkpoint();
            }
            if self.checkpoints.is_under_way() {
                return Ok(());
            }
        }
        let checkpoint = match self.engine.newest_checkpoint_at_once() {
            Ok(Some(checkpoint)) => checkpoint,
            // The question comes again.
            Ok(None) => return Ok(()),
            Err(fault @ Fault::Corrupt { .. }) => {
                self.cannot_donate(peer, self.engine.last_checkpoint(), &fault);
                return Ok(());
            }
            Err(fault) => return Err(fault),
        };
        // Of a configuration that is over it would help nobody, nor as it was restored, with nothing of the order.
        if checkpoint.manifest().instance < self.configuration().start() || checkpoint.manifest().ordering.is_empty() {
            return Ok(());
        }
        let manifest = Bytes::from(checkpoint.manifest().encode());
        tracing::info!(%peer, instance = checkpoint.manifest().instance.get(), "a replica gets a checkpoint from here");
        self.send(peer, Channel::Payload, &PeerMessage::Transfer(Transfer::Begin { manifest }));
        let files = checkpoint.files();
        let is_throttled = ended.is_none() || in_vain.is_some();
        let pause = in_vain.map_or(FIRST_PAUSE, |ended| (2 * ended.pause).min(MAX_PAUSE));
        self.transfers.donations.insert(peer, Donation { checkpoint, files, file: 0, offset: 0, is_throttled, pause });
        Ok(())
    }

    /// Damage is no reason to stop now, as the others need this replica: the peer asks another one, or later. A new cut has a new
    /// manifest, and none of the files that compaction has replaced.
    fn cannot_donate(&mut self, peer: ReplicaId, instance: Instance, fault: &Fault) {
        tracing::error!(%peer, %fault, "a checkpoint can't be sent to a replica: it is damaged");
        self.end_donation(peer, instance);
        self.transfers.ended.insert(peer, Ended { at: self.now, instance, pause: MAX_PAUSE, is_whole: false });
        self.renew_checkpoint();
    }

    fn renew_checkpoint(&mut self) {
        if !self.engine.is_disk_full() {
            self.cut_between_markers();
        }
    }

    /// A peer does not want the checkpoint at an instance. A short one may have been sent to its end by now.
    pub(super) fn donation_declined(&mut self, peer: ReplicaId, instance: Instance) {
        self.end_donation(peer, instance);
        if let Some(ended) = self.transfers.ended.get_mut(&peer).filter(|ended| ended.instance == instance) {
            ended.is_whole = false;
        }
    }

    /// A peer gets no more of the checkpoint at an instance.
    fn end_donation(&mut self, peer: ReplicaId, instance: Instance) {
        let donation = self.transfers.donations.get(&peer).filter(|it| it.checkpoint.manifest().instance == instance);
        let Some((pause, is_whole)) = donation.map(|it| (it.pause, it.file == it.files.len())) else { return };
        self.transfers.ended.insert(peer, Ended { at: self.now, instance, pause, is_whole });
        self.transfers.donations.remove(&peer);
        self.send(peer, Channel::Payload, &PeerMessage::Transfer(Transfer::End { instance }));
    }

    /// Peers that get a checkpoint from here. The first may use up a tick's room, so that is another one in each.
    pub fn donations(&self) -> Vec<ReplicaId> {
        let mut peers: Vec<ReplicaId> = self.transfers.donations.keys().copied().collect();
        let first = self.now as usize % peers.len().max(1);
        peers.rotate_left(first);
        peers
    }

    /// Gives out about so many bytes of a peer's checkpoint: its connection has room for them. Less where the own clients wait (R4).
    ///
    /// # Errors
    /// Faults of the disk.
    pub fn donate(&mut self, peer: ReplicaId, room: usize) -> Result<(), Fault> {
        let mut sent = 0;
        while sent < room {
            let Some(donation) = self.transfers.donations.get_mut(&peer) else { return Ok(()) };
            let instance = donation.checkpoint.manifest().instance;
            let Some((segment, length)) = donation.files.get(donation.file).copied() else {
                self.end_donation(peer, instance);
                return Ok(());
            };
            if donation.is_throttled && !self.courtesy.has_room() {
                return Ok(());
            }
            let len = (length - donation.offset).min(PART as u64) as usize;
            let offset = donation.offset;
            let bytes = match donation.checkpoint.read(segment, offset, len) {
                Ok(bytes) => Bytes::from(bytes),
                Err(fault @ Fault::Corrupt { .. }) => {
                    self.cannot_donate(peer, instance, &fault);
                    self.met_damage(fault);
                    return Ok(());
                }
                Err(fault) => return Err(fault),
            };
            donation.offset += len as u64;
            if donation.offset >= length {
                (donation.file, donation.offset) = (donation.file + 1, 0);
            }
            sent += len;
            self.courtesy.give_of_checkpoint(len);
            let part = Transfer::Part { instance, segment: segment.0, offset, bytes };
            self.send(peer, Channel::Payload, &PeerMessage::Transfer(part));
        }
        Ok(())
    }
}
