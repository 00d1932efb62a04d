//! Point-in-time restore of a single server, from its data directory and from backups.

use super::{SMALL, State, assert_holds, copy_folder, hold, load, rotate, text};
use skink_tests::server::{Ended, run, verify};
use skink_tests::wire::pipeline;
use skink_tests::{Server, Watchdog};
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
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

/// Runs FLUSHALL in a batch with other writes, and returns its revision.
fn flush_by_mistake(server: &Server, state: &mut State) -> u64 {
    let mut wire = server.wire();
    wire.send(&pipeline(&["SET batched yes", "FLUSHALL", "SET later yes"]));
    (0..3).for_each(|_| assert_eq!(wire.reply(), b"+OK\r\n"));
    state.insert("batched".into(), "yes".into());
    let later = revision(server, "later");
    // A restore point comes between the first two. The history does not depend on it.
    let has_points = !wire.say("RESTOREPOINT ROOM").starts_with('-');
    assert_eq!(later & 0xffff, if has_points { 1 } else { 2 }, "the commands share a batch");
    wire.exchange("RESTOREPOINT ERASE", "+OK");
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
    assert_eq!(fs::read_dir(&to).unwrap().count(), 3, "the marker, the origins and one backup");
    assert_restores(&to, "--before", flush, &state);
    assert_restores(&to, "--until", early, &early_state);
    let verified = verify(&to);
    assert!(verified.is_clean && verified.text.contains("archived batches"), "{}", verified.text);
}

#[test]
fn last_checkpoint_interval_is_restorable_without_retention() {
    let (mut server, mut state) = (Server::start(&[SMALL, &["--restore-points", "off"]].concat()), State::new());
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

fn corrupt(file: &Path, offset: u64) {
    fs::OpenOptions::new().write(true).open(file).unwrap().write_all_at(b"damage", offset).unwrap();
}

/// Writes a span per round. Returns the last revision, a later time and the state of each round.
fn rounds(server: &Server, state: &mut State, names: &[&str]) -> Vec<(u64, String, State)> {
    let round = |name: &&str| {
        load(&mut server.wire(), state, 0..5, name);
        server.wire().say(&format!("SET round {name}"));
        state.insert("round".into(), (*name).into());
        let point = (revision(server, "round"), now(), state.clone());
        server.wire().say("CHECKPOINT");
        point
    };
    names.iter().map(round).collect()
}

fn show(server: &Server, topic: &str) -> String {
    run(["shell", "--connect", server.address(), "-c", &format!("SHOW {topic}")]).text
}

fn segment_files(folder: &Path) -> impl Iterator<Item = PathBuf> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|it| it == "seg"))
}

#[test]
fn restore_gets_past_damage_that_it_does_not_need() {
    let folder = tempfile::tempdir().unwrap();
    let (server, mut state) = (start(folder.path()), State::new());
    let points = rounds(&server, &mut state, &["a", "b", "c"]);
    let (first, second) = (backup(&server, folder.path(), "first"), backup(&server, folder.path(), "second"));
    corrupt(&spans(&first)[1], 280);
    let (revision, time, early) = &points[0];
    for point in [&revision.to_string(), time] {
        assert!(assert_restores(&first, "--until", point, early).contains("did not need it"));
    }
    assert_refused(&first, "--until", points[1].0, "for the last state before the corruption");
    assert_eq!(verify(&first).text.matches("restorable").count(), 2, "{}", verify(&first).text);
    assert_restores(folder.path(), "--until", points[1].0, &points[1].2);

    // The replay starts at an older base instead.
    segment_files(&second).for_each(|file| corrupt(&file, fs::metadata(&file).unwrap().len() / 2));
    assert!(assert_restores(&second, "--until", last_revision(&second), &state).contains("damaged"));
}

fn last_revision(backup: &Path) -> u64 {
    let name = spans(backup).pop().unwrap().file_stem().unwrap().to_str().unwrap().to_owned();
    name[17..].parse::<u64>().unwrap() << 16 | 0xffff
}

