//! What remains of cluster version 6: data that 0.3.0 wrote, before and after 0.4.0 has finalized it.
//! `tests/fixtures/make-upgraded` describes that data.

use super::{cells, copy, files, finalize, mark, restart_as, restore, try_finalize, try_restore, version};
use super::{wait_until_healthy, watchdog};
use crate::disks::lose_disk;
use crate::scripts::patient;
use skink_engine::directory::label;
use skink_engine::engine::{Engine, EngineOptions};
use skink_engine::env::Environment;
use skink_replication::cluster::bootstrap::Label;
use skink_tests::Release::{self, Current, Previous};
use skink_tests::cluster::{Addresses, REPLICAS, wait_until};
use skink_tests::collections::{contents, execute, fill};
use skink_tests::server::{Ended, run, run_release, verify};
use skink_tests::{Cluster, Server, Watchdog};
use std::fs;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// Long enough for the history of the fixtures.
const RETENTION: [&str; 2] = ["--retention", "150000d"];

/// A private copy of the fixtures.
struct Fixtures(TempDir);

impl Fixtures {
    fn unpack() -> Fixtures {
        let folder = tempfile::tempdir().unwrap();
        let packed = zstd::Decoder::new(&include_bytes!("../../../fixtures/upgraded.tar.zst")[..]).unwrap();
        tar::Archive::new(packed).unpack(folder.path()).unwrap();
        Fixtures(folder)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn start_previous_cluster(&self, options: &[&str]) -> Cluster {
        let options = patient(&[&RETENTION, options].concat());
        Cluster::start_release_on(Previous, &options, |_, replica| self.path(&format!("replica-{replica}")))
    }

    /// Checks the key, value, revision and expiry of each key against what 0.2.0 reported.
    fn assert_kept(&self, server: &Server, expected_version: u64) {
        let rows = fs::read_to_string(self.path("rows")).unwrap();
        assert_eq!(cells(server, "key:%"), Vec::from_iter(rows.lines()));
        server.wire().exchange("EXISTS upgraded", ":1");
        assert_eq!(version(server), expected_version);
    }
}

fn finalize_with_previous(server: &Server) {
    let finalize = || run_release(Previous, ["upgrade", "--finalize", "--connect", server.address()]);
    wait_until("finalization", || finalize().code == Some(0), || finalize().text);
    assert_eq!(version(server), 7);
}

/// Writes collections of every type, and consumers whose records differ between versions 6 and 7.
fn write(server: &Server) {
    fill(server, "large", 0..100);
    execute(
        server,
        ["XGROUP CREATE s g 0 MKSTREAM", "XGROUP CREATECONSUMER s g c", "XREADGROUP GROUP g d STREAMS s >"],
    );
}

#[track_caller]
fn assert_advises_previous(text: &str) {
    let parts = ["needs cluster version 6", "skink 0.4.0", "skink upgrade --finalize"];
    assert!(parts.iter().all(|part| text.contains(part)), "{text}");
}

#[track_caller]
fn assert_refused_untouched(data: &Path, options: &[&str]) {
    let before = files(data);
    let refusal = Server::try_on(data, options).err().unwrap();
    assert_eq!(refusal.status.code(), Some(2), "{refusal:?}");
    assert_advises_previous(&refusal.text);
    assert!(files(data) == before);
}

/// Returns the text of the refusal.
#[track_caller]
fn assert_not_restored(source: &Path, flags: &[&str]) -> String {
    let (before, folder) = (files(source), tempfile::tempdir().unwrap());
    let target = folder.path().join("data");
    let Ended { code, text } = try_restore(Current, source, &target, flags);
    assert_eq!(code, Some(1), "{text}");
    assert_advises_previous(&text);
    assert!(files(source) == before && !target.exists());
    text
}

fn checkpoints(data: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data.join("checkpoints")).unwrap().map(|entry| entry.unwrap().path());
    let mut folders = Vec::from_iter(entries.filter(|folder| folder.extension().is_none()));
    folders.sort();
    folders
}

#[test]
fn unfinalized_data_is_refused_untouched() {
    let _watchdog = Watchdog::minutes(5, "unfinalized_data_is_refused_untouched");
    let fixtures = Fixtures::unpack();
    assert_refused_untouched(&fixtures.path("single"), &[]);
    let (data, options) = (fixtures.path("replica-1"), Addresses::free().options(1, false, &[]));
    assert_refused_untouched(&data, &Vec::from_iter(options.iter().map(String::as_str)));
    assert_advises_previous(&run(["verify", data.to_str().unwrap()]).text);
    assert_not_restored(&data, &["--force-new-cluster"]);
    for source in checkpoints(&data) {
        assert_not_restored(&source, &[]);
        assert_not_restored(&source, &["--on-demand"]);
    }
    let revision = (40_u64 << 16).to_string();
    for source in [data.join("archive"), data] {
        assert_not_restored(&source, &["--until", &revision]);
    }
}

