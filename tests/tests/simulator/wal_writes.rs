//! The WAL writes in flight. Each takes a time of its own, so they complete in any order. A crash completes, tears or
//! loses each of them.

use crate::plan::MS;
use crate::process::{Phase, Process};
use crate::world::{Next, World};
use skink_engine::env::sim::Faults;
use skink_engine::error::Fault;
use skink_engine::position::LogPosition;
use skink_replication::node::Step;
use std::time::Duration;

impl Process {
    /// Passes the writes that have completed to the node.
    pub fn report_writes(&mut self) -> Result<(), Fault> {
        self.completed.drain(..).try_for_each(|(write, duration)| self.node.on_written(write, duration))
    }

    /// Performs the write that starts at `start`, and returns whether it has succeeded.
    fn perform_write(&mut self, start: LogPosition, now: u64) -> bool {
        let (write, began) = self.writes.remove(&start).unwrap();
        self.written_end = self.written_end.max(start.plus(write.summary().len as u64));
        let write = write.perform();
        let has_succeeded = write.has_succeeded();
        self.completed.push((write, Duration::from_micros(now - began)));
        has_succeeded
    }

    /// Completes all writes at once, and seals the WAL.
    pub fn seal_wal(&mut self, now: u64) -> Result<(), Fault> {
        self.node.seal_wal();
        loop {
            self.report_writes()?;
            self.writes.extend(self.node.take_write()?.map(|write| (write.summary().start, (write, now))));
            let Some(start) = self.writes.keys().next().copied() else { return Ok(()) };
            self.perform_write(start, now);
        }
    }
}

impl World {
    /// Starts the writes that are due. Returns whether the cycle goes on, rather than waits for one of them.
    pub fn start_writes(&mut self, at: usize) -> Result<bool, Fault> {
        let (life, now) = (self.machines[at].life, self.now);
        loop {
            let Some(process) = &mut self.machines[at].process else { return Ok(false) };
            process.report_writes()?;
            let Some(write) = process.node.take_write()? else {
                process.phase = if process.node.must_await_write() { Phase::Writing } else { Phase::Ready };
                return Ok(process.phase == Phase::Ready);
            };
            let start = write.summary().start;
            // The node's own thread performs some writes, but none beside others.
            let is_own = process.writes.is_empty() && self.random.timing.percent(self.plan.own_writes_percent);
            process.writes.insert(start, (write, now));
            if is_own {
                process.phase = Phase::Writing;
            }
            let duration = self.write_duration(at);
            self.plan_in(duration, Next::Written { at, life, start });
            if is_own {
                return Ok(false);
            }
        }
    }

    fn write_duration(&mut self, at: usize) -> u64 {
        let (shortest, longest) = self.plan.write_time;
        let is_outlier = shortest < longest && self.random.timing.percent(8);
        let (shortest, longest) = if is_outlier { (MS, 10 * MS) } else { (shortest, longest) };
        self.random.timing.between(shortest, longest) + self.machines[at].write_delay
    }

    /// Completes the write that starts at `start`, unless the disk has stalled.
    pub fn complete_write(&mut self, at: usize, start: LogPosition) -> Result<(), String> {
        let (machine, now) = (&mut self.machines[at], self.now);
        let (life, until) = (machine.life, machine.slow_until.max(machine.paused_until));
        if until > now {
            let delay = until - now + self.random.timing.below(MS);
            self.plan_in(delay, Next::Written { at, life, start });
            return Ok(());
        }
        let Some(process) = &mut machine.process else { return Ok(()) };
        let phase = process.phase;
        // The checkers would take a write whose sync has failed for a durable one, so the node hears of that at once.
        let outcome = if process.perform_write(start, now) { self.look_at_log(at)? } else { process.report_writes() };
        match (outcome, phase) {
            (Err(fault), _) => return self.failed(at, &fault),
            (Ok(()), Phase::Writing) => return self.run_steps(at, Step::Write),
            (Ok(()), Phase::Ready) => self.wake(at),
        }
        Ok(())
    }

    /// Decides the fate of the writes in flight at a crash. Each is lost, completes, or is left without its sync, so
    /// that a power cut tears it. The node hears of none.
    pub fn interrupt_writes(&mut self, at: usize) {
        let (machine, random) = (&mut self.machines[at], &mut self.random.damage);
        let Some(process) = &mut machine.process else { return };
        let mut starts: Vec<LogPosition> = process.writes.keys().copied().collect();
        while !starts.is_empty() {
            let start = starts.swap_remove(random.below(starts.len() as u64) as usize);
            let syncs_until_failure = match random.below(3) {
                0 => continue,
                1 => None,
                _ => Some(0),
            };
            machine.disk.set_faults(Faults { syncs_until_failure, ..Faults::default() });
            process.perform_write(start, self.now);
        }
    }
}
