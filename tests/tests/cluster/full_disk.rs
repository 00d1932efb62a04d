//! Full disks. If one replica's disk is full, the others continue, and it recovers once space is freed. If all are
//! full, writes are refused and reads continue.

use crate::SMALL;
use crate::load::Load;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::small_disk::SmallDisk;
use skink_tests::wire::is_disconnect;
use skink_tests::{Cluster, Watchdog, seed};
use std::collections::BTreeSet;
use std::time::Duration;

const DISK_MB: u32 = 80;
/// The replica whose disk is full.
const FULL: usize = 2;

fn options() -> Vec<&'static str> {
    [SMALL, &["--checkpoint-log-mb", "4", "--request-timeout-ms", "1500", "--workers", "2"]].concat()
}

/// Writes through another replica until the full one needs more disk space, unless it is already waiting for some.
fn need_room(cluster: &Cluster) {
    let waits = || cluster.info(FULL, "writes_wait_for_disk_space").as_deref() == Some("1");
    if waits() {
        return;
    }
    let mut wire = cluster.wire(others(FULL)[0]);
    let needed = (0..2000).find(|number| {
        // The leader refuses writes that do not fit in its WAL, and executes those that do.
        let reply = wire.call(&[b"SET", format!("filling:{number}").as_bytes(), &[b'v'; 20_000]]);
        reply.starts_with(b"-DISKFULL") || waits()
    });
    assert!(needed.is_some(), "the disk did not fill up");
}

/// Returns whether `answer` is the expected reply to `GET k`.
fn serves(answer: &str) -> bool {
    answer == "$1\\r\\nv\\r\\n"
}

/// Returns whether a read was refused because the WAL has no space for decided entries. `Wire::say` escapes the
/// apostrophe.
fn lacks_disk_space(answer: &str) -> bool {
    answer.starts_with("-TRYAGAIN this replica has a full disk and has not received")
}

/// Returns every leader that `replicas` report over the next seven seconds.
fn leaders_of(cluster: &Cluster, replicas: &[usize]) -> BTreeSet<String> {
    let looks = (0..70).inspect(|_| std::thread::sleep(Duration::from_millis(100)));
    looks.flat_map(|_| replicas.iter().filter_map(|replica| cluster.info(*replica, "leader_id"))).collect()
}

#[test]
#[ignore = "needs root to mount a file system"]
fn one_full_disk_does_not_stop_cluster() {
    let test = "one_full_disk_does_not_stop_cluster";
    let _watchdog = Watchdog::minutes(5, test);
    let disk = SmallDisk::mount(DISK_MB);
    let mut cluster = Cluster::start_on(&options(), |folder, replica| match replica {
        FULL => disk.path("data"),
        _ => folder.join(format!("data-{replica}")),
    });
    let mut load = Load::new(&cluster, 3, seed(test));
    for round in 0..3 {
        // As a follower, and as the leader.
        cluster.make_leader(if round == 2 { FULL } else { FULL + 1 });
        load.during(|progress| {
            progress.wait_for(&REPLICAS, 50);
            disk.put("ballast", usize::MAX);
            progress.wait_for(&others(FULL), 100);
            std::thread::sleep(Duration::from_millis(1500));
            progress.wait_for(&others(FULL), 300);
            if round == 2 {
                need_room(&cluster);
                // The full replica was the leader. Another one takes over and stays the leader.
                cluster.leader_of(&others(FULL));
                let leaders = leaders_of(&cluster, &others(FULL));
                assert!(!leaders.is_empty() && !leaders.contains(&FULL.to_string()), "{leaders:?}");
                progress.wait_for(&others(FULL), 100);
            }
            if round == 1 {
                // The cluster also tolerates the full replica being killed.
                cluster.kill9(FULL);
                progress.wait_for(&others(FULL), 100);
            }
            disk.remove("ballast");
            if !cluster.server_mut(FULL).is_alive() {
                assert!(round == 1 || cluster.server(FULL).log().contains("the disk is full"));
                cluster.restart(FULL);
            }
            progress.wait_for(&REPLICAS, 50);
        });
        load.check(&cluster);
    }
    cluster.finish();
}

#[test]
#[ignore = "needs root to mount a file system"]
fn shutdown_with_full_disk_exits_with_fault() {
    let _watchdog = Watchdog::minutes(5, "shutdown_with_full_disk_exits_with_fault");
    let disk = SmallDisk::mount(DISK_MB);
    let mut cluster = Cluster::start_on(&options(), |folder, replica| match replica {
        FULL => disk.path("data"),
        _ => folder.join(format!("data-{replica}")),
    });
    cluster.make_leader(FULL + 1);
    assert_eq!(cluster.wire(FULL).say("SET k v"), "+OK\\r\\n");
    assert_eq!(cluster.info(FULL, "writes_refused_for_disk_space").as_deref(), Some("0"));
    disk.put("ballast", usize::MAX);
    cluster.wait_for_info(FULL, "writes_refused_for_disk_space", |refuses| refuses == "1");
    need_room(&cluster);
    assert_eq!(cluster.server_mut(FULL).terminate().code(), Some(3), "{}", cluster.server(FULL).log());
    disk.remove("ballast");
    cluster.restart(FULL);
    cluster.finish();
}