#[test]
#[ignore = "builds the previous release"]
fn server_opens_once_it_has_a_checkpoint_after_finalization() {
    let _watchdog = watchdog("server_opens_once_it_has_a_checkpoint_after_finalization");
    for is_stop_graceful in [false, true] {
        let fixtures = Fixtures::unpack();
        let data = fixtures.path("single");
        assert_refused_untouched(&data, &[]);
        let mut server = Server::try_release_on(Previous, &data, &[]).unwrap();
        write(&server);
        assert_advises_previous(&try_finalize(&server).text);
        finalize_with_previous(&server);
        let expected = contents(&server);
        // The WAL still has commands of version 6 after the newest checkpoint.
        server.kill9();
        assert_refused_untouched(&data, &[]);
        assert_not_restored(&data, &["--force-new-cluster"]);
        server.restart();
        finalize_with_previous(&server);
        if is_stop_graceful {
            server.stop();
        } else {
            server.wire().exchange("CHECKPOINT", "+OK");
            server.kill9();
        }
        assert!(verify(&data).is_clean);

        // The older checkpoint is a fallback only for the previous release.
        let damaged = fixtures.path("damaged");
        copy(&data, &damaged);
        fs::write(checkpoints(&damaged).pop().unwrap().join("MANIFEST"), "corrupt").unwrap();
        assert_refused_untouched(&damaged, &[]);
        fixtures.assert_kept(&Server::try_release_on(Previous, &damaged, &[]).unwrap(), 7);

        restart_as(&mut server, Current);
        fixtures.assert_kept(&server, 7);
        finalize(&server);
        server.kill9();
        server.restart();
        fixtures.assert_kept(&server, 8);
        assert!(contents(&server) == expected);
        server.stop();
        server.assert_verifies();
    }
}

#[test]
#[ignore = "slow, and builds the previous release"]
fn replica_joins_a_cluster_that_began_at_version_6_without_replaying_that() {
    let _watchdog = watchdog("replica_joins_a_cluster_that_began_at_version_6_without_replaying_that");
    for mode in ["handoff", "classic"] {
        let fixtures = Fixtures::unpack();
        let mut cluster = fixtures.start_previous_cluster(&["--recovery", mode]);
        wait_until_healthy(&cluster);
        write(cluster.server(1));
        finalize_with_previous(cluster.server(1));
        let expected = contents(cluster.server(1));
        let replace = |cluster: &mut Cluster, replica: usize, version: u64| {
            cluster.server_mut(replica).set_release(Current);
            lose_disk(cluster, replica);
            // Its directory may still have nothing but the placeholder.
            cluster.kill9(replica);
            cluster.restart(replica);
            wait_until_healthy(cluster);
            fixtures.assert_kept(cluster.server(replica), version);
            assert!(contents(cluster.server(replica)) == expected);
            cluster.assert_states_equal();
        };
        // Its peers run the previous release, and their newest checkpoints are at version 6.
        replace(&mut cluster, 1, 7);
        for replica in [2, 3] {
            cluster.server_mut(replica).stop();
            restart_as(cluster.server_mut(replica), Current);
            wait_until_healthy(&cluster);
        }
        finalize(cluster.server(2));
        replace(&mut cluster, 2, 8);
        cluster.kill9_all();
        cluster.restart_all();
        REPLICAS.into_iter().for_each(|replica| fixtures.assert_kept(cluster.server(replica), 8));

        let (addresses, data) = (cluster.addresses(), fixtures.path("replica-4"));
        let member = format!("4={}", addresses.peer(4));
        let members = format!("{},{member}", addresses.members(1, false));
        let added = std::thread::spawn(move || {
            Server::on(&data, &patient(&["--replica", "4", "--cluster", &members, "--recovery", mode]))
        });
        let add = || run(["replica", "add", &member, "--connect", &addresses.client(1)]);
        wait_until("replica 4 to be added", || add().code == Some(0), || add().text);
        let added = added.join().unwrap();
        fixtures.assert_kept(&added, 8);
        assert!(contents(&added) == expected);
        cluster.finish();
    }
}

#[test]
#[ignore = "builds the previous release"]
fn interrupted_join_resumes_and_is_no_survivor() {
    let _watchdog = watchdog("interrupted_join_resumes_and_is_no_survivor");
    let fixtures = Fixtures::unpack();
    let mut cluster = fixtures.start_previous_cluster(&[]);
    wait_until_healthy(&cluster);
    finalize_with_previous(cluster.server(1));
    cluster.server_mut(1).set_release(Current);
    lose_disk(&mut cluster, 1);
    wait_until_healthy(&cluster);
    cluster.kill9(1);
    let (environment, data) = (Environment::real(), fixtures.path("replica-1"));
    let joined = Label::decode(&label::read(&environment, &data).unwrap().unwrap()).unwrap();
    let only_label = Label { is_made: false, ..joined }.encode();

    // It has stopped before it received a state, so neither release can restore from it.
    let waiting = fixtures.path("waiting");
    label::write(&environment, &waiting, &only_label).unwrap();
    let options = EngineOptions { version: None, segments: 2, ..EngineOptions::default() };
    drop(Engine::open(environment.clone(), &waiting, options).unwrap());
    let Ended { code, text } = try_restore(Current, &waiting, &fixtures.path("restored"), &["--force-new-cluster"]);
    assert!(code == Some(1) && text.contains("use another survivor") && !text.contains("version 6"), "{text}");

    // It has stopped before it created any other file.
    fs::remove_dir_all(&data).unwrap();
    label::write(&environment, &data, &only_label).unwrap();
    cluster.restart(1);
    wait_until_healthy(&cluster);
    fixtures.assert_kept(cluster.server(1), 7);
    cluster.assert_states_equal();
}

