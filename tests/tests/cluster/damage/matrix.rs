//! Every kind of damage to every kind of file of one replica, while it is down or serves, each in a new cluster.
//!
//! By default, a random sample runs. `SKINK_DAMAGE=all` selects all cases, and any other value those whose names
//! contain it.

use super::{OPTIONS, Supervisor, files, fill, has_all_keys, is_ready, repairs, save_everywhere, with_stale_reads};
use crate::load::{Load, Progress};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::small_disk::SmallDisk;
use skink_tests::{Cluster, Watchdog, seed, server};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const SAMPLE_LEN: usize = 6;
const BLOCK_LEN: usize = 4096;
/// The writes that each replica must acknowledge between two steps of a trial.
const WRITES_PER_STEP: u64 = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// A segment file under all its names.
    Segment,
    /// Its name in `segments/`.
    CurrentLink,
    /// Its name in the newest checkpoint.
    CheckpointLink,
    Image,
    Manifest,
    Wal,
    WalIndex,
    Watermark,
    Label,
    Holds,
    History,
    Archive,
    Catalog,
    Format,
}

impl Kind {
    const ALL: [Kind; 14] = [
        Kind::Segment,
        Kind::CurrentLink,
        Kind::CheckpointLink,
        Kind::Image,
        Kind::Manifest,
        Kind::Wal,
        Kind::WalIndex,
        Kind::Watermark,
        Kind::Label,
        Kind::Holds,
        Kind::History,
        Kind::Archive,
        Kind::Catalog,
        Kind::Format,
    ];

    /// Reads the files of this kind in a data directory.
    fn contents(self, data: &Path) -> Vec<(Vec<u8>, PathBuf)> {
        self.files(data).into_iter().filter_map(|path| Some((fs::read(&path).ok()?, path))).collect()
    }

