//! Commands near the limits compute for several election timeouts, and the leader stays.

use skink_tests::cluster::REPLICAS;
use skink_tests::small_disk::SmallDisk;
use skink_tests::{Cluster, Watchdog};
use std::path::Path;
use std::time::Duration;

const ELEMENTS: usize = 1_000_000;
const PART: usize = 50_000;

#[test]
#[ignore = "needs root to mount a file system, and builds a set of a million members"]
fn commands_near_the_limits_cause_no_election() {
    let _watchdog = Watchdog::minutes(10, "commands_near_the_limits_cause_no_election");
    // A slow WAL write does cause an election, so keep the disk out of this.
    let disk = SmallDisk::mount(8 << 10);
    let options = ["--segments", "16", "--request-timeout-ms", "60000", "--script-timeout-ms", "300000"];
    let cluster = Cluster::start_on(&options, |_: &Path, replica| disk.path(&format!("data-{replica}")));
    let mut wire = cluster.wire(cluster.leader());
    for start in (0..ELEMENTS).step_by(PART) {
        let members: String = (start..start + PART).map(|number| format!(" {number}")).collect();
        assert!(wire.insist_on(&format!("SADD set{members}")).starts_with(':'));
        assert!(wire.insist_on(&format!("MSET{members}")).starts_with('+'));
    }
    let elections = || REPLICAS.map(|replica| cluster.info(replica, "leader_changes"));
    let before = elections();
    for (command, reply) in [
        ("SUNIONSTORE union set", ":1000000"),
        // This exceeds the work of a logged command, so the leader drafts it and logs its records.
        ("SUNIONSTORE union set set set set set set set set set set", ":1000000"),
        ("SRANDMEMBER set -9999999999", "-ERR the command or transaction needs more than"),
        ("COPY union copy DB 1", ":1"),
        ("SCARD union", ":1000000"),
        ("FLUSHDB", "+OK"),
    ] {
        let found = wire.say(command);
        assert!(found.starts_with(reply), "{command}: {found}");
        // A leader that believes it has stalled resigns within this time.
        std::thread::sleep(Duration::from_secs(1));
        assert_eq!(elections(), before, "{command}");
    }
    cluster.finish();
}
