//! Bit flips in each kind of file of a stopped server. `skink verify` must name the file and offset, and the server
//! must refuse to start or reply with correct values or errors.

use super::{OPTIONS, State, copy, files, load, newest_checkpoint, read_all};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use skink_tests::server::{Verified, verify};
use skink_tests::wire::pipeline;
use skink_tests::{Server, Watchdog, Wire, seed};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use tempfile::TempDir;

/// Number of bit flips per kind of file.
const FLIPS: usize = 8;
/// Number of keys, enough for the segments to get index images.
const KEYS: usize = 20_000;
/// Number of keys written after the last checkpoint, each in its own WAL write.
const LAST_KEYS: usize = 60;

/// An intact data directory from which corrupted copies are made.
struct Original {
    folder: TempDir,
    state: State,
    random: StdRng,
}

/// How a server behaved on a corrupted copy.
#[derive(Debug)]
enum Served {
    Refused(String),
    /// It served, with these error replies.
    Answered(Vec<String>),
    /// It exited, with this log.
    Stopped(String),
}

impl Original {
    /// Creates a directory with two checkpoints and later writes, then stops the server gracefully or kills it.
    fn new(test: &str, is_stopped: bool) -> Original {
        let folder = tempfile::tempdir().unwrap();
        let (mut state, mut random) = (State::new(), StdRng::seed_from_u64(seed(test)));
        let mut server = Server::on(&folder.path().join("data"), OPTIONS);
        let mut wire = server.wire();
        load(&mut wire, &mut state, &mut random, 0..KEYS / 2, 500);
        assert_eq!(wire.say("CHECKPOINT"), "+OK\\r\\n");
        load(&mut wire, &mut state, &mut random, KEYS / 4..KEYS, 500);
        assert_eq!(wire.say("CHECKPOINT"), "+OK\\r\\n");
        load(&mut wire, &mut state, &mut random, KEYS - LAST_KEYS / 2..KEYS + LAST_KEYS / 2, 1);
        if is_stopped {
            server.stop()
        } else {
            server.kill9()
        }
        server.assert_verifies();
        Original { folder, state, random }
    }

    fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// Returns the offset of a random nonzero byte. Zero bytes may be padding, which nothing depends on.
    fn any_place(&mut self, file: &Path) -> usize {
        let bytes = std::fs::read(file).unwrap();
        loop {
            let at = self.random.random_range(0..bytes.len());
            if bytes[at] != 0 {
                return at;
            }
        }
    }

    fn any_file(&mut self, mut files: Vec<PathBuf>) -> PathBuf {
        files.swap_remove(self.random.random_range(0..files.len()))
    }

    /// Returns a random offset in or near a record of `file` that contains `key`.
    fn place_of(&mut self, file: &Path, key: &[u8]) -> Option<usize> {
        let bytes = std::fs::read(file).unwrap();
        let at = bytes.windows(key.len()).position(|window| window == key)?;
        Some(at + self.random.random_range(0..key.len() + 20))
    }

    /// Flips a bit at each of `places` in a copy, and returns how `skink verify` and the server respond.
    fn flip(&mut self, places: &[(PathBuf, usize)]) -> (Verified, Served) {
        let copied = tempfile::tempdir().unwrap();
        let data = copied.path().join("data");
        copy(&self.data(), &data);
        for (file, at) in places {
            let file = data.join(file.strip_prefix(self.data()).unwrap());
            let mut bytes = std::fs::read(&file).unwrap();
            bytes[*at] ^= 1 << self.random.random_range(0..8);
            // Write in place, so that all hard links see the change.
            std::fs::write(&file, bytes).unwrap();
        }
        (verify(&data), self.serve(&data))
    }

    fn serve(&self, data: &Path) -> Served {
        let mut server = match Server::try_on(data, OPTIONS) {
            Ok(server) => server,
            Err(refusal) => {
                assert_eq!(refusal.status.code(), Some(1), "{}", refusal.text);
                return Served::Refused(refusal.text);
            }
        };
        let end = |server: &mut Server| {
            let status = server.wait_for_end();
            assert_eq!(status.code(), Some(3), "{}", server.log());
            Served::Stopped(server.log())
        };
        let Ok(errors) = read_all(&server, &self.state) else { return end(&mut server) };
        // A write must be acknowledged and readable, or be refused, or the server must stop.
        let written = Wire::try_connect(server.address()).and_then(|mut wire| {
            wire.try_send(b"SET new value\r\nGET new\r\n")?;
            Ok((wire.try_reply()?, wire.try_reply()?))
        });
        match written {
            Err(_) => return end(&mut server),
            Ok((reply, then)) if reply == b"+OK\r\n" => assert_eq!(then, b"$5\r\nvalue\r\n"),
            Ok((reply, _)) => assert!(reply.starts_with(b"-"), "{}", reply.escape_ascii()),
        }
        if server.is_alive() {
            server.kill9();
        }
        Served::Answered(errors)
    }
}

