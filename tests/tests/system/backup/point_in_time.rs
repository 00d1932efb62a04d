//! Point-in-time restore of a single server, from its data directory and from backups.

use super::{SMALL, State, assert_holds, load, rotate, text};
use skink_tests::server::{Ended, run, verify};
use skink_tests::wire::pipeline;
use skink_tests::{Server, Watchdog};
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

fn start(folder: &Path) -> Server {
    Server::start(&[SMALL, &["--retention", "1h", "--backup-dir", text(folder)]].concat())
}

fn restore(source: &Path, data: &Path, flag: &str, point: impl ToString) -> Ended {
    run(["restore", text(source), "--data", text(data), flag, &point.to_string()])
}

/// Restores, and checks that the result holds exactly `state`. Returns what the restore printed.
fn assert_restores(source: &Path, flag: &str, point: impl ToString, state: &State) -> String {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let restored = restore(source, &data, flag, point);
    assert_eq!(restored.code, Some(0), "{}", restored.text);
    let server = Server::on(&data, &[]);
    assert_holds(&server, state);
    server.wire().say("SET new yes");
    assert!(revision(&server, "new") > 4_000_000_000 << 16, "revisions are not reused");
    restored.text
}

fn assert_refused(source: &Path, flag: &str, point: impl ToString, says: &str) {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let ended = restore(source, &data, flag, point);
    assert!(ended.code == Some(1) && ended.text.contains(says), "{}", ended.text);
    assert!(!data.exists(), "a failed restore leaves nothing behind");
}

fn revision(server: &Server, key: &str) -> u64 {
    let table = run(["shell", "--connect", server.address(), "-c", &format!("READ '{key}'")]).text;
    table.split_whitespace().find_map(|cell| cell.parse().ok()).expect(&table)
}

fn backup(server: &Server, folder: &Path, name: &str) -> PathBuf {
    let reply = server.wire().call(&[b"STATEMENT", format!("BACKUP TO '{name}'").as_bytes()]);
    assert!(reply.starts_with(b"*"), "{}", String::from_utf8_lossy(&reply));
    folder.join(name)
}

/// Runs FLUSHALL in the middle of a batch, and returns its revision.
fn flush_by_mistake(server: &Server, state: &mut State) -> u64 {
    let mut wire = server.wire();
    wire.send(&pipeline(&["SET batched yes", "FLUSHALL", "SET later yes"]));
    (0..3).for_each(|_| assert_eq!(wire.reply(), b"+OK\r\n"));
    state.insert("batched".into(), "yes".into());
    let later = revision(server, "later");
    assert_eq!(later & 0xffff, 2, "the three commands share a batch");
    later - 1
}

/// Returns a time that is later than all earlier writes, and earlier than all later ones.
fn now() -> String {
    std::thread::sleep(Duration::from_millis(5));
    let now = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    std::thread::sleep(Duration::from_millis(5));
    now
}

fn spans(backup: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(backup.join("archive")).unwrap().map(|entry| entry.unwrap().path());
    let mut spans: Vec<PathBuf> = paths.filter(|path| path.is_file()).collect();
    spans.sort();
    spans
}