#[test]
fn archive_heals_after_a_backup_finds_a_corrupt_span() {
    for is_remote in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let (mut server, mut state) = (start(folder.path()), State::new());
        let back_up = |server: &Server, name: &str| match is_remote {
            true => run(["backup", "--from", server.address(), "--to", text(&folder.path().join(name))]),
            false => run(["shell", "--connect", server.address(), "-c", &format!("BACKUP TO '{name}'")]),
        };
        let early = rounds(&server, &mut state, &["a", "b", "c"]).remove(0);
        corrupt(&spans(server.data())[1], 280);
        let ended = back_up(&server, "first");
        assert!(ended.code == Some(0) && ended.text.contains("has a gap"), "{}", ended.text);
        assert_eq!(server.info("restorable_ranges"), 2);

        let late = rounds(&server, &mut state, &["d", "e"]).remove(0);
        assert!(show(&server, "HISTORY").contains("has a gap"));
        let ranges = show(&server, "RESTORABLE");
        server.kill9();
        server.restart();
        assert_eq!(show(&server, "RESTORABLE").lines().count(), ranges.lines().count());
        let ended = back_up(&server, "second");
        assert!(ended.code == Some(0) && !ended.text.contains("warning"), "{}", ended.text);
        for (revision, _, state) in [early, late] {
            assert_restores(&folder.path().join("second"), "--until", revision, &state);
        }
    }
}

#[test]
fn backups_survive_a_corrupt_base_and_a_missing_span() {
    for is_remote in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let (server, mut state, to) = (start(folder.path()), State::new(), folder.path().join("remote"));
        let back_up = |name: &str| match is_remote {
            true => {
                let ended = run(["backup", "--from", server.address(), "--to", text(&to)]);
                assert_eq!(ended.code, Some(0), "{}", ended.text);
                to.clone()
            }
            false => backup(&server, folder.path(), name),
        };
        rounds(&server, &mut state, &["a"]);
        corrupt(&server.data().join("archive/0000000000000000/MANIFEST"), 20);
        back_up("first");
        let (revision, _, state) = rounds(&server, &mut state, &["b", "c"]).remove(0);
        let second = back_up("second");
        assert_restores(&second, "--until", revision, &state);

        // After a compaction, only the base has these files.
        server.wire().call(&[b"STATEMENT", b"COMPACT"]);
        let bases = fs::read_dir(server.data().join("archive")).unwrap().map(|entry| entry.unwrap().path());
        let base = bases.filter(|path| path.is_dir() && path.extension().is_none()).min().unwrap();
        let own = segment_files(&base).find(|file| fs::metadata(file).unwrap().nlink() == 1).unwrap();
        corrupt(&own, 4096);
        back_up("third");
        rounds(&server, &mut State::new(), &["d"]);
        fs::remove_file(spans(server.data()).pop().unwrap()).unwrap();
        assert!(verify(&back_up("fourth")).is_clean);
        rounds(&server, &mut State::new(), &["e"]);
        assert_eq!(show(&server, "HISTORY").matches("has a gap").count(), 3);
    }
}

#[test]
fn damaged_backup_does_not_count_as_kept() {
    let folder = tempfile::tempdir().unwrap();
    let (server, mut state, to) = (start(folder.path()), State::new(), folder.path().join("remote"));
    let back_up = || run(["backup", "--from", server.address(), "--to", text(&to), "--keep", "2"]).text;
    for name in ["a", "b"] {
        rounds(&server, &mut state, &[name]);
        back_up();
    }
    let backups = fs::read_dir(&to).unwrap().map(|entry| entry.unwrap().path());
    corrupt(&spans(&backups.filter(|path| path.is_dir()).max().unwrap()).pop().unwrap(), 280);
    let report = back_up();
    assert!(report.contains("damaged") && !report.contains("removed"), "{report}");
}

#[test]
fn ranges_and_errors_name_only_real_points() {
    let folder = tempfile::tempdir().unwrap();
    let (server, mut state) = (start(folder.path()), State::new());
    server.wait_for_info("archive_bases", |bases| bases == 1);
    let status = run(["status", "--connect", server.address()]).text;
    assert!(status.contains("serving") && !status.contains("1970"), "{status}");
    rounds(&server, &mut state, &["a"]);
    let backup = backup(&server, folder.path(), "backup");
    assert_refused(&backup, "--before", 1, "that point is before");
    let advice = format!("--until {} for the latest state", last_revision(&backup));
    assert_refused(&backup, "--before", "2999-01-01T00:00:00Z", &advice);
}

