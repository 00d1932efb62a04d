//! Admission: a write is ordered only if the cluster has the disk space and the memory to execute it.
//!
//! ```text
//! small write --fits the credit of its batch--------.
//! write --bound or estimate fits this replica's share--> reservation --> log --> executed: the reservation ends
//!    '--it may not--> draft at the leader --exact size fits--^
//! ```
//!
//! All replicas admit writes at the same time, and learn of each other's only from [reports](Resources). Each therefore
//! keeps its estimated writes within a share of the headroom. Only the leader's drafts, one at a time, may use all of
//! it. An estimated write carries its reservation as a limit, in case another replica's write enlarges its keys first.
//! A write that leads to free space waits for compaction instead of being refused (S6). See
//! `docs/decisions/0031-admission.md`.
//!
//! The *headroom* is the bytes that a kind of write may still take of a disk. It is *measured* as the members report
//! it, *settled* once they have also executed all that this replica has, and *available* after the writes in flight. A
//! write of at most one *granule* is small enough to need only some headroom. The *slack* is how far the writes of a
//! batch may together exceed their estimates.
//!
//! A write's `Excess` is what it takes beyond its estimate if its keys have grown: nothing, records that replace others
//! (`Rewrite`), or additional data (`Copy`). The *credit* is a part of the share that a proxy asks for once, for many
//! small writes. The disk's *reserve* is kept back, so that writes which lead to free space can still run.
//!
//! A write passes through `estimate`, `reserve` and `Reservation::add_to_batch`. A draft uses `reserve_draft`.
//! This file also makes this replica's reports (`prepare_report`, `take_report`), and decides when a leader whose disk
//! is too small for a draft passes on the lead (`begin_yield`).

mod members;
mod small_writes;
#[cfg(test)]
mod tests;

pub use members::{Presence, Resources};
pub use small_writes::{SmallWrite, SmallWrites};

use super::{BatchOutcome, Refusal};
use crate::paxos::ReplicaId;
use members::{Members, Outlook, Sample};
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use skink_engine::command::{
    CommandError, Cost, DEFAULT_MAX_VALUE_LEN, Demand, Excess, Growth, KeyGrowth, MAX_WRITTEN_LEN, Plan, Reply, Size,
    Sizes, WriteKind,
};
use skink_engine::engine::{Engine, Measurement};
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
/// A write that takes at most one part in this many of the disk's reserve is admitted while there is any headroom at
/// all.
const GRANULE_PART: u64 = 32;
/// The headroom is divided into this many shares for each member. Writes wait once one share is in flight, which makes
/// at most two. Those within a granule wait at `GRANULE_SHARES`. The last share is for errors of the estimates.
const SHARES_PER_MEMBER: u64 = 4;
const GRANULE_SHARES: u64 = 3;
/// The commands of a batch may together rewrite one part in this many of the headroom beyond their estimates.
const SLACK_PART: u64 = 4;
/// A copy reserves one part in this many of a share beyond its estimate.
const COPY_SLACK_PART: u64 = 128;
/// Disks whose capacities differ by at most this many reserves count as equal. That is one WAL file.
const CAPACITY_MARGIN: u64 = 4;
/// For how long after a refusal all replicas reclaim space for that write.
const RECLAIM_TIME: Duration = Duration::from_secs(10);
/// For how long a leader with a small disk tries to pass on the lead, and after how long it may try again.
const YIELD_TIME: Duration = Duration::from_secs(3);
const YIELD_PERIOD: Duration = Duration::from_secs(10);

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
    /// It may fit later: after the writes in flight, after a compaction, or under another leader.
    Wait,
    /// Its estimate is too large to rely on. It must be drafted or measured.
    Evaluate,
}

/// The disk space for an admitted write, in bytes.
struct Grant {
    disk: u64,
    /// See [`Reservation::slack`].
    slack: u64,
}

/// The admission control of one replica.
pub struct Admission {
    engine: Arc<Engine>,
    /// The bytes of disk space up to which a write needs only some headroom.
    granule: u64,
    /// The most bytes by which a part of a write may exceed its estimate: a field and a value of the maximum length.
    max_slack: u64,
    state: Mutex<State>,
    /// The last instance that is executed here.
    executed: AtomicU64,
    /// Whether the peers should get a report now.
    is_report_due: AtomicBool,
}

