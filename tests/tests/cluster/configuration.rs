//! Misconfiguration is either rejected with advice or harmless, and never causes a wrong reply.

use crate::SMALL;
use skink_engine::directory::label;
use skink_engine::env::Environment;
use skink_replication::cluster::bootstrap::Label;
use skink_tests::cluster::{Addresses, REPLICAS, wait_until};
use skink_tests::{Cluster, Server, Watchdog};
use std::path::Path;

/// Checks that a server with `options` refuses to start, exits with `code`, and prints everything in `says`.
fn assert_refused(data: &Path, options: &[String], code: i32, says: &[&str]) {
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    let Err(refusal) = Server::try_on(data, &options) else { panic!("{options:?} was accepted") };
    assert_eq!(refusal.status.code(), Some(code), "{}", refusal.text);
    for what in says {
        assert!(refusal.text.contains(what), "{what:?} is not in: {}", refusal.text);
    }
}

fn owned(options: &[&str]) -> Vec<String> {
    options.iter().map(ToString::to_string).collect()
}

#[test]
fn invalid_cluster_flags_are_refused() {
    let _watchdog = Watchdog::minutes(5, "invalid_cluster_flags_are_refused");
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let cases: [(&[&str], &[&str]); 7] = [
        (&["--replica", "4", "--cluster", "1=127.0.0.1:1,2=127.0.0.1:2"], &["replica 4 is not in the cluster", "1, 2"]),
        (&["--replica", "1", "--cluster", "1=127.0.0.1:1,1=127.0.0.1:2"], &["replica 1 is listed twice"]),
        (&["--replica", "1", "--cluster", "1=127.0.0.1:1,2=127.0.0.1:1"], &["both have the address 127.0.0.1:1"]),
        (&["--replica", "1", "--cluster", "1=127.0.0.1:1"], &["a cluster needs 2 to 15 replicas"]),
        (&["--replica", "1"], &["--replica needs --cluster"]),
        (&["--cluster", "1=127.0.0.1:1,2=127.0.0.1:2"], &["--cluster needs --replica"]),
        (&["--replica", "1", "--cluster", "1=10.1.2.3:1,2=127.0.0.1:2"], &["without TLS"]),
    ];
    for (options, says) in cases {
        assert_refused(&data, &owned(options), 2, says);
        assert!(!data.exists(), "a refused start leaves nothing");
    }
}

#[test]
fn oversized_value_limit_is_refused_at_startup() {
    let _watchdog = Watchdog::minutes(5, "oversized_value_limit_is_refused_at_startup");
    let folder = tempfile::tempdir().unwrap();
    let members = "1=127.0.0.1:1,2=127.0.0.1:2,3=127.0.0.1:3";
    let options = ["--replica", "1", "--cluster", members, "--log-file-mb", "200", "--max-value-mb", "64"];
    assert_refused(&folder.path().join("data"), &owned(&options), 1, &["63 MiB", "--max-value-mb"]);
}

#[test]
fn inconsistent_sizes_can_be_fixed_before_bootstrap() {
    let _watchdog = Watchdog::minutes(5, "inconsistent_sizes_can_be_fixed_before_bootstrap");
    let (folder, addresses) = (tempfile::tempdir().unwrap(), Addresses::free());
    let data = |replica: usize| folder.path().join(replica.to_string());
    let start = |replica| {
        let options = addresses.options(replica, false, SMALL);
        Server::on(&data(replica), &options.iter().map(String::as_str).collect::<Vec<_>>())
    };
    std::thread::scope(|scope| {
        let others = [2, 3].map(|replica| scope.spawn(move || start(replica)));
        assert_refused(&data(1), &addresses.options(1, false, &["--log-file-mb", "2"]), 1, &["--max-value-mb"]);
        let first = start(1);
        let _others = others.map(|other| other.join().unwrap());
        assert_eq!(first.wire().say("SET k v"), "+OK\\r\\n");
    });
}

