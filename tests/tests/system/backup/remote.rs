//! `skink backup` and the `BACKUP` command.

use super::{SMALL, State, assert_holds, load, restore, restore_well, text};
use skink_tests::cluster::wait_until;
use skink_tests::server::{Ended, run, verify};
use skink_tests::{Server, Watchdog, binary};
use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// What a tap does to the server's bytes from an offset on.
#[derive(Clone, Copy, PartialEq)]
enum Trouble {
    None,
    Stall(u64),
    Close(u64),
    Flip(u64),
}

/// A forwarder that counts the bytes in both directions.
struct Tap {
    address: String,
    target: Arc<Mutex<String>>,
    bytes: Arc<AtomicU64>,
}

impl Tap {
    fn new(server: &Server, trouble: Trouble) -> Tap {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let tap = Tap { address, target: Arc::new(Mutex::new(server.address().into())), bytes: Arc::default() };
        let (target, bytes) = (Arc::clone(&tap.target), Arc::clone(&tap.bytes));
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(&*target.lock().unwrap()) else { continue };
                for (from, to, trouble) in [(&client, &server, Trouble::None), (&server, &client, trouble)] {
                    let (from, to, bytes) = (from.try_clone().unwrap(), to.try_clone().unwrap(), Arc::clone(&bytes));
                    std::thread::spawn(move || forward(from, to, trouble, &bytes));
                }
            }
        });
        tap
    }

    fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, trouble: Trouble, bytes: &AtomicU64) {
    to.set_nodelay(true).unwrap();
    let (mut buffer, mut at) = ([0; 8192], 0);
    while let Ok(len @ 1..) = from.read(&mut buffer) {
        let range = at..at + len as u64;
        at = range.end;
        bytes.fetch_add(len as u64, Ordering::Relaxed);
        match trouble {
            Trouble::Stall(offset) if range.contains(&offset) => return,
            Trouble::Close(offset) if range.contains(&offset) => break,
            Trouble::Flip(offset) if range.contains(&offset) => buffer[(offset - range.start) as usize] ^= 1,
            _ => {}
        }
        if to.write_all(&buffer[..len]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}

/// A running `skink backup`, which is killed when dropped.
pub(super) struct Running(Child);

impl Running {
    pub(super) fn start(from: &str, to: &Path, more: &[&str]) -> Running {
        let mut command = Command::new(binary::skink());
        command.args(["backup", "--from", from, "--to", text(to)]).args(more);
        let errors = fs::File::create(to.with_extension("err")).unwrap();
        Running(command.stdout(Stdio::null()).stderr(errors).spawn().unwrap())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn try_backup(from: &str, to: &Path, more: &[&str]) -> Ended {
    run([&["backup", "--from", from, "--to", text(to)], more].concat())
}

pub(super) fn backup(from: &str, to: &Path, more: &[&str]) -> String {
    let ended = try_backup(from, to, more);
    assert_eq!(ended.code, Some(0), "{}", ended.text);
    ended.text
}

pub(super) fn refused(from: &str, to: &Path, more: &[&str], expected: &str) {
    let ended = try_backup(from, to, more);
    assert!(ended.code == Some(1) && ended.text.contains(expected), "{ended:?}");
}

/// Returns the paths in a folder whose names end with `suffix`, in order.
pub(super) fn ending(folder: &Path, suffix: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path());
    let mut paths: Vec<PathBuf> = paths.filter(|path| text(path).ends_with(suffix)).collect();
    paths.sort();
    paths
}

pub(super) fn backups(folder: &Path) -> Vec<PathBuf> {
    ending(folder, "Z")
}

/// Sets keys to values of 1,000 bytes.
fn fill(server: &Server, state: &mut State, keys: impl Iterator<Item = u32>, fill: &str) {
    let pairs: Vec<(String, String)> = keys.map(|key| (format!("key:{key}"), fill.repeat(1000))).collect();
    pairs.chunks(500).for_each(|pairs| redis::cmd("MSET").arg(pairs).exec(&mut server.connect()).unwrap());
    state.extend(pairs);
}

/// Restores `source` into a new folder, and checks that it holds `state`.
fn assert_restores(source: &Path, state: &State) {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    restore_well(source, &data, state.len());
    assert_holds(&Server::on(&data, &[]), state);
}

#[test]
fn increment_moves_little_and_keeps_earlier_backups() {
    let _watchdog = Watchdog::minutes(5, "increment_moves_little_and_keeps_earlier_backups");
    let (folder, mut server, mut state) = (tempfile::tempdir().unwrap(), Server::start(SMALL), State::new());
    let to = folder.path().join("new/backups");
    backup(server.address(), &to, &[]);
    fill(&server, &mut state, 0..5000, "a");
    let (full, first) = (Tap::new(&server, Trouble::None), state.clone());
    assert!(backup(&full.address, &to, &[]).contains("backed up 5,000 keys"));
    server.kill9();
    server.restart();
    fill(&server, &mut state, (0..5000).step_by(100), "b");
    let increment = Tap::new(&server, Trouble::None);
    assert!(!backup(&increment.address, &to, &[]).contains("warning"));
    assert!(full.bytes() > 5_000_000 && increment.bytes() < full.bytes() / 40, "{}", increment.bytes());
    wait_until("the log line", || server.log().contains("remote backup finished"), || server.log());

    let verified = verify(&to);
    assert!(verified.is_clean && verified.text.contains(text(&backups(&to)[2])), "{}", verified.text);
    assert_restores(&to, &state);
    assert_restores(&backups(&to)[1], &first);
    assert_restores(&backups(&to)[0], &State::new());
}

#[test]
fn interrupted_run_keeps_previous_backup_and_resumes() {
    let _watchdog = Watchdog::minutes(5, "interrupted_run_keeps_previous_backup_and_resumes");
    let (folder, server, mut state) = (tempfile::tempdir().unwrap(), Server::start(SMALL), State::new());
    let to = folder.path().join("backups");
    fill(&server, &mut state, 0..200, "a");
    refused(&Tap::new(&server, Trouble::Close(50_000)).address, &to, &[], "the next run resumes");
    assert!(verify(&to).text.contains("no complete backup"));
    backup(server.address(), &to, &[]);
    let first = state.clone();
    fill(&server, &mut state, 200..3200, "b");

    refused(&Tap::new(&server, Trouble::Flip(100_000)).address, &to, &[], "is damaged at offset");
    refused(&Tap::new(&server, Trouble::Close(1_000_000)).address, &to, &["--keep", "1"], "the next run resumes");
    let stalled = Tap::new(&server, Trouble::Stall(1_000_000));
    let running = Running::start(&stalled.address, &to, &["--keep", "1"]);
    wait_until("the stall", || stalled.bytes() > 1_000_000, || stalled.bytes().to_string());
    refused(server.address(), &to, &[], "another skink backup is writing");
    drop(running);
    assert_restores(&to, &first);
    wait_until("the log line", || server.log().contains("remote backup failed"), || server.log());

    let rest = Tap::new(&server, Trouble::None);
    let list = format!("{},{}", Tap::new(&server, Trouble::Close(500)).address, rest.address);
    assert!(backup(&list, &to, &[]).contains("trying the next server"));
    assert!(rest.bytes() < 2_000_000, "{}", rest.bytes());
    assert_restores(&to, &state);
    assert!(verify(&backups(&to)[0]).is_clean);
}

#[test]
fn damage_is_reported_and_next_backup_is_whole() {
    let _watchdog = Watchdog::minutes(5, "damage_is_reported_and_next_backup_is_whole");
    let (folder, mut state) = (tempfile::tempdir().unwrap(), State::new());
    let server = Server::start(&["--segments", "2", "--log-file-mb", "2", "--max-value-mb", "1"]);
    let (to, data) = (folder.path().join("backups"), folder.path().join("data"));
    fill(&server, &mut state, 0..700, "a");
    backup(server.address(), &to, &[]);
    let open = |path: &Path| fs::OpenOptions::new().write(true).open(path).unwrap();
    let (flip, cut, remove) = (
        |path: &Path| open(path).write_all_at(b"\xff\xfe", 5000).unwrap(),
        |path: &Path| open(path).set_len(30).unwrap(),
        |path: &Path| fs::remove_file(path).unwrap(),
    );
    type Corruption<'a> = &'a dyn Fn(&Path);
    let damages: [(&str, Corruption<'_>); 5] =
        [(".seg", &flip), (".seg", &cut), (".seg", &remove), (".idx", &flip), ("MANIFEST", &cut)];
    for (suffix, damage) in damages {
        let path = ending(backups(&to).last().unwrap(), suffix).remove(0);
        damage(&path);
        let (verified, expected) = (verify(&to), format!("{} is damaged at offset", path.display()));
        assert!(!verified.is_clean && verified.text.contains(&expected), "{}", verified.text);
        if suffix != ".idx" {
            let restored = restore(&to, &data);
            assert!(restored.code == Some(1) && restored.text.contains(&expected) && !data.exists(), "{restored:?}");
        }
        let repaired = backup(server.address(), &to, &[]);
        assert!(repaired.contains("warning: ") && repaired.contains(text(&path)), "{repaired}");
        assert!(verify(&to).is_clean);
    }
    assert_restores(&to, &state);
}

#[test]
fn foreign_folders_and_files_are_left_alone() {
    let _watchdog = Watchdog::minutes(5, "foreign_folders_and_files_are_left_alone");
    let (folder, server, other) = (tempfile::tempdir().unwrap(), Server::start(SMALL), Server::start(SMALL));
    let to = folder.path().join("backups");
    (0..3).for_each(|_| _ = backup(server.address(), &to, &[]));
    let before = ending(&to, "");
    refused(other.address(), &to, &["--keep", "1"], "holds backups of cluster");
    refused(other.address(), &to, &["--every", "1s"], "holds backups of cluster");
    refused(server.address(), folder.path(), &[], "was not created by skink backup");
    refused(server.address(), &before[0], &[], "was not created by skink backup");
    refused(server.address(), &server.data().join("backups"), &[], "inside a data directory");
    assert!(ending(&to, "") == before && ending(folder.path(), "").len() == 1);
    for flags in [["--keep", "0"], ["--every", "0s"], ["--every", "5"]] {
        assert_eq!(try_backup(server.address(), &to, &flags).code, Some(2));
    }

    let mine = [to.join("notes"), before[0].join("notes")];
    mine.iter().for_each(|path| fs::write(path, "mine").unwrap());
    let reader = fs::File::open(before[1].join("MANIFEST")).unwrap();
    reader.lock_shared().unwrap();
    let report = backup(server.address(), &to, &["--keep", "1"]);
    assert!(report.contains("which skink did not put there") && report.contains("being verified"), "{report}");
    assert!(mine.iter().all(|path| path.exists()) && verify(&before[0]).is_clean && verify(&before[1]).is_clean);
    assert!(!before[2].exists() && backups(&to).len() == 3);
}

#[test]
fn schedule_survives_outage_and_spares_on_demand_restore() {
    let _watchdog = Watchdog::minutes(5, "schedule_survives_outage_and_spares_on_demand_restore");
    let (folder, mut server, mut state) = (tempfile::tempdir().unwrap(), Server::start(SMALL), State::new());
    let (to, data) = (folder.path().join("backups"), folder.path().join("data"));
    load(&mut server.wire(), &mut state, 0..200, "first");
    backup(server.address(), &to, &[]);
    assert_eq!(run(["restore", text(&to), "--data", text(&data), "--on-demand"]).code, Some(0));
    let (first, in_use) = (state.clone(), backups(&to).remove(0));
    load(&mut server.wire(), &mut state, 100..300, "second");

    let tap = Tap::new(&server, Trouble::None);
    server.kill9();
    let running = Running::start(&tap.address, &to, &["--every", "100ms", "--keep", "2"]);
    let errors = || fs::read_to_string(to.with_extension("err")).unwrap();
    wait_until("retries", || errors().matches("trying again").count() > 1, errors);
    server.restart();
    *tap.target.lock().unwrap() = server.address().into();
    wait_until("pruning", || errors().matches("on-demand restore still reads it").count() > 2, errors);
    assert!(backups(&to).len() <= 4 && !backups(&to).iter().any(|path| text(path).contains("/000002-")));

    assert_holds(&Server::on(&data, &[]), &first);
    let restored = Server::on(&data, &[]);
    restored.wait_for_info("segments_in_backup", |count| count == 0);
    wait_until("the backup's removal", || !in_use.exists(), errors);
    drop(running);
    assert_holds(&restored, &first);
    assert_restores(&to, &state);
}

#[test]
fn pins_are_bounded_and_outlive_checkpoints() {
    let _watchdog = Watchdog::minutes(5, "pins_are_bounded_and_outlive_checkpoints");
    let server = Server::start(&["--segments", "1", "--log-file-mb", "2", "--max-value-mb", "1"]);
    fill(&server, &mut State::new(), 0..1500, "a");
    let mut wires: Vec<_> = (0..4).map(|_| server.wire()).collect();
    wires.iter_mut().for_each(|wire| assert!(wire.say("BACKUP BEGIN").contains("SKINKMAN")));
    assert!(server.wire().say("BACKUP BEGIN").starts_with("-TRYAGAIN "));
    assert!(wires[0].say("BACKUP BEGIN").contains("has a backup in progress"));
    let read = |wire: &mut skink_tests::Wire| wire.call(&[b"BACKUP", b"READ", b"0", b"0", b"9223372036854775807"]);
    let before = read(&mut wires[0]);
    assert!(before.starts_with(b"$1048576\r\nSKINKSEG"));
    for line in ["FLUSHALL", "CHECKPOINT", "SET k v", "COMPACT", "SET k w", "CHECKPOINT"] {
        assert!(!server.wire().say(line).starts_with('-'), "{line}");
    }
    assert!(read(&mut wires[0]) == before);

    assert!(wires[0].say("BACKUP READ ../FORMAT 0 1").starts_with("-ERR value is not an integer"));
    assert_eq!(wires[0].say("BACKUP END"), "+OK\\r\\n");
    assert!(wires[1].say("BACKUP HASH 0 9223372036854775807 9223372036854775807").contains("has no byte"));
    assert!(wires[1].say("BACKUP READ 0 0 1").contains("no backup in progress"));
    assert_eq!(wires[2].say("RESET"), "+RESET\\r\\n");
    drop(wires.pop());
    let all_begin = || {
        let mut wires: Vec<_> = (0..4).map(|_| server.wire()).collect();
        wires.iter_mut().all(|wire| wire.say("BACKUP BEGIN").contains("SKINKMAN"))
    };
    wait_until("all pins to end", all_begin, String::new);
}

#[test]
fn backup_user_needs_only_its_command_and_is_recorded() {
    let _watchdog = Watchdog::minutes(5, "backup_user_needs_only_its_command_and_is_recorded");
    let folder = tempfile::tempdir().unwrap();
    let (to, users) = (folder.path().join("backups"), folder.path().join("users"));
    let rules = "user admin on >a ~* +@all\nuser backup on >b %R~* +backup\nuser app on >c ~app:* +@all\n";
    fs::write(&users, rules).unwrap();
    let server = Server::start(&[SMALL, &["--acl-file", text(&users)]].concat());
    let url = |login: &str| format!("redis://{login}@{}", server.address());
    // Waiting cannot fix these, so even a periodic backup exits.
    refused(server.address(), &to, &["--every", "1s"], "needs a password");
    refused(&url("backup:wrong"), &to, &["--every", "1s"], "WRONGPASS");
    refused(&url("app:c"), &to, &["--every", "1s"], "NOPERM");
    let mut admin = server.wire();
    assert_eq!([admin.say("AUTH admin a"), admin.say("SET k v")], ["+OK\\r\\n"; 2]);
    backup(&url("backup:b"), &to, &[]);
    let history = admin.call(&[b"STATEMENT", b"SHOW HISTORY"]).escape_ascii().to_string();
    assert!(history.contains("BACKUP BEGIN") && !history.contains("BACKUP READ"), "{history}");
    assert!(history.contains("bytes to 127.0.0.1"), "{history}");
}
