//! How writing segments back shares the disk with the log, whose writes clients wait for (`docs/decisions/0009-checkpoints-leave-the-disk.md`).

use super::backlog::Urgency;
use super::{DiskIs, Engine};
use crate::env::Clock;
use crate::error::Fault;
use crate::log::LogFiles;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Bytes of a segment file that are written back at a time.
pub(super) const WRITEBACK_STEP: u64 = 256 << 10;
/// The same where they are overdue. Each step waits behind a write of the log, which may be as long.
pub(super) const OVERDUE_STEP: u64 = 2 << 20;

/// Time that the log is owed, for its turn on the disk to be worth taking.
const TURN: Duration = Duration::from_millis(4);

/// Time without a write to the log after which nobody is taken to wait for the disk.
const QUIET: Duration = Duration::from_millis(100);

/// Bytes of the log's usual write from which on it counts as in demand, and as busy.
const DEMANDED_WRITE: u64 = 8 << 10;
const BUSY_WRITE: u64 = 256 << 10;

/// A log of shorter writes is in demand, too, when it has gone on for so long without falling quiet, with no more time than this for each.
const STEADY: Duration = Duration::from_secs(1);
const STEADY_WRITE: Duration = Duration::from_millis(20);

/// Compaction makes a checkpoint longer by one part in so many, about.
const LATE_PART: u32 = 4;

/// How much clients ask of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LogIs {
    /// Little or nothing.
    Quiet,
    /// So much that it gathers behind each write, or one write follows the other: what else the disk does is taken from them.
    InDemand,
    /// Its writes are so long that the disk's speed bounds what clients get, and not its latency.
    Busy,
}

/// What the log does, as far as was looked.
#[derive(Default)]
pub(super) struct LogWatch {
    /// How often it had been written, and since when it is not more.
    writes: (u64, Duration),
    /// The same, when it was last found quiet.
    quiet: (u64, Duration),
}

impl LogWatch {
    fn is_written(&mut self, log_files: &LogFiles, now: Duration) -> bool {
        let (writes, is_writing) = log_files.writes();
        if is_writing || writes != self.writes.0 {
            self.writes = (writes, now);
        }
        let is_written = now.saturating_sub(self.writes.1) < QUIET;
        if !is_written {
            self.quiet = (writes, now);
        }
        is_written
    }

    fn is_steady(&self) -> bool {
        // The count goes on when a write begins, and when it ends.
        let (writes, time) = ((self.writes.0 - self.quiet.0) / 2, self.writes.1.saturating_sub(self.quiet.1));
        time >= STEADY && time.as_millis() <= u128::from(writes) * STEADY_WRITE.as_millis()
    }

    pub(super) fn look(&mut self, log_files: &LogFiles, now: Duration) -> LogIs {
        match (self.is_written(log_files, now), log_files.usual_write_len()) {
            (true, BUSY_WRITE..) => LogIs::Busy,
            (true, DEMANDED_WRITE..) => LogIs::InDemand,
            (true, _) if self.is_steady() => LogIs::InDemand,
            _ => LogIs::Quiet,
        }
    }
}

/// How writing back shares the disk with the log: one that is handed hundreds of megabytes makes the log's next writes
/// wait behind them (8 to 18 ms each, measured).
pub(super) struct Pace {
    clock: Arc<dyn Clock>,
    log_files: Arc<LogFiles>,
    log: LogWatch,
    /// Time left to the log after writing back, in units of what that took.
    share: u32,
    owed: Duration,
    /// Time since the last turn that went into work without the disk.
    computed: Duration,
    /// When it began, and how much longer than the log's turns compaction took since.
    begun: Duration,
    late: Duration,
    /// Time since then that went into what was overdue.
    overdue: Duration,
}

impl Pace {
    pub(super) fn new(engine: &Engine, share: u32) -> Pace {
        let (clock, log_files) = (Arc::clone(&engine.environment.clock), Arc::clone(&engine.log_files));
        let begun = clock.elapsed();
        let log = LogWatch { writes: (log_files.writes().0, begun), ..LogWatch::default() };
        Pace {
            clock,
            log_files,
            log,
            share,
            owed: Duration::ZERO,
            computed: Duration::ZERO,
            begun,
            late: Duration::ZERO,
            overdue: Duration::ZERO,
        }
    }

