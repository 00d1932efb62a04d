//! Checkpoints copied by other programs, once and repeatedly, while the server takes writes.

use super::{SMALL, State, assert_holds, checkpoints, hold, load, text};
use skink_tests::server::{run, verify};
use skink_tests::{Server, Watchdog, Wire, tools};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// A client that writes in the background until it is dropped.
struct Writer {
    must_stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Writer {
    /// Starts about 50 short writes per second.
    fn light(server: &Server) -> Writer {
        Writer::start(server.wire(), 1, 20, Duration::from_millis(20))
    }

    /// Starts continuous pipelined overwrites of varying length, which cause compaction and automatic checkpoints.
    fn heavy(server: &Server) -> Writer {
        Writer::start(server.wire(), 32, 2000, Duration::ZERO)
    }

    fn start(mut wire: Wire, pipeline: usize, value_len: usize, pause: Duration) -> Writer {
        let must_stop = Arc::new(AtomicBool::new(false));
        let stops = Arc::clone(&must_stop);
        let write = move || {
            for round in (0_usize..).take_while(|_| !stops.load(Ordering::Relaxed)) {
                for number in round * pipeline..(round + 1) * pipeline {
                    let (key, value) = (format!("w{}", number % 1999), vec![b'v'; value_len + number % 5 * 8]);
                    wire.send(&skink_tests::wire::request(&[b"SET", key.as_bytes(), &value]));
                }
                (0..pipeline).for_each(|_| assert_eq!(wire.reply(), b"+OK\r\n"));
                std::thread::sleep(pause);
            }
        };
        Writer { must_stop, thread: Some(std::thread::spawn(write)) }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.must_stop.store(true, Ordering::Relaxed);
        let has_failed = self.thread.take().is_some_and(|thread| thread.join().is_err());
        assert!(!has_failed || std::thread::panicking(), "a write failed");
    }
}

fn checkpoint(server: &Server) -> PathBuf {
    assert_eq!(server.wire().say("CHECKPOINT"), "+OK\\r\\n");
    checkpoints(server.data()).into_iter().rfind(|folder| folder.extension().is_none()).unwrap()
}

fn rsync(options: &[&str], from: &Path, to: &Path) {
    tools::run("rsync", &[&["-a"], options, &[&format!("{}/", from.display()), text(to)]].concat(), "");
}

/// Checks that the copy is of this checkpoint, verifies, and restores. Returns the restored directory.
fn assert_usable(checkpoint: &Path, copy: &Path, options: &[&str]) -> PathBuf {
    let manifest = |folder: &Path| fs::read(folder.join("MANIFEST")).unwrap();
    assert!(manifest(checkpoint) == manifest(copy), "the copy of {} has an older manifest", checkpoint.display());
    let verified = verify(copy);
    assert!(verified.is_clean, "copy of {}: {}", checkpoint.display(), verified.text);
    let data = copy.with_extension("restored");
    let _ = fs::remove_dir_all(&data);
    let restored = run([&["restore", text(copy), "--data", text(&data), "--log-file-mb", "2"], options].concat());
    assert_eq!(restored.code, Some(0), "{}", restored.text);
    data
}

#[test]
#[ignore = "needs rsync"]
fn incremental_rsync_under_light_writes() {
    let _watchdog = Watchdog::minutes(10, "incremental_rsync_under_light_writes");
    let folder = tempfile::tempdir().unwrap();
    let copy = folder.path().join("copy");
    let mut server = Server::start(SMALL);
    for round in 0..5 {
        let writer = Writer::light(&server);
        for _ in 0..10 {
            let checkpoint = checkpoint(&server);
            // Changes a segment beyond the checkpoint just before it is copied, and again just after.
            server.wire().say(&format!("SET marker before-{round}"));
            rsync(&["--delete"], &checkpoint, &copy);
            server.wire().say(&format!("SET marker after-{round}"));
            assert_usable(&checkpoint, &copy, &[]);
        }
        drop(writer);
        match round {
            0 => assert_eq!(server.wire().say("FLUSHALL"), "+OK\\r\\n"),
            1 => server.stop(),
            _ => server.kill9(),
        }
        if !server.is_alive() {
            server.restart();
        }
    }
}

#[test]
#[ignore = "needs rsync"]
fn incremental_rsync_under_heavy_writes() {
    let _watchdog = Watchdog::minutes(10, "incremental_rsync_under_heavy_writes");
    let folder = tempfile::tempdir().unwrap();
    let copy = folder.path().join("copy");
    let server = Server::start(&[SMALL, &["--checkpoint-log-mb", "2"]].concat());
    let _writer = Writer::heavy(&server);
    for _ in 0..50 {
        let checkpoint = hold(&server, 600);
        rsync(&[], &checkpoint, &copy);
        assert_usable(&checkpoint, &copy, &[]);
        assert_eq!(server.wire().say("CHECKPOINT RELEASE"), "+OK\\r\\n");
    }
    let names = fs::read_dir(&copy).unwrap().map(|entry| entry.unwrap().path());
    let segments = names.filter(|path| path.extension() == Some("seg".as_ref())).count();
    assert!(segments > 16, "compaction left no stale files in the copy");
}

#[test]
#[ignore = "needs rsync and restic"]
fn cp_link_dest_and_restic_copies_are_usable() {
    let _watchdog = Watchdog::minutes(10, "cp_link_dest_and_restic_copies_are_usable");
    let folder = tempfile::tempdir().unwrap();
    let [copied, repository, password] = ["cp", "repository", "password"].map(|name| folder.path().join(name));
    fs::write(&password, "secret").unwrap();
    let restic = |arguments: &[&str]| {
        let common = ["--no-cache", "--repo", text(&repository), "--password-file", text(&password)];
        tools::run("restic", &[&common, arguments].concat(), "")
    };
    restic(&["init"]);
    let server = Server::start(SMALL);
    let _writer = Writer::light(&server);
    let linked = |round: usize| folder.path().join(format!("link-dest-{round}"));
    fs::create_dir(linked(0)).unwrap();
    for round in 1..=8 {
        let checkpoint = checkpoint(&server);
        server.wire().say(&format!("SET marker {round}"));
        rsync(&["--link-dest", text(&linked(round - 1))], &checkpoint, &linked(round));
        tools::run("cp", &["-aT", text(&checkpoint), text(&copied)], "");
        assert_usable(&checkpoint, &linked(round), &[]);
        assert_usable(&checkpoint, &copied, &[]);
        if round % 4 == 0 {
            let target = folder.path().join("restic");
            restic(&["backup", text(&checkpoint)]);
            restic(&["restore", "latest", "--target", text(&target)]);
            assert_usable(&checkpoint, &target.join(checkpoint.strip_prefix("/").unwrap()), &[]);
        }
    }
}

/// After a restore, or on a replica that lost its disk, file names are reused with different contents.
#[test]
#[ignore = "needs rsync"]
fn stale_index_image_in_copy_is_ignored() {
    let _watchdog = Watchdog::minutes(5, "stale_index_image_in_copy_is_ignored");
    let folder = tempfile::tempdir().unwrap();
    let copy = folder.path().join("copy");
    let server = Server::start(SMALL);
    let mut state = State::new();
    load(&mut server.wire(), &mut state, 0..100, "v");
    let checkpoint = checkpoint(&server);
    rsync(&[], &checkpoint, &copy);
    assert!(!copy.join("0000.0.idx").exists());
    fs::write(copy.join("0000.0.idx"), "the index of other records").unwrap();
    for options in [&[][..], &["--on-demand"]] {
        let restored = Server::on(&assert_usable(&checkpoint, &copy, options), &[]);
        assert_holds(&restored, &state);
        assert!(!restored.log().contains("image"), "{}", restored.log());
    }
}
