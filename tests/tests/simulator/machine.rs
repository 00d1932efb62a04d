//! A simulated machine: its disk and clock, which survive restarts, and its process.

use crate::campaign::Recoveries;
use crate::checkers::o2;
use crate::clock::WallClock;
use crate::deliveries::Deliveries;
use crate::disk_log::{DiskLog, NO_PROMISE, Source};
use crate::injected_bugs::{InjectedBug, UnsyncedDisk};
use crate::plan::{MAX_FILE_LEN, Plan, replica};
use crate::process::Process;
use crate::rebuilds::{Rebuilds, Votes};
use crate::small_disks::AdmissionState;
use skink_engine::command;
use skink_engine::directory::catalog::Catalog;
use skink_engine::engine::Engine;
use skink_engine::env::sim::SimDisk;
use skink_engine::env::sim::lost_syncs::DurableSnapshot;
use skink_engine::env::{Disk, Environment};
use skink_engine::error::Fault;
use skink_engine::position::{Instance, LogPosition};
use skink_engine::version::ClusterVersion;
use skink_engine::wal::{self, FrameKind, LogScan};
use skink_replication::node::{FastForward, Membership, Node, OrderingMetadata};
use skink_replication::parallelizer::Footprints;
use skink_replication::parallelizer::driver::OnEngine;
use skink_replication::parallelizer::driver::simulated::Simulated;
use skink_replication::paxos::Configuration;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Upper bound on restarts per disk in a run. A real new disk's incarnation is a timestamp, and so exceeds every
/// incarnation of the old disk.
const MAX_STARTS: u64 = 1000;

pub fn root() -> &'static Path {
    Path::new("/data")
}

/// Why a process did not start.
pub enum StartError {
    Fault(Fault),
    Wrong(String),
}

impl From<Fault> for StartError {
    fn from(fault: Fault) -> StartError {
        StartError::Fault(fault)
    }
}

pub struct Machine {
    pub index: usize,
    pub disk: SimDisk,
    pub clock: WallClock,
    /// The time that each WAL write takes on top of the usual.
    pub write_delay: u64,
    /// The machine's own random number state, which keeps runs deterministic however often it restarts.
    random: Arc<AtomicU64>,
    /// The installed release, as the newest cluster version that it supports. It changes only between processes.
    pub release: ClusterVersion,
    pub process: Option<Process>,
    /// Incremented on every process start and end. Events scheduled for an earlier value are dropped.
    pub life: u64,
    /// The disk's incarnation, which identifies it in the replicated log.
    pub incarnation: u64,
    pub is_founder: bool,
    /// The configuration in which this disk became a member; `None` if the machine is not a member.
    pub seat: Option<u32>,
    /// The configuration that this disk started with, if not the initial one.
    pub configuration: Option<Configuration>,
    /// The durable WAL, as the checkers read it.
    pub log: DiskLog,
    /// The instance up to which this machine's decided entries have been compared with the reference log.
    pub verified: Instance,
    /// WAL writes do not complete before this time.
    pub slow_until: u64,
    /// The process is paused until this time, without being notified.
    pub paused_until: u64,
    /// The disk is nearly full until this time.
    pub full_until: u64,
    /// Whether a disk fault was injected, so that IO errors are expected.
    pub is_faulty: bool,
    /// Whether the disk's contents were corrupted.
    pub is_corrupt: bool,
    /// The durable state from when the disk started ignoring syncs, if it does. A power cut reverts to it.
    pub ignores_syncs_since: Option<DurableSnapshot>,
    /// Recovery statistics of the processes that have ended.
    pub recoveries: Recoveries,
    /// The starts that have dropped a write after a hole.
    pub holes: u64,
    /// Whether the disk has lost synced writes.
    pub has_forgotten: bool,
    pub votes: Votes,
    pub rebuilds: Rebuilds,
    /// The contents of its files at an earlier time, for [lost and misdirected writes](crate::disk_errors).
    pub earlier_files: BTreeMap<PathBuf, Vec<u8>>,
}

