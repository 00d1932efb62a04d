//! The writeback throttle. Segment writeback shares the disk with the WAL, whose writes clients wait for, so it
//! proceeds in small steps and pauses between them.

use super::DiskLoad;
use crate::directory::OpenDirectory;
use crate::env::Clock;
use crate::error::Fault;
use crate::wal::LogFiles;
use std::sync::Arc;
use std::time::Duration;

/// Bytes of a segment file written back per step.
pub(crate) const WRITEBACK_STEP: u64 = 256 << 10;
/// The step size for overdue bytes. It is larger because each step queues behind a WAL write that may be as large.
pub(super) const OVERDUE_STEP: u64 = 2 << 20;

/// The shortest pause worth taking. Time owed to the WAL accumulates until it reaches this.
const TURN: Duration = Duration::from_millis(4);

/// The WAL counts as idle after this long without a write.
const QUIET: Duration = Duration::from_millis(100);

/// Typical WAL write sizes, in bytes, from which the WAL counts as `InDemand` and as `Busy`.
const DEMANDED_WRITE: u64 = 8 << 10;
const BUSY_WRITE: u64 = 256 << 10;

/// Smaller writes also count as `InDemand` once they have continued for `STEADY` without an idle period, at a mean
/// interval of at most `STEADY_WRITE`.
const STEADY: Duration = Duration::from_secs(1);
const STEADY_WRITE: Duration = Duration::from_millis(20);

/// Compaction may extend a checkpoint by about `1 / LATE_PART` of its duration.
const LATE_PART: u32 = 4;

/// The client load on the WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WalLoad {
    /// Little or no load.
    Quiet,
    /// Commands queue up for group commit, or writes follow each other steadily. Other disk IO delays clients.
    InDemand,
    /// Writes are so large that client throughput is limited by the disk's bandwidth rather than its latency.
    Busy,
}

/// Estimates the load on the WAL by sampling its write counter.
#[derive(Default)]
pub(super) struct WalLoadMonitor {
    /// The last value of the write counter, and when activity was last seen.
    writes: (u64, Duration),
    /// The write counter and the time when the WAL was last seen idle.
    quiet: (u64, Duration),
}

impl WalLoadMonitor {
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
        // The counter advances twice per write: at its start and at its end.
        let (writes, time) = ((self.writes.0 - self.quiet.0) / 2, self.writes.1.saturating_sub(self.quiet.1));
        time >= STEADY && time.as_millis() <= u128::from(writes) * STEADY_WRITE.as_millis()
    }

    pub(super) fn look(&mut self, log_files: &LogFiles, now: Duration) -> WalLoad {
        match (self.is_written(log_files, now), log_files.usual_write_len()) {
            (true, BUSY_WRITE..) => WalLoad::Busy,
            (true, DEMANDED_WRITE..) => WalLoad::InDemand,
            (true, _) if self.is_steady() => WalLoad::InDemand,
            _ => WalLoad::Quiet,
        }
    }
}

/// Throttles writeback in favor of the WAL. Submitting hundreds of megabytes at once makes the following WAL writes
/// queue behind them (measured: 8 to 18 ms each).
pub(crate) struct WritebackThrottle {
    clock: Arc<dyn Clock>,
    log_files: Arc<LogFiles>,
    log: WalLoadMonitor,
    /// The pause after writeback, as a multiple of the time that the writeback took.
    share: u32,
    owed: Duration,
    /// Time spent on CPU-only work since the last pause.
    computed: Duration,
    /// When the throttle was created. `late` is the total time by which compaction has overrun the pauses since.
    begun: Duration,
    late: Duration,
    /// Total time spent writing overdue bytes, which are those above the backlog's ceiling.
    overdue: Duration,
}

