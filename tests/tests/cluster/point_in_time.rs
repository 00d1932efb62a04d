//! Point-in-time restore in a cluster: a hand-off leaves a gap on one replica, and the others can fill it.

use crate::SMALL;
use skink_tests::server::{Ended, run};
use skink_tests::{Cluster, Server, Watchdog};
use std::path::Path;

fn restore(source: &Path, data: &Path, before: u64) -> Ended {
    run(["restore", source.to_str().unwrap(), "--data", data.to_str().unwrap(), "--before", &before.to_string()])
}

#[test]
#[ignore = "slow: takes several seconds"]
fn handoff_leaves_a_gap_that_another_replica_covers() {
    let _watchdog = Watchdog::minutes(5, "handoff_leaves_a_gap_that_another_replica_covers");
    let mut cluster = Cluster::start(&[SMALL, &["--retention", "1h"]].concat());
    let (leader, absent) = (cluster.leader(), cluster.follower());
    let mut wire = cluster.wire(leader);
    wire.insist_on("SET first 1");
    cluster.checkpoint(absent);
    cluster.kill9(absent);
    // Enough batches for a hand-off, and enough checkpoints to trim them from the log.
    for number in 0..1100 {
        wire.insist_on(&format!("SET key:{number} value"));
    }
    let executed: u64 = cluster.info(leader, "instance").unwrap().parse().unwrap();
    let flush = (executed + 1) << 16;
    wire.insist_on("FLUSHALL");
    wire.insist_on("SET later 1");
    cluster.checkpoint(leader);
    cluster.checkpoint(leader);
    cluster.restart(absent);
    cluster.wait_for_info(absent, "restorable_ranges", |ranges| ranges == "2");
    assert_eq!(cluster.info(leader, "restorable_ranges").as_deref(), Some("1"));
    cluster.kill9_all();

    let data = cluster.folder().join("restored");
    let refused = restore(cluster.server(absent).data(), &data, flush);
    assert!(refused.code == Some(1) && refused.text.contains("in a gap of the history"), "{}", refused.text);
    let restored = restore(cluster.server(leader).data(), &data, flush);
    assert_eq!(restored.code, Some(0), "{}", restored.text);
    assert_eq!(Server::on(&data, &[]).wire().say("DBSIZE"), ":1101\\r\\n");
}
