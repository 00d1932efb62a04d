//! Online backups and restores: a restored directory holds the state at the backup's cut and supports a working server.

mod collections;
mod compact;
mod copies;
mod hard_links;
mod holds;
mod point_in_time;
mod remote;
mod scripts;
mod targets;
mod then;

use skink_tests::server::{Ended, run, verify};
use skink_tests::{Server, Watchdog, Wire};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Keys with their values.
type State = BTreeMap<String, String>;

/// Options for a small data directory that is quick to create and to copy.
const SMALL: &[&str] = &["--segments", "16", "--log-file-mb", "2", "--max-value-mb", "1"];

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Runs `CHECKPOINT HOLD` on a connection that is closed at once, as redis-cli does.
fn hold(server: &Server, seconds: u64) -> PathBuf {
    redis::cmd("CHECKPOINT").arg("HOLD").arg(seconds).query::<String>(&mut server.connect()).unwrap().into()
}

/// Writes more than a small log file to the key `large` and takes a checkpoint, three times: that replaces both kept
/// checkpoints.
fn rotate(server: &Server) {
    let mut wire = server.wire();
    let incompressible: Vec<u8> = (0..112_000).flat_map(|_| rand::random::<u64>().to_le_bytes()).collect();
    for _ in 0..3 {
        (0..3).for_each(|_| assert_eq!(wire.call(&[b"SET", b"large", &incompressible]), b"+OK\r\n"));
        assert_eq!(wire.say("CHECKPOINT"), "+OK\\r\\n");
    }
}

/// Writes most of `keys` and deletes the rest, mirroring the changes in `state`.
fn load(wire: &mut Wire, state: &mut State, keys: std::ops::Range<u32>, value: &str) {
    for number in keys {
        let (key, value) = (format!("key:{number}"), format!("{value}-{number}-{}", "x".repeat(number as usize % 300)));
        if number % 11 == 3 {
            wire.call(&[b"DEL", key.as_bytes()]);
            state.remove(&key);
        } else {
            assert_eq!(wire.call(&[b"SET", key.as_bytes(), value.as_bytes()]), b"+OK\r\n");
            state.insert(key, value);
        }
    }
}

/// Checks that the server's contents equal `state`.
fn assert_holds(server: &Server, state: &State) {
    let mut wire = server.wire();
    assert_eq!(wire.say("DBSIZE"), format!(":{}\\r\\n", state.len()));
    for (key, value) in state {
        let expected = format!("${}\r\n{value}\r\n", value.len());
        assert_eq!(wire.call(&[b"GET", key.as_bytes()]), expected.as_bytes(), "{key}");
    }
}

fn checkpoints(data: &Path) -> Vec<PathBuf> {
    let mut folders: Vec<PathBuf> =
        fs::read_dir(data.join("checkpoints")).unwrap().map(|entry| entry.unwrap().path()).collect();
    folders.sort();
    folders
}

/// Copies a folder's files, as `cp -r` does.
fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

fn restore(backup: &Path, data: &Path) -> Ended {
    run(["restore".as_ref(), backup.as_os_str(), "--data".as_ref(), data.as_os_str()])
}

/// Restores a backup, checks the report, and verifies the result.
fn restore_well(backup: &Path, data: &Path, keys: usize) {
    let restored = restore(backup, data);
    assert_eq!(restored.code, Some(0), "{}", restored.text);
    assert!(restored.text.contains(&format!("{} ", data.display())) && restored.text.contains("ready for skink serve"));
    let line = restored.text.lines().find(|line| line.trim_start().starts_with("keys")).unwrap();
    assert!(line.ends_with(&format!(" {keys}")), "{}", restored.text);
    let verified = verify(data);
    assert!(verified.is_clean, "{}", verified.text);
}

