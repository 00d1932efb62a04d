//! Members that come and go while all else goes wrong: somebody asks a replica for a change, and an operator does what that
//! takes, an empty disk for who comes in, an end for who went.

use crate::disk_log::Slot;
use crate::machine::Machine;
use crate::plan::{MS, TICK, index, replica};
use crate::process::Input;
use crate::world::{Next, World};
use skink_replication::paxos::{Configuration, MembershipChange};

/// How long those who are no members any more are talked to, so that they hear of it.
const FAREWELL: u64 = 1000 * MS;

impl World {
    /// Those who are members after all that is known to be decided.
    pub fn members(&self) -> Vec<usize> {
        self.reference.configuration().members().iter().map(|member| index(*member)).collect()
    }

    /// Somebody asks a replica for one member more, or one less.
    pub fn ask_for_change(&mut self) {
        if !self.has_faults {
            return;
        }
        let pause = self.random.between(self.plan.change_ms * MS, 6 * self.plan.change_ms * MS);
        self.plan_in(pause, Next::Change);
        let machines = self.machines.len() as u64;
        let (at, whose) = (self.random.below(machines) as usize, self.random.below(machines) as usize);
        if self.machines.iter().any(|machine| machine.is_damaged) {
            // Its disk will be replaced, as will that of who comes in: both at once may be too many.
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

    /// Whether another loss would come before a leader can know of the last, or of a change: of three, one without its disk and one that is
    /// removed, or is added and has no vote yet, leave no majority for good.
    pub fn needs_all_three(&self) -> bool {
        let last = self.reference.last();
        let is_changing = |machine: &Machine| matches!(machine.log.entries.last_key_value(), Some((at, Slot::StopSign(_))) if *at > last);
        let is_recent = self.last_loss.is_some_and(|at| self.now < at + 200 * MS);
        let is_asked = |machine: &Machine| machine.process.as_ref().is_some_and(|it| it.node.awaits_change());
        self.members().len() == 3 && (is_recent || self.machines.iter().any(|it| is_changing(it) || is_asked(it)))
    }

    /// Whether a removal that was asked for may still leave two. Nobody knows of damage before it is met, and two can't make up for it.
    pub fn may_soon_be_two(&self) -> bool {
        self.plan.spares > 0 && self.members().len() <= 4 && self.last_loss.is_some_and(|at| self.now < at + 1500 * MS)
    }

    /// Asks a replica for another member.
    pub fn add_member(&mut self, at: usize, whose: usize) {
        let change = MembershipChange::Add { replica: replica(whose), address: "machine:1".into() };
        self.last_loss = Some(self.now);
        self.input(at, Input::Change(change));
    }

    /// The operator looks which machines have to run, and with which disks.
    pub fn operate(&mut self) -> Result<(), String> {
        let pause = self.random.between(20 * MS, 300 * MS);
        self.plan_in(pause, Next::Operate);
        let newest = self.reference.configuration().clone();
        let has_gone_over = |machine: &Machine| {
            let is_member = newest.has_member(replica(machine.index));
            is_member && machine.process.as_ref().is_some_and(|it| it.node.configuration().id() == newest.id())
        };
        // Whoever is told of a change sooner is told by one who knows that the others can go on.
        if self.machines.iter().filter(|machine| has_gone_over(machine)).count() < newest.majority() {
            return Ok(());
        }
        for at in 0..self.machines.len() {
            let seat = self.machines[at].seat;
            let was_out = |since| self.reference.has_been_out(replica(at), since);
            match (newest.has_member(replica(at)), seat) {
                (true, Some(since)) if !was_out(since) => {}
                // Who was a member before, and comes again, comes with another disk.
                (true, _) => {
                    self.end(at)?;
                    self.machines[at].seat = Some(newest.id());
                    self.replace_disk(at);
                    let delay = self.random.between(MS, 300 * MS);
                    self.plan_in(delay, Next::Start(at));
                }
                // For a while it may hear by itself that it is none any more.
                (false, Some(_)) if !self.has_faults || self.random.percent(20) => {
                    self.end(at)?;
                    self.machines[at].seat = None;
                }
                (false, _) => {}
            }
        }
        Ok(())
    }

    /// Whoever asked for a removal hears that it is done: the replica can be stopped at once, and its disk is not needed.
    pub fn removal_told(&mut self, at: usize) -> Result<(), String> {
        if self.reference.configuration().has_member(replica(at)) || self.machines[at].seat.is_none() {
            return Ok(());
        }
        self.machines[at].seat = None;
        self.end(at)
    }

    /// Whether both run, and each is a member to the other, or one that it waits for.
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

    /// A replica has gone over: it talks to those who came in, and soon no more to those who went.
    pub fn members_changed(&mut self, at: usize) {
        let life = self.machines[at].life;
        for peer in (0..self.machines.len()).filter(|peer| *peer != at) {
            let delay = self.random.between(MS, 10 * MS);
            self.plan_in(delay, Next::Connect(at.min(peer), at.max(peer)));
        }
        self.plan_in(FAREWELL, Next::Part { at, life });
    }

    /// It talks to members alone from now on.
    pub fn part(&mut self, at: usize) {
        for peer in (0..self.machines.len()).filter(|peer| *peer != at) {
            if !self.know_each_other(at, peer) {
                self.cut(at, peer, TICK);
            }
        }
    }

    /// Who knows of nobody that leads asks all that it can reach which members there are.
    pub fn look_around(&mut self, at: usize) {
        let is_looking = self.machines[at].process.as_ref().is_some_and(|process| process.node.is_looking());
        for peer in (0..self.machines.len()).filter(|peer| is_looking && *peer != at) {
            let told = self.machines[peer].process.as_ref().map(|process| process.node.configuration().clone());
            if let Some(configuration) = told
                && self.network.is_passable(at, peer, self.now)
            {
                self.input(at, Input::Discovered { peer: replica(peer), configuration });
            }
        }
    }

    /// What a new disk of a replica begins with: others tell it which members there are.
    pub fn known_configuration(&self, at: usize) -> Option<Configuration> {
        let newest = self.reference.configuration();
        newest.has_member(replica(at)).then(|| newest.clone())
    }
}
