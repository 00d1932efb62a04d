//! Repositories on a simulated disk, filled from an engine on another one.

use super::{Added, Repository, Source, select};
use crate::backup::RESTORE_STEP;
use crate::backup::verify::verify;
use crate::command::{Command, Context, DatabaseCommand, KeyspaceCommand, Range as KeyRange, RangeQuery};
use crate::directory::manifest::Manifest;
use crate::engine::tests::{get, options, put};
use crate::engine::{Engine, EngineOptions, Identity, PinnedCheckpoint, RestoreOptions};
use crate::env::sim::{Faults, environment};
use crate::env::{Disk, Environment};
use crate::error::Fault;
use crate::key::SegmentId;
use crate::position::Instance;
use crate::testing::watched::{Touch, watched};
use std::io::ErrorKind;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::{Path, PathBuf};

const MAX_FILE_LEN: usize = 8 << 20;

impl Source for &PinnedCheckpoint {
    type Error = Fault;

    fn hashes(&mut self, segment: SegmentId, range: Range<u64>) -> Result<Vec<u8>, Fault> {
        PinnedCheckpoint::hashes(self, segment, range.start, range.end - range.start)
    }

    fn list(&mut self) -> Result<Vec<u8>, Fault> {
        Ok(Vec::new())
    }

    fn open(&mut self, _: usize) -> Result<Vec<u8>, Fault> {
        unreachable!("the list is empty")
    }

    fn read(&mut self, segment: SegmentId, range: Range<u64>) -> Result<Vec<u8>, Fault> {
        let mut bytes = Vec::new();
        while range.start + (bytes.len() as u64) < range.end {
            let at = range.start + bytes.len() as u64;
            bytes.extend(PinnedCheckpoint::read(self, segment, at, (range.end - at) as usize)?);
        }
        Ok(bytes)
    }
}

fn root() -> &'static Path {
    Path::new("/backups")
}

/// A replica of the one cluster that all these tests use.
struct Replica {
    engine: Engine,
    instance: u64,
}

impl Replica {
    fn new(segments: u16) -> Replica {
        let options = EngineOptions { segments, identity: Some(Identity { cluster: 1, seed: 2 }), ..options() };
        Replica {
            engine: Engine::open(environment(1, MAX_FILE_LEN).0, Path::new("/data"), options).unwrap().0,
            instance: 0,
        }
    }

    /// Sets keys to `len` times `byte`, and pins a checkpoint of the result.
    fn write(&mut self, keys: Range<u32>, byte: u8, len: usize) -> PinnedCheckpoint {
        for key in keys {
            self.instance += 1;
            put(&self.engine, self.instance, &format!("key:{key}"), vec![byte; len]);
        }
        let position = self.engine.checkpoints().newest_checkpoint().unwrap().manifest().log_position;
        let cut = self
            .engine
            .checkpoints()
            .cut(Instance::new(self.instance).unwrap(), 1_000, position, Vec::new(), Vec::new())
            .unwrap();
        self.engine.checkpoint(&cut, false).unwrap();
        self.engine.checkpoints().newest_checkpoint().unwrap()
    }

    fn execute(&mut self, command: &Command) -> crate::command::Reply {
        self.instance += 1;
        self.engine.store().execute(command, context(self.instance)).unwrap()
    }
}

fn context(instance: u64) -> Context {
    Context { revision: Instance::new(instance).unwrap().revision(0), now_ms: 1_000, max_value_len: 100_000 }
}

fn add(environment: &Environment, mut checkpoint: &PinnedCheckpoint) -> Result<Added, Fault> {
    Repository::open(environment, root())?.add(checkpoint.manifest(), &mut checkpoint, &|_, _| ())
}

/// Verifies a backup and returns its instance.
fn verified(environment: &Environment, path: &Path) -> Instance {
    let report = verify(environment, select(environment, path).unwrap().folder()).unwrap();
    assert!(report.is_clean(), "{report:?}");
    report.checkpoints[0]
}

#[test]
fn any_interruption_keeps_a_usable_backup_and_resumes() {
    let mut replica = Replica::new(2);
    let (first, appended) = (replica.write(0..40, 1, 100), replica.write(30..60, 2, 100));
    let other_layout = Replica::new(2).write(10..80, 3, 100);
    let faults: [fn(u64) -> Faults; 2] = [
        |count| Faults { changes_until_power_cut: Some(count), ..Faults::default() },
        |count| Faults { syncs_until_failure: Some(count), ..Faults::default() },
    ];
    for (second, faults) in [&appended, &other_layout].into_iter().flat_map(|second| faults.map(|it| (second, it))) {
        for count in 0.. {
            let (environment, disk, _) = environment(count, MAX_FILE_LEN);
            add(&environment, &first).unwrap();
            let run = || {
                add(&environment, second)?;
                Repository::open(&environment, root())?.prune(NonZeroUsize::MIN, &[], &[])
            };
            disk.set_faults(faults(count));
            let is_done = run().is_ok();
            disk.power_cut();
            disk.set_faults(Faults::default());
            let found = verified(&environment, root());
            assert!(found == second.manifest().instance || !is_done && found == first.manifest().instance, "{count}");
            run().unwrap();
            assert_eq!(verified(&environment, root()), second.manifest().instance);
            assert_eq!(disk.list(root()).unwrap().len(), 2, "{:?}", disk.paths());
            if is_done {
                assert!(count > 5);
                break;
            }
        }
    }
}

