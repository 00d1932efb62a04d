//! The archive on a simulated disk: expiry, gaps, power cuts, a full disk and corruption.

use super::{ArchivedBatch, Mark, Span, Timeline};
use crate::backup::repository::{Added, Repository, Source, select};
use crate::backup::verify::verify;
use crate::directory::manifest::Manifest;
use crate::engine::tests::{options, put};
use crate::engine::{Engine, Opened, Outgoing};
use crate::env::sim::{Faults, SimClock, SimDisk, environment};
use crate::env::{Clock, Disk, Environment, Open};
use crate::error::Fault;
use crate::key::SegmentId;
use crate::position::Instance;
use crate::segment::Place;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const HOUR_MS: u64 = 3_600_000;

struct Replica {
    environment: Environment,
    disk: SimDisk,
    clock: SimClock,
    engine: Engine,
    opened: Opened,
}

impl Replica {
    /// Keeps four hours.
    fn new(seed: u64) -> Replica {
        let (environment, disk, clock) = environment(seed, 4 << 20);
        Replica::open(environment, disk, clock)
    }

    fn open(environment: Environment, disk: SimDisk, clock: SimClock) -> Replica {
        let (engine, opened) = Engine::open(environment.clone(), Path::new("/data"), options()).unwrap();
        engine.archive().set_retention(Some(Duration::from_millis(4 * HOUR_MS)));
        Replica { environment, disk, clock, engine, opened }
    }

    fn power_cut(self) -> Replica {
        let Replica { environment, disk, clock, engine, opened } = self;
        drop((engine, opened));
        disk.power_cut();
        Replica::open(environment, disk, clock)
    }

    /// An hour later, executes the next instance, archives a payload of `len` bytes if given, and takes a checkpoint.
    fn hour(&self, len: Option<usize>) -> Result<(), Fault> {
        self.clock.advance(HOUR_MS);
        let (instance, time_ms) = (self.engine.checkpoints().last_checkpoint().next(), self.environment.clock.now_ms());
        put(&self.engine, instance.get(), "key", instance.to_string());
        self.finish_hour(instance, time_ms, len)
    }

    fn finish_hour(&self, instance: Instance, time_ms: u64, len: Option<usize>) -> Result<(), Fault> {
        let cut =
            self.engine.checkpoints().cut(instance, time_ms, self.opened.writer.end(), Vec::new(), Vec::new()).unwrap();
        if let Some(len) = len
            && let Some(mut span) = self.engine.archive().extend()?.filter(|span| span.after() < instance)
        {
            span.append(&ArchivedBatch { instance, time_ms, payload: vec![7; len].into() })?;
            span.finish(Mark { instance, time_ms, digest: Some(cut.digest()) }, cut.settings.version)?;
        }
        self.engine.checkpoint(&cut, false)?;
        self.maintain()
    }

    fn hours(&self, count: usize, len: usize) {
        (0..count).for_each(|_| self.hour(Some(len)).unwrap());
    }

    /// Keeps so much that the only bases are the empty state and the first checkpoint.
    fn with_long_retention(self) -> Replica {
        self.engine.archive().set_retention(Some(Duration::from_millis(1000 * HOUR_MS)));
        self
    }

    fn merged_hours(&self, count: usize) {
        for _ in 0..count {
            self.hours(1, 1000);
            self.engine.archive().merge_spans().unwrap();
        }
    }

    fn maintain(&self) -> Result<(), Fault> {
        while self.engine.maintenance().maintain(&|_| ())? {}
        Ok(())
    }

    fn ranges(&self) -> Vec<(u64, u64)> {
        let ranges = self.engine.archive().timeline().ranges();
        ranges.iter().map(|range| (range.from.instance.get(), range.to.instance.get())).collect()
    }

    /// Adds a backup to a repository on another machine, and keeps only that one.
    fn back_up(&self, to: &Environment) -> Result<Added, Fault> {
        let (repository, mut source) =
            (Repository::open(to, Path::new("/backups"))?, self.engine.backups().outgoing_backup()?);
        let added = repository.add(&source.manifest().clone(), &mut source, &|_, _| ())?;
        repository.prune(NonZeroUsize::MIN, &[], &[])?;
        Ok(added)
    }

    fn files(&self) -> usize {
        self.disk.list(Path::new("/data/archive")).unwrap().len()
    }

    fn damage(&self, folder: &str) -> Vec<Fault> {
        verify(&self.environment, Path::new(folder)).unwrap().damage
    }
}

