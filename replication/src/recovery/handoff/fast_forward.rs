//! Fast-forward: a recovering replica advances its Paxos log to the donor's cut. It skips the missed headers, because
//! the hand-off delivers their effects.
//!
//! ```text
//! session opens, still hidden from Paxos: Ask --> the donor pins a cut at F, sends its consensus and execution state
//!   that is made durable, and the Paxos log continues after F as if a checkpoint at F had been installed (rule 3)
//!   the hidden sessions are passed to Paxos, which receives only the entries after F
//! ```
//!
//! The time to the first answer is therefore the same after a second of downtime as after a day, and the peers' logs
//! need not reach back. The local log up to F no longer counts, although the state at F has not arrived yet; until it
//! has, a restart resumes the hand-off from any donor, and fast-forwards again. So that decided data survives the
//! permanent loss of the donor, a fast-forward is allowed only if a quorum of the other members has all of it.
//!
//! Without that quorum, a replica whose peers have trimmed the headers needs a full checkpoint. If none fits on its
//! disk, it takes the steps in the opposite order: it receives the whole hand-off, makes it durable as its own
//! checkpoint at F, and only then continues the log after F.

use super::has_headers_up_to;
use crate::cluster::metadata::fast_forward::FastForward;
use crate::core::Core;
use crate::core::checkpoint::Checkpoints;
use crate::core::context::Context;
use crate::core::peers::message::handoff::Handoff;
use crate::paxos::{Candidacy, Event, ReplicaId};
use crate::recovery::Recovery;
use crate::recovery::checkpoint_transfer::Offer;
use skink_engine::command::Settings;
use skink_engine::error::Fault;
use skink_engine::position::Instance;

/// Ticks between two attempts to write a hand-off as a checkpoint, which may fail on a full disk.
const SAVE_RETRY_TICKS: u64 = 20;

/// A donor's offer of a fast-forward, which is performed once the WAL is all durable.
pub(in crate::recovery) struct PendingFastForward {
    pub(super) donor: ReplicaId,
    /// The consensus and execution state at the cut, which the fast-forward stores in the catalog.
    pub(super) record: FastForward,
    /// The settings at the cut. They are not stored, because a resumed hand-off gets them from its next donor.
    pub(super) settings: Settings,
    /// A lower bound on the local log end that the donor has checked.
    pub(super) checked_log_end: Instance,
}
impl Recovery {
    /// Returns whether a donor has pinned a cut to which the Paxos log is about to fast-forward.
    pub(crate) fn is_about_to_fast_forward(&self) -> bool {
        self.pending_fast_forward.is_some()
    }

    /// Returns whether entries will survive the pending fast-forward. Their payloads may precede the WAL's tail.
    pub(crate) fn fast_forward_keeps_entries(&self, core: &Core) -> bool {
        self.pending_fast_forward.as_ref().is_some_and(|pending| pending.record.instance < core.paxos().accepted())
    }

    /// Releases the cut of a pending fast-forward.
    pub(super) fn abandon_fast_forward(&mut self, cx: &mut Context) {
        if let Some(PendingFastForward { donor, record, .. }) = self.pending_fast_forward.take() {
            cx.send(donor, Handoff::Done { instance: record.instance });
        }
    }

