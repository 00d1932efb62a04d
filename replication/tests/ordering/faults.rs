//! Fault injection, and the checks that follow once the faults end.

use crate::disk::replica;
use crate::replica::{Replica, Running};
use crate::world::{Next, Side, World};
use skink_replication::paxos::{Barrier, Entry, Event};

impl World {
    pub fn start(&mut self, at: usize) -> Result<(), String> {
        let (initial, options) = (self.initial_state(&self.replicas[at].configuration), self.options());
        self.replicas[at].disk.checkpoint = self.replicas[at].disk.checkpoint.or(initial);
        self.replicas[at].start(options)?;
        for peer in (0..self.plan.members).filter(|peer| *peer != at) {
            let delay = self.random.network.between(1, 10);
            self.plan_at(self.now + delay, Next::Connect(at.min(peer), at.max(peer)));
        }
        Ok(())
    }

    /// Ends a session. Each end notices independently, and a few in-flight messages arrive late.
    pub fn cut(&mut self, a: usize, b: usize) {
        let Some(session) = self.network.session(a, b) else { return };
        for (from, to, bytes) in self.network.cut(a, b) {
            if self.has_faults && self.random.network.percent(30) {
                let delay = self.random.network.between(5, 300);
                self.plan_at(self.now + delay, Next::Late { from, to, bytes });
            }
        }
        for (at, peer) in [(a, b), (b, a)] {
            let (life, delay) = (self.replicas[at].life, self.random.network.between(0, 15));
            self.plan_at(self.now + delay, Next::Disconnected { at, life, peer, session });
        }
    }

    fn crash(&mut self, at: usize) -> Result<(), String> {
        for peer in 0..self.plan.members {
            self.cut(at, peer);
        }
        self.replicas[at].crash(&mut self.random.damage)
    }

    pub fn crash_for_a_while(&mut self, at: usize) -> Result<(), String> {
        if self.replicas[at].running.is_some() {
            self.crash(at)?;
        }
        let delay = self.random.damage.between(10, 300);
        self.plan_at(self.now + delay, Next::Start(at));
        Ok(())
    }

    pub fn replace_disk(&mut self, at: usize) -> Result<(), String> {
        self.crash_for_a_while(at).map(|()| self.replicas[at].lose_disk())
    }

    /// Returns whether a disk may be lost safely: all members are running, voting and nearly up to date.
    pub fn may_lose_disk(&self, at: usize) -> bool {
        let executed = self.agreement.len() as u64;
        let is_whole = |index: usize| {
            let running = self.replicas[index].running.as_ref();
            running.is_some_and(|it| it.executed.get() + 5 >= executed)
        };
        let members = self.members();
        self.is_settled() && members.len() > 2 && members.contains(&at) && members.into_iter().all(is_whole)
    }

    /// Lets `candidate` campaign while it reaches only `other`, which then loses its disk. A third replica later joins
    /// the candidate's side of the partition.
    fn split(&mut self, candidate: usize, other: usize) -> Result<(), String> {
        let rest: Vec<usize> = (0..self.plan.members).filter(|rest| ![candidate, other].contains(rest)).collect();
        let (third, meeting) =
            (rest[self.random.damage.below(rest.len() as u64) as usize], self.random.damage.between(100, 600));
        let (soon, later) = (self.random.damage.between(5, 40), self.random.damage.between(40, 600));
        for at in rest {
            self.block(other, at, soon + 1);
            let long = meeting + if at == third { 0 } else { self.random.damage.between(20, 200) };
            self.block(candidate, at, long);
            self.block(at, candidate, long);
            self.plan_in(meeting, Next::Part(third, at));
        }
        for _ in 0..self.random.damage.between(1, 4) {
            self.replicas[candidate].running.iter_mut().for_each(|running| running.protocol.campaign());
        }
        self.plan_in(soon, Next::LoseDisk { at: other, apart_from: candidate });
        if self.random.damage.percent(50) {
            let at = self.random.damage.below(self.plan.members as u64) as usize;
            self.plan_in(later, Next::LoseDisk { at, apart_from: at });
        }
        self.event(candidate, Event::Tick)
    }

