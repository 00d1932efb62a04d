//! Tests of the dependency log, including comparisons with a linear search over all batches.

use super::{Among, DependencyLog, KEPT_ENTRIES};
use crate::batch::progress::Progress;
use crate::core::context::output::{ReadKey, ReadSet};
use crate::core::execution::partial_batch::{LocalReads, PartialBatch};
use crate::paxos::{CycleNumber, Delivered, DeliveredContent, ReplicaId, StopSign};
use crate::types::deduplication::IdWindow;
use crate::types::header::{AccessKind, BatchId, Content, Digests, Header, KeyDigests};
use proptest::prelude::*;
use skink_engine::command::Access;
use skink_engine::key::{Key, KeyHash};
use skink_engine::position::Instance;
use std::sync::Arc;

pub(crate) fn at(number: u64) -> Instance {
    Instance::new(number).unwrap()
}

pub(crate) fn key(digest: u32) -> Digests {
    keys(&[digest])
}

/// Returns the read set of a read of one key.
pub(crate) fn read(digest: u32) -> ReadSet {
    ReadSet::Keys(std::iter::once(read_key(digest)).collect())
}

fn read_key(digest: u32) -> ReadKey {
    ReadKey::new(KeyHash::from_raw(u64::from(digest)), Key::from(&digest.to_string()))
}

fn keys(digests: &[u32]) -> Digests {
    // Mix reads and writes; the dependency log treats them alike.
    let access = |digest: u32| if digest.is_multiple_of(3) { Access::Read } else { Access::Write };
    Digests::Keys(KeyDigests::new(digests.iter().map(|digest| (*digest, access(*digest)))))
}

fn header(instance: u64, sequence: u64, content: Content) -> Delivered {
    let id = BatchId { proxy: 1, incarnation: 1, sequence };
    let header = Arc::new(Header { id, time_ms: instance, content });
    let content = DeliveredContent::Header { header, payload: None };
    Delivered { instance: at(instance), cycle: CycleNumber::default(), content }
}

/// A dependency log whose batches have sequence numbers equal to their instances, starting at 1.
#[derive(Default)]
pub(crate) struct Planning {
    pub(crate) dependency_log: DependencyLog,
    last: u64,
    /// Whether batches are left unindexed when they are entered.
    is_lazy: bool,
}

impl Planning {
    fn enter(&mut self, delivered: &Delivered, local: LocalReads) {
        if self.dependency_log.entered().is_none() {
            let progress = Progress { instance: at(self.last), time_ms: 0, ids: IdWindow::default() };
            self.dependency_log.begin(&progress, at(self.last + 100));
        }
        self.last += 1;
        assert_eq!(delivered.instance, at(self.last));
        self.dependency_log.enter(delivered, local);
        if !self.is_lazy {
            assert!(self.dependency_log.index(usize::MAX, Instance::ZERO));
        }
    }

    pub(crate) fn batch(&mut self, digests: Digests) {
        let content =
            Content::Commands { guard: None, payload_len: 0, payload_crc: 0, max_written: 0, work: 0, digests };
        let next = self.last + 1;
        self.enter(&header(next, next, content), LocalReads::None);
    }

    /// Marks all commands of a batch on a key as executed.
    pub(crate) fn settle(&mut self, instance: u64, digest: u32) {
        let part = &mut self.dependency_log.get_mut(at(instance)).unwrap().part;
        part.get_or_insert_with(|| Box::new(PartialBatch::default())).settle(digest);
    }

    fn chain(&self, digest: u32, upto: u64) -> Vec<u64> {
        self.dependency_log.chain(digest, at(upto)).map(Instance::get).collect()
    }

    fn ready_at(&self, digests: &[u32], upto: u64) -> Option<u64> {
        let keys = digests.iter().copied().map(read_key).collect();
        self.dependency_log.ready_at(&ReadSet::Keys(keys), at(upto), |_| Instance::ZERO).map(Instance::get)
    }
}