#[test]
#[ignore = "needs root to mount a file system"]
fn all_disks_full_refuses_writes_serves_reads() {
    let test = "all_disks_full_refuses_writes_serves_reads";
    let _watchdog = Watchdog::minutes(5, test);
    let disks: Vec<SmallDisk> = REPLICAS.iter().map(|_| SmallDisk::mount(DISK_MB)).collect();
    let cluster = Cluster::start_on(&options(), |_, replica| disks[replica - 1].path("data"));
    assert_eq!(cluster.wire(1).say("SET k v"), "+OK\\r\\n");
    let mut load = Load::new(&cluster, 2, seed(test));
    load.during(|progress| {
        progress.wait_for(&REPLICAS, 50);
        disks.iter().for_each(|disk| disk.put("ballast", usize::MAX));
        for replica in REPLICAS {
            let write = || cluster.wire(replica).say("SET more v");
            wait_until("writes to be refused", || write().starts_with("-DISKFULL "), write);
        }
        // Check repeatedly, for longer than it would take a replaceable leader to step down.
        for _ in 0..5 {
            std::thread::sleep(Duration::from_millis(300));
            let read = || REPLICAS.map(|replica| cluster.wire(replica).say("GET k"));
            // A WAL that filled up slightly before the others has no space for their last decided entries.
            let is_right = |answers: &[String; 3]| {
                let served = answers.iter().filter(|answer| serves(answer)).count();
                served >= 2 && answers.iter().all(|answer| serves(answer) || lacks_disk_space(answer))
            };
            wait_until("reads at full disks", || is_right(&read()), || format!("{:?}", read()));
        }
        disks.iter().for_each(|disk| disk.remove("ballast"));
        progress.wait_for(&REPLICAS, 50);
    });
    load.check(&cluster);
    cluster.finish();
}

#[test]
#[ignore = "needs root to mount a file system"]
fn replica_with_earliest_full_wal_refuses_reads() {
    let test = "replica_with_earliest_full_wal_refuses_reads";
    let _watchdog = Watchdog::minutes(5, test);
    let disks: Vec<SmallDisk> = REPLICAS.iter().map(|_| SmallDisk::mount(DISK_MB)).collect();
    let cluster = Cluster::start_on(&options(), |_, replica| disks[replica - 1].path("data"));
    assert_eq!(cluster.wire(FULL).say("SET k v"), "+OK\\r\\n");
    let read = |replica| cluster.wire(replica).say("GET k");
    // The value is incompressible, so that a few writes fill a WAL file.
    let mut value = vec![0; 200_000];
    StdRng::seed_from_u64(seed(test)).fill_bytes(&mut value);
    let write = || cluster.wire(others(FULL)[0]).call(&[b"SET", b"more", &value]).escape_ascii().to_string();
    let is_behind = || write().starts_with("+OK") && lacks_disk_space(&read(FULL));
    disks[FULL - 1].put("ballast", usize::MAX);
    wait_until("one log to end", is_behind, || format!("{} {}", write(), read(FULL)));
    others(FULL).iter().for_each(|replica| disks[replica - 1].put("ballast", usize::MAX));
    wait_until("writes to be refused", || write().starts_with("-DISKFULL "), write);
    let is_right = || lacks_disk_space(&read(FULL)) && others(FULL).into_iter().all(|replica| serves(&read(replica)));
    wait_until("reads at full disks", is_right, || format!("{:?}", REPLICAS.map(read)));
    disks.iter().for_each(|disk| disk.remove("ballast"));
    wait_until("reads at all", || REPLICAS.into_iter().all(|replica| serves(&read(replica))), || read(FULL));
    cluster.finish();
}

#[test]
#[ignore = "needs root to mount a file system"]
fn full_replica_sends_sentinel_clients_elsewhere() {
    let _watchdog = Watchdog::minutes(5, "full_replica_sends_sentinel_clients_elsewhere");
    let disk = SmallDisk::mount(DISK_MB);
    let options = [&options()[..], &["--sentinel-listen", "127.0.0.1:0"]].concat();
    let cluster = Cluster::start_on(&options, |folder, replica| match replica {
        FULL => disk.path("data"),
        _ => folder.join(format!("data-{replica}")),
    });
    let mut wire = cluster.wire(FULL);
    wire.insist_on("SET k v");
    disk.put("ballast", usize::MAX);
    let request = skink_tests::wire::request(&[b"SET", b"k", &[b'v'; 20_000]]);
    let wire = std::cell::RefCell::new(wire);
    let is_closed = || {
        let wire = &mut *wire.borrow_mut();
        wire.try_send(&request).and_then(|()| wire.try_reply()).is_err_and(|error| is_disconnect(&error))
    };
    wait_until("the connection to be closed", is_closed, || cluster.server(FULL).log());
    assert!(cluster.info(FULL, "replica_state").is_some(), "the replica must still answer administrators");
    cluster.wire(others(FULL)[0]).insist_on("SET k w");
}
