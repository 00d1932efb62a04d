//! Storage debt: how far background work has fallen behind the writers.
//!
//! ```text
//! debt:  0 % ------------------------- 100 % ------------------------------->
//!        background work pauses less       it never pauses, and the leader
//!        and less for the WAL              admits fewer and fewer writes
//! ```
//!
//! Four gauges each measure an excess over a target, as a percentage of an allowance. The debt is the highest of them.
//! See `docs/internals/pacing.md`.

use crate::directory::OpenDirectory;
use crate::env::map::MAX_POPULATE_STEP;
use crate::store::Store;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The default unit of all targets and allowances, in bytes.
const UNIT: u64 = 32 << 20;
/// An excess that was forgiven is repaid at one byte for every this many written.
const REPAYMENT: u64 = 8;
/// A replica is busy while clients write at least this many bytes in this time. A trickle of writes must not keep space
/// from returning.
const BUSY_BYTES: u64 = 1 << 20;
const BUSY_PERIOD: Duration = Duration::from_secs(2);

/// How much reclaimable space is left alone. Reclaiming later copies less, which leaves more bandwidth to clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tolerance {
    /// Dead bytes in segment files, in eighths of the live bytes.
    dead_eighths: u64,
    /// The length in bytes up to which a file is not compacted.
    pub(crate) min_file: u64,
    /// Bytes of replaced files, beyond half of the live bytes, that do not justify a checkpoint.
    pub(crate) replaced: u64,
}

impl Tolerance {
    pub(crate) const IDLE: Tolerance = Tolerance { dead_eighths: 4, min_file: 64 << 10, replaced: 32 << 20 };
    pub(crate) const BUSY: Tolerance = Tolerance { dead_eighths: 6, min_file: 256 << 10, replaced: 512 << 20 };

    /// Returns the dead bytes tolerated in one file with `live` live bytes. Only a file with hot keys gets that far.
    pub(crate) fn dead_in_file(self, live: u64) -> u64 {
        3 * (live / 8 * self.dead_eighths)
    }

    /// Returns the dead bytes tolerated in `files` files together.
    ///
    /// Keys are spread evenly, so all files would reach a limit of their own at the same moment. Limiting the total
    /// staggers the compactions instead, and each file is compacted at about twice the tolerated ratio.
    pub(crate) fn dead_in_all(self, live: u64, files: usize) -> u64 {
        (live + live / files as u64) / 8 * self.dead_eighths
    }
}

/// The gauges, each in percent of its allowance.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Gauges {
    /// Segment bytes that wait for writeback.
    pub dirty: u16,
    /// Segment bytes that wait for compaction.
    pub dead: u16,
    /// Bytes written while a checkpoint is waiting, being written, or removing the files that it replaces.
    pub checkpoint: u16,
    /// Growth of the live bytes while the reaper has more nodes to free than fit in a batch.
    pub orphans: u16,
}

impl Gauges {
    /// Returns the storage debt in percent. Above 100, writes should be throttled.
    pub fn debt(self) -> u16 {
        self.dirty.max(self.dead).max(self.checkpoint).max(self.orphans)
    }
}

/// The level above which a gauge counts. It is the target, unless a higher level was forgiven or the target has fallen.
/// It then follows the level down, so that writers are throttled only if they make things worse.
#[derive(Debug, Clone, Copy)]
struct Baseline(u64);

impl Baseline {
    /// Takes the next level as it is.
    const FORGIVEN: Baseline = Baseline(u64::MAX);

    /// Moves the baseline, and returns the excess of `level` in percent of `allowance`.
    fn measure(&mut self, level: u64, target: u64, allowance: u64, repaid: u64) -> u16 {
        self.0 = self.0.saturating_sub(repaid).min(level).max(target);
        u16::try_from(level.saturating_sub(self.0).saturating_mul(100) / allowance.max(1)).unwrap_or(u16::MAX)
    }
}

struct State {
    unit: u64,
    dirty: Baseline,
    dead: Baseline,
    checkpoint: Baseline,
    is_checkpointing: bool,
    /// `None` unless the reaper is behind.
    orphans: Option<Baseline>,
    /// The bytes written to segments and the gauges, as of the last measurement.
    written: u64,
    gauges: Gauges,
    /// The start of the current sample of the load: the time, the bytes written and the WAL's write counter.
    sample: (Duration, u64, u64),
    busy_until: Duration,
}

/// Measures the storage debt of one data directory.
pub struct Debt {
    data: Arc<OpenDirectory>,
    store: Arc<Store>,
    state: Mutex<State>,
}

impl Debt {
    pub(crate) fn new(data: Arc<OpenDirectory>, store: Arc<Store>) -> Debt {
        let state = State {
            unit: UNIT,
            dirty: Baseline::FORGIVEN,
            dead: Baseline::FORGIVEN,
            checkpoint: Baseline::FORGIVEN,
            is_checkpointing: false,
            orphans: None,
            written: 0,
            gauges: Gauges::default(),
            sample: (data.now(), 0, data.log_files.writes().0),
            busy_until: Duration::ZERO,
        };
        let debt = Debt { data, store, state: Mutex::new(state) };
        debt.measure();
        debt
    }

    /// Scales the targets and allowances of the debt, whose unit is 32 MiB by default.
    #[cfg(any(test, feature = "testing"))]
    pub fn set_unit(&self, bytes: u64) {
        self.state.lock().unit = bytes;
        self.forgive();
        self.measure();
    }

