//! The parameters of a run, all derived from its seed, its enabled rules and its injected bug.

use crate::injected_bugs::InjectedBug;
use skink_engine::engine::{EngineOptions, Identity};
use skink_engine::position::Instance;
use skink_engine::version::ClusterVersion;
use skink_replication::node::{HandoffOptions, NodeOptions};
use skink_replication::parallelizer::Kind;
use skink_replication::paxos::{self, Configuration, Gate, ReplicaId, Rule, Rules, Ticks};
use skink_replication::recovery::RecoveryMode;
use std::time::Duration;

/// A millisecond, in the unit of virtual time.
pub const MS: u64 = 1000;
/// Time between two ticks of a node.
pub const TICK: u64 = 10 * MS;
/// Maximum value length in bytes.
pub const MAX_VALUE_LEN: u32 = 32 << 10;
/// Maximum file length on a simulated disk, in bytes.
pub const MAX_FILE_LEN: usize = 4 << 20;

/// The cluster version at the start of every run.
pub const FIRST_VERSION: ClusterVersion = ClusterVersion::NEWEST;

/// Seeds from here on are storms: two in three change membership five times as often as usual, and the third has the
/// highest fault rate.
pub const FIRST_STORM: u64 = 1_000_000_000_000_000;

/// With these timeouts, failover takes two to three election timeouts.
const TICKS: Ticks = Ticks { election: 10, resend: 15, retry: 5, probe: 8, stall: 15 };

/// Long enough to keep most of the fault phase, and short enough for its start to expire.
pub const RETENTION: Duration = Duration::from_secs(8);

/// The parameters of a run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Plan {
    pub seed: u64,
    /// The cluster's index, if this is a run of [`crate::shards`].
    pub shard: Option<usize>,
    /// How far all of its clocks are ahead, before any jump.
    pub clock_offset_ms: i64,
    pub members: usize,
    /// Number of spare machines for new members. With none, the membership never changes.
    pub spares: usize,
    /// Whether disks may lose synced writes.
    pub loses_syncs: bool,
    /// Whether this is a run of [`crate::segment_damage`], in which no operator replaces a corrupt disk.
    pub damages_segments: bool,
    /// Whether WALs, manifests and labels are damaged, so that members rebuild themselves. No disk is lost then.
    pub damages_votes: bool,
    /// Whether this is a run of [`crate::rollbacks`]. No disk is lost then.
    pub rolls_back: bool,
    /// The size of each disk in bytes, if this is a run of [`crate::small_disks`].
    pub disk_size: Option<u64>,
    /// Whether the leader is partitioned once, while clients keep reading from it.
    pub isolates_leader: bool,
    /// Whether this is a run of [`crate::lasting_faults`].
    pub has_lasting_faults: bool,
    /// In such a run, whether the processes that start from now on send only a key per second in a hand-off.
    pub has_slow_donors: bool,
    pub clients: usize,
    /// Whether the workload is mostly overwrites and reads.
    pub overwrites: bool,
    /// Whether clients occasionally delete all keys.
    pub flushes: bool,
    /// Whether most requests are on collections.
    pub collections: bool,
    /// Whether further clients call scripts.
    pub scripts: bool,
    /// Whether some of those calls log their records, as if they had outgrown a transaction.
    pub large_calls: bool,
    /// Whether the operator turns keyspace notifications on, and keeps changing them.
    pub notifications: bool,
    /// Whether further clients produce and consume jobs.
    pub queues: bool,
    /// How much history the replicas archive.
    pub retention: Option<Duration>,
    /// Whether the operator upgrades the machines to the next release, and tries to finalize that.
    pub upgrades: bool,
    /// The cluster version at the start.
    pub version: ClusterVersion,
    /// The least and the most time that a WAL write usually takes. Unless they are equal, a few take much longer.
    pub write_time: (u64, u64),
    /// The percentage of WAL writes that a node's own thread performs, if no other is in flight.
    pub own_writes_percent: u64,
    /// The percentage of released reads that execute up to 3 ms later, as on a busy IO thread.
    pub late_reads_percent: u64,
    pub gate: Gate,
    pub rules: Rules,
    pub bug: Option<InjectedBug>,
    /// Duration of the fault phase, in milliseconds.
    pub faulty_ms: u64,
    /// Mean interval between faults, in milliseconds.
    pub calm_ms: u64,
    /// Minimum interval between requested membership changes, in milliseconds; the maximum is six times as long.
    pub change_ms: u64,
}