    pub fn part(&mut self, a: usize, b: usize) {
        let long = if self.has_faults { self.random.damage.between(100, 1200) } else { 0 };
        self.block(a, b, long);
        self.block(b, a, long);
    }

    /// Loses a disk, unless that would leave no quorum. A new disk counts as lost until it has executed its barrier.
    pub fn lose_disk_in_split(&mut self, at: usize, apart_from: usize) -> Result<(), String> {
        let is_lost = |other: &&Replica| {
            let barrier = Entry::Barrier(Barrier { replica: replica(other.index), incarnation: other.incarnation });
            let has_all = |it: &Running| self.agreement.has_within(it.executed, &barrier);
            other.index == at || other.has_lost_disk && !other.running.as_ref().is_some_and(has_all)
        };
        if !self.has_faults || self.replicas.iter().filter(is_lost).count() > self.plan.members / 2 {
            return Ok(());
        }
        self.replace_disk(at)?;
        self.part(at, apart_from);
        Ok(())
    }

    pub fn fault(&mut self) -> Result<(), String> {
        if !self.has_faults {
            return Ok(());
        }
        // The fault rate depends on the seed.
        let calm = [30, 80, 200, 500][(self.plan.seed % 4) as usize];
        let pause = self.random.faults.between(1, calm);
        self.plan_at(self.now + pause, Next::Fault);
        let members = self.plan.members as u64;
        let (a, b) = (self.random.faults.below(members) as usize, self.random.faults.below(members) as usize);
        let long = 1 << self.random.faults.between(3, 10);
        if self.plan.has_splits && a != b && self.random.faults.percent(pause.min(400) / 8) {
            return self.split(a, b);
        }
        match self.random.faults.below(100) {
            0..=24 if a != b => {
                self.cut(a, b);
                let delay = self.random.damage.between(1, 200);
                self.plan_at(self.now + delay, Next::Connect(a.min(b), a.max(b)));
            }
            25..=39 => self.block(a, b, long),
            40..=44 => (0..self.plan.members).for_each(|to| self.block(a, to, long)),
            45..=49 => (0..self.plan.members).for_each(|from| self.block(from, a, long)),
            50..=54 => {
                for other in 0..self.plan.members {
                    self.block(a, other, long);
                    self.block(other, a, long);
                }
            }
            55..=64 => self.replicas[a].slow_until = self.now + long / 2,
            65..=84 if self.replicas[a].running.is_some() => {
                self.crash(a)?;
                let delay = self.random.damage.between(10, 2 * long);
                self.plan_at(self.now + delay, Next::Start(a));
            }
            85..=86 if self.may_lose_disk(a) => {
                self.crash(a)?;
                self.replicas[a].lose_disk();
                let delay = self.random.damage.between(10, 2 * long);
                self.plan_at(self.now + delay, Next::Start(a));
            }
            87..=89 => {
                // Crash all replicas at once, as in a power failure.
                for at in 0..self.plan.members {
                    if self.replicas[at].running.is_some() {
                        self.crash(at)?;
                    }
                    let delay = self.random.damage.between(10, 100);
                    self.plan_at(self.now + delay, Next::Start(at));
                }
            }
            90..=94 if a != b => {
                if let Some(session) = self.network.session(a, b) {
                    // For a while, only one end considers the session lost.
                    let session = skink_replication::paxos::SessionNumber::new(session);
                    self.cut(a, b);
                    self.event(a, Event::Disconnected { peer: replica(b), session })?;
                    self.plan_at(self.now + 1, Next::Connect(a.min(b), a.max(b)));
                }
            }
            // Send an unrequested checkpoint: a replica may fetch one to repair its state, or get a late answer.
            95..=99 if a != b => {
                if let Some(checkpoint) = self.replicas[b].disk.checkpoint {
                    self.plan_in(1, Next::Side { from: b, to: a, message: Side::Checkpoint(checkpoint) });
                }
            }
            _ => {}
        }
        Ok(())
    }

