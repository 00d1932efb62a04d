//! Replicas on disks that are slow enough for their WAL writes to overlap.

use crate::SMALL;
use crate::load::Load;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use skink_tests::cluster::{REPLICAS, others};
use skink_tests::slow_disk::SlowDisk;
use skink_tests::small_disk::SmallDisk;
use skink_tests::wire::request;
use skink_tests::{Cluster, Watchdog, seed};

/// Later writes often overtake earlier ones.
const JITTER_US: u32 = 4000;
/// The number of acknowledged writes that shows that a replica is making progress.
const SOME: u64 = 100;

#[test]
#[ignore = "needs root and mkfs.ext4 to mount a file system and cut its power"]
fn kills_and_power_cuts_lose_nothing() {
    let test = "kills_and_power_cuts_lose_nothing";
    let _watchdog = Watchdog::minutes(5, test);
    let (disk, slow) = (SmallDisk::mount_that_stalls(600), SlowDisk::new(JITTER_US));
    let mut cluster = Cluster::start_on(SMALL, |_, replica| disk.path(&format!("data-{replica}")));
    cluster.move_to_slow_disks([&slow; 3]);
    let mut load = Load::new(&cluster, 4, seed(test));
    for round in 0..6 {
        load.during(|progress| {
            progress.wait_for(&REPLICAS, SOME);
            if round % 3 == 0 {
                let leader = cluster.leader();
                cluster.kill9(leader);
                cluster.restart(leader);
                progress.wait_for(&REPLICAS, SOME);
            }
            cluster.kill9_all();
            if round % 2 == 0 {
                disk.cut_power();
            }
            REPLICAS.into_iter().for_each(|replica| cluster.server(replica).assert_verifies());
            cluster.restart_all();
        });
        load.check(&cluster);
    }
    cluster.finish();
}

/// Returns a cluster in which each replica has its own disk.
fn on_own_disks() -> (Cluster, [SlowDisk; 3]) {
    let (mut cluster, disks) = (Cluster::start(SMALL), REPLICAS.map(|_| SlowDisk::new(0)));
    cluster.move_to_slow_disks(disks.each_ref());
    for replica in REPLICAS {
        assert_eq!(cluster.wire(replica).insist_on("SET old 1"), "+OK\\r\\n");
    }
    (cluster, disks)
}

#[test]
#[ignore = "runs last, because it fails on any error reply"]
fn follower_with_a_stalled_disk_holds_up_nobody_and_buffers_little() {
    const WRITTEN_MIB: usize = 200;
    let _watchdog = Watchdog::minutes(5, "follower_with_a_stalled_disk_holds_up_nobody_and_buffers_little");
    let (cluster, disks) = on_own_disks();
    let stalled = cluster.follower();
    let before = cluster.server(stalled).anonymous_memory();
    disks[stalled - 1].stall(true);
    let mut wires: Vec<_> = others(stalled).into_iter().map(|replica| cluster.wire(replica)).collect();
    let (mut random, mut value) = (StdRng::seed_from_u64(1), vec![0; 512 << 10]);
    for number in 0..2 * WRITTEN_MIB {
        random.fill_bytes(&mut value);
        assert_eq!(wires[number % 2].call(&[b"SET", b"long", &value]), b"+OK\r\n");
        assert_eq!(wires[1 - number % 2].say("INCR count"), format!(":{}\\r\\n", number + 1));
    }
    let grown_mib = cluster.server(stalled).anonymous_memory().saturating_sub(before) >> 20;
    disks[stalled - 1].stall(false);
    assert!(grown_mib < WRITTEN_MIB as u64 / 2, "{grown_mib} MiB");
    assert_eq!(cluster.wire(stalled).insist_on("INCRBY count 0"), format!(":{}\\r\\n", 2 * WRITTEN_MIB));
    cluster.finish();
}

#[test]
#[ignore = "runs last, because it fails on any error reply"]
fn reads_are_answered_while_no_disk_completes_a_write() {
    let _watchdog = Watchdog::minutes(5, "reads_are_answered_while_no_disk_completes_a_write");
    let (cluster, disks) = on_own_disks();
    let mut writer = cluster.wire(cluster.leader());
    // These show the replicas that their disks are slow.
    (0..50).for_each(|_| writer.exchange("SET new 1", "+OK"));
    let mut readers = REPLICAS.map(|replica| cluster.wire(replica));
    // A follower may wait for its own write of a decided value.
    readers.iter_mut().for_each(|reader| assert_eq!(reader.say("GET new"), "$1\\r\\n1\\r\\n"));
    disks.iter().for_each(|disk| disk.stall(true));
    writer.send(&request(&[b"SET", b"new", b"2"]));
    // A long stall would end the leadership.
    for _ in 0..5 {
        for reader in &mut readers {
            assert_eq!([reader.say("GET old"), reader.say("GET new")], ["$1\\r\\n1\\r\\n"; 2]);
        }
    }
    disks.iter().for_each(|disk| disk.stall(false));
    assert_eq!(writer.reply(), b"+OK\r\n");
    readers.iter_mut().for_each(|reader| assert_eq!(reader.say("GET new"), "$1\\r\\n2\\r\\n"));
    cluster.finish();
}
