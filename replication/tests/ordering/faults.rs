//! What goes wrong, and its end.

use crate::disk::replica;
use crate::replica::{Replica, Running};
use crate::world::{Next, Side, World};
use skink_replication::paxos::{Barrier, Entry, Event};

/// How often two rivals may take over from each other in 24 election timeouts. Each outbids the other once in five of them, and there are
/// elections besides: some 15 were seen. Rivals that outbid each other at once get to 80.
const MAX_TAKEOVERS: u64 = 36;

impl World {
    pub fn start(&mut self, at: usize) -> Result<(), String> {
        let (configuration, options) = (self.configuration(), self.options());
        self.replicas[at].start(configuration, options)?;
        for peer in (0..self.plan.members).filter(|peer| *peer != at) {
            let delay = self.random.between(1, 10);
            self.plan_at(self.now + delay, Next::Connect(at.min(peer), at.max(peer)));
        }
        Ok(())
    }

    /// Ends a session; each end learns of it by itself. A few of its messages stay somewhere and come late.
    pub fn cut(&mut self, a: usize, b: usize) {
        let Some(session) = self.network.session(a, b) else { return };
        for (from, to, bytes) in self.network.cut(a, b) {
            if self.has_faults && self.random.percent(30) {
                let delay = self.random.between(5, 300);
                self.plan_at(self.now + delay, Next::Late { from, to, bytes });
            }
        }
        for (at, peer) in [(a, b), (b, a)] {
            let (life, delay) = (self.replicas[at].life, self.random.between(0, 15));
            self.plan_at(self.now + delay, Next::Disconnected { at, life, peer, session });
        }
    }

    fn crash(&mut self, at: usize) -> Result<(), String> {
        for peer in 0..self.plan.members {
            self.cut(at, peer);
        }
        self.replicas[at].crash(&mut self.random)
    }

    pub fn crash_for_a_while(&mut self, at: usize) -> Result<(), String> {
        if self.replicas[at].running.is_some() {
            self.crash(at)?;
        }
        let delay = self.random.between(10, 300);
        self.plan_at(self.now + delay, Next::Start(at));
        Ok(())
    }

    /// Whether the disk may be lost: a majority of the others has everything then.
    fn may_lose_disk(&self, at: usize) -> bool {
        let executed = self.agreement.len() as u64;
        let is_whole = |index: usize| {
            let running = self.replicas[index].running.as_ref();
            running.is_some_and(|it| !it.protocol.is_silent() && it.executed.get() + 5 >= executed)
        };
        is_whole(at) && (0..self.plan.members).filter(|other| *other != at).all(is_whole)
    }

    /// One stands for election, and reaches only one other, which then loses its disk; later a third one goes over to its side.
    fn split(&mut self, candidate: usize, other: usize) -> Result<(), String> {
        let rest: Vec<usize> = (0..self.plan.members).filter(|rest| ![candidate, other].contains(rest)).collect();
        let (third, meeting) = (rest[self.random.below(rest.len() as u64) as usize], self.random.between(100, 600));
        let (soon, later) = (self.random.between(5, 40), self.random.between(40, 600));
        for at in rest {
            self.block(other, at, soon + 1);
            let long = meeting + if at == third { 0 } else { self.random.between(20, 200) };
            self.block(candidate, at, long);
            self.block(at, candidate, long);
            self.plan_in(meeting, Next::Part(third, at));
        }
        for _ in 0..self.random.between(1, 4) {
            self.replicas[candidate].running.iter_mut().for_each(|running| running.protocol.campaign());
        }
        self.plan_in(soon, Next::LoseDisk { at: other, apart_from: candidate });
        if self.random.percent(50) {
            let at = self.random.below(self.plan.members as u64) as usize;
            self.plan_in(later, Next::LoseDisk { at, apart_from: at });
        }
        self.event(candidate, Event::Tick)
    }

    pub fn part(&mut self, a: usize, b: usize) {
        let long = if self.has_faults { self.random.between(100, 1200) } else { 0 };
        self.block(a, b, long);
        self.block(b, a, long);
    }

    /// Unless no majority would be left. A new disk counts as lost until it has executed its barrier.
    pub fn lose_disk_in_split(&mut self, at: usize, apart_from: usize) -> Result<(), String> {
        let is_lost = |other: &&Replica| {
            let barrier = Entry::Barrier(Barrier { replica: replica(other.index), incarnation: other.incarnation });
            let has_all = |it: &Running| self.agreement.has_within(it.executed, &barrier);
            other.index == at || other.has_lost_disk && !other.running.as_ref().is_some_and(has_all)
        };
        if !self.has_faults || self.replicas.iter().filter(is_lost).count() > self.plan.members / 2 {
            return Ok(());
        }
        self.crash_for_a_while(at)?;
        self.replicas[at].lose_disk();
        self.part(at, apart_from);
        Ok(())
    }

