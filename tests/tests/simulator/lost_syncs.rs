//! Disks that lose synced writes. This can lose data that a quorum relied on, so it is injected only when all other
//! members have the same data. Then no data may be lost, and the affected replica must either recover or report that it
//! cannot.

use crate::faults::End;
use crate::plan::MS;
use crate::world::{Next, World};

impl World {
    /// Makes a disk start ignoring syncs, or cuts the power of one that does.
    pub fn lose_syncs(&mut self) -> Result<(), String> {
        if !self.has_faults {
            return Ok(());
        }
        let Some(at) = self.machines.iter().position(|machine| machine.ignores_syncs_since.is_some()) else {
            let at = self.random.damage.below(self.machines.len() as u64) as usize;
            let machine = &mut self.machines[at];
            if machine.process.is_some() && !machine.is_corrupt {
                machine.ignores_syncs_since = Some(machine.disk.durable_snapshot());
                self.note(|| format!("the disk of {at} ignores syncs from now on"));
            }
            let pause = self.random.damage.between(5 * MS, 900 * MS);
            self.plan_in(pause, Next::LoseSyncs);
            return Ok(());
        };
        self.plan_in(2 * MS, Next::LoseSyncs);
        if !self.have_all_of(at) {
            return Ok(());
        }
        self.crash(at, End::Forgotten)?;
        self.sync_losses += 1;
        (self.machines[at].has_forgotten, self.machines[at].is_corrupt) = (true, true);
        let delay = self.random.damage.between(10 * MS, 200 * MS);
        self.plan_in(delay, Next::Start(at));
        Ok(())
    }

    /// Returns whether all other members have everything on disk that this replica has voted for.
    fn have_all_of(&self, at: usize) -> bool {
        let own = &self.machines[at].log;
        let has_all = |other: usize| {
            let log = &self.machines[other].log;
            let has_entries = || own.entries.iter().all(|(instance, slot)| log.holds(*instance, slot));
            log.raised() >= own.raised() && log.accepted_round >= own.accepted_round && has_entries()
        };
        self.may_lose_disk(at)
            && self.have_saved_all()
            && self.members().into_iter().all(|other| other == at || has_all(other))
    }
}