#[test]
fn chain_lists_accessors_latest_first() {
    let mut planning = Planning::default();
    for digests in [[1, 2], [2, 3], [4, 5], [1, 3]] {
        planning.batch(keys(&digests));
    }
    assert_eq!(planning.chain(1, 4), [4, 1]);
    assert_eq!((planning.chain(1, 3), planning.chain(3, 9), planning.chain(9, 9)), (vec![1], vec![4, 2], vec![]));
    assert_eq!(planning.ready_at(&[1, 5], 9), Some(4));
    assert_eq!(
        (planning.ready_at(&[5], 2), planning.ready_at(&[5], 3), planning.ready_at(&[9], 9)),
        (None, Some(3), None)
    );
    assert_eq!(planning.dependency_log.ready_at(&ReadSet::Everything, at(3), |_| Instance::ZERO), Some(at(3)));
    planning.dependency_log.release(at(1));
    assert_eq!((planning.chain(1, 4), planning.chain(2, 4)), (vec![4], vec![2]), "executed batches are dropped");
    planning.dependency_log.release(at(4));
    assert!(planning.dependency_log.entered().is_none() && planning.ready_at(&[1], 4).is_none());
}

#[test]
fn settled_batches_are_not_awaited() {
    let mut planning = Planning::default();
    (0..3).for_each(|_| planning.batch(keys(&[1, 2])));
    planning.settle(1, 1);
    assert_eq!((planning.chain(1, 3), planning.chain(2, 3)), (vec![3, 2], vec![3, 2, 1]));
    planning.settle(2, 1);
    planning.settle(3, 1);
    assert_eq!((planning.ready_at(&[1], 3), planning.ready_at(&[1, 2], 3)), (None, Some(3)));
}

#[test]
fn executed_overwrites_are_traversed_once() {
    let mut planning = Planning::default();
    (0..100).for_each(|_| planning.batch(Digests::Keys(KeyDigests::new([(1, AccessKind::Overwrite)]))));
    assert_eq!(planning.dependency_log.awaited(&read_key(1), at(100), |_| at(100)), Some(at(100)));
    (3..=100).for_each(|instance| planning.settle(instance, 1));
    assert_eq!(planning.dependency_log.awaited(&read_key(1), at(100), |_| at(100)), None);
    assert_eq!((planning.chain(1, 100), planning.chain(1, 50)), (vec![2, 1], vec![2, 1]));
    assert_eq!(planning.dependency_log.before(at(100), 1, Among::All), Some(at(2)));
}

#[test]
fn searches_are_cached_and_budgeted() {
    let mut planning = Planning { is_lazy: true, ..Planning::default() };
    let overwrites =
        |first: u32| Digests::Keys(KeyDigests::new((first..first + 50).map(|key| (key, AccessKind::Overwrite))));
    (0..1000).for_each(|number| planning.batch(overwrites(50 * number)));
    assert_eq!(
        (planning.dependency_log.last_conflict(at(1000), 49_999), planning.dependency_log.searched.get()),
        (None, 62)
    );
    (0..3).for_each(|_| assert_eq!((planning.chain(7, 1000), planning.dependency_log.searched.get()), (vec![1], 1062)));
    let refused = (50_000..)
        .find(|digest| planning.chain(*digest, 1000).is_empty() && !planning.dependency_log.can_look_up(1, at(1000)));
    assert!(refused < Some(50_300));
    assert!(!planning.dependency_log.index(5000, Instance::ZERO) && planning.dependency_log.can_look_up(1, at(1000)));
}

#[test]
fn all_key_batches_and_stop_signs_are_barriers() {
    let mut planning = Planning::default();
    planning.batch(key(1));
    planning.batch(Digests::Everything);
    planning.batch(key(1));
    assert_eq!((planning.dependency_log.barrier(at(1)), planning.dependency_log.barrier(at(9))), (None, Some(at(2))));
    assert_eq!(
        (planning.ready_at(&[8], 9), planning.ready_at(&[8], 1), planning.ready_at(&[1], 9)),
        (Some(2), None, Some(3))
    );
    let members = vec![ReplicaId::FIRST];
    let stop_sign = StopSign { configuration: 2, members, addresses: Vec::new() };
    let content = DeliveredContent::StopSign(Box::new(stop_sign));
    planning.enter(&Delivered { instance: at(4), cycle: CycleNumber::default(), content }, LocalReads::None);
    assert_eq!(planning.dependency_log.barrier(at(9)), Some(at(4)));
    planning.dependency_log.release(at(2));
    assert_eq!((planning.dependency_log.barrier(at(3)), planning.dependency_log.barrier(at(4))), (None, Some(at(4))));
}

