//! Admission at one replica with a large disk, whose peers report less.

use super::{Admission, Basis, Denial, Presence, Reservation, Resources};
use crate::batch::Refusal;
use crate::paxos::ReplicaId;
use skink_engine::command::{Command, CommandError, Context, Demand, Put, PutMode, Reply, StringCommand, WriteKind};
use skink_engine::engine::{Engine, EngineOptions, Headroom};
use skink_engine::env::Open;
use skink_engine::env::memory::MemoryBudget;
use skink_engine::env::sim::{Faults, SimClock, environment};
use skink_engine::position::Instance;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const MIB: u64 = 1 << 20;

struct Bench {
    admission: Arc<Admission>,
    clock: SimClock,
}

/// Returns the report of a peer, from sizes in MiB.
fn report(headroom: u64, capacity: u64) -> Resources {
    Resources {
        memory: MemoryBudget::UNLIMITED,
        headroom: Headroom::from_fn(|kind| (headroom + if kind == WriteKind::Add { 0 } else { 3 }) * MIB),
        can_reclaim: false,
        live_bytes: 0,
        executed: Instance::ZERO,
        capacity: capacity * MIB,
        admitted: 0,
        refused: 0,
    }
}

fn peer(index: usize) -> ReplicaId {
    ReplicaId::new(index as u8 + 2).unwrap()
}

impl Bench {
    fn new(reports: [Resources; 2]) -> Bench {
        let (environment, _, clock) = environment(1, 16 << 20);
        let options =
            EngineOptions { segments: 2, log_file_len: 4 << 20, max_value_len: 2 << 20, ..Default::default() };
        let (engine, _) = Engine::open(environment, "/data".as_ref(), options).unwrap();
        let bench = Bench { admission: Admission::new(Arc::new(engine)), clock };
        bench.admission.prepare_report(|| 1000 * MIB);
        bench.set_presence([Presence::Serving; 2]);
        (0..2).for_each(|index| bench.admission.on_report(peer(index), reports[index]));
        bench
    }

    fn set_presence(&self, presence: [Presence; 2]) {
        self.admission.set_members((0..2).map(|index| (peer(index), presence[index])).collect(), true);
    }

    /// Returns the MiB of the largest draft that is admitted.
    fn largest_draft(&self) -> u64 {
        (1..1000)
            .take_while(|mib| self.admission.reserve_draft(mib * MIB, 0, WriteKind::Add).is_ok())
            .last()
            .unwrap_or(0)
    }

    fn reserve(&self, disk: u64, memory: u64, basis: Basis) -> Result<Reservation, Denial> {
        self.admission.reserve(Demand { disk, memory, ..Demand::default() }, basis, Vec::new())
    }
}

#[test]
fn write_must_fit_on_a_quorum_and_on_members_of_equal_capacity() {
    assert_eq!(Bench::new([report(50, 1000), report(5, 100)]).largest_draft(), 50, "a small disk is left behind");
    assert_eq!(Bench::new([report(50, 1000), report(5, 990)]).largest_draft(), 5, "this one can reclaim space");
    assert_eq!(Bench::new([report(7, 100), report(5, 100)]).largest_draft(), 5);

    let bench = Bench::new([report(50, 1000), report(5, 100)]);
    bench.set_presence([Presence::Absent, Presence::Serving]);
    assert_eq!(bench.largest_draft(), 5, "the quorum needs the small disk");
}

#[test]
fn member_that_reclaims_nothing_stops_the_quorum_only_for_a_while() {
    let bench = Bench::new([report(50, 1000), report(0, 1000)]);
    assert_eq!(bench.largest_draft(), 0);
    assert!(bench.admission.reserve_draft(MIB, 0, WriteKind::Remove).is_ok(), "deletes go on");
    bench.clock.advance(15_000);
    assert_eq!(bench.largest_draft(), 50);
}