    pub fn fault(&mut self) -> Result<(), String> {
        if !self.has_faults {
            return Ok(());
        }
        // Some runs are calm, some are wild.
        let calm = [30, 80, 200, 500][(self.plan.seed % 4) as usize];
        let pause = self.random.between(1, calm);
        self.plan_at(self.now + pause, Next::Fault);
        let members = self.plan.members as u64;
        let (a, b) = (self.random.below(members) as usize, self.random.below(members) as usize);
        let long = 1 << self.random.between(3, 10);
        if self.plan.has_splits && a != b && self.random.percent(pause.min(400) / 8) {
            return self.split(a, b);
        }
        match self.random.below(100) {
            0..=24 if a != b => {
                self.cut(a, b);
                let delay = self.random.between(1, 200);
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
                let delay = self.random.between(10, 2 * long);
                self.plan_at(self.now + delay, Next::Start(a));
            }
            85..=86 if self.may_lose_disk(a) => {
                self.crash(a)?;
                self.replicas[a].lose_disk();
                let delay = self.random.between(10, 2 * long);
                self.plan_at(self.now + delay, Next::Start(a));
            }
            87..=89 => {
                // All at once, as when the power fails.
                for at in 0..self.plan.members {
                    if self.replicas[at].running.is_some() {
                        self.crash(at)?;
                    }
                    let delay = self.random.between(10, 100);
                    self.plan_at(self.now + delay, Next::Start(at));
                }
            }
            90..=94 if a != b => {
                if let Some(session) = self.network.session(a, b) {
                    // One end alone takes the session for lost for a while.
                    let session = skink_replication::paxos::SessionNumber::new(session);
                    self.cut(a, b);
                    self.event(a, Event::Disconnected { peer: replica(b), session })?;
                    self.plan_at(self.now + 1, Next::Connect(a.min(b), a.max(b)));
                }
            }
            // The order has not asked for it: a replica may want one for its state's sake, or get a late answer.
            95..=99 if a != b => {
                if let Some(checkpoint) = self.replicas[b].disk.checkpoint {
                    self.plan_in(1, Next::Side { from: b, to: a, message: Side::Checkpoint(checkpoint) });
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn block(&mut self, from: usize, to: usize, long: u64) {
        if from != to {
            let until = self.now + long;
            let link = self.network.link(from, to);
            link.blocked_until = link.blocked_until.max(until);
        }
    }

    /// The end of all faults: everybody runs and reaches everybody.
    fn heal(&mut self) {
        self.has_faults = false;
        for a in 0..self.plan.members {
            self.replicas[a].slow_until = 0;
            self.plan_at(self.now + 1, Next::Start(a));
            (0..self.plan.members).for_each(|b| self.network.link(a, b).blocked_until = 0);
        }
        self.connect_all(!self.plan.keeps_sessions);
    }

    /// Everybody gets a session with everybody: a new one in any case, or where there is none.
    fn connect_all(&mut self, is_anew: bool) {
        for a in 0..self.plan.members {
            for b in a + 1..self.plan.members {
                if is_anew {
                    self.cut(a, b);
                }
                self.plan_at(self.now + 30, Next::Connect(a, b));
            }
        }
    }

    /// The leader can't talk to one that wants to lead, while all else is well: the two must leave each other time to decide.
    fn part_rivals(&mut self) -> Result<(), String> {
        let Some(leader) = self.replicas.iter().position(Replica::leads) else { return Ok(()) };
        let rival = (leader + 1) % self.plan.members;
        self.cut(leader, rival);
        self.run_until(self.now + 50)?;
        self.replicas[rival].running.iter_mut().for_each(|running| running.protocol.campaign());
        let (before, takeovers) = (self.agreement.len(), self.takeovers);
        self.run_until(self.now + 2400)?;
        let (executed, takeovers) = (self.agreement.len() - before, self.takeovers - takeovers);
        if executed < 20 {
            return Err(format!("STUCK: {executed} are executed between rivals"));
        }
        if takeovers > MAX_TAKEOVERS {
            return Err(format!("UNREST: rivals take over {takeovers} times"));
        }
        self.connect_all(false);
        self.run_until(self.now + 500)
    }

    /// The leader's log writes stall while all is well: the others must go on without it.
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

    /// A whole run: faults, then health, in which everything must come to an end.
    pub fn run(&mut self) -> Result<(), String> {
        self.run_until(self.plan.faulty_ms)?;
        self.heal();
        let before = self.agreement.len();
        self.run_until(self.now + 2500)?;
        // Who lags may need a checkpoint, and with it new sessions, as long as there are new ones.
        self.takes_checkpoints = false;
        self.run_until(self.now + 500)?;
        if self.agreement.len() < before + 20 {
            return Err(format!("STUCK: {} are executed since all is well", self.agreement.len() - before));
        }
        // A cluster in health doesn't begin again and again: who leads, leads, and who follows, follows.
        let unrest = self.unrest;
        self.run_until(self.now + 1000)?;
        if self.unrest > unrest {
            return Err(format!("UNREST: {} Prepares while all is well", self.unrest - unrest));
        }
        match self.plan.seed % 4 {
            1 => self.stall_leader()?,
            3 => self.part_rivals()?,
            _ => {}
        }
        // The last messages are lost. Nothing follows that would tell.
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

    /// Without load, everything comes to an end everywhere.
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
