//! Automatic checkpoints, batching, group commit and the connection throttle on a standalone server.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use skink_tests::wire::{pipeline, request};
use skink_tests::{Server, Watchdog, Wire, seed};
use std::time::Duration;

/// Options for a data directory with few, small files.
const SMALL: [&str; 6] = ["--segments", "4", "--log-file-mb", "2", "--max-value-mb", "1"];
/// A value length of which about ten fill a MiB.
const LONG: usize = 100_000;
/// Number of concurrent clients.
const CLIENTS: usize = 64;
/// Number of writes per client.
const ROUNDS: usize = 20;

fn start(more: &[&str]) -> Server {
    Server::start(&[&SMALL, more].concat())
}

/// Returns the numbers of commands, batches and WAL writes since the server started.
fn counts(server: &Server) -> [u64; 3] {
    ["ordered_commands", "ordered_batches", "log_writes"].map(|field| server.info(field))
}

/// Returns the increase of each count.
fn more(before: [u64; 3], after: [u64; 3]) -> [u64; 3] {
    [0, 1, 2].map(|number| after[number] - before[number])
}

/// Checks that the latest checkpoint has every write, so that a restart replays nothing.
fn assert_all_is_in_the_checkpoint(mut server: Server) {
    let keys = server.wire().say("DBSIZE");
    server.kill9();
    server.restart();
    assert_eq!(server.wire().say("DBSIZE"), keys);
    assert_eq!(server.info("recovery_old_batches"), 0);
    server.stop();
    server.assert_verifies();
}

#[test]
fn wal_growth_triggers_checkpoint() {
    let test = "wal_growth_triggers_checkpoint";
    let _watchdog = Watchdog::minutes(5, test);
    let mut random = StdRng::seed_from_u64(seed(test));
    let server = start(&["--checkpoint-log-mb", "1", "--checkpoint-seconds", "3600"]);
    let mut wire = server.wire();
    for round in 1..=3_u64 {
        let mut value = vec![0; LONG];
        // Use incompressible values, so that they keep their size in the WAL, and distinct keys to avoid overwrites.
        for number in 0..(1 << 20) / LONG + 1 {
            assert!(server.info("checkpoints") < round || number > 0);
            random.fill_bytes(&mut value);
            assert_eq!(wire.call(&[b"SET", format!("{round}/{number}").as_bytes(), &value]), b"+OK\r\n");
        }
        server.wait_for_info("checkpoints", |checkpoints| checkpoints >= round);
    }
    // A small write does not trigger another checkpoint.
    let before = server.info("checkpoints");
    assert_eq!(wire.say("SET k v"), "+OK\\r\\n");
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(server.info("checkpoints"), before);
    assert!(server.info("last_checkpoint_instance") < server.info("instance"));
}

#[test]
#[ignore = "slow: takes several seconds"]
fn timer_triggers_checkpoint_only_after_writes() {
    let _watchdog = Watchdog::minutes(5, "timer_triggers_checkpoint_only_after_writes");
    let server = start(&["--checkpoint-seconds", "1"]);
    let mut wire = server.wire();
    for round in 1..=2 {
        assert_eq!(wire.say(&format!("SET {round} v")), "+OK\\r\\n");
        let written = server.info("instance");
        server.wait_for_info("last_checkpoint_instance", |instance| instance >= written);
        // Without further writes, no further checkpoint is taken.
        std::thread::sleep(Duration::from_millis(2500));
        assert_eq!(server.info("checkpoints"), round);
    }
    assert_all_is_in_the_checkpoint(server);
}

#[test]
fn lone_command_gets_its_own_batch() {
    let _watchdog = Watchdog::minutes(5, "lone_command_gets_its_own_batch");
    let server = start(&["--io-threads", "2"]);
    let mut wire = server.wire();
    let before = counts(&server);
    for number in 0..50 {
        assert_eq!(wire.say(&format!("SET k {number}")), "+OK\\r\\n");
    }
    assert_eq!(more(before, counts(&server)), [50, 50, 50]);
}

#[test]
fn concurrent_commands_share_batches_and_wal_writes() {
    let _watchdog = Watchdog::minutes(5, "concurrent_commands_share_batches_and_wal_writes");
    let server = start(&["--io-threads", "4"]);
    let mut wires: Vec<Wire> = (0..CLIENTS).map(|_| server.wire()).collect();
    // Make sure that the server has accepted every connection.
    wires.iter_mut().for_each(|wire| assert_eq!(wire.say("PING"), "+PONG\\r\\n"));
    let before = counts(&server);
    for round in 0..ROUNDS {
        // Pause the server, so that it finds all requests at once when it resumes.
        server.pause();
        for (client, wire) in wires.iter_mut().enumerate() {
            wire.send(&request(&[b"SET", client.to_string().as_bytes(), round.to_string().as_bytes()]));
        }
        server.resume();
        wires.iter_mut().for_each(|wire| assert_eq!(wire.reply(), b"+OK\r\n"));
    }
    let [commands, batches, writes] = more(before, counts(&server));
    eprintln!("{commands} commands, {batches} batches, {writes} log writes");
    assert_eq!(commands, (CLIENTS * ROUNDS) as u64);
    assert!(batches * 4 <= commands, "{commands} commands in {batches} batches");
    // Each I/O thread builds its own batches. Those that wait during one WAL write share the next.
    assert!(writes < batches, "{batches} batches in {writes} log writes");
}

/// A read behind a write shares its place in the log, so it counts the copies that were made ahead of it.
#[test]
fn small_write_overtakes_heavy_writes_which_keep_their_order() {
    const HEAVY: usize = 16;
    const LEN: usize = 5 << 20;
    let _watchdog = Watchdog::minutes(5, "small_write_overtakes_heavy_writes_which_keep_their_order");
    let server = Server::start(&["--segments", "4", "--io-threads", "1"]);
    let mut wires: Vec<Wire> = (0..=HEAVY).map(|_| server.wire()).collect();
    assert_eq!(wires[0].call(&[b"SET", b"big", &vec![0; LEN]]), b"+OK\r\n");
    wires.iter_mut().for_each(|wire| assert_eq!(wire.say("PING"), "+PONG\\r\\n"));
    let copies = Vec::from_iter((0..HEAVY).map(|number| format!("copy{number}")));
    let exists = format!("EXISTS {}", copies.join(" "));
    server.pause();
    for (wire, copy) in wires.iter_mut().zip(&copies) {
        wire.send(&pipeline(&[&format!("COPY big {copy}"), &format!("EXISTS {copy}")]));
    }
    wires[HEAVY].send(&pipeline(&["SET small 1", &exists]));
    server.resume();
    let count = |wire: &mut Wire| String::from_utf8_lossy(&wire.reply()[1..]).trim().parse::<usize>().unwrap();
    assert_eq!(wires[HEAVY].reply(), b"+OK\r\n");
    let ahead = count(&mut wires[HEAVY]);
    assert!(ahead <= 2, "the small write waited for {ahead} heavy ones");
    wires[..HEAVY].iter_mut().for_each(|wire| assert_eq!([count(wire), count(wire)], [1, 1]));
    assert_eq!(wires[0].say(&exists), format!(":{HEAVY}\\r\\n"));
}