impl Machine {
    pub fn new(index: usize, plan: &Plan, clock: WallClock) -> Machine {
        let seed = plan.seed.wrapping_mul(31).wrapping_add(index as u64);
        let disk = SimDisk::new(seed, MAX_FILE_LEN);
        disk.set_size(plan.disk_size.unwrap_or(u64::MAX));
        clock.jump(plan.clock_offset_ms);
        Machine {
            index,
            disk,
            clock,
            write_delay: 0,
            random: Arc::new(AtomicU64::new(seed << 8)),
            release: ClusterVersion::NEWEST,
            process: None,
            life: 0,
            incarnation: 1,
            is_founder: index < plan.members,
            seat: (index < plan.members).then_some(1),
            configuration: None,
            log: DiskLog::default(),
            verified: Instance::ZERO,
            slow_until: 0,
            paused_until: 0,
            full_until: 0,
            is_faulty: false,
            is_corrupt: false,
            ignores_syncs_since: None,
            recoveries: Recoveries::default(),
            holes: 0,
            has_forgotten: false,
            votes: Votes::Intact,
            rebuilds: Rebuilds::default(),
            earlier_files: BTreeMap::new(),
        }
    }

    pub fn environment(&self, plan: &Plan) -> Environment {
        let random = Arc::clone(&self.random);
        let disk: Arc<dyn Disk> = match plan.bug {
            Some(InjectedBug::LogIsNotDurable) => Arc::new(UnsyncedDisk(self.disk.clone())),
            _ => Arc::new(self.disk.clone()),
        };
        let random = move || random.fetch_add(1, Ordering::Relaxed).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(31);
        Environment {
            disk,
            clock: Arc::new(self.clock.clone()),
            random: Arc::new(random),
            supported_version: self.release,
        }
    }

    pub fn membership(&self, plan: &Plan) -> Membership {
        Membership {
            own: replica(self.index),
            incarnation: self.incarnation,
            is_founder: self.is_founder || plan.bug == Some(InjectedBug::LostDiskStartsAsFounder),
            configuration: self.configuration.clone().unwrap_or_else(|| plan.configuration()),
        }
    }

    /// Starts a process from the contents of the disk.
    pub fn start(&mut self, plan: &Plan) -> Result<(), StartError> {
        self.read_identity(plan)?;
        let tail = [None, Some(2), Some(4), Some(8)][((plan.seed + self.life) % 4) as usize];
        let (engine, opened) = Engine::open_at_tail(self.environment(plan), root(), plan.engine_options(), tail)?;
        engine.archive().set_retention(plan.retention);
        if plan.disk_size.is_some() {
            engine.archive().points().turn_on();
        }
        // With so small a unit, storage falls behind and the leader throttles writes.
        if plan.seed % 8 == 5 {
            engine.debt().set_unit(1 << 10);
        }
        let engine = Arc::new(engine);
        let (promise, written_end) = (self.log.promise, opened.writer.durable());
        self.holes += u64::from(opened.log.last_dropped.is_some());
        let facts = OrderingMetadata::decode(&opened.manifest.ordering).ok().flatten();
        let checkpoint = (engine.checkpoints().last_checkpoint(), facts.map_or(1, |facts| facts.configuration.id()));
        let start = engine.log_files().start()?;
        let is_intact = !self.has_forgotten && self.votes != Votes::Damaged;
        if !self.has_forgotten {
            // Damage may take seals, but no frame.
            let end = if is_intact { self.log.end() } else { self.log.after_last_frame };
            o2::check_end_kept(end, opened.log.end).map_err(StartError::Wrong)?;
        }
        // Scan the WAL itself, even if the engine started from its sidecar index.
        let scan = match wal::scan(engine.log_files(), opened.manifest.log_position, false) {
            Err(fault) if fault.is_lost_data() && !is_intact => None,
            scan => Some(scan?),
        };
        if let Some(scan) = scan.as_ref().filter(|_| is_intact) {
            check_wal_index(scan, &opened.log, written_end).map_err(StartError::Wrong)?;
        }
        if let Some(scan) = scan.filter(|scan| scan.end >= opened.log.end) {
            self.log.read(&scan, start, checkpoint, Source::Log).map_err(StartError::Wrong)?;
        } else {
            // The disk lost synced writes but kept their sidecar index. The Paxos state comes from that index, and the
            // WAL continues after it.
            let mut noted = opened.log.clone();
            noted.extend_back(engine.log_files(), opened.manifest.log_position)?;
            self.log.read(&noted, start, checkpoint, Source::WalIndex).map_err(StartError::Wrong)?;
        }
        self.checkpoint_changed(&engine)?;
        if !self.has_forgotten {
            o2::check_promise_kept(promise, &self.log).map_err(StartError::Wrong)?;
        }
        let mut node = Node::start(Arc::clone(&engine), opened, &self.membership(plan), plan.node_options(self.index))?;
        if let Some((kind, workers)) = plan.parallel_executor(self.index) {
            let executor = OnEngine::new(&engine);
            let seed = plan.seed.wrapping_mul(31).wrapping_add(self.life);
            let mut parallel_executor = Simulated::new(kind, workers, seed, executor);
            if plan.bug == Some(InjectedBug::NothingConflicts) {
                // Each command hashes its keys with another seed.
                parallel_executor.distort = |work| {
                    let commands = work.commands.iter().zip(work.instance.get() << 16..);
                    let plans = commands.map(|(local, seed)| command::Plan::new(local.plan.command().clone(), seed));
                    Some(Footprints::of(&plans.collect::<Vec<_>>()))
                };
            }
            node.set_parallel_executor(Box::new(parallel_executor));
        }
        self.life += 1;
        self.verified = self.log.floor();
        let admission = plan.disk_size.map(|size| AdmissionState::new(&engine, size));
        let process = Process::new(engine, node, Deliveries::new(self.index, self.life));
        self.process = Some(Process { admission, written_end, ..process });
        Ok(())
    }

