//! The upgrade from 0.2.0, on directories and a backup that it wrote. `tests/fixtures/make-0.2.0` describes them.

use skink_tests::cluster::{Addresses, REPLICAS, wait_until};
use skink_tests::server::{Ended, run, verify};
use skink_tests::{Cluster, Server, Watchdog};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// A private copy of the fixtures.
struct Fixtures {
    folder: TempDir,
    _watchdog: Watchdog,
}

impl Fixtures {
    fn unpack() -> Fixtures {
        let folder = tempfile::tempdir().unwrap();
        let packed = zstd::Decoder::new(&include_bytes!("../../fixtures/0.2.0.tar.zst")[..]).unwrap();
        tar::Archive::new(packed).unpack(folder.path()).unwrap();
        Fixtures { folder, _watchdog: Watchdog::minutes(5, "upgrade") }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn start_cluster(&self, options: &[&str]) -> Cluster {
        Cluster::start_on(options, |_, replica| self.path(&format!("replica-{replica}")))
    }

    fn restore(&self, source: &str, target: &str, flags: &[&str]) -> Ended {
        let [source, target] = [source, target].map(|name| self.path(name).display().to_string());
        run(["restore", &source, "--data", &target, "--log-file-mb", "2"].iter().chain(flags))
    }

    fn serve_restored(&self, source: &str, target: &str, flags: &[&str]) -> Server {
        let ended = self.restore(source, target, flags);
        assert_eq!(ended.code, Some(0), "{}", ended.text);
        Server::on(&self.path(target), &[])
    }

    fn assert_restore_refused(&self, source: &str, flags: &[&str], says: &str) {
        let before = contents(&self.path(source));
        let ended = self.restore(source, "refused", flags);
        assert!(ended.code == Some(1) && ended.text.contains(says), "{source}: {}", ended.text);
        assert!(!self.path("refused").exists() && contents(&self.path(source)) == before);
    }

    /// Returns the key, value, revision and expiry of each key, as 0.2.0 reported them.
    fn cells(&self) -> Vec<String> {
        fs::read_to_string(self.path("rows")).unwrap().lines().map(String::from).collect()
    }

    fn assert_kept(&self, server: &Server) {
        assert_eq!(server.wire().insist_on("EXISTS expired:before expired:after"), ":0\\r\\n");
        assert_eq!(cells(server, "key:%"), self.cells());
    }
}

fn cells(server: &Server, pattern: &str) -> Vec<String> {
    let text = format!("READ WHERE KEY LIKE '{pattern}'");
    let read =
        || redis::cmd("STATEMENT").arg("ROWS").arg(&text).query::<Vec<Vec<Option<String>>>>(&mut server.connect());
    wait_until("a range read", || read().is_ok(), || format!("{:?}", read()));
    read().unwrap().into_iter().flatten().map(Option::unwrap_or_default).collect()
}

/// Returns everything below a folder, with the bytes of each file.
fn contents(folder: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::from([(folder.to_path_buf(), None)]);
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        match path.is_dir() {
            true => found.extend(contents(&path)),
            false => drop(found.insert(path.clone(), Some(fs::read(path).unwrap()))),
        }
    }
    found
}

fn newest_checkpoint(data: &Path) -> PathBuf {
    fs::read_dir(data.join("checkpoints")).unwrap().map(|entry| entry.unwrap().path()).max().unwrap()
}

fn upgrade_cluster(recovery: &str) {
    let fixtures = Fixtures::unpack();
    let data = REPLICAS.map(|replica| fixtures.path(&format!("replica-{replica}")));
    assert!(newest_checkpoint(&data[2]).file_name() < newest_checkpoint(&data[0]).file_name());
    for data in &data {
        let (before, verified) = (contents(data), verify(data));
        assert!(verified.is_clean && verified.text.contains("the next start upgrades"), "{}", verified.text);
        assert!(contents(data) == before);
    }
    let mut cluster = fixtures.start_cluster(&["--recovery", recovery]);
    REPLICAS.into_iter().for_each(|replica| fixtures.assert_kept(cluster.server(replica)));
    // The key that expired during the stop is swept.
    cluster.wait_for_info(3, "db0", |keys| keys.starts_with(&format!("keys={},", fixtures.cells().len() / 4)));
    assert_eq!(cluster.wire(3).insist_on("SET new 1"), "+OK\\r\\n");
    // New commands now follow old ones in the WAL.
    cluster.kill9_all();
    cluster.restart_all();
    for replica in REPLICAS {
        fixtures.assert_kept(cluster.server(replica));
        assert_eq!(cluster.wire(replica).insist_on("EXISTS new"), ":1\\r\\n");
    }
    cluster.finish();
}

#[test]
fn cluster_keeps_every_key_and_revision() {
    upgrade_cluster("handoff");
}

#[test]
#[ignore = "slow: upgrades three clusters"]
fn cluster_upgrades_in_the_other_recovery_modes() {
    ["classic", "speedy", "on-demand"].into_iter().for_each(upgrade_cluster);
}

