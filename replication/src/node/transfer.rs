//! Whole checkpoints from one replica to another, where the log no longer reaches back so far.
//!
//! ```text
//! behind: asks ----> donor: pins its newest checkpoint
//!         Begin <--- manifest
//!         Part  <--- bytes of segment files, as the connection takes them
//!         Declined --> where it has no room, or gets another one
//!         End   <---
//!         checks all of it in the background, then it takes the place of the state (rule 3)
//! ```

mod donor;

use super::batches::STATE_REPLACED;
use super::message::{PeerMessage, Transfer};
use super::start::OrderingFacts;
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

/// Ticks without anything new after which a transfer is given up.
const PATIENCE: u64 = 500;
/// The same while something long comes from the donor: its clients' payloads go by the same connection.
const LONG_PATIENCE: u64 = 6000;

/// How far the last checkpoint from another replica has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransferReport {
    /// Who sends it.
    pub donor: ReplicaId,
    /// Bytes that are here, and all of them.
    pub bytes: (u64, u64),
    /// How long those took.
    pub download: Duration,
    /// How long it took to check it and to put it in place, once that is done.
    pub installation: Option<Duration>,
}

/// A transfer from a peer.
struct Receiving {
    from: ReplicaId,
    incoming: Box<Incoming>,
    manifest: Manifest,
    facts: OrderingFacts,
    /// Tick of the last part.
    heard: u64,
    /// The last one in which something long was on its way from there.
    line_was_busy: u64,
}

/// A checkpoint that has arrived.
struct Arrived {
    manifest: Manifest,
    facts: OrderingFacts,
    /// What was checked; `None` while it is.
    checked: Option<Box<CheckedIncoming>>,
    /// Only a part has come, and it was said why; or it is not needed any more.
    is_given_up: bool,
}

/// Transfers under way.
#[derive(Default)]
pub(super) struct Transfers {
    donations: BTreeMap<ReplicaId, Donation>,
    receiving: Option<Receiving>,
    arrived: Option<Arrived>,
    ended: BTreeMap<ReplicaId, Ended>,
    /// Of the last one that came here, and when it began.
    report: Option<(TransferReport, Duration)>,
    /// The instance of the last one that was offered, and the tick, if there was no room for it.
    too_large: Option<(Instance, u64)>,
}

impl Transfers {
    /// Whether a checkpoint is on its way here.
    pub(super) fn is_receiving(&self) -> bool {
        self.coming().is_some()
    }

    /// Whether one is, or what came of the last one is still being removed.
    pub(super) fn is_busy(&self) -> bool {
        self.receiving.is_some() || self.arrived.is_some()
    }

    /// Something long is on its way from a peer.
    pub(super) fn hears(&mut self, peer: ReplicaId, now: u64) {
        if let Some(receiving) = self.receiving.as_mut().filter(|receiving| receiving.from == peer) {
            receiving.line_was_busy = now;
        }
    }

    fn coming(&self) -> Option<&Manifest> {
        let arrived = self.arrived.as_ref().filter(|arrived| !arrived.is_given_up);
        self.receiving.as_ref().map(|it| &it.manifest).or(arrived.map(|it| &it.manifest))
    }

    /// Whether that one has what an instance did. Whoever is asked for its payload, and has it no more, would send another one.
    pub(super) fn bring(&self, instance: Instance) -> bool {
        self.coming().is_some_and(|manifest| Instance::ZERO < instance && instance <= manifest.instance)
    }
}

/// A checkpoint from elsewhere that is wrong, or has no room, is no reason to stop: it is asked for again.
fn not_taken(fault: Fault) -> Result<(), Fault> {
    if matches!(fault, Fault::Io { .. }) {
        return Err(fault);
    }
    tracing::error!(%fault, "a checkpoint from another replica can't be taken; it is asked for again");
    Ok(())
}

impl Node {
    /// Whether segments are still in the backup that this replica is restored from: no state is given or taken so long.
    pub(super) fn needs_backup(&self) -> bool {
        self.engine.lent_count() > 0
    }

