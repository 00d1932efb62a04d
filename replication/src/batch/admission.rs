//! Admission: a write is ordered only if the cluster has the disk space and the memory to execute it.
//!
//! ```text
//! write --estimate fits this replica's share--> reservation --> log --> executed: the reservation ends
//!    '--it may not--> draft at the leader --exact size fits--^
//! ```
//!
//! All replicas admit writes at the same time, and learn of each other's only from [reports](Resources). Each therefore
//! keeps its estimated writes within a share of the headroom. Only the leader's drafts, one at a time, may use all of
//! it. See `docs/decisions/0031-admission.md`.

mod members;
#[cfg(test)]
mod tests;

pub(crate) use members::Presence;
pub use members::Resources;

use super::Refusal;
use crate::paxos::ReplicaId;
use members::{Members, Outlook, Sample};
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use skink_engine::command::{Command, Demand, Growth, MAX_WRITTEN_LEN, Size};
use skink_engine::engine::{Engine, Headroom};
use skink_engine::env::memory::{MemoryBudget, SMALL_BUFFER};
use skink_engine::key::{Key, KeyHash};
use skink_engine::position::Instance;
use std::collections::BTreeMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// How long a measurement of the local disk stays valid.
const MEASUREMENT_LIFETIME: Duration = Duration::from_millis(20);
/// A write is small if it takes at most one part in this many of the disk's reserve. It is admitted while there is any
/// headroom at all.
const SMALL_PART: u64 = 32;
/// The headroom is divided into this many shares for each member. Large writes wait once one share is in flight, which
/// makes at most two. Small writes wait at `SMALL_WRITE_SHARES`. The last share is for errors of the estimates.
const SHARES_PER_MEMBER: u64 = 4;
const SMALL_WRITE_SHARES: u64 = 3;
/// Disks whose capacities differ by at most this many reserves count as equal. That is one WAL file.
const CAPACITY_MARGIN: u64 = 4;
/// For how long after a refusal all replicas reclaim space for that write.
const RECLAIM_TIME: Duration = Duration::from_secs(10);
/// For how long a leader with a small disk tries to pass on the lead, and after how long it may try again.
const YIELD_TIME: Duration = Duration::from_secs(3);
const YIELD_PERIOD: Duration = Duration::from_secs(10);

/// How writes grow keys, by the keys' hashes.
pub type KeyGrowth = Vec<(KeyHash, Growth)>;

/// Where the figures of a [`Demand`] come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Basis {
    /// From [`Admission::estimate`].
    Estimated,
    /// From an evaluation on this replica's state, or an estimate that cannot be improved.
    Measured,
}

/// Why a write is not admitted now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Denial {
    /// It does not fit.
    Refused(Refusal),
    /// It may fit later: after the writes in flight, or under another leader.
    Wait,
    /// Its estimate is too large to rely on. It must be drafted or measured.
    Evaluate,
}

/// The admission control of one replica.
pub struct Admission {
    engine: Arc<Engine>,
    /// The most bytes of disk space in a small write.
    small_write: u64,
    state: Mutex<State>,
    /// The last instance that is executed here.
    executed: AtomicU64,
    /// Whether the peers should get a report now.
    is_report_due: AtomicBool,
}

struct State {
    /// When `own`, `outlook` and the refusals are measured again.
    stale_at: Duration,
    own: Headroom,
    outlook: Outlook,
    /// Why this replica refuses all writes, and even deletes.
    refuses_writes: Option<String>,
    refuses_deletes: Option<String>,
    members: Members,
    smallest_memory: MemoryBudget,
    is_up_to_date: bool,
    /// The sums of the reservations, in bytes.
    disk_in_flight: u64,
    memory_in_flight: u64,
    /// For each key that writes in flight grow, their number and their growth.
    growth: FxHashMap<KeyHash, (usize, Growth)>,
    /// The disk space of the reservations that have ended since `own` was measured.
    released_since_own: u64,
    report: Option<Resources>,
    /// The disk space for the largest write that was recently refused, and when that is forgotten.
    refused: (u64, Duration),
    yielding_since: Option<Duration>,
}