#[test]
fn unready_directories_are_refused_untouched() {
    let fixtures = Fixtures::unpack();
    fs::write(newest_checkpoint(&fixtures.path("single")).join("MANIFEST"), "corrupt").unwrap();
    let replica = Addresses::free().options(3, false, &[]);
    let replica: Vec<&str> = replica.iter().map(String::as_str).collect();
    for (name, options, why) in [
        ("crashed", &[][..], "commands follow its checkpoint"),
        ("single", &[], "MANIFEST is damaged"),
        ("undecided", &replica, "commands follow its checkpoint"),
        ("handoff", &replica, "a hand-off is unfinished"),
        ("on-demand", &replica, "an on-demand restore is unfinished"),
    ] {
        let data = fixtures.path(name);
        let before = contents(&data);
        let (verified, refusal) = (verify(&data), Server::try_on(&data, options).err().expect(name));
        assert!(!verified.is_clean && refusal.status.code() == Some(2), "{name}: {refusal:?}");
        for text in [verified.text, refusal.text] {
            assert!(text.contains(why) && text.contains("with skink 0.2.0"), "{name}: {text}");
        }
        assert!(contents(&data) == before, "{name}");
    }
    let inspected = run(["inspect", "deplog", fixtures.path("undecided").to_str().unwrap()]);
    assert_eq!(inspected.code, Some(0), "{}", inspected.text);
}

#[test]
fn server_upgrades_without_changing_a_linked_copy() {
    let fixtures = Fixtures::unpack();
    let (data, copy) = (fixtures.path("single"), fixtures.path("copy"));
    for (path, bytes) in contents(&data) {
        let link = copy.join(path.strip_prefix(&data).unwrap());
        match bytes {
            None => fs::create_dir(link).unwrap(),
            // The event history and the WAL's index are not part of the state, and stay shared.
            Some(_) if ["history", "outline"].iter().any(|name| path.starts_with(data.join(name))) => {}
            Some(_) => fs::hard_link(path, link).unwrap(),
        }
    }
    let before = contents(&copy);
    let mut server = Server::on(&data, &[]);
    assert_eq!(fs::read(data.join("FORMAT")).unwrap()[8], 2, "0.2.0 reads only version 1");
    fixtures.assert_kept(&server);
    assert_eq!(server.wire().say("INCR other"), ":2\\r\\n");
    server.stop();
    server.assert_verifies();
    assert!(contents(&copy) == before);
}

#[test]
fn restart_does_not_fall_back_past_the_upgrade() {
    let fixtures = Fixtures::unpack();
    let data = fixtures.path("single");
    let mut server = Server::on(&data, &[]);
    server.kill9();
    let manifest = newest_checkpoint(&data).join("MANIFEST");
    let bytes = fs::read(&manifest).unwrap();
    fs::write(&manifest, "corrupt").unwrap();
    let refusal = server.try_restart().unwrap_err();
    assert!(refusal.text.contains("MANIFEST is damaged"), "{}", refusal.text);
    fs::write(&manifest, bytes).unwrap();
    server.restart();
    fixtures.assert_kept(&server);
}

#[test]
fn backups_and_checkpoints_restore() {
    let fixtures = Fixtures::unpack();
    assert!(verify(&fixtures.path("backups")).is_clean);
    fixtures.assert_kept(&fixtures.serve_restored("backups", "copied", &[]));
    fixtures.assert_kept(&fixtures.serve_restored("backups", "lazy", &["--on-demand"]));
    fixtures.assert_kept(&fixtures.serve_restored("replica-1", "forced", &["--force-new-cluster"]));
}

#[test]
fn restores_that_need_old_commands_are_refused() {
    let fixtures = Fixtures::unpack();
    for source in ["crashed", "undecided"] {
        fixtures.assert_restore_refused(source, &["--force-new-cluster"], "skink 0.2.0");
        fixtures.assert_restore_refused(source, &["--force-new-cluster", "--accept-data-loss"], "skink 0.2.0");
    }
    // Without its archive, this replica has the point only in its WAL.
    fs::remove_dir_all(fixtures.path("replica-2/archive")).unwrap();
    for source in ["backups", "replica-1", "replica-2"] {
        fixtures.assert_restore_refused(source, &["--until", &fixtures.cells()[2]], "another release");
    }
}

#[test]
fn history_continues_at_the_upgrade() {
    let fixtures = Fixtures::unpack();
    // So long that only the upgrade causes a new base.
    let cluster = fixtures.start_cluster(&["--retention", "150000d"]);
    cluster.wire(1).insist_on("SET new first");
    let first = cells(cluster.server(1), "new");
    cluster.wire(1).insist_on("SET new second");
    let (from, to) = (cluster.server(1).address(), fixtures.path("backups"));
    let ended = run(["backup", "--from", from, "--to", to.to_str().unwrap(), "--keep", "1"]);
    assert!(ended.code == Some(0) && verify(&to).is_clean, "{}", ended.text);
    cluster.finish();
    for source in ["backups", "replica-1"] {
        let server = fixtures.serve_restored(source, &format!("from-{source}"), &["--until", &first[2]]);
        fixtures.assert_kept(&server);
        assert_eq!(cells(&server, "new"), first);
    }
    fixtures.assert_restore_refused("replica-1", &["--until", &fixtures.cells()[2]], "another release");
}

#[test]
fn old_history_expires() {
    let fixtures = Fixtures::unpack();
    let old: Vec<_> = contents(&fixtures.path("replica-1/archive")).into_keys().skip(1).collect();
    let _cluster = fixtures.start_cluster(&["--retention", "1h"]);
    let left = || old.iter().find(|path| path.exists());
    wait_until("the old history to expire", || left().is_none(), || format!("{:?}", left()));
}
