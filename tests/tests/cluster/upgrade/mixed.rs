//! Clusters in which both releases run.

use super::{
    append_to_long_string, assert_new_command_at, assert_no_way_back, copy, dump_and_restore, finalize, new_version,
    old_version, restart_as, restore, try_finalize, version, wait_until_healthy, watchdog,
};
use crate::SMALL;
use crate::disks::lose_disk;
use crate::load::{Load, Progress};
use crate::restarts::PATIENT;
use crate::scripts::{SHUTTING_DOWN, bank, patient};
use skink_tests::Release::{self, Current, Next};
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::collections::{contents, fill};
use skink_tests::server::run_release;
use skink_tests::slow_disk::SlowDisk;
use skink_tests::{Cluster, Server, seed};

/// The number of scripts that each running replica must answer between two steps.
const SCRIPTS: u64 = 5;

/// Starts a cluster of the current release, with a large collection of every type.
fn start(options: &[&str]) -> Cluster {
    filled(Cluster::start_releases([Current; 3], &[SMALL, PATIENT, options].concat()))
}

fn filled(cluster: Cluster) -> Cluster {
    wait_until_healthy(&cluster);
    fill(cluster.server(1), "large", 0..100);
    cluster
}

/// Adds a few elements to each of those collections, and a long string, and copies them.
fn fill_more(server: &Server) {
    let len: u32 = redis::cmd("LLEN").arg("large:list").query(&mut server.connect()).unwrap();
    fill(server, "large", len..len + 20);
    append_to_long_string(server, &format!("large:string:{len}"));
    dump_and_restore(server);
}

/// Restarts a replica with another binary, as the guide says.
fn switch(cluster: &mut Cluster, replica: usize, release: Release) {
    wait_until_healthy(cluster);
    cluster.server_mut(replica).stop();
    restart_as(cluster.server_mut(replica), release);
    wait_until_healthy(cluster);
    assert_eq!(
        cluster.server(replica).info("max_cluster_version"),
        if release == Next { new_version() } else { old_version() }
    );
}

/// Runs `step` under load. Then checks the digests of all replicas and the acknowledged writes, and returns the errors
/// that clients received and the number of writes that took effect without an acknowledgement.
fn under_load(cluster: &mut Cluster, step: impl FnOnce(&mut Cluster, &Progress)) -> (Vec<String>, usize) {
    let history = bank::during_light_load(cluster.addresses(), seed("upgrade::mixed"), |progress| {
        progress.wait_for(&REPLICAS, SCRIPTS);
        step(cluster, progress);
        progress.wait_for(&REPLICAS, SCRIPTS);
    });
    cluster.assert_states_equal();
    let unacknowledged = history.check(cluster.wire(1));
    bank::clear(cluster.wire(1));
    (history.errors(&REPLICAS).into_iter().map(String::from).collect(), unacknowledged)
}

fn planned(cluster: &mut Cluster, step: impl FnOnce(&mut Cluster)) {
    let (errors, unacknowledged) = under_load(cluster, |cluster, _| step(cluster));
    assert!(errors.iter().all(|error| error.starts_with(SHUTTING_DOWN)), "{errors:?}");
    assert_eq!(unacknowledged, 0, "a reply was lost");
}

#[test]
#[ignore = "slow: restarts every replica several times"]
fn upgrade_rollback_and_finalization_leave_no_write_uncertain() {
    let _watchdog = watchdog("upgrade_rollback_and_finalization_leave_no_write_uncertain");
    let mut cluster = start(&[]);
    for (release, is_leader_first) in [(Next, false), (Current, false), (Next, true)] {
        planned(&mut cluster, |cluster| {
            // A leader that goes last hands over to the other release.
            let mut left = REPLICAS.to_vec();
            while !left.is_empty() {
                let leader = cluster.leader();
                let next = left.iter().position(|replica| (*replica == leader) == is_leader_first);
                let replica = left.remove(next.unwrap_or(0));
                switch(cluster, replica, release);
                fill_more(cluster.server(replica));
            }
        });
    }
    assert_eq!(REPLICAS.map(|replica| version(cluster.server(replica))), [old_version(); 3]);
    assert!(REPLICAS.iter().all(|replica| !cluster.server(*replica).log().contains("older copy")));
    planned(&mut cluster, |cluster| finalize(cluster.server(cluster.follower())));
    assert_eq!(REPLICAS.map(|replica| version(cluster.server(replica))), [new_version(); 3]);
    fill_more(cluster.server(1));
    cluster.finish();
}