/// The disk space and memory of admitted writes. Keep it until they have been executed or have failed.
pub struct Reservation {
    admission: Arc<Admission>,
    disk: u64,
    memory: u64,
    growth: KeyGrowth,
}

impl Admission {
    pub(crate) fn new(engine: Arc<Engine>) -> Arc<Admission> {
        let state = State {
            stale_at: Duration::ZERO,
            own: Headroom::default(),
            outlook: Outlook::default(),
            refuses_writes: None,
            refuses_deletes: None,
            members: Members::default(),
            smallest_memory: own_memory(&engine),
            is_up_to_date: false,
            disk_in_flight: 0,
            memory_in_flight: 0,
            growth: FxHashMap::default(),
            released_since_own: 0,
            report: None,
            refused: (0, Duration::ZERO),
            yielding_since: None,
        };
        Arc::new(Admission {
            small_write: engine.disk_space().disk_space_reserve() / SMALL_PART,
            engine,
            state: Mutex::new(state),
            executed: AtomicU64::new(0),
            is_report_due: AtomicBool::new(false),
        })
    }

    // ---- writes ----

    /// Estimates a write of this [size](Command::size), after the writes in flight.
    #[inline]
    pub fn estimate(&self, command: &Command, size: usize) -> (Demand, KeyGrowth) {
        let look_up = |key: Key<'_>| {
            // In this order, a write that is executed in between counts twice rather than not at all.
            let state = self.state.lock();
            let (_, growth) = state.growth.get(&self.engine.store().hash(key)).copied().unwrap_or_default();
            let unseen_len = if state.is_up_to_date { state.outlook.admitted } else { u64::MAX };
            drop(state);
            let size = self.engine.store().size_of(key);
            (Size { unseen_len: unseen_len.clamp(size.unseen_len, MAX_WRITTEN_LEN as u64), ..size }, growth)
        };
        let mut grown = KeyGrowth::new();
        let max_value_len = self.engine.format().shape.max_value_len as usize;
        let demand = command.demand(size, max_value_len, &look_up, &mut |key, growth| {
            grown.push((self.engine.store().hash(key), growth))
        });
        (demand, grown)
    }

    /// Admits a write that will be ordered as it is.
    ///
    /// # Errors
    /// The [`Denial`] says what to do with the write.
    #[inline]
    pub fn reserve(self: &Arc<Self>, demand: Demand, basis: Basis, growth: KeyGrowth) -> Result<Reservation, Denial> {
        let mut state = self.current(demand.disk);
        self.check(&mut state, demand, basis)?;
        Ok(self.add(&mut state, demand.disk, demand.memory, growth))
    }

    /// Returns whether [`Admission::reserve`] would answer [`Denial::Wait`].
    pub fn must_wait(&self, demand: Demand, basis: Basis) -> bool {
        self.check(&mut self.current(0), demand, basis) == Err(Denial::Wait)
    }

    /// Checks that a small write has space on the local disk.
    pub(crate) fn check_own_disk(&self, only_deletes: bool) -> Result<(), Refusal> {
        self.current(0).check_own_disk(only_deletes)
    }

    /// Returns whether a small write that grows the state has space in the cluster.
    pub fn has_headroom(&self) -> bool {
        let state = self.current(0);
        state.outlook.measured.writes > 0 && (state.refuses_writes.is_none() || state.outlook.is_own_disk_small)
    }

    /// Returns whether a write that only carries one value of the maximum length might be refused.
    pub fn is_nearly_full(&self) -> bool {
        let state = self.current(0);
        // The value goes to the WAL, and at most twice to a collection, whose old leaf may be as long.
        state.own.writes.min(state.outlook.settled.writes) < 4 * u64::from(self.engine.format().shape.max_value_len)
    }

    /// Returns whether sweeping and reaping may go on. Their tombstones leave half of the reserve to compaction.
    pub(crate) fn allows_cleanup(&self) -> bool {
        self.current(0).outlook.settled.deletes > self.engine.disk_space().disk_space_reserve() / 4
    }

    #[inline]
    fn check(&self, state: &mut State, demand: Demand, basis: Basis) -> Result<(), Denial> {
        let Demand { mut disk, memory, worst_case, only_deletes, is_take } = demand;
        // The copies of a few long jobs would otherwise take the space that compaction needs to reclaim them.
        if is_take && disk > self.small_write {
            disk = disk.max(self.engine.disk_space().headroom_to_compact());
        }
        state.check_own_disk(only_deletes).map_err(Denial::Refused)?;
        let own = state.own.get(only_deletes);
        let headroom = own.min(state.outlook.measured.get(only_deletes));
        if headroom == 0 || basis == Basis::Measured && !self.fits(disk, headroom) {
            return Err(self.refuse(state, disk, headroom));
        }
        let available = own.min(state.outlook.settled.get(only_deletes)).saturating_sub(state.outlook.admitted);
        let share = (available / (SHARES_PER_MEMBER * state.members.count() as u64)).max(self.small_write);
        let budget = state.smallest_memory;
        match basis {
            Basis::Estimated if disk.max(worst_case) > share => return Err(Denial::Evaluate),
            Basis::Estimated if memory > budget.max_estimated_write() || worst_case > budget.max_undrafted_write() => {
                return Err(Denial::Evaluate);
            }
            Basis::Measured if memory > budget.max_undrafted_write() => {
                return Err(Denial::Refused(exceeds_memory(memory, budget)));
            }
            Basis::Estimated | Basis::Measured => {}
        }
        let has_disk = if disk <= self.small_write {
            available > 0 && state.disk_in_flight < SMALL_WRITE_SHARES * share
        } else {
            state.disk_in_flight < share && state.disk_in_flight + disk <= available
        };
        let has_memory = memory <= SMALL_BUFFER as u64 || state.memory_in_flight < budget.max_writes_in_flight();
        if has_disk && has_memory { Ok(()) } else { Err(Denial::Wait) }
    }

    /// Admits the leader's draft, which appends these bytes to the WAL and to the segments.
    pub(super) fn reserve_draft(
        self: &Arc<Self>,
        wal_len: u64,
        records_len: u64,
        only_deletes: bool,
    ) -> Result<Reservation, Denial> {
        // The space that is kept for compacting a segment grows too.
        let growth = if only_deletes { 0 } else { records_len / self.engine.store().segment_count() as u64 };
        let disk = wal_len + records_len + growth;
        let state = &mut *self.current(disk);
        let in_flight = state.disk_in_flight.saturating_add(state.outlook.admitted);
        let [own, measured, settled] =
            [state.own, state.outlook.measured, state.outlook.settled].map(|it| it.get(only_deletes));
        let available = own.min(settled).saturating_sub(in_flight);
        let fits_elsewhere = self.fits(disk, settled.saturating_sub(in_flight));
        if !self.fits(disk, own) && fits_elsewhere && state.outlook.is_own_disk_small && self.begin_yield(state) {
            return Err(Denial::Wait);
        }
        state.check_own_disk(only_deletes).map_err(Denial::Refused)?;
        if self.fits(disk, available) {
            Ok(self.add(state, disk, 0, KeyGrowth::new()))
        } else if disk <= self.small_write && own.min(measured) > 0 {
            Err(Denial::Wait)
        } else {
            Err(self.refuse(state, disk, available))
        }
    }

    fn fits(&self, disk: u64, headroom: u64) -> bool {
        headroom > 0 && disk <= headroom.max(self.small_write)
    }

    #[cold]
    fn refuse(&self, state: &mut State, disk: u64, available: u64) -> Denial {
        if disk >= state.refused.0 {
            state.refused = (disk, self.now() + RECLAIM_TIME);
        }
        let place = if state.members.count() > 1 { " at the replicas that must store it" } else { "" };
        Denial::Refused(Refusal::DiskFull(format!(
            "the disk is too full for this write, so it had no effect: it needs {disk} bytes, and {available} are \
             available{place}; delete keys, free some space, or change less at a time"
        )))
    }

    #[inline]
    fn add(self: &Arc<Self>, state: &mut State, disk: u64, memory: u64, growth: KeyGrowth) -> Reservation {
        state.disk_in_flight += disk;
        state.memory_in_flight += memory;
        for (key, added) in &growth {
            let (count, total) = state.growth.entry(*key).or_default();
            *count += 1;
            *total = total.and(*added);
        }
        if disk > self.small_write {
            self.publish_demand(state);
            self.is_report_due.store(true, Ordering::Release);
        }
        Reservation { admission: Arc::clone(self), disk, memory, growth }
    }

    // ---- measurements ----

    fn now(&self) -> Duration {
        self.engine.environment().clock.elapsed()
    }

    /// Locks the state, with measurements that are recent enough for a write of `disk` bytes.
    #[inline]
    fn current(&self, disk: u64) -> MutexGuard<'_, State> {
        let now = self.now();
        let mut state = self.state.lock();
        let is_significant = state.released_since_own.saturating_add(disk)
            > state.outlook.settled.writes.min(state.own.writes) / SMALL_PART;
        if now >= state.stale_at || is_significant && state.released_since_own.max(disk) > self.small_write {
            self.measure(&mut state, now);
        }
        state
    }

    #[cold]
    fn measure(&self, state: &mut State, now: Duration) {
        let engine = &self.engine;
        let refusal = |only_deletes| match engine.disk_space().check_disk_space(only_deletes) {
            Err(fault) if fault.is_transient() => Some(fault.to_string()),
            // Admit the write if the check itself fails; the write will still detect a full disk.
            _ => None,
        };
        state.members.add_sample(Sample {
            at: now,
            executed: self.executed(),
            written: engine.store().written_bytes(),
        });
        state.own = engine.disk_space().headroom();
        state.refuses_writes = refusal(false);
        state.refuses_deletes = state.refuses_writes.as_ref().and_then(|_| refusal(true));
        state.stale_at = now + MEASUREMENT_LIFETIME;
        state.released_since_own = 0;
        if now >= state.refused.1 {
            state.refused.0 = 0;
        }
        self.combine(state);
    }

    /// Updates what depends on the other members.
    fn combine(&self, state: &mut State) {
        let capacity = state.report.map_or(u64::MAX, |report| report.capacity);
        let margin = CAPACITY_MARGIN * self.engine.disk_space().disk_space_reserve();
        state.outlook = state.members.outlook(state.own, capacity, margin, self.now());
        state.smallest_memory = state.members.smallest_memory(own_memory(&self.engine));
        self.publish_demand(state);
    }

    fn publish_demand(&self, state: &State) {
        let admitted = state.disk_in_flight.saturating_add(state.outlook.admitted);
        self.engine.disk_space().set_demand(admitted, state.refused.0.max(state.outlook.refused));
    }

    fn executed(&self) -> Instance {
        Instance::new(self.executed.load(Ordering::Acquire)).unwrap_or_default()
    }

    /// Records the progress of execution. Call this before the reservations of executed writes end.
    pub(crate) fn set_executed(&self, executed: Instance) {
        self.executed.store(executed.get(), Ordering::Release);
    }

    // ---- the other members ----

    /// Returns the memory of the smallest member that has reported it.
    pub fn smallest_memory(&self) -> MemoryBudget {
        self.state.lock().smallest_memory
    }

    /// Records who the other members are, and whether this replica's state is up to date.
    pub(crate) fn set_members(&self, presence: BTreeMap<ReplicaId, Presence>, is_up_to_date: bool) {
        let mut state = self.state.lock();
        state.members.set_presence(presence);
        state.is_up_to_date = is_up_to_date;
        self.combine(&mut state);
    }

    /// Records a peer's report.
    pub(crate) fn on_report(&self, peer: ReplicaId, report: Resources) {
        let mut state = self.state.lock();
        state.members.set_report(peer, report);
        self.combine(&mut state);
    }

    /// Measures the disk for the next report. `capacity` returns [`Resources::capacity`], and may take long.
    pub(crate) fn prepare_report(&self, capacity: impl FnOnce() -> u64) {
        let (executed, headroom) = (self.executed(), self.engine.disk_space().headroom());
        let report = Resources {
            memory: own_memory(&self.engine),
            headroom,
            executed,
            capacity: capacity(),
            admitted: 0,
            refused: 0,
        };
        self.current(0).report = Some(report);
        self.is_report_due.store(true, Ordering::Release);
    }

    /// Returns the report for the peers, if one is due.
    pub(crate) fn take_report(&self) -> Option<Resources> {
        if !self.is_report_due.load(Ordering::Relaxed) || !self.is_report_due.swap(false, Ordering::Acquire) {
            return None;
        }
        // Measure again. Subtracting what was written since would count a write twice if it had already allocated its
        // space then, and the peers would refuse even deletes.
        let (executed, headroom) = (self.executed(), self.engine.disk_space().headroom());
        let state = self.state.lock();
        let report = state.report?;
        Some(Resources { headroom, executed, admitted: state.disk_in_flight, refused: state.refused.0, ..report })
    }

    /// Begins to pass on the lead, unless that has recently failed. Returns whether it is in progress.
    fn begin_yield(&self, state: &mut State) -> bool {
        let now = self.now();
        state.yielding_since.take_if(|since| now >= *since + YIELD_PERIOD);
        now < *state.yielding_since.get_or_insert(now) + YIELD_TIME
    }

    /// Returns whether a peer should lead, because a draft fits on a quorum but not on the local disk.
    pub(crate) fn is_yielding(&self) -> bool {
        self.state.lock().yielding_since.is_some_and(|since| self.now() < since + YIELD_TIME)
    }
}

