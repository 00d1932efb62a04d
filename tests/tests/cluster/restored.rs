//! Bootstrapping a cluster from the backup of another cluster or of a standalone server.

use crate::SMALL;
use skink_tests::cluster::{REPLICAS, wait_until};
use skink_tests::server::run;
use skink_tests::{Cluster, Server, Watchdog, Wire};
use std::path::Path;

fn restore(backup: &Path, data: &Path, options: &[&str]) {
    let restored = run([&["restore", backup.to_str().unwrap(), "--data", data.to_str().unwrap()], options].concat());
    assert_eq!(restored.code, Some(0), "{}", restored.text);
}

/// Writes keys prefixed with `name`, takes a backup, and moves it to `backup`.
fn fill(wire: &mut Wire, name: &str, backup: &Path) {
    for number in 0..500 {
        assert_eq!(wire.say(&format!("SET {name}:{number} {number}")), "+OK\\r\\n");
    }
    let reply = wire.call(&[b"STATEMENT", format!("BACKUP TO '{name}'").as_bytes()]);
    let reply = String::from_utf8(reply).unwrap();
    assert!(reply.starts_with("*8"), "{reply}");
    std::fs::rename(reply.lines().last().unwrap(), backup).unwrap();
    assert_eq!(wire.say(&format!("SET {name}:late 1")), "+OK\\r\\n");
}

/// Starts a cluster from restored directories, and checks that it has exactly the backup's keys.
fn begin(backup: &Path, names: &[&str]) -> Cluster {
    let cluster = Cluster::start_on(SMALL, |folder, replica| {
        let data = folder.join(format!("restored-{replica}"));
        restore(backup, &data, &[]);
        data
    });
    for replica in REPLICAS {
        let mut wire = cluster.wire(replica);
        assert_eq!(wire.say("DBSIZE"), format!(":{}\\r\\n", 500 * names.len()), "at {replica}");
        for name in names {
            assert_eq!(wire.say(&format!("GET {name}:499")), "$3\\r\\n499\\r\\n", "at {replica}");
        }
    }
    cluster
}

#[test]
#[ignore = "slow: takes several seconds"]
fn backup_migrates_between_standalone_and_clusters() {
    let _watchdog = Watchdog::minutes(5, "backup_migrates_between_standalone_and_clusters");
    let folder = tempfile::tempdir().unwrap();
    let [first, second] = ["first", "second"].map(|name| folder.path().join(name));
    let server = Server::start(SMALL);
    fill(&mut server.wire(), "alone", &first);
    let mut cluster = begin(&first, &["alone"]);
    // The restored cluster handles elections, disk loss and restarts like any other.
    let lost = cluster.leader();
    cluster.kill9(lost);
    std::fs::remove_dir_all(cluster.server(lost).data()).unwrap();
    cluster.restart(lost);
    cluster.wait_for_info(lost, "replica_state", |state| state == "serving");
    let read = || cluster.wire(lost).say("GET alone:7");
    wait_until("the restored data", || read() == "$1\\r\\n7\\r\\n", read);
    cluster.kill9_all();
    cluster.restart_all();
    fill(&mut cluster.wire(1), "together", &second);
    cluster.assert_states_equal();
    begin(&second, &["alone", "together"]).finish();
    cluster.finish();
}

#[test]
#[ignore = "slow: takes several seconds"]
fn on_demand_cluster_restore_serves_while_copying() {
    let _watchdog = Watchdog::minutes(5, "on_demand_cluster_restore_serves_while_copying");
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup");
    fill(&mut Server::start(&["--segments", "256", "--max-value-mb", "1"]).wire(), "old", &backup);
    let mut cluster = Cluster::start_on(SMALL, |folder, replica| {
        let data = folder.join(format!("restored-{replica}"));
        restore(&backup, &data, &["--on-demand"]);
        data
    });
    let mut count = 7;
    let mut go_on = |cluster: &Cluster| {
        for replica in REPLICAS {
            count += 1;
            assert_eq!(cluster.wire(replica).say("INCR old:7"), format!(":{count}\\r\\n"), "at {replica}");
        }
    };
    // Kill and stop replicas during the copy, or after it if the copy is fast.
    go_on(&cluster);
    cluster.kill9_all();
    cluster.restart_all();
    go_on(&cluster);
    cluster.server_mut(2).stop();
    cluster.restart(2);
    for replica in REPLICAS {
        cluster.wait_for_info(replica, "segments_in_backup", |left| left == "0");
    }
    std::fs::remove_dir_all(&backup).unwrap();
    cluster.kill9_all();
    cluster.restart_all();
    go_on(&cluster);
    assert_eq!(cluster.wire(3).say("DBSIZE"), ":500\\r\\n");
    cluster.finish();
}

#[test]
fn modified_restore_cannot_join_cluster() {
    let _watchdog = Watchdog::minutes(5, "modified_restore_cannot_join_cluster");
    let folder = tempfile::tempdir().unwrap();
    let (backup, data) = (folder.path().join("backup"), folder.path().join("data"));
    let server = Server::start(SMALL);
    fill(&mut server.wire(), "alone", &backup);
    restore(&backup, &data, &[]);
    let together = ["--replica", "1", "--cluster", "1=127.0.0.1:1,2=127.0.0.1:2"];
    // Standalone use makes the directory diverge from the backup.
    let mut used = Server::on(&data, &[]);
    assert_eq!(used.wire().say("SET a b"), "+OK\\r\\n");
    used.stop();
    let refusal = Server::try_on(&data, &together).err().unwrap();
    assert!(refusal.text.contains("take a backup, and restore that for each replica"), "{refusal:?}");
}

#[test]
fn one_folder_takes_backups_from_every_replica() {
    let _watchdog = Watchdog::minutes(5, "one_folder_takes_backups_from_every_replica");
    let (cluster, names) = (Cluster::start(SMALL), ["one", "two", "three"]);
    let to = cluster.folder().join("backups");
    for (replica, name) in REPLICAS.into_iter().zip(names) {
        let pairs: Vec<(String, u32)> = (0..500).map(|number| (format!("{name}:{number}"), number)).collect();
        for _ in 0..2 {
            redis::cmd("MSET").arg(&pairs).exec(&mut cluster.server(cluster.leader()).connect()).unwrap();
            cluster.checkpoint(replica);
        }
        // Each replica compacts another state, so their files differ under equal names.
        assert!(cluster.wire(replica).say("COMPACT").contains("bytes_after"));
        let ended = run(["backup", "--from", cluster.server(replica).address(), "--to", to.to_str().unwrap()]);
        assert!(ended.code == Some(0) && !ended.text.contains("warning"), "{}", ended.text);
    }
    cluster.assert_states_equal();
    begin(&to, &names).finish();
}
