//! What a run is made of: everything in it follows from its seed, and from the rules and mistakes it is given.

use crate::mistakes::Mistake;
use skink_engine::engine::{EngineOptions, Identity};
use skink_engine::position::Instance;
use skink_replication::node::{HandoffOptions, NodeOptions};
use skink_replication::paxos::{self, Configuration, Gate, ReplicaId, Rule, Rules, Ticks};
use skink_replication::recovery::RecoveryMode;
use skink_replication::scheduler::Kind;
use std::time::Duration;

/// A millisecond, in the unit of virtual time.
pub const MS: u64 = 1000;
/// Time between two ticks of a node.
pub const TICK: u64 = 10 * MS;
/// Longest value that a replica takes.
pub const MAX_VALUE_LEN: u32 = 32 << 10;
/// No file of a simulated disk can be longer.
pub const MAX_FILE_LEN: usize = 4 << 20;

/// From this seed on every run is a storm: in two of three, members change five times as often as in others; the third has more faults than any.
pub const FIRST_STORM: u64 = 1_000_000_000_000_000;

/// From a crash of the leader to a new one it is two to three election timeouts.
const TICKS: Ticks = Ticks { election: 10, resend: 15, retry: 5, probe: 8, stall: 15 };

/// How a run is.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Plan {
    pub seed: u64,
    pub members: usize,
    /// Machines that are there for replicas to come in; with none, the members stay as they are.
    pub spares: usize,
    /// Some disks say that something is durable which is not.
    pub has_lies: bool,
    pub clients: usize,
    /// They do little else than overwrite and read.
    pub overwrites: bool,
    /// Now and then one of them deletes everything.
    pub flushes: bool,
    pub gate: Gate,
    pub rules: Rules,
    pub mistake: Option<Mistake>,
    /// Milliseconds with faults.
    pub faulty_ms: u64,
    /// Mean pause between two faults, in milliseconds: some runs are calm, some are wild.
    pub calm_ms: u64,
    /// Shortest pause between two changes of members that are asked for, in milliseconds; the longest is six times that.
    pub change_ms: u64,
}

impl Plan {
    /// Seeds differ in the size of the cluster, in the gate, in how much is going on and how wild it is.
    pub fn of_seed(seed: u64, rules: Rules, mistake: Option<Mistake>) -> Plan {
        // The tables of what is noticed are of runs with several members, which stay but for the rule that is about changes.
        let is_usual = mistake.is_none() && rules == Rules::default();
        let members = match seed % 10 {
            7 if is_usual => 1,
            4 | 9 => 5,
            _ => 3,
        };
        let is_storm = seed >= FIRST_STORM;
        let has_changes = if is_storm { !seed.is_multiple_of(3) } else { seed.is_multiple_of(6) };
        let is_about_changes = rules == Rules::without(&[Rule::ContinueInstances]);
        let spares = if has_changes && (is_usual || is_about_changes) { 2 } else { 0 };
        let has_lies = seed % 8 == 3 && is_usual && members > 1 && spares == 0;
        let pauses = match (is_storm, spares) {
            (false, _) => [60, 150, 400, 1000],
            (true, 0) => [25, 40, 15, 60],
            (true, _) => [60, 30, 100, 60],
        };
        Plan {
            seed,
            members,
            spares,
            has_lies,
            clients: 4 + (seed / 3 % 3) as usize * 3,
            overwrites: seed % 13 < 3 && is_usual,
            flushes: seed % 13 == 5 && is_usual,
            gate: if seed % 5 < 2 { Gate::Strict } else { Gate::Eager },
            rules,
            mistake,
            faulty_ms: 5_000,
            calm_ms: pauses[(if has_lies { seed / 8 } else { seed } % 4) as usize],
            change_ms: if is_storm { 40 } else { 200 },
        }
    }

    /// Whether all rules are on, and no mistake is made.
    pub fn is_usual(&self) -> bool {
        self.mistake.is_none() && self.rules == Rules::default()
    }

    /// The same run with all rules, and without a mistake.
    pub fn control(self) -> Plan {
        Plan { rules: Rules::default(), mistake: None, ..self }
    }

    /// The members that a cluster begins with.
    pub fn configuration(&self) -> Configuration {
        let members = (0..self.members).map(replica).collect();
        Configuration::new(1, members, Instance::ZERO).unwrap()
    }

    /// Small files, so that there are many.
    pub fn engine_options(&self) -> EngineOptions {
        EngineOptions {
            segments: 4,
            log_file_len: 256 << 10,
            max_value_len: MAX_VALUE_LEN,
            identity: Some(Identity { cluster: 1, seed: self.seed }),
        }
    }

    /// How many workers a replica has, and by what they execute; none: it executes in order, by itself. Within a few seeds all
    /// schedulers and numbers come up.
    pub fn crew(&self, index: usize) -> Option<(Kind, usize)> {
        if self.mistake == Some(Mistake::NothingConflicts) {
            return Some((Kind::Table, 3));
        }
        let kinds = [Kind::Table, Kind::Bitmap { bits: 512 }, Kind::Graph, Kind::Sequential];
        let number = self.seed as usize * 5 + index;
        (!number.is_multiple_of(7)).then(|| (kinds[number % 4], 1 + number / 4 % 5))
    }

    /// How a replica comes back: in some runs, each of them in another way.
    pub fn recovery(&self, index: usize) -> RecoveryMode {
        let own = if self.seed % 5 == 3 { 3 * index } else { 0 };
        RecoveryMode::ALL[[3, 2, 3, 1, 3, 2, 0][((self.seed / 11) as usize + own) % 7]]
    }

    /// Checkpoints are frequent, so that logs are dropped and whoever was away needs a checkpoint.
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
        NodeOptions {
            order,
            tick: Duration::from_micros(TICK),
            checkpoint_log_bytes: [96 << 10, 256 << 10, 700 << 10][(self.seed / 5 % 3) as usize],
            checkpoint_interval: Duration::from_secs(2),
            request_timeout: Duration::from_millis([250, 600, 1500][(self.seed / 7 % 3) as usize]),
            recovery: self.recovery(index),
            // Few, so that there often is something to execute ahead of.
            burst: [1, 4, 64][(self.seed / 3 % 3) as usize],
            early_lag: [1, 4, 64][(self.seed / 9 % 3) as usize],
            early_bytes: [1, 64 << 10][(self.seed / 2 % 2) as usize],
            // Thousands of batches, eight, or one.
            flow_window: [32 << 20, 64 << 10, 1][(self.seed / 41 % 3) as usize],
            long_write: [1, 4 << 10, 128 << 10][(self.seed / 29 % 3) as usize],
            handoff: HandoffOptions {
                lag: [1, 3, 20][(self.seed / 13 % 3) as usize],
                busy_keys: 1,
                part: [1, 512, 64 << 10][(self.seed / 17 % 3) as usize],
                per_tick: [1, 4 << 10, 1 << 20][(self.seed / 19 % 3) as usize],
                cut_after: [1, 10, 1000][(self.seed / 23 % 3) as usize],
                ..HandoffOptions::default()
            },
        }
    }
}

/// A replica by its index from 0.
pub fn replica(index: usize) -> ReplicaId {
    ReplicaId::new(index as u8 + 1).unwrap()
}

/// And back.
pub fn index(replica: ReplicaId) -> usize {
    usize::from(replica.get()) - 1
}
