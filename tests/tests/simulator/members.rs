//! Membership changes during faults. A client requests a change at a replica, and a simulated operator follows up: it
//! gives an added member an empty disk and stops a removed one.

use crate::disk_log::Slot;
use crate::machine::Machine;
use crate::plan::{MS, TICK, index, replica};
use crate::process::Input;
use crate::world::{Next, World};
use skink_replication::paxos::{Configuration, MembershipChange};

/// How long a removed member stays connected, so that it learns of its removal.
const FAREWELL: u64 = 1000 * MS;

impl World {
    /// Returns the members of the latest decided configuration.
    pub fn members(&self) -> Vec<usize> {
        self.reference.configuration().members().iter().map(|member| index(*member)).collect()
    }

    /// Asks a random replica to add or remove a member.
    pub fn ask_for_change(&mut self) {
        if !self.has_faults {
            return;
        }
        let pause = self.random.faults.between(self.plan.change_ms * MS, 6 * self.plan.change_ms * MS);
        self.plan_in(pause, Next::Change);
        let machines = self.machines.len() as u64;
        let (at, whose) = (self.random.faults.below(machines) as usize, self.random.faults.below(machines) as usize);
        if self.machines.iter().any(|machine| machine.is_corrupt) {
            // The corrupted disk will be replaced and a new member starts empty; both at once could lose the quorum.
            return;
        }
        let Some(process) = &self.machines[at].process else { return };
        let change = match process.node.configuration().has_member(replica(whose)) {
            _ if self.needs_all_three() => return,
            true => MembershipChange::Remove { replica: replica(whose) },
            false => return self.add_member(at, whose),
        };
        self.last_loss = Some(self.now);
        self.input(at, Input::Change(change));
    }

    /// Returns whether a three-member cluster cannot tolerate another loss yet, because a leader may not know of the
    /// last loss or change. One lost disk plus one member that is removed, or added but not voting yet, would lose the
    /// quorum permanently.
    pub fn needs_all_three(&self) -> bool {
        let last = self.reference.last();
        let is_changing = |machine: &Machine| matches!(machine.log.entries.last_key_value(), Some((at, Slot::StopSign(_))) if *at > last);
        let is_recent = self.last_loss.is_some_and(|at| self.now < at + 200 * MS);
        let is_asked = |machine: &Machine| machine.process.as_ref().is_some_and(|it| it.node.awaits_change());
        self.members().len() == 3 && (is_recent || self.machines.iter().any(|it| is_changing(it) || is_asked(it)))
    }

    /// Returns whether a requested removal may still leave two members. Corruption stays hidden until it is read, and
    /// two members cannot repair it.
    pub fn may_soon_be_two(&self) -> bool {
        self.plan.spares > 0 && self.members().len() <= 4 && self.last_loss.is_some_and(|at| self.now < at + 1500 * MS)
    }

    /// Asks replica `at` to add member `whose`.
    pub fn add_member(&mut self, at: usize, whose: usize) {
        let change = MembershipChange::Add { replica: replica(whose), address: "machine:1".into() };
        self.last_loss = Some(self.now);
        self.input(at, Input::Change(change));
    }

    /// Acts as the operator: starts, stops and re-provisions machines to match the membership.
    pub fn operate(&mut self) -> Result<(), String> {
        let pause = self.random.timing.between(20 * MS, 300 * MS);
        self.plan_in(pause, Next::Operate);
        let newest = self.reference.configuration().clone();
        let has_gone_over = |machine: &Machine| {
            let is_member = newest.has_member(replica(machine.index));
            is_member && machine.process.as_ref().is_some_and(|it| it.node.configuration().id() == newest.id())
        };
        // Wait for a quorum of the new configuration; a replica reports a change only once the others can continue.
        if self.machines.iter().filter(|machine| has_gone_over(machine)).count() < newest.majority() {
            return Ok(());
        }
        for at in 0..self.machines.len() {
            let seat = self.machines[at].seat;
            let was_out = |since| self.reference.has_been_out(replica(at), since);
            match (newest.has_member(replica(at)), seat) {
                (true, Some(since)) if !was_out(since) => {}
                // A former member rejoins with a new disk.
                (true, _) => {
                    self.end(at)?;
                    self.machines[at].seat = Some(newest.id());
                    self.replace_disk(at);
                    let delay = self.random.timing.between(MS, 300 * MS);
                    self.plan_in(delay, Next::Start(at));
                }
                // Leave a removed member running for a while, so that it can learn of its removal.
                (false, Some(_)) if !self.has_faults || self.random.timing.percent(20) => {
                    self.end(at)?;
                    self.machines[at].seat = None;
                }
                (false, _) => {}
            }
        }
        Ok(())
    }

    /// Handles an acknowledged removal: the replica can be stopped immediately, and its disk is no longer needed.
    pub fn removal_told(&mut self, at: usize) -> Result<(), String> {
        if self.reference.configuration().has_member(replica(at)) || self.machines[at].seat.is_none() {
            return Ok(());
        }
        self.machines[at].seat = None;
        self.end(at)
    }

    /// Returns whether both replicas are running and each considers the other a member or is waiting for it.
    pub fn know_each_other(&self, a: usize, b: usize) -> bool {
        let knows = |one: usize, other: usize| {
            let process = self.machines[one].process.as_ref();
            process.is_some_and(|it| {
                let are_members = [one, other].iter().all(|who| it.node.configuration().has_member(replica(*who)));
                are_members || it.node.awaited().contains(&replica(other))
            })
        };
        knows(a, b) && knows(b, a)
    }

    /// Handles a replica's switch of configuration: it connects to new members and later disconnects from removed ones.
    pub fn members_changed(&mut self, at: usize) {
        let life = self.machines[at].life;
        for peer in (0..self.machines.len()).filter(|peer| *peer != at) {
            let delay = self.random.network.between(MS, 10 * MS);
            self.plan_in(delay, Next::Connect(at.min(peer), at.max(peer)));
        }
        self.plan_in(FAREWELL, Next::Part { at, life });
    }

    /// Disconnects a replica from all non-members.
    pub fn part(&mut self, at: usize) {
        for peer in (0..self.machines.len()).filter(|peer| *peer != at) {
            if !self.know_each_other(at, peer) {
                self.cut(at, peer, TICK);
            }
        }
    }

    /// Lets a replica that knows no leader ask all reachable peers for their configuration.
    pub fn look_around(&mut self, at: usize) {
        let needs_discovery = self.machines[at].process.as_ref().is_some_and(|process| process.node.needs_discovery());
        for peer in (0..self.machines.len()).filter(|peer| needs_discovery && *peer != at) {
            let told = self.machines[peer].process.as_ref().map(|process| process.node.configuration().clone());
            if let Some(configuration) = told
                && self.network.is_passable(at, peer, self.now)
            {
                self.input(at, Input::Discovered { peer: replica(peer), configuration });
            }
        }
    }

    /// Returns the configuration that a replica's new disk starts with, as its peers would report it.
    pub fn known_configuration(&self, at: usize) -> Option<Configuration> {
        let newest = self.reference.configuration();
        newest.has_member(replica(at)).then(|| newest.clone())
    }
}