    /// Returns the dirty bytes that stay in memory, where hot keys are overwritten in place.
    pub(crate) fn dirty_target(&self) -> u64 {
        // Each segment is written back in whole steps, so it may keep one.
        self.state.lock().unit.max(self.store.segments().len() as u64 * MAX_POPULATE_STEP)
    }

    /// Measures how far background work has fallen behind. Takes no segment lock and performs no IO.
    pub fn measure(&self) -> Gauges {
        let (dirty_target, state) = (self.dirty_target(), &mut *self.state.lock());
        let (store, unit) = (&self.store, state.unit);
        let (live, files, written) = (store.live_bytes(), store.segments().len(), store.written_bytes());
        let repaid = written / REPAYMENT - std::mem::replace(&mut state.written, written) / REPAYMENT;
        if !state.is_checkpointing && store.layout().last_cut().is_none() {
            state.checkpoint = Baseline::FORGIVEN;
        }
        // Some steps, such as building an image or scrubbing, take as long as reading a whole segment. Writers must not
        // be throttled for that, so the allowances grow with the state.
        let (segment, tolerated) = (live / files as u64, Tolerance::BUSY.dead_in_all(live, files));
        let dirty_allowance = 2 * unit + segment.min(16 * unit);
        let dead_allowance = (2 * unit).max(live / 8) + Tolerance::BUSY.dead_in_file(segment);
        let checkpoint_allowance = (3 * unit).max(live / 8) + segment;
        state.gauges = Gauges {
            dirty: state.dirty.measure(store.unwritten_bytes(), dirty_target, dirty_allowance, repaid),
            dead: state.dead.measure(store.file_bytes(), live + tolerated, dead_allowance, repaid),
            checkpoint: state.checkpoint.measure(written, 0, checkpoint_allowance, 0),
            orphans: state.orphans.as_mut().map_or(0, |it| it.measure(live, 0, checkpoint_allowance, repaid)),
        };
        state.gauges
    }

    /// Returns the result of the last measurement, by [`Debt::measure`] or by background work.
    pub fn gauges(&self) -> Gauges {
        self.state.lock().gauges
    }

    /// Forgives the current excess of all gauges, for debt that comes from a recovery and not from writers. It is
    /// repaid gradually by later writes.
    pub fn forgive(&self) {
        let state = &mut *self.state.lock();
        [state.dirty, state.dead, state.checkpoint] = [Baseline::FORGIVEN; 3];
        state.orphans = None;
    }

    /// The size of the orphans is unknown, so the state must shrink for as long as the reaper is behind.
    pub(crate) fn set_reaper_behind(&self, is_behind: bool) {
        let state = &mut *self.state.lock();
        state.orphans = is_behind.then(|| state.orphans.unwrap_or(Baseline::FORGIVEN));
    }

    /// Forgives the current dead bytes, because compaction cannot reclaim them and throttling would not help.
    pub(crate) fn forgive_dead(&self) {
        self.state.lock().dead = Baseline::FORGIVEN;
    }

    /// Runs a checkpoint, and counts what is written until it returns.
    pub(crate) fn during_checkpoint<T>(&self, checkpoint: impl FnOnce() -> T) -> T {
        self.state.lock().is_checkpointing = true;
        let result = checkpoint();
        let state = &mut *self.state.lock();
        (state.is_checkpointing, state.checkpoint) = (false, Baseline::FORGIVEN);
        result
    }

    /// Returns the tolerance for the current load.
    pub(crate) fn tolerance(&self) -> Tolerance {
        let (now, written, wal_writes) = (self.data.now(), self.store.written_bytes(), self.data.log_files.writes().0);
        let state = &mut *self.state.lock();
        let (began, written_before, wal_writes_before) = state.sample;
        // Without WAL writes, the bytes come from a replay or a restore, and no client needs the disk.
        let is_busy = written.saturating_sub(written_before) >= BUSY_BYTES && wal_writes != wal_writes_before;
        if is_busy {
            state.busy_until = now + BUSY_PERIOD;
        }
        if is_busy || now >= began + BUSY_PERIOD {
            state.sample = (now, written, wal_writes);
        }
        if now < state.busy_until { Tolerance::BUSY } else { Tolerance::IDLE }
    }
}

#[cfg(test)]
mod tests {
    use super::Baseline;

    /// Returns the gauge for each level and target, with an allowance of 100.
    fn course<const N: usize>(mut baseline: Baseline, repaid: u64, samples: [(u64, u64); N]) -> [u16; N] {
        samples.map(|(level, target)| baseline.measure(level, target, 100, repaid))
    }

    #[test]
    fn gauge_counts_excess_over_target() {
        assert_eq!(course(Baseline(0), 0, [(40, 50), (80, 50), (400, 50), (60, 50)]), [0, 30, 350, 10]);
        assert_eq!(course(Baseline(0), 0, [(u64::MAX, 0)]), [u16::MAX]);
    }

    #[test]
    fn forgiven_level_counts_only_when_it_grows_or_is_not_repaid() {
        assert_eq!(course(Baseline::FORGIVEN, 0, [(900, 50), (950, 50), (500, 50), (520, 50)]), [0, 50, 0, 20]);
        assert_eq!(course(Baseline::FORGIVEN, 10, [(900, 50), (900, 50), (900, 50), (800, 50)]), [0, 10, 20, 0]);
    }

    /// A mass deletion lowers the target without using any more space.
    #[test]
    fn falling_target_causes_no_debt() {
        assert_eq!(course(Baseline(0), 0, [(900, 1000), (900, 500), (910, 0), (100, 0)]), [0, 0, 10, 0]);
    }
}
