//! A rolling upgrade to the next release. Machines change their release when they restart, in both directions. The
//! operator restarts the remaining ones and finalizes: too early, at a random moment, during a hand-off, or just before
//! a replica crashes. It also changes the other replicated setting, the keyspace notifications.

use crate::machine::root;
use crate::operations::ClientCommand;
use crate::operations::Request;
use crate::plan::{MS, replica};
use crate::process::Input;
use crate::random::Random;
use crate::rebuilds::Votes;
use crate::world::{Next, World};
use skink_engine::command::StringCommand;
use skink_engine::directory::Directory;
use skink_engine::engine::Engine;
use skink_engine::env::Environment;
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use skink_engine::testing::model::Model;
use skink_engine::version::{ClusterVersion, NEXT_VERSION_KEY_PREFIX, Since};
use skink_replication::batch::{BatchOutcome, Refusal, WriteError};
use skink_replication::paxos::ReplicaId;

/// The releases, each as the newest cluster version that it supports.
const OLD: ClusterVersion = ClusterVersion::NEWEST;
const NEW: ClusterVersion = ClusterVersion::Next;

/// Longer than it takes both ends to learn that a session has ended.
const SESSION_END: u64 = 20 * MS;

/// An event that some runs must have.
#[derive(Debug, Clone, Copy)]
pub enum Milestone {
    /// A machine returned to the old release, with a directory that the new one had written.
    WentBack,
    /// A replica refused to finalize because a member ran the old release.
    FinalizationRefused,
    Finalized,
    /// A replica was receiving a cut from before the finalization when that was decided.
    FinalizedDuringHandoff,
    /// A replica whose checkpoint had the old version got the new one from a donor's cut.
    FinalizedByHandoff,
    NewCommandRefused,
    NewCommandExecuted,
    /// The old release refused a finalized directory.
    DirectoryRefused,
}

impl Milestone {
    pub const ALL: [Milestone; 8] = [
        Milestone::WentBack,
        Milestone::FinalizationRefused,
        Milestone::Finalized,
        Milestone::FinalizedDuringHandoff,
        Milestone::FinalizedByHandoff,
        Milestone::NewCommandRefused,
        Milestone::NewCommandExecuted,
        Milestone::DirectoryRefused,
    ];
}

/// A set of milestones.
#[derive(Debug, Clone, Copy, Default)]
pub struct Milestones([bool; Milestone::ALL.len()]);

impl Milestones {
    pub fn contains(self, milestone: Milestone) -> bool {
        self.0[milestone as usize]
    }

    fn insert_if(&mut self, milestone: Milestone, is_reached: bool) {
        self.0[milestone as usize] |= is_reached;
    }
}

/// The progress of an upgrade.
#[derive(Debug, Default)]
pub struct Upgrade {
    /// Whether the operator has begun to restart machines.
    has_begun: bool,
    /// The requests to finalize that were not refused. While there is one, no machine starts with the old release.
    open_requests: u32,
    /// When a machine last returned to the old release.
    went_back_at: u64,
    pub seen: Milestones,
}

impl Upgrade {
    /// Records what became of a client's batch. The reference log checks that none is executed too early (U1).
    pub fn note_outcome(&mut self, commands: &[ClientCommand], outcome: &BatchOutcome) {
        let is_new = commands.iter().any(|local| skink_engine::testing::plan(&local.command).since() == Since::Next);
        self.seen.insert_if(Milestone::NewCommandExecuted, is_new && outcome.is_ok());
        self.seen.insert_if(Milestone::NewCommandRefused, is_new && is_rejected(outcome, "needs cluster version"));
    }
}

fn is_rejected(outcome: &BatchOutcome, reason: &str) -> bool {
    matches!(outcome, Err(WriteError::Refused(Refusal::Rejected(text))) if text.contains(reason))
}