    /// Where files that were replaced wait for the checkpoint, it takes half of the disk in place of a third.
    pub(super) fn beside_the_log(engine: &Engine, is_short_of_space: bool) -> Pace {
        Pace::new(engine, if is_short_of_space { 1 } else { 2 })
    }

    pub(super) fn write<T>(&mut self, write: impl FnOnce() -> T) -> T {
        let started = self.clock.elapsed();
        let result = write();
        if self.log.is_written(&self.log_files, self.clock.elapsed()) {
            self.owed += self.clock.elapsed().saturating_sub(started) * self.share;
        }
        result
    }

    /// Does something that leaves the disk to the log: the next turn is that much shorter, unless there is work for it.
    pub(super) fn compute<T>(&mut self, compute: impl FnOnce() -> T) -> T {
        let started = self.clock.elapsed();
        let result = compute();
        self.computed += self.clock.elapsed().saturating_sub(started);
        result
    }

    /// Writes a step of what is overdue, unless that has had two thirds of the time; whether it did. An overload has no end, and a checkpoint must.
    fn write_overdue(&mut self, step: impl FnOnce() -> Result<bool, Fault>) -> Result<bool, Fault> {
        let started = self.clock.elapsed();
        if 3 * self.overdue > 2 * started.saturating_sub(self.begun) {
            return Ok(false);
        }
        let result = step();
        let took = self.clock.elapsed().saturating_sub(started);
        self.overdue += took;
        self.owed = self.owed.saturating_sub(took);
        result
    }

    /// How long the disk is to be left to the log now, if that is worth a turn.
    pub(super) fn take_turn(&mut self) -> Option<Duration> {
        (self.owed >= TURN).then(|| std::mem::take(&mut self.owed))
    }

    /// Leaves the disk to the log for as long as that is owed.
    pub(super) fn rest(&mut self) {
        if let Some(turn) = self.take_turn() {
            std::thread::sleep(turn);
        }
    }
}

impl Engine {
    /// A checkpoint has the thread that writes behind: it sees to what is overdue, unless a stop or a full disk waits for it.
    pub(super) fn keep_up(&self, pace: &mut Pace) -> Result<DiskIs, Fault> {
        while self.urgency() == Urgency::Overdue {
            let is_awaited = self.hurries.load(Ordering::Relaxed) || self.is_disk_full();
            if is_awaited || !pace.write_overdue(|| self.write_step(OVERDUE_STEP))? {
                return Ok(DiskIs::Behind);
            }
        }
        Ok(DiskIs::Busy)
    }