/// Checks that `skink verify` reported corruption with the file's name and an offset.
fn assert_found(verified: &Verified, file: &Path) {
    let name = file.file_name().unwrap().to_string_lossy().into_owned();
    let says = verified.text.lines().any(|line| line.contains(&name) && line.contains("is damaged at offset "));
    assert!(!verified.is_clean && says, "{}: {}", file.display(), verified.text);
}

#[test]
#[ignore = "slow: takes several seconds"]
fn segment_corruption_is_detected_and_never_served() {
    let test = "segment_corruption_is_detected_and_never_served";
    let _watchdog = Watchdog::minutes(5, test);
    let mut original = Original::new(test, true);
    let all = files(&original.data().join("segments"), ".seg");
    assert_eq!(all.len(), 4);
    let mut damaged = 0;
    for _ in 0..FLIPS {
        let file = original.any_file(all.clone());
        let at = original.any_place(&file);
        let (verified, served) = original.flip(&[(file.clone(), at)]);
        assert_found(&verified, &file);
        match served {
            Served::Answered(errors) => {
                damaged += errors.len();
                assert!(errors.iter().all(|error| error.starts_with("-DAMAGED ") && error.contains("at offset ")));
            }
            Served::Refused(text) | Served::Stopped(text) => assert!(text.contains("is damaged at offset "), "{text}"),
        }
    }
    // Corrupt a key's latest value: reading it returns an error with the record's offset.
    let key = format!("key:{:05}", KEYS - LAST_KEYS);
    let (file, at) =
        all.iter().find_map(|file| Some((file.clone(), original.place_of(file, key.as_bytes())?))).unwrap();
    let (verified, served) = original.flip(&[(file.clone(), at)]);
    assert_found(&verified, &file);
    if let Served::Answered(errors) = served {
        damaged += errors.len();
    }
    eprintln!("{damaged} answers were errors");
}

#[test]
fn pipelined_read_after_write_reports_corruption() {
    let _watchdog = Watchdog::minutes(5, "pipelined_read_after_write_reports_corruption");
    let server = Server::start(OPTIONS);
    let mut wire = server.wire();
    assert_eq!(wire.say("SET bad precious-value"), "+OK\\r\\n");
    let place = |file: PathBuf| {
        let at = std::fs::read(&file).unwrap().windows(8).position(|window| window == b"precious")?;
        Some((file, at as u64))
    };
    let segments = std::fs::read_dir(server.data().join("segments")).unwrap();
    let (file, at) = segments.map(|entry| entry.unwrap().path()).find_map(place).unwrap();
    std::fs::File::options().write(true).open(file).unwrap().write_all_at(b"P", at).unwrap();
    wire.send(&pipeline(&["SET other 1", "GET bad", "GET other"]));
    assert_eq!(wire.reply(), b"+OK\r\n");
    assert!(wire.reply().starts_with(b"-DAMAGED "));
    assert_eq!(wire.reply(), b"$1\r\n1\r\n");
}

/// Old checkpoints and the WAL before them are deleted while `skink verify` reads them.
#[test]
#[ignore = "slow: takes several seconds"]
fn verify_tolerates_concurrent_checkpoints() {
    let test = "verify_tolerates_concurrent_checkpoints";
    let _watchdog = Watchdog::minutes(5, test);
    let (mut state, mut random) = (State::new(), StdRng::seed_from_u64(seed(test)));
    let server = Server::start(OPTIONS);
    load(&mut server.wire(), &mut state, &mut random, 0..KEYS, 500);
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut wire = server.wire();
            while !is_over.load(Ordering::Relaxed) {
                load(&mut wire, &mut state, &mut random, 0..500, 100);
                assert_eq!(wire.say("CHECKPOINT"), "+OK\\r\\n");
            }
        });
        let verified: Vec<Verified> = (0..20).map(|_| verify(server.data())).collect();
        is_over.store(true, Ordering::Relaxed);
        for Verified { is_clean, text } in verified {
            assert!(is_clean || text.contains("are replaced faster than they can be read"), "{text}");
        }
    });
}

/// Without hard links, the checkpoint's files are distinct from those that the server would use.
#[test]
fn verify_checks_both_files_of_unlinked_copy() {
    let test = "verify_checks_both_files_of_unlinked_copy";
    let _watchdog = Watchdog::minutes(5, test);
    let mut original = Original::new(test, true);
    let copied = tempfile::tempdir().unwrap();
    let data = copied.path().join("data");
    assert!(Command::new("cp").arg("-r").args([&original.data(), &data]).status().unwrap().success());
    let verified = verify(&data);
    assert!(verified.is_clean, "{}", verified.text);
    let key = format!("key:{:05}", KEYS - LAST_KEYS);
    let all = files(&data.join("segments"), ".seg");
    let (file, at) = all.iter().find_map(|file| Some((file, original.place_of(file, key.as_bytes())?))).unwrap();
    let mut bytes = std::fs::read(file).unwrap();
    bytes[at] ^= 1;
    std::fs::write(file, bytes).unwrap();
    assert_found(&verify(&data), file);
}