/// Lets a replica lead, kills it, and restarts it when it needs a hand-off.
fn lead_and_recover(cluster: &mut Cluster, replica: usize, progress: &Progress) {
    cluster.pin_leader(replica);
    progress.wait_for(&REPLICAS, SCRIPTS);
    cluster.wait_for_leader(replica);
    cluster.kill9(replica);
    cluster.network().heal();
    let (log_len, survivors) = (cluster.server(replica).log().len(), others(replica));
    progress.wait_for(&survivors, SCRIPTS);
    fill_more(cluster.server(survivors[0]));
    // With WAL files of 2 MiB, a checkpoint trims all but the last batches, which name at most 65,536 keys. The replica
    // then cannot replay what it has missed, and asks again if a donor answers late.
    let absent: String = (0..10_000).map(|number| format!(" absent{number}")).collect();
    let mut wire = cluster.wire(survivors[0]);
    for _ in 0..7 {
        wire.exchange(&format!("DEL{absent}"), ":0");
    }
    for survivor in survivors {
        cluster.checkpoint(survivor);
    }
    cluster.restart(replica);
    progress.wait_for(&REPLICAS, SCRIPTS);
    wait_until_healthy(cluster);
    let log = || cluster.server(replica).log().split_off(log_len);
    wait_until("the hand-off", || log().contains("hand-off complete"), log);
}

#[test]
#[ignore = "slow: needs a hand-off in each direction"]
fn each_release_leads_and_recovers_the_other() {
    let _watchdog = watchdog("each_release_leads_and_recovers_the_other");
    let mut cluster =
        filled(Cluster::start_releases_with_network([Next, Current, Current], &[SMALL, PATIENT].concat()));
    assert_eq!(
        version(cluster.server(1)),
        old_version(),
        "a cluster that both releases found starts at the older version"
    );
    // One replica is alone with its release, so its followers, its successor and its donors all run the other.
    under_load(&mut cluster, |cluster, progress| lead_and_recover(cluster, 1, progress));
    switch(&mut cluster, 2, Next);
    under_load(&mut cluster, |cluster, progress| lead_and_recover(cluster, 3, progress));
    // Every replica starts from a directory in which the other release has crashed.
    under_load(&mut cluster, |cluster, _| {
        cluster.kill9_all();
        for (replica, release) in [(1, Current), (2, Current), (3, Next)] {
            cluster.server_mut(replica).set_release(release);
        }
        cluster.restart_all();
    });
    cluster.finish();
}

/// Release 0.6.0 would take a hole in the WAL for corruption, so writes must not overlap before the finalization.
#[test]
#[ignore = "slow: kills servers repeatedly"]
fn way_back_is_open_after_kills_on_a_slow_disk() {
    let test = "way_back_is_open_after_kills_on_a_slow_disk";
    let _watchdog = watchdog(test);
    let (mut cluster, disk) = (start(&[]), SlowDisk::new(4000));
    cluster.move_to_slow_disks([&disk; 3]);
    let mut load = Load::new(&cluster, 4, seed(test));
    for release in [Next, Current, Next, Current] {
        load.during(|progress| {
            progress.wait_for(&REPLICAS, 100);
            cluster.kill9_all();
        });
        for replica in REPLICAS {
            cluster.server_mut(replica).set_release(release);
            cluster.server(replica).assert_verifies();
        }
        cluster.restart_all();
        load.check(&cluster);
    }
    cluster.finish();
}

/// Checks that replica 1 refuses to finalize because of exactly these members.
fn assert_blocked_by(cluster: &Cluster, members: &[usize]) {
    // A member that has stalled for half a second is named too.
    let names_only_those = || {
        let ended = try_finalize(cluster.server(1));
        assert_eq!(ended.code, Some(1), "{ended:?}");
        let is_named = |member: &_| ended.text.contains(&format!("replica {member}"));
        Vec::from_iter(REPLICAS.into_iter().filter(is_named)) == members
    };
    wait_until("the refusal", names_only_those, || try_finalize(cluster.server(1)).text);
    assert_eq!(version(cluster.server(1)), old_version());
}

#[test]
#[ignore = "slow: restarts every replica several times"]
fn finalization_needs_every_member_and_excludes_the_old_release() {
    let _watchdog = watchdog("finalization_needs_every_member_and_excludes_the_old_release");
    let mut cluster = start(&[]);
    let (expected, old_data) = (contents(cluster.server(1)), cluster.folder().join("old"));
    switch(&mut cluster, 1, Next);
    assert_blocked_by(&cluster, &[2, 3]);
    assert_new_command_at(cluster.server(1), old_version());
    switch(&mut cluster, 2, Next);
    assert_blocked_by(&cluster, &[3]);
    switch(&mut cluster, 3, Next);
    cluster.server_mut(3).stop();
    assert_blocked_by(&cluster, &[3]);
    copy(cluster.server(3).data(), &old_data);
    cluster.restart(3);
    // The refusals have left the way back open.
    switch(&mut cluster, 1, Current);
    switch(&mut cluster, 1, Next);
    assert_new_command_at(cluster.server(1), old_version());

    finalize(cluster.server(1));
    for replica in REPLICAS {
        assert_eq!(version(cluster.server(replica)), new_version());
        cluster.kill9(replica);
        assert_no_way_back(cluster.server_mut(replica));
        wait_until_healthy(&cluster);
    }
    // With a directory from before the finalization, the current release starts, but no peer admits it.
    cluster.server_mut(3).stop();
    let options = cluster.addresses().options(3, false, &["--request-timeout-ms", "1000"]);
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    let old = Server::try_release_on(Current, &old_data, &options).unwrap();
    wait_until("advice to upgrade", || old.log().contains("upgrade the older one"), || old.log());
    let read = || old.wire().say("GET refused");
    wait_until("the missing quorum to be reported", || read().starts_with("-CLUSTERDOWN"), read);
    old.wire().exchange("SET refused 1", "-CLUSTERDOWN");
    drop(old);
    assert_no_way_back(cluster.server_mut(3));
    assert!(contents(cluster.server(3)) == expected);
    REPLICAS.into_iter().for_each(|replica| assert_new_command_at(cluster.server(replica), new_version()));
    cluster.finish();
}