    /// Performs the pending fast-forward, as soon as nothing prevents it. If Paxos was paused, it resumes with this
    /// `candidacy`.
    pub(crate) fn fast_forward(
        &mut self,
        core: &mut Core,
        checkpoints: &mut Checkpoints,
        candidacy: Candidacy,
    ) -> Result<(), Fault> {
        let is_possible =
            core.ordering.wal.is_durable() && core.execution.may_leave_order() && !checkpoints.is_in_flight();
        let Some(PendingFastForward { donor, record, settings, checked_log_end }) =
            self.pending_fast_forward.take_if(|_| is_possible)
        else {
            return Ok(());
        };
        let (base, instance) = (core.executed(), record.instance);
        // `ahead` is the last instance that has run out of order, or the cut of a hand-off in progress if later.
        // The cut must include everything executed out of order, because the WAL has no record of that afterwards.
        let ahead = core.execution.last_out_of_order().max(core.execution.snapshot_index().unwrap_or(base));
        // The donor's quorum check covered only the log as of the request. Entries accepted since may be on too few
        // replicas.
        let is_recent = instance > base && instance >= ahead && core.paxos().accepted() <= checked_log_end;
        let metadata = match record.metadata() {
            Ok(metadata) if is_recent && metadata.configuration.id() == core.configuration().id() => {
                // The record precedes the corresponding WAL frame, and a restart that finds only the record treats the
                // fast-forward as made.
                core.ordering.store_fast_forward(core.cx.catalog()?, &record).map(|()| metadata)
            }
            Ok(_) => Err(Fault::InvalidPeerData("it is stale or belongs to another configuration".into())),
            Err(error) => Err(Fault::InvalidPeerData(error.to_string())),
        };
        let metadata = match metadata {
            Err(fault @ (Fault::InvalidPeerData(_) | Fault::Full { .. })) => {
                self.decline(core, donor, instance, &fault.to_string());
                return Ok(());
            }
            result => result?,
        };
        tracing::info!(%donor, %instance, %base, "hand-off started; skipping the missed log entries");
        // Paxos continues after the cut. It is still paused if the start has read only the tail of the WAL.
        if core.ordering.has_unread_wal() {
            core.ordering.resume(&mut core.cx, candidacy);
        }
        core.ordering.paxos.handle(Event::CheckpointInstalled { checkpoint: metadata.at(instance) });
        core.ordering.paxos.learn_incarnations(&metadata.incarnations);
        // Execution continues after the cut too. Requests and checkpoint markers that it covers never execute here.
        self.replace_state(&mut core.execution, record.progress());
        core.cx.engine.store().set_settings(settings);
        self.fast_forwarded = instance;
        self.search.gap_closed();
        checkpoints.requeue_skipped(&core.execution.progress().ids);
        core.on_state_received(&metadata)?;
        // Fetch the keys that have changed after `base`, and release the sessions and proposals that have waited.
        self.begin_handoff(&mut core.cx, &mut core.execution, checkpoints, Some(donor), base, instance);
        self.release_held(core);
        Ok(())
    }

    /// Writes a complete hand-off as a checkpoint, if neither the headers up to its cut nor a peer's checkpoint can be
    /// received. The caller must continue the log after it. This blocks the consensus thread, but a replica that lacks
    /// those headers cannot vote anyway.
    pub(in crate::recovery) fn save_handoff_as_checkpoint(&mut self, core: &mut Core) -> Result<Option<Offer>, Fault> {
        let whole = self.phase.handoff().filter(|handoff| handoff.is_whole());
        let Some(record) = whole.and_then(|handoff| handoff.record()) else { return Ok(None) };
        let instance = record.instance;
        let is_only_way = self.download.lacks_disk_space(core) && !has_headers_up_to(core, instance);
        let is_possible = core.execution.last_out_of_order() <= instance
            && !self.download.is_busy()
            && !self.is_refilling(&core.cx)
            && !core.paxos().is_silent()
            && !core.ordering.is_removed();
        if !is_only_way || !is_possible || !core.cx.now.is_multiple_of(SAVE_RETRY_TICKS) {
            return Ok(None);
        }
        let own_configuration = core.configuration().id();
        let Some(metadata) = record.metadata().ok().filter(|it| it.configuration.id() == own_configuration) else {
            return Ok(None);
        };
        let (log_position, engine) = (core.ordering.cut(instance), &core.cx.engine);
        let (proxies, ordering) = (record.proxies.clone(), metadata.encode());
        let cut = engine.checkpoints().cut(instance, record.time_ms, log_position, proxies, ordering)?;
        match engine.checkpoint(&cut, false) {
            Err(fault) if fault.is_transient() => {
                engine.checkpoints().abandon(&cut);
                return Ok(None);
            }
            result => result?,
        };
        tracing::info!(%instance, "hand-off saved as a checkpoint; skipping the missed log entries");
        engine.store().note_state_replaced(instance);
        let manifest = engine.checkpoints().newest_checkpoint()?.manifest().clone();
        Ok(Some(Offer { manifest, metadata }))
    }
}