#[test]
fn foreign_data_directory_is_refused() {
    let _watchdog = Watchdog::minutes(5, "foreign_data_directory_is_refused");
    let mut cluster = Cluster::start(SMALL);
    let addresses = cluster.addresses();
    assert_eq!(cluster.wire(1).say("SET k v"), "+OK\\r\\n");
    // Another replica's directory, both while that replica runs and while it is down.
    let one = addresses.options(1, false, SMALL);
    let (data_one, data_two) = (cluster.server(1).data().to_path_buf(), cluster.server(2).data().to_path_buf());
    cluster.kill9(1);
    assert_refused(&data_two, &one, 1, &["holds the data of replica 2", "started as replica 1"]);
    cluster.kill9(2);
    assert_refused(&data_two, &one, 1, &["holds the data of replica 2", "started as replica 1"]);
    // A replica's directory, opened standalone.
    assert_refused(&data_one, &owned(SMALL), 1, &["cluster"]);
    // A standalone server's directory, opened as a replica.
    let single = cluster.folder().join("single");
    let mut server = Server::on(&single, SMALL);
    assert_eq!(server.wire().say("SET k mine"), "+OK\\r\\n");
    server.stop();
    assert_refused(&single, &one, 1, &["holds the data of a single replica", "without --cluster"]);
    server.restart();
    assert_eq!(server.wire().say("GET k"), "$4\\r\\nmine\\r\\n");
    // None of the attempts changed any data.
    cluster.restart(1);
    cluster.restart(2);
    REPLICAS.iter().for_each(|replica| assert_eq!(cluster.wire(*replica).say("GET k"), "$1\\r\\nv\\r\\n"));
    cluster.finish();
}

#[test]
fn data_directory_is_locked_while_in_use() {
    let _watchdog = Watchdog::minutes(5, "data_directory_is_locked_while_in_use");
    let mut cluster = Cluster::start(SMALL);
    let data = cluster.server(2).data().to_path_buf();
    // Start the same replica twice, on the same ports and then on different ones.
    let mut options = cluster.addresses().options(2, false, SMALL);
    assert_refused(&data, &options, 1, &["in use"]);
    options[1] = "127.0.0.1:0".to_string();
    options.extend(owned(&["--peer-listen", &cluster.addresses().way(2, 2)]));
    assert_refused(&data, &options, 1, &["is in use by another skink process"]);
    assert!(cluster.server_mut(2).is_alive());
    assert_eq!(cluster.wire(2).say("SET k v"), "+OK\\r\\n");
    cluster.finish();
}

#[test]
fn duplicate_replica_number_never_serves_stale_data() {
    let _watchdog = Watchdog::minutes(5, "duplicate_replica_number_never_serves_stale_data");
    let mut cluster = Cluster::start(&[SMALL, &["--request-timeout-ms", "700"]].concat());
    let addresses = cluster.addresses();
    assert_eq!(cluster.wire(1).say("SET k v"), "+OK\\r\\n");
    // Start a second replica 3. To its peers, it looks like replica 3 with a new disk.
    let data = cluster.folder().join("second");
    let mut options = addresses.options(3, false, &[SMALL, &["--request-timeout-ms", "700"]].concat());
    options[1] = addresses.way(3, 3).replace("7380", "7379");
    options.extend(owned(&["--peer-listen", &addresses.way(3, 3)]));
    let mut second = Server::on(&data, &options.iter().map(String::as_str).collect::<Vec<_>>());
    let is_refused = || [&second.log(), &cluster.server(3).log()].iter().any(|log| log.contains("it refused: "));
    wait_until("one of the two to be refused", is_refused, || second.log());
    // Every reply is correct or a refusal, and the other replicas keep serving.
    for number in 0..20 {
        let value = format!("{number:03}");
        assert_eq!(cluster.wire(1).say(&format!("SET k {value}")), "+OK\\r\\n");
        for mut wire in [cluster.wire(2), cluster.wire(3), second.wire()] {
            let reply = wire.say("GET k");
            assert!(
                reply == format!("$3\\r\\n{value}\\r\\n")
                    || ["-CLUSTERDOWN ", "-TRYAGAIN "].iter().any(|code| reply.starts_with(code)),
                "{reply}"
            );
        }
    }
    // Fix the mistake. The original replica 3 has been superseded, so it needs an empty directory.
    second.kill9();
    cluster.kill9(3);
    std::fs::remove_dir_all(cluster.server(3).data()).unwrap();
    cluster.restart(3);
    cluster.wait_for_info(3, "replica_state", |state| state == "serving");
    cluster.finish();
}