impl State {
    #[inline]
    fn check_own_disk(&self, only_deletes: bool) -> Result<(), Refusal> {
        let refusal = if only_deletes { &self.refuses_deletes } else { &self.refuses_writes };
        refusal.as_ref().map_or(Ok(()), |why| Err(Refusal::DiskFull(why.clone())))
    }
}

impl Reservation {
    /// Adds this reservation to `total`, so that they end together.
    #[inline]
    pub fn add_to(mut self, total: &mut Option<Reservation>) {
        let Some(total) = total else { return *total = Some(self) };
        total.disk += std::mem::take(&mut self.disk);
        total.memory += self.memory;
        if !self.growth.is_empty() {
            total.growth.append(&mut self.growth);
        }
    }

    fn release(&self) {
        let mut state = self.admission.state.lock();
        state.disk_in_flight -= self.disk;
        state.memory_in_flight -= self.memory;
        state.released_since_own += self.disk;
        for (key, released) in &self.growth {
            let Entry::Occupied(mut entry) = state.growth.entry(*key) else { unreachable!("the growth was added") };
            let (count, total) = entry.get_mut();
            *count -= 1;
            total.added -= released.added;
            if *count == 0 {
                entry.remove();
            }
        }
    }
}

impl Drop for Reservation {
    #[inline]
    fn drop(&mut self) {
        // Every write takes disk space, so only a reservation that was added to another has none.
        if self.disk > 0 {
            self.release();
        }
    }
}

fn own_memory(engine: &Engine) -> MemoryBudget {
    MemoryBudget::new(engine.environment().disk.limits().memory)
}

fn exceeds_memory(bytes: u64, budget: MemoryBudget) -> Refusal {
    Refusal::Rejected(format!(
        "out of memory: the write needs {} MiB, which is too much for a replica with {} MiB, so it had no effect; \
         change less at a time, or give every replica more memory",
        bytes >> 20,
        budget.bytes() >> 20
    ))
}
