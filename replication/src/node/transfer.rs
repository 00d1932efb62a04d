//! Transfers a full checkpoint to a replica for which the peers' logs no longer reach back far enough.
//!
//! ```text
//! receiver: asks --> donor: pins its newest checkpoint
//!         Begin <--- manifest
//!         Part  <--- bytes of segment files, as fast as the connection allows
//!         Declined --> if the receiver lacks disk space or is receiving another checkpoint
//!         End   <---
//!         the receiver verifies the checkpoint in the background, then installs it (rule 3)
//! ```

mod donor;

use super::batches::STATE_REPLACED;
use super::message::{PeerMessage, Transfer};
use super::start::OrderingMetadata;
use super::{Channel, Node, Output};
use crate::paxos::{Delivered, Event, ReplicaId};
use crate::progress::Progress;
use donor::{Donation, Ended, MAX_PAUSE};
use skink_engine::catalog::Catalog;
use skink_engine::engine::{CheckedIncoming, Incoming};
use skink_engine::error::Fault;
use skink_engine::key::SegmentId;
use skink_engine::manifest::Manifest;
use skink_engine::position::Instance;
use std::collections::BTreeMap;
use std::time::Duration;

/// Ticks without progress after which a transfer is abandoned.
const TIMEOUT: u64 = 500;
/// The same timeout while a large message from the donor is in flight: client payloads share the connection.
const LONG_TIMEOUT: u64 = 6000;

/// The progress of the last checkpoint transfer to this replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransferReport {
    /// The sender.
    pub donor: ReplicaId,
    /// Bytes received, and the total.
    pub bytes: (u64, u64),
    /// The download time so far.
    pub download: Duration,
    /// The time taken to verify and install the checkpoint, once that is done.
    pub installation: Option<Duration>,
}

/// A transfer from a peer.
struct Receiving {
    from: ReplicaId,
    incoming: Box<Incoming>,
    manifest: Manifest,
    facts: OrderingMetadata,
    /// The tick at which the last chunk arrived.
    heard: u64,
    /// The last tick at which a large message from the donor was in flight.
    line_was_busy: u64,
}

/// A checkpoint that has arrived.
struct Arrived {
    manifest: Manifest,
    facts: OrderingMetadata,
    /// The verified checkpoint; `None` during verification.
    checked: Option<Box<CheckedIncoming>>,
    /// The checkpoint is incomplete for a reason that was already logged, or is no longer needed.
    is_given_up: bool,
}

/// The checkpoint transfers in progress.
#[derive(Default)]
pub(super) struct Transfers {
    donations: BTreeMap<ReplicaId, Donation>,
    receiving: Option<Receiving>,
    arrived: Option<Arrived>,
    ended: BTreeMap<ReplicaId, Ended>,
    /// Progress and start time of the last incoming transfer.
    report: Option<(TransferReport, Duration)>,
    /// The instance and tick of the last offered checkpoint, if it did not fit on the disk.
    too_large: Option<(Instance, u64)>,
}

impl Transfers {
    /// Returns whether a checkpoint is being received.
    pub(super) fn is_receiving(&self) -> bool {
        self.coming().is_some()
    }

    /// Returns whether a checkpoint is being received, or the remains of the last one are being removed.
    pub(super) fn is_busy(&self) -> bool {
        self.receiving.is_some() || self.arrived.is_some()
    }

    /// Records that a large message from `peer` is in flight.
    pub(super) fn hears(&mut self, peer: ReplicaId, now: u64) {
        if let Some(receiving) = self.receiving.as_mut().filter(|receiving| receiving.from == peer) {
            receiving.line_was_busy = now;
        }
    }

    fn coming(&self) -> Option<&Manifest> {
        let arrived = self.arrived.as_ref().filter(|arrived| !arrived.is_given_up);
        self.receiving.as_ref().map(|it| &it.manifest).or(arrived.map(|it| &it.manifest))
    }

    /// Returns whether the incoming checkpoint covers an instance. Its payload must then not be requested: a peer that
    /// has trimmed it would send another checkpoint.
    pub(super) fn bring(&self, instance: Instance) -> bool {
        self.coming().is_some_and(|manifest| Instance::ZERO < instance && instance <= manifest.instance)
    }
}

