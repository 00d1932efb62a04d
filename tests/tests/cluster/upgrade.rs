//! The rolling upgrade from 0.4.0, which has cluster version 7: the way there, the way back, and finalization.

mod directories;
mod mixed;
mod queues;
mod standalone;
mod version_6;

use skink_tests::cluster::{REPLICAS, wait_until};
use skink_tests::server::{Ended, run, run_release};
use skink_tests::{Cluster, Release, Server, Watchdog};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Builds the previous release, and then arms a watchdog.
pub fn watchdog(test: &'static str) -> Watchdog {
    Release::Previous.binary();
    Watchdog::minutes(10, test)
}

fn try_finalize(server: &Server) -> Ended {
    run(["upgrade", "--finalize", "--connect", server.address()])
}

fn finalize(server: &Server) {
    // A member that has stalled for half a second counts as unreachable.
    let is_finalized = || {
        let Ended { code, text } = try_finalize(server);
        assert!(text.contains(if code == Some(0) { "cluster version 8" } else { "is unreachable" }), "{text}");
        code == Some(0)
    };
    wait_until("finalization", is_finalized, || try_finalize(server).text);
    assert_eq!(version(server), 8);
}

/// Returns the cluster version of a server of this release, once it has executed all that was acknowledged.
fn version(server: &Server) -> u64 {
    assert!(server.wire().insist_on("DBSIZE").starts_with(':'));
    server.info("cluster_version")
}

/// Waits until every replica sees all others connected and up to date.
fn wait_until_healthy(cluster: &Cluster) {
    for replica in REPLICAS {
        cluster.wait_for_info(replica, "safe_to_stop", |is_safe| is_safe == "1");
    }
}

/// Returns the key, value, revision and expiry of each matching key.
fn cells(server: &Server, pattern: &str) -> Vec<String> {
    let text = format!("READ WHERE KEY LIKE '{pattern}'");
    let read =
        || redis::cmd("STATEMENT").arg("ROWS").arg(&text).query::<Vec<Vec<Option<String>>>>(&mut server.connect());
    wait_until("a range read", || read().is_ok(), || format!("{:?}", read()));
    read().unwrap().into_iter().flatten().map(Option::unwrap_or_default).collect()
}

/// Writes a key, and returns the revision, as a point to restore to.
fn mark(server: &Server) -> String {
    assert!(server.wire().insist_on("INCR mark").starts_with(':'));
    cells(server, "mark").remove(2)
}

fn try_restore(release: Release, source: &Path, target: &Path, flags: &[&str]) -> Ended {
    let [source, target] = [source, target].map(|path| path.to_str().unwrap());
    run_release(release, ["restore", source, "--data", target, "--log-file-mb", "2"].iter().chain(flags))
}

/// Restores `source` to a new directory beside it, and serves that.
fn restore(release: Release, source: &Path, flags: &[&str]) -> Server {
    let target = tempfile::tempdir_in(source.parent().unwrap()).unwrap().keep().join("data");
    let ended = try_restore(release, source, &target, flags);
    assert_eq!(ended.code, Some(0), "{release:?} {source:?} {flags:?}: {}", ended.text);
    Server::try_release_on(release, &target, &[]).unwrap()
}

/// Returns everything below a folder, with the bytes of each file.
fn files(folder: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::from([(folder.to_path_buf(), None)]);
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(path.clone(), Some(fs::read(path).unwrap()));
        }
    }
    found
}

fn copy(folder: &Path, to: &Path) {
    for (path, bytes) in files(folder) {
        let path = to.join(path.strip_prefix(folder).unwrap());
        match bytes {
            None => fs::create_dir(path).unwrap(),
            Some(bytes) => fs::write(path, bytes).unwrap(),
        }
    }
}

fn restart_as(server: &mut Server, release: Release) {
    server.set_release(release);
    server.restart();
}

/// Checks that the previous release refuses a stopped server's directory without changing it, and restarts the server.
fn assert_no_way_back(server: &mut Server) {
    let before = files(server.data());
    server.set_release(Release::Previous);
    let refusal = server.try_restart().unwrap_err();
    assert!(refusal.status.code() == Some(2) && refusal.text.contains("newer version of skink"), "{refusal:?}");
    assert!(files(server.data()) == before);
    restart_as(server, Release::Current);
    assert_eq!(version(server), 8);
}
