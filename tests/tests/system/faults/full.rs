//! A full disk, using a small private file system. Mounting requires root.

use super::{OPTIONS, State, load, read_all};
use crate::scripts::{self, LONG_TIMEOUT, check};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use skink_tests::small_disk::SmallDisk;
use skink_tests::wire::request;
use skink_tests::{Server, Watchdog, Wire, binary, seed};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

const DISK_MB: u32 = 40;
/// Size of the file that occupies disk space until the test removes it.
const BALLAST: usize = 14 << 20;
const VALUE_LEN: usize = 20_000;

/// Sets a key to a large value. Returns `None` if the write is refused because the disk is full.
fn set(wire: &mut Wire, state: &mut State, random: &mut StdRng, key: String) -> Option<()> {
    let mut value = vec![0; VALUE_LEN];
    random.fill_bytes(&mut value);
    let reply = wire.call(&[b"SET", key.as_bytes(), &value]);
    if reply == b"+OK\r\n" {
        state.insert(key.into_bytes(), value);
        return Some(());
    }
    let text = String::from_utf8_lossy(&reply);
    assert!(text.starts_with("-DISKFULL ") && text.len() > 30, "{text}");
    None
}

/// Writes until the disk is full.
fn fill(wire: &mut Wire, state: &mut State, random: &mut StdRng) {
    let filled = (0..100_000).find(|number| set(wire, state, random, format!("long:{number}")).is_none());
    assert!(filled.is_some_and(|count| count > 100), "{filled:?} writes");
}

#[test]
#[ignore = "needs root to mount a file system"]
fn full_disk_refuses_writes_until_space_is_freed() {
    refuses_writes("full_disk_refuses_writes_until_space_is_freed", OPTIONS);
}

