//! Removing data always frees a disk that Skink has filled, and a replica whose disk can hold the data catches up (S6).

use super::disk::{DISK_MB, OPTIONS, start};
use super::{assert_flush_restores_service, assert_starts, retry, send_all, start_of};
use rand::Rng;
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::small_disk::SmallDisk;
use skink_tests::{Cluster, Server, Watchdog, Wire};
use std::time::Duration;

/// Sends `count` commands, a thousand at a time, and checks the start of each reply.
fn repeat(wire: &mut Wire, count: usize, command: impl Fn(usize) -> String, expected: &str) {
    for first in (0..count).step_by(1000) {
        for (reply, number) in send_all(wire, (first..count.min(first + 1000)).map(&command)).iter().zip(first..) {
            assert!(reply.starts_with(expected), "command {number} of {count}: {reply}");
        }
    }
}

/// Writes incompressible values until they are refused for a whole second, so that nothing is left to reclaim.
fn fill_up(wire: &mut Wire) {
    let (mut value, mut number, mut refusals) = (vec![0; 50_000], 0, 0);
    while refusals < 20 {
        rand::rng().fill_bytes(&mut value);
        let reply = start_of(&wire.insist(&[b"SET", format!("long:{number}").as_bytes(), &value]));
        if reply == "+OK" {
            (number, refusals) = (number + 1, 0);
        } else {
            assert_starts(&reply, "-DISKFULL ");
            refusals += 1;
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

fn assert_accepts_writes(server: &Server) {
    let write = || server.wire().say("SET new value");
    wait_until("a write", || write().starts_with("+OK"), write);
}

/// The deletes spread over all segments, and leave only a small part of each dead.
#[test]
#[ignore = "needs root to mount a file system"]
fn deleting_short_keys_frees_a_full_disk() {
    const KEYS: usize = 80_000;
    let _watchdog = Watchdog::minutes(5, "deleting_short_keys_frees_a_full_disk");
    let disk = SmallDisk::mount(2 * DISK_MB);
    let server = Server::on(&disk.path("data"), OPTIONS);
    let wire = &mut server.wire();
    repeat(wire, KEYS, |number| format!("SET short:{number} v"), "+OK");
    fill_up(wire);
    wire.exchange("EXPIRE long:0 0; EXPIRE long:1 3600", ":1; :1");
    repeat(wire, KEYS, |number| format!("DEL short:{number}"), ":1");
    assert_accepts_writes(&server);
}

/// Each pop writes its job again, to a delivery record.
#[test]
#[ignore = "needs root to mount a file system"]
fn popping_jobs_frees_a_full_disk() {
    const JOBS: usize = 12_000;
    let _watchdog = Watchdog::minutes(5, "popping_jobs_frees_a_full_disk");
    let disk = SmallDisk::mount(2 * DISK_MB);
    let server = Server::on(&disk.path("data"), OPTIONS);
    let wire = &mut server.wire();
    repeat(wire, JOBS, |number| format!("LPUSH queue:jobs {number:0500}"), ":");
    fill_up(wire);
    repeat(wire, JOBS, |_| "RPOP queue:jobs".to_string(), "$500");
    assert_accepts_writes(&server);
}

#[test]
#[ignore = "needs root to mount a file system"]
fn replica_catches_up_with_peers_that_have_freed_their_disks() {
    let _watchdog = Watchdog::minutes(5, "replica_catches_up_with_peers_that_have_freed_their_disks");
    let (disks, mut cluster) = start([DISK_MB; 3]);
    let (follower, wire) = (cluster.follower(), &mut cluster.wire(cluster.leader()));
    let pairs = |number| (0..10).map(|part| format!(" short:{number}:{part} v")).collect::<String>();
    repeat(wire, 20_000, |number| format!("MSET{}", pairs(number)), "+OK");
    fill_up(wire);
    cluster.kill9(follower);
    wire.exchange("FLUSHALL", "+OK");
    // Each write is a batch, so the follower lags far enough for a hand-off.
    for number in 0..3000 {
        let request = format!("SET new:{number} v");
        // The space returns in steps.
        if !wire.say(&request).starts_with("+OK") {
            retry(&cluster, cluster.leader_of(&others(follower)), &request, "+OK");
        }
    }
    cluster.restart(follower);
    // It can start again at any point of its recovery.
    std::thread::sleep(Duration::from_secs(1));
    cluster.kill9(follower);
    let free = rustix::fs::statvfs(disks[follower - 1].path("")).map(|it| it.f_bavail * it.f_frsize).unwrap();
    assert!(free > 512 << 10, "the hand-off has left only {free} bytes");
    cluster.restart(follower);
    assert_serves(&cluster, follower, 3000);
    cluster.finish();
}

fn assert_serves(cluster: &Cluster, replica: usize, keys: usize) {
    cluster.wait_for_info(replica, "ready", |ready| ready == "1");
    retry(cluster, replica, "DBSIZE", &format!(":{keys}\\r"));
    retry(cluster, replica, "SET new:0 v", "+OK");
}

/// Each rename copies the value, which did not exist when the other replica admitted it.
#[test]
#[ignore = "needs root to mount a file system"]
fn renames_of_a_value_that_another_replica_is_writing_fill_no_disk() {
    const RENAMES: usize = 300;
    let _watchdog = Watchdog::minutes(5, "renames_of_a_value_that_another_replica_is_writing_fill_no_disk");
    let (_disks, cluster) = start([DISK_MB; 3]);
    let followers = others(cluster.leader());
    let (mut writer, mut renamer) = (cluster.wire(followers[0]), cluster.wire(followers[1]));
    for round in 0..5 {
        writer.send(format!("SETRANGE {round}:0 2000000 x\r\n").as_bytes());
        std::thread::sleep(Duration::from_micros(250 * round));
        send_all(&mut renamer, (0..RENAMES).map(|number| format!("RENAME {round}:{number} {round}:{}", number + 1)));
        writer.reply();
        REPLICAS.into_iter().for_each(|replica| retry(&cluster, replica, "SET small v", "+OK"));
    }
    assert_flush_restores_service(&cluster, 2_000_000);
    cluster.finish();
}
