//! Writes are admitted by their size.

use super::{assert_flush_restores_service, assert_starts, fill, retry, send_all, start_of, transaction};
use rand::Rng;
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::small_disk::SmallDisk;
use skink_tests::wire::request;
use skink_tests::{Cluster, Watchdog};

pub(super) const OPTIONS: &[&str] = &["--segments", "32", "--log-file-mb", "8", "--max-value-mb", "2"];
/// About 40 MiB of this are left for data.
pub(super) const DISK_MB: u32 = 64;

pub(super) fn start(mb: [u32; 3]) -> ([SmallDisk; 3], Cluster) {
    let disks = mb.map(SmallDisk::mount);
    let cluster = Cluster::start_on(OPTIONS, |_, replica| disks[replica - 1].path("data"));
    (disks, cluster)
}

fn copies(source: &str, count: usize) -> impl Iterator<Item = String> {
    (0..count).map(move |number| format!("COPY {source} {source}:{number}"))
}

#[test]
#[ignore = "needs root to mount a file system"]
fn request_that_does_not_fit_has_no_effect() {
    let _watchdog = Watchdog::minutes(5, "request_that_does_not_fit_has_no_effect");
    let (_disks, cluster) = start([DISK_MB; 3]);
    let wire = &mut cluster.wire(cluster.follower());
    assert_starts(&fill(wire, 20_000, 4000), "-DISKFULL ");
    // The copied value does not exist when the transaction is admitted.
    let create = ["SETRANGE long 2000000 x".to_string()];
    assert_starts(&transaction(wire, create.into_iter().chain(copies("long", 30))), "-DISKFULL ");
    wire.exchange("DBSIZE; SETRANGE long 2000000 x", ":0; :2000001");
    assert_starts(&transaction(wire, copies("long", 30)), "-DISKFULL ");
    wire.exchange(&format!("RPUSH names{}", " long".repeat(30)), ":30");
    wire.exchange("SORT names BY nosort GET * STORE values; DBSIZE", "-DISKFULL; :2");

    // Each pending entry repeats its consumer's name. One read would stop at its portion, which fits.
    send_all(wire, vec!["XADD stream * a b".to_string(); 1000]);
    wire.exchange("XGROUP CREATE stream group 0", "+OK");
    let read = format!("XREADGROUP GROUP group {} STREAMS stream >", "c".repeat(60_000));
    assert_starts(&transaction(wire, std::iter::repeat_n(read, 2)), "-DISKFULL ");
    // The average length of the members hides the long one.
    let short: String = (1..1000).map(|number| format!(" {number} {number}")).collect();
    wire.exchange(&format!("ZADD skewed 0 {}{short}", "m".repeat(60_000)), ":1000");
    assert_starts(&transaction(wire, (0..500).map(|number| format!("ZRANGESTORE {number} skewed 0 0"))), "-DISKFULL ");

    // A draft may use most of the disk, and deleting its keys makes space for the next.
    for _ in 0..2 {
        let attempt = || fill(&mut cluster.wire(1), 30, 1_000_000);
        wait_until("space for the script", || attempt() == ":1", attempt);
        let keys: String = (1..=30).map(|number| format!(" key{number}")).collect();
        wire.exchange(&format!("DEL{keys}"), ":30");
    }
    cluster.finish();
}

#[test]
#[ignore = "needs root to mount a file system"]
fn writes_in_flight_at_all_replicas_count_together() {
    let _watchdog = Watchdog::minutes(5, "writes_in_flight_at_all_replicas_count_together");
    let (_disks, cluster) = start([DISK_MB; 3]);
    std::thread::scope(|scope| {
        for (client, replica) in REPLICAS.repeat(4).into_iter().enumerate() {
            let mut wire = cluster.wire(replica);
            scope.spawn(move || {
                let pad = |number| format!("SETRANGE {client}:{number} 2000000 x");
                let first = transaction(&mut wire, (0..8).map(pad));
                for reply in send_all(&mut wire, (8..16).map(pad)).into_iter().chain([first]) {
                    assert!(reply.starts_with([':', '*']) || reply.starts_with("-DISKFULL "), "{reply}");
                }
            });
        }
    });
    assert_flush_restores_service(&cluster, 2_000_000);
    cluster.finish();
}

/// Each pop copies its job to a delivery record, and the average length of the jobs hides the long ones.
#[test]
#[ignore = "needs root to mount a file system"]
fn queue_with_long_jobs_can_be_emptied_on_a_full_disk() {
    let _watchdog = Watchdog::minutes(5, "queue_with_long_jobs_can_be_emptied_on_a_full_disk");
    let (_disks, cluster) = start([DISK_MB; 3]);
    let wire = &mut cluster.wire(1);
    wire.exchange(&format!("LPUSH queue:jobs{}", " short".repeat(10_000)), ":10000");
    let job = vec![b'j'; 1_000_000];
    let pushes = std::iter::repeat_with(|| wire.call(&[b"LPUSH", b"queue:jobs", &job]));
    let mut left = pushes.take_while(|reply| reply.starts_with(b":")).count();
    assert!(left > 10, "{left} jobs");
    while left > 0 {
        for reply in send_all(wire, vec!["LPOP queue:jobs".to_string(); left]) {
            assert!(reply.starts_with("$1000000") || reply.starts_with("-DISKFULL "), "{reply}");
            left -= usize::from(reply.starts_with('$'));
        }
    }
    assert_flush_restores_service(&cluster, 2_000_000);
}