impl Plan {
    /// Derives a plan from a seed, varying the cluster size, the gate, the load and the fault rate.
    pub fn of_seed(seed: u64, rules: Rules, bug: Option<InjectedBug>) -> Plan {
        // The detection tables use multi-member clusters with fixed membership, except for the rule about changes.
        let is_usual = bug.is_none() && rules == Rules::default();
        let members = match seed % 10 {
            7 if is_usual => 1,
            4 | 9 => 5,
            _ => 3,
        };
        let is_storm = seed >= FIRST_STORM;
        let has_changes = if is_storm { !seed.is_multiple_of(3) } else { seed.is_multiple_of(6) };
        let is_about_changes = rules == Rules::without(&[Rule::ContinueInstances]);
        let is_about_overwrites =
            rules == Rules::without(&[Rule::PendingWriteIsLast]) || bug == Some(InjectedBug::ReadsIgnorePendingWrite);
        let is_about_nodes =
            [Rule::MissBlocksKeys, Rule::MissLeavesUnsettled].iter().any(|rule| rules == Rules::without(&[*rule]));
        let spares = if has_changes && (is_usual || is_about_changes) { 2 } else { 0 };
        let loses_syncs = seed % 8 == 3 && is_usual && members > 1 && spares == 0;
        let pauses = match (is_storm, spares) {
            (false, _) => [60, 150, 400, 1000],
            (true, 0) => [25, 40, 15, 60],
            (true, _) => [60, 30, 100, 60],
        };
        let flushes = seed % 13 == 5 && is_usual;
        let collections = (matches!(seed % 13, 7..11) || seed % 26 == 18) && is_usual || is_about_nodes;
        let is_about_jobs = matches!(bug, Some(InjectedBug::SendingConfirms | InjectedBug::ArrivalConfirms));
        Plan {
            seed,
            shard: None,
            clock_offset_ms: 0,
            members,
            spares,
            loses_syncs,
            damages_segments: false,
            damages_votes: false,
            rolls_back: false,
            disk_size: None,
            isolates_leader: seed % 3 == 1 && members > 1,
            has_lasting_faults: false,
            has_slow_donors: false,
            clients: 4 + (seed / 3 % 3) as usize * 3,
            overwrites: seed % 13 < 3 && is_usual || is_about_overwrites,
            flushes,
            collections,
            scripts: matches!(seed % 17, 4..12) && is_usual || rules == Rules::without(&[Rule::GuardRounds]),
            large_calls: matches!(seed % 17, 8..12) && is_usual,
            notifications: (seed % 31).is_multiple_of(3) && is_usual,
            // A flush deletes jobs, and runs with collections are the slowest already.
            queues: seed % 29 % 2 == 1 && is_usual && !flushes && !collections || is_about_jobs,
            retention: (seed % 23 == 2 && is_usual && !loses_syncs).then_some(RETENTION),
            upgrades: seed % 7 < 3 && is_usual,
            version: FIRST_VERSION,
            write_time: if seed % 37 % 3 == 1 { (MS / 2, 3 * MS) } else { (80, 500) },
            own_writes_percent: [95, 0, 50][(seed % 37 % 3) as usize],
            late_reads_percent: 30,
            gate: if seed % 5 < 2 { Gate::Strict } else { Gate::Eager },
            rules,
            bug,
            faulty_ms: 5_000,
            calm_ms: pauses[(if loses_syncs { seed / 8 } else { seed } % 4) as usize],
            change_ms: if is_storm { 40 } else { 200 },
        }
    }

    /// Returns whether all rules are enabled and no bug is injected.
    pub fn is_usual(&self) -> bool {
        self.bug.is_none() && self.rules == Rules::default()
    }

    /// Returns the same plan with all rules enabled and no bug injected.
    pub fn control(self) -> Plan {
        Plan { rules: Rules::default(), bug: None, ..self }
    }

    /// Returns the cluster's initial configuration.
    pub fn configuration(&self) -> Configuration {
        let members = (0..self.members).map(replica).collect();
        Configuration::new(1, members, Instance::ZERO).unwrap()
    }

    /// Returns engine options with small files, so that a run creates many of them.
    pub fn engine_options(&self) -> EngineOptions {
        EngineOptions {
            segments: 4,
            log_file_len: 256 << 10,
            max_value_len: MAX_VALUE_LEN,
            identity: Some(Identity { cluster: 1 + self.shard.unwrap_or(0) as u64, seed: self.seed }),
            version: self.version,
            is_shard: self.shard == Some(1),
        }
    }

