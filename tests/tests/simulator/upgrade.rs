//! The operator finalizes an upgrade: at a random moment, during a hand-off, or just before a replica crashes. It also
//! changes the other replicated setting, the keyspace notifications.

use crate::plan::MS;
use crate::process::Input;
use crate::world::{Next, World};
use skink_engine::command::ClusterVersion;

/// How finalization met recovery in a run.
#[derive(Debug, Clone, Copy, Default)]
pub struct Finalization {
    /// A replica was receiving a cut from before the finalization when that was decided.
    pub during_handoff: bool,
    /// A replica whose checkpoint had the old version got the new one from a donor's cut.
    pub by_handoff: bool,
}

impl World {
    /// Asks a random replica to finalize, and tries again later until that is decided.
    pub fn finalize(&mut self) -> Result<(), String> {
        if self.reference.version_at(self.last()) == ClusterVersion::NEWEST || !self.has_faults {
            return Ok(());
        }
        let delay = self.random.timing.between(5 * MS, 30 * MS);
        self.plan_in(delay, Next::Finalize);
        let mut nodes = self.machines.iter().filter_map(|machine| Some(&machine.process.as_ref()?.node));
        let is_handoff = nodes.any(|node| node.handoff().is_some_and(|handoff| !handoff.is_done));
        if !is_handoff && !self.random.timing.percent(3) {
            return Ok(());
        }
        let at = self.random.timing.below(self.machines.len() as u64) as usize;
        self.input(at, Input::Finalize);
        let next = (at + 1) % self.machines.len();
        if self.machines[next].process.is_some() && self.random.timing.percent(30) {
            return self.crash_for_a_while(next);
        }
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
        if !(version..=decided).contains(&recorded) {
            return Err(format!(
                "U2: {at} has recorded version {recorded}, with {version} in its state and {decided} decided"
            ));
        }
        let instance = match process.node.handoff().filter(|handoff| !handoff.is_done) {
            Some(handoff) => {
                self.finalization.during_handoff |= version < decided;
                self.finalization.by_handoff |= version > self.reference.version_at(process.node.settled());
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