/// The WAL takes the space, and has not grown enough for a regular checkpoint.
#[test]
#[ignore = "needs root to mount a file system"]
fn refused_write_makes_all_replicas_reclaim_space() {
    let _watchdog = Watchdog::minutes(5, "refused_write_makes_all_replicas_reclaim_space");
    let (_disks, cluster) = start([DISK_MB; 3]);
    let mut message = vec![0; 1_000_000];
    rand::rng().fill_bytes(&mut message);
    let wire = &mut cluster.wire(1);
    (0..30).for_each(|_| assert_eq!(start_of(&wire.insist(&[b"PUBLISH", b"channel", &message])), ":0"));
    let attempt = || fill(&mut cluster.wire(1), 32, 1_000_000);
    wait_until("space for the script", || attempt() == ":1", attempt);
    cluster.finish();
}

#[test]
#[ignore = "needs root to mount a file system"]
fn one_small_disk_does_not_stop_a_quorum_with_space() {
    let _watchdog = Watchdog::minutes(5, "one_small_disk_does_not_stop_a_quorum_with_space");
    // As a follower, and as the leader.
    for small in [1, 3] {
        let (_disks, mut cluster) = start(REPLICAS.map(|replica| if replica == small { DISK_MB } else { 300 }));
        cluster.make_leader(3);
        cluster.assert_states_equal();
        assert_eq!(fill(&mut cluster.wire(2), 80, 1_000_000), ":1", "{}", cluster.server(3).log());
        for replica in others(small) {
            retry(&cluster, replica, "DBSIZE", ":80");
            assert_eq!(fill(&mut cluster.wire(replica), 1, 1), ":1");
        }
        // The replica that is left behind says so.
        retry(&cluster, small, "GET key2", "-TRYAGAIN this replica has a full disk");
        retry(&cluster, small, "SET k v", "-DISKFULL");
    }
}

#[test]
#[ignore = "needs root to mount a file system"]
fn leader_with_space_refuses_what_its_followers_cannot_store() {
    let _watchdog = Watchdog::minutes(5, "leader_with_space_refuses_what_its_followers_cannot_store");
    let (_disks, mut cluster) = start([DISK_MB, DISK_MB, 300]);
    cluster.make_leader(3);
    cluster.assert_states_equal();
    let wire = &mut cluster.wire(3);
    assert_starts(&fill(wire, 80, 1_000_000), "-DISKFULL ");
    let replies = send_all(wire, (0..80).map(|number| format!("SETRANGE {number} 1000000 x")));
    assert_starts(&replies[79], "-DISKFULL ");
    assert_flush_restores_service(&cluster, 2_000_000);
    cluster.finish();
}

#[test]
#[ignore = "needs root to mount a file system"]
fn leader_that_refuses_writes_does_not_stop_scripts() {
    let _watchdog = Watchdog::minutes(5, "leader_that_refuses_writes_does_not_stop_scripts");
    let (disks, mut cluster) = start([DISK_MB; 3]);
    cluster.make_leader(3);
    cluster.assert_states_equal();
    // This leaves a part of the reserve, so that nothing blocks the leader.
    disks[2].put("reserve", 3 << 20);
    disks[2].put("ballast", usize::MAX);
    disks[2].remove("reserve");
    cluster.wait_for_info(3, "writes_refused_for_disk_space", |refuses| refuses == "1");
    let attempt = || fill(&mut cluster.wire(1), 1, 1);
    wait_until("another leader to run the script", || attempt() == ":1", attempt);
}

#[test]
#[ignore = "needs root to mount a file system"]
fn copies_of_a_value_that_a_script_is_writing_fill_no_disk() {
    let _watchdog = Watchdog::minutes(5, "copies_of_a_value_that_a_script_is_writing_fill_no_disk");
    let (_disks, cluster) = start([DISK_MB; 3]);
    let (mut caller, mut wire) = (cluster.wire(cluster.leader()), cluster.wire(cluster.follower()));
    caller.send(&request(&[b"EVAL", b"redis.call('SETRANGE', 'long', 2000000, 'x') for i = 1, 3e6 do end", b"0"]));
    // If the copies miss the script's first 0.2 s, the test is weaker but still passes.
    std::thread::sleep(std::time::Duration::from_millis(30));
    send_all(&mut wire, copies("long", 60));
    caller.reply();
    assert_flush_restores_service(&cluster, 2_000_000);
}