/// As with a quota: the next WAL file cannot be created, although the disk reports free space.
#[test]
#[ignore = "needs root to mount a file system"]
fn exhausted_inodes_refuse_writes() {
    let test = "exhausted_inodes_refuse_writes";
    let _watchdog = Watchdog::minutes(5, test);
    let disk = SmallDisk::mount_of_few_files(200);
    let server = Server::on(&disk.path("data"), &["--log-file-mb", "2", "--max-value-mb", "1", "--segments", "4"]);
    let mut wire = server.wire();
    let value = [b'v'; 2000];
    let mut set = |number: usize| wire.call(&[b"SET", format!("k{}", number % 300).as_bytes(), &value]);
    (0..300).for_each(|number| assert_eq!(set(number), b"+OK\r\n"));
    let names = (0..).map(|number| disk.path(&format!("in the way {number}")));
    let in_the_way: Vec<_> = names.take_while(|path| File::create(path).is_ok()).collect();
    let refused = (0..10_000).map(&mut set).find(|reply| reply != b"+OK\r\n").expect("the log needs another file");
    // The write that found the log full stays queued; later ones are refused outright.
    assert!(refused.starts_with(b"-UNCERTAIN the disk is full"), "{}", refused.escape_ascii());
    let refused = set(0);
    assert!(refused.starts_with(b"-DISKFULL "), "{}", refused.escape_ascii());
    in_the_way.iter().for_each(|path| std::fs::remove_file(path).unwrap());
    // The server notices the free space on its next tick.
    while set(0) != b"+OK\r\n" {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    assert_eq!(set(1), b"+OK\r\n");
}

/// Operators copy the latest checkpoint after a shutdown, so a clean exit must mean that it has every write.
#[test]
#[ignore = "needs root to mount a file system"]
fn failed_final_checkpoint_sets_exit_code() {
    let _watchdog = Watchdog::minutes(5, "failed_final_checkpoint_sets_exit_code");
    let disk = SmallDisk::mount_of_few_files(200);
    let options = ["--log-file-mb", "2", "--max-value-mb", "1", "--segments", "4"];
    let mut server = Server::on(&disk.path("data"), &options);
    assert_eq!(server.wire().say("SET k v"), "+OK\\r\\n");
    let names = (0..).map(|number| disk.path(&format!("in the way {number}")));
    let in_the_way: Vec<_> = names.take_while(|path| File::create(path).is_ok()).collect();
    assert_eq!(server.terminate().code(), Some(3), "{}", server.log());
    in_the_way.iter().for_each(|path| std::fs::remove_file(path).unwrap());
    server.restart();
    assert_eq!(server.wire().say("GET k"), "$1\\r\\nv\\r\\n");
    server.stop();
}

#[test]
#[ignore = "needs root to mount a file system"]
fn full_disk_refuses_writes_with_workers() {
    refuses_writes("full_disk_refuses_writes_with_workers", &[OPTIONS, &["--workers", "3"]].concat());
}

fn refuses_writes(test: &'static str, options: &[&str]) {
    let _watchdog = Watchdog::minutes(5, test);
    let disk = SmallDisk::mount(DISK_MB);
    let (mut state, mut random) = (State::new(), StdRng::seed_from_u64(seed(test)));
    disk.put("ballast", BALLAST);
    let mut server = Server::on(&disk.path("data"), options);
    let mut wire = server.wire();
    load(&mut wire, &mut state, &mut random, 0..1000, 100);
    fill(&mut wire, &mut state, &mut random);
    // All writes that need space keep being refused, while reads and deletes continue.
    for number in 0..20 {
        assert!(set(&mut wire, &mut state, &mut random, format!("more:{number}")).is_none(), "{number}");
    }
    for words in [&["APPEND", "k", "v"][..], &["MSET", "k", "v"], &["INCR", "n"], &["SETRANGE", "k", "9", "v"]] {
        let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        let reply = wire.call(&words);
        assert!(reply.starts_with(b"-DISKFULL "), "{}", reply.escape_ascii());
    }
    wire.send(&[request(&[b"MULTI"]), request(&[b"SET", b"k", b"v"]), request(&[b"EXEC"])].concat());
    let replies: Vec<Vec<u8>> = (0..3).map(|_| wire.reply()).collect();
    assert!(replies[2].starts_with(b"-DISKFULL "), "{}", replies[2].escape_ascii());
    assert_eq!(wire.say("GET k"), "$-1\\r\\n");
    assert!(read_all(&server, &state).unwrap().is_empty());
    // Deletes succeed while some of the reserve is left.
    match wire.say("DEL key:00000 none").as_str() {
        ":1\\r\\n" => drop(state.remove(b"key:00000".as_slice())),
        refused => assert!(refused.starts_with("-DISKFULL "), "{refused}"),
    }
    // Consume the reserve too, and whatever the server frees when a checkpoint truncates the WAL.
    let last = (0..20).find(|number| {
        disk.put(&format!("rest {number}"), usize::MAX);
        assert!(read_all(&server, &state).unwrap().is_empty());
        set(&mut wire, &mut state, &mut random, "none".to_string()).is_none()
    });
    (0..=last.expect("writes are refused with no free space"))
        .for_each(|number| disk.remove(&format!("rest {number}")));
    disk.remove("ballast");
    // The server notices the free space without a restart.
    let mut refused = 0;
    while set(&mut wire, &mut state, &mut random, "room".to_string()).is_none() {
        refused += 1;
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    eprintln!("{refused} writes were refused after space was freed");
    for number in 0..100 {
        assert!(set(&mut wire, &mut state, &mut random, format!("room:{number}")).is_some(), "{number}");
    }
    for _ in 0..2 {
        server.kill9();
        server.assert_verifies();
        server.restart();
        assert!(read_all(&server, &state).unwrap().is_empty());
    }
    assert_eq!(server.wire().say("CHECKPOINT"), "+OK\\r\\n");
    server.stop();
    server.assert_verifies();
}

#[test]
#[ignore = "needs root to mount a file system"]
fn deletes_free_a_full_disk() {
    let test = "deletes_free_a_full_disk";
    let _watchdog = Watchdog::minutes(5, test);
    let disk = SmallDisk::mount(120);
    let (mut state, mut random) = (State::new(), StdRng::seed_from_u64(seed(test)));
    // Recycled WAL files also take up part of the disk.
    let options = ["--segments", "16", "--log-file-mb", "10", "--max-value-mb", "1", "--checkpoint-log-mb", "20"];
    let server = Server::on(&disk.path("data"), &options);
    let mut wire = server.wire();
    let is_there = |key: &Vec<u8>| key.starts_with(b"long:");
    for round in 0..3 {
        // A briefly refused write is accepted once the recycled files are deleted.
        let mut number = 0;
        let mut refused = 0;
        while refused < 100 {
            match set(&mut wire, &mut state, &mut random, format!("long:{round}:{number}")) {
                Some(()) => (number, refused) = (number + 1, 0),
                None => {
                    refused += 1;
                    std::thread::sleep(std::time::Duration::from_millis(10));
                }
            }
        }
        let keys: Vec<Vec<u8>> = state.keys().filter(|key| is_there(key)).cloned().collect();
        for key in keys.iter().step_by(2) {
            // Compaction may briefly use the last free space.
            let mut reply = wire.call(&[b"DEL", key]);
            for _ in 0..1000 {
                if reply == b":1\r\n" {
                    break;
                }
                std::thread::sleep(std::time::Duration::from_millis(10));
                reply = wire.call(&[b"DEL", key]);
            }
            assert_eq!(reply, b":1\r\n", "round {round}, {}", reply.escape_ascii());
            state.remove(key);
        }
        while set(&mut wire, &mut state, &mut random, "room".to_string()).is_none() {
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
    }
    assert!(read_all(&server, &state).unwrap().is_empty());
}

#[test]
#[ignore = "needs root to mount a file system"]
fn startup_on_full_disk_serves_or_reports_it() {
    let test = "startup_on_full_disk_serves_or_reports_it";
    let _watchdog = Watchdog::minutes(5, test);
    let disk = SmallDisk::mount(DISK_MB);
    let (mut state, mut random) = (State::new(), StdRng::seed_from_u64(seed(test)));
    disk.put("ballast", BALLAST);
    // A new directory.
    disk.put("rest", usize::MAX);
    let refusal = Server::try_on(&disk.path("data"), OPTIONS).err().expect("the disk is full");
    assert_eq!(refusal.status.code(), Some(1), "{}", refusal.text);
    assert!(refusal.text.contains("the disk is full") && refusal.text.contains("free some space"), "{}", refusal.text);
    disk.remove("rest");
    let mut server = Server::on(&disk.path("data"), OPTIONS);
    let mut wire = server.wire();
    load(&mut wire, &mut state, &mut random, 0..1000, 100);
    for round in 0..3 {
        // Kill the server with a WAL to replay; in one round, after its own writes have filled the disk.
        if round == 1 {
            fill(&mut server.wire(), &mut state, &mut random);
        }
        server.kill9();
        disk.put("rest", usize::MAX);
        // The server must reply correctly, or wait or exit and say why. It cannot keep a reserve from another program.
        let started = server.try_restart();
        let is_serving = started.is_ok() && read_all(&server, &state).is_ok_and(|errors| errors.is_empty());
        let waits =
            !is_serving && started.is_ok() && server.is_alive() && server.info("writes_wait_for_disk_space") == 1;
        if !is_serving && !waits {
            let (status, text) = match started {
                Err(refusal) => (refusal.status, refusal.text),
                Ok(()) => (server.wait_for_end(), server.log()),
            };
            assert!(matches!(status.code(), Some(1 | 3)) && text.contains("the disk is full"), "{status}: {text}");
        }
        disk.remove("rest");
        if waits {
            server.wait_for_info("writes_wait_for_disk_space", |waits| waits == 0);
        }
        if is_serving && server.is_alive() {
            server.kill9();
        }
        if !server.is_alive() {
            server.restart();
        }
        assert!(read_all(&server, &state).unwrap().is_empty(), "round {round}");
    }
    disk.remove("ballast");
    while set(&mut server.wire(), &mut state, &mut random, "room".to_string()).is_none() {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    server.kill9();
    server.restart();
    assert!(read_all(&server, &state).unwrap().is_empty());
    server.assert_verifies();
}

#[test]
fn full_stderr_does_not_stop_server() {
    let _watchdog = Watchdog::minutes(5, "full_stderr_does_not_stop_server");
    let folder = tempfile::tempdir().unwrap();
    let mut child = Command::new(binary::skink())
        .args(["serve", "--log", "debug", "--listen", "127.0.0.1:0", "--data"])
        .arg(folder.path().join("data"))
        .stdout(Stdio::piped())
        .stderr(File::options().write(true).open("/dev/full").unwrap())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
    if let Some(address) = line.split(' ').find(|word| word.starts_with("127.0.0.1:")) {
        let mut wire = Wire::try_connect(address).unwrap();
        assert_eq!(wire.call(&[b"SET", b"key", b"value"]), b"+OK\r\n");
        assert_eq!(wire.say("CHECKPOINT"), "+OK\\r\\n");
        rustix::process::kill_process(rustix::process::Pid::from_child(&child), rustix::process::Signal::TERM).unwrap();
    } else {
        child.kill().unwrap();
    }
    assert_eq!((child.wait().unwrap().code(), line.is_empty()), (Some(0), false), "{line}");
}

#[test]
#[ignore = "needs root to mount a file system"]
fn full_disk_lets_scripts_read_and_delete() {
    let test = "full_disk_lets_scripts_read_and_delete";
    let _watchdog = Watchdog::minutes(5, test);
    let disk = SmallDisk::mount(DISK_MB);
    let mut server = Server::on(&disk.path("data"), &[OPTIONS, LONG_TIMEOUT].concat());
    let mut wire = server.wire();
    let digest = scripts::load(&mut wire, "return redis.call(unpack(ARGV))");
    wire.exchange("MSET a 1 b 1", "+OK");
    // Small steps leave the reserve for deletions intact.
    for number in 0.. {
        disk.put(&format!("ballast {number}"), 256 << 10);
        std::thread::sleep(std::time::Duration::from_millis(30));
        if wire.say("SET a 1").starts_with("-DISKFULL") {
            break;
        }
    }
    check(&mut wire, r#"EVAL "redis.call('DEL', 'a') redis.pcall('SET', 'c', 1)" 0; EXISTS a c"#, "-DISKFULL; :1");
    check(&mut wire, &format!("EVALSHA {digest} 0 GET a; EVALSHA {digest} 0 DEL a"), "1; :1");
    check(&mut wire, r#"EVAL "return redis.call('DEL', 'b')" 0"#, ":1");
    // A worker that starts now can still load its scripts.
    let new = scripts::load(&mut wire, "return 7");
    check(&mut wire, &format!("EVALSHA {new} 0"), ":7");
    check(&mut wire, &format!("FLUSHALL; EVALSHA {digest} 0 DBSIZE; SCRIPT FLUSH"), "+OK; :0; +OK");
    (0..40).for_each(|number| disk.remove(&format!("ballast {number}")));
    server.stop();
    server.assert_verifies();
}
