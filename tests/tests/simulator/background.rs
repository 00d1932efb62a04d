//! A process's background thread: checkpoints, verification of donor transfers, compaction, WAL preallocation, sweeps.

use crate::checkers::point_in_time;
use crate::injected_bugs::InjectedBug;
use crate::plan::MS;
use crate::process::{Input, Job};
use crate::world::{Next, World};
use skink_engine::error::Fault;
use skink_replication::batch::Refusal;
use skink_replication::log_reader::archiver;

impl World {
    pub fn push_job(&mut self, at: usize, job: Job) {
        let Some(process) = &mut self.machines[at].process else { return };
        process.jobs.push_back(job);
        if process.jobs.len() == 1 {
            self.plan_job(at);
        }
    }

    /// Schedules the completion of the first queued job.
    fn plan_job(&mut self, at: usize) {
        let life = self.machines[at].life;
        let usual = if self.random.timing.percent(15) {
            self.random.timing.between(30, 300)
        } else {
            self.random.timing.between(1, 30)
        };
        let duration = (usual * MS).max(self.machines[at].slow_until.saturating_sub(self.now));
        self.plan_in(duration, Next::Background { at, life });
    }

    pub fn background(&mut self, at: usize) -> Result<(), String> {
        let first = self.machines[at].membership(&self.plan).configuration;
        let Some(process) = &mut self.machines[at].process else { return Ok(()) };
        let Some(job) = process.jobs.pop_front() else { return Ok(()) };
        let has_more = !process.jobs.is_empty();
        match (job, process.jobs.front_mut()) {
            // A later checkpoint supersedes this one, as in the real server.
            (Job::Checkpoint { cut, mut replies }, Some(Job::Checkpoint { cut: later, replies: waiting }))
                if later.instance > cut.instance && !cut.is_point =>
            {
                waiting.append(&mut replies);
                process.engine.checkpoints().abandon(&cut);
                self.note(|| format!("{at} skips its checkpoint at {} for a later one", cut.instance));
                self.input(at, Input::CheckpointDone(None));
            }
            (Job::Checkpoint { cut, replies }, _) => {
                // As in the real server, a failure only leaves a gap.
                let _ = archiver::archive(&process.engine, &first, &cut, &mut || ());
                let result = process.engine.checkpoint(&cut, false);
                let answer = result.as_ref().map(|info| *info).map_err(|fault| Refusal::Unavailable(fault.to_string()));
                if result.is_ok() && replies.is_empty() {
                    self.merged_spans += point_in_time::merge_spans(process.engine.archive())?;
                }
                replies.into_iter().for_each(|reply| reply(answer.clone()));
                match result {
                    Err(fault) if !fault.is_transient() => return self.failed(at, &fault),
                    result => {
                        self.note(|| format!("{at} finished its checkpoint at {}: {}", cut.instance, result.is_ok()));
                        if self.plan.bug != Some(InjectedBug::CheckpointIsDoneEarly) {
                            self.input(at, Input::CheckpointDone(result.ok()));
                        }
                    }
                }
            }
            (Job::CheckIncoming(incoming), _) => {
                let checked = incoming.finish().map(Box::new);
                self.note(|| format!("{at} has checked a donor's checkpoint: {}", checked.is_ok()));
                self.input(at, Input::IncomingChecked(checked));
            }
        }
        if has_more {
            self.plan_job(at);
        }
        let engine = self.machines[at].process.as_ref().map(|process| process.engine.clone());
        match engine.map(|engine| self.machines[at].checkpoint_changed(&engine)) {
            Some(Err(fault)) => self.failed(at, &fault),
            _ => Ok(()),
        }
    }

    /// Runs one maintenance step and schedules the next.
    pub fn maintain(&mut self, at: usize) -> Result<(), String> {
        let life = self.machines[at].life;
        let pause = self.random.timing.between(10 * MS, 60 * MS);
        self.plan_in(pause, Next::Maintain { at, life });
        match self.machines[at]
            .finish_rebuild()
            .and_then(|()| self.try_maintain(at))
            .and_then(|()| self.reap(at))
            .and_then(|()| self.evict(at))
        {
            Err(fault @ Fault::Corrupt { .. }) if self.plan.damages_segments => {
                if let Some(process) = &mut self.machines[at].process {
                    process.node.on_corruption(fault);
                }
                Ok(())
            }
            Err(fault) if !fault.is_transient() => self.failed(at, &fault),
            _ => Ok(()),
        }
    }

    /// Runs a step of the reaper. Its proposals may be lost, late or repeated.
    fn reap(&mut self, at: usize) -> Result<(), Fault> {
        let Some(process) = self.machines[at].process.as_mut().filter(|_| self.plan.collections) else { return Ok(()) };
        let limit = self.random.timing.between(1, 80) as usize;
        let mut commands = process.engine.maintenance().find_orphans(&mut process.orphan_cursor, limit)?;
        match self.random.timing.below(10) {
            0 => commands.clear(),
            1 => process.late_reaps.clone_from(&commands),
            2 | 3 => std::mem::swap(&mut commands, &mut process.late_reaps),
            _ => {}
        }
        if !commands.is_empty() {
            self.input(at, Input::Reap(commands));
        }
        Ok(())
    }

    fn try_maintain(&mut self, at: usize) -> Result<(), Fault> {
        let chance = self.random.timing.below(100);
        let Some(process) = &mut self.machines[at].process else { return Ok(()) };
        if chance.is_multiple_of(4) {
            process.watermark.advance()?;
        }
        let engine = &process.engine;
        let is_small = self.plan.disk_size.is_some();
        if is_small {
            // Progress depends on these steps, so they are as frequent as in the real server.
            (0..engine.store().segment_count()).try_for_each(|segment| engine.store().install_segment(segment))?;
            while engine.maintenance().remove_obsolete_file()? {}
            process.wants_space |= chance < 25 && engine.checkpoints().wants_space();
        }
        if engine.maintenance().maintain(&|_| ())? {
            return Ok(());
        }
        match chance {
            0..20 if is_small && engine.disk_space().check_disk_space_for_log_file().is_err() => {}
            0..20 => engine.log_files().prepare(process.node.next_wal_file())?,
            20..25 => engine.checkpoints().images().refresh_images(0)?,
            25..28 => while engine.maintenance().remove_obsolete_file()? {},
            28..31 => engine.maintenance().scrub(chance as usize % engine.store().segment_count())?,
            31 if !is_small => process.wants_space = true,
            _ => {}
        }
        if engine.store().expiring_count() > 0 {
            let now_ms = engine.environment().clock.now_ms();
            let sweeps = engine
                .maintenance()
                .expired_keys(&mut process.sweep_cursor, now_ms, |it| it.records_read < 100)
                .into_sweeps();
            if !sweeps.is_empty() {
                self.input(at, Input::Sweep(sweeps));
            }
        }
        Ok(())
    }
}
