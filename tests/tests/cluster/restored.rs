//! Bootstrapping a cluster from the backup of another cluster or of a standalone server.

use crate::SMALL;
use skink_tests::cluster::{Addresses, REPLICAS, wait_until};
use skink_tests::server::run;
use skink_tests::{Cluster, Server, Watchdog, Wire, binary};
use std::path::Path;
use std::process::{Command, Stdio};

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
fn directory_with_writes_of_its_own_is_not_said_to_be_removable() {
    let _watchdog = Watchdog::minutes(5, "directory_with_writes_of_its_own_is_not_said_to_be_removable");
    let (folder, addresses) = (tempfile::tempdir().unwrap(), Addresses::free());
    let (backup, data) = (folder.path().join("backup"), folder.path().join("data"));
    fill(&mut Server::start(SMALL).wire(), "alone", &backup);
    restore(&backup, &data, &["--log-file-mb", "2"]);
    let mut command = Command::new(binary::skink());
    command.args(["serve", "--end-with-stdin", "--data"]).arg(&data).args(addresses.options(1, false, &[]));
    let mut waiting = command.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    wait_until("the label", || data.join("LABEL").exists(), String::new);
    waiting.wait().unwrap();
    let mut used = Server::on(&data, &[]);
    used.wire().exchange("SET a b", "+OK");
    used.stop();
    let refusal = Server::try_on(&data, &["--replica", "2", "--cluster", &addresses.members(2, false)]).err().unwrap();
    assert!(refusal.text.contains("holds the data of a single replica"), "{refusal:?}");
}

/// Writes a key, and returns its revision.
fn write(wire: &mut Wire) -> u64 {
    wire.insist_on("SET k new");
    let reply = wire.insist_on("UPDATE k stale IFREVISION 1");
    reply.rsplit_once("revision is ").expect(&reply).1.trim_end_matches("\\r\\n").parse().unwrap()
}

/// Checks that the first writes of restored servers are exact in a double, and far from each other. Random offsets
/// fail this once in ten million pairs.
#[track_caller]
fn assert_fresh(mut revisions: Vec<u64>) {
    revisions.sort_unstable();
    let is_apart = revisions.windows(2).all(|pair| pair[1] - pair[0] > 50 << 16);
    assert!(is_apart && revisions.iter().all(|it| (4_000_000_000 << 16..1 << 53).contains(it)), "{revisions:?}");
}

#[test]
fn no_kind_of_restore_repeats_the_revisions_of_an_earlier_one() {
    let _watchdog = Watchdog::minutes(5, "no_kind_of_restore_repeats_the_revisions_of_an_earlier_one");
    let folder = tempfile::tempdir().unwrap();
    let [backup, output] = ["backup", "output"].map(|name| folder.path().join(name));
    let mut server = Server::start(&[SMALL, &["--retention", "1h"]].concat());
    fill(&mut server.wire(), "old", &backup);
    let last = write(&mut server.wire()).to_string();
    server.stop();
    restore(&backup, &output, &["--log-file-mb", "2"]);
    let sources: [(&Path, &[&str]); 5] = [
        (&backup, &[]),
        (&backup, &["--on-demand"]),
        (server.data(), &["--force-new-cluster"]),
        (server.data(), &["--before", &last]),
        (&output, &[]),
    ];
    let first_revision = |(number, (source, options)): (usize, &(&Path, &[&str]))| {
        let data = folder.path().join(number.to_string());
        restore(source, &data, &[options, &["--log-file-mb", "2"][..]].concat());
        let restored = Server::on(&data, &[]);
        restored.wire().exchange("GET old:499", "499");
        write(&mut restored.wire())
    };
    assert_fresh(sources.iter().chain(&sources).enumerate().map(first_revision).collect());
}

#[test]
fn clusters_from_one_backup_agree_on_different_revisions() {
    let _watchdog = Watchdog::minutes(5, "clusters_from_one_backup_agree_on_different_revisions");
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup");
    fill(&mut Server::start(SMALL).wire(), "old", &backup);
    let first_revision = |inspected: usize| {
        let cluster = Cluster::start_on(SMALL, |folder, replica| {
            let data = folder.join(format!("restored-{replica}"));
            restore(&backup, &data, &["--log-file-mb", "2"]);
            // A directory may be read before it joins. Only its first start alone draws an offset.
            let instances = Vec::from_iter((0..2).filter(|_| replica == inspected).map(|_| {
                let mut alone = Server::on(&data, &[]);
                let instance = alone.info("executed_instance");
                alone.stop();
                instance
            }));
            assert_eq!(instances.first(), instances.last());
            data
        });
        let revision = write(&mut cluster.wire(1));
        cluster.assert_states_equal();
        cluster.finish();
        revision
    };
    assert_fresh([0, 0, 3].map(first_revision).into());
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