struct State {
    /// When `own` and `outlook` are measured again.
    stale_at: Duration,
    /// The local disk.
    own: Measurement,
    /// What the members can take together, from `own` and their reports. Its `admitted` is the bytes of the peers'
    /// writes in flight, which `disk_in_flight` does not include.
    outlook: Outlook,
    members: Members,
    smallest_memory: MemoryBudget,
    is_up_to_date: bool,
    /// The sums of the reservations, in bytes.
    disk_in_flight: u64,
    memory_in_flight: u64,
    /// The total size of the small writes among them.
    small_writes_len: u64,
    /// For each key that writes in flight grow, their number and their growth.
    growth: FxHashMap<KeyHash, (usize, Growth)>,
    /// The disk space of the reservations that have ended since `own` was measured.
    released_since_own: u64,
    /// The slow part of the next report; `None` before the first `prepare_report`.
    report: Option<Resources>,
    /// The disk space for the largest write that has recently lacked it, and when that is forgotten.
    refused: (u64, Duration),
    /// The same for the largest write that has recently exceeded its limit.
    exceeded: (u64, Duration),
    /// When this leader began to pass on the lead; `None` if it has not tried.
    yielding_since: Option<Duration>,
}

/// The disk space and memory of admitted writes. Keep it until they have been executed or have failed.
pub struct Reservation {
    admission: Arc<Admission>,
    disk: u64,
    memory: u64,
    growth: KeyGrowth,
    small_writes_len: u64,
    /// The most bytes of records that the writes may produce.
    max_written: u64,
    excess: Excess,
    /// The bytes by which the writes of its batch may together exceed their estimates.
    slack: u64,
}

impl Admission {
    /// Creates the admission control for a replica that knows no other members yet.
    pub fn new(engine: Arc<Engine>) -> Arc<Admission> {
        let state = State {
            stale_at: Duration::ZERO,
            own: Measurement::default(),
            outlook: Outlook::default(),
            members: Members::default(),
            smallest_memory: own_memory(&engine),
            is_up_to_date: false,
            disk_in_flight: 0,
            memory_in_flight: 0,
            small_writes_len: 0,
            growth: FxHashMap::default(),
            released_since_own: 0,
            report: None,
            refused: (0, Duration::ZERO),
            exceeded: (0, Duration::ZERO),
            yielding_since: None,
        };
        Arc::new(Admission {
            granule: engine.disk_space().disk_space_reserve() / GRANULE_PART,
            max_slack: 2 * u64::from(engine.format().shape.max_value_len).max(DEFAULT_MAX_VALUE_LEN as u64),
            engine,
            state: Mutex::new(state),
            executed: AtomicU64::new(0),
            is_report_due: AtomicBool::new(false),
        })
    }

    // ---- writes ----