    /// What was under way with a peer is over.
    pub(super) fn transfer_session_ended(&mut self, peer: ReplicaId) {
        self.transfers.donations.remove(&peer);
        if self.transfers.receiving.as_ref().is_some_and(|receiving| receiving.from == peer) {
            self.end_receiving(true);
        }
    }

    pub(super) fn transfer_arrived(&mut self, from: ReplicaId, transfer: Transfer) -> Result<(), Fault> {
        match transfer {
            Transfer::Begin { manifest } => self.begin_receiving(from, &manifest),
            Transfer::Part { instance, segment, offset, bytes } => {
                let now = self.now;
                let Some(receiving) = self.receiving_of(from, instance) else { return Ok(()) };
                receiving.heard = now;
                match receiving.incoming.write(SegmentId(segment), offset, &bytes) {
                    Ok(()) => {
                        self.note_part(bytes.len());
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

    /// No more comes. Also what is given up goes to be checked, and is removed there: that can take many seconds.
    fn end_receiving(&mut self, is_given_up: bool) {
        if let Some(Receiving { incoming, manifest, facts, .. }) = self.transfers.receiving.take() {
            let is_given_up = is_given_up && incoming.missing().is_some();
            self.transfers.arrived = Some(Arrived { manifest, facts, checked: None, is_given_up });
            self.outputs.push(Output::CheckIncoming(incoming));
        }
    }

    fn note_part(&mut self, len: usize) {
        if let Some((report, began)) = &mut self.transfers.report {
            report.bytes.0 += len as u64;
            report.download = self.engine.environment().clock.elapsed().saturating_sub(*began);
        }
    }

    /// The checkpoint that is on its way here, or the last one that was installed.
    pub fn transfer(&self) -> Option<TransferReport> {
        let (report, _) = self.transfers.report?;
        (report.installation.is_some() || self.transfers.is_receiving()).then_some(report)
    }

    /// Whether it needs a checkpoint, and has no room for it. That is offered again after a pause.
    pub(super) fn lacks_room_for_checkpoint(&self) -> bool {
        self.transfers
            .too_large
            .is_some_and(|(instance, at)| self.executed() < instance && self.now < at + 2 * MAX_PAUSE)
    }

    fn receiving_of(&mut self, from: ReplicaId, instance: Instance) -> Option<&mut Receiving> {
        self.transfers.receiving.as_mut().filter(|it| it.from == from && it.manifest.instance == instance)
    }

    /// Whether a checkpoint is of use here, now.
    fn wants_checkpoint(&self, manifest: &Manifest, facts: &OrderingFacts) -> bool {
        // O4: who is silent has asked for nothing, unless with its old disk. A start would take the checkpoint's promise for a vote.
        // Nor has who still holds its sessions back, which would stay so.
        let has_asked = !self.protocol.is_silent() && !self.handoffs.is_asking_first();
        let is_news = manifest.instance > self.executed() && facts.configuration.id() >= self.configuration().id();
        has_asked && is_news && !self.transfers.is_busy() && !self.needs_backup()
    }

    fn begin_receiving(&mut self, from: ReplicaId, manifest: &[u8]) -> Result<(), Fault> {
        let decoded = Manifest::decode(manifest).and_then(|manifest| {
            let facts = OrderingFacts::decode(&manifest.ordering)?;
            Ok((manifest, facts.ok_or("it has nothing of the order")?))
        });
        let (manifest, facts) = match decoded {
            Ok(decoded) => decoded,
            Err(what) => {
                tracing::error!(peer = %from, what, "a replica sends a checkpoint that can't be used");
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
                tracing::info!(peer = %from, instance = manifest.instance.get(), "getting a checkpoint");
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

    /// What arrived was checked.
    ///
    /// # Errors
    /// Faults of the disk.
    pub fn incoming_checked(&mut self, checked: Result<Box<CheckedIncoming>, Fault>) -> Result<(), Fault> {
        self.is_stirred = true;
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
            tracing::info!(%instance, "the checkpoint that is on its way is not needed any more");
        } else if self.now
            >= (receiving.heard.max(receiving.line_was_busy) + PATIENCE).min(receiving.heard + LONG_PATIENCE)
        {
            tracing::warn!("a checkpoint stopped coming; it is asked for again");
        } else {
            return;
        }
        self.decline_transfer(from, instance);
        self.end_receiving(true);
    }

    /// Puts what has arrived in the place of the state, as soon as nothing is in the way: a start will go on in the log
    /// where it is durable.
    pub(super) fn install_arrived(&mut self) -> Result<(), Fault> {
        let is_checked = self.transfers.arrived.as_ref().is_some_and(|arrived| arrived.checked.is_some());
        if !is_checked || self.log.has_work() || self.execution.is_within_a_batch() || self.checkpoints.is_under_way() {
            return Ok(());
        }
        let Some(Arrived { manifest, facts, checked: Some(checked), .. }) = self.transfers.arrived.take() else {
            return Ok(());
        };
        let instance = manifest.instance;
        // Who has learned meanwhile that it was removed knows no more what of its log a start would need behind that checkpoint.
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
            tracing::info!(%instance, bytes, ms, "a checkpoint of another replica took the place of the state");
        }
        self.execution.install(Progress::at(&manifest));
        self.await_indexes(manifest.files().map(|(_, cut)| cut.length).sum());
        self.abandon_handoff();
        self.checkpoints.installed(instance, self.log.end());
        if facts.configuration.id() > self.configuration().id() {
            self.go_over(facts.configuration.clone(), Some(facts.at(instance)));
        }
        self.protocol.learn_incarnations(&facts.incarnations);
        self.protocol.handle(Event::CheckpointInstalled { checkpoint: facts.at(instance) });
        self.log_dropped();
        self.state_came(&facts)
    }

    /// A state came from elsewhere: what was asked for here in the meantime, and what this replica proposed in earlier lives,
    /// is in it or never will be.
    pub(super) fn state_came(&mut self, facts: &OrderingFacts) -> Result<(), Fault> {
        self.check_ids()?;
        self.divergence.adopt(facts.history.clone());
        let ids = &self.execution.progress.ids;
        self.checkpoints.want_again(|id| ids.is_over(id));
        let covered = self.batches.executed_elsewhere(|id| ids.is_over(id));
        self.outputs.extend(covered.into_iter().map(|reply| reply.uncertain(STATE_REPLACED)));
        let is_known = facts.incarnations.iter().any(|(replica, incarnation)| {
            *replica == self.own && Some(*incarnation) == self.protocol.incarnation(self.own)
        });
        if is_known { self.count_start() } else { Ok(()) }
    }

    /// Everything that this replica proposed in lives before is in the state, or never will be: its batches can have ids
    /// that are not taken.
    pub(super) fn count_start(&mut self) -> Result<(), Fault> {
        if !self.is_count_put_off
            && let Some(full) = self.try_to_count_start()?
        {
            tracing::warn!(%full, "this replica takes no requests before there is room");
            self.is_count_put_off = true;
        }
        Ok(())
    }

    /// A tick: the disk may have room for that now.
    pub(super) fn count_start_again(&mut self) -> Result<(), Fault> {
        self.is_count_put_off = self.is_count_put_off && self.try_to_count_start()?.is_some();
        Ok(())
    }

    /// Answers with the fault of a full disk, where that was in the way.
    fn try_to_count_start(&mut self) -> Result<Option<Fault>, Fault> {
        if self.batches.incarnation().is_some() || self.protocol.is_silent() {
            return Ok(None);
        }
        // The last processes on the old disk may have no batch in the state, and their first ones may still be on their way. The new disk's
        // number is a time, and above all that was ever counted.
        let delivered = self.execution.delivered.iter().filter_map(Delivered::batch).map(|id| id.incarnation);
        let used = delivered.chain([self.execution.progress.ids.last_incarnation(), self.incarnation]).max();
        let catalog = Catalog::open(self.engine.environment(), &self.engine.directory().catalog());
        match catalog.and_then(|catalog| catalog.next_incarnation(used.unwrap_or_default())) {
            Err(fault) if fault.is_transient() => return Ok(Some(fault)),
            counted => self.batches.set_incarnation(counted?),
        }
        tracing::info!("this replica takes requests again");
        Ok(None)
    }
}