#[test]
fn restore_reproduces_backup_state() {
    let _watchdog = Watchdog::minutes(5, "restore_reproduces_backup_state");
    let folder = tempfile::tempdir().unwrap();
    let (made, copied) = (folder.path().join("made"), folder.path().join("copied"));
    let mut server = Server::start(&["--segments", "16", "--backup-dir", text(folder.path())]);
    let mut state = State::new();
    // Restart a few times before the backup: the restored server has a new catalog, but must not restart its
    // incarnation at 1.
    for round in 0..3 {
        load(&mut server.wire(), &mut state, round * 300..round * 300 + 500, &format!("round{round}"));
        server.stop();
        server.restart();
    }
    load(&mut server.wire(), &mut state, 1000..1200, "made");
    let reply = server.wire().call(&[b"STATEMENT", format!("BACKUP TO '{}'", made.display()).as_bytes()]);
    assert!(reply.starts_with(b"*8\r\n"), "{}", reply.escape_ascii());
    let state_made = state.clone();
    load(&mut server.wire(), &mut state, 1100..1500, "copied");
    assert_eq!(server.wire().say("SET expires v EX 1000"), "+OK\\r\\n");
    state.insert("expires".into(), "v".into());
    assert_eq!(server.wire().say("CHECKPOINT"), "+OK\\r\\n");
    copy_folder(checkpoints(server.data()).last().unwrap(), &copied);
    let state_copied = state.clone();
    load(&mut server.wire(), &mut state, 0..2000, "later");

    for (backup, expected, name) in [(&made, &state_made, "from-made"), (&copied, &state_copied, "from-copied")] {
        let data = folder.path().join(name);
        restore_well(backup, &data, expected.len());
        let mut restored = Server::on(&data, &[]);
        assert_holds(&restored, expected);
        assert_eq!(restored.info("recovery_old_batches"), 0);
        // The restored server's own writes survive a kill and a graceful shutdown.
        let mut goes_on = expected.clone();
        load(&mut restored.wire(), &mut goes_on, 5000..5200, "goes on");
        restored.kill9();
        restored.restart();
        assert_holds(&restored, &goes_on);
        load(&mut restored.wire(), &mut goes_on, 100..300, "goes on again");
        restored.stop();
        restored.assert_verifies();
        restored.restart();
        assert_holds(&restored, &goes_on);
    }
    let ttl = Server::on(&folder.path().join("from-copied"), &[]).wire().say("TTL expires");
    let seconds: i64 = ttl.trim_start_matches(':').trim_end_matches("\\r\\n").parse().unwrap();
    assert!((1..=1000).contains(&seconds), "{ttl}");
    assert_holds(&server, &state);
}

