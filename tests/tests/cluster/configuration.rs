//! Settings that are wrong: refused with a message that says what to do, or harmless, and never a wrong answer.

use crate::SMALL;
use skink_engine::env::Environment;
use skink_engine::label;
use skink_replication::formation::Label;
use skink_tests::cluster::{Addresses, REPLICAS, wait_until};
use skink_tests::{Cluster, Server, Watchdog};
use std::path::Path;

/// Starts a server with these options, which must refuse with this exit code and say this.
fn assert_refused(data: &Path, options: &[String], code: i32, says: &[&str]) {
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    let Err(refusal) = Server::try_on(data, &options) else { panic!("{options:?} was taken") };
    assert_eq!(refusal.status.code(), Some(code), "{}", refusal.text);
    for what in says {
        assert!(refusal.text.contains(what), "{what:?} is not in: {}", refusal.text);
    }
}

fn owned(options: &[&str]) -> Vec<String> {
    options.iter().map(ToString::to_string).collect()
}

#[test]
fn a_command_line_that_makes_no_cluster_is_refused() {
    let _watchdog = Watchdog::minutes(5, "a_command_line_that_makes_no_cluster_is_refused");
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let cases: [(&[&str], &[&str]); 7] = [
        (&["--replica", "4", "--cluster", "1=127.0.0.1:1,2=127.0.0.1:2"], &["replica 4 is not in the cluster", "1, 2"]),
        (&["--replica", "1", "--cluster", "1=127.0.0.1:1,1=127.0.0.1:2"], &["replica 1 is named twice"]),
        (&["--replica", "1", "--cluster", "1=127.0.0.1:1,2=127.0.0.1:1"], &["both have the address 127.0.0.1:1"]),
        (&["--replica", "1", "--cluster", "1=127.0.0.1:1"], &["a cluster has 2 to 15 replicas"]),
        (&["--replica", "1"], &["--replica needs --cluster"]),
        (&["--cluster", "1=127.0.0.1:1,2=127.0.0.1:2"], &["--cluster needs --replica"]),
        (&["--replica", "1", "--cluster", "1=10.1.2.3:1,2=127.0.0.1:2"], &["without a secret"]),
    ];
    for (options, says) in cases {
        assert_refused(&data, &owned(options), 2, says);
        assert!(!data.exists(), "a refused start leaves nothing");
    }
}

#[test]
fn values_that_fit_no_message_are_refused_from_the_beginning() {
    let _watchdog = Watchdog::minutes(5, "values_that_fit_no_message_are_refused_from_the_beginning");
    let folder = tempfile::tempdir().unwrap();
    let members = "1=127.0.0.1:1,2=127.0.0.1:2,3=127.0.0.1:3";
    let options = ["--replica", "1", "--cluster", members, "--log-file-mb", "200", "--max-value-mb", "64"];
    assert_refused(&folder.path().join("data"), &owned(&options), 1, &["63 MiB", "--max-value-mb"]);
}