    pub fn block(&mut self, from: usize, to: usize, long: u64) {
        if from != to {
            let until = self.now + long;
            let link = self.network.link(from, to);
            link.blocked_until = link.blocked_until.max(until);
        }
    }

    /// Ends all faults: every replica runs and reaches every other.
    fn heal(&mut self) {
        self.has_faults = false;
        for a in 0..self.plan.members {
            self.replicas[a].slow_until = 0;
            self.plan_at(self.now + 1, Next::Start(a));
            (0..self.plan.members).for_each(|b| self.network.link(a, b).blocked_until = 0);
        }
        self.connect_all(!self.plan.keeps_sessions);
    }

    /// Connects all pairs of replicas. With `is_anew`, existing sessions are replaced too.
    pub fn connect_all(&mut self, is_anew: bool) {
        for a in 0..self.plan.members {
            for b in a + 1..self.plan.members {
                if is_anew {
                    self.cut(a, b);
                }
                self.plan_at(self.now + 30, Next::Connect(a, b));
            }
        }
    }

    /// Stalls the leader's WAL writes in an otherwise healthy cluster. The others must continue without it.
    fn stall_leader(&mut self) -> Result<(), String> {
        let Some(leader) = self.replicas.iter().position(Replica::leads) else { return Ok(()) };
        self.replicas[leader].slow_until = self.now + 2500;
        let before = self.agreement.len();
        self.run_until(self.now + 2400)?;
        if self.agreement.len() < before + 20 {
            return Err(format!("STUCK: {} are executed while the leader stalls", self.agreement.len() - before));
        }
        self.run_until(self.now + 500)
    }

    /// Runs a whole simulation: a period of faults, then a healthy period in which all work must complete.
    pub fn run(&mut self) -> Result<(), String> {
        if self.plan.founders < self.plan.members {
            self.vary_members()?;
            return self.run_until(2 * self.plan.faulty_ms);
        }
        self.run_until(self.plan.faulty_ms)?;
        self.heal();
        let before = self.agreement.len();
        self.run_until(self.now + 2500)?;
        // Stop checkpointing: while new checkpoints appear, a lagging replica may keep needing one, and new sessions
        // with it.
        self.takes_checkpoints = false;
        self.run_until(self.now + 500)?;
        if self.agreement.len() < before + 20 {
            return Err(format!("STUCK: {} are executed since all is well", self.agreement.len() - before));
        }
        // A healthy cluster is stable: the leader stays the leader and sends no more Prepares.
        let unrest = self.unrest;
        self.run_until(self.now + 1000)?;
        if self.unrest > unrest {
            return Err(format!("UNREST: {} Prepares while all is well", self.unrest - unrest));
        }
        match self.plan.seed % 4 {
            1 => self.stall_leader()?,
            3 => self.break_links()?,
            _ => {}
        }
        // Stop the load, so that no later message reveals the loss of the last ones.
        self.has_load = false;
        for _ in 0..1000 {
            if !self.pending.is_empty() {
                self.run_until(self.now + 1)?;
            }
        }
        if self.plan.keeps_sessions {
            self.check_end()?;
        }
        self.connect_all(true);
        self.check_end()
    }

    /// Checks that, without load, all replicas execute everything and reads are answered.
    fn check_end(&mut self) -> Result<(), String> {
        self.run_until(self.now + 2000)?;
        if !self.pending.is_empty() {
            return Err(format!("STUCK: batches {:?} are never executed", self.pending));
        }
        let answered = self.reads.answered;
        self.run_until(self.now + 500)?;
        if self.reads.answered == answered {
            return Err("STUCK: no read is answered".into());
        }
        for replica in &self.replicas {
            let Some(running) = &replica.running else { return Err("STUCK: a replica is down".into()) };
            if running.executed.get() != self.agreement.len() as u64 {
                let len = self.agreement.len();
                return Err(format!("STUCK: {} executed {} of {len}", replica.index, running.executed));
            }
            self.agreement.check_state(running.executed, running.digest)?;
        }
        Ok(())
    }
}