#[test]
fn full_disk_keeps_previous_backup() {
    let mut replica = Replica::new(2);
    let (first, second) = (replica.write(0..40, 1, 1000), replica.write(30..400, 2, 1000));
    let (environment, disk, _) = environment(1, MAX_FILE_LEN);
    add(&environment, &first).unwrap();
    let mut capacity = 0;
    while {
        disk.set_faults(Faults { capacity, ..Faults::default() });
        add(&environment, &second).is_err()
    } {
        assert_eq!(verified(&environment, root()), first.manifest().instance);
        capacity += 4096;
    }
    assert!(capacity > 400_000);
    assert_eq!(verified(&environment, root()), second.manifest().instance);
}

#[test]
fn without_hard_links_local_files_are_copied() {
    let mut replica = Replica::new(1);
    let (mut environment, disk, _) = environment(1, MAX_FILE_LEN);
    let no_links = |_: &Path, touch| if touch == Touch::Link { Err(ErrorKind::Unsupported.into()) } else { Ok(()) };
    environment.disk = watched(disk, no_links);
    let first = add(&environment, &replica.write(0..30, 1, 50_000)).unwrap();
    let second = add(&environment, &replica.write(25..60, 2, 50_000)).unwrap();
    assert_eq!(second.fetched_bytes, second.bytes - first.bytes);
    assert!(verified(&environment, &first.folder) < verified(&environment, &second.folder));
}

#[test]
fn corrupt_block_is_reported_and_fetched_alone() {
    let mut replica = Replica::new(1);
    let checkpoint = replica.write(0..70, 1, 50_000);
    let (environment, disk, _) = environment(1, MAX_FILE_LEN);
    let first = add(&environment, &checkpoint).unwrap();
    assert_eq!(first.fetched_bytes, first.bytes);
    let name = disk.list(&first.folder).unwrap().into_iter().find(|name| name.ends_with(".seg")).unwrap();
    disk.flip_bit(&first.folder.join(&name), (1 << 20) + 9, 0).unwrap();
    let second = add(&environment, &checkpoint).unwrap();
    assert_eq!(second.fetched_bytes, 1 << 20);
    assert!(matches!(&second.damage[..], [Fault::Corrupt { path, .. }] if *path == first.folder.join(name)));
    verified(&environment, root());
    let third = add(&environment, &checkpoint).unwrap();
    assert!(third.fetched_bytes == 0 && third.damage.is_empty());
}

#[test]
fn built_and_shared_images_index_the_records() {
    let mut replica = Replica::new(1);
    replica.write(0..3000, 1, 100);
    let keys = (0..3000).step_by(7).map(|key| format!("key:{key}").into()).collect();
    replica.execute(&Command::from(KeyspaceCommand::Delete { keys }));
    let (environment, disk, _) = environment(1, MAX_FILE_LEN);
    add(&environment, &replica.write(100..200, 2, 108)).unwrap();
    let second = add(&environment, &replica.write(0..30, 3, 100)).unwrap();
    let image = disk.list(&second.folder).unwrap().into_iter().find(|name| name.ends_with(".idx")).unwrap();
    assert_eq!(disk.metadata(&second.folder.join(image)).unwrap().links, 2);
    assert_eq!(Manifest::read(&disk, &second.folder).unwrap().images.len(), 1);

    let target = Path::new("/restored");
    let options_of_restore = RestoreOptions { log_file_len: Some(1 << 20), is_on_demand: false };
    Engine::restore(&environment, &second.folder, target, options_of_restore).unwrap();
    let (restored, _) = Engine::open(environment, target, EngineOptions { segments: 1, ..options() }).unwrap();
    let all = Command::from(DatabaseCommand::ReadRange(RangeQuery::new(KeyRange::all(), 10_000)));
    assert_eq!(restored.store().execute(&all, context(9000)).unwrap(), replica.execute(&all));
    for key in (0..3000).map(|key| format!("key:{key}")) {
        assert_eq!(get(&restored, &key), get(&replica.engine, &key), "{key}");
    }
    // The version chain of a deleted key continues at its tombstone.
    put(&restored, 9001, "key:700", "again");
    restored.store().scrub(0).unwrap();
}