#[test]
fn flushall_is_undone_from_a_data_directory_and_from_backups() {
    let _watchdog = Watchdog::minutes(5, "flushall_is_undone_from_a_data_directory_and_from_backups");
    let folder = tempfile::tempdir().unwrap();
    let (mut server, mut state) = (start(folder.path()), State::new());
    load(&mut server.wire(), &mut state, 0..60, "first");
    let (early, early_state) = (now(), state.clone());
    load(&mut server.wire(), &mut state, 30..90, "second");
    server.kill9();
    server.restart();
    backup(&server, folder.path(), "before");
    load(&mut server.wire(), &mut state, 50..120, "third");
    let flush = flush_by_mistake(&server, &mut state);

    // The mistake is only in the WAL so far.
    server.wait_for_info("restorable_last_revision", |last| last > flush);
    assert!(run(["status", "--connect", server.address()]).text.contains("restorable: "));
    assert_refused(server.data(), "--before", flush, "in use by another skink process");
    server.kill9();
    let report = assert_restores(server.data(), "--before", flush, &state);
    assert!(report.contains(&format!("FLUSHALL, revision {flush}")) && !report.contains("warning"), "{report}");

    // Now the WAL and the checkpoints from that time are gone.
    server.restart();
    rotate(&server);
    let after = backup(&server, folder.path(), "after");
    server.stop();
    server.assert_verifies();
    for source in [server.data(), &after, folder.path()] {
        assert_restores(source, "--before", flush, &state);
    }
    assert_restores(&after, "--until", &early, &early_state);
    let report = assert_restores(&after, "--until", flush, &State::new());
    assert!(report.contains(&format!("restore with --before {flush}")), "{report}");
    assert!(verify(&after).text.contains("restorable"));
    assert_refused(&after, "--until", "2020-01-01T00:00:00Z", "before the retained history");
    assert_refused(&after, "--until", flush << 8, "after the end of the history");
    assert_refused(&folder.path().join("before"), "--before", flush, "after the end of the history");
}

#[test]
fn flushall_is_undone_from_remote_backups() {
    let _watchdog = Watchdog::minutes(5, "flushall_is_undone_from_remote_backups");
    let folder = tempfile::tempdir().unwrap();
    let (server, mut state, to) = (start(folder.path()), State::new(), folder.path().join("remote"));
    let back_up = || {
        let ended = run(["backup", "--from", server.address(), "--to", text(&to), "--keep", "1"]);
        assert!(ended.code == Some(0) && !ended.text.contains("warning"), "{}", ended.text);
    };
    load(&mut server.wire(), &mut state, 0..60, "first");
    let (early, early_state) = (now(), state.clone());
    back_up();
    load(&mut server.wire(), &mut state, 30..90, "second");
    let flush = flush_by_mistake(&server, &mut state);
    let history = run(["shell", "--connect", server.address(), "-c", "SHOW HISTORY"]).text;
    assert!(history.contains(&flush.to_string()), "{history}");
    back_up();
    assert_eq!(fs::read_dir(&to).unwrap().count(), 2, "the marker and one backup");
    assert_restores(&to, "--before", flush, &state);
    assert_restores(&to, "--until", early, &early_state);
    let verified = verify(&to);
    assert!(verified.is_clean && verified.text.contains("archived batches"), "{}", verified.text);
}

#[test]
fn last_checkpoint_interval_is_restorable_without_retention() {
    let (mut server, mut state) = (Server::start(SMALL), State::new());
    load(&mut server.wire(), &mut state, 0..20, "first");
    server.wire().say("CHECKPOINT");
    let flush = flush_by_mistake(&server, &mut state);
    assert_eq!(server.info("restorable_ranges"), 0);
    server.stop();
    assert!(!server.data().join("archive").exists());
    assert_restores(server.data(), "--before", flush, &state);
}

#[test]
fn damaged_history_is_an_error_with_its_position() {
    let folder = tempfile::tempdir().unwrap();
    let (server, mut state) = (start(folder.path()), State::new());
    load(&mut server.wire(), &mut state, 0..20, "first");
    server.wire().say("CHECKPOINT");
    load(&mut server.wire(), &mut state, 10..30, "second");
    let flush = flush_by_mistake(&server, &mut state);
    let backup = backup(&server, folder.path(), "backup");
    let span = spans(&backup).pop().unwrap();
    let file = fs::OpenOptions::new().write(true).open(&span).unwrap();
    let assert_damaged_at = |offset: u64| {
        let says = format!("{} is damaged at offset {offset}", span.display());
        assert_refused(&backup, "--before", flush, &says);
        let verified = verify(&backup);
        assert!(!verified.is_clean && verified.text.contains(&says), "{}", verified.text);
    };
    file.write_all_at(b"damage", 280).unwrap();
    assert_damaged_at(256);
    file.set_len(300).unwrap();
    assert_damaged_at(300);
    fs::remove_file(&span).unwrap();
    assert_refused(&backup, "--before", flush, "in a gap of the history");
}
