//! Unsharing a hard-link copy under power cuts.

use super::{context, get, options, put};
use crate::backup::verify::verify;
use crate::command::Action;
use crate::directory::Directory;
use crate::engine::{Engine, EngineOptions, disown_linked_copies};
use crate::env::Disk;
use crate::env::Environment;
use crate::env::sim::{Faults, SimDisk, environment};
use crate::position::Instance;
use crate::version::ClusterVersion;
use std::path::Path;

/// `cp -al /data /copy; sync`
fn link_copy(disk: &SimDisk) {
    for path in disk.paths() {
        let copy = Path::new("/copy").join(path.strip_prefix("/data").unwrap());
        disk.create_folder(copy.parent().unwrap()).unwrap();
        disk.hard_link(&path, &copy).unwrap();
        copy.ancestors().skip(1).for_each(|folder| disk.sync_folder(folder).unwrap());
    }
}

#[test]
#[ignore = "slow: takes several seconds"]
fn interrupted_unsharing_leaves_directories_independent() {
    for changes in 0.. {
        let (environment, disk, _) = environment(changes, 4 << 20);
        let open = |root: &str| Engine::open(environment.clone(), Path::new(root), options());
        let write = |root: &str, instance: u64| {
            let (engine, opened) = open(root).unwrap();
            let found = get(&engine, "k0");
            (0..20).for_each(|key| put(&engine, instance, &format!("k{key}"), format!("{root} {instance}")));
            let cut = engine
                .checkpoints()
                .cut(Instance::new(instance).unwrap(), 0, opened.writer.end(), Vec::new(), Vec::new())
                .unwrap();
            engine.checkpoint(&cut, true).unwrap();
            found.map(|value| String::from_utf8(value).unwrap())
        };
        write("/data", 1);
        link_copy(&disk);
        disk.set_faults(Faults { changes_until_power_cut: Some(changes), ..Faults::default() });
        let was_interrupted = open("/copy").is_err();
        disk.power_cut();
        for root in ["/copy", "/data"] {
            assert_eq!(write(root, 2).as_deref(), Some("/data 1"), "{root} after {changes} changes");
        }
        for root in ["/copy", "/data"] {
            assert!(verify(&environment, Path::new(root)).unwrap().is_clean(), "{root} after {changes} changes");
            assert_eq!(write(root, 3), Some(format!("{root} 2")), "after {changes} changes");
        }
        if !was_interrupted {
            return assert!(changes > 20, "only {changes} changes");
        }
    }
}

#[test]
fn finalization_disowns_linked_copies_and_survives_later_ones() {
    let (environment, disk, _) = environment(1, 4 << 20);
    let environment = Environment { supported_version: ClusterVersion::Next, ..environment };
    let old = EngineOptions { version: ClusterVersion::V9, ..options() };
    let (engine, _) = Engine::open(environment.clone(), Path::new("/data"), old).unwrap();
    let version_of = |root: &str| Directory::at(Path::new(root)).read_format(&environment).map(|format| format.version);
    link_copy(&disk);
    engine.store().execute(&Action::Finalize(ClusterVersion::Next).into(), context(1)).unwrap();
    assert!(version_of("/copy").unwrap_err().to_string().contains("hard-link copy"));

    disk.hard_link(Path::new("/data/FORMAT"), Path::new("/copy/second")).unwrap();
    disown_linked_copies(&engine).unwrap();
    disk.power_cut();
    assert_eq!(version_of("/data").unwrap(), ClusterVersion::Next);
}