/// Generates a command that only the next version has.
pub fn new_command(random: &mut Random, _known: &Model, number: u64) -> Request {
    let key = format!("{NEXT_VERSION_KEY_PREFIX}{}", random.below(2)).into();
    let command = StringCommand::Append { key, bytes: number.to_string().into() }.into();
    Request { tracked: None, commands: vec![ClientCommand::ordered(command)] }
}

impl World {
    /// Returns the machines that have yet to be upgraded.
    pub fn outdated_replicas(&self) -> Vec<ReplicaId> {
        let outdated = self.machines.iter().filter(|machine| self.plan.upgrades && machine.release == OLD);
        outdated.map(|machine| replica(machine.index)).collect()
    }

    /// Returns whether a machine may meet a version that it lacks. The replica that finalizes asks only the members
    /// that it knows of.
    pub fn may_be_outdated(&self, at: usize) -> bool {
        self.machines[at].release == OLD && self.upgrade.open_requests > 0 && self.plan.spares > 0
    }

    /// Selects the release with which a machine starts.
    pub fn choose_release(&mut self, at: usize) -> Result<(), String> {
        if !self.plan.upgrades {
            return Ok(());
        }
        let (upgrade, machine) = (&mut self.upgrade, &mut self.machines[at]);
        let is_old = match machine.release {
            _ if upgrade.open_requests > 0 => false,
            OLD => !upgrade.has_begun && self.random.timing.percent(50),
            _ => self.random.timing.percent(if upgrade.has_begun { 10 } else { 30 }),
        };
        if is_old && machine.release == NEW {
            upgrade.went_back_at = self.now;
            upgrade.seen.insert_if(Milestone::WentBack, machine.verified > Instance::ZERO);
        }
        let release = if is_old { OLD } else { NEW };
        machine.release = release;
        self.note(|| format!("{at} has the release of version {release}"));
        self.check_no_way_back(at)
    }

    /// Checks that the old release refuses a stopped machine's directory, if that has seen the finalization.
    fn check_no_way_back(&mut self, at: usize) -> Result<(), String> {
        let machine = &self.machines[at];
        let environment = machine.environment(&self.plan);
        let is_sound = !machine.is_corrupt && !machine.is_faulty && machine.votes == Votes::Intact;
        if !is_sound || !Directory::at(root()).read_format(&environment).is_ok_and(|format| format.version == NEW) {
            return Ok(());
        }
        match Engine::open(Environment { supported_version: OLD, ..environment }, root(), self.plan.engine_options()) {
            Err(Fault::Incompatible { .. }) => self.upgrade.seen.insert_if(Milestone::DirectoryRefused, true),
            other => return Err(format!("UPGRADE: the old release opens the directory of {at}: {:?}", other.err())),
        }
        Ok(())
    }

    /// Acts as the operator, until the upgrade is finalized and no process of the old release is left. If the faults
    /// end first, the releases stay mixed.
    pub fn advance_upgrade(&mut self) -> Result<(), String> {
        self.upgrade.has_begun = true;
        let is_final = self.reference.version_at(self.last()) == NEW;
        let old = self.machines.iter().position(|machine| machine.release == OLD && machine.process.is_some());
        if is_final && old.is_none() || !self.has_faults && self.upgrade.open_requests == 0 {
            return Ok(());
        }
        let delay = self.random.timing.between(5 * MS, 30 * MS);
        self.plan_in(delay, Next::Upgrade);
        match old {
            Some(at) if is_final => self.crash_for_a_while(at),
            _ if !self.has_faults => Ok(()),
            Some(at) if self.random.timing.percent(4) => self.crash_for_a_while(at),
            Some(at) if self.random.timing.percent(8) => {
                self.begin_shutdown(at);
                Ok(())
            }
            _ => self.finalize(old.is_some()),
        }
    }

