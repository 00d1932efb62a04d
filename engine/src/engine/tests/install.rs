//! Receiving and installing a donor's checkpoint on simulated disks. The result is either the donor's state or the old
//! one.

mod donor;
mod interrupted;
mod refused;

use super::model::{check, instance};
use super::threads::meanwhile;
use crate::backup::verify::verify;
use crate::command::{Command, Context, DatabaseCommand, KeyspaceCommand, Put, PutMode};
use crate::directory::manifest::{Manifest, ProxyPosition};
use crate::engine::{
    CheckedIncoming, CheckpointInfo, Engine, EngineOptions, Identity, Incoming, Opened, PinnedCheckpoint,
};
use crate::env::sim::{SimDisk, environment};
use crate::env::{Disk, Environment};
use crate::error::Fault;
use crate::testing::model::{Model, agree};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

const PROXIES: [ProxyPosition; 1] = [ProxyPosition { proxy: 3, incarnation: 8, sequence: 21 }];
const ORDERING: &[u8] = b"the receiver's promise";
const SEGMENTS: u16 = 3;

fn options() -> EngineOptions {
    let identity = Some(Identity { cluster: 5, seed: 6 });
    EngineOptions { segments: SEGMENTS, log_file_len: 128 << 10, max_value_len: 4096, identity, ..Default::default() }
}

fn root() -> &'static Path {
    Path::new("/data")
}

/// A replica and the model of its expected state.
struct Replica {
    environment: Environment,
    disk: SimDisk,
    engine: Arc<Engine>,
    opened: Opened,
    model: Model,
    done: usize,
}

impl Replica {
    fn new(seed: u64) -> Replica {
        let (environment, disk, _) = environment(seed, 1 << 20);
        let (engine, opened) = Engine::open(environment.clone(), root(), options()).unwrap();
        Replica { environment, disk, engine: Arc::new(engine), opened, model: Model::new(), done: 0 }
    }

    fn execute(&mut self, command: &Command) {
        self.done += 1;
        let context = Context { revision: instance(self.done).revision(0), now_ms: 1_000, max_value_len: 4096 };
        let expected = self.model.execute(command, context);
        assert!(agree(&expected, &self.engine.store().execute(command, context).unwrap()), "{command:?}");
    }

    /// Puts these keys, and deletes every tenth one.
    fn write(&mut self, keys: std::ops::Range<u32>, value: &str) {
        for number in keys {
            let key = format!("key {number}");
            self.execute(&match number % 10 {
                7 => Command::from(KeyspaceCommand::Delete { keys: vec![key.into()] }),
                _ => Command::from(Put::new(PutMode::Upsert, key, format!("{value} {number}"))),
            });
        }
    }

    /// Overwrites enough data to trigger compaction, so that generations increase.
    fn compact(&mut self) {
        let before = self.engine.store().segment_cuts();
        for round in 0..6 {
            for number in 0..60 {
                // Vary the length to prevent in-place updates.
                let value = vec![round; 4000 - 16 * usize::from(round)];
                self.execute(&Command::from(Put::new(PutMode::Upsert, format!("long {number}"), value)));
            }
        }
        while self.engine.maintenance().maintain(&|_| ()).unwrap() {}
        let after = self.engine.store().segment_cuts();
        assert!(before.iter().zip(&after).any(|(before, after)| before.generation < after.generation));
    }

    fn cut(&self) -> crate::engine::Cut {
        let log_position = self.opened.writer.durable();
        self.engine
            .checkpoints()
            .cut(instance(self.done), 1_000, log_position, PROXIES.to_vec(), b"of this replica".to_vec())
            .unwrap()
    }

    fn checkpoint(&self) -> CheckpointInfo {
        self.engine.checkpoint(&self.cut(), false).unwrap()
    }

    /// Kills the process and reopens at the newest checkpoint.
    fn reopen(&mut self) {
        self.disk.kill();
        let (engine, opened) = Engine::open(self.environment.clone(), root(), options()).unwrap();
        (self.engine, self.opened) = (Arc::new(engine), opened);
    }