    /// Ends the process, dropping all its in-flight work.
    pub fn end_process(&mut self) {
        self.life += 1;
        if let Some(process) = self.process.take() {
            self.recoveries.add(&process.node);
        }
    }

    /// Replaces the disk with an empty one that starts in `configuration`.
    pub fn lose_disk(&mut self, plan: &Plan, configuration: Option<Configuration>) {
        assert!(self.process.is_none(), "a disk can only be replaced while its process is down");
        // Each removal of a replica lowers its effective incarnation by one, so compensate for that.
        self.incarnation += MAX_STARTS + 1 + configuration.as_ref().map_or(0, |it| u64::from(it.id()) - 1);
        (self.configuration, self.votes) = (configuration, Votes::Intact);
        (self.is_founder, self.is_corrupt, self.has_forgotten, self.ignores_syncs_since) = (false, false, false, None);
        let seed = plan.seed.wrapping_mul(37).wrapping_add((self.incarnation % MAX_STARTS) << 8 | self.index as u64);
        self.disk = SimDisk::new(seed, MAX_FILE_LEN);
        self.log = DiskLog::default();
        self.verified = Instance::ZERO;
    }

    /// Updates the checkers' view after a checkpoint, local or from a donor, has become durable.
    pub fn checkpoint_changed(&mut self, engine: &Engine) -> Result<(), Fault> {
        let newest = engine.checkpoints().newest_checkpoint()?;
        let facts = OrderingMetadata::decode(&newest.manifest().ordering).unwrap_or_default();
        self.log.checkpoint = newest.manifest().instance;
        self.log.checkpoint_promise = facts.map_or(NO_PROMISE, |facts| (facts.configuration.id(), facts.promise));
        self.log.dropped(engine.log_files().start()?);
        self.fast_forwarded(engine)
    }

    /// Updates the checkers' view after a possible fast-forward to a snapshot index.
    pub fn fast_forwarded(&mut self, engine: &Engine) -> Result<(), Fault> {
        let catalog = Catalog::read_only(engine.environment(), &engine.directory().catalog())?;
        if let Ok(Some((fast_forward, _))) = FastForward::load(&catalog, self.log.checkpoint) {
            self.log.fast_forwarded = fast_forward.instance;
            self.log.fast_forward_promise =
                fast_forward.metadata().map_or(NO_PROMISE, |it| (it.configuration.id(), it.promise));
        }
        Ok(())
    }
}

/// Checks that the WAL's sidecar index matches the WAL, which the start has extended to `end`.
fn check_wal_index(log: &LogScan, noted: &LogScan, end: LogPosition) -> Result<(), String> {
    let ordering = |scan: &LogScan| -> Vec<_> {
        scan.frames
            .iter()
            .filter(|frame| frame.kind == FrameKind::Ordering && frame.position >= noted.start)
            .cloned()
            .collect()
    };
    if ordering(log) == ordering(noted) && log.end == end {
        return Ok(());
    }
    Err(format!("OUTLINE: the WAL (end {}) differs from its sidecar index (end {})", log.end, end))
}