impl WritebackThrottle {
    pub(crate) fn new(data: &OpenDirectory, share: u32) -> WritebackThrottle {
        let (clock, log_files) = (Arc::clone(&data.environment.clock), Arc::clone(&data.log_files));
        let begun = clock.elapsed();
        let log = WalLoadMonitor { writes: (log_files.writes().0, begun), ..WalLoadMonitor::default() };
        WritebackThrottle {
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

    /// Creates a throttle that uses a third of the disk's time, or half if the checkpoint is needed to free space.
    pub(crate) fn sharing_disk_with_wal(data: &OpenDirectory, is_short_of_space: bool) -> WritebackThrottle {
        WritebackThrottle::new(data, if is_short_of_space { 1 } else { 2 })
    }

    pub(crate) fn write<T>(&mut self, write: impl FnOnce() -> T) -> T {
        let started = self.clock.elapsed();
        let result = write();
        if self.log.is_written(&self.log_files, self.clock.elapsed()) {
            self.owed += self.clock.elapsed().saturating_sub(started) * self.share;
        }
        result
    }

    /// Runs CPU-only work. The WAL has the disk meanwhile, so the next pause is that much shorter, unless maintenance
    /// has work to do in it.
    pub(crate) fn compute<T>(&mut self, compute: impl FnOnce() -> T) -> T {
        let started = self.clock.elapsed();
        let result = compute();
        self.computed += self.clock.elapsed().saturating_sub(started);
        result
    }

    /// Writes one step of overdue bytes and returns whether it did. Overdue writes get at most two thirds of the
    /// elapsed time, so that a checkpoint finishes even under sustained overload.
    pub(super) fn write_overdue(&mut self, step: impl FnOnce() -> Result<bool, Fault>) -> Result<bool, Fault> {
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

    /// Takes the pause owed to the WAL, if it is long enough to be worthwhile.
    pub(super) fn take_turn(&mut self) -> Option<Duration> {
        (self.owed >= TURN).then(|| std::mem::take(&mut self.owed))
    }

    /// Sleeps for the pause owed to the WAL, if one is due.
    pub(crate) fn rest(&mut self) {
        if let Some(turn) = self.take_turn() {
            std::thread::sleep(turn);
        }
    }

    /// Pauses a checkpoint's writeback in favor of the WAL, after writing any overdue bytes.
    ///
    /// Compaction uses the idle CPU during the pause; otherwise back-to-back checkpoints would starve it. Compacting a
    /// large segment takes far longer than a pause, so the overrun is limited by [`LATE_PART`]: waiting for all pending
    /// compactions could delay the checkpoint for minutes.
    ///
    /// `maintain` performs one unit of maintenance and returns whether there was any.
    pub(super) fn pause(
        &mut self,
        keep_up: impl FnOnce(&mut Self) -> Result<DiskLoad, Fault>,
        maintain: impl FnOnce(DiskLoad) -> Result<bool, Fault>,
    ) -> Result<(), Fault> {
        if self.owed < TURN {
            return Ok(());
        }
        let disk_load = keep_up(self)?;
        let started = self.clock.elapsed();
        let is_in_time = self.late <= started.saturating_sub(self.begun) / LATE_PART;
        let has_worked = is_in_time && maintain(disk_load)?;
        let computed = std::mem::take(&mut self.computed);
        if !has_worked {
            self.owed = self.owed.saturating_sub(computed);
            std::thread::sleep(self.owed);
        }
        let took = self.clock.elapsed().saturating_sub(started);
        self.late += took.saturating_sub(self.owed);
        self.owed = self.owed.saturating_sub(took);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{QUIET, WalLoad, WritebackThrottle};
    use crate::engine::tests::{pause_for_wal, put, writeback};
    use crate::engine::{Engine, EngineOptions};
    use crate::env::sim::environment;
    use crate::wal::FrameKind;
    use std::path::Path;
    use std::time::Duration;

    #[test]
    fn overdue_writes_at_most_triple_checkpoint_time() {
        let (environment, _, clock) = environment(1, 4 << 20);
        let engine = Engine::open(environment, Path::new("/data"), crate::engine::tests::options()).unwrap().0;
        let mut throttle = WritebackThrottle::sharing_disk_with_wal(&writeback(&engine).data, false);
        let step = || {
            clock.advance(4);
            Ok(true)
        };
        let steps = [10, 0, 1, 1].map(|ms| {
            throttle.write(|| clock.advance(ms));
            (0..100).take_while(|_| throttle.write_overdue(step).unwrap()).count()
        });
        assert_eq!((steps, throttle.owed), ([6, 0, 0, 1], Duration::ZERO));
    }

    #[test]
    fn cpu_work_shortens_pause_without_starving_compaction() {
        let (environment, _, clock) = environment(1, 16 << 20);
        let options = EngineOptions { segments: 1, log_file_len: 128 << 10, max_value_len: 1000, identity: None };
        let engine = Engine::open(environment, Path::new("/data"), options).unwrap().0;
        let mut throttle = WritebackThrottle::sharing_disk_with_wal(&writeback(&engine).data, false);
        // The simulated clock does not advance during a sleep, so `owed` afterwards is the length of the pause.
        let mut rest_after = |ms| {
            throttle.compute(|| clock.advance(ms));
            throttle.write(|| clock.advance(5));
            pause_for_wal(&engine, &mut throttle).unwrap();
            std::mem::take(&mut throttle.owed).as_millis()
        };
        assert_eq!([4, 20, 0].map(&mut rest_after), [6, 0, 10]);
        (1..500).for_each(|number| put(&engine, number, "k", vec![1; 1000 - 8 * (number % 2) as usize]));
        let generation = engine.segment_cuts()[0].generation;
        rest_after(20);
        assert_ne!(engine.segment_cuts()[0].generation, generation);
    }

    #[test]
    fn steady_small_writes_count_as_demand() {
        let (environment, _, clock) = environment(1, 16 << 20);
        let (engine, mut opened) =
            Engine::open(environment, Path::new("/data"), crate::engine::tests::options()).unwrap();
        let mut after = |writes, ms| {
            clock.advance(QUIET.as_millis() as u64);
            assert_eq!(writeback(&engine).wal_load(), WalLoad::Quiet);
            let looks = (0..writes).map(|_| {
                clock.advance(ms);
                opened.writer.seal().unwrap();
                writeback(&engine).wal_load()
            });
            looks.collect::<Vec<WalLoad>>().pop().unwrap()
        };
        assert_eq!(
            [after(110, 10), after(110, 5), after(110, 50)],
            [WalLoad::InDemand, WalLoad::Quiet, WalLoad::Quiet]
        );
    }

    #[test]
    fn throttle_applies_only_while_wal_is_active() {
        let (environment, _, clock) = environment(1, 4 << 20);
        let options =
            EngineOptions { segments: 2, log_file_len: 128 << 10, max_value_len: 1000, ..EngineOptions::default() };
        let (engine, mut opened) = Engine::open(environment, Path::new("/data"), options).unwrap();
        let mut throttle = WritebackThrottle::sharing_disk_with_wal(&writeback(&engine).data, false);
        let mut owed_after = |ms| {
            throttle.write(|| clock.advance(ms));
            std::mem::take(&mut throttle.owed)
        };
        assert_eq!(owed_after(30), Duration::from_millis(60));
        assert_eq!(owed_after(QUIET.as_millis() as u64), Duration::ZERO);
        assert_eq!(owed_after(30), Duration::ZERO);
        opened.writer.append(FrameKind::Payload, &[b"a command"]).unwrap();
        opened.writer.flush().unwrap();
        assert_eq!(owed_after(30), Duration::from_millis(60));
    }
}
