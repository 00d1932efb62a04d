//! `replica add` changes nothing unless the new replica can join.

use super::cluster::Cluster;
use skink_tests::{Server, Watchdog, binary, server};
use std::net::TcpListener;
use std::process::{Command, Stdio};

#[test]
#[ignore = "slow: takes several seconds"]
fn add_is_refused_unless_replica_can_join() {
    let _watchdog = Watchdog::minutes(5, "add_is_refused_unless_replica_can_join");
    let mut cluster = Cluster::start(3);
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_string();
    let assert_refused = |address: &str, reason: &str| {
        let reply = cluster.server(1).wire().say(&format!("REPLICA ADD 4 {address}"));
        assert!(reply.starts_with("-ERR replica 4 was not added") && reply.contains(reason), "{reason}: {reply}");
    };
    let address = cluster.peer(4);
    assert_refused(&address, "Connection refused");
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    assert_refused(&silent.local_addr().unwrap().to_string(), "did not answer in time");

    let single = Server::start(&["--segments", "8", "--log-file-mb", "4", "--max-value-mb", "1"]);
    assert_eq!(single.wire().say("CHECKPOINT"), "+OK\\r\\n");
    let checkpoint = std::fs::read_dir(single.data().join("checkpoints")).unwrap().map(|it| it.unwrap().path()).max();
    let restored = server::run(["restore", checkpoint.unwrap().to_str().unwrap(), "--data", &path("restored")]);
    assert_eq!(restored.code, Some(0), "{}", restored.text);
    let certificates = skink_tests::Certificates::create();
    let newcomers = [
        ("id", 5, &[1, 2, 3][..], &[][..], "this is replica 5, not replica 4"),
        ("tls", 4, &[1, 2, 3], &certificates.peer_options(4), "it uses TLS, but this replica does not"),
        ("members", 4, &[1, 3], &[], "lacks replica 2"),
        ("addresses", 4, &[1, 2, 3], &[], "cannot connect to replica 2"),
        ("restored", 4, &[1, 2, 3], &[], "holds a restored backup"),
    ];
    for (data, id, members, options, reason) in newcomers {
        let address_of = |member: usize| match (data, member) {
            ("addresses", 2) => cluster.server(2).address().to_owned(),
            _ => cluster.peer(member),
        };
        let members: String = members.iter().map(|member| format!("{member}={},", address_of(*member))).collect();
        let mut newcomer = Command::new(binary::skink())
            .args(["serve", "--listen", "127.0.0.1:0", "--end-with-stdin", "--data", &path(data)])
            .args(["--replica", &id.to_string(), "--cluster", &format!("{members}{id}={address}")])
            .args(options)
            .stdin(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        cluster.until("the newcomer listens", |_| std::net::TcpStream::connect(&address).is_ok());
        assert_refused(&address, reason);
        // This closes its stdin, which ends it.
        newcomer.wait().unwrap();
    }

    // The cluster still has three members, and tolerates the loss of one.
    assert_eq!(cluster.state(1, 4), "");
    cluster.kill9(3);
    assert_eq!(cluster.server(1).wire().insist_on("SET k v"), "+OK\\r\\n");
}
