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

use super::message::{PeerMessage, Transfer};
use super::start::OrderingFacts;
use super::{Channel, Node, Output};
use crate::batch::Refusal;
use crate::paxos::{Delivered, Event, ReplicaId};
use crate::progress::Progress;
use bytes::Bytes;
use skink_engine::catalog::Catalog;
use skink_engine::engine::{CheckedIncoming, Incoming, PinnedCheckpoint};
use skink_engine::error::Fault;
use skink_engine::key::SegmentId;
use skink_engine::manifest::Manifest;
use skink_engine::position::Instance;
use std::collections::BTreeMap;
use std::time::Duration;

/// Bytes of a file in one message.
const PART: usize = 256 << 10;
/// Ticks without anything new after which a transfer is given up.
const PATIENCE: u64 = 500;

/// Ticks after a transfer within which the next one to the same peer is not throttled: the log did not last as long as the first took.
const AGAIN: u64 = 6000;
/// Ticks before another one goes to a peer that did not take the last, at first and at most.
const FIRST_PAUSE: u64 = 10;
const MAX_PAUSE: u64 = 500;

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

/// A transfer to a peer.
struct Donation {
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
struct Ended {
    at: u64,
    instance: Instance,
    /// Ticks after which another one may be sent, if this one was in vain.
    pause: u64,
}

/// A transfer from a peer.
struct Receiving {
    from: ReplicaId,
    incoming: Box<Incoming>,
    manifest: Manifest,
    facts: OrderingFacts,
    /// Tick of the last part.
    heard: u64,
}

/// A checkpoint that has arrived.
struct Arrived {
    manifest: Manifest,
    facts: OrderingFacts,
    /// What was checked; `None` while it is.
    checked: Option<Box<CheckedIncoming>>,
    /// Only a part has come, and it was said why.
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

    // ---- donor ----

    pub(super) fn begin_donation(&mut self, peer: ReplicaId) -> Result<(), Fault> {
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
        let checkpoint = match self.engine.newest_checkpoint_at_once() {
            Ok(Some(checkpoint)) => checkpoint,
            // The question comes again.
            Ok(None) => return Ok(()),
            Err(fault @ Fault::Corrupt { .. }) => {
                self.cannot_donate(peer, self.engine.last_checkpoint(), &fault);
                // The state is sound, and a new cut has a new manifest.
                self.cut_if_possible();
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

    /// Damage is no reason to stop now, as the others need this replica: the peer asks another one, or later.
    fn cannot_donate(&mut self, peer: ReplicaId, instance: Instance, fault: &Fault) {
        tracing::error!(%peer, %fault, "a checkpoint can't be sent to a replica: it is damaged");
        self.end_donation(peer, instance);
        self.transfers.ended.insert(peer, Ended { at: self.now, instance, pause: MAX_PAUSE });
    }

    /// A peer gets no more of the checkpoint at an instance.
    fn end_donation(&mut self, peer: ReplicaId, instance: Instance) {
        let donation = self.transfers.donations.get(&peer).filter(|it| it.checkpoint.manifest().instance == instance);
        let Some(pause) = donation.map(|donation| donation.pause) else { return };
        self.transfers.ended.insert(peer, Ended { at: self.now, instance, pause });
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

    // ---- receiver ----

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
                self.end_donation(from, instance);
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
                self.transfers.receiving = Some(Receiving { from, incoming, manifest, facts, heard: self.now });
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
        if let Some(late) = self.transfers.receiving.as_ref().filter(|it| self.now >= it.heard + PATIENCE) {
            tracing::warn!("a checkpoint stopped coming; it is asked for again");
            self.decline_transfer(late.from, late.manifest.instance);
            self.end_receiving(true);
        }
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
        let ids = &self.execution.progress.ids;
        self.checkpoints.want_again(|id| ids.is_over(id));
        let why = "the command was executed, and its reply is lost, as the replica got the state from another one";
        for reply in self.batches.executed_elsewhere(|id| ids.is_over(id)) {
            self.outputs.push(Output::Answer(reply, Err(Refusal::Late(why.into()))));
        }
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