/// Logs a received checkpoint that is invalid or does not fit; it will be requested again. Only I/O faults are fatal.
fn not_taken(fault: Fault) -> Result<(), Fault> {
    if matches!(fault, Fault::Io { .. }) {
        return Err(fault);
    }
    tracing::error!(%fault, "cannot accept checkpoint from another replica; requesting it again");
    Ok(())
}

impl Node {
    /// Returns whether some segments are still only in the backup being restored. Until then no state is sent or
    /// received.
    pub(super) fn needs_backup(&self) -> bool {
        self.engine.backup_backed_count() > 0
    }

    /// Ends the transfers with a disconnected peer.
    pub(super) fn transfer_session_ended(&mut self, peer: ReplicaId) {
        self.transfers.donations.remove(&peer);
        if self.transfers.receiving.as_ref().is_some_and(|receiving| receiving.from == peer) {
            self.end_receiving(true);
        }
    }

    pub(super) fn transfer_arrived(&mut self, from: ReplicaId, transfer: Transfer) -> Result<(), Fault> {
        match transfer {
            Transfer::Begin { manifest } => self.begin_receiving(from, &manifest),
            Transfer::Chunk { instance, segment, offset, bytes } => {
                let now = self.now;
                let Some(receiving) = self.receiving_of(from, instance) else { return Ok(()) };
                receiving.heard = now;
                match receiving.incoming.write(SegmentId(segment), offset, &bytes) {
                    Ok(()) => {
                        self.note_chunk(bytes.len());
                        Ok(())
                    }
                    Err(fault) => {
                        self.decline_transfer(from, instance);
                        self.end_receiving(true);
                        not_taken(fault)
                    }
                }
            }
            Transfer::End { instance } => {
                if self.receiving_of(from, instance).is_some() {
                    self.end_receiving(false);
                }
                Ok(())
            }
            Transfer::Declined { instance } => {
                self.donation_declined(from, instance);
                Ok(())
            }
        }
    }

    fn decline_transfer(&mut self, donor: ReplicaId, instance: Instance) {
        self.send(donor, Channel::Control, &PeerMessage::Transfer(Transfer::Declined { instance }));
    }

    /// Ends the download. An abandoned checkpoint also goes to the verifier, which removes it in the background, as
    /// that can take many seconds.
    fn end_receiving(&mut self, is_given_up: bool) {
        if let Some(Receiving { incoming, manifest, facts, .. }) = self.transfers.receiving.take() {
            let is_given_up = is_given_up && incoming.missing().is_some();
            self.transfers.arrived = Some(Arrived { manifest, facts, checked: None, is_given_up });
            self.outputs.push(Output::CheckIncoming(incoming));
        }
    }

    fn note_chunk(&mut self, len: usize) {
        if let Some((report, began)) = &mut self.transfers.report {
            report.bytes.0 += len as u64;
            report.download = self.engine.environment().clock.elapsed().saturating_sub(*began);
        }
    }

    /// Returns the progress of the incoming checkpoint, or of the last one that was installed.
    pub fn transfer(&self) -> Option<TransferReport> {
        let (report, _) = self.transfers.report?;
        (report.installation.is_some() || self.transfers.is_receiving()).then_some(report)
    }

    /// Returns whether this replica needs a checkpoint but lacks the disk space. The donor offers it again after a
    /// pause.
    pub(super) fn lacks_disk_space_for_checkpoint(&self) -> bool {
        self.transfers
            .too_large
            .is_some_and(|(instance, at)| self.executed() < instance && self.now < at + 2 * MAX_PAUSE)
    }

    fn receiving_of(&mut self, from: ReplicaId, instance: Instance) -> Option<&mut Receiving> {
        self.transfers.receiving.as_mut().filter(|it| it.from == from && it.manifest.instance == instance)
    }