    /// Estimates a command's cost after the writes in flight. The caller has admitted small writes of `unbatched_len`
    /// bytes that are not in a batch yet.
    pub fn estimate(&self, plan: &Plan, unbatched_len: u64) -> (Cost, KeyGrowth) {
        let small_writes_len = unbatched_len + self.state.lock().small_writes_len;
        let look_up = |key: Key<'_>| {
            // In this order, a write that is executed in between counts twice rather than not at all.
            let state = self.state.lock();
            let (_, growth) = state.growth.get(&self.engine.store().hash(key)).copied().unwrap_or_default();
            // A key may be larger than it looks: by the peers' writes in flight, or by anything if this replica lags.
            let unseen_len = if state.is_up_to_date { state.outlook.admitted } else { u64::MAX };
            drop(state);
            let size = self.engine.store().size_of(key);
            (Size { unseen_len: unseen_len.clamp(size.unseen_len, MAX_WRITTEN_LEN as u64), ..size }, growth)
        };
        let max_value_len = self.engine.format().shape.max_value_len as usize;
        plan.cost(&Sizes { max_value_len, look_up: &look_up, small_writes_len })
    }

    /// Replaces the estimate for a write that cannot be drafted by what it would write at the time `now_ms`, if this
    /// replica can tell.
    #[cold]
    pub fn measure_write(&self, plan: &Plan, estimate: Demand, now_ms: u64) -> Demand {
        let bytes = self.engine.store().measure_write(plan, now_ms).map(|records_len| plan.size() as u64 + records_len);
        bytes.map_or(estimate, |bytes| Demand { disk: bytes, memory: bytes, worst_case: 0, ..estimate })
    }

    /// Admits a write that will be ordered as it is.
    ///
    /// # Errors
    /// The [`Denial`] says what to do with the write.
    #[inline]
    pub fn reserve(self: &Arc<Self>, demand: Demand, basis: Basis, growth: KeyGrowth) -> Result<Reservation, Denial> {
        let mut state = self.current(demand.disk);
        let Grant { disk, slack } = self.check(&mut state, demand, basis)?;
        let mut reservation = self.add(&mut state, disk, demand.memory, growth);
        (reservation.max_written, reservation.excess, reservation.slack) =
            (disk.saturating_add(demand.worst_case.min(u32::MAX.into())), demand.excess, slack);
        Ok(reservation)
    }

    /// Returns whether [`Admission::reserve`] would answer [`Denial::Wait`].
    pub fn must_wait(&self, demand: Demand, basis: Basis) -> bool {
        matches!(self.check(&mut self.current(0), demand, basis), Err(Denial::Wait))
    }

    /// Checks that a small write has space on the local disk.
    pub(crate) fn check_own_disk(&self, kind: WriteKind) -> Result<(), Refusal> {
        self.current(0).check_own_disk(kind)
    }

    /// Returns whether a small write of this kind has space in the cluster, or can wait for it.
    pub fn has_headroom(&self, kind: WriteKind) -> bool {
        let state = self.current(0);
        let has_space = state.outlook.measured.get(kind) > 0
            && (state.check_own_disk(kind).is_ok() || state.outlook.is_own_disk_small);
        has_space || self.is_space_coming(&state, kind, self.granule)
    }

    /// Returns whether a write that only carries one value of the maximum length might be refused.
    pub fn is_nearly_full(&self) -> bool {
        // The value goes to the WAL, and at most twice to a collection, whose old leaf may be as long.
        self.current(0).settled(WriteKind::Add) < 4 * u64::from(self.engine.format().shape.max_value_len)
    }

    /// Returns whether sweeping and reaping may go on.
    pub fn allows_cleanup(&self) -> bool {
        self.current(0).outlook.settled.get(WriteKind::Remove) > 0
    }

    /// Decides on a write in three steps. It must fit the headroom. An estimate must be small enough to rely on.
    /// Finally, the writes in flight must leave disk space and memory for it, or it waits.
    #[inline]
    fn check(&self, state: &mut State, demand: Demand, basis: Basis) -> Result<Grant, Denial> {
        let Demand { mut disk, memory, worst_case, kind, excess } = demand;
        let headroom = state.own.headroom.get(kind).min(state.outlook.measured.get(kind));
        let is_refused_here = state.own.refusal(kind).is_some();
        if is_refused_here || headroom == 0 || basis == Basis::Measured && !self.fits(disk, headroom) {
            return Err(self.deny(state, kind, disk, headroom));
        }
        let (available, share) = state.share(kind);
        let share = share.max(self.granule);
        let budget = state.smallest_memory;
        let slack = match excess {
            Excess::None | Excess::Copy => 0,
            Excess::Rewrite => available / SLACK_PART,
        };
        // If an estimate has failed where a retry would fail too, the estimates cannot be trusted for a while.
        let may_exceed = excess != Excess::None && state.exceeded.0 > disk + slack.min(self.max_slack);
        match basis {
            Basis::Estimated if disk.max(worst_case) > share || may_exceed => return Err(Denial::Evaluate),
            Basis::Estimated if memory > budget.max_estimated_write() || worst_case > budget.max_undrafted_write() => {
                return Err(Denial::Evaluate);
            }
            Basis::Measured if memory > budget.max_undrafted_write() => {
                return Err(Denial::Refused(exceeds_memory(memory, budget)));
            }
            Basis::Estimated if excess == Excess::Copy => {
                disk += (share / COPY_SLACK_PART).min(MAX_WRITTEN_LEN as u64);
            }
            Basis::Estimated | Basis::Measured => {}
        }
        let has_disk = if disk <= self.granule {
            available > 0 && state.disk_in_flight < GRANULE_SHARES * share
        } else {
            state.disk_in_flight < share && state.disk_in_flight + disk <= available
        };
        let has_memory = memory <= SMALL_BUFFER as u64 || state.memory_in_flight < budget.max_writes_in_flight();
        if has_disk && has_memory { Ok(Grant { disk, slack }) } else { Err(Denial::Wait) }
    }

    /// Admits the leader's draft, which appends these bytes to the WAL and to the segments. It waits for another leader
    /// if only the local disk is too small. Otherwise it must fit the available headroom, or it waits or is refused.
    pub(super) fn reserve_draft(
        self: &Arc<Self>,
        wal_len: u64,
        records_len: u64,
        kind: WriteKind,
    ) -> Result<Reservation, Denial> {
        // The space that is kept for compacting a segment grows too.
        let growth =
            if kind > WriteKind::Remove { records_len / self.engine.store().segment_count() as u64 } else { 0 };
        let disk = wal_len + records_len + growth;
        let state = &mut *self.current(disk);
        let in_flight = state.disk_in_flight.saturating_add(state.outlook.admitted);
        let [own, measured, settled] =
            [state.own.headroom, state.outlook.measured, state.outlook.settled].map(|it| it.get(kind));
        let available = own.min(settled).saturating_sub(in_flight);
        let fits_elsewhere = self.fits(disk, settled.saturating_sub(in_flight));
        if !self.fits(disk, own) && fits_elsewhere && state.outlook.is_own_disk_small && self.begin_yield(state) {
            return Err(Denial::Wait);
        }
        let is_refused_here = state.own.refusal(kind).is_some();
        // Writes that lead to free space are not refused for the sake of others in flight.
        let may_wait = disk <= self.granule || kind != WriteKind::Add;
        if !is_refused_here && self.fits(disk, available) {
            Ok(self.add(state, disk, 0, KeyGrowth::new()))
        } else if !is_refused_here && may_wait && self.fits(disk, own.min(measured)) {
            Err(Denial::Wait)
        } else {
            Err(self.deny(state, kind, disk, available))
        }
    }

    /// Returns whether a write of `disk` bytes fits. One within a granule needs only some headroom.
    fn fits(&self, disk: u64, headroom: u64) -> bool {
        headroom > 0 && disk <= headroom.max(self.granule)
    }

    /// Returns whether a write that lacks `disk` bytes should wait for a compaction, or for restore points to go.
    #[cold]
    fn is_space_coming(&self, state: &State, kind: WriteKind, disk: u64) -> bool {
        state.is_reclaiming(kind, disk)
            || self.engine.archive().points().are_making_way(state.own.headroom.get(kind) < disk)
    }

    /// Decides on a write that lacks space, and makes all replicas reclaim some.
    #[cold]
    fn deny(&self, state: &mut State, kind: WriteKind, disk: u64, available: u64) -> Denial {
        if disk >= state.refused.0 {
            state.refused = (disk, self.now() + RECLAIM_TIME);
        }
        if self.is_space_coming(state, kind, disk) {
            return Denial::Wait;
        }
        if let Err(refusal) = state.check_own_disk(kind) {
            return Denial::Refused(refusal);
        }
        let place = if state.members.count() > 1 { " at the replicas that must store it" } else { "" };
        Denial::Refused(Refusal::DiskFull(format!(
            "the disk is too full for this write, so it had no effect: it needs {disk} bytes, and {available} are \
             available{place}; delete keys, free some space, or change less at a time"
        )))
    }

    /// Counts a write as in flight, and returns its reservation. The peers hear of a large one at once.
    #[inline]
    fn add(self: &Arc<Self>, state: &mut State, disk: u64, memory: u64, growth: KeyGrowth) -> Reservation {
        state.disk_in_flight += disk;
        state.memory_in_flight += memory;
        for (key, added) in &growth {
            let (count, total) = state.growth.entry(*key).or_default();
            *count += 1;
            *total = total.and(*added);
        }
        if disk > self.granule {
            self.publish_demand(state);
            self.is_report_due.store(true, Ordering::Release);
        }
        Reservation {
            admission: Arc::clone(self),
            disk,
            memory,
            growth,
            small_writes_len: 0,
            max_written: disk,
            excess: Excess::None,
            slack: 0,
        }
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
        // Measure early if this write and those since the last measurement may take a notable part of the headroom.
        let is_significant =
            state.released_since_own.saturating_add(disk) > state.settled(WriteKind::Add) / GRANULE_PART;
        if now >= state.stale_at || is_significant && state.released_since_own.max(disk) > self.granule {
            self.measure(&mut state, now);
        }
        state
    }

    #[cold]
    fn measure(&self, state: &mut State, now: Duration) {
        let engine = &self.engine;
        state.members.add_sample(Sample {
            at: now,
            executed: self.executed(),
            written: engine.store().written_bytes(),
        });
        state.own = engine.disk_space().measure();
        state.stale_at = now + MEASUREMENT_LIFETIME;
        state.released_since_own = 0;
        for (bytes, until) in [&mut state.refused, &mut state.exceeded] {
            if now >= *until {
                *bytes = 0;
            }
        }
        self.combine(state);
    }

    /// Updates what depends on the other members.
    fn combine(&self, state: &mut State) {
        let capacity = state.report.map_or(u64::MAX, |report| report.capacity);
        let margin = CAPACITY_MARGIN * self.engine.disk_space().disk_space_reserve();
        state.outlook = state.members.outlook(state.own.headroom, capacity, margin, self.now());
        state.smallest_memory = state.members.smallest_memory(own_memory(&self.engine));
        self.publish_demand(state);
    }

    /// Tells the engine how much space the cluster's writes in flight and its largest refused write need.
    fn publish_demand(&self, state: &State) {
        let admitted = state.disk_in_flight.saturating_add(state.outlook.admitted);
        self.engine.disk_space().set_demand(admitted, state.refused.0.max(state.outlook.refused));
    }

    fn executed(&self) -> Instance {
        Instance::new(self.executed.load(Ordering::Acquire)).unwrap_or_default()
    }

    /// Records the progress of execution. Call this before the reservations of executed writes end.
    pub fn set_executed(&self, executed: Instance) {
        self.executed.store(executed.get(), Ordering::Release);
    }

    // ---- the other members ----

    /// Returns the memory of the smallest member that has reported it.
    pub fn smallest_memory(&self) -> MemoryBudget {
        self.state.lock().smallest_memory
    }

    /// Returns whether this replica's disk could hold the cluster's state if it were empty.
    pub fn could_hold_state(&self) -> bool {
        let state = self.state.lock();
        let needed = state.members.live_bytes().map(|bytes| self.engine.disk_space().capacity_for(bytes));
        state.report.zip(needed).is_some_and(|(own, needed)| own.capacity >= needed)
    }

    /// Records who the other members are, how far each takes part, and whether this replica has caught up.
    pub fn set_members(&self, presence: BTreeMap<ReplicaId, Presence>, is_up_to_date: bool) {
        let mut state = self.state.lock();
        state.members.set_presence(presence);
        state.is_up_to_date = is_up_to_date;
        self.combine(&mut state);
    }

    /// Records a peer's report.
    pub fn on_report(&self, peer: ReplicaId, report: Resources) {
        let mut state = self.state.lock();
        state.members.set_report(peer, report);
        self.combine(&mut state);
    }

    /// Measures the disk for the next report. `capacity` returns [`Resources::capacity`], and may take long.
    pub fn prepare_report(&self, capacity: impl FnOnce() -> u64) {
        let (executed, headroom) = (self.executed(), self.engine.disk_space().measure().headroom);
        let report = Resources {
            memory: own_memory(&self.engine),
            headroom,
            executed,
            capacity: capacity(),
            admitted: 0,
            refused: 0,
            can_reclaim: false,
            live_bytes: self.engine.store().live_bytes(),
        };
        self.current(0).report = Some(report);
        self.is_report_due.store(true, Ordering::Release);
    }

    /// Returns the report for the peers, if one is due.
    pub fn take_report(&self) -> Option<Resources> {
        if !self.is_report_due.load(Ordering::Relaxed) || !self.is_report_due.swap(false, Ordering::Acquire) {
            return None;
        }
        // Measure again. Subtracting what was written since would count a write twice if it had already allocated its
        // space then, and the peers would refuse even deletes.
        let executed = self.executed();
        let Measurement { headroom, can_reclaim, .. } = self.engine.disk_space().measure();
        let state = self.state.lock();
        let (admitted, refused) = (state.disk_in_flight, state.refused.0);
        Some(Resources { headroom, executed, admitted, refused, can_reclaim, ..state.report? })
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
    fn check_own_disk(&self, kind: WriteKind) -> Result<(), Refusal> {
        self.own.refusal(kind).map_or(Ok(()), |fault| Err(Refusal::DiskFull(fault.to_string())))
    }

    /// Returns whether a write that lacks `disk` bytes should wait for a compaction. One that adds data never does.
    fn is_reclaiming(&self, kind: WriteKind, disk: u64) -> bool {
        kind != WriteKind::Add
            && (self.own.can_reclaim && self.own.headroom.get(kind) < disk
                || self.members.is_any_reclaiming(kind, disk))
    }

    /// Returns the bytes that the peers' writes in flight leave for a kind of write, and this replica's share of them.
    #[inline]
    fn share(&self, kind: WriteKind) -> (u64, u64) {
        let available = self.settled(kind).saturating_sub(self.outlook.admitted);
        (available, available / (SHARES_PER_MEMBER * self.members.count() as u64))
    }

    /// Returns the cluster's headroom once its members have executed all that this replica has.
    #[inline]
    fn settled(&self, kind: WriteKind) -> u64 {
        self.own.headroom.get(kind).min(self.outlook.settled.get(kind))
    }
}