    fn install(&mut self, incoming: CheckedIncoming) -> Result<CheckpointInfo, Fault> {
        self.engine.checkpoint_receiver().install(incoming, self.opened.writer.durable(), ORDERING.to_vec())
    }

    /// Receives and installs the donor's newest checkpoint.
    fn follow(&mut self, donor: &Replica) -> CheckpointInfo {
        let incoming = receive(&self.engine, &donor.engine.checkpoints().newest_checkpoint().unwrap()).unwrap();
        let info = self.install(incoming).unwrap();
        (self.model, self.done) = (donor.model.clone(), donor.done);
        info
    }

    /// Checks that the files verify and that reads match the model.
    fn check(&self, label: &str) {
        let report = verify(&self.environment, root()).unwrap();
        assert!(report.is_clean(), "{label}: {:?}", report.damage);
        let context = Context { revision: instance(0).revision(0), now_ms: 0, max_value_len: 4096 };
        check(&self.model, 0, |command| self.engine.store().execute(command, context).unwrap());
    }

    fn names(&self, folder: &str) -> Vec<String> {
        self.disk.list(&root().join(folder)).unwrap()
    }

    fn generations(&self) -> Vec<u32> {
        self.engine.store().segment_cuts().iter().map(|cut| cut.generation.0).collect()
    }
}

/// Creates a donor whose checkpoint has live and dead records in every segment, and advanced generations.
fn donor() -> Replica {
    let mut donor = Replica::new(1);
    donor.write(0..40, "first");
    donor.compact();
    donor.write(30..80, "second");
    donor.checkpoint();
    donor
}

/// Creates a replica with a checkpoint of a different state at an earlier instance.
fn receiver(seed: u64) -> Replica {
    let mut receiver = Replica::new(seed);
    receiver.write(50..70, "old");
    receiver.checkpoint();
    receiver
}

/// Round-trips a manifest through its wire encoding.
fn sent(manifest: &Manifest) -> Manifest {
    Manifest::decode(&manifest.encode()).unwrap()
}

fn pull(incoming: &mut Incoming, from: &PinnedCheckpoint) -> Result<(), Fault> {
    // An odd size, so that chunks start and end inside headers and records.
    const PIECE: usize = 3001;
    while let Some((segment, missing)) = incoming.missing() {
        incoming.write(segment, missing.start, &from.read(segment, missing.start, PIECE)?)?;
    }
    Ok(())
}

fn receive(engine: &Engine, from: &PinnedCheckpoint) -> Result<CheckedIncoming, Fault> {
    let mut incoming = engine.checkpoint_receiver().begin_incoming(sent(from.manifest()))?;
    pull(&mut incoming, from)?;
    incoming.finish()
}

#[test]
fn donor_checkpoint_replaces_state() {
    let (mut donor, mut receiver) = (donor(), receiver(2));
    let pinned = donor.engine.checkpoints().newest_checkpoint().unwrap();
    let incoming = receive(&receiver.engine, &pinned).unwrap();
    receiver.check("received, and not in use");
    let info = receiver.install(incoming).unwrap();
    (receiver.model, receiver.done) = (donor.model.clone(), donor.done);

    let theirs = pinned.manifest();
    let of_theirs = (theirs.instance, theirs.digest(), theirs.keys());
    assert_eq!((info.instance, info.digest, info.keys), of_theirs);
    assert_eq!(info.new_bytes, pinned.files().iter().map(|(_, length)| length).sum::<u64>());
    assert_eq!(
        (receiver.engine.checkpoints().last_checkpoint(), receiver.engine.store().installed_count()),
        (theirs.instance, 0)
    );
    assert!(receiver.disk.metadata(&root().join("incoming")).is_err());
    let ours = receiver.engine.checkpoints().newest_checkpoint().unwrap();
    let ours = ours.manifest();
    assert_eq!((ours.time_ms, &ours.proxies, ours.shape), (theirs.time_ms, &theirs.proxies, theirs.shape));
    assert_eq!((ours.ordering.as_slice(), ours.is_clean_stop), (ORDERING, false));
    assert_eq!(ours.log_position, receiver.opened.writer.durable());
    receiver.check("installed");

    // Both execute the same commands from here on.
    for replica in [&mut donor, &mut receiver] {
        replica.write(60..120, "third");
        replica.compact();
        replica.write(0..10, "fourth");
    }
    let digest = donor.checkpoint().digest;
    assert_eq!(receiver.checkpoint().digest, digest, "S3");
    receiver.check("a checkpoint later");
    receiver.reopen();
    receiver.check("opened again");
    assert_eq!(receiver.opened.manifest.digest(), digest, "S3");
    let of_manifest = receiver.opened.manifest.files().map(|(id, cut)| format!("{id}.{}.seg", cut.generation));
    while receiver.engine.maintenance().remove_obsolete_file().unwrap() {}
    assert_eq!(receiver.names("segments"), of_manifest.collect::<Vec<_>>());
}