    /// Returns whether an offered checkpoint is useful now.
    fn wants_checkpoint(&self, manifest: &Manifest, facts: &OrderingMetadata) -> bool {
        // O4: a silent replica has requested nothing, except with its old disk, and a restart would mistake the
        // checkpoint's promise for its own vote. A replica that still holds its sessions has not asked either, and
        // would never release them.
        let has_asked = !self.protocol.is_silent() && !self.handoffs.is_asking_first();
        let is_news = manifest.instance > self.executed() && facts.configuration.id() >= self.configuration().id();
        has_asked && is_news && !self.transfers.is_busy() && !self.needs_backup()
    }

    fn begin_receiving(&mut self, from: ReplicaId, manifest: &[u8]) -> Result<(), Fault> {
        let decoded = Manifest::decode(manifest).and_then(|manifest| {
            let facts = OrderingMetadata::decode(&manifest.ordering)?;
            Ok((manifest, facts.ok_or("the consensus state is missing")?))
        });
        let (manifest, facts) = match decoded {
            Ok(decoded) => decoded,
            Err(what) => {
                tracing::error!(peer = %from, what, "peer sent an unusable checkpoint");
                return Ok(());
            }
        };
        if !self.wants_checkpoint(&manifest, &facts) {
            self.decline_transfer(from, manifest.instance);
            return Ok(());
        }
        let incoming = self.engine.begin_incoming(manifest.clone());
        self.transfers.too_large = matches!(incoming, Err(Fault::Full { .. })).then_some((manifest.instance, self.now));
        match incoming {
            Ok(incoming) => {
                tracing::info!(peer = %from, instance = manifest.instance.get(), "receiving a checkpoint");
                let bytes = (0, manifest.files().map(|(_, cut)| cut.length).fold(0, u64::saturating_add));
                let report = TransferReport { donor: from, bytes, download: Duration::ZERO, installation: None };
                self.transfers.report = Some((report, self.engine.environment().clock.elapsed()));
                let incoming = Box::new(incoming);
                self.transfers.receiving =
                    Some(Receiving { from, incoming, manifest, facts, heard: self.now, line_was_busy: 0 });
                Ok(())
            }
            Err(fault) => {
                self.decline_transfer(from, manifest.instance);
                not_taken(fault)
            }
        }
    }

    /// Handles the result of verifying a received checkpoint.
    ///
    /// # Errors
    /// Returns disk faults.
    pub fn incoming_checked(&mut self, checked: Result<Box<CheckedIncoming>, Fault>) -> Result<(), Fault> {
        self.needs_poll = true;
        match (checked, &mut self.transfers.arrived) {
            (Ok(checked), Some(arrived)) => {
                arrived.checked = Some(checked);
                Ok(())
            }
            (Ok(_), None) => Ok(()),
            (Err(fault), arrived) => {
                let is_known = arrived.take().is_some_and(|arrived| arrived.is_given_up);
                if is_known && matches!(fault, Fault::Refused(_)) { Ok(()) } else { not_taken(fault) }
            }
        }
    }

    pub(super) fn tick_transfers(&mut self) {
        let Some(receiving) = &self.transfers.receiving else { return };
        let (from, instance) = (receiving.from, receiving.manifest.instance);
        if instance <= self.executed() {
            tracing::info!(%instance, "checkpoint transfer cancelled: no longer needed");
        } else if self.now
            >= (receiving.heard.max(receiving.line_was_busy) + TIMEOUT).min(receiving.heard + LONG_TIMEOUT)
        {
            tracing::warn!("checkpoint transfer timed out; requesting it again");
        } else {
            return;
        }
        self.decline_transfer(from, instance);
        self.end_receiving(true);
    }

