//! `kill -9` at random moments under load: every acknowledged write survives, and `skink verify` is clean.

mod client;

use client::{Client, Mix};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use skink_tests::slow_disk::SlowDisk;
use skink_tests::small_disk::SmallDisk;
use skink_tests::{Server, Watchdog, seed};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// A counter that all clients increment.
const SHARED: &[u8] = b"shared";

/// Numbers of acknowledged and sent increments of the shared counter.
#[derive(Default)]
struct Increments {
    acknowledged: AtomicU64,
    sent: AtomicU64,
}

/// Runs the clients, the shared counter and repeated `CHECKPOINT`s, then stops the server with `end`. It waits
/// until the first client has an acknowledged write, and then for `ms`.
fn load(server: &mut Server, clients: &mut [Client], increments: &Increments, ms: u64, end: fn(&mut Server)) {
    let is_over = AtomicBool::new(false);
    let progress = clients[0].progress();
    std::thread::scope(|scope| {
        let (address, is_over) = (server.address().to_string(), &is_over);
        for client in clients {
            let address = address.clone();
            scope.spawn(move || client.run(&address));
        }
        let counted = address.clone();
        scope.spawn(move || {
            let Ok(mut wire) = skink_tests::Wire::try_connect(&counted) else { return };
            loop {
                increments.sent.fetch_add(1, Ordering::Relaxed);
                let sent = wire.try_send(&skink_tests::wire::request(&[b"INCR", SHARED]));
                match sent.and_then(|()| wire.try_reply()) {
                    Ok(reply) if reply[0] == b':' => increments.acknowledged.fetch_add(1, Ordering::Relaxed),
                    Ok(reply) => panic!("INCR: {}", reply.escape_ascii()),
                    Err(_) => return,
                };
            }
        });
        scope.spawn(move || {
            let Ok(mut wire) = skink_tests::Wire::try_connect(&address) else { return };
            while !is_over.load(Ordering::Relaxed) {
                if wire.try_send(b"CHECKPOINT\r\n").and_then(|()| wire.try_reply()).is_err() {
                    return;
                }
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        // The test's watchdog bounds this wait.
        while progress.load(Ordering::Relaxed) == 0 {
            std::thread::sleep(Duration::from_millis(1));
        }
        std::thread::sleep(Duration::from_millis(ms));
        end(server);
        is_over.store(true, Ordering::Relaxed);
    });
}

/// Checks every client's keys and the shared counter.
fn check(server: &Server, clients: &mut [Client], increments: &Increments) {
    let mut wire = server.wire();
    for client in clients {
        client.check(&mut wire);
    }
    let reply = String::from_utf8(wire.call(&[b"INCRBY", SHARED, b"0"])).unwrap();
    let number: u64 = reply.trim_start_matches(':').trim_end().parse().unwrap();
    let (low, high) = (increments.acknowledged.load(Ordering::Relaxed), increments.sent.load(Ordering::Relaxed));
    assert!((low..=high).contains(&number), "the counter is {number}; acknowledged {low}, sent {high}");
    // The increments that were in doubt are now resolved.
    increments.acknowledged.store(number, Ordering::Relaxed);
    increments.sent.store(number, Ordering::Relaxed);
}

fn rounds(test: &'static str, options: &[&str], mix: Mix, clients: u64, rounds: u32) {
    let _watchdog = Watchdog::minutes(8, test);
    let seed = seed(test);
    let mut random = StdRng::seed_from_u64(seed);
    let mut server = Server::start(options);
    let mut clients: Vec<Client> = (0..clients).map(|number| Client::new(number, seed, mix)).collect();
    let increments = Increments::default();
    for round in 0..rounds {
        let ms = random.random_range(20..700);
        eprintln!("round {round}: {ms} ms");
        load(&mut server, &mut clients, &increments, ms, Server::kill9);
        server.assert_verifies();
        // Kill the server before it is ready, during replay, or soon after.
        for _ in 0..random.random_range(0..3) {
            server.kill9_while_starting(Duration::from_micros(random.random_range(0..60_000)));
        }
        server.restart();
        check(&server, &mut clients, &increments);
        assert!(server.is_alive());
    }
    let done: u64 = clients.iter().map(Client::acknowledged).sum();
    eprintln!("{done} commands were acknowledged");
    assert!(done > 0);
    // A server that stops during its replay takes no final checkpoint. A count of all keys waits for the replay.
    assert!(server.wire().say("DBSIZE").starts_with(':'));
    server.stop();
    server.assert_verifies();
    server.restart();
    assert_eq!(server.info("recovery_old_batches"), 0);
    check(&server, &mut clients, &increments);
}

const SMALL_FILES: &[&str] =
    &["--segments", "8", "--log-file-mb", "2", "--max-value-mb", "1", "--checkpoint-log-mb", "1", "--io-threads", "2"];

#[test]
fn acknowledged_writes_survive_kill() {
    rounds("acknowledged_writes_survive_kill", &[], Mix::Usual, 3, 6);
}

#[test]
#[ignore = "slow: kills servers repeatedly"]
fn writes_survive_kill_during_file_rotation() {
    rounds("writes_survive_kill_during_file_rotation", SMALL_FILES, Mix::Long, 3, 10);
}

#[test]
#[ignore = "slow: kills servers repeatedly"]
fn writes_survive_kill_with_parallel_workers() {
    let options = ["--workers", "3", "--checkpoint-seconds", "3600"];
    rounds("writes_survive_kill_with_parallel_workers", &options, Mix::Usual, 3, 4);
}

#[test]
#[ignore = "slow: kills servers repeatedly"]
fn writes_survive_kill_in_first_run() {
    for _ in 0..5 {
        rounds("writes_survive_kill_in_first_run", SMALL_FILES, Mix::Long, 2, 1);
    }
}

#[test]
#[ignore = "needs root and mkfs.ext4 to mount a file system and cut its power"]
fn overlapping_writes_survive_kills_and_power_cuts() {
    let test = "overlapping_writes_survive_kills_and_power_cuts";
    let _watchdog = Watchdog::minutes(8, test);
    let seed = seed(test);
    let mut random = StdRng::seed_from_u64(seed);
    let (disk, slow) = (SmallDisk::mount_that_stalls(400), SlowDisk::new(4000));
    let mut server = Server::on(&disk.path("data"), SMALL_FILES);
    server.set_slow_disk(&slow);
    let mut clients: Vec<Client> = (0..6).map(|number| Client::new(number, seed, Mix::Long)).collect();
    let increments = Increments::default();
    for round in 0..12 {
        load(&mut server, &mut clients, &increments, random.random_range(100..300), Server::kill9);
        // A second crash can interrupt the repair of the WAL's end.
        for _ in 0..random.random_range(0..3) {
            server.kill9_while_starting(Duration::from_micros(random.random_range(0..60_000)));
        }
        if round % 2 == 1 {
            disk.cut_power();
        }
        server.assert_verifies();
        server.restart();
        check(&server, &mut clients, &increments);
    }
}

#[test]
#[ignore = "slow: kills servers repeatedly"]
fn deleted_keys_stay_deleted() {
    // Use a single client and no shared counter, because a flush affects all keys.
    let test = "deleted_keys_stay_deleted";
    let _watchdog = Watchdog::minutes(8, test);
    let seed = seed(test);
    let mut random = StdRng::seed_from_u64(seed);
    let mut server = Server::start(SMALL_FILES);
    let mut clients = [Client::new(0, seed, Mix::Flushes)];
    for _ in 0..8 {
        let ms = random.random_range(20..500);
        std::thread::scope(|scope| {
            let (address, client) = (server.address().to_string(), &mut clients[0]);
            scope.spawn(move || client.run(&address));
            std::thread::sleep(Duration::from_millis(ms));
            server.kill9();
        });
        server.assert_verifies();
        server.kill9_while_starting(Duration::from_micros(random.random_range(0..60_000)));
        server.restart();
        clients[0].check(&mut server.wire());
        clients[0].check_nothing_else(&mut server.wire());
    }
}

#[test]
#[ignore = "slow: kills servers repeatedly"]
fn writes_survive_kill_during_replay() {
    let test = "writes_survive_kill_during_replay";
    let _watchdog = Watchdog::minutes(8, test);
    let seed = seed(test);
    let mut random = StdRng::seed_from_u64(seed);
    // Disable checkpoints, so that there is a WAL to replay.
    let mut server = Server::start(&["--checkpoint-seconds", "3600", "--segments", "16"]);
    let mut clients = [Client::new(0, seed, Mix::Long), Client::new(1, seed, Mix::Usual)];
    std::thread::scope(|scope| {
        let address = server.address().to_string();
        for client in &mut clients {
            let address = address.clone();
            scope.spawn(move || client.run(&address));
        }
        std::thread::sleep(Duration::from_millis(1500));
        server.kill9();
    });
    for round in 0..6 {
        server.kill9_while_starting(Duration::from_micros(random.random_range(0..100_000)));
        server.assert_verifies();
        server.restart();
        // Kill the server as soon as it is ready, while requests would still wait for the replay.
        if round % 2 == 0 {
            server.kill9();
            server.restart();
        }
        let mut wire = server.wire();
        clients.iter_mut().for_each(|client| client.check(&mut wire));
        assert!(round > 0 || server.info("recovery_old_batches") > 0);
        if round == 3 {
            assert_eq!(wire.say("CHECKPOINT"), "+OK\\r\\n");
        }
        server.kill9();
    }
}

#[test]
fn wal_before_crash_counts_toward_next_checkpoint() {
    let _watchdog = Watchdog::minutes(5, "wal_before_crash_counts_toward_next_checkpoint");
    let options =
        ["--log-file-mb", "2", "--max-value-mb", "1", "--checkpoint-log-mb", "3", "--checkpoint-seconds", "3600"];
    let mut server = Server::start(&options);
    let mut random = StdRng::seed_from_u64(1);
    let mut value = vec![0; 100_000];
    // Each round writes about a third of the checkpoint threshold, so only the last one reaches it.
    for round in 0..3 {
        let mut wire = server.wire();
        for number in 0..if round < 2 { 12 } else { 9 } {
            random.fill_bytes(&mut value);
            assert_eq!(wire.call(&[b"SET", format!("k{number}").as_bytes(), &value]), b"+OK\r\n");
        }
        assert!(round == 2 || server.info("checkpoints") == 0, "the threshold is not reached yet");
        if round < 2 {
            server.kill9();
            server.restart();
        }
    }
    server.wait_for_info("checkpoints", |count| count > 0);
    server.kill9();
    server.restart();
    // Only the batches after the checkpoint marker are replayed.
    assert!(server.info("recovery_old_batches") < 9);
}

#[test]
fn verify_detects_truncated_wal() {
    let _watchdog = Watchdog::minutes(5, "verify_detects_truncated_wal");
    let mut server = Server::start(&[]);
    let mut wire = server.wire();
    for number in 0..8 {
        assert_eq!(wire.say(&format!("SET k{number} v")), "+OK\\r\\n");
    }
    server.kill9();
    server.assert_verifies();
    let log = server.data().join("log/0000000000000000.log");
    // Truncate after the first few writes, at a write boundary.
    std::fs::OpenOptions::new().write(true).open(log).unwrap().set_len(20_480).unwrap();
    let verified = skink_tests::server::verify(server.data());
    assert!(!verified.is_clean && verified.text.contains("0000000000000000.log"), "{}", verified.text);
}

#[test]
fn graceful_shutdown_leaves_nothing_to_replay() {
    let test = "graceful_shutdown_leaves_nothing_to_replay";
    let _watchdog = Watchdog::minutes(8, test);
    let seed = seed(test);
    let mut server = Server::start(&["--io-threads", "2"]);
    let mut clients: Vec<Client> = (0..3).map(|number| Client::new(number, seed, Mix::Usual)).collect();
    for _ in 0..3 {
        std::thread::scope(|scope| {
            let address = server.address().to_string();
            for client in &mut clients {
                let address = address.clone();
                scope.spawn(move || client.run(&address));
            }
            std::thread::sleep(Duration::from_millis(300));
            server.stop();
        });
        server.assert_verifies();
        server.restart();
        clients.iter_mut().for_each(|client| client.check(&mut server.wire()));
        assert_eq!(server.info("recovery_old_batches"), 0);
    }
}

#[test]
#[ignore = "slow: kills servers repeatedly"]
fn replay_keeps_last_value_of_overwritten_keys() {
    const KEYS: usize = 20;
    const ROUNDS: usize = 40;
    let _watchdog = Watchdog::minutes(5, "replay_keeps_last_value_of_overwritten_keys");
    for workers in ["1", "3"] {
        let mut server = Server::start(&["--workers", workers]);
        let mut wire = server.wire();
        for (round, key) in (0..ROUNDS).flat_map(|round| (0..KEYS).map(move |key| (round, format!("key/{key}")))) {
            assert_eq!(wire.call(&[b"SET", key.as_bytes(), round.to_string().as_bytes()]), b"+OK\r\n");
            assert_eq!(wire.call(&[b"INCR", key.as_bytes()]), format!(":{}\r\n", round + 1).as_bytes());
        }
        server.kill9();
        server.restart();
        let mut wire = server.wire();
        for key in (0..KEYS).map(|key| format!("key/{key}")) {
            assert_eq!(wire.call(&[b"INCR", key.as_bytes()]), format!(":{}\r\n", ROUNDS + 1).as_bytes());
        }
        server.stop();
        server.assert_verifies();
    }
}

/// The first request after a restart is answered from the payload of the last `MSET`.
#[test]
fn read_and_watch_see_unexecuted_multi_key_write() {
    let _watchdog = Watchdog::minutes(5, "read_and_watch_see_unexecuted_multi_key_write");
    let mut server = Server::start(&[]);
    for (turn, (line, reply)) in [("GET k7", "$1\\r\\n0\\r\\n"), ("WATCH k7", "+OK\\r\\n")].into_iter().enumerate() {
        let mut wire = server.wire();
        for value in (turn..20).rev() {
            let pairs: Vec<String> = (0..500).map(|key| format!("k{key} {value}")).collect();
            assert_eq!(wire.say(&format!("MSET {}", pairs.join(" "))), "+OK\\r\\n");
        }
        server.kill9();
        server.restart();
        let mut wire = server.wire();
        assert_eq!(wire.say(line), reply);
        assert_eq!([wire.say("MULTI"), wire.say("INCR k7")], ["+OK\\r\\n", "+QUEUED\\r\\n"]);
        assert_eq!(wire.say("EXEC"), format!("*1\\r\\n:{}\\r\\n", turn + 1));
    }
}

/// The loss occurs before the first checkpoint, and the WAL index is missing, as after a power failure.
#[test]
fn zeroed_wal_start_is_not_treated_as_empty() {
    use std::os::unix::fs::FileExt;
    let _watchdog = Watchdog::minutes(5, "zeroed_wal_start_is_not_treated_as_empty");
    let mut server = Server::start(&[]);
    let mut wire = server.wire();
    for number in 0..8 {
        assert_eq!(wire.say(&format!("SET k{number} v")), "+OK\\r\\n");
    }
    server.kill9();
    for file in std::fs::read_dir(server.data().join("outline")).unwrap() {
        std::fs::remove_file(file.unwrap().path()).unwrap();
    }
    let log = std::fs::OpenOptions::new().write(true).open(server.data().join("log/0000000000000000.log")).unwrap();
    log.write_all_at(&[0; 3 * 4096], 4096).unwrap();
    let refusal = server.try_restart().unwrap_err();
    assert!(refusal.text.contains("proves it was durable"), "{}", refusal.text);
}

/// The last write is lost together with its seal, so only the watermark shows that it was durable.
#[test]
fn zeroed_wal_end_is_not_treated_as_torn() {
    let _watchdog = Watchdog::minutes(5, "zeroed_wal_end_is_not_treated_as_torn");
    let mut server = Server::start(&["--log-file-mb", "2", "--max-value-mb", "1"]);
    for value in ["old-value", "new-value"] {
        assert_eq!(server.wire().say(&format!("SET k {value}")), "+OK\\r\\n");
    }
    skink_tests::wal::wait_for_watermark(server.data(), b"new-value");
    server.kill9();
    skink_tests::wal::lose_end(server.data(), b"new-value");
    let verified = skink_tests::server::verify(server.data());
    assert!(!verified.is_clean && verified.text.contains("watermark"), "{}", verified.text);
    let refusal = server.try_restart().unwrap_err().text;
    assert!(["watermark", "restore a backup", "--accept-data-loss"].iter().all(|it| refusal.contains(it)), "{refusal}");
}