#[test]
fn install_succeeds_despite_failed_cleanup() {
    let (donor, mut receiver) = (donor(), receiver(2));
    let stray = root().join("log/notes.txt");
    receiver.disk.open(&stray, crate::env::Open::CreateNew).unwrap();
    assert_eq!(receiver.follow(&donor).instance, instance(donor.done));
    receiver.disk.remove_file(&stray).unwrap();
    receiver.check("the donor's");
}

#[test]
fn flush_removes_images() {
    let mut replica = Replica::new(1);
    replica.write(0..100, "before");
    replica.engine.checkpoints().images().refresh_images(0).unwrap();
    assert!(!replica.names("images").is_empty());
    replica.execute(&Command::from(DatabaseCommand::FlushAll));
    replica.checkpoint();
    assert_eq!(replica.names("images"), [""; 0]);
}

#[test]
fn checkpoint_skipped_at_startup_is_never_reused() {
    let mut replica = Replica::new(1);
    replica.write(0..100, "first");
    let first = replica.checkpoint().instance;
    let (model, done) = (replica.model.clone(), replica.done);
    replica.write(0..100, "second");
    let second = replica.checkpoint().instance;
    let manifest = Manifest::path(&Manifest::folder(&root().join("checkpoints"), second));
    replica.disk.flip_bit(&manifest, 100, 3).unwrap();
    replica.reopen();
    // Overwrite the part of the files where the second checkpoint had its records.
    (replica.model, replica.done) = (model.clone(), done);
    replica.write(50..150, "third");
    // The corruption was a transient read error.
    let _ = replica.disk.flip_bit(&manifest, 100, 3);
    replica.reopen();
    assert_eq!(replica.opened.manifest.instance, first);
    replica.model = model;
    replica.check("at the first");
}

#[test]
fn skipped_checkpoint_survives_failed_startup() {
    let mut replica = Replica::new(1);
    replica.write(0..100, "first");
    let first = replica.checkpoint().instance;
    replica.write(0..100, "second");
    let second = replica.checkpoint().instance;
    let manifest = Manifest::path(&Manifest::folder(&root().join("checkpoints"), second));
    replica.disk.flip_bit(&manifest, 100, 3).unwrap();
    replica.disk.kill();
    let (_, opened) = Engine::open_at_tail(replica.environment.clone(), root(), options(), Some(1)).unwrap();
    assert_eq!(opened.manifest.instance, first);
    replica.disk.kill();
    // The corruption was a transient read error.
    replica.disk.flip_bit(&manifest, 100, 3).unwrap();
    replica.reopen();
    assert_eq!(replica.opened.manifest.instance, second);
    replica.check("at the second");
}

#[test]
fn empty_replica_installs_checkpoint() {
    let donor = donor();
    let mut receiver = Replica::new(2);
    receiver.follow(&donor);
    receiver.check("installed");
    receiver.reopen();
    receiver.check("opened again");
    assert_eq!(receiver.opened.manifest.ordering, ORDERING);
    assert_eq!(receiver.opened.manifest.instance, instance(donor.done));
}

