//! Starts a node from its data directory: the newest checkpoint and the Paxos state in the WAL after it.

use super::checkpoints::Checkpoints;
use super::clocks::Clocks;
use super::deferred_scan::DeferredScan;
use super::digests::StateDigests;
use super::divergence::{DivergenceDetector, LogHistory, check_not_diverged};
use super::execution::Execution;
use super::fetch_requests::OldPayloadRequests;
use super::handoff::{FastForward, Handoffs};
use super::health::Health;
use super::latency::OrderLatency;
use super::members::Members;
use super::payloads::Payloads;
use super::peer_alarms::PeerAlarms;
use super::proposal_queue::ProposalQueue;
use super::reads::WaitingReads;
use super::recovery_throttle::RecoveryThrottle;
use super::status::PeerStatuses;
use super::takeover::Takeover;
use super::transfer::Transfers;
use super::wal::NodeLog;
use super::{Node, NodeOptions, OwnBatches, rollback_detection};
use crate::batch::BatchEncoder;
use crate::encoding::extend;
use crate::paxos::{
    Ballot, CheckpointMetadata, Configuration, CycleNumber, DurableState, Event, OrderingFrame, Protocol, Recovery,
    ReplicaId, Start,
};
use crate::progress::Progress;
use serde::{Deserialize, Serialize};
use skink_engine::catalog::Catalog;
use skink_engine::engine::{Engine, Opened};
use skink_engine::error::Fault;
use skink_engine::manifest::Manifest;
use skink_engine::position::{Instance, LogPosition};
use skink_engine::wal::{self, FrameKind, LogFiles, LogScan};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Which replica a data directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Membership {
    /// The replica.
    pub own: ReplicaId,
    /// Identifies the data directory. A replica's later disk has a higher incarnation.
    pub incarnation: u64,
    /// Whether the directory dates from the creation of the cluster. Any other is treated as replacing a lost disk
    /// (O4).
    pub is_founder: bool,
    /// The initial membership: that at cluster creation, or when this replica joined.
    pub configuration: Configuration,
}

/// The consensus state stored in a checkpoint's manifest. Encoded as a version byte (3) followed by postcard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderingMetadata {
    /// The members at the cut.
    pub configuration: Configuration,
    /// The durable promise of the replica that took the cut (rule 3).
    pub promise: Ballot,
    /// The incarnations of the members' disks (rule 14).
    pub incarnations: Vec<(ReplicaId, u64)>,
    /// What is needed to compare logs after the entries before the cut are gone.
    pub history: LogHistory,
}

const VERSION: u8 = 3;

fn decode<T: for<'d> Deserialize<'d>>(body: &[u8]) -> Result<T, String> {
    match postcard::take_from_bytes(body) {
        Ok((facts, [])) => Ok(facts),
        Ok((_, rest)) => Err(format!("{} trailing bytes after the consensus state", rest.len())),
        Err(error) => Err(format!("cannot decode the consensus state: {error}")),
    }
}

impl OrderingMetadata {
    /// Encodes the consensus state.
    pub fn encode(&self) -> Vec<u8> {
        extend(vec![VERSION], self)
    }

    /// Decodes the consensus state. Returns `None` for empty input, as in the manifest of a new cluster.
    ///
    /// # Errors
    /// Returns a description if the input is malformed or has an unsupported version.
    pub fn decode(bytes: &[u8]) -> Result<Option<OrderingMetadata>, String> {
        match bytes.split_first() {
            None => Ok(None),
            Some((&VERSION, body)) => decode(body).map(Some),
            Some((version, _)) => Err(format!(
                "the checkpoint was written by another build of Skink: its consensus state has format version {version}, \
                 and this build reads only version {VERSION}"
            )),
        }
    }

    pub(super) fn at(&self, instance: Instance) -> CheckpointMetadata {
        CheckpointMetadata { instance, promise: self.promise }
    }
}

/// Everything needed to rebuild the Paxos state at startup, apart from the WAL's frames.
pub(super) struct Origin {
    own: ReplicaId,
    start: Start,
    configuration: Configuration,
    checkpoint: CheckpointMetadata,
    incarnations: Vec<(ReplicaId, u64)>,
    /// The WAL position from which recovery continues after the checkpoint.
    log_position: LogPosition,
    options: NodeOptions,
}

