//! Amplification: short requests that, once in the log, would make every replica use excessive memory or I/O, and again
//! on every replay.

use crate::SMALL;
use skink_tests::cluster::others;
use skink_tests::wire::pipeline;
use skink_tests::{Cluster, Watchdog, Wire};

fn transaction(wire: &mut Wire, commands: impl Iterator<Item = String>) -> String {
    assert_eq!(wire.say("MULTI"), "+OK\\r\\n");
    commands.for_each(|command| assert_eq!(wire.say(&command), "+QUEUED\\r\\n"));
    wire.say("EXEC")
}

#[test]
fn memory_amplifying_transactions_are_refused() {
    let _watchdog = Watchdog::minutes(5, "memory_amplifying_transactions_are_refused");
    let cluster = Cluster::start(SMALL);
    let mut wire = cluster.wire(cluster.follower());
    let refused = transaction(&mut wire, (0..600).map(|key| format!("SETRANGE k{key} 1000000 x")));
    assert!(refused.starts_with("-ERR the changes of one call exceeded the memory limit"), "{refused}");
    let scans = |count| std::iter::repeat_n("SCAN 0".to_string(), count).chain(["SET after 1".to_string()]);
    let refused = transaction(&mut wire, scans(33));
    assert!(refused.starts_with("-ERR a transaction has at most 32 of SCAN"), "{refused}");
    assert_eq!(wire.say("DBSIZE"), ":0\\r\\n");
    assert!(transaction(&mut wire, scans(32)).starts_with("*33"));
    cluster.finish();
}

#[test]
fn amplifying_commands_get_their_own_batches() {
    let _watchdog = Watchdog::minutes(5, "amplifying_commands_get_their_own_batches");
    let cluster = Cluster::start(SMALL);
    let replica = cluster.follower();
    let mut wire = cluster.wire(replica);
    let batches = || cluster.info(replica, "ordered_batches").unwrap().parse::<u64>().unwrap();
    // Each request has keys of its own, because only the first change to a long string rewrites it.
    for requests in [
        &["SETRANGE a# 1000000 x", "SETRANGE b# 1000000 x", "SETRANGE c# 1000000 x"][..],
        &["APPEND a# x"],
        &["EXPIRE b# 1000"],
        &["SETBIT c# 0 1"],
        &["BITOP OR copy a#"],
        // This also applies when the value is not large yet.
        &["SETRANGE new# 1000000 x", "APPEND new# x"],
    ] {
        let numbered = |number: u8| requests.iter().map(move |request| request.replace('#', &number.to_string()));
        let (before, all) = (batches(), Vec::from_iter((0..5).flat_map(numbered)));
        wire.send(&pipeline(&Vec::from_iter(all.iter().map(String::as_str))));
        all.iter().for_each(|_| assert_eq!(wire.reply()[0], b':'));
        assert!(batches() >= before + all.len() as u64, "{requests:?}: {} batches", batches() - before);
    }
    cluster.finish();
}

#[test]
#[ignore = "slow: takes several seconds"]
fn concurrent_maximum_key_commands_fit_in_wal() {
    let _watchdog = Watchdog::minutes(5, "concurrent_maximum_key_commands_fit_in_wal");
    let mut cluster = Cluster::start(&[SMALL, &["--io-threads", "4", "--request-timeout-ms", "240000"]].concat());
    let delete = |count: usize| (0..count).fold("DEL".to_string(), |all, key| all + &format!(" {key}"));
    let leader = cluster.leader();
    // Make the commands accumulate at the leader, so that the followers receive them in one sync.
    others(leader).into_iter().for_each(|other| cluster.server(other).pause());
    let mut wires: Vec<Wire> = (0..16).map(|_| cluster.wire(leader)).collect();
    let request = pipeline(&[&delete(65_536)]);
    wires.iter_mut().for_each(|wire| wire.send(&request));
    // If they do not accumulate in time, the test is weaker but still passes.
    std::thread::sleep(std::time::Duration::from_secs(2));
    others(leader).into_iter().for_each(|other| cluster.kill9(other));
    others(leader).into_iter().for_each(|other| cluster.restart(other));
    wires.iter_mut().for_each(|wire| assert_eq!(wire.reply(), b":0\r\n"));
    cluster.finish();
}
