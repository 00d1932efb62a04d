//! Graceful shutdown: at any stage of recovery, the replica hands over its leadership, takes a final checkpoint
//! and answers its clients.

use crate::faults::End;
use crate::plan::MS;
use crate::process::{Job, Phase};
use crate::scripts::Event;
use crate::world::{Next, World};

impl World {
    /// Begins a shutdown between two cycles. The replica stops at once, during the leadership transfer, or long after
    /// it.
    pub fn begin_shutdown(&mut self, at: usize) {
        let life = self.machines[at].life;
        let Some(process) = self.machines[at].process.as_mut().filter(|it| it.phase == Phase::Ready) else { return };
        process.node.begin_shutdown();
        self.note(|| format!("{at} begins to shut down"));
        self.wake(at);
        let longest = if self.random.damage.percent(50) { 20 * MS } else { 300 * MS };
        let delay = self.random.damage.below(longest);
        self.plan_in(delay / 2, Next::Script(Event::Close { at, life }));
        self.plan_in(delay, Next::Stop { at, life });
    }

    /// Stops a replica between two cycles. A disk fault may still interrupt the shutdown.
    pub fn stop(&mut self, at: usize) -> Result<(), String> {
        let life = self.machines[at].life;
        let Some(process) = self.machines[at].process.as_mut().filter(|it| it.phase == Phase::Ready) else {
            self.plan_in(MS / 10, Next::Stop { at, life });
            return Ok(());
        };
        if let Err(fault) = process.seal_wal(self.now) {
            return self.failed(at, &fault);
        }
        if let Some(cut) = process.node.last_cut() {
            process.jobs.push_back(Job::Checkpoint { cut: Box::new(cut), replies: Vec::new() });
        }
        process.node.shut_down();
        self.note(|| format!("{at} is asked to stop"));
        self.perform(at)?;
        while self.machines[at].process.as_ref().is_some_and(|process| !process.jobs.is_empty()) {
            self.background(at)?;
        }
        if self.machines[at].life == life {
            self.stops += 1;
            let end = if self.random.damage.percent(50) { End::PowerCut } else { End::Killed };
            self.crash(at, end)?;
            let delay = self.random.damage.between(10 * MS, 400 * MS);
            self.plan_in(delay, Next::Start(at));
        }
        Ok(())
    }
}
