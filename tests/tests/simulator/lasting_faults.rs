//! Liveness under faults that never heal. While an up-to-date replica reaches a quorum, writes and scripts must resume
//! within a bound and after a few elections. From then on they must keep succeeding, without any election.
//!
//! These runs use the server's timeouts, and each replica keeps its own clients.

use crate::campaign::number;
use crate::plan::{MS, Plan, index};
use crate::world::{Next, World};
use skink_replication::node::{HandoffOptions, NodeOptions};
use skink_replication::paxos::{self, Rule, Rules, Ticks};
use skink_replication::recovery::RecoveryMode;
use std::collections::BTreeSet;
use std::time::Duration;

/// The pause after each write and script call, which keeps these long runs cheap.
pub const CLIENT_PAUSE: u64 = 150 * MS;
/// The time after which the transport ends a silent session.
const SILENCE: u64 = 3000 * MS;
/// The time of a WAL write on a slow disk. Heartbeats are still answered in time.
const SLOW_WRITE: u64 = 80 * MS;
const FOREVER: u64 = 3_600_000 * MS;
/// Progress is required in each of these windows. Together they outlast the sessions of silent links.
const WINDOW_MS: u64 = 1000;
const WINDOWS: u64 = 4;

/// What has happened since the last check.
#[derive(Debug, Default)]
pub struct Progress {
    /// The replicas that have acknowledged a write, and a script call.
    pub writes: BTreeSet<usize>,
    pub calls: BTreeSet<usize>,
    pub elections: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The link between the leader and a follower breaks. With five members, another may be down.
    BrokenLink,
    /// The same, and the leader pauses for about as long as an election takes.
    Rivals,
    /// All links of the leader break.
    IsolatedLeader,
    /// All links of a follower break.
    IsolatedFollower,
    /// All followers are in a long hand-off, and the leader pauses until one of them is elected.
    RecoveringLeader,
    /// The same, and the link between the old and the new leader breaks.
    UnreachableRecoveringLeader,
    /// The leader's disk becomes slow. With five members, so does another.
    SlowLeaderDisk,
    /// So many disks become slow that every quorum has one.
    SlowDisks,
    /// The leader's disk is slow for three seconds.
    BrieflySlowDisk,
}

const FAULTS: [Fault; 9] = [
    Fault::BrokenLink,
    Fault::Rivals,
    Fault::IsolatedLeader,
    Fault::IsolatedFollower,
    Fault::RecoveringLeader,
    Fault::UnreachableRecoveringLeader,
    Fault::SlowLeaderDisk,
    Fault::SlowDisks,
    Fault::BrieflySlowDisk,
];

impl Fault {
    /// Returns the milliseconds after which the cluster must work again, and the most elections until then.
    fn bounds(self) -> (u64, u64) {
        match self {
            Fault::BrokenLink => (2000, 1),
            Fault::Rivals => (2500, 3),
            Fault::IsolatedLeader => (1000, 2),
            Fault::IsolatedFollower => (0, 0),
            Fault::RecoveringLeader => (2000, 4),
            Fault::UnreachableRecoveringLeader => (7000, 5),
            Fault::SlowLeaderDisk => (8500, 1),
            Fault::SlowDisks => (5000, 0),
            Fault::BrieflySlowDisk => (2000, 0),
        }
    }
}

/// Returns a plan in which each member has a client that writes and one that calls scripts.
pub fn plan(seed: u64, members: usize) -> Plan {
    Plan {
        members,
        clients: members,
        spares: 0,
        loses_syncs: false,
        flushes: false,
        collections: false,
        scripts: true,
        queues: false,
        upgrades: false,
        retention: None,
        has_lasting_faults: true,
        ..Plan::of_seed(seed, Rules::default(), None)
    }
}

/// Adapts a plan's options to these runs.
pub fn node_options(plan: &Plan, options: NodeOptions) -> NodeOptions {
    let ticks = Ticks { election: 20, resend: 40, retry: 5, probe: 10, stall: 40 };
    let fast = HandoffOptions { lag: 5, ..HandoffOptions::default() };
    let slow = HandoffOptions { part: 1, per_tick: 1, max_pause: 100, ..fast };
    NodeOptions {
        order: paxos::Options { ticks, gate: plan.gate, rules: plan.rules, ..paxos::Options::default() },
        request_timeout: Duration::from_secs(5),
        flow_window: 32 << 20,
        out_of_order_bytes: 32 << 20,
        recovery: RecoveryMode::Handoff,
        handoff: if plan.has_slow_donors { slow } else { fast },
        ..options
    }
}

impl World {
    /// Returns the leader that a replica follows.
    pub fn leader_of(&self, at: usize) -> Result<usize, String> {
        let leader = self.machines[at].process.as_ref().and_then(|process| process.node.status().leader);
        leader.map(index).ok_or_else(|| format!("STUCK: {at} knows no leader"))
    }

    /// Resets a link for good, or silences it in one direction or both, depending on the seed.
    fn break_link(&mut self, a: usize, b: usize) {
        let (directions, timeout) = match self.plan.seed % 4 {
            0 => (vec![(a, b), (b, a)], 0),
            1 => (vec![(a, b), (b, a)], SILENCE),
            2 => (vec![(a, b)], SILENCE),
            _ => (vec![(b, a)], SILENCE),
        };
        for (from, to) in directions {
            self.network.link(from, to).blocked_until = FOREVER;
        }
        if let Some(session) = self.network.session(a, b) {
            self.plan_in(timeout, Next::Silence { a, b, session });
        }
    }