/// Returns a key that hashes to `segment`.
fn key_of(engine: &Engine, segment: usize) -> String {
    let mut keys = (0..).map(|number| format!("key {number}"));
    keys.find(|key| engine.store().hash(key.as_bytes().into()).segment(SEGMENTS).index() == segment).unwrap()
}

#[test]
fn donor_generations_do_not_collide_with_local_ones() {
    // Donor and receiver use the same file names, and each has a file for a segment that the other lacks.
    let (mut donor, mut receiver) = (Replica::new(1), Replica::new(2));
    let keys: Vec<String> = (0..3).map(|segment| key_of(&donor.engine, segment)).collect();
    let put = |key: &str, value: &str| Command::from(Put::new(PutMode::Upsert, key.to_string(), value.to_string()));
    for key in [&keys[0], &keys[1]] {
        receiver.execute(&put(key, "of the receiver"));
    }
    receiver.checkpoint();
    for key in [&keys[1], &keys[2], &keys[1]] {
        donor.execute(&put(key, "of the donor"));
    }
    donor.checkpoint();
    assert_eq!(donor.generations(), receiver.generations());
    assert!(
        donor.engine.store().segment_cuts()[0].length == 0 && receiver.engine.store().segment_cuts()[2].length == 0
    );
    let mut used = receiver.generations();
    for round in 0..3 {
        receiver.follow(&donor);
        receiver.check("installed");
        assert!(receiver.generations().iter().all(|generation| !used.contains(generation)), "{used:?}");
        used.extend(receiver.generations());
        // The segment without a file gets one, under a name that no checkpoint uses.
        for key in &keys {
            receiver.execute(&put(key, "later"));
        }
        receiver.check("written to");
        if round == 1 {
            receiver.checkpoint();
            receiver.reopen();
            receiver.check("opened again");
        }
        for _ in 0..10 {
            donor.execute(&put(&keys[2], "newer"));
        }
        donor.checkpoint();
    }
}

#[test]
fn install_handles_empty_segments_and_files() {
    let mut donor = donor();
    donor.execute(&Command::from(DatabaseCommand::FlushAll));
    // A file that contains only its header.
    donor.engine.store().lock_segment(1).unwrap().installed_mut().reserve(100).unwrap();
    donor.checkpoint();
    let lengths: Vec<u64> = donor.engine.store().segment_cuts().iter().map(|cut| cut.length).collect();
    let mut receiver = receiver(2);
    receiver.follow(&donor);
    assert_eq!(receiver.engine.store().segment_cuts().iter().map(|cut| cut.length).collect::<Vec<_>>(), lengths);
    receiver.check("installed");
    receiver.write(0..30, "new");
    receiver.check("written to");
}

#[test]
fn pinned_cut_reads_state_before_install() {
    let donor = donor();
    for is_reopened in [false, true] {
        let mut receiver = receiver(2);
        if is_reopened {
            // No segment is installed, so the pinned data has never been read.
            receiver.reopen();
        }
        let (before, at) = (receiver.model.clone(), instance(receiver.done));
        let pins = [receiver.engine.store().pin(at, 1_000), receiver.engine.store().pin(at, 1_000)];
        receiver.follow(&donor);
        receiver.write(0..20, "later");
        for pinned in pins {
            check(&before, 0, |command| pinned.read(command).unwrap());
            for (key, record) in before.entries() {
                let found = pinned.read_key(key.as_key(), |stored| stored.map(|stored| stored.to_versioned())).unwrap();
                assert_eq!(found, Some(record.version()));
            }
        }
        receiver.check("the pins are gone");
        receiver.checkpoint();
        receiver.reopen();
        receiver.check("opened again");
    }
}

