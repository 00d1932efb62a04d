//! The end of all faults: everybody runs and reaches everybody, and everything must come to an end.

use crate::plan::MS;
use crate::world::{Next, World};
use skink_engine::env::sim::Faults;

/// Operations that are answered in a second, at least, when all is well.
const MIN_PACE: u64 = 20;
/// Times that a member is asked for one more.
const TRIES: u32 = 5;
/// Ticks in which everything must come to an end. With parts of one version a hand-off takes some seconds.
const LAST_TICKS: u64 = 1500;
/// Ticks for one old payload where givers have a byte in a tick: they owe four for it, have room in the fifth, and one is for the way.
const STINGY_TICKS: u64 = 6;

impl World {
    fn heal(&mut self) -> Result<(), String> {
        self.has_faults = false;
        self.note(|| "all is well".to_owned());
        for a in 0..self.machines.len() {
            let machine = &mut self.machines[a];
            (machine.slow_until, machine.paused_until, machine.full_until) = (0, 0, 0);
            // The power that is off comes back with a start.
            if machine.disk.is_powered() {
                machine.is_faulty = false;
                machine.disk.set_faults(Faults::default());
            }
            self.plan_in(MS, Next::Start(a));
            for b in 0..self.machines.len() {
                let link = self.network.link(a, b);
                (link.blocked_until, link.refused_until) = (0, 0);
            }
            self.wake(a);
        }
        for a in 0..self.machines.len() {
            for b in a + 1..self.machines.len() {
                self.cut(a, b, 20 * MS);
                self.plan_in(30 * MS, Next::Connect(a, b));
            }
        }
        Ok(())
    }

    /// Two can't let one in that has lost its disk: a third one comes before that.
    fn add_to_two(&mut self) -> Result<(), String> {
        // One that is being handed the state refuses.
        for _ in 0..3 * TRIES {
            let members = self.members();
            if members.len() > self.reference.configuration().majority() {
                return Ok(());
            }
            let Some(next) = (0..self.machines.len()).find(|at| !members.contains(at)) else { return Ok(()) };
            self.add_member(members[0], next);
            self.run_for(1000)?;
        }
        Err("STUCK: two members take no third one".into())
    }

    /// Whoever has forgotten what it had said to be durable catches up, with the right state, or has found damage and got another disk.
    fn await_forgetful(&mut self) -> Result<(), String> {
        let Some(at) = self.machines.iter().position(|machine| machine.has_forgotten) else { return Ok(()) };
        let last = self.reference.last();
        for _ in 0..1500 {
            let node = self.machines[at].process.as_ref().map(|process| &process.node);
            if !self.machines[at].has_forgotten {
                return Ok(());
            }
            if node.is_some_and(|node| node.settled() >= last && node.is_in_order()) {
                return self.look_at_every_key(at)?.or_else(|fault| self.failed(at, &fault));
            }
            self.run_for(10)?;
        }
        Err(format!("STUCK: {at} has forgotten something, and {}", self.what_is_left(at).unwrap_or_default()))
    }

    /// Disks with damage are replaced, when all others have what is on them.
    fn replace_damaged(&mut self) -> Result<(), String> {
        if self.machines.iter().any(|machine| machine.is_damaged) {
            self.add_to_two()?;
        }
        for at in 0..self.machines.len() {
            if self.machines[at].is_damaged {
                self.crash_for_a_while(at)?;
                self.replace_disk(at);
            }
        }
        Ok(())
    }

    /// A whole run: faults, then health.
    pub fn run(&mut self) -> Result<(), String> {
        self.run_for(self.plan.faulty_ms)?;
        self.heal()?;
        self.run_for(1500)?;
        self.await_forgetful()?;
        self.replace_damaged()?;
        self.run_for(2000)?;
        // Replicas that were handed the state by one whose disk is gone begin again after some seconds.
        let mut pace = 0;
        for _ in 0..6 {
            let answered = self.clients.answered;
            self.run_for(1000)?;
            pace = self.clients.answered - answered;
            if pace >= MIN_PACE {
                break;
            }
        }
        if pace < MIN_PACE {
            return Err(format!("STUCK: {pace} operations are answered in a second in which all is well"));
        }
        self.clients.have_stopped = true;
        for _ in 0..LAST_TICKS + self.ticks_of_a_stingy_replay() {
            if self.is_at_rest() {
                break;
            }
            self.run_for(10)?;
        }
        self.check_rest()?;
        self.check_end()
    }

    /// How long the plan itself holds back whoever is furthest behind; not at all, unless givers have a byte in a tick.
    fn ticks_of_a_stingy_replay(&self) -> u64 {
        let is_stingy = self.plan.node_options(0).handoff.per_tick == 1;
        let running = self.members().into_iter().filter_map(|at| self.machines[at].process.as_ref());
        let lags = running.map(|process| self.reference.last().get().saturating_sub(process.node.executed().get()));
        lags.max().filter(|_| is_stingy).map_or(0, |lag| lag * STINGY_TICKS)
    }

    fn is_at_rest(&self) -> bool {
        self.clients.are_idle() && self.members().into_iter().all(|at| self.what_is_left(at).is_none())
    }

    /// Why a machine is not done.
    fn what_is_left(&self, at: usize) -> Option<String> {
        let Some(process) = &self.machines[at].process else { return Some("is down".into()) };
        let (executed, last) = (process.node.executed(), self.reference.last());
        if executed != last {
            return Some(format!("has executed {executed} of {last}"));
        }
        // Else its state could not be compared with the model's.
        if process.node.settled() != executed || !process.node.is_in_order() || process.node.is_full() {
            return Some(format!("is at no instance: {:?}, {:?}", process.node.status().own(), process.node.handoff()));
        }
        let outstanding = process.node.outstanding();
        (outstanding > 0 && !process.node.is_taking_checkpoint())
            .then(|| format!("has {outstanding} batches under way"))
    }

    fn check_rest(&self) -> Result<(), String> {
        if !self.clients.are_idle() {
            return Err("STUCK: clients wait, and all is well".into());
        }
        match self.members().into_iter().find_map(|at| Some((at, self.what_is_left(at)?))) {
            Some((at, what)) => Err(format!("STUCK: {at} {what}")),
            None => Ok(()),
        }
    }
}