impl Origin {
    /// Recovers the Paxos state since the checkpoint and the last cycle number, reading whatever `scan` lacks.
    pub(super) fn recover(&self, files: &LogFiles, scan: &mut LogScan) -> Result<(DurableState, CycleNumber), Fault> {
        scan.extend_back(files, self.log_position)?;
        let (recovery, last) = self.replay(files, scan)?;
        let state = recovery.finish(Some(self.checkpoint), files.start()?);
        Ok((state.map_err(|error| wal::damaged(files, self.log_position, error.to_string()))?, last))
    }

    /// Like `recover`, from the tail alone, as if a checkpoint preceded it. Returns `None` if the tail is the whole WAL
    /// or the rest is needed anyway.
    fn recover_tail(&self, files: &LogFiles, tail: &LogScan) -> Option<(DurableState, CycleNumber)> {
        let has_others = self.configuration.members().len() > 1 && self.configuration.has_member(self.own);
        let has_start = self.checkpoint.instance >= self.configuration.start();
        if tail.start == self.log_position || !has_others || !has_start || !self.options.recovery.uses_handoff() {
            return None;
        }
        let (recovery, last) = self.replay(files, tail).ok()?;
        let instance = recovery.decided_start().filter(|start| *start > self.checkpoint.instance)?;
        Some((recovery.finish(Some(CheckpointMetadata { instance, ..self.checkpoint }), tail.start).ok()?, last))
    }

    fn replay(&self, files: &LogFiles, scan: &LogScan) -> Result<(Recovery, CycleNumber), Fault> {
        let mut recovery =
            Recovery::new(self.configuration.clone(), self.checkpoint.instance, self.options.order.rules);
        let mut last = CycleNumber::default();
        for frame in scan.frames.iter().filter(|frame| frame.kind == FrameKind::Ordering) {
            let damaged = |what: String| wal::damaged(files, frame.position, what);
            let ordering = OrderingFrame::decode(&frame.body).map_err(|error| damaged(error.to_string()))?;
            last = recovery.replay(ordering).map_err(|error| damaged(error.to_string()))?;
        }
        Ok((recovery, last))
    }

    pub(super) fn protocol(&self, state: DurableState) -> Protocol {
        let mut protocol = Protocol::start(self.own, self.start, state, self.options.order);
        protocol.learn_incarnations(&self.incarnations);
        // A frame may refer to a payload in the preceding write.
        protocol.handle(Event::Cut { log_position: self.log_position });
        protocol
    }
}