#[test]
fn install_supersedes_pending_cut() {
    let (donor, mut receiver) = (donor(), receiver(2));
    receiver.write(0..20, "cut, and no checkpoint yet");
    let cut = receiver.cut();
    let info = receiver.follow(&donor);
    // The donor's newer checkpoint already makes the cut's contents durable.
    let answer = receiver.engine.checkpoint(&cut, false).unwrap();
    assert_eq!((answer.instance, answer.digest, answer.new_bytes), (info.instance, info.digest, 0));
    assert_eq!(receiver.engine.checkpoints().last_checkpoint(), info.instance);
    receiver.check("its checkpoint was asked for");
    receiver.write(0..5, "later");
    receiver.checkpoint();
    receiver.reopen();
    receiver.check("opened again");
    while receiver.engine.maintenance().remove_obsolete_file().unwrap() {}
    // Unreferenced files have been removed.
    assert_eq!(receiver.names("segments").len(), 3);
}

#[test]
fn newer_state_is_not_replaced() {
    let (donor, mut receiver) = (donor(), receiver(2));
    let incoming = receive(&receiver.engine, &donor.engine.checkpoints().newest_checkpoint().unwrap()).unwrap();
    receiver.done = donor.done;
    receiver.write(0..1, "newer");
    let cut = receiver.cut();
    let before = receiver.disk.paths();
    let refusal = receiver.install(incoming).unwrap_err();
    assert!(refusal.to_string().contains("the local state is already at"), "{refusal}");
    let kept = |path: &&std::path::PathBuf| !path.starts_with(root().join("incoming"));
    assert_eq!(receiver.disk.paths(), before.iter().filter(kept).cloned().collect::<Vec<_>>());
    // Once a newer local checkpoint exists, even receiving is rejected.
    receiver.engine.checkpoint(&cut, false).unwrap();
    let refusal =
        receive(&receiver.engine, &donor.engine.checkpoints().newest_checkpoint().unwrap()).map(drop).unwrap_err();
    assert!(refusal.to_string().contains("the local one is already at"), "{refusal}");
    receiver.check("refused");
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn compaction_runs_concurrently_with_installs() {
    let folder = tempfile::tempdir().unwrap();
    let open = |name: &str| Engine::open(Environment::real(), &folder.path().join(name), options()).unwrap();
    let ((donor, of_donor), (receiver, of_receiver)) = (open("donor"), open("receiver"));
    let mut done = 0;
    let mut write = |engines: &[&Engine], value: u8| {
        for number in 0..300 {
            done += 1;
            let context = Context { revision: instance(done).revision(0), now_ms: 1_000, max_value_len: 4096 };
            let command = Command::from(Put::new(PutMode::Upsert, format!("key {}", number % 50), vec![value; 4000]));
            for engine in engines {
                engine.store().execute(&command, context).unwrap();
            }
        }
        instance(done)
    };
    let commands = || {
        for round in 0..15 {
            let at = write(&[&donor], round);
            let cut = donor.checkpoints().cut(at, 1_000, of_donor.writer.durable(), Vec::new(), Vec::new()).unwrap();
            donor.checkpoint(&cut, false).unwrap();
            let incoming = receive(&receiver, &donor.checkpoints().newest_checkpoint().unwrap()).unwrap();
            receiver.checkpoint_receiver().install(incoming, of_receiver.writer.durable(), Vec::new()).unwrap();
            write(&[&donor, &receiver], round + 100);
            assert_eq!(
                donor.store().segment_cuts().iter().map(|cut| cut.totals).collect::<Vec<_>>(),
                receiver.store().segment_cuts().iter().map(|cut| cut.totals).collect::<Vec<_>>(),
                "S3"
            );
        }
    };
    let compacted = AtomicUsize::new(0);
    meanwhile(commands, || {
        donor.maintenance().maintain(&|_| ()).unwrap();
        if receiver.maintenance().maintain(&|_| ()).unwrap() {
            compacted.fetch_add(1, Ordering::Relaxed);
        }
    });
    assert!(compacted.into_inner() > 0);
    for segment in 0..usize::from(SEGMENTS) {
        receiver.store().scrub(segment).unwrap();
    }
    assert!(verify(&Environment::real(), &folder.path().join("receiver")).unwrap().is_clean());
}
