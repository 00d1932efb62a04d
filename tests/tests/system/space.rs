//! Checkpoints and disk use under lasting load. These tests count bytes.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use skink_tests::wire::request;
use skink_tests::{Server, Watchdog, seed};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

const MIB: u64 = 1 << 20;
const VALUE_LEN: usize = 32 << 10;

fn start(checkpoint_mb: &str) -> Server {
    let sizes = ["--segments", "16", "--log-file-mb", "4", "--max-value-mb", "1"];
    Server::start(&[&sizes[..], &["--checkpoint-log-mb", checkpoint_mb, "--checkpoint-seconds", "3600"]].concat())
}

/// Returns the bytes allocated below `folder`, counting hard-linked files once.
fn disk_use(folder: &Path) -> u64 {
    let (mut files, mut folders) = (BTreeMap::new(), vec![folder.to_path_buf()]);
    while let Some(folder) = folders.pop() {
        // The server removes files and folders meanwhile.
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => folders.push(entry.path()),
                Ok(metadata) => drop(files.insert(metadata.ino(), metadata.blocks() * 512)),
                Err(_) => {}
            }
        }
    }
    files.values().sum()
}

/// Sets the keys with these numbers, 16 at a time.
fn set_all(server: &Server, keys: impl Iterator<Item = u64>, value: &[u8]) {
    let mut wire = server.wire();
    for keys in keys.collect::<Vec<_>>().chunks(16) {
        keys.iter().for_each(|key| wire.send(&request(&[b"SET", key.to_string().as_bytes(), value])));
        keys.iter().for_each(|_| assert_eq!(wire.reply(), b"+OK\r\n"));
    }
}

#[test]
fn compressible_writes_cause_checkpoints() {
    let _watchdog = Watchdog::minutes(5, "compressible_writes_cause_checkpoints");
    let server = start("16");
    // Each round writes 17 MiB. The last two rewrite a few keys, mostly in place.
    for (round, distinct) in [(1, u64::MAX), (2, u64::MAX), (3, 16), (4, 16)] {
        let before = server.info("checkpoints");
        set_all(&server, (0..544).map(|number| (1000 * round + number) % distinct), &[b'x'; VALUE_LEN]);
        server.wait_for_info("checkpoints", |checkpoints| checkpoints > before);
    }
    assert!(server.info("checkpoints") <= 5);
    assert!(disk_use(&server.data().join("log")) <= 16 * MIB, "the WAL alone stayed below the limit");
}

#[test]
#[ignore = "slow: takes several seconds"]
fn disk_use_levels_off_under_overwrites() {
    let test = "disk_use_levels_off_under_overwrites";
    let _watchdog = Watchdog::minutes(10, test);
    let (mut server, mut random) = (start("32"), StdRng::seed_from_u64(seed(test)));
    let (keys, mut value, mut peaks) = (2048, vec![0; VALUE_LEN], Vec::new());
    // 64 MiB are live, and 1.5 GiB are written. The length varies, so that nothing is overwritten in place.
    for round in 0..24 {
        random.fill_bytes(&mut value);
        let parts = (0..8).map(|part| {
            set_all(&server, part * keys / 8..(part + 1) * keys / 8, &value[8 * round..]);
            disk_use(server.data()) / MIB
        });
        peaks.push(parts.max().unwrap());
    }
    // The debt that slows writers to a crawl is a few hundred MiB, whatever the speed of the disk.
    assert!(peaks.iter().all(|peak| *peak < 768), "MiB after each round: {peaks:?}");
    assert_eq!(server.info("live_bytes") / MIB, 63);
    server.stop();
    server.assert_verifies();
}

#[test]
#[ignore = "slow: takes several seconds"]
fn disk_use_falls_after_mass_deletion() {
    let _watchdog = Watchdog::minutes(5, "disk_use_falls_after_mass_deletion");
    let (mut server, keys) = (start("256"), 6000);
    let mut wire = server.wire();
    for is_flush in [false, true] {
        set_all(&server, 0..keys, &[b'x'; VALUE_LEN]);
        assert!(wire.say("CHECKPOINT").starts_with(['*', '+', ':']));
        assert!(disk_use(server.data()) > 187 * MIB);
        if is_flush {
            wire.exchange("FLUSHALL", "+OK");
            assert!(disk_use(server.data()) > 187 * MIB, "its restore point has the data");
            wire.exchange("RESTOREPOINT ERASE", "+OK");
        } else {
            (1..keys).for_each(|key| wire.send(&request(&[b"DEL", key.to_string().as_bytes()])));
            (1..keys).for_each(|_| assert_eq!(wire.reply(), b":1\r\n"));
        }
        // Up to 32 MiB of replaced files wait for the next regular checkpoint. The watchdog bounds this wait.
        while disk_use(server.data()) > 40 * MIB + disk_use(&server.data().join("log")) {
            std::thread::sleep(Duration::from_millis(50));
        }
        assert_eq!(wire.say("DBSIZE"), format!(":{}\\r\\n", u8::from(!is_flush)));
    }
    server.stop();
    server.assert_verifies();
}

#[test]
#[ignore = "slow: takes several seconds"]
fn disk_use_falls_after_large_collection_is_deleted() {
    let _watchdog = Watchdog::minutes(5, "disk_use_falls_after_large_collection_is_deleted");
    let mut server = start("256");
    let (mut wire, element) = (server.wire(), [b'x'; 4000]);
    for removal in ["DEL list", "PEXPIRE list 1"] {
        (0..200).for_each(|_| drop(wire.call(&[&[&b"RPUSH"[..], b"list"][..], &[&element[..]; 128]].concat())));
        assert!(wire.say("CHECKPOINT").starts_with(['*', '+', ':']));
        assert!(disk_use(&server.data().join("segments")) > 100 * MIB);
        assert_eq!(wire.say(removal), ":1\\r\\n");
        server.wait_for_info("live_bytes", |bytes| bytes == 0);
        while disk_use(server.data()) > 40 * MIB + disk_use(&server.data().join("log")) {
            std::thread::sleep(Duration::from_millis(50));
        }
    }
    server.stop();
    server.assert_verifies();
}

#[test]
fn replaced_collections_are_freed_without_disturbing_watch() {
    let _watchdog = Watchdog::minutes(5, "replaced_collections_are_freed_without_disturbing_watch");
    let mut server = start("256");
    let mut wire = server.wire();
    wire.say(&(0..500).fold("SADD source".to_string(), |words, member| format!("{words} {member:0100}")));
    let one_set = server.info("live_bytes");
    for (last, rest) in [("SET copy 1", 56), ("DEL copy", 0)] {
        (0..10).for_each(|_| assert_eq!(wire.say("SUNIONSTORE copy source"), ":500\\r\\n"));
        wire.say(last);
        wire.say("WATCH copy");
        server.wait_for_info("live_bytes", |bytes| bytes == one_set + rest);
        assert_eq!(["MULTI", "SCARD source", "EXEC"].map(|words| wire.say(words))[2], "*1\\r\\n:500\\r\\n");
    }
    server.stop();
    server.assert_verifies();
}