impl Node {
    /// Starts a node. Nothing is executed or sent before the first cycle.
    ///
    /// # Errors
    /// Fails on disk faults, or if the WAL is corrupt or does not cover everything after the checkpoint (R2).
    pub fn start(
        engine: Arc<Engine>,
        opened: Opened,
        membership: &Membership,
        options: NodeOptions,
    ) -> Result<Node, Fault> {
        let Opened { manifest, log: mut scan, writer } = opened;
        let mut installation = None;
        if options.recovery.installs_first() {
            let began = engine.environment().clock.elapsed();
            engine.install_all()?;
            let ms = installation.insert(engine.environment().clock.elapsed() - began).as_millis() as u64;
            tracing::info!(segments = engine.segment_count(), ms, "all segments installed");
        }
        let refused = |what: String| Fault::corrupt(&Manifest::path(&manifest_folder(&engine, &manifest)), 0, what);
        let catalog = Catalog::open(engine.environment(), &engine.directory().catalog())?;
        rollback_detection::check(&catalog, membership.own)?;
        check_not_diverged(&catalog)?;
        let fast_forward = FastForward::load(&catalog, manifest.instance).map_err(refused)?;
        let ordering = fast_forward.as_ref().map_or(&manifest.ordering, |fast_forward| &fast_forward.ordering);
        let facts = OrderingMetadata::decode(ordering).map_err(Fault::Refused)?;
        let progress = fast_forward.as_ref().map_or_else(|| Progress::at(&manifest), FastForward::progress);
        let (own, incarnation) = (membership.own, membership.incarnation);
        let known = facts.iter().flat_map(|facts| &facts.incarnations).find(|(replica, _)| *replica == own);
        let is_gone = known.is_some_and(|(_, known)| *known > incarnation);
        if is_gone && facts.as_ref().is_some_and(|facts| facts.configuration.has_member(own)) {
            return Err(Fault::Refused(format!(
                "this data directory predates the removal of replica {own} from the cluster: start it with an empty one"
            )));
        }
        // As a non-voter it may have joined a later configuration than that of its checkpoint.
        let current = facts.as_ref().filter(|facts| facts.configuration.id() >= membership.configuration.id());
        let configuration = current.map_or(&membership.configuration, |facts| &facts.configuration).clone();
        // A disk whose state includes its own barrier has lost nothing since then.
        let is_known = membership.is_founder || known == Some(&(own, incarnation));
        let origin = Origin {
            own,
            start: if is_known { Start::Known { incarnation } } else { Start::Lost { incarnation } },
            configuration,
            checkpoint: CheckpointMetadata {
                instance: progress.instance,
                promise: current.map_or(Ballot::NONE, |it| it.promise),
            },
            incarnations: facts.as_ref().map(|facts| facts.incarnations.clone()).unwrap_or_default(),
            log_position: manifest.log_position,
            options: options.clone(),
        };
        // A state restored from a backup needs a cut first. Without a stored incarnation, the WAL must supply the used
        // ones.
        let is_of_backup = facts.is_none() && progress.instance > Instance::ZERO;
        let may_fast_forward =
            is_known && fast_forward.is_none() && !is_of_backup && catalog.last_incarnation()?.is_some();
        // With no space to store the incarnation, take the normal path, which fails with a helpful error.
        let may_fast_forward = may_fast_forward && !engine.is_disk_full();
        let of_tail = may_fast_forward.then(|| origin.recover_tail(engine.log_files(), &scan)).flatten();
        let is_unread = of_tail.is_some();
        let (state, last) = of_tail.map_or_else(|| origin.recover(engine.log_files(), &mut scan), Ok)?;
        engine.retire_unreadable()?;
        // The checkpoint's deduplication window lacks the batches that are only in the WAL.
        let used = progress.ids.last_incarnation().max(state.last_incarnation());
        // Neither has the batches that a lost disk had in flight. The new disk's incarnation exceeds all of those.
        let used = if membership.is_founder { used } else { used.max(incarnation) };
        let protocol = origin.protocol(state);
        // A restored state can be sent to peers only after a new cut has added the consensus state.
        let is_restored = is_of_backup && !protocol.is_standalone();
        // A replica that lost its disk knows which batch ids are used only once it has the state up to its barrier.
        // From then on, each start increments its incarnation.
        let was_counted = catalog.last_incarnation()?.is_some_and(|last| last > incarnation) && !protocol.is_silent();
        let incarnation_of_batches = match is_known || was_counted {
            // In standalone mode no batch is known outside the WAL, so skip the write, which is slow on a busy disk.
            true if protocol.is_standalone() => Some(catalog.incarnation_after(used)?),
            // The incarnation is stored later, in one write with the fast-forward.
            true if is_unread => Some(catalog.incarnation_after(used)?),
            true => Some(catalog.next_incarnation(used)?),
            false => {
                // Storing an incarnation would sync the folder. Sync it anyway: the last run may have ended before a
                // fast-forward's directory entry was durable.
                let folder = engine.directory().catalog();
                engine.environment().disk.sync_folder(&folder).map_err(Fault::sync(&folder))?;
                None
            }
        };
        let batches = OwnBatches::new(incarnation_of_batches, Arc::clone(&engine.environment().clock));
        let mut divergence = DivergenceDetector::default();
        divergence.adopt(facts.map(|facts| facts.history).unwrap_or_default());
        let mut node = Node {
            own,
            old: protocol.accepted(),
            incarnation,
            members: Members::default(),
            log: NodeLog::new(writer, manifest.log_position, &scan, last),
            deferred_scan: is_unread.then(|| DeferredScan::new(origin, scan)),
            checkpoints: Checkpoints::new(manifest.instance, manifest.log_position),
            digests: StateDigests::at(&manifest),
            divergence,
            execution: Execution::new(progress),
            options,
            engine,
            protocol,
            payloads: Payloads::default(),
            old_payload_requests: OldPayloadRequests::default(),
            batches,
            is_increment_deferred: false,
            proposal_queue: ProposalQueue::default(),
            reads: WaitingReads::default(),
            transfers: Transfers::default(),
            handoffs: Handoffs::default(),
            statuses: PeerStatuses::default(),
            peer_alarms: PeerAlarms::default(),
            clocks: Clocks::default(),
            recovery_throttle: RecoveryThrottle::default(),
            order_latency: OrderLatency::default(),
            installation,
            encoder: BatchEncoder::default(),
            sessions: BTreeMap::new(),
            piggybacks: BTreeMap::new(),
            flow: Default::default(),
            now: 0,
            proposed_in: Ballot::NONE,
            down: None,
            health: Health::default(),
            takeover: Takeover::default(),
            outputs: Vec::new(),
            needs_poll: true,
        };
        if let Some(fast_forward) = fast_forward {
            node.resume_handoff(manifest.instance, fast_forward.instance);
        }
        // If the membership has changed since, this cut would wrongly mark the earlier log as finished. The stop sign
        // triggers a cut instead.
        if is_restored && node.executed() >= node.configuration().start() {
            node.cut_standalone();
        }
        Ok(node)
    }