#[test]
fn history_covers_the_retention_period_and_little_more() {
    let replica = Replica::new(1);
    for hour in 1..=20_u64 {
        replica.hours(1, 10);
        let [(first, last)] = replica.ranges()[..] else { panic!("{:?}", replica.ranges()) };
        assert!(last == hour && first <= hour.saturating_sub(4) && hour - first <= 6, "{first} to {last}");
        assert!(replica.files() <= 4 + 6);
    }
    let (pin, before) = (replica.engine.archive().pin(), replica.ranges()[0].0);
    replica.hours(5, 10);
    assert_eq!(replica.ranges(), [(before, 25)]);
    drop(pin);
    replica.maintain().unwrap();
    assert_eq!(replica.ranges(), [(19, 25)]);
}

#[test]
fn history_resumes_at_a_new_base_after_a_gap() {
    let replica = Replica::new(1);
    replica.hours(1, 10);
    replica.hour(None).unwrap();
    replica.hours(1, 10);
    assert_eq!(replica.ranges(), [(0, 1), (2, 3)]);
    replica.engine.backups().backup(Path::new("/backup")).unwrap();
    assert_eq!(replica.disk.list(Path::new("/backup/archive")).unwrap().len(), 4, "two bases and two spans");
    assert!(replica.damage("/backup").is_empty());
}