    /// Sometimes asks a random replica with the new release to finalize.
    fn finalize(&mut self, is_early: bool) -> Result<(), String> {
        let mut nodes = self.machines.iter().filter_map(|machine| Some(&machine.process.as_ref()?.node));
        let is_handoff = nodes.any(|node| node.handoff().is_some_and(|handoff| !handoff.is_done));
        if !is_handoff && !self.random.timing.percent(if is_early { 15 } else { 3 }) {
            return Ok(());
        }
        let at = self.random.timing.below(self.machines.len() as u64) as usize;
        let may_have_stale_session = self.now < self.upgrade.went_back_at + SESSION_END;
        if self.machines[at].process.is_none() || self.machines[at].release == OLD || may_have_stale_session {
            return Ok(());
        }
        self.upgrade.open_requests += 1;
        self.input(at, Input::Finalize);
        let next = (at + 1) % self.machines.len();
        if !is_early && self.machines[next].process.is_some() && self.random.timing.percent(30) {
            return self.crash_for_a_while(next);
        }
        Ok(())
    }

    /// Handles the outcome of a request to finalize.
    pub fn finalization_told(&mut self, must_refuse: bool, outcome: &BatchOutcome) -> Result<(), String> {
        self.note(|| format!("finalization is {outcome:?}"));
        if matches!(outcome, Err(WriteError::Refused(_))) {
            self.upgrade.open_requests -= 1;
        } else if must_refuse {
            return Err(format!("UPGRADE: finalization is {outcome:?}, although a member runs the old release"));
        }
        self.upgrade.seen.insert_if(Milestone::FinalizationRefused, is_rejected(outcome, "runs an older release"));
        Ok(())
    }

    /// Asks whichever replica leads to change the flags, and plans the next change.
    pub fn set_notifications(&mut self) {
        if !self.has_faults {
            return;
        }
        let are_on = self.reference.model().settings().notifications.are_on();
        self.plan_in(if are_on { 900 * MS } else { 100 * MS }, Next::SetNotifications);
        let choices = ["KEA", "EAn", "Ex", "Kg$lshzt", "Eg$lshzt", ""];
        let flags = choices[self.random.workload.below(choices.len() as u64) as usize].parse().unwrap();
        for at in 0..self.machines.len() {
            if self.machines[at].process.is_some() {
                self.input(at, Input::SetNotifications(flags));
            }
        }
    }

    /// Checks that a replica's state has the settings of its instance, and that its directory is never ahead of the log
    /// or behind the state (U2).
    pub fn check_version(&mut self, at: usize) -> Result<(), String> {
        let Some(process) = &self.machines[at].process else { return Ok(()) };
        let (version, recorded) = (process.engine.version(), process.engine.decided_version());
        let decided = self.reference.version_at(self.last());
        if decided == NEW && self.upgrade.open_requests == 0 {
            return Err("UPGRADE: the cluster is finalized, although every request was refused".into());
        }
        self.upgrade.seen.insert_if(Milestone::Finalized, decided == NEW);
        if !(version..=decided).contains(&recorded) {
            return Err(format!(
                "U2: {at} has recorded version {recorded}, with {version} in its state and {decided} decided"
            ));
        }
        let instance = match process.node.handoff().filter(|handoff| !handoff.is_done) {
            Some(handoff) => {
                let before = self.reference.version_at(process.node.settled());
                self.upgrade.seen.insert_if(Milestone::FinalizedDuringHandoff, version < decided);
                self.upgrade.seen.insert_if(Milestone::FinalizedByHandoff, version > before);
                handoff.instance
            }
            // A resumed hand-off has no version until it has a donor.
            None if process.node.settled() < process.node.executed() || process.node.is_full() => return Ok(()),
            None => process.node.executed(),
        };
        let (settings, expected) = (process.engine.store().settings(), self.reference.settings_at(instance));
        if settings != expected {
            return Err(format!("SETTINGS: {at} has {settings:?} at {instance}, expected {expected:?}"));
        }
        Ok(())
    }
}