#[test]
fn mismatched_member_list_waits_and_logs_why() {
    let _watchdog = Watchdog::minutes(5, "mismatched_member_list_waits_and_logs_why");
    let mut cluster = Cluster::start(SMALL);
    // Replica 4 is not a founding member.
    let addresses = cluster.addresses();
    let members = format!("{},4={}", addresses.members(4, false), addresses.peer(4));
    let data = cluster.folder().join("data-4");
    let arguments = ["serve", "--data", data.to_str().unwrap(), "--listen", "127.0.0.1:0", "--replica", "4"];
    let mut child = std::process::Command::new(skink_tests::binary::skink())
        .args(arguments)
        .args(["--cluster", &members])
        .stdout(std::process::Stdio::null())
        .stderr(std::fs::File::create(data.with_extension("log")).unwrap())
        .spawn()
        .unwrap();
    let log = || std::fs::read_to_string(data.with_extension("log")).unwrap();
    let says = "that replica 4 is not a member of";
    wait_until("replica 4 to say what is wrong", || log().contains(says), log);
    assert_eq!(cluster.wire(2).say("SET k v"), "+OK\\r\\n");
    // The waiting replica holds the lock on the directory with which it would bootstrap.
    let second = skink_tests::server::run(["serve", "--data", data.to_str().unwrap(), "--listen", "127.0.0.1:0"]);
    let errors = || log().lines().filter(|line| line.contains("ERROR") && line.contains(says)).count();
    wait_until("each replica to have said so", || errors() >= 3, log);
    assert!(child.try_wait().unwrap().is_none(), "it waits");
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(errors(), 3, "once for each replica that says so: {}", log());
    assert!(second.text.contains("is in use by another skink process"), "{second:?}");
    // Start a replica whose member list omits a founding member.
    cluster.kill9(3);
    let mut options = addresses.options(3, false, SMALL);
    let list = options.iter().position(|option| option == "--cluster").unwrap() + 1;
    options[list] = format!("1={},3={}", addresses.peer(1), addresses.peer(3));
    let third = Server::on(cluster.server(3).data(), &options.iter().map(String::as_str).collect::<Vec<_>>());
    wait_until("it to say what is missing", || third.log().contains("2=HOST:PORT in --cluster"), || third.log());
    drop(third);
    cluster.restart(3);
    cluster.finish();
}

#[test]
fn larger_wal_setting_admits_no_oversized_write() {
    let _watchdog = Watchdog::minutes(5, "larger_wal_setting_admits_no_oversized_write");
    let mut cluster = Cluster::start_each([SMALL, SMALL, &["--log-file-mb", "16"]]);
    // Simulate a crash between learning of the cluster and creating the data directory.
    cluster.kill9(3);
    let data = cluster.server(3).data().to_path_buf();
    let environment = Environment::real();
    let before = Label::decode(&label::read(&environment, &data).unwrap().unwrap()).unwrap();
    std::fs::remove_dir_all(&data).unwrap();
    let joined = before.first_configuration();
    let new = Label { disk: !before.disk, incarnation: environment.clock.now_ms(), is_made: false, joined, ..before };
    label::write(&environment, &data, &new.encode()).unwrap();
    cluster.restart(3);
    cluster.wait_for_info(3, "replica_state", |state| state == "serving");
    let hasher = std::hash::RandomState::new();
    let noise = |number: u32| std::hash::BuildHasher::hash_one(&hasher, number).to_le_bytes();
    let bytes: Vec<u8> = (0..300_000).flat_map(noise).collect();
    let values: Vec<&[u8]> = bytes.chunks(800_000).collect();
    let reply = cluster.wire(3).call(&[b"MSET", b"a", values[0], b"b", values[1], b"c", values[2]]);
    assert!(reply.starts_with(b"-ERR"), "{}", reply.escape_ascii());
    REPLICAS.iter().for_each(|replica| assert_eq!(cluster.wire(*replica).say("SET k v"), "+OK\\r\\n"));
    cluster.finish();
}

#[test]
fn two_replica_cluster_from_config_files_warns() {
    let _watchdog = Watchdog::minutes(5, "two_replica_cluster_from_config_files_warns");
    let (folder, addresses) = (tempfile::tempdir().unwrap(), Addresses::free());
    let start = |replica: usize| {
        let (file, [first, second]) =
            (folder.path().join(format!("{replica}.toml")), [1, 2].map(|it| addresses.peer(it)));
        let text = format!("[cluster]\nreplica = {replica}\n[cluster.members]\n1 = '{first}'\n2 = '{second}'\n");
        std::fs::write(&file, text).unwrap();
        Server::on(
            &folder.path().join(format!("data-{replica}")),
            &[SMALL, &["--config", file.to_str().unwrap()]].concat(),
        )
    };
    let servers =
        std::thread::scope(|scope| [1, 2].map(|it| scope.spawn(move || start(it))).map(|it| it.join().unwrap()));
    assert_eq!(servers[0].wire().insist_on("SET k v"), "+OK\\r\\n");
    assert_eq!(servers[1].wire().insist_on("GET k"), "$1\\r\\nv\\r\\n");
    servers.iter().for_each(|server| assert!(server.log().contains("tolerates no failure"), "{}", server.log()));
}