    /// Injects a fault, and returns how many replicas must then acknowledge writes, and how many script calls.
    fn inject(&mut self, fault: Fault) -> Result<(usize, usize), String> {
        let (members, leader) = (self.plan.members, self.leader_of(0)?);
        let mut followers: Vec<usize> = (0..members).filter(|at| *at != leader).collect();
        followers.rotate_left(self.random.faults.below(members as u64 - 1) as usize);
        match fault {
            Fault::BrokenLink | Fault::Rivals => {
                self.break_link(leader, followers[0]);
                if fault == Fault::Rivals {
                    self.machines[leader].paused_until = self.now + self.random.faults.between(300, 700) * MS;
                }
                if members == 5 && self.random.faults.percent(50) {
                    self.end(followers[1])?;
                    return Ok((members - 1, members - 1));
                }
                Ok((members, members))
            }
            Fault::IsolatedLeader | Fault::IsolatedFollower => {
                let isolated = if fault == Fault::IsolatedLeader { leader } else { followers[0] };
                (0..members).filter(|at| *at != isolated).for_each(|at| self.break_link(isolated, at));
                Ok((members - 1, members - 1))
            }
            Fault::RecoveringLeader | Fault::UnreachableRecoveringLeader => {
                // The restarted replicas will send the old leader what it misses, at the full rate.
                self.plan.has_slow_donors = false;
                for at in &followers {
                    self.end(*at)?;
                    self.run_for(700)?;
                    self.start(*at)?;
                    self.run_for(200)?;
                }
                self.machines[leader].paused_until = self.now + 2000 * MS;
                self.run_for(2000)?;
                // During a hand-off, a write may have to wait for its keys.
                if fault == Fault::RecoveringLeader {
                    return Ok((1, members));
                }
                self.break_link(leader, self.leader_of(followers[0])?);
                Ok((1, members - 1))
            }
            Fault::SlowLeaderDisk | Fault::SlowDisks => {
                let count = match fault {
                    Fault::SlowDisks => self.random.faults.between(members as u64 / 2, members as u64 - 1) as usize,
                    _ => members / 2 - 1,
                };
                followers[..count].iter().chain([&leader]).for_each(|at| self.machines[*at].write_delay = SLOW_WRITE);
                Ok((1, 1))
            }
            Fault::BrieflySlowDisk => {
                self.machines[leader].write_delay = SLOW_WRITE;
                self.run_for(3000)?;
                self.machines[leader].write_delay = 0;
                Ok((members, members))
            }
        }
    }

    fn run_with_lasting(&mut self, fault: Fault) -> Result<(), String> {
        self.has_faults = false;
        let start_ms = self.random.faults.between(1000, 1200);
        self.run_for(start_ms)?;
        self.progress = Progress::default();
        let ((writers, callers), (settle_ms, max_elections)) = (self.inject(fault)?, fault.bounds());
        self.run_for(settle_ms)?;
        if self.progress.elections > max_elections {
            return Err(format!("UNREST: {} elections", self.progress.elections));
        }
        if fault == Fault::SlowLeaderDisk && self.machines[self.leader_of(0)?].write_delay > 0 {
            return Err("SLOW: a replica with a slow disk leads".into());
        }
        for window in 0..WINDOWS {
            self.progress = Progress::default();
            self.run_for(WINDOW_MS)?;
            let progress = &self.progress;
            if progress.elections > 0 {
                return Err(format!("UNREST in window {window}: {progress:?}"));
            }
            if progress.writes.len() < writers || progress.calls.len() < callers {
                return Err(format!("STUCK in window {window}: {progress:?}"));
            }
        }
        Ok(())
    }
}

/// Runs one seed. Any four consecutive seeds break links in every way.
fn run(fault: Fault, seed: u64, rules: Rules) -> Result<(), String> {
    let has_slow_donors = matches!(fault, Fault::RecoveringLeader | Fault::UnreachableRecoveringLeader);
    // Four hand-offs are expensive to simulate, so they are rarer.
    let is_large = if has_slow_donors { seed % 7 == 6 } else { (seed + fault as u64) % 3 == 2 };
    let members = if is_large { 5 } else { 3 };
    let mut world = World::new(Plan { rules, has_slow_donors, ..plan(seed, members) });
    let path = std::env::var_os("SKINK_SIM_TRACE");
    world.trace = path.as_ref().map(|_| String::new());
    let result = world.run_with_lasting(fault);
    if let (Some(path), Some(trace), Err(_)) = (path, &world.trace, &result) {
        std::fs::write(path, trace).unwrap();
    }
    result.map_err(|what| format!("{what} ({fault:?}, SKINK_SIM_FIRST={seed} SKINK_SIM_COUNT=1)"))
}

#[test]
#[ignore = "slow: simulates each fault with several seeds"]
fn work_resumes_under_a_stable_leader() {
    let first = number("SKINK_SIM_FIRST").unwrap_or(0);
    let seeds = first..first + number("SKINK_SIM_COUNT").unwrap_or(4);
    let results = seeds.flat_map(|seed| FAULTS.map(|fault| run(fault, seed, Rules::default())));
    let failures: Vec<String> = results.filter_map(Result::err).collect();
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
#[ignore = "slow: searches for a failing seed for each rule"]
fn disabled_leadership_rules_are_detected() {
    for (rule, fault, kind) in [
        (Rule::PreferUpToDate, Fault::RecoveringLeader, "STUCK"),
        (Rule::PreferConnected, Fault::BrokenLink, "STUCK"),
        (Rule::OutbidOnlyFailed, Fault::Rivals, "UNREST"),
    ] {
        let mut failures = (0..crate::MAX_SEEDS).filter_map(|seed| run(fault, seed, Rules::without(&[rule])).err());
        let what = failures.find(|what| what.starts_with(kind)).unwrap_or_else(|| panic!("{rule:?} was not detected"));
        println!("{rule:?}: {what}");
    }
}
