//! Data directories and checkpoints that were copied with hard links.

use super::{SMALL, State, assert_holds, checkpoints, load, restore_well, rotate, text};
use skink_tests::cluster::wait_until;
use skink_tests::server::{run, verify};
use skink_tests::small_disk::SmallDisk;
use skink_tests::{Server, Watchdog, tools};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

fn link(from: &Path, to: &Path) {
    tools::run("cp", &["-al", text(from), text(to)], "");
}

/// Fills `data` with keys in a checkpoint and in the WAL, kills the server, and returns the expected state.
fn fill(data: &Path) -> State {
    let mut server = Server::on(data, SMALL);
    let mut state = State::new();
    load(&mut server.wire(), &mut state, 0..100, "checkpointed");
    assert_eq!(server.wire().say("CHECKPOINT"), "+OK\\r\\n");
    load(&mut server.wire(), &mut state, 80..150, "logged");
    server.kill9();
    state
}

#[test]
fn hard_link_copies_are_independent() {
    let _watchdog = Watchdog::minutes(5, "hard_link_copies_are_independent");
    for order in [["original", "copy"], ["copy", "original"]] {
        let folder = tempfile::tempdir().unwrap();
        let before = fill(&folder.path().join("original"));
        link(&folder.path().join("original"), &folder.path().join("copy"));
        let servers = order.map(|name| {
            let (mut server, mut state) = (Server::on(&folder.path().join(name), &[]), before.clone());
            assert_holds(&server, &state);
            load(&mut server.wire(), &mut state, 50..200, name);
            server.stop();
            (server, state)
        });
        let running = servers.map(|(mut server, state)| {
            server.assert_verifies();
            server.restart();
            assert_holds(&server, &state);
            server
        });
        let copies = running.iter().map(|server| server.log().matches("hard-link copy").count());
        assert_eq!(copies.collect::<Vec<_>>(), [1, 0], "only the first start copies files");
    }
}

#[test]
fn offline_shell_on_copy_preserves_original() {
    let _watchdog = Watchdog::minutes(5, "offline_shell_on_copy_preserves_original");
    let folder = tempfile::tempdir().unwrap();
    let [original, copy] = ["original", "copy"].map(|name| folder.path().join(name));
    let state = fill(&original);
    link(&original, &copy);
    let ended = run(["shell", "--data", text(&copy), "-c", "SET key:1 changed"]);
    assert_eq!(ended.code, Some(0), "{}", ended.text);
    assert_holds(&Server::on(&original, &[]), &state);
}

#[test]
fn hard_link_copy_of_running_directory_is_refused() {
    let _watchdog = Watchdog::minutes(5, "hard_link_copy_of_running_directory_is_refused");
    let folder = tempfile::tempdir().unwrap();
    let [copy, restored] = ["copy", "restored"].map(|name| folder.path().join(name));
    let mut server = Server::start(SMALL);
    let mut state = State::new();
    load(&mut server.wire(), &mut state, 0..100, "before");
    assert_eq!(server.wire().say("CHECKPOINT"), "+OK\\r\\n");
    // cp fails if a file is renamed under it.
    let log_files = || fs::read_dir(server.data().join("log")).unwrap().map(|file| file.unwrap().file_name());
    wait_until("the log is idle", || log_files().all(|name| !name.to_string_lossy().contains('-')), || server.log());
    link(server.data(), &copy);
    let before = state.clone();
    load(&mut server.wire(), &mut state, 50..200, "after");
    server.stop();
    let refusal = Server::try_on(&copy, &[]).err().expect("the copy would see the original's later writes");
    assert!(refusal.text.contains("hard-link copy") && refusal.status.code() == Some(1), "{refusal:?}");
    restore_well(checkpoints(&copy).last().unwrap(), &restored, before.len());
    assert_holds(&Server::on(&restored, &[]), &before);
    server.restart();
    assert_holds(&server, &state);
}

#[test]
fn linked_checkpoint_stays_valid_without_copying() {
    let _watchdog = Watchdog::minutes(5, "linked_checkpoint_stays_valid_without_copying");
    let folder = tempfile::tempdir().unwrap();
    let [data, linked, log] = ["data", "linked", "linked.log"].map(|name| folder.path().join(name));
    let mut state = fill(&data);
    link(checkpoints(&data).last().unwrap(), &linked);
    fs::hard_link(data.join("log/0000000000000000.log"), &log).unwrap();
    let header = || fs::read(&log).unwrap()[..4096].to_vec();
    let (server, before) = (Server::on(&data, &[]), header());
    let inode = |folder: &Path| fs::metadata(folder.join("0000.0.seg")).unwrap().ino();
    assert_eq!(inode(&data.join("segments")), inode(&linked));
    // Enough to compact the segments and to recycle log files.
    for round in 0..3 {
        load(&mut server.wire(), &mut state, 0..100, &"x".repeat(20_000 + 8 * round));
        rotate(&server);
    }
    server.wire().say("DEL large");
    assert_holds(&server, &state);
    assert!(verify(&linked).is_clean && header() == before);
}

#[test]
#[ignore = "needs root to mount a file system"]
fn hard_link_copy_without_space_is_refused() {
    let _watchdog = Watchdog::minutes(5, "hard_link_copy_without_space_is_refused");
    let disk = SmallDisk::mount(32);
    let state = fill(&disk.path("copy"));
    link(&disk.path("copy"), &disk.path("data"));
    disk.put("ballast", 32 << 20);
    let refusal = Server::try_on(&disk.path("data"), &[]).err().expect("the disk is full");
    assert!(refusal.text.contains("hard-link copy") && refusal.text.contains("free some space"), "{refusal:?}");
    disk.remove("ballast");
    assert_holds(&Server::on(&disk.path("data"), &[]), &state);
}