#[test]
fn on_demand_restore_keeps_its_backup_until_copied() {
    let mut replica = Replica::new(2);
    let (environment, disk, _) = environment(1, MAX_FILE_LEN);
    let first = add(&environment, &replica.write(0..40, 1, 100)).unwrap();
    let target = Path::new("/restored");
    let on_demand = RestoreOptions { log_file_len: Some(1 << 20), is_on_demand: true };
    Engine::restore(&environment, &first.folder, target, on_demand).unwrap();
    disk.power_cut();
    add(&environment, &replica.write(0..40, 2, 100)).unwrap();
    let prune = || Repository::open(&environment, root()).unwrap().prune(NonZeroUsize::MIN, &[], &[]).unwrap();
    assert!(matches!(&prune().spared[..], [(_, why)] if why.contains("on-demand restore")));
    let (restored, _) = Engine::open(environment.clone(), target, EngineOptions { segments: 2, ..options() }).unwrap();
    while restored.maintenance().maintain(&|_| ()).unwrap() {}
    assert_eq!(prune().removed, [first.folder]);
    assert_eq!(get(&restored, "key:7"), Some(vec![1; 100]));
}

#[test]
fn impossible_manifest_is_refused() {
    let checkpoint = Replica::new(2).write(0..40, 1, 100);
    let (environment, ..) = environment(1, MAX_FILE_LEN);
    let changes: [fn(&mut Manifest); 4] = [
        |manifest| manifest.segments[0].length = u64::MAX,
        |manifest| manifest.segments[0].length = 5,
        |manifest| manifest.segments[0].totals.digest ^= 1,
        |manifest| (manifest.shape.segments, manifest.segments) = (0, Vec::new()),
    ];
    for change in changes {
        let mut manifest = checkpoint.manifest().clone();
        change(&mut manifest);
        let repository = Repository::open(&environment, root()).unwrap();
        assert!(repository.add(&manifest, &mut &checkpoint, &|_, _| ()).is_err());
        assert!(select(&environment, root()).is_err());
    }
}

/// A server with this origin, or one of release 0.6.0.
struct Server<'c>(&'c PinnedCheckpoint, Option<u64>);

impl Source for Server<'_> {
    type Error = Fault;

    fn origin(&self) -> Option<u64> {
        self.1
    }

    fn hashes(&mut self, segment: SegmentId, range: Range<u64>) -> Result<Vec<u8>, Fault> {
        Source::hashes(&mut self.0, segment, range)
    }

    fn list(&mut self) -> Result<Vec<u8>, Fault> {
        Source::list(&mut self.0)
    }

    fn open(&mut self, index: usize) -> Result<Vec<u8>, Fault> {
        Source::open(&mut self.0, index)
    }

    fn read(&mut self, segment: SegmentId, range: Range<u64>) -> Result<Vec<u8>, Fault> {
        Source::read(&mut self.0, segment, range)
    }
}

#[test]
fn missing_origins_spare_another_restore_but_not_an_upgrade() {
    let checkpoint = Replica::new(1).write(0..4, 1, 10);
    const R: u64 = RESTORE_STEP;
    // The origin and the instance of each backup, and the instances of those that are left in the end.
    let cases: [(&[_], &[u64]); 8] = [
        (&[(None, 10), (None, 20), (Some(7), 30)], &[30]),
        (&[(None, 10), (Some(7), 20), (None, 30), (None, 40), (Some(7), 50)], &[50]),
        (&[(None, 10), (Some(7), R + 20)], &[R + 20]),
        (&[(None, R + 10), (None, R + 20), (None, R + 900)], &[R + 10, R + 20, R + 900]),
        (&[(None, R + 10), (None, R + 20), (Some(7), R + 30), (Some(7), R + 40)], &[R + 10, R + 20, R + 40]),
        (&[(Some(7), R + 10), (None, R + 900)], &[R + 10, R + 900]),
        (&[(Some(7), R + 10), (None, R + 20), (Some(7), R + 30)], &[R + 20, R + 30]),
        (&[(Some(7), R + 20), (None, R + 30), (Some(8), R + 10)], &[R + 10, R + 20, R + 30]),
    ];
    for (backups, expected) in cases {
        let environment = environment(1, MAX_FILE_LEN).0;
        for (origin, instance) in backups {
            let manifest = Manifest { instance: Instance::new(*instance).unwrap(), ..checkpoint.manifest().clone() };
            let repository = Repository::open(&environment, root()).unwrap();
            let added = repository.add(&manifest, &mut Server(&checkpoint, *origin), &|_, _| ()).unwrap();
            repository.set_aside(&added).unwrap();
            repository.prune(NonZeroUsize::MIN, &[], &[]).unwrap();
        }
        let disk = environment.disk.as_ref();
        let earlier = disk.list(root()).unwrap().into_iter().filter(|name| name.starts_with("earlier."));
        let in_folder = |folder: PathBuf| {
            let names = super::names::backups(disk, &folder).unwrap().into_iter();
            names.map(move |name| Manifest::read(disk, &name.path(&folder)).unwrap().instance.get())
        };
        let mut left = Vec::from_iter(earlier.map(|name| root().join(name)).chain([root().into()]).flat_map(in_folder));
        left.sort_unstable();
        assert_eq!(left, expected, "{backups:?}");
    }
}
