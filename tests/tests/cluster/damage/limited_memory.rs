//! Collections that are much larger than the memory, so that their trees are written back and evicted all the time.

use super::{Supervisor, files, is_ready, repairs};
use crate::client::is_refused;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use skink_tests::cluster::{PATIENCE, REPLICAS, others, wait_until};
use skink_tests::wire::request;
use skink_tests::{Cluster, Watchdog, seed};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

const OPTIONS: &[&str] = &["--segments", "64", "--log-file-mb", "4", "--max-value-mb", "1"];
const VALUE_LEN: usize = 8000;
/// The number of items in one pipeline.
const PIPELINE: usize = 100;

/// Numbered items. Each is a field of a hash, a member of a sorted set and an element of a list.
struct Items {
    /// How often each has been overwritten.
    versions: Vec<u32>,
    random: StdRng,
}

impl Items {
    fn value(&self, item: usize) -> String {
        format!("{item:012}{:08}", self.versions[item]).repeat(VALUE_LEN / 20)
    }

    /// Returns the requests that store an item's current version. They may be repeated.
    fn writes(&self, item: usize) -> [Vec<u8>; 3] {
        let (number, value, version) = (item.to_string(), self.value(item), self.versions[item].to_string());
        [["HSET", "hash", &number, &value], ["ZADD", "sorted", &version, &number], ["LSET", "list", &number, &version]]
            .map(|words| request(&words.map(str::as_bytes)))
    }

    /// Sends a pipeline until all of it has succeeded, and returns the replies.
    fn send(cluster: &Cluster, replica: usize, requests: &[Vec<u8>]) -> Vec<String> {
        let began = Instant::now();
        loop {
            let mut wire = cluster.wire(replica);
            wire.send(&requests.concat());
            let replies: Vec<String> = requests.iter().map(|_| String::from_utf8(wire.reply()).unwrap()).collect();
            let Some(error) = replies.iter().find(|reply| reply.starts_with('-')) else { return replies };
            assert!((is_refused(error) || error.starts_with("-UNCERTAIN")) && began.elapsed() < PATIENCE, "{error}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn store(&self, cluster: &Cluster, replica: usize, items: &[usize]) {
        for items in items.chunks(PIPELINE) {
            Items::send(cluster, replica, &Vec::from_iter(items.iter().flat_map(|item| self.writes(*item))));
        }
    }

    fn choose(&mut self) -> Vec<usize> {
        (0..self.versions.len() / 32).map(|_| self.random.random_range(0..self.versions.len())).collect()
    }

    /// Overwrites a random part of the items, and returns those.
    fn overwrite(&mut self, cluster: &Cluster, replica: usize) -> Vec<usize> {
        let items = self.choose();
        items.iter().for_each(|item| self.versions[*item] += 1);
        self.store(cluster, replica, &items);
        items
    }

    fn check(&self, cluster: &Cluster, replica: usize, items: &[usize]) {
        for items in items.chunks(PIPELINE) {
            let reads = items.iter().map(usize::to_string).flat_map(|number| {
                [["HGET", "hash"], ["ZSCORE", "sorted"], ["LINDEX", "list"]]
                    .map(|[command, key]| request(&[command, key, &number].map(str::as_bytes)))
            });
            for (item, replies) in items.iter().zip(Items::send(cluster, replica, &Vec::from_iter(reads)).chunks(3)) {
                let version = self.versions[*item].to_string();
                let expected = [&self.value(*item), &version, &version].map(|it| format!("${}\r\n{it}\r\n", it.len()));
                assert!(replies == expected, "item {item} at replica {replica}: {:.60?}", replies);
            }
        }
    }
}

/// Restarts the leader, and writes there while it recovers. Returns whether it has received a hand-off.
fn write_during_a_recovery(cluster: &mut Cluster, items: &mut Items) -> bool {
    // The leader may still be the donor of both peers, which would restart without it.
    REPLICAS.into_iter().for_each(|replica| cluster.wait_for_info(replica, "ready", |ready| ready == "1"));
    let late = cluster.leader();
    items.overwrite(cluster, late);
    cluster.kill9(late);
    let missed = items.overwrite(cluster, cluster.leader_of(&others(late)));
    let old_log_len = cluster.server(late).log().len();
    cluster.restart(late);
    items.overwrite(cluster, late);
    items.check(cluster, late, &missed);
    let log = || cluster.server(late).log().split_off(old_log_len);
    wait_until("the end of the recovery", || is_ready(cluster, late), log);
    log().contains("hand-off complete")
}

/// Each replica has `SKINK_MEMORY_MB` MiB, by default 128.
#[test]
#[ignore = "needs root and a memory cgroup"]
fn collections_of_four_times_the_memory_survive_kills_a_handoff_and_a_repair() {
    let test = "collections_of_four_times_the_memory_survive_kills_a_handoff_and_a_repair";
    let _watchdog = Watchdog::minutes(25, test);
    let mib: u64 = std::env::var("SKINK_MEMORY_MB").map_or(128, |mib| mib.parse().unwrap());
    // The default temporary directory may be in memory.
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut cluster = Cluster::start_on(OPTIONS, |_, replica| folder.path().join(replica.to_string()));
    cluster.limit_memory([mib; 3]);
    let count = (4 * mib as usize) * (1 << 20) / VALUE_LEN;
    let mut items = Items { versions: vec![0; count], random: StdRng::seed_from_u64(seed(test)) };
    let push = request(&[vec![&b"RPUSH"[..], b"list"], vec![b"0"; 10_000]].concat());
    (0..count.div_ceil(10_000)).for_each(|_| drop(Items::send(&cluster, 1, std::slice::from_ref(&push))));
    items.store(&cluster, cluster.leader(), &Vec::from_iter(0..count));

    // Only the WALs have the latest writes.
    let written = items.overwrite(&cluster, cluster.leader());
    cluster.kill9_all();
    cluster.restart_all();
    items.check(&cluster, cluster.follower(), &written);

    // The replica writes to its own trees while the hand-off delivers them. It replays instead if no donor answers in
    // time, which happens on a busy machine.
    assert!((0..5).any(|_| write_during_a_recovery(&mut cluster, &mut items)), "no recovery has used a hand-off");

    // Writes find the corruption while other nodes of their trees are dirty.
    let damaged = cluster.follower();
    cluster.checkpoint(damaged);
    let segments = files(&cluster.server(damaged).data().join("segments"));
    let file = std::fs::File::options().write(true).open(&segments[segments.len() / 2]).unwrap();
    file.write_all_at(&vec![0xaa; 2 << 20], 4096).unwrap();
    let (writer, mut supervisor) = (others(damaged)[0], Supervisor::of(&[damaged]));
    let mut written = items.overwrite(&cluster, writer);
    supervisor.until(&mut cluster, "the start of the repair", |cluster| {
        let has_begun = repairs(cluster, damaged, "segment") > Some(0);
        if !has_begun {
            written = items.overwrite(cluster, writer);
        }
        has_begun
    });
    supervisor.until_healed(&mut cluster);
    items.check(&cluster, damaged, &written);

    let sample = items.choose();
    REPLICAS.into_iter().for_each(|replica| items.check(&cluster, replica, &sample));
    cluster.finish();
}
