//! The donor side of a checkpoint transfer.

use crate::node::message::{PeerMessage, Transfer};
use crate::node::{Channel, Node};
use crate::paxos::ReplicaId;
use bytes::Bytes;
use skink_engine::engine::PinnedCheckpoint;
use skink_engine::error::Fault;
use skink_engine::key::SegmentId;
use skink_engine::position::Instance;

/// Bytes of a file per message.
const CHUNK: usize = 256 << 10;
/// A second transfer to a peer within this many ticks is not throttled: the log was trimmed before the first finished.
const AGAIN: u64 = 6000;
/// Initial and maximum back-off, in ticks, before resending to a peer that did not install the last checkpoint.
const FIRST_PAUSE: u64 = 10;
pub(super) const MAX_PAUSE: u64 = 500;

/// A transfer to a peer.
pub(super) struct Donation {
    checkpoint: PinnedCheckpoint,
    files: Vec<(SegmentId, u64)>,
    /// The index of the next file to send, and the offset in it.
    file: usize,
    offset: u64,
    is_throttled: bool,
    pause: u64,
}

/// The last finished transfer to a peer.
#[derive(Clone, Copy)]
pub(super) struct Ended {
    at: u64,
    instance: Instance,
    /// Back-off in ticks before the next transfer, if this one was not installed.
    pause: u64,
    /// The checkpoint was sent in full and not declined, and has not yet triggered a new cut.
    is_whole: bool,
}

impl Node {
    pub(in crate::node) fn begin_donation(&mut self, peer: ReplicaId) -> Result<(), Fault> {
        // R3: a replica with an incomplete state does not act as donor.
        let has_all = !self.transfers.is_receiving() && !self.handoffs.is_open() && !self.needs_backup();
        if self.transfers.donations.contains_key(&peer) || !has_all {
            return Ok(());
        }
        // The checkpoint predates a received hand-off, whose changes are not in the WAL either.
        if !self.has_saved_all() {
            self.handoffs.save_now(self.now);
            return Ok(());
        }
        let ended = self.transfers.ended.get(&peer).copied().filter(|ended| self.now < ended.at + AGAIN);
        // A peer that asks again without having the last checkpoint could not install it, perhaps for lack of disk
        // space.
        let in_vain = ended.filter(|ended| self.statuses.of(peer).checkpoint < ended.instance);
        if in_vain.is_some_and(|ended| self.now < ended.at + ended.pause) {
            return Ok(());
        }
        // Or the peer found corruption in a file that compaction has replaced, which is not checked here. A new cut has
        // no such files.
        if let Some(ended) = in_vain.filter(|ended| ended.instance == self.engine.last_checkpoint()) {
            if ended.is_whole {
                self.transfers.ended.insert(peer, Ended { is_whole: false, ..ended });
                self.renew_checkpoint();
            }
            if self.checkpoints.is_in_flight() {
                return Ok(());
            }
        }
        let checkpoint = match self.engine.newest_checkpoint_at_once() {
            Ok(Some(checkpoint)) => checkpoint,
            // The peer will repeat its request.
            Ok(None) => return Ok(()),
            Err(fault @ Fault::Corrupt { .. }) => {
                self.cannot_donate(peer, self.engine.last_checkpoint(), &fault);
                return Ok(());
            }
            Err(fault) => return Err(fault),
        };
        // A checkpoint is useless if it predates this configuration, or was restored and has no consensus state.
        if checkpoint.manifest().instance < self.configuration().start() || checkpoint.manifest().ordering.is_empty() {
            return Ok(());
        }
        let manifest = Bytes::from(checkpoint.manifest().encode());
        tracing::info!(%peer, instance = checkpoint.manifest().instance.get(), "sending a checkpoint");
        self.send(peer, Channel::Payload, &PeerMessage::Transfer(Transfer::Begin { manifest }));
        let files = checkpoint.files();
        let is_throttled = ended.is_none() || in_vain.is_some();
        let pause = in_vain.map_or(FIRST_PAUSE, |ended| (2 * ended.pause).min(MAX_PAUSE));
        self.transfers.donations.insert(peer, Donation { checkpoint, files, file: 0, offset: 0, is_throttled, pause });
        Ok(())
    }

