//! Runs in which a minority of the clocks is offset and keeps jumping, while every replica gets writes and scripts.
//! Replicas also restart and pause, and links stall, which delays the readings of the clocks.

use crate::campaign::number;
use crate::checkers::expiry::EarlyExpiry;
use crate::lasting_faults;
use crate::plan::MS;
use crate::world::World;

/// Offsets around the tolerated skew, and far beyond it.
const OFFSETS_MS: [i64; 7] = [0, 100, 240, 300, 900, 4000, 86_400_000];
const JUMPS: usize = 16;

impl World {
    fn run_checking_expiry(&mut self, ms: u64, checker: &mut EarlyExpiry) -> Result<(), String> {
        (0..ms).try_for_each(|_| self.run_for(1).and_then(|()| checker.check(self)))
    }

    fn random_offset(&mut self) -> i64 {
        let offset = OFFSETS_MS[self.random.faults.below(OFFSETS_MS.len() as u64) as usize];
        if self.random.faults.percent(50) { offset } else { -offset }
    }

    /// Offsets the largest minority of the clocks, beginning with `first`, and corrects the others.
    fn offset_minority(&mut self, first: usize) {
        let (members, shared) = (self.plan.members, self.random_offset());
        self.machines.iter().for_each(|machine| machine.clock.jump(0));
        for at in first..first + members / 2 {
            let offset = if self.random.faults.percent(70) { shared } else { self.random_offset() };
            self.machines[at % members].clock.jump(offset);
        }
    }

    fn run_with_wrong_clocks(&mut self) -> Result<(), String> {
        let (members, checker) = (self.plan.members, &mut EarlyExpiry::default());
        let mut wrong = self.random.faults.below(members as u64) as usize;
        self.offset_minority(wrong);
        self.run_checking_expiry(1000, checker)?;
        for _ in 0..JUMPS {
            let any = self.random.faults.below(members as u64) as usize;
            let until = self.now + self.random.faults.between(100, 1200) * MS;
            match self.random.faults.below(8) {
                0 => self.end(wrong).and_then(|()| self.start(wrong))?,
                1 => self.machines[any].paused_until = until,
                2 => self.network.link(any, (any + 1) % members).blocked_until = until,
                3..6 => wrong = self.leader_of(any).unwrap_or(any),
                _ => {}
            }
            self.offset_minority(wrong);
            let ms = self.random.faults.between(1, 700);
            self.run_checking_expiry(ms, checker)?;
        }
        self.progress = lasting_faults::Progress::default();
        self.run_checking_expiry(3000, checker)?;
        let progress = &self.progress;
        if progress.writes.len().min(progress.calls.len()) < members {
            return Err(format!("STUCK: {progress:?}"));
        }
        Ok(())
    }
}

fn world(seed: u64) -> World {
    let mut world = World::new(lasting_faults::plan(seed, if seed % 3 == 2 { 5 } else { 3 }));
    world.has_faults = false;
    world
}

#[test]
#[ignore = "slow: simulates several seeds"]
fn minority_of_wrong_clocks_expires_no_key_early() {
    let first = number("SKINK_SIM_FIRST").unwrap_or(0);
    for seed in first..first + number("SKINK_SIM_COUNT").unwrap_or(6) {
        assert_eq!(world(seed).run_with_wrong_clocks(), Ok(()), "SKINK_SIM_FIRST={seed} SKINK_SIM_COUNT=1");
    }
}

#[test]
fn majority_of_wrong_clocks_is_detected() {
    for offset in [400, -400] {
        let (mut world, checker) = (world(0), &mut EarlyExpiry::default());
        assert_eq!(world.run_checking_expiry(500, checker), Ok(()));
        world.machines[..2].iter().for_each(|machine| machine.clock.jump(offset));
        let what = world.run_checking_expiry(2000, checker).unwrap_err();
        assert!(what.starts_with("E4"), "{what}");
    }
}