    /// Returns the consensus state to store with a checkpoint that is cut now.
    pub(super) fn ordering_metadata(&self) -> OrderingMetadata {
        OrderingMetadata {
            configuration: self.protocol.configuration().clone(),
            promise: self.protocol.manifest_promise(),
            incarnations: self.known_incarnations(),
            history: self.divergence.history_at(&self.protocol, self.executed()),
        }
    }
}

impl Node {
    /// Returns the incarnations of the members' disks. This replica's own is included only after its barrier.
    pub(crate) fn known_incarnations(&self) -> Vec<(ReplicaId, u64)> {
        let mut incarnations = self.protocol.incarnations();
        incarnations.retain(|(replica, _)| *replica != self.own || self.batches.incarnation().is_some());
        incarnations
    }
}

fn manifest_folder(engine: &Engine, manifest: &Manifest) -> std::path::PathBuf {
    Manifest::folder(&engine.directory().checkpoints(), manifest.instance)
}

#[cfg(test)]
mod tests {
    use super::{Ballot, Configuration, Instance, LogHistory, OrderingMetadata, ReplicaId};
    use crate::node::Fingerprints;

    #[test]
    fn facts_encoding_is_stable_and_versioned() {
        let replica = |number| ReplicaId::new(number).unwrap();
        let configuration = Configuration::new(3, vec![replica(1), replica(4)], Instance::new(300).unwrap()).unwrap();
        let promise = Ballot::new(7, replica(4));
        let configuration = configuration.with_addresses(vec![(replica(4), "c:1".into())]).unwrap();
        let decided = Fingerprints { last: Instance::new(301).unwrap(), newest_first: vec![5] };
        let history = LogHistory { decided, configuration: 3, ballots: vec![(promise, configuration.start())] };
        let new = OrderingMetadata { configuration, promise, incarnations: vec![(replica(4), 300)], history };
        let bytes =
            [3, 3, 2, 1, 4, 172, 2, 1, 4, 3, b'c', b':', b'1', 7, 4, 1, 4, 172, 2, 173, 2, 1, 5, 3, 1, 7, 4, 172, 2];
        assert!(OrderingMetadata::decode(&[2, 3]).unwrap_err().contains("format version 2"));
        assert_eq!(new.encode(), bytes);
        assert_eq!(OrderingMetadata::decode(&bytes), Ok(Some(new)));
        for len in 1..bytes.len() {
            assert!(OrderingMetadata::decode(&bytes[..len]).is_err(), "cut to {len}");
        }
        assert_eq!(OrderingMetadata::decode(&[]), Ok(None));
    }
}