#[test]
fn on_demand_restore_serves_while_copying() {
    let _watchdog = Watchdog::minutes(5, "on_demand_restore_serves_while_copying");
    let folder = tempfile::tempdir().unwrap();
    let [backup, data, elsewhere] = ["backup", "data", "elsewhere"].map(|name| folder.path().join(name));
    let server = Server::start(&["--segments", "64", "--backup-dir", text(folder.path())]);
    let mut state = State::new();
    load(&mut server.wire(), &mut state, 0..3000, "v");
    server.wire().call(&[b"STATEMENT", format!("BACKUP TO '{}'", backup.display()).as_bytes()]);
    let ended = run(["restore", backup.to_str().unwrap(), "--data", data.to_str().unwrap(), "--on-demand"]);
    assert!(ended.code == Some(0) && ended.text.contains("keep the backup until then"), "{}", ended.text);
    let verified = verify(&data);
    assert!(verified.is_clean && verified.text.contains("64; keep the backup"), "{}", verified.text);

    fs::rename(&backup, &elsewhere).unwrap();
    let refusal = Server::try_on(&data, &[]).err().expect("the backup is missing");
    assert!(refusal.text.contains("64 segments") && refusal.text.contains("put that backup back"), "{refusal:?}");
    fs::rename(&elsewhere, &backup).unwrap();

    let mut restored = Server::on(&data, &[]);
    load(&mut restored.wire(), &mut state, 2500..3500, "while it is copied");
    // Kill and stop the server during the copy, or after it if the copy is fast.
    restored.kill9();
    restored.restart();
    assert_holds(&restored, &state);
    load(&mut restored.wire(), &mut state, 100..300, "again");
    restored.stop();
    restored.restart();
    while restored.info("segments_in_backup") > 0 {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    fs::remove_dir_all(&backup).unwrap();
    assert_holds(&restored, &state);
    restored.stop();
    restored.assert_verifies();
    restored.restart();
    assert_holds(&restored, &state);
}

#[test]
fn invalid_restore_is_refused_with_advice() {
    let _watchdog = Watchdog::minutes(5, "invalid_restore_is_refused_with_advice");
    let folder = tempfile::tempdir().unwrap();
    let [backup, data] = ["backup", "data"].map(|name| folder.path().join(name));
    let mut server = Server::start(&["--segments", "4", "--backup-dir", text(folder.path())]);
    let mut state = State::new();
    load(&mut server.wire(), &mut state, 0..1000, "v");
    let statement = format!("BACKUP TO '{}'", backup.display());
    server.wire().call(&[b"STATEMENT", statement.as_bytes()]);
    let refused = |backup: &Path, data: &Path, what: &str| {
        let ended = restore(backup, data);
        assert!(ended.code == Some(1) && ended.text.contains(what), "{:?}: {}", ended.code, ended.text);
    };
    refused(&folder.path().join("nothing"), &data, "there is no folder");
    refused(folder.path(), &data, "no MANIFEST");
    refused(server.data(), &data, "is a data directory, not a backup");
    refused(&backup, server.data(), "in use");
    server.stop();
    refused(&backup, server.data(), "already a data directory");
    refused(&backup, folder.path(), "not empty");
    assert!(!data.exists(), "a refused restore leaves nothing behind");
    assert_eq!(run(["restore"]).code, Some(2));

    // Flip a bit in the last segment, which is detected after the others have been copied.
    let segment = fs::read_dir(&backup).unwrap().map(|entry| entry.unwrap().path());
    let segment = segment.filter(|path| path.extension().is_some_and(|found| found == "seg")).max().unwrap();
    let whole = fs::read(&segment).unwrap();
    let mut damaged = whole.clone();
    damaged[whole.len() / 2] ^= 4;
    fs::write(&segment, &damaged).unwrap();
    let name = segment.file_name().unwrap().to_string_lossy().into_owned();
    let ended = restore(&backup, &data);
    assert_eq!(ended.code, Some(1));
    for what in [name.as_str(), "damaged at offset"] {
        assert!(ended.text.contains(what), "{what}: {}", ended.text);
    }
    assert!(!data.exists(), "a failed restore erases its partial copy");
    fs::write(&segment, &whole).unwrap();
    restore_well(&backup, &data, state.len());
    assert_holds(&Server::on(&data, &[]), &state);
}

#[test]
fn backup_of_corrupt_state_fails() {
    let _watchdog = Watchdog::minutes(5, "backup_of_corrupt_state_fails");
    let folder = tempfile::tempdir().unwrap();
    let server = Server::on(&folder.path().join("data"), &["--segments", "1", "--backup-dir", text(folder.path())]);
    let mut wire = server.wire();
    assert_eq!(wire.call(&[b"SET", b"key", &[b'v'; 5000]]), b"+OK\r\n");
    assert_eq!(wire.say("CHECKPOINT"), "+OK\\r\\n");
    let segments = fs::read_dir(server.data().join("segments")).unwrap();
    let segment = segments.map(|entry| entry.unwrap().path()).find(|path| path.extension() == Some("seg".as_ref()));
    let file = fs::File::options().write(true).open(segment.unwrap()).unwrap();
    // In the middle of the value, after the header page and the record header.
    file.write_all_at(b"w", 4096 + 2500).unwrap();
    let backup = folder.path().join("backup");
    let reply = wire.call(&[b"STATEMENT", format!("BACKUP TO '{}'", backup.display()).as_bytes()]);
    let reply = String::from_utf8_lossy(&reply);
    assert!(reply.starts_with("-ERR the backup failed: ") && reply.contains(" is damaged at offset "), "{reply}");
    assert!(!backup.exists(), "a failed backup removes its partial copy");
    // Existing files survive, even if the path would only lead to them after its parent directories are created.
    fs::create_dir(&backup).unwrap();
    fs::write(backup.join("older"), "kept").unwrap();
    let statement = format!("BACKUP TO '{}/none/../backup'", folder.path().display());
    let reply = wire.call(&[b"STATEMENT", statement.as_bytes()]).escape_ascii().to_string();
    assert!(reply.contains("must not contain") && backup.join("older").exists(), "{reply}");
}
