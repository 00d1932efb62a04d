//! `CHECKPOINT HOLD` and `CHECKPOINT RELEASE`.

use super::{SMALL, State, assert_holds, hold, load, restore_well, rotate};
use skink_tests::cluster::wait_until;
use skink_tests::small_disk::SmallDisk;
use skink_tests::{Server, Watchdog};
use std::path::Path;

fn wait_for_release(server: &Server, folder: &Path, reason: &str) {
    wait_until("the release", || !folder.exists() && server.log().contains(reason), || server.log());
}

#[test]
fn held_checkpoint_survives_rotation_and_restart() {
    let _watchdog = Watchdog::minutes(5, "held_checkpoint_survives_rotation_and_restart");
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::start(SMALL);
    let mut state = State::new();
    load(&mut server.wire(), &mut state, 0..200, "held");
    let held = hold(&server, i64::MAX as u64);
    assert_eq!(held.parent().unwrap(), server.data().join("checkpoints"));
    assert_eq!(server.wire().say("FLUSHALL"), "+OK\\r\\n");
    rotate(&server);
    assert!(server.log().contains("seconds=86400"), "the timeout is capped: {}", server.log());
    assert!(!server.data().join("log/0000000000000000.log").exists(), "a hold does not keep the log");
    server.kill9();
    server.assert_verifies();
    server.restart();
    rotate(&server);
    let data = folder.path().join("restored");
    restore_well(&held, &data, state.len());
    assert_holds(&Server::on(&data, &[]), &state);

    assert_eq!(server.wire().call(&[b"STATEMENT", b"CHECKPOINT RELEASE"]), b"+OK\r\n");
    wait_for_release(&server, &held, "checkpoint hold released");
    assert_eq!(server.wire().say("CHECKPOINT RELEASE"), "+OK\\r\\n");
    for wrong in ["CHECKPOINT HOLD", "CHECKPOINT HOLD 0", "CHECKPOINT HOLD -1", "CHECKPOINT HOLD soon"] {
        assert!(server.wire().say(wrong).starts_with("-ERR"), "{wrong}");
        assert!(server.wire().call(&[b"STATEMENT", wrong.as_bytes()]).starts_with(b"-SYNTAX"), "{wrong}");
    }
    server.stop();
    server.assert_verifies();
}

#[test]
fn each_hold_has_its_own_timeout() {
    let _watchdog = Watchdog::minutes(5, "each_hold_has_its_own_timeout");
    let server = Server::start(SMALL);
    let long: String = redis::cmd("STATEMENT").arg("CHECKPOINT HOLD 600;").query(&mut server.connect()).unwrap();
    let short = hold(&server, 1);
    rotate(&server);
    wait_for_release(&server, &short, "it timed out");
    assert!(Path::new(&long).exists());
}

#[test]
#[ignore = "needs root to mount a file system"]
fn low_disk_space_releases_holds() {
    let _watchdog = Watchdog::minutes(5, "low_disk_space_releases_holds");
    let disk = SmallDisk::mount(64);
    let server = Server::on(&disk.path("data"), SMALL);
    let held = hold(&server, 600);
    rotate(&server);
    assert!(held.exists());
    disk.put("ballast", 64 << 20);
    wait_for_release(&server, &held, "checkpoint hold released: the disk is low on space");
    disk.remove("ballast");
    wait_until("a hold", || server.wire().say("CHECKPOINT HOLD 1").starts_with('$'), || server.log());
}