    /// Returns the files of this kind in a data directory.
    fn files(self, data: &Path) -> Vec<PathBuf> {
        let manifests = files(&data.join("checkpoints")).into_iter().filter(|file| file.ends_with("MANIFEST"));
        let mut checkpoints = manifests.map(|manifest| manifest.with_file_name(""));
        let newest = checkpoints.rfind(|folder| folder.extension().is_none()).unwrap_or_default();
        let (folder, end) = match self {
            Kind::Segment | Kind::CurrentLink => (data.join("segments"), ".seg"),
            Kind::CheckpointLink => (newest, ".seg"),
            Kind::Image => (newest, ".idx"),
            Kind::Manifest => (newest, "MANIFEST"),
            Kind::Wal => (data.join("log"), ".log"),
            Kind::WalIndex => (data.join("outline"), ".out"),
            Kind::Watermark => (data.join("catalog"), "watermark"),
            Kind::History => (data.join("history"), ""),
            Kind::Archive => (data.join("archive"), ".wal"),
            Kind::Catalog => return ["facts", "facts.copy"].map(|name| data.join("catalog").join(name)).into(),
            Kind::Label => return vec![data.join("LABEL")],
            Kind::Holds => return vec![data.join("HOLDS")],
            Kind::Format => return vec![data.join("FORMAT"), data.join("FORMAT.copy")],
        };
        let is_meant = |file: &PathBuf| {
            let name = file.file_name().unwrap().to_string_lossy();
            name.ends_with(end) && !name.starts_with("spare-")
        };
        files(&folder).into_iter().filter(is_meant).collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Damage {
    Flip,
    Zero,
    Truncate,
    Delete,
    /// A block gets another block of a file of the same kind, as that is now or was earlier.
    Misdirect,
    /// A block has its earlier contents again, or zeros if it is new.
    Lose,
    /// The disk reports an error for a block.
    Unreadable,
}

impl Damage {
    const ALL: [Damage; 7] = [
        Damage::Flip,
        Damage::Zero,
        Damage::Truncate,
        Damage::Delete,
        Damage::Misdirect,
        Damage::Lose,
        Damage::Unreadable,
    ];
}

/// The damaged replica's files.
struct Target {
    data: PathBuf,
    /// The files of the case's kind, as they were before the last writes.
    earlier: Vec<(Vec<u8>, PathBuf)>,
    /// Its own disk, if the case needs one.
    disk: Option<SmallDisk>,
}

/// Returns the block that starts at an offset, padded with zeros to `len` bytes.
fn block_of(bytes: &[u8], start: usize, len: usize) -> Vec<u8> {
    bytes.iter().copied().skip(start).chain(std::iter::repeat(0)).take(len).collect()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Moment {
    Offline,
    /// The replica is killed later, because only a start reads some files.
    Serving,
}

#[derive(Debug, Clone, Copy)]
struct Case {
    kind: Kind,
    damage: Damage,
    moment: Moment,
}

impl Case {
    fn all() -> Vec<Case> {
        let mut cases = Vec::new();
        for kind in Kind::ALL {
            // All hard links share the contents, so only a deletion can affect just one.
            let is_link = matches!(kind, Kind::CurrentLink | Kind::CheckpointLink);
            for damage in Damage::ALL.into_iter().filter(|damage| !is_link || *damage == Damage::Delete) {
                cases.extend([Moment::Offline, Moment::Serving].map(|moment| Case { kind, damage, moment }));
            }
        }
        // A running replica has its files in the cache.
        let is_possible = |case: &Case| case.moment == Moment::Offline && SmallDisk::has_checksums();
        cases.retain(|case| case.damage != Damage::Unreadable || is_possible(case));
        cases
    }

    fn name(self) -> String {
        format!("{:?}-{:?}-{:?}", self.kind, self.damage, self.moment).to_lowercase()
    }

    /// Damages a file at a random byte that is not zero, because zeros are mostly padding and preallocated space.
    /// Returns `None` if there is no such file now.
    fn try_damage(self, target: &Target, random: &mut StdRng) -> Option<()> {
        let (data, contents) = (&target.data, self.kind.contents(&target.data));
        let used = |bytes: &[u8]| (0..bytes.len()).filter(|at| bytes[*at] != 0).collect::<Vec<usize>>();
        let (bytes, path) = contents.choose_weighted(random, |(bytes, _)| used(bytes).len()).ok()?;
        let earlier = target.earlier.iter().find(|(_, other)| other == path).map_or(&[][..], |(bytes, _)| bytes);
        let is_changed = |at: &usize| self.damage == Damage::Lose && earlier.get(*at) != Some(&bytes[*at]);
        let changed: Vec<usize> = used(bytes).into_iter().filter(is_changed).collect();
        let at = changed.choose(random).copied().or_else(|| used(bytes).choose(random).copied())?;
        let (file, block) = (fs::File::options().write(true).open(path).ok()?, at / BLOCK_LEN * BLOCK_LEN);
        eprintln!("{}: {} at {at}", self.name(), path.display());
        let replace_block = |source: &[u8], start: usize| {
            file.write_all_at(&block_of(source, start, BLOCK_LEN.min(bytes.len() - block)), block as u64).ok()
        };
        match self.damage {
            Damage::Flip => file.write_all_at(&[bytes[at] ^ 1 << random.random_range(0..8)], at as u64).ok(),
            Damage::Zero => replace_block(&[], 0),
            Damage::Lose => replace_block(if changed.is_empty() { &[] } else { earlier }, block),
            Damage::Misdirect => {
                let sources: Vec<&Vec<u8>> = contents.iter().chain(&target.earlier).map(|(bytes, _)| bytes).collect();
                let source = sources.choose(random)?;
                let any = used(source).choose(random)? / BLOCK_LEN * BLOCK_LEN;
                replace_block(source, *[block, any].choose(random)?)
            }
            Damage::Unreadable => target.disk.as_ref().map(|disk| disk.make_unreadable(path, at)),
            Damage::Truncate => file.set_len(at as u64).ok(),
            Damage::Delete if self.kind == Kind::Segment => {
                let mut links = files(data).into_iter().filter(|link| link.file_name() == path.file_name());
                links.try_for_each(fs::remove_file).ok()
            }
            Damage::Delete => fs::remove_file(path).ok(),
        }
    }

    fn damage(self, target: &Target, random: &mut StdRng) {
        let random = RefCell::new(random);
        let is_done = || self.try_damage(target, &mut random.borrow_mut()).is_some();
        wait_until("a file to damage", is_done, || format!("{:?}", files(&target.data)));
    }
}

/// The repair that a trial required, in order of severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    NoRepair,
    /// The replica's restorable history has a gap.
    ArchiveGap,
    IndexRebuilt,
    SegmentRepaired,
    ReplicaRebuilt,
    Failed,
}

/// Supervises until the damaged replica serves everything again.
fn await_ready(cluster: &mut Cluster, supervisor: &mut Supervisor, damaged: usize, progress: &Progress) {
    let before = REPLICAS.map(|replica| progress.of(replica));
    supervisor.until(cluster, "the damaged replica to serve", |cluster| {
        REPLICAS.into_iter().all(|replica| progress.of(replica) >= before[replica - 1] + WRITES_PER_STEP)
            && is_ready(cluster, damaged)
            && has_all_keys(cluster, damaged)
    });
}

/// No peer can repair the archive. A backup sets the corrupt part aside, as the scrubber would later, and succeeds.
fn check_archive(cluster: &mut Cluster, damaged: usize) {
    let (folder, replica) = (cluster.folder().join("backups"), cluster.server_mut(damaged));
    let ended = server::run(["backup", "--from", replica.address(), "--to", folder.to_str().unwrap()]);
    assert_eq!(ended.code, Some(0), "{}", ended.text);
}

fn run(case: Case, seed: u64) -> Outcome {
    let mut random = StdRng::seed_from_u64(seed);
    let retention: &[&str] = if case.kind == Kind::Archive { &["--retention", "1h"] } else { &[] };
    let (damaged, disk) =
        (random.random_range(1..=3), (case.damage == Damage::Unreadable).then(SmallDisk::mount_with_checksums));
    let mut target = Target { data: PathBuf::new(), earlier: Vec::new(), disk };
    let mut cluster = Cluster::start_on(&[OPTIONS, retention].concat(), |folder, replica| match &target.disk {
        Some(disk) if replica == damaged => disk.path("data"),
        _ => folder.join(format!("data-{replica}")),
    });
    target.data = cluster.server(damaged).data().to_path_buf();
    let (address, mut load) = (cluster.addresses().client(damaged), Load::new(&cluster, 1, seed));
    let mut supervisor = Supervisor::of(&[damaged]);
    fill(&cluster);
    load.during(|progress| progress.wait_for(&REPLICAS, WRITES_PER_STEP));
    save_everywhere(&cluster);
    if case.kind == Kind::Holds {
        let reply = cluster.wire(damaged).say("CHECKPOINT HOLD 3600");
        assert!(!reply.starts_with('-'), "{reply}");
    }
    load.during(|progress| {
        with_stale_reads(&address, || {
            progress.wait_for(&REPLICAS, WRITES_PER_STEP);
            target.earlier = case.kind.contents(&target.data);
            progress.wait_for(&REPLICAS, WRITES_PER_STEP);
            if case.moment == Moment::Offline {
                cluster.kill9(damaged);
            }
            case.damage(&target, &mut random);
            if case.moment == Moment::Serving {
                await_ready(&mut cluster, &mut supervisor, damaged, progress);
                cluster.server_mut(damaged).kill9_if_alive();
            }
            progress.wait_for(&others(damaged), WRITES_PER_STEP);
            await_ready(&mut cluster, &mut supervisor, damaged, progress);
        });
    });
    if case.kind == Kind::Archive {
        check_archive(&mut cluster, damaged);
    }
    supervisor.until_healed(&mut cluster);
    load.check(&cluster);
    assert!(REPLICAS.into_iter().all(|replica| has_all_keys(&cluster, replica)));
    let needed = |replica, kind| repairs(&cluster, replica, kind).unwrap() > 0;
    let kinds =
        [("replica", Outcome::ReplicaRebuilt), ("segment", Outcome::SegmentRepaired), ("index", Outcome::IndexRebuilt)];
    assert!(others(damaged).into_iter().all(|intact| kinds.iter().all(|(kind, _)| !needed(intact, kind))));
    let least = if case.kind == Kind::Archive { Outcome::ArchiveGap } else { Outcome::NoRepair };
    let repair = kinds.iter().find(|(kind, _)| needed(damaged, kind)).map_or(least, |(_, it)| *it);
    cluster.finish();
    repair
}

#[test]
#[ignore = "slow: starts a cluster for each case"]
fn damage_to_one_replica_loses_nothing() {
    let test = "damage_to_one_replica_loses_nothing";
    let (seed, mut cases) = (seed(test), Case::all().into_iter().zip(0..).collect::<Vec<(Case, u64)>>());
    match std::env::var("SKINK_DAMAGE") {
        Ok(part) => cases.retain(|(case, _)| part == "all" || case.name().contains(&part)),
        Err(_) => {
            cases.shuffle(&mut StdRng::seed_from_u64(seed));
            cases.truncate(SAMPLE_LEN);
        }
    }
    assert!(!cases.is_empty(), "SKINK_DAMAGE selects no case");
    let mut counts: BTreeMap<Kind, BTreeMap<Outcome, usize>> = BTreeMap::new();
    let mut failed = Vec::new();
    for (case, number) in cases {
        let _watchdog = Watchdog::minutes(8, test);
        let outcome = std::panic::catch_unwind(|| run(case, seed.wrapping_add(number))).unwrap_or(Outcome::Failed);
        eprintln!("{}: {outcome:?}", case.name());
        *counts.entry(case.kind).or_default().entry(outcome).or_default() += 1;
        if outcome == Outcome::Failed {
            failed.push(format!("SKINK_SEED={seed} SKINK_DAMAGE={}", case.name()));
        }
    }
    counts.iter().for_each(|(kind, outcomes)| eprintln!("{:<16}{outcomes:?}", format!("{kind:?}")));
    assert!(failed.is_empty(), "repeat with:\n{}", failed.join("\n"));
}