#[test]
fn lengths_that_do_not_fit_each_other_can_be_corrected_before_the_cluster_begins() {
    let _watchdog = Watchdog::minutes(5, "lengths_that_do_not_fit_each_other_can_be_corrected");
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
fn a_data_directory_of_something_else_is_refused() {
    let _watchdog = Watchdog::minutes(5, "a_data_directory_of_something_else_is_refused");
    let mut cluster = Cluster::start(SMALL);
    let addresses = cluster.addresses();
    assert_eq!(cluster.wire(1).say("SET k v"), "+OK\\r\\n");
    // Another replica's, which runs, and does not run.
    let one = addresses.options(1, false, SMALL);
    let (data_one, data_two) = (cluster.server(1).data().to_path_buf(), cluster.server(2).data().to_path_buf());
    cluster.kill9(1);
    assert_refused(&data_two, &one, 1, &["holds the data of replica 2", "started as replica 1"]);
    cluster.kill9(2);
    assert_refused(&data_two, &one, 1, &["holds the data of replica 2", "started as replica 1"]);
    // A replica's, as that of a single one.
    assert_refused(&data_one, &owned(SMALL), 1, &["cluster"]);
    // A single one's, as a replica's.
    let single = cluster.folder().join("single");
    let mut server = Server::on(&single, SMALL);
    assert_eq!(server.wire().say("SET k mine"), "+OK\\r\\n");
    server.stop();
    assert_refused(&single, &one, 1, &["holds the data of a single replica", "without --cluster"]);
    server.restart();
    assert_eq!(server.wire().say("GET k"), "$4\\r\\nmine\\r\\n");
    // None of it did any harm.
    cluster.restart(1);
    cluster.restart(2);
    REPLICAS.iter().for_each(|replica| assert_eq!(cluster.wire(*replica).say("GET k"), "$1\\r\\nv\\r\\n"));
    cluster.finish();
}

#[test]
fn a_data_directory_has_one_replica_at_a_time() {
    let _watchdog = Watchdog::minutes(5, "a_data_directory_has_one_replica_at_a_time");
    let mut cluster = Cluster::start(SMALL);
    let data = cluster.server(2).data().to_path_buf();
    // The same one again, on the same ports and on others.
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
fn a_second_replica_of_the_same_number_serves_nothing_wrong() {
    let _watchdog = Watchdog::minutes(5, "a_second_replica_of_the_same_number_serves_nothing_wrong");
    let mut cluster = Cluster::start(&[SMALL, &["--request-timeout-ms", "700"]].concat());
    let addresses = cluster.addresses();
    assert_eq!(cluster.wire(1).say("SET k v"), "+OK\\r\\n");
    // Another machine is started as replica 3: to the others, that is replica 3 with a new disk.
    let data = cluster.folder().join("second");
    let mut options = addresses.options(3, false, &[SMALL, &["--request-timeout-ms", "700"]].concat());
    options[1] = addresses.way(3, 3).replace("7380", "7379");
    options.extend(owned(&["--peer-listen", &addresses.way(3, 3)]));
    let mut second = Server::on(&data, &options.iter().map(String::as_str).collect::<Vec<_>>());
    let is_refused = || [&second.log(), &cluster.server(3).log()].iter().any(|log| log.contains("it refused: "));
    wait_until("one of the two to be refused", is_refused, || second.log());
    // Whoever answers, answers rightly; and the others go on.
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
    // The mistake is mended: the first one has lost its place, as if its disk was from before.
    second.kill9();
    cluster.kill9(3);
    std::fs::remove_dir_all(cluster.server(3).data()).unwrap();
    cluster.restart(3);
    cluster.wait_for_info(3, "replica_state", |state| state == "serving");
    cluster.finish();
}

#[test]
fn a_replica_with_other_members_waits_and_says_why() {
    let _watchdog = Watchdog::minutes(5, "a_replica_with_other_members_waits_and_says_why");
    let mut cluster = Cluster::start(SMALL);
    // Replica 4 was no founder.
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
    let says = "that replica 4 is no member of";
    wait_until("replica 4 to say what is wrong", || log().contains(says), log);
    assert_eq!(cluster.wire(2).say("SET k v"), "+OK\\r\\n");
    // What the directory holds now is what it would begin a cluster with.
    let second = skink_tests::server::run(["serve", "--data", data.to_str().unwrap(), "--listen", "127.0.0.1:0"]);
    let errors = || log().lines().filter(|line| line.contains("ERROR") && line.contains(says)).count();
    wait_until("each replica to have said so", || errors() >= 3, log);
    assert!(child.try_wait().unwrap().is_none(), "it waits");
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(errors(), 3, "once for each replica that says so: {}", log());
    assert!(second.text.contains("is in use by another skink process"), "{second:?}");
    // A founder of which a replica is not told.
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
fn a_replica_that_was_told_of_longer_log_files_takes_no_write_that_the_others_have_no_room_for() {
    let _watchdog = Watchdog::minutes(5, "a_replica_that_was_told_of_longer_log_files");
    let mut cluster = Cluster::start_each([SMALL, SMALL, &["--log-file-mb", "16"]]);
    // Also where a start has ended between hearing of the cluster and making the directory.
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
fn a_cluster_of_two_begins_from_files_and_warns() {
    let _watchdog = Watchdog::minutes(5, "a_cluster_of_two_begins_from_files_and_warns");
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