#[test]
fn skipped_batches_access_no_keys() {
    let mut planning = Planning::default();
    let commands = |digest| Content::Commands {
        guard: None,
        payload_len: 0,
        payload_crc: 0,
        max_written: 0,
        work: 0,
        digests: key(digest),
    };
    planning.enter(&header(1, 1, commands(1)), LocalReads::None);
    planning.enter(&header(2, 1, commands(2)), LocalReads::None);
    planning.enter(&header(3, 3, commands(3)), LocalReads::None);
    assert_eq!((planning.ready_at(&[1], 9), planning.ready_at(&[2, 3], 9)), (Some(1), None));
}

#[test]
fn local_reads_count_as_accesses() {
    let mut planning = Planning::default();
    let commands = |digest| Content::Commands {
        guard: None,
        payload_len: 0,
        payload_crc: 0,
        max_written: 0,
        work: 0,
        digests: key(digest),
    };
    planning.batch(key(7));
    planning.enter(&header(2, 2, commands(1)), LocalReads::Keys([1, 7].into()));
    assert_eq!((planning.chain(7, 2), planning.chain(1, 2)), (vec![2, 1], vec![2]));
    planning.enter(&header(3, 3, commands(1)), LocalReads::Everything);
    assert_eq!((planning.dependency_log.barrier(at(2)), planning.dependency_log.barrier(at(3))), (None, Some(at(3))));
}

#[test]
fn only_limited_number_of_markers_is_passed() {
    let mut planning = Planning::default();
    planning.dependency_log.begin(&Progress { instance: at(0), time_ms: 0, ids: IdWindow::default() }, at(10));
    for instance in 1..=14 {
        planning.enter(&header(instance, instance, Content::CheckpointMarker), LocalReads::None);
    }
    assert!(planning.dependency_log.barrier(at(14)).is_none());
    planning.enter(&header(15, 15, Content::CheckpointMarker), LocalReads::None);
    assert_eq!(planning.dependency_log.barrier(at(20)), Some(at(15)));
}

#[test]
fn table_shrinks_when_everything_is_executed() {
    let mut planning = Planning::default();
    let many: Vec<u32> = (0..4 * KEPT_ENTRIES as u32).collect();
    planning.batch(keys(&many));
    planning.batch(key(1));
    planning.dependency_log.release(at(1));
    assert_eq!(planning.ready_at(&[1], 9), Some(2));
    planning.dependency_log.release(at(2));
    assert!(
        planning.dependency_log.accessors.is_empty()
            && planning.dependency_log.accessors.capacity() <= 2 * KEPT_ENTRIES
    );
}

#[test]
fn executed_entries_are_evicted_before_table_grows() {
    let mut dependency_log = DependencyLog::default();
    dependency_log.begin(&Progress { instance: at(0), time_ms: 0, ids: IdWindow::default() }, at(0));
    for number in 1..=10_000_u64 {
        let digests: Vec<u32> = (0..50).map(|key| number as u32 * 50 + key).collect();
        let content = Content::Commands {
            guard: None,
            payload_len: 0,
            payload_crc: 0,
            max_written: 0,
            work: 0,
            digests: keys(&digests),
        };
        dependency_log.enter(&header(number, number, content), LocalReads::None);
        assert!(dependency_log.index(50, at(number.saturating_sub(10))));
        dependency_log.release(at(number.saturating_sub(10)));
    }
    assert!(
        dependency_log.accessors.capacity() < 5000,
        "500 live entries, capacity {}",
        dependency_log.accessors.capacity()
    );
}