    /// Installs the verified checkpoint as soon as nothing prevents it. The WAL must be fully written, because a
    /// restart continues from a durable position in it.
    pub(super) fn install_arrived(&mut self) -> Result<(), Fault> {
        let is_checked = self.transfers.arrived.as_ref().is_some_and(|arrived| arrived.checked.is_some());
        if !is_checked || self.log.has_work() || self.execution.is_within_a_batch() || self.checkpoints.is_in_flight() {
            return Ok(());
        }
        let Some(Arrived { manifest, facts, checked: Some(checked), .. }) = self.transfers.arrived.take() else {
            return Ok(());
        };
        let instance = manifest.instance;
        // A replica that has since been removed no longer knows which part of its WAL a restart would need after this
        // checkpoint.
        if instance <= self.executed() || self.is_removed() {
            self.transfers.arrived = Some(Arrived { manifest, facts, checked: None, is_given_up: true });
            self.outputs.push(Output::RemoveIncoming(checked));
            return Ok(());
        }
        let log_position = self.log.start_of(self.protocol.needed_by(instance));
        self.protocol.handle(Event::Cut { log_position });
        if let Err(fault) = self.engine.install(*checked, log_position, facts.encode()) {
            return not_taken(fault);
        }
        if let Some((report, began)) = &mut self.transfers.report {
            let took = self.engine.environment().clock.elapsed().saturating_sub(*began);
            report.installation = Some(took.saturating_sub(report.download));
            let (bytes, ms) = (report.bytes.1, took.as_millis() as u64);
            tracing::info!(%instance, bytes, ms, "installed checkpoint from another replica");
        }
        self.execution.install(Progress::at(&manifest));
        self.await_indexes(manifest.files().map(|(_, cut)| cut.length).sum());
        self.abandon_handoff();
        self.checkpoints.installed(instance, self.log.end());
        if facts.configuration.id() > self.configuration().id() {
            self.switch_configuration(facts.configuration.clone(), Some(facts.at(instance)));
        }
        self.protocol.learn_incarnations(&facts.incarnations);
        self.protocol.handle(Event::CheckpointInstalled { checkpoint: facts.at(instance) });
        self.log_dropped();
        self.on_state_received(&facts)
    }

    /// Updates local bookkeeping after a state has come from another replica. Requests that it covers, and proposals
    /// from earlier runs, are either in that state or will never be executed.
    pub(super) fn on_state_received(&mut self, facts: &OrderingMetadata) -> Result<(), Fault> {
        self.check_ids()?;
        self.divergence.adopt(facts.history.clone());
        let ids = &self.execution.progress.ids;
        self.checkpoints.want_again(|id| ids.is_over(id));
        let covered = self.batches.executed_elsewhere(|id| ids.is_over(id));
        self.outputs.extend(covered.into_iter().map(|reply| reply.uncertain(STATE_REPLACED)));
        let is_known = facts.incarnations.iter().any(|(replica, incarnation)| {
            *replica == self.own && Some(*incarnation) == self.protocol.incarnation(self.own)
        });
        if is_known { self.increment_incarnation() } else { Ok(()) }
    }

    /// Assigns this replica a fresh incarnation for its batch ids. Call once everything that it proposed in earlier
    /// runs is either in the state or will never be.
    pub(super) fn increment_incarnation(&mut self) -> Result<(), Fault> {
        if !self.is_increment_deferred
            && let Some(full) = self.try_increment_incarnation()?
        {
            tracing::warn!(%full, "this replica cannot accept requests until disk space is freed");
            self.is_increment_deferred = true;
        }
        Ok(())
    }

    /// Retries persisting the incarnation, in case disk space has been freed. Called every tick.
    pub(super) fn retry_increment_incarnation(&mut self) -> Result<(), Fault> {
        self.is_increment_deferred = self.is_increment_deferred && self.try_increment_incarnation()?.is_some();
        Ok(())
    }

    /// Tries to persist a fresh incarnation. Returns the disk-full fault if that prevented it.
    fn try_increment_incarnation(&mut self) -> Result<Option<Fault>, Fault> {
        if self.batches.incarnation().is_some() || self.protocol.is_silent() {
            return Ok(None);
        }
        // The last runs on the old disk may have no batch in the state, and their first batches may still be in flight.
        // The new disk's incarnation is a timestamp, and so exceeds every earlier count.
        let delivered = self.execution.delivered.iter().filter_map(Delivered::batch).map(|id| id.incarnation);
        let used = delivered.chain([self.execution.progress.ids.last_incarnation(), self.incarnation]).max();
        let catalog = Catalog::open(self.engine.environment(), &self.engine.directory().catalog());
        match catalog.and_then(|catalog| catalog.next_incarnation(used.unwrap_or_default())) {
            Err(fault) if fault.is_transient() => return Ok(Some(fault)),
            counted => self.batches.set_incarnation(counted?),
        }
        tracing::info!("this replica is accepting requests again");
        Ok(None)
    }
}