    /// Returns the parallelizer and worker count of a replica's parallel executor, or `None` for sequential execution.
    /// A few seeds cover all parallelizers and counts.
    pub fn parallel_executor(&self, index: usize) -> Option<(Kind, usize)> {
        if self.bug == Some(InjectedBug::NothingConflicts) {
            return Some((Kind::Table, 3));
        }
        let kinds = [Kind::Table, Kind::Bitmap { bits: 512 }, Kind::Graph, Kind::Sequential];
        let number = self.seed as usize * 5 + index;
        (!number.is_multiple_of(7)).then(|| (kinds[number % 4], 1 + number / 4 % 5))
    }

    /// Returns a replica's recovery mode. In some runs, the replicas use different modes.
    pub fn recovery(&self, index: usize) -> RecoveryMode {
        let own = if self.seed % 5 == 3 { 3 * index } else { 0 };
        RecoveryMode::ALL[[3, 2, 3, 1, 3, 2, 0][((self.seed / 11) as usize + own) % 7]]
    }

    /// Returns node options with frequent checkpoints, so that logs are truncated and a returning replica needs a
    /// checkpoint.
    pub fn node_options(&self, index: usize) -> NodeOptions {
        let order = paxos::Options {
            ticks: Ticks { resend: [15, 4, 8][(self.seed / 2 % 3) as usize], ..TICKS },
            gate: self.gate,
            kept_entries: (if self.spares > 0 { self.seed / 6 % 5 } else { self.seed } % 3) as usize * 6,
            max_undecided: [8, 30, 200][(self.seed / 4 % 3) as usize],
            max_cycle_bytes: if self.seed % 7 == 3 { 1000 } else { u64::MAX },
            rules: self.rules,
            ..paxos::Options::default()
        };
        // Trees have too many records to hand off one at a time, but a hand-off must last for commands to lack nodes.
        let (parts, rates) = match self.collections {
            true => ([512, 1 << 10, 64 << 10], [512, 1 << 10, 4 << 10]),
            false => ([1, 512, 64 << 10], [1, 4 << 10, 1 << 20]),
        };
        let options = NodeOptions {
            order,
            tick: Duration::from_micros(TICK),
            checkpoint_log_bytes: [96 << 10, 256 << 10, 700 << 10][(self.seed / 5 % 3) as usize],
            checkpoint_interval: Duration::from_secs(2),
            checkpoint_replay: Duration::from_micros(if self.seed % 11 < 3 { 200 } else { 100_000 }),
            request_timeout: Duration::from_millis([250, 600, 1500][(self.seed / 7 % 3) as usize]),
            script_timeout: Duration::from_millis([20, 120][(self.seed / 17 % 2) as usize]),
            recovery: self.recovery(index),
            // Small values, so that there often is a backlog to execute ahead of.
            slice_batches: [1, 4, 64][(self.seed / 3 % 3) as usize],
            out_of_order_lag: [1, 4, 64][(self.seed / 9 % 3) as usize],
            out_of_order_bytes: [1, 64 << 10][(self.seed / 2 % 2) as usize],
            // Thousands of batches, eight, or one.
            flow_window: [32 << 20, 64 << 10, 1][(self.seed / 41 % 3) as usize],
            handoff: HandoffOptions {
                // A slow disk delivers batches in bursts. If each began a hand-off, runs with damage would never see
                // all replicas ready at once.
                lag: match self.damages_segments && self.write_time.1 > MS {
                    true => 20,
                    false => [1, 3, 20][(self.seed / 13 % 3) as usize],
                },
                busy_keys: 1,
                part: parts[(self.seed / 17 % 3) as usize],
                per_tick: rates[(self.seed / 19 % 3) as usize],
                max_pause: 4,
                cut_after: [1, 10, 1000][(self.seed / 23 % 3) as usize],
            },
        };
        if self.has_lasting_faults { crate::lasting_faults::node_options(self, options) } else { options }
    }
}

/// Converts a zero-based index to a replica ID.
pub fn replica(index: usize) -> ReplicaId {
    ReplicaId::new(index as u8 + 1).unwrap()
}

/// Converts a replica ID to a zero-based index.
pub fn index(replica: ReplicaId) -> usize {
    usize::from(replica.get()) - 1
}
