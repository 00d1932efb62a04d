//! Liveness while links stay broken. If some replica reaches a quorum, a few elections must lead to a stable leader
//! that decides entries.

use crate::replica::Replica;
use crate::world::World;

/// The time within which the leader must be stable, and the time for which it is then watched, in milliseconds.
const SETTLE_MS: u64 = 1500;
const STABLE_MS: u64 = 1500;
const MAX_ELECTIONS: u64 = 4;
/// Minimum entries that the stable leader decides.
const MIN_EXECUTED: usize = 20;

impl World {
    /// Breaks the link between the leader and a rival in a healthy cluster, and in half of the runs other links too.
    pub fn break_links(&mut self) -> Result<(), String> {
        let Some(leader) = self.replicas.iter().position(Replica::leads) else { return Ok(()) };
        let (members, start, takeovers) = (self.plan.members, self.now, self.takeovers);
        let rival = (leader + self.random.faults.between(1, members as u64 - 1) as usize) % members;
        let mut broken = vec![[leader, rival]];
        let share = if self.random.faults.percent(50) { 40 } else { 0 };
        for link in (0..members).flat_map(|a| (0..a).map(move |b| [a, b])) {
            broken.push(link);
            let has_quorum = |at| broken.iter().filter(|link| link.contains(&at)).count() <= members / 2;
            if !self.random.faults.percent(share) || !(0..members).any(has_quorum) {
                broken.pop();
            }
        }
        broken.iter().for_each(|[a, b]| self.break_link(*a, *b));
        self.run_until(start + 50)?;
        if self.random.faults.percent(70) {
            self.replicas[rival].running.iter_mut().for_each(|running| running.protocol.campaign());
        }
        self.run_until(start + SETTLE_MS)?;
        let (before, settled) = (self.agreement.len(), self.takeovers);
        self.run_until(start + SETTLE_MS + STABLE_MS - 1)?;
        let (executed, early, late) = (self.agreement.len() - before, settled - takeovers, self.takeovers - settled);
        if early > MAX_ELECTIONS || late > 0 {
            return Err(format!("UNREST: {early} elections and then {late} more without the links {broken:?}"));
        }
        if executed < MIN_EXECUTED {
            return Err(format!("STUCK: {executed} are executed without the links {broken:?}"));
        }
        self.connect_all(false);
        self.run_until(self.now + 500)
    }

    /// Resets a link, or silences it in one direction or both.
    fn break_link(&mut self, a: usize, b: usize) {
        let duration = SETTLE_MS + STABLE_MS;
        match self.random.faults.below(4) {
            0 => self.cut(a, b),
            1 => self.block(a, b, duration),
            2 => self.block(b, a, duration),
            _ => {
                self.block(a, b, duration);
                self.block(b, a, duration);
            }
        }
    }
}
