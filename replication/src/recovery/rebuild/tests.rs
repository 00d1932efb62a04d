//! Tests of when a rebuild may begin, and of its steps on a simulated disk.

use super::{Attempt, Rebuild, Report, check_not_due, keep_rolled_back_copies, was_member};
use crate::cluster::bootstrap::{Announcement, Founding, Label};
use crate::paxos::{Configuration, ReplicaId};
use crate::repair_log::{RepairKind, RepairLog};
use skink_engine::directory::catalog::Catalog;
use skink_engine::directory::{Directory, label};
use skink_engine::engine::{Engine, EngineOptions, Identity};
use skink_engine::env::sim::{Faults, SimClock, SimDisk, environment};
use skink_engine::env::{Disk, Environment};
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use skink_engine::version::ClusterVersion;
use std::path::{Path, PathBuf};

const OWN: ReplicaId = ReplicaId::FIRST;

fn root() -> &'static Path {
    Path::new("/data")
}

fn replica(number: u8) -> ReplicaId {
    ReplicaId::new(number).unwrap()
}

fn founding() -> Founding {
    let disks = (1..=3).map(|number| (replica(number), 7)).collect();
    Founding {
        cluster: 1,
        seed: 2,
        segments: 2,
        max_value_len: 1024,
        disks,
        is_shard: false,
        version: ClusterVersion::NEWEST,
    }
}

fn announcement(id: u32, members: &[u8]) -> Announcement {
    let members: Vec<_> = members.iter().copied().map(replica).collect();
    Announcement {
        configuration: Configuration::new(id, members.clone(), Instance::ZERO),
        members,
        disk: 7,
        founding: Some(founding()),
        restored: None,
        log_file_len: None,
        incarnations: Vec::new(),
        reached: Vec::new(),
        is_shard: false,
    }
}

/// A founder whose WAL is corrupt.
struct Member {
    environment: Environment,
    disk: SimDisk,
    clock: SimClock,
}

impl Member {
    fn new(seed: u64) -> Member {
        let (environment, disk, clock) = environment(seed, 1 << 20);
        let founding = Some(founding());
        let label =
            Label { own: OWN, disk: 7, incarnation: 1, founding, is_made: true, joined: None, log_file_len: None };
        label::write(&environment, root(), &label.encode()).unwrap();
        let member = Member { environment, disk, clock };
        member.corrupt();
        member.catalog().put("jump", b"old").unwrap();
        member
    }

    fn corrupt(&self) {
        self.open().unwrap();
        self.disk.flip_bit(&root().join("log/0000000000000000.log"), 20, 0).unwrap();
    }

    fn catalog(&self) -> Catalog {
        Catalog::open(&self.environment, &root().join("catalog")).unwrap()
    }

    fn label(&self) -> Label {
        Label::decode(&label::read(&self.environment, root()).unwrap().unwrap()).unwrap()
    }

    fn copies(&self) -> Vec<PathBuf> {
        Directory::at(root()).old_copies(&self.environment).unwrap()
    }

    /// Returns the WAL file, the manifest and `FORMAT` of a data directory.
    fn files(&self, root: &Path) -> [Vec<u8>; 3] {
        let names = ["log/0000000000000000.log", "checkpoints/0000000000000000/MANIFEST", "FORMAT"];
        names.map(|name| self.disk.read(&root.join(name), 1 << 20).unwrap())
    }

    fn open(&self) -> Result<(), Fault> {
        let identity = Some(Identity { cluster: 1, seed: 2 });
        let options =
            EngineOptions { segments: 2, log_file_len: 128 << 10, max_value_len: 1024, identity, ..Default::default() };
        check_not_due(&self.environment, root())?;
        Engine::open(self.environment.clone(), root(), options).map(drop)
    }

    fn prepare(&self) -> Result<Rebuild, Fault> {
        Rebuild::prepare(&self.environment, root(), OWN, self.open().unwrap_err())
    }

    fn hear(&self, rebuild: &mut Rebuild, peer: u8, announcement: &Announcement, is_reliable: bool) {
        let (announcement, asked) = (announcement.clone(), self.environment.clock.elapsed());
        rebuild.heard(replica(peer), Report { announcement, is_reliable, asked });
    }

    /// Starts as a server with two reliable peers does.
    fn start(&self) -> Result<(), Fault> {
        let Err(fault) = self.open() else { return Ok(()) };
        let mut rebuild = Rebuild::prepare(&self.environment, root(), OWN, fault)?;
        [2, 3].into_iter().for_each(|peer| self.hear(&mut rebuild, peer, &announcement(1, &[1, 2, 3]), true));
        assert!(matches!(rebuild.attempt()?, Attempt::Replaced(_)));
        self.open()
    }
}

fn reason(rebuild: &Rebuild) -> String {
    match rebuild.attempt().unwrap() {
        Attempt::Postponed(why) => why,
        Attempt::Replaced(_) => String::new(),
    }
}