impl Reservation {
    /// Limits a write to its reservation and its part of the slack, for a batch of at most `batch_len` commands. Then
    /// adds the reservation to that of the batch.
    #[inline]
    pub fn add_to_batch(mut self, plan: &mut Plan, batch_len: usize, batch: &mut Option<Reservation>) {
        if self.excess != Excess::None {
            let max_slack = self.admission.max_slack * plan.command().parts().len() as u64;
            self.max_written += (self.slack / batch_len as u64).min(max_slack);
            plan.limit_written(self.max_written);
        }
        self.add_to(batch);
    }

    /// Adds this reservation to `total`, so that they end together.
    #[inline]
    pub(super) fn add_to(mut self, total: &mut Option<Reservation>) {
        let Some(total) = total else { return *total = Some(self) };
        total.disk += std::mem::take(&mut self.disk);
        total.memory += self.memory;
        total.small_writes_len += self.small_writes_len;
        total.max_written += self.max_written;
        total.excess = total.excess.max(self.excess);
        if !self.growth.is_empty() {
            total.growth.append(&mut self.growth);
        }
    }

    /// Returns the most bytes of records that the writes may produce.
    pub fn max_written(&self) -> u64 {
        self.max_written
    }

    /// Ends the reservation of a batch, and notes the writes that have exceeded their limits.
    #[inline]
    pub fn end(self, outcome: &BatchOutcome) {
        if self.excess == Excess::None {
            return;
        }
        for reply in outcome.iter().flatten() {
            if let Reply::Failed(CommandError::OverReservation { needed }) = reply {
                let until = self.admission.now() + RECLAIM_TIME;
                let mut state = self.admission.state.lock();
                state.exceeded = (state.exceeded.0.max(*needed), until);
            }
        }
    }

    fn release(&self) {
        let mut state = self.admission.state.lock();
        state.disk_in_flight -= self.disk;
        state.memory_in_flight -= self.memory;
        state.small_writes_len -= self.small_writes_len;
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