#[test]
#[ignore = "slow: takes several seconds"]
fn index_image_corruption_is_harmless() {
    let test = "index_image_corruption_is_harmless";
    let _watchdog = Watchdog::minutes(5, test);
    for is_stopped in [true, false] {
        let mut original = Original::new(test, is_stopped);
        let all = files(&newest_checkpoint(&original.data()), ".idx");
        // A graceful shutdown writes the images; a killed server may not have written them yet.
        assert!(!all.is_empty() || !is_stopped, "there are images");
        for _ in 0..FLIPS * usize::from(!all.is_empty()) {
            let file = original.any_file(all.clone());
            let at = original.any_place(&file);
            let (verified, served) = original.flip(&[(file.clone(), at)]);
            assert_found(&verified, &file);
            assert!(matches!(served, Served::Answered(errors) if errors.is_empty()), "{} {at}", file.display());
        }
    }
}

#[test]
#[ignore = "slow: takes several seconds"]
fn manifest_corruption_falls_back_to_older_checkpoint() {
    let test = "manifest_corruption_falls_back_to_older_checkpoint";
    let _watchdog = Watchdog::minutes(5, test);
    for is_stopped in [true, false] {
        let mut original = Original::new(test, is_stopped);
        let checkpoints = files(&original.data().join("checkpoints"), "");
        let [older, newest] = [0, 1].map(|index| checkpoints[index].join("MANIFEST"));
        for _ in 0..FLIPS {
            let at = original.any_place(&newest);
            let (verified, served) = original.flip(&[(newest.clone(), at)]);
            assert_found(&verified, &newest);
            assert!(matches!(&served, Served::Answered(errors) if errors.is_empty()), "{at} {served:?}");
        }
        let (first, second) = (original.any_place(&older), original.any_place(&newest));
        let (verified, served) = original.flip(&[(older.clone(), first), (newest.clone(), second)]);
        assert_found(&verified, &newest);
        assert!(matches!(served, Served::Refused(text) if text.contains("MANIFEST is damaged at offset 0")));
    }
}

#[test]
fn corrupt_wal_frame_is_never_executed() {
    let test = "corrupt_wal_frame_is_never_executed";
    let _watchdog = Watchdog::minutes(5, test);
    let mut original = Original::new(test, false);
    let log = original.data().join("log");
    for number in 0..FLIPS {
        // Avoid the last writes: corruption there looks like a torn write.
        let key = format!("key:{:05}", KEYS + number);
        let place = files(&log, ".log").into_iter().find_map(|file| {
            let at = original.place_of(&file, key.as_bytes())?;
            Some((file, at))
        });
        let (file, at) = place.expect("writes of one short command are not compressed");
        let (verified, served) = original.flip(&[(file.clone(), at)]);
        assert_found(&verified, &file);
        // Frame headers are checked at start-up and bodies on replay. No request is answered before that.
        let (Served::Refused(text) | Served::Stopped(text)) = served else { panic!("{} {at}", file.display()) };
        let name = file.file_name().unwrap().to_string_lossy().into_owned();
        assert!(text.contains(&format!("{name} is damaged at offset ")), "{text}");
    }
}

#[test]
fn format_file_is_repaired_from_its_copy() {
    let test = "format_file_is_repaired_from_its_copy";
    let _watchdog = Watchdog::minutes(5, test);
    let mut original = Original::new(test, true);
    let copies = ["FORMAT", "FORMAT.copy"].map(|name| original.data().join(name));
    for _ in 0..FLIPS / 4 {
        let places = copies.clone().map(|file| (file.clone(), original.any_place(&file)));
        for place in &places {
            let (verified, served) = original.flip(std::slice::from_ref(place));
            assert_found(&verified, &place.0);
            assert!(matches!(served, Served::Answered(errors) if errors.is_empty()), "{place:?}");
        }
        let (verified, served) = original.flip(&places);
        assert_found(&verified, &copies[0]);
        assert!(
            matches!(served, Served::Refused(text) if text.contains("FORMAT is damaged at offset 0")),
            "{places:?}"
        );
    }
}

/// A standalone server writes no catalog entry, so a corrupt one may indicate a replica's directory.
#[test]
fn catalog_may_be_missing_but_not_corrupt() {
    let test = "catalog_may_be_missing_but_not_corrupt";
    let _watchdog = Watchdog::minutes(5, test);
    for is_stopped in [true, false] {
        let mut original = Original::new(test, is_stopped);
        let data = original.folder.path().join("without");
        copy(&original.data(), &data);
        std::fs::create_dir_all(data.join("catalog")).unwrap();
        std::fs::write(data.join("catalog/facts"), b"nothing of ours").unwrap();
        let served = original.serve(&data);
        assert!(
            matches!(&served, Served::Refused(text) if text.contains("facts is damaged at offset 0")),
            "{served:?}"
        );
        // Without a catalog, writes succeed and survive a restart.
        std::fs::remove_dir_all(data.join("catalog")).unwrap();
        for _ in 0..2 {
            assert!(matches!(original.serve(&data), Served::Answered(errors) if errors.is_empty()));
            original.state.insert(b"new".to_vec(), b"value".to_vec());
        }
    }
}