#[test]
fn waits_for_fresh_word_of_a_reliable_quorum_and_for_space() {
    let (member, usual) = (Member::new(1), announcement(1, &[1, 2, 3]));
    let (before, mut rebuild) = (member.files(root()), member.prepare().unwrap());
    member.hear(&mut rebuild, 2, &usual, true);
    assert_eq!(reason(&rebuild), "replica 3 is down, or is damaged too");
    let foreign = Announcement { founding: Some(Founding { cluster: 9, ..founding() }), ..announcement(5, &[2, 3]) };
    for (announcement, is_reliable, expected) in
        [(&usual, false, "replica 3 is not ready"), (&foreign, true, "replica 3 belongs to another cluster")]
    {
        member.hear(&mut rebuild, 3, announcement, is_reliable);
        assert!(reason(&rebuild).starts_with(expected), "{}", reason(&rebuild));
    }
    member.clock.advance(3000);
    member.hear(&mut rebuild, 3, &usual, true);
    assert_eq!(reason(&rebuild), "replica 2 is down, or is damaged too");
    member.hear(&mut rebuild, 2, &usual, true);
    member.disk.set_faults(Faults { capacity: 300 << 10, ..Faults::default() });
    assert!(reason(&rebuild).ends_with("free some space"));
    assert!(member.files(root()) == before && member.copies().is_empty());
    member.disk.set_faults(Faults::default());
    assert_eq!(reason(&rebuild), "");
}

#[test]
fn only_the_newest_configuration_counts() {
    let member = Member::new(1);
    let mut rebuild = member.prepare().unwrap();
    member.hear(&mut rebuild, 2, &announcement(1, &[1, 2, 3]), true);
    member.hear(&mut rebuild, 3, &announcement(2, &[1, 2, 3, 4]), true);
    assert_eq!(reason(&rebuild), "replica 2 is not ready, and replica 4 is down, or is damaged too");
    member.hear(&mut rebuild, 3, &announcement(4, &[1, 3]), true);
    assert_eq!(reason(&rebuild), "a cluster of 2 has no quorum without it");
    member.hear(&mut rebuild, 3, &announcement(5, &[3]), true);
    assert_eq!(reason(&rebuild), "replica 1 is no longer a member");
}

#[test]
fn diverged_and_outdated_directories_need_a_person() {
    let member = Member::new(1);
    member.catalog().put("diverged", b"it differs").unwrap();
    assert!(member.start().unwrap_err().to_string().contains("it differs"));
    let member = Member::new(1);
    let mut rebuild = member.prepare().unwrap();
    let later = Announcement { incarnations: vec![(OWN, 900)], ..announcement(1, &[1, 2, 3]) };
    [2, 3].into_iter().for_each(|peer| member.hear(&mut rebuild, peer, &later, true));
    assert!(rebuild.attempt().unwrap_err().to_string().contains("a later data directory"));
    assert!(member.copies().is_empty());
}

#[test]
fn interruption_at_any_step_loses_nothing() {
    for (changes, is_power_cut) in (0..).flat_map(|changes| [(changes, true), (changes, false)]) {
        let member = Member::new(changes);
        let before = member.files(root());
        member.disk.set_faults(Faults { changes_until_power_cut: Some(changes), ..Faults::default() });
        if !is_power_cut {
            // The process stops at a failed sync, and everything that it has written survives.
            member.disk.set_faults(Faults { syncs_until_failure: Some(changes), ..Faults::default() });
        }
        let is_complete = member.start().is_ok();
        if is_power_cut {
            member.disk.power_cut()
        } else {
            member.disk.set_faults(Faults::default())
        }
        member.start().unwrap_or_else(|fault| panic!("after {changes} changes: {fault}"));
        member.disk.power_cut();
        member.open().unwrap();
        let [copy] = &member.copies()[..] else { panic!("after {changes} changes: {:?}", member.copies()) };
        assert!(member.files(copy) == before, "after {changes} changes");
        let old = Label::decode(&label::read(&member.environment, copy).unwrap().unwrap()).unwrap();
        assert!(old.is_founder() && !member.label().is_founder() && member.label().incarnation > 1);
        assert_eq!(
            (member.catalog().get("jump"), RepairLog::load(&member.catalog()).count(RepairKind::Replica)),
            (None, 1)
        );
        if is_complete && is_power_cut {
            return assert!(changes > 30);
        }
    }
}

#[test]
fn repeated_rebuilds_keep_at_most_two_copies_and_delete_none() {
    let member = Member::new(1);
    let mut kept = Vec::new();
    for _ in 0..2 {
        let incarnation = member.label().incarnation;
        kept.push(member.files(root()));
        member.start().unwrap();
        assert!(member.label().incarnation > incarnation, "although the clock stands still");
        assert!(was_member(&member.environment, &Directory::at(root()), &member.catalog()).unwrap());
        member.corrupt();
    }
    assert!(member.start().unwrap_err().to_string().contains("replace the disk"));
    assert!(member.copies().iter().map(|copy| member.files(copy)).eq(kept));
    Directory::at(root()).remove_old_copies(&member.environment).unwrap();
    assert_eq!(member.disk.list(&root().join("catalog")).unwrap(), ["facts", "facts.copy"]);
}

#[test]
fn rolled_back_directory_is_kept_whenever_the_power_fails() {
    for changes in 0.. {
        let member = Member::new(changes);
        member.catalog().put("older-copy", &[]).unwrap();
        let (before, directory) = (member.files(root()), Directory::at(root()));
        member.disk.set_faults(Faults { changes_until_power_cut: Some(changes), ..Faults::default() });
        let is_complete = member.start().is_ok();
        member.disk.power_cut();
        member.start().unwrap_or_else(|fault| panic!("after {changes} changes: {fault}"));
        // The end of a rebuild.
        keep_rolled_back_copies(&member.environment, &directory).unwrap();
        directory.remove_old_copies(&member.environment).unwrap();
        assert!(member.files(&root().join("catalog/rolled-back-1")) == before, "after {changes} changes");
        assert!(member.label().incarnation > 1 && member.catalog().get("older-copy").is_none());
        if is_complete {
            return assert!(changes > 30);
        }
    }
}