#[test]
#[ignore = "builds the previous release"]
fn empty_replica_does_not_join_an_unfinalized_cluster() {
    let _watchdog = watchdog("empty_replica_does_not_join_an_unfinalized_cluster");
    let fixtures = Fixtures::unpack();
    let mut cluster = fixtures.start_previous_cluster(&[]);
    cluster.kill9(1);
    let (data, options) = (fixtures.path("empty"), cluster.addresses().options(1, false, &patient(&[])));
    let log = || fs::read_to_string(data.with_extension("log")).unwrap_or_default();
    std::thread::scope(|scope| {
        let joined = scope.spawn(|| Server::on(&data, &Vec::from_iter(options.iter().map(String::as_str))));
        wait_until("the advice", || log().contains("needs cluster version 6"), log);
        assert_advises_previous(&log());
        assert!(!data.join("FORMAT").exists());
        // Finalization needs every member, so this one is removed meanwhile.
        let change = |arguments: [&str; 2]| {
            let change = || {
                run_release(Previous, ["replica", arguments[0], arguments[1], "--connect", cluster.server(2).address()])
            };
            wait_until("the membership change", || change().code == Some(0), || change().text);
        };
        change(["remove", "1"]);
        finalize_with_previous(cluster.server(2));
        change(["add", &format!("1={}", cluster.addresses().peer(1))]);
        fixtures.assert_kept(&joined.join().unwrap(), 7);
    });
}

fn try_back_up(release: Release, server: &Server, to: &Path, keep: &str) -> Ended {
    run_release(release, ["backup", "--from", server.address(), "--to", to.to_str().unwrap(), "--keep", keep])
}

#[test]
#[ignore = "builds the previous release"]
fn history_from_before_finalization_is_kept_for_the_previous_release_until_it_expires() {
    let _watchdog = watchdog("history_from_before_finalization_is_kept_for_the_previous_release_until_it_expires");
    let fixtures = Fixtures::unpack();
    let (data, backups) = (fixtures.path("single"), fixtures.path("backups"));
    let back_up = |release, server: &Server, keep| {
        let ended = try_back_up(release, server, &backups, keep);
        assert!(ended.code == Some(0) && verify(&backups).is_clean, "{}", ended.text);
    };
    let mut server = Server::try_release_on(Previous, &data, &RETENTION).unwrap();
    server.wire().exchange("CHECKPOINT", "+OK");
    write(&server);
    let old = mark(&server);
    mark(&server);
    back_up(Previous, &server, "9");
    assert_advises_previous(&try_back_up(Current, &server, &backups, "9").text);
    assert_not_restored(&backups, &[]);
    finalize_with_previous(&server);
    back_up(Current, &server, "9");
    fixtures.assert_kept(&restore(Current, &backups, &[]), 7);

    server.stop();
    restart_as(&mut server, Current);
    for (version, keep) in [(7, "9"), (8, "1")] {
        if version == 8 {
            finalize(&server);
        }
        let new = (mark(&server), contents(&server));
        mark(&server);
        back_up(Current, &server, keep);
        server.stop();
        server.assert_verifies();
        for source in [&backups, &data] {
            assert!(contents(&restore(Current, source, &["--until", &new.0])) == new.1);
            let refusal = assert_not_restored(source, &["--until", &old]);
            let archive = refusal.split_once("name ").unwrap().1.lines().next().unwrap();
            let (source, target) = (if version == 7 { source } else { Path::new(archive) }, fixtures.path("restored"));
            let ended = try_restore(Previous, source, &target, &["--until", &old]);
            assert_eq!(ended.code, Some(0), "{}", ended.text);
            let mut restored = Server::try_release_on(Previous, &target, &[]).unwrap();
            finalize_with_previous(&restored);
            restored.stop();
            restart_as(&mut restored, Current);
            assert_eq!(cells(&restored, "mark")[2], old);
            fixtures.assert_kept(&restored, 7);
            drop(restored);
            fs::remove_dir_all(target).unwrap();
        }
        server.restart();
    }
    server.stop();
    let oldest = files(&data.join("archive")).into_keys().find(|path| path.is_file()).unwrap();
    let _server = Server::on(&data, &["--retention", "1s"]);
    wait_until("the old history to expire", || !oldest.exists(), || oldest.display().to_string());
}