#[test]
#[ignore = "slow: replaces several disks"]
fn joining_replica_takes_the_version_of_the_cluster() {
    let _watchdog = watchdog("joining_replica_takes_the_version_of_the_cluster");
    // A hand-off and a checkpoint transfer carry the version in different ways.
    for (mode, transfer) in [("handoff", "hand-off complete"), ("classic", "installed checkpoint")] {
        let mut cluster = start(&["--recovery", mode]);
        let expected = contents(cluster.server(1));
        let replace = |cluster: &mut Cluster, replica: usize, release: Release| {
            // Two checkpoints trim the log.
            (0..2).for_each(|_| cluster.assert_states_equal());
            cluster.server_mut(replica).set_release(release);
            lose_disk(cluster, replica);
            assert!(cluster.wire(replica).insist_on("DBSIZE").starts_with(':'));
            wait_until_healthy(cluster);
            assert!(contents(cluster.server(replica)) == expected);
        };
        replace(&mut cluster, 1, Next);
        assert_eq!(version(cluster.server(1)), old_version());
        switch(&mut cluster, 2, Next);
        replace(&mut cluster, 3, Current);
        switch(&mut cluster, 3, Next);
        finalize(cluster.server(3));
        replace(&mut cluster, 1, Next);
        cluster.kill9(1);
        assert_no_way_back(cluster.server_mut(1));
        wait_until_healthy(&cluster);
        cluster.assert_states_equal();
        assert!(cluster.server(1).log().contains(transfer), "{}", cluster.server(1).log());

        let (addresses, data) = (cluster.addresses(), cluster.folder().join("data-4"));
        let member = format!("4={}", addresses.peer(4));
        let members = format!("{},{member}", addresses.members(1, false));
        let added = std::thread::spawn(move || {
            let options = patient(&["--replica", "4", "--cluster", &members, "--recovery", mode]);
            Server::try_release_on(Next, &data, &options).unwrap()
        });
        let add = || run_release(Next, ["replica", "add", &member, "--connect", &addresses.client(1)]);
        wait_until("replica 4 to be added", || add().code == Some(0), || add().text);
        assert_eq!(version(&added.join().unwrap()), new_version());
    }
}

#[test]
fn new_tools_work_with_old_replicas() {
    let _watchdog = watchdog("new_tools_work_with_old_replicas");
    let cluster = start(&[]);
    let tool = |server: &Server, arguments: &[&str]| {
        let ended = run_release(Next, [arguments, &["--connect", server.address()]].concat());
        assert_eq!(ended.code, Some(0), "{arguments:?}: {}", ended.text);
        ended.text
    };
    let server = cluster.server(1);
    let status = || run_release(Next, ["status", "--connect", server.address()]);
    wait_until("a healthy cluster", || status().code == Some(0), || status().text);
    assert!(tool(server, &["upgrade"]).starts_with(&format!("cluster version {}", old_version())));

    let shell = |text: &str| tool(server, &["shell", "-c", text]);
    shell("CREATE 'user:1' SET age = 30; CREATE 'user:2' SET age = 20;");
    shell("DELETE WHERE KEY IN (SELECT key FROM 'user:%' WHERE age < 25);");
    for (query, rows) in [("SELECT key FROM", ["key", "user:1"]), ("COUNT WHERE KEY LIKE", ["count", "1"])] {
        assert_eq!(Vec::from_iter(shell(&format!(".mode csv\n{query} 'user:%';")).lines()), rows);
    }

    let [export, backups] = ["keys.jsonl", "backups"].map(|name| cluster.folder().join(name));
    let expected = contents(server);
    tool(server, &["backup", "--to", backups.to_str().unwrap()]);
    assert!(contents(&restore(Current, &backups, &[])) == expected);
    tool(server, &["export", export.to_str().unwrap()]);
    server.wire().exchange("FLUSHALL", "+OK");
    tool(server, &["import", export.to_str().unwrap()]);
    assert!(contents(server) == expected);
}

#[test]
fn new_cluster_starts_at_the_newest_version_of_its_release() {
    let _watchdog = watchdog("new_cluster_starts_at_the_newest_version_of_its_release");
    let cluster = Cluster::start_releases([Next; 3], SMALL);
    assert_eq!(REPLICAS.map(|replica| version(cluster.server(replica))), [new_version(); 3]);
}
