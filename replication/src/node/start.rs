//! Starting a node from its data directory: the newest checkpoint, and what the log has of the order since.

use super::checkpoints::Checkpoints;
use super::clocks::Clocks;
use super::courtesy::Courtesy;
use super::digests::StateDigests;
use super::divergence::{DivergenceDetector, LogHistory, check_not_diverged};
use super::execution::Execution;
use super::handoff::{Handoffs, Jump};
use super::inbox::Inbox;
use super::latency::OrderLatency;
use super::log::NodeLog;
use super::members::Members;
use super::payloads::Payloads;
use super::peer_alarms::PeerAlarms;
use super::questions::OldQuestions;
use super::reads::WaitingReads;
use super::status::PeerStatuses;
use super::takeover::Takeover;
use super::transfer::Transfers;
use super::unfit::Unfit;
use super::unread::Unread;
use super::{Node, NodeOptions, OwnBatches, older_copy};
use crate::batch::BatchEncoder;
use crate::encoding::extend;
use crate::paxos::{
    Ballot, CheckpointFacts, Configuration, CycleNumber, DurableState, Event, OrderingFrame, Protocol, Recovery,
    ReplicaId, Start,
};
use crate::progress::Progress;
use serde::{Deserialize, Serialize};
use skink_engine::catalog::Catalog;
use skink_engine::engine::{Engine, Opened};
use skink_engine::error::Fault;
use skink_engine::log::{self, FrameKind, LogFiles, LogScan};
use skink_engine::manifest::Manifest;
use skink_engine::position::{Instance, LogPosition};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Which replica a data directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Membership {
    /// The replica.
    pub own: ReplicaId,
    /// What its disk is known by: of two disks of a replica, the later one has the higher number.
    pub incarnation: u64,
    /// Whether it was there when the cluster was made. Others come back without the disk that they once had (O4).
    pub is_founder: bool,
    /// The members that it began with: those when the cluster was made, or when it came in.
    pub configuration: Configuration,
}

/// What the order keeps with a checkpoint, in its manifest: a version, 3, then postcard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderingFacts {
    /// The members at the cut.
    pub configuration: Configuration,
    /// The promise of the replica that took the cut, as far as it was durable (rule 3).
    pub promise: Ballot,
    /// What the members' disks are known by (rule 14).
    pub incarnations: Vec<(ReplicaId, u64)>,
    /// What is needed to compare logs after the entries before the cut are gone.
    pub history: LogHistory,
}

const VERSION: u8 = 3;

fn decode<T: for<'d> Deserialize<'d>>(body: &[u8]) -> Result<T, String> {
    match postcard::take_from_bytes(body) {
        Ok((facts, [])) => Ok(facts),
        Ok((_, rest)) => Err(format!("{} bytes follow what the order keeps", rest.len())),
        Err(error) => Err(format!("what the order keeps can't be decoded: {error}")),
    }
}

impl OrderingFacts {
    /// Its bytes.
    pub fn encode(&self) -> Vec<u8> {
        extend(vec![VERSION], self)
    }

    /// Reads them; `None` where a manifest has none, as that of a new cluster.
    ///
    /// # Errors
    /// What is wrong with them.
    pub fn decode(bytes: &[u8]) -> Result<Option<OrderingFacts>, String> {
        match bytes.split_first() {
            None => Ok(None),
            Some((&VERSION, body)) => decode(body).map(Some),
            Some((version, _)) => Err(format!(
                "the checkpoint was written by another build of Skink: its consensus state has format version {version}, \
                 and this build reads only version {VERSION}"
            )),
        }
    }

    pub(super) fn at(&self, instance: Instance) -> CheckpointFacts {
        CheckpointFacts { instance, promise: self.promise }
    }
}

/// What the order is made of at a start, beside the log's frames.
pub(super) struct Origin {
    own: ReplicaId,
    start: Start,
    configuration: Configuration,
    checkpoint: CheckpointFacts,
    incarnations: Vec<(ReplicaId, u64)>,
    /// Where the log goes on after the checkpoint.
    log_position: LogPosition,
    options: NodeOptions,
}

impl Origin {
    /// What the log has since the checkpoint, and its last cycle. What the scan lacks of that is read.
    pub(super) fn recover(&self, files: &LogFiles, scan: &mut LogScan) -> Result<(DurableState, CycleNumber), Fault> {
        scan.extend_back(files, self.log_position)?;
        let (recovery, last) = self.replay(files, scan)?;
        let state = recovery.finish(Some(self.checkpoint), files.start()?);
        Ok((state.map_err(|error| log::damaged(files, self.log_position, error.to_string()))?, last))
    }