    /// Gives the log its turn on the disk. The processor is free meanwhile: compaction uses it, or checkpoints one after
    /// the other would leave it no time; but a large segment takes far longer than such a turn, and a checkpoint that waited
    /// for all that is to be compacted would leave the order without one for minutes. What is overdue comes before both.
    pub(super) fn leave_the_disk(&self, pace: &mut Pace) -> Result<(), Fault> {
        if pace.owed < TURN {
            return Ok(());
        }
        let disk_is = self.keep_up(pace)?;
        let started = pace.clock.elapsed();
        let is_in_time = pace.late <= started.saturating_sub(pace.begun) / LATE_PART;
        let has_worked = is_in_time
            && match self.maintain_with(disk_is, &|_| ()) {
                Err(fault) if fault.is_transient() => false,
                // The checkpoint does not need the copy.
                Err(fault @ Fault::Corrupt { .. }) => {
                    self.background.lock().untold = Some(fault);
                    true
                }
                result => result?,
            };
        let computed = std::mem::take(&mut pace.computed);
        if !has_worked {
            pace.owed = pace.owed.saturating_sub(computed);
            std::thread::sleep(pace.owed);
        }
        let took = pace.clock.elapsed().saturating_sub(started);
        pace.late += took.saturating_sub(pace.owed);
        pace.owed = pace.owed.saturating_sub(took);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{Engine, LogIs, Pace, QUIET};
    use crate::engine::EngineOptions;
    use crate::engine::tests::put;
    use crate::env::sim::environment;
    use crate::log::FrameKind;
    use std::path::Path;
    use std::time::Duration;

    #[test]
    fn what_is_overdue_makes_a_checkpoint_three_times_as_long_at_most() {
        let (environment, _, clock) = environment(1, 4 << 20);
        let engine = Engine::open(environment, Path::new("/data"), crate::engine::tests::options()).unwrap().0;
        let mut pace = Pace::beside_the_log(&engine, false);
        let step = || {
            clock.advance(4);
            Ok(true)
        };
        let steps = [10, 0, 1, 1].map(|ms| {
            pace.write(|| clock.advance(ms));
            (0..100).take_while(|_| pace.write_overdue(step).unwrap()).count()
        });
        assert_eq!((steps, pace.owed), ([6, 0, 0, 1], Duration::ZERO));
    }

    #[test]
    fn work_without_the_disk_shortens_the_next_rest_and_takes_no_turn_from_compaction() {
        let (environment, _, clock) = environment(1, 16 << 20);
        let options = EngineOptions { segments: 1, log_file_len: 128 << 10, max_value_len: 1000, identity: None };
        let engine = Engine::open(environment, Path::new("/data"), options).unwrap().0;
        let mut pace = Pace::beside_the_log(&engine, false);
        // The simulated clock stands still in a rest: what is owed afterwards is how long that was.
        let mut rest_after = |ms| {
            pace.compute(|| clock.advance(ms));
            pace.write(|| clock.advance(5));
            engine.leave_the_disk(&mut pace).unwrap();
            std::mem::take(&mut pace.owed).as_millis()
        };
        assert_eq!([4, 20, 0].map(&mut rest_after), [6, 0, 10]);
        (1..500).for_each(|number| put(&engine, number, "k", vec![1; 1000 - 8 * (number % 2) as usize]));
        let generation = engine.segment_cuts()[0].generation;
        rest_after(20);
        assert_ne!(engine.segment_cuts()[0].generation, generation);
    }

    #[test]
    fn short_writes_are_a_demand_where_they_follow_each_other_for_a_second() {
        let (environment, _, clock) = environment(1, 16 << 20);
        let (engine, mut opened) =
            Engine::open(environment, Path::new("/data"), crate::engine::tests::options()).unwrap();
        let mut after = |writes, ms| {
            clock.advance(QUIET.as_millis() as u64);
            assert_eq!(engine.log_is(), LogIs::Quiet);
            let looks = (0..writes).map(|_| {
                clock.advance(ms);
                opened.writer.seal().unwrap();
                engine.log_is()
            });
            looks.collect::<Vec<LogIs>>().pop().unwrap()
        };
        assert_eq!([after(110, 10), after(110, 5), after(110, 50)], [LogIs::InDemand, LogIs::Quiet, LogIs::Quiet]);
    }

    #[test]
    fn the_disk_is_left_to_the_log_only_while_that_is_written() {
        let (environment, _, clock) = environment(1, 4 << 20);
        let options =
            EngineOptions { segments: 2, log_file_len: 128 << 10, max_value_len: 1000, ..EngineOptions::default() };
        let (engine, mut opened) = Engine::open(environment, Path::new("/data"), options).unwrap();
        let mut pace = Pace::beside_the_log(&engine, false);
        let mut owed_after = |ms| {
            pace.write(|| clock.advance(ms));
            std::mem::take(&mut pace.owed)
        };
        assert_eq!(owed_after(30), Duration::from_millis(60));
        assert_eq!(owed_after(QUIET.as_millis() as u64), Duration::ZERO);
        assert_eq!(owed_after(30), Duration::ZERO);
        opened.writer.append(FrameKind::Payload, &[b"a command"]).unwrap();
        opened.writer.flush().unwrap();
        assert_eq!(owed_after(30), Duration::from_millis(60));
    }
}