#[test]
fn writes_that_free_space_wait_while_a_member_reclaims_some() {
    let verdicts = |can_reclaim| {
        let bench = Bench::new([Resources { can_reclaim, ..report(0, 1000) }; 2]);
        WriteKind::ALL.map(|kind| {
            let demand = Demand { disk: 4 * MIB, kind, ..Demand::default() };
            let plain = bench.admission.reserve(demand, Basis::Measured, Vec::new()).err().unwrap();
            assert_eq!(
                plain == Denial::Wait,
                bench.admission.reserve_draft(4 * MIB, 0, kind).err() == Some(Denial::Wait)
            );
            plain == Denial::Wait
        })
    };
    assert_eq!(verdicts(true), [true, true, true, false]);
    assert_eq!(verdicts(false), [false; 4]);
}

/// A compaction takes space and returns it at any moment, also while admission measures the disk.
#[test]
fn pop_is_never_refused_while_the_free_space_changes() {
    let (environment, disk, clock) = environment(1, 16 << 20);
    let options = EngineOptions { segments: 2, log_file_len: 1 << 20, max_value_len: 1000, ..Default::default() };
    let (engine, _) = Engine::open(environment, "/data".as_ref(), options).unwrap();
    let admission = Admission::new(Arc::new(engine));
    let set_capacity = |capacity| disk.set_faults(Faults { capacity, ..Faults::default() });
    set_capacity(100 * MIB);
    let used = 100 * MIB - admission.engine.disk_space().free_bytes().unwrap();
    let must_stop = AtomicBool::new(false);
    let refusal = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !must_stop.load(Ordering::Relaxed) {
                [MIB, 50 * MIB].into_iter().for_each(|free| set_capacity(used + free));
            }
        });
        let pop = Demand { disk: 1000, kind: WriteKind::Consume, ..Demand::default() };
        let mut denials = (0..5000).filter_map(|_| {
            clock.advance(1000);
            admission.reserve(pop, Basis::Estimated, Vec::new()).err()
        });
        let refusal = denials.find(|denial| *denial != Denial::Wait);
        must_stop.store(true, Ordering::Relaxed);
        refusal
    });
    assert_eq!(refusal, None);
}

#[test]
fn write_whose_key_has_grown_fails_only_if_space_is_short() {
    let append = Command::from(StringCommand::Append { key: "k".into(), bytes: "x".into() });
    let run = |headroom| {
        let admission = Bench::new([report(headroom, 1000); 2]).admission;
        let append = admission.engine.store().plan(append.clone());
        let reserve = || {
            let (cost, growth) = admission.estimate(&append, 0);
            admission.reserve(cost.demand, Basis::Estimated, growth)
        };
        let (mut limited, mut batch) = (append.clone(), None);
        reserve().unwrap().add_to_batch(&mut limited, 1, &mut batch);
        let execute = |command: &Command, index| {
            let context =
                Context { revision: Instance::ZERO.next().revision(index), now_ms: 0, max_value_len: 2 << 20 };
            admission.engine.store().execute(command, context).unwrap()
        };
        // Another replica has admitted this write at the same time.
        execute(&Put::new(PutMode::Upsert, "k", vec![0; 1 << 20]).into(), 0);
        let reply = execute(limited.command(), 1);
        batch.unwrap().end(&Ok(vec![reply.clone()]));
        (reply, admission.engine.store().size_of(b"k"[..].into()).value_len, reserve().err())
    };
    assert_eq!(run(900), (Reply::Integer((1 << 20) + 1), (1 << 20) + 1, None));
    let (reply, len, retry) = run(2);
    assert!(matches!(reply, Reply::Failed(CommandError::OverReservation { .. })), "{reply:?}");
    assert_eq!((len, retry), (1 << 20, Some(Denial::Evaluate)));
}

#[test]
fn writes_count_until_the_peers_have_executed_them() {
    let bench = Bench::new([report(10, 100), Resources { admitted: 2 * MIB, ..report(10, 100) }]);
    let reservation = bench.admission.reserve_draft(MIB, 0, WriteKind::Add).unwrap();
    assert_eq!((bench.admission.take_report().unwrap().admitted, bench.largest_draft()), (MIB, 7));

    let executed = Instance::ZERO.next();
    let context = Context { revision: executed.revision(0), now_ms: 0, max_value_len: 2 << 20 };
    bench
        .admission
        .engine
        .store()
        .execute(&Put::new(PutMode::Upsert, "k", vec![0; 1_000_000]).into(), context)
        .unwrap();
    bench.admission.set_executed(executed);
    drop(reservation);
    assert_eq!(bench.largest_draft(), 7);
    (0..2).for_each(|index| bench.admission.on_report(peer(index), Resources { executed, ..report(9, 100) }));
    assert_eq!(bench.largest_draft(), 9);
}