    /// The same of a tail, as if there was a checkpoint before it; `None` where there is no rest, or it is needed in any case.
    fn recover_tail(&self, files: &LogFiles, tail: &LogScan) -> Option<(DurableState, CycleNumber)> {
        let has_others = self.configuration.members().len() > 1 && self.configuration.has_member(self.own);
        let has_start = self.checkpoint.instance >= self.configuration.start();
        if tail.start == self.log_position || !has_others || !has_start || !self.options.recovery.hands_over() {
            return None;
        }
        let (recovery, last) = self.replay(files, tail).ok()?;
        let instance = recovery.decided_start().filter(|start| *start > self.checkpoint.instance)?;
        Some((recovery.finish(Some(CheckpointFacts { instance, ..self.checkpoint }), tail.start).ok()?, last))
    }

    fn replay(&self, files: &LogFiles, scan: &LogScan) -> Result<(Recovery, CycleNumber), Fault> {
        let mut recovery =
            Recovery::new(self.configuration.clone(), self.checkpoint.instance, self.options.order.rules);
        let mut last = CycleNumber::default();
        for frame in scan.frames.iter().filter(|frame| frame.kind == FrameKind::Ordering) {
            let damaged = |what: String| log::damaged(files, frame.position, what);
            let ordering = OrderingFrame::decode(&frame.body).map_err(|error| damaged(error.to_string()))?;
            last = recovery.replay(ordering).map_err(|error| damaged(error.to_string()))?;
        }
        Ok((recovery, last))
    }

    pub(super) fn protocol(&self, state: DurableState) -> Protocol {
        let mut protocol = Protocol::start(self.own, self.start, state, self.options.order);
        protocol.learn_incarnations(&self.incarnations);
        // A frame may name a payload of the write before it.
        protocol.handle(Event::Cut { log_position: self.log_position });
        protocol
    }
}