#[test]
fn archive_is_kept_while_retention_is_off() {
    let replica = Replica::new(1);
    replica.hours(2, 10);
    replica.engine.archive().set_retention(None);
    replica.hours(10, 10);
    assert_eq!(replica.ranges(), [(0, 2)]);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn power_cut_at_any_step_leaves_no_gap() {
    for changes in 0.. {
        let replica = Replica::new(changes);
        replica.hours(6, 10);
        replica.clock.advance(HOUR_MS + 1);
        put(&replica.engine, 7, "key", "7");
        replica.disk.set_faults(Faults { changes_until_power_cut: Some(changes), ..Faults::default() });
        let _ = replica.finish_hour(Instance::new(7).unwrap(), replica.environment.clock.now_ms(), Some(10));
        if replica.disk.is_powered() {
            assert_eq!(replica.ranges(), [(3, 7)], "this hour adds a base and drops one");
            break;
        }
        let replica = replica.power_cut();
        assert!(replica.damage("/data").is_empty(), "{changes}: {:?}", replica.damage("/data"));
        replica.hours(2, 10);
        let [(first, last)] = replica.ranges()[..] else { panic!("{changes}: {:?}", replica.ranges()) };
        assert!(
            first <= last - 3 && last == replica.engine.checkpoints().last_checkpoint().get(),
            "{changes}: {first} to {last}"
        );
        let timeline = replica.engine.archive().timeline();
        assert_eq!(replica.files(), timeline.bases.len() + timeline.spans.len(), "{changes}");
    }
}

#[test]
fn merges_keep_every_batch_and_spare_the_spans_of_a_running_backup() {
    let (replica, (remote, ..)) = (Replica::new(1).with_long_retention(), environment(2, 4 << 20));
    replica.merged_hours(3);
    let mut source = replica.engine.backups().outgoing_backup().unwrap();
    replica.merged_hours(16);
    assert_eq!((replica.ranges(), replica.files()), (vec![(0, 19)], 2 + 3));
    assert_eq!(verify(&replica.environment, Path::new("/data")).unwrap().archived_batches, 19);
    let repository = Repository::open(&remote, Path::new("/backups")).unwrap();
    repository.add(&source.manifest().clone(), &mut source, &|_, _| ()).unwrap();
    drop(repository);
    assert_eq!(remote_ranges(&remote), [(0, 3)]);
    replica.back_up(&remote).unwrap();
    assert_eq!(remote_ranges(&remote), [(0, 19)]);
}

#[test]
fn merges_stop_at_bases() {
    let replica = Replica::new(1);
    for _ in 0..4 {
        replica.merged_hours(1);
        let timeline = replica.engine.archive().timeline();
        assert!(timeline.bases[1..].iter().all(|base| timeline.spans.iter().any(|span| span.extent.to == base.mark)));
    }
}

#[test]
fn power_cut_at_any_step_of_a_merge_keeps_the_range() {
    for changes in 0.. {
        let replica = Replica::new(changes).with_long_retention();
        replica.hours(4, 1000);
        let ranges = replica.engine.archive().timeline().ranges();
        replica.disk.set_faults(Faults { changes_until_power_cut: Some(changes), ..Faults::default() });
        let is_done = replica.engine.archive().merge_spans().is_ok() && replica.disk.is_powered();
        let replica = replica.power_cut();
        // A restore or the previous release reads the folder without any repair.
        let (found, _) = Timeline::read(&replica.disk, Path::new("/data/archive")).unwrap();
        assert!(found.ranges() == ranges && replica.damage("/data").is_empty(), "{changes}: {found:?}");
        replica.engine.archive().merge_spans().unwrap();
        assert_eq!((replica.engine.archive().timeline().ranges(), replica.files()), (ranges, 2 + 2), "{changes}");
        if is_done {
            break;
        }
    }
}

#[test]
fn corrupt_span_fails_one_merge_and_loses_no_other_span() {
    let replica = Replica::new(1).with_long_retention();
    replica.hours(3, 1000);
    replica.disk.flip_bit(&replica.engine.archive().timeline().spans[2].path, 500, 0).unwrap();
    assert!(matches!(replica.engine.archive().merge_spans(), Err(Fault::Corrupt { .. })));
    assert_eq!(replica.files(), 2 + 3);
    replica.merged_hours(2);
    assert_eq!((replica.files(), replica.damage("/data").len()), (2 + 4, 1));
}

#[test]
fn corrupt_parts_are_set_aside_without_a_backup() {
    let scrub = |replica: &Replica| {
        replica.engine.store().segments().iter().for_each(|segment| replica.engine.archive().scrub(segment.id()));
    };
    let replica = Replica::new(1).with_long_retention();
    replica.hours(3, 1000);
    scrub(&replica);
    assert_eq!(replica.ranges(), [(0, 3)]);
    replica.disk.flip_bit(&replica.engine.archive().timeline().spans[1].path, 500, 0).unwrap();
    scrub(&replica);
    assert_eq!((replica.ranges(), replica.engine.archive().take_gaps().len()), (vec![(0, 1), (3, 3)], 1));
    assert!(replica.damage("/data").is_empty());

    let span = replica.disk.open(&replica.engine.archive().timeline().spans[0].path, Open::ReadWrite).unwrap();
    span.truncate(300).unwrap();
    span.sync_data().unwrap();
    let replica = replica.power_cut().with_long_retention();
    replica.maintain().unwrap();
    assert!(replica.damage("/data").is_empty());

    // After a repair, only the base still has the corrupt file.
    let base = replica.engine.archive().timeline().bases.last().unwrap().folder.clone();
    let (id, cut) = Manifest::read(&replica.disk, &base).unwrap().files().next().unwrap();
    replica.disk.remove_file(&base.join(Place::segment_name(id, cut.generation))).unwrap();
    assert_eq!(replica.damage("/data").len(), 1);
    replica.engine.archive().suspect(id);
    replica.maintain().unwrap();
    assert!(replica.damage("/data").is_empty());
    assert_eq!(replica.ranges().last(), Some(&(3, 3)));
}

#[test]
fn history_is_given_up_before_writes_are_refused() {
    let replica = Replica::new(1).with_long_retention();
    replica.disk.set_faults(Faults { capacity: 24 << 20, ..Faults::default() });
    for _ in 0..16 {
        let _ = replica.hour(Some(2 << 20));
        assert!(!replica.engine.disk_space().is_disk_full());
    }
    assert!(matches!(replica.ranges()[..], [(first, last)] if first > 1 && last > first), "{:?}", replica.ranges());
}

#[test]
fn any_damage_to_a_span_is_reported_with_its_position() {
    let replica = Replica::new(1);
    replica.hours(1, 10);
    let Span { path, len, .. } = replica.engine.archive().timeline().spans[0].clone();
    let offset_of_damage = || match Span::open(&replica.disk, &path).and_then(|span| span.verify(&replica.disk)) {
        Err(Fault::Corrupt { path: found, offset, .. }) if found == path => offset,
        other => panic!("{other:?}"),
    };
    for at in 0..len {
        replica.disk.flip_bit(&path, at, (at % 8) as u8).unwrap();
        assert_eq!(offset_of_damage(), if at < 256 { 0 } else { 256 });
        replica.disk.flip_bit(&path, at, (at % 8) as u8).unwrap();
    }
    for shorter in (0..len).rev() {
        replica.disk.open(&path, Open::ReadWrite).unwrap().truncate(shorter).unwrap();
        assert_eq!(offset_of_damage(), shorter);
    }
    assert_eq!(replica.damage("/data").len(), 1);
    replica.engine.backups().backup(Path::new("/backup")).unwrap();
    assert!(replica.damage("/backup").is_empty(), "a backup leaves corrupt history out");
}

impl Source for Outgoing {
    type Error = Fault;

    fn hashes(&mut self, segment: SegmentId, range: Range<u64>) -> Result<Vec<u8>, Fault> {
        Outgoing::hashes(self, segment, range.start, range.end - range.start)
    }

    fn list(&mut self) -> Result<Vec<u8>, Fault> {
        Ok(Outgoing::list(self))
    }

    fn open(&mut self, index: usize) -> Result<Vec<u8>, Fault> {
        Outgoing::open(self, index)
    }

    fn read(&mut self, segment: SegmentId, range: Range<u64>) -> Result<Vec<u8>, Fault> {
        Outgoing::read(self, segment, range.start, (range.end - range.start) as usize)
    }
}

/// Verifies the newest remote backup, and returns the ends of its ranges.
fn remote_ranges(environment: &Environment) -> Vec<(u64, u64)> {
    let newest = select(environment, Path::new("/backups")).unwrap();
    let report = verify(environment, newest.folder()).unwrap();
    assert!(report.is_clean(), "{report:?}");
    let (timeline, _) = Timeline::read(environment.disk.as_ref(), &newest.folder().join("archive")).unwrap();
    timeline.ranges().iter().map(|range| (range.from.instance.get(), range.to.instance.get())).collect()
}

#[test]
fn remote_backup_fetches_only_new_history_and_skips_corrupt_spans() {
    let (replica, (remote, disk, _)) = (Replica::new(1), environment(2, 4 << 20));
    replica.hours(6, 100_000);
    assert!(replica.back_up(&remote).unwrap().fetched_bytes > 500_000);
    replica.hours(2, 100_000);
    assert!((200_000..220_000).contains(&replica.back_up(&remote).unwrap().fetched_bytes));
    assert_eq!(remote_ranges(&remote), [(3, 8)]);
    assert_eq!(disk.list(Path::new("/backups")).unwrap().len(), 2, "the marker and one backup");

    replica.hours(1, 100_000);
    let newest = replica.engine.archive().timeline().spans.last().unwrap().path.clone();
    replica.disk.flip_bit(&newest, 1000, 0).unwrap();
    let oldest = disk.paths().into_iter().find(|path| path.extension().is_some_and(|it| it == "wal")).unwrap();
    disk.flip_bit(&oldest, 1000, 0).unwrap();
    let added = replica.back_up(&remote).unwrap();
    assert_eq!((added.left_out.len(), added.damage.len(), remote_ranges(&remote)), (1, 1, vec![(3, 8)]));
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn interrupted_remote_backup_keeps_its_history() {
    for changes in 0.. {
        let (replica, (remote, disk, _)) = (Replica::new(1), environment(changes, 4 << 20));
        replica.hours(6, 10);
        replica.back_up(&remote).unwrap();
        replica.hours(2, 10);
        disk.set_faults(Faults { changes_until_power_cut: Some(changes), ..Faults::default() });
        let is_done = replica.back_up(&remote).is_ok() && disk.is_powered();
        disk.power_cut();
        let found = remote_ranges(&remote);
        assert!(found == [(3, 8)] || !is_done && found == [(1, 6)], "{changes}: {found:?}");
        replica.back_up(&remote).unwrap();
        assert_eq!((remote_ranges(&remote), disk.list(Path::new("/backups")).unwrap().len()), (vec![(3, 8)], 2));
        if is_done {
            break;
        }
    }
}

/// A clock that is far ahead.
struct FastClock {
    is_trusted: bool,
}

impl Clock for FastClock {
    fn now_ms(&self) -> u64 {
        1_000_000 * HOUR_MS
    }

    fn elapsed(&self) -> Duration {
        Duration::ZERO
    }

    fn is_trusted(&self) -> bool {
        self.is_trusted
    }
}

#[test]
fn history_expires_only_by_a_trusted_clock() {
    for is_trusted in [false, true] {
        let mut replica = Replica::new(1);
        replica.hours(4, 1000);
        let before = replica.ranges();
        replica.environment.clock = Arc::new(FastClock { is_trusted });
        let replica = replica.power_cut();
        replica.maintain().unwrap();
        assert_eq!(replica.ranges() != before, is_trusted);
    }
}