#[test]
fn report_does_not_count_a_write_twice() {
    let admission = Bench::new([report(10, 100); 2]).admission;
    let (engine, allocated) = (&admission.engine, "/allocated".as_ref());
    // This file stands for the space that a write allocates before it appends its records.
    let disk = &engine.environment().disk;
    disk.open(allocated, Open::CreateNew).unwrap().allocate(2 * MIB).unwrap();
    admission.prepare_report(|| 1000 * MIB);
    disk.remove_file(allocated).unwrap();
    let context = Context { revision: Instance::ZERO.next().revision(0), now_ms: 0, max_value_len: 2 << 20 };
    engine.store().execute(&Put::new(PutMode::Upsert, "k", vec![0; 2 << 20]).into(), context).unwrap();
    assert_eq!(admission.take_report().unwrap().headroom, engine.disk_space().measure().headroom);
}

#[test]
fn estimated_writes_keep_to_a_share_and_small_ones_pass_them() {
    let bench = Bench::new([report(120, 200); 2]);
    assert_eq!(bench.reserve(11 * MIB, 0, Basis::Estimated).err(), Some(Denial::Evaluate));
    assert!(bench.reserve(120 * MIB, 0, Basis::Measured).is_ok());
    assert!(matches!(bench.reserve(121 * MIB, 0, Basis::Measured), Err(Denial::Refused(Refusal::DiskFull(_)))));
    assert_eq!(bench.admission.take_report().unwrap().refused, 121 * MIB);

    let mut in_flight = None;
    (0..2).for_each(|_| bench.reserve(9 * MIB, 0, Basis::Estimated).unwrap().add_to(&mut in_flight));
    assert_eq!(bench.reserve(MIB, 0, Basis::Estimated).err(), Some(Denial::Wait));
    assert!(bench.reserve(100, 0, Basis::Estimated).is_ok());
    drop(in_flight);
    assert!(bench.reserve(MIB, 0, Basis::Estimated).is_ok());
}

#[test]
fn smallest_member_limits_the_memory_of_writes() {
    let bench = Bench::new([report(900, 1000), Resources { memory: MemoryBudget::new(1 << 30), ..report(900, 1000) }]);
    bench.set_presence([Presence::Serving, Presence::Absent]);
    assert_eq!(bench.reserve(1, 65 * MIB, Basis::Estimated).err(), Some(Denial::Evaluate));
    assert!(matches!(bench.reserve(1, 200 * MIB, Basis::Measured), Err(Denial::Refused(Refusal::Rejected(_)))));
    let _in_flight = bench.reserve(1, 64 * MIB, Basis::Estimated).unwrap();
    assert_eq!(bench.reserve(1, MIB, Basis::Estimated).err(), Some(Denial::Wait));
    assert!(bench.reserve(1, 100, Basis::Estimated).is_ok());
}

#[test]
fn estimate_sees_the_growth_by_writes_in_flight() {
    let admission = Bench::new([report(900, 1000); 2]).admission;
    let append = |key: &'static str| {
        let command = Command::from(StringCommand::Append { key: key.into(), bytes: "x".into() });
        admission.estimate(&admission.engine.store().plan(command), 0).0.demand.disk / MIB
    };
    let set = Command::from(Put::new(PutMode::Upsert, "k", vec![0; 1 << 20]));
    let (cost, growth) = admission.estimate(&admission.engine.store().plan(set), 0);
    let reservation = admission.reserve(cost.demand, Basis::Estimated, growth).unwrap();
    assert_eq!((append("k"), append("other")), (1, 0));
    drop(reservation);
    assert_eq!(append("k"), 0);
}