    /// Ends a transfer that hit corruption, without stopping: the cluster needs this replica. The peer asks another
    /// replica or retries later. A new cut has a new manifest and none of the files that compaction has replaced.
    fn cannot_donate(&mut self, peer: ReplicaId, instance: Instance, fault: &Fault) {
        tracing::error!(%peer, %fault, "cannot send checkpoint: it is corrupt");
        self.end_donation(peer, instance);
        self.transfers.ended.insert(peer, Ended { at: self.now, instance, pause: MAX_PAUSE, is_whole: false });
        self.renew_checkpoint();
    }

    fn renew_checkpoint(&mut self) {
        if !self.engine.is_disk_full() {
            self.cut_between_markers();
        }
    }

    /// Handles a peer declining the checkpoint at `instance`. A small checkpoint may already have been sent in full.
    pub(super) fn donation_declined(&mut self, peer: ReplicaId, instance: Instance) {
        self.end_donation(peer, instance);
        if let Some(ended) = self.transfers.ended.get_mut(&peer).filter(|ended| ended.instance == instance) {
            ended.is_whole = false;
        }
    }

    /// Stops sending the checkpoint at `instance` to a peer.
    fn end_donation(&mut self, peer: ReplicaId, instance: Instance) {
        let donation = self.transfers.donations.get(&peer).filter(|it| it.checkpoint.manifest().instance == instance);
        let Some((pause, is_whole)) = donation.map(|it| (it.pause, it.file == it.files.len())) else { return };
        self.transfers.ended.insert(peer, Ended { at: self.now, instance, pause, is_whole });
        self.transfers.donations.remove(&peer);
        self.send(peer, Channel::Payload, &PeerMessage::Transfer(Transfer::End { instance }));
    }

    /// Returns the peers that are being sent a checkpoint. The order rotates every tick, because the first peer may use
    /// up the tick's tokens.
    pub fn donations(&self) -> Vec<ReplicaId> {
        let mut peers: Vec<ReplicaId> = self.transfers.donations.keys().copied().collect();
        let first = self.now as usize % peers.len().max(1);
        peers.rotate_left(first);
        peers
    }

    /// Sends about `room` bytes of a peer's checkpoint, which is what its connection can take. Sends less if the
    /// recovery throttle applies (R4).
    ///
    /// # Errors
    /// Returns disk faults.
    pub fn donate(&mut self, peer: ReplicaId, room: usize) -> Result<(), Fault> {
        let mut sent = 0;
        while sent < room {
            let Some(donation) = self.transfers.donations.get_mut(&peer) else { return Ok(()) };
            let instance = donation.checkpoint.manifest().instance;
            let Some((segment, length)) = donation.files.get(donation.file).copied() else {
                self.end_donation(peer, instance);
                return Ok(());
            };
            if donation.is_throttled && !self.recovery_throttle.has_room() {
                return Ok(());
            }
            let len = (length - donation.offset).min(CHUNK as u64) as usize;
            let offset = donation.offset;
            let bytes = match donation.checkpoint.read(segment, offset, len) {
                Ok(bytes) => Bytes::from(bytes),
                Err(fault @ Fault::Corrupt { .. }) => {
                    self.cannot_donate(peer, instance, &fault);
                    self.on_corruption(fault);
                    return Ok(());
                }
                Err(fault) => return Err(fault),
            };
            donation.offset += len as u64;
            if donation.offset >= length {
                (donation.file, donation.offset) = (donation.file + 1, 0);
            }
            sent += len;
            self.recovery_throttle.charge_checkpoint_bytes(len);
            let part = Transfer::Chunk { instance, segment: segment.0, offset, bytes };
            self.send(peer, Channel::Payload, &PeerMessage::Transfer(part));
        }
        Ok(())
    }
}