proptest! {
    /// Executes batches on two keys in any order that conflicts allow, and checks against the definition of a conflict.
    #[test]
    fn only_overwrites_commute(
        batches in prop::collection::vec((0_u32..2, prop::bool::weighted(0.7)), 1..30),
        tries in prop::collection::vec(1_u64..30, 0..40),
        (executed, indexed, later) in (0_u64..10, 0_usize..30, 0_usize..30),
    ) {
        let mut planning = Planning { is_lazy: true, ..Planning::default() };
        for (digest, overwrites) in &batches {
            let kind = if *overwrites { AccessKind::Overwrite } else { AccessKind::Write };
            planning.batch(Digests::Keys(KeyDigests::new([(*digest, kind)])));
        }
        // Search now, so that results are cached from before indexing and execution advance.
        let search = |planning: &Planning| {
            (0..2).for_each(|digest| drop(planning.chain(digest, 30)));
            (1..).zip(&batches).for_each(|(number, (digest, _))| _ = planning.dependency_log.last_conflict(at(number), *digest));
        };
        search(&planning);
        planning.dependency_log.index(indexed, Instance::ZERO);
        search(&planning);
        planning.dependency_log.release(at(executed));
        planning.dependency_log.index(later, at(executed));
        let of = |number: u64| batches[number as usize - 1];
        let conflict = |one: u64, other: u64| other < one && of(one).0 == of(other).0 && !(of(one).1 && of(other).1);
        let mut left: Vec<u64> = (executed + 1..=batches.len() as u64).rev().collect();
        let mut written = [0; 2];
        for number in tries {
            let Some(place) = left.iter().position(|it| *it == number) else { continue };
            let digest = of(number).0;
            let mut expected: Vec<u64> = left.iter().copied().filter(|other| conflict(number, *other)).collect();
            expected.truncate(expected.iter().position(|other| !of(*other).1).map_or(usize::MAX, |last| last + 1));
            prop_assert_eq!(&planning.dependency_log.conflicts(at(number), digest).map(Instance::get).collect::<Vec<_>>(), &expected);
            if expected.is_empty() {
                planning.settle(left.remove(place), digest);
                written[digest as usize] = number.max(written[digest as usize]);
            }
            let on_key: Vec<u64> = left.iter().copied().filter(|other| of(*other).0 == digest).collect();
            prop_assert_eq!(&planning.chain(digest, 30), &on_key);
            let version = written[digest as usize];
            let awaited = planning.dependency_log.awaited(&read_key(digest), at(30), |_| at(version));
            prop_assert_eq!(awaited.map(Instance::get), on_key.first().copied().filter(|last| *last > version));
        }
    }

    /// Compares the dependency log with a linear search over all batches.
    #[test]
    fn lookups_match_linear_search(
        batches in prop::collection::vec(prop::option::weighted(0.9, prop::collection::vec(0_u32..12, 0..4)), 1..30),
        touched in prop::collection::vec(0_u32..12, 1..4),
        upto in 0_u64..31,
        executed in 0_u64..20,
        settled in prop::collection::vec((0_u32..12, 0_u64..31), 0..6),
        (indexed, later) in (0_usize..60, 0_usize..30),
    ) {
        let mut planning = Planning { is_lazy: true, ..Planning::default() };
        for batch in &batches {
            planning.batch(batch.as_ref().map_or(Digests::Everything, |batch| keys(batch)));
        }
        // Index some batches before the first ones are executed, and some after.
        planning.dependency_log.index(indexed, Instance::ZERO);
        planning.dependency_log.release(at(executed));
        planning.dependency_log.index(later, at(executed));
        let touches = |number: u64, digest| matches!(&batches[number as usize - 1], Some(keys) if keys.contains(&digest));
        let live = || (executed + 1..=batches.len() as u64).rev();
        let is_settled = |number, digest| settled.iter().any(|(key, last)| *key == digest && number <= *last);
        for number in live() {
            for digest in (0..12).filter(|digest| touches(number, *digest) && is_settled(number, *digest)) {
                planning.settle(number, digest);
            }
        }
        for digest in &touched {
            let expected: Vec<u64> =
                live().filter(|it| *it <= upto && touches(*it, *digest) && !is_settled(*it, *digest)).collect();
            prop_assert_eq!(planning.chain(*digest, upto), expected);
        }
        let holds_up = |it: &u64| {
            let open = |digest: &&u32| touches(*it, **digest) && !is_settled(*it, **digest);
            *it <= upto && (batches[*it as usize - 1].is_none() || touched.iter().any(|digest| open(&digest)))
        };
        prop_assert_eq!(planning.ready_at(&touched, upto), live().find(holds_up));
    }
}