impl Node {
    /// Starts it. Nothing is executed or sent before the first cycle.
    ///
    /// # Errors
    /// The log is damaged or does not cover what is after the checkpoint (R2); faults of the disk.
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
            tracing::info!(segments = engine.segment_count(), ms, "all segments are installed");
        }
        let refused = |what: String| Fault::corrupt(&Manifest::path(&manifest_folder(&engine, &manifest)), 0, what);
        let catalog = Catalog::open(engine.environment(), &engine.directory().catalog())?;
        older_copy::check(&catalog, membership.own)?;
        check_not_diverged(&catalog)?;
        let jump = Jump::load(&catalog, manifest.instance).map_err(refused)?;
        let ordering = jump.as_ref().map_or(&manifest.ordering, |jump| &jump.ordering);
        let facts = OrderingFacts::decode(ordering).map_err(Fault::Refused)?;
        let progress = jump.as_ref().map_or_else(|| Progress::at(&manifest), Jump::progress);
        let (own, incarnation) = (membership.own, membership.incarnation);
        let known = facts.iter().flat_map(|facts| &facts.incarnations).find(|(replica, _)| *replica == own);
        let is_gone = known.is_some_and(|(_, known)| *known > incarnation);
        if is_gone && facts.as_ref().is_some_and(|facts| facts.configuration.has_member(own)) {
            return Err(Fault::Refused(format!(
                "this data directory is from before replica {own} was removed from the cluster: start it with an empty one"
            )));
        }
        // Without a vote it may have joined later members than those of its checkpoint.
        let current = facts.as_ref().filter(|facts| facts.configuration.id() >= membership.configuration.id());
        let configuration = current.map_or(&membership.configuration, |facts| &facts.configuration).clone();
        // A disk that has its own barrier, or what came after, has forgotten nothing since.
        let is_known = membership.is_founder || known == Some(&(own, incarnation));
        let origin = Origin {
            own,
            start: if is_known { Start::Known { incarnation } } else { Start::Lost { incarnation } },
            configuration,
            checkpoint: CheckpointFacts {
                instance: progress.instance,
                promise: current.map_or(Ballot::NONE, |it| it.promise),
            },
            incarnations: facts.as_ref().map(|facts| facts.incarnations.clone()).unwrap_or_default(),
            log_position: manifest.log_position,
            options: options.clone(),
        };
        // A backup's state needs a cut first. Without a count, the log has to say which starts there were.
        let is_of_backup = facts.is_none() && progress.instance > Instance::ZERO;
        let may_jump = is_known && jump.is_none() && !is_of_backup && catalog.last_incarnation()?.is_some();
        // A start that has no room to be counted fails here, and says what to do.
        let may_jump = may_jump && !engine.is_disk_full();
        let of_tail = may_jump.then(|| origin.recover_tail(engine.log_files(), &scan)).flatten();
        let is_unread = of_tail.is_some();
        let (state, last) = of_tail.map_or_else(|| origin.recover(engine.log_files(), &mut scan), Ok)?;
        engine.give_up_unreadable()?;
        // The window in the checkpoint does not have what the log has since.
        let used = progress.ids.last_incarnation().max(state.last_incarnation());
        // Nor has either what a disk that was lost had under way: the new one's number is above all of that.
        let used = if membership.is_founder { used } else { used.max(incarnation) };
        let protocol = origin.protocol(state);
        // The state of a backup: others can be given it with what the order keeps alone.
        let is_restored = is_of_backup && !protocol.is_alone();
        // One that lost its disk knows which ids of its batches are taken when it has the state up to its barrier. From then on its
        // starts are counted.
        let was_counted = catalog.last_incarnation()?.is_some_and(|last| last > incarnation) && !protocol.is_silent();
        let incarnation_of_batches = match is_known || was_counted {
            // Nobody has heard of a batch that is not in the log: a start needs no write, for which a busy disk takes long.
            true if protocol.is_alone() => Some(catalog.incarnation_after(used)?),
            // It is counted in one write with the jump.
            true if is_unread => Some(catalog.incarnation_after(used)?),
            true => Some(catalog.next_incarnation(used)?),
            false => {
                // Nothing is counted, which would do it: the process before may have ended before a jump's name was durable.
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
            unread: is_unread.then(|| Unread::new(origin, scan)),
            checkpoints: Checkpoints::new(manifest.instance, manifest.log_position),
            digests: StateDigests::at(&manifest),
            divergence,
            execution: Execution::new(progress),
            options,
            engine,
            protocol,
            payloads: Payloads::default(),
            old_questions: OldQuestions::default(),
            batches,
            is_count_put_off: false,
            inbox: Inbox::default(),
            reads: WaitingReads::default(),
            transfers: Transfers::default(),
            handoffs: Handoffs::default(),
            statuses: PeerStatuses::default(),
            peer_alarms: PeerAlarms::default(),
            clocks: Clocks::default(),
            courtesy: Courtesy::default(),
            order_latency: OrderLatency::default(),
            installation,
            encoder: BatchEncoder::default(),
            sessions: BTreeMap::new(),
            piggybacks: BTreeMap::new(),
            flow: Default::default(),
            now: 0,
            proposed_in: Ballot::NONE,
            down: None,
            unfit: Unfit::default(),
            takeover: Takeover::default(),
            outputs: Vec::new(),
            is_stirred: true,
        };
        if let Some(jump) = jump {
            node.resume_handoff(manifest.instance, jump.instance);
        }
        // With members that have changed since, the cut would say that the log before them is over: their stop sign makes one.
        if is_restored && node.executed() >= node.configuration().start() {
            node.cut_alone();
        }
        Ok(node)
    }

    /// What the order keeps with a checkpoint that is cut now.
    pub(super) fn ordering_facts(&self) -> OrderingFacts {
        OrderingFacts {
            configuration: self.protocol.configuration().clone(),
            promise: self.protocol.manifest_promise(),
            incarnations: self.known_incarnations(),
            history: self.divergence.history_at(&self.protocol, self.executed()),
        }
    }
}

impl Node {
    /// What the members' disks are known by; this replica's own after its barrier only.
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
    use super::{Ballot, Configuration, Instance, LogHistory, OrderingFacts, ReplicaId};
    use crate::node::Fingerprints;

    #[test]
    fn facts_have_a_stable_encoding_and_other_versions_are_refused() {
        let replica = |number| ReplicaId::new(number).unwrap();
        let configuration = Configuration::new(3, vec![replica(1), replica(4)], Instance::new(300).unwrap()).unwrap();
        let promise = Ballot::new(7, replica(4));
        let configuration = configuration.with_addresses(vec![(replica(4), "c:1".into())]).unwrap();
        let decided = Fingerprints { last: Instance::new(301).unwrap(), newest_first: vec![5] };
        let history = LogHistory { decided, configuration: 3, ballots: vec![(promise, configuration.start())] };
        let new = OrderingFacts { configuration, promise, incarnations: vec![(replica(4), 300)], history };
        let bytes =
            [3, 3, 2, 1, 4, 172, 2, 1, 4, 3, b'c', b':', b'1', 7, 4, 1, 4, 172, 2, 173, 2, 1, 5, 3, 1, 7, 4, 172, 2];
        assert!(OrderingFacts::decode(&[2, 3]).unwrap_err().contains("format version 2"));
        assert_eq!(new.encode(), bytes);
        assert_eq!(OrderingFacts::decode(&bytes), Ok(Some(new)));
        for len in 1..bytes.len() {
            assert!(OrderingFacts::decode(&bytes[..len]).is_err(), "cut to {len}");
        }
        assert_eq!(OrderingFacts::decode(&[]), Ok(None));
    }
}