#[test]
fn backup_that_fills_a_gap_is_kept() {
    let folder = tempfile::tempdir().unwrap();
    let (server, mut state, to) = (start(folder.path()), State::new(), folder.path().join("remote"));
    let back_up = || run(["backup", "--from", server.address(), "--to", text(&to), "--keep", "1"]).text;
    let (revision, _, early) = rounds(&server, &mut state, &["a", "b"]).remove(1);
    back_up();
    corrupt(&spans(server.data())[1], 280);
    backup(&server, folder.path(), "local");
    assert!(back_up().contains("fills a gap"));
    assert!(back_up().contains("removed"));
    assert_restores(&to, "--until", revision, &early);
}

/// Returns all files and folders below `folder`.
fn tree(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| tree(&path).into_iter().chain([path])).collect()
}

#[test]
fn verify_names_any_missing_file_of_a_backup() {
    let _watchdog = Watchdog::minutes(5, "verify_names_any_missing_file_of_a_backup");
    let folder = tempfile::tempdir().unwrap();
    let [data, remote, copy, aside] = ["data", "remote", "copy", "aside"].map(|name| folder.path().join(name));
    // Retention starts on existing data, so that the base has files. They are large enough for index images.
    let mut server = Server::on(&data, &["--segments", "1", "--log-file-mb", "2", "--max-value-mb", "1"]);
    for key in 0..8 {
        assert_eq!(server.wire().call(&[b"SET", &[key], &vec![key; 500_000]]), b"+OK\r\n");
    }
    server.stop();
    let server = Server::on(&data, &["--retention", "1h", "--backup-dir", text(folder.path())]);
    rounds(&server, &mut State::new(), &["a", "b", "c"]);
    let local = backup(&server, folder.path(), "local");
    assert_eq!(run(["backup", "--from", server.address(), "--to", text(&remote)]).code, Some(0));
    copy_folder(&hold(&server, 600), &copy);

    for (backup, least) in [(&local, [2, 1, 3]), (&remote, [2, 2, 3]), (&copy, [1, 1, 0])] {
        let paths = tree(backup);
        for (suffix, least) in [".seg", ".idx", ".wal"].into_iter().zip(least) {
            assert!(paths.iter().filter(|path| text(path).ends_with(suffix)).count() >= least, "{suffix}: {paths:?}");
        }
        // Removing a whole backup from a repository is allowed, and no backup needs the list of origins.
        for path in paths.iter().filter(|path| path.ends_with("SKINK-BACKUPS") || path.parent() != Some(&remote)) {
            fs::rename(path, &aside).unwrap();
            let ended = run(["verify", text(backup)]);
            let name = path.file_name().unwrap().to_str().unwrap();
            assert!(ended.code == Some(1) && ended.text.contains(name), "{path:?}: {}", ended.text);
            fs::rename(&aside, path).unwrap();
        }
        assert!(verify(backup).is_clean);
    }
}

#[test]
fn backups_hold_all_databases_and_flushdb_is_undone() {
    let _watchdog = Watchdog::minutes(5, "backups_hold_all_databases_and_flushdb_is_undone");
    let folder = tempfile::tempdir().unwrap();
    let (server, remote) = (start(folder.path()), folder.path().join("remote"));
    let mut wire = server.wire();
    for line in [
        "SET k a",
        "SELECT 3",
        "SET k b",
        "CHECKPOINT",
        "COPY k k DB 15",
        "APPEND k c",
        "MULTI",
        "FLUSHDB",
        "SELECT 0",
        "SET mark x",
        "EXEC",
    ] {
        assert!(!wire.say(line).starts_with('-'), "{line}");
    }
    let flush = revision(&server, "mark");
    let values = |data: &Path| run(["shell", "--data", text(data), "-c", "GET k\n.use 3\nGET k\n.use 15\nGET k"]).text;
    assert_eq!(run(["backup", "--from", server.address(), "--to", text(&remote)]).code, Some(0));
    for source in [remote, backup(&server, folder.path(), "local")] {
        let [latest, earlier] = ["latest", "earlier"].map(|name| source.with_extension(name));
        assert_eq!(super::restore(&source, &latest).code, Some(0));
        let report = restore(&source, &earlier, "--before", flush).text;
        assert!(report.contains(&format!("FLUSHDB on database 3, revision {flush}")), "{report}");
        let (latest, earlier) = (values(&latest), values(&earlier));
        assert!(latest.starts_with("a\n\nb\n") && earlier.starts_with("a\nbc\nb\n"), "{latest:?} {earlier:?}");
    }
}
