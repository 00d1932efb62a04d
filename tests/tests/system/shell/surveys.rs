//! The forms of `SHOW` that ask every replica.

use super::{done, said};
use skink_tests::cluster::{Cluster, others};
use skink_tests::{Server, Watchdog};
use std::io::Write;
use std::time::Duration;

#[test]
fn follower_shows_the_work_of_other_replicas() {
    let _watchdog = Watchdog::minutes(5, "follower_shows_the_work_of_other_replicas");
    let mut cluster = Cluster::start(&[]);
    let busy = cluster.leader();
    let [idle, down] = others(busy)[..] else { panic!("a cluster has three replicas") };
    let mut app = cluster.wire(busy);
    app.exchange("CLIENT SETNAME worker; CONFIG SET slowlog-log-slower-than 0", "+OK; +OK");
    cluster.kill9(down);
    let address = cluster.server(idle).address();
    let ask = |text: &str| said(&["--connect", address, "-c", &format!(".mode list\n{text}")]);
    for (topic, expected) in
        [("CLIENTS", "|worker|"), ("SLOWLOG LIMIT 999", "SET"), ("HOT KEYS FOR 2s LIMIT 1", "|0|hot|")]
    {
        let answer = std::thread::scope(|scope| {
            let shell = scope.spawn(|| ask(&format!("SHOW {topic};")));
            while !shell.is_finished() {
                app.say(if topic.starts_with("HOT") { "GET hot" } else { "PING" });
                std::thread::sleep(Duration::from_millis(100));
            }
            shell.join().unwrap()
        });
        let is_expected =
            |row: &str| row.starts_with(&format!("{busy}|")) && row.contains(expected) && row.contains("worker");
        assert!(answer.out.lines().any(is_expected), "{}{}", answer.out, answer.err);
        assert!(answer.err.contains(&format!("replica {down} could not be asked")), "{}", answer.err);
    }
    assert!(ask("CLIENT LIST").err.contains("SHOW CLIENTS;"));
}

#[test]
fn surveys_need_the_right_to_read_all_keys() {
    let _watchdog = Watchdog::minutes(5, "surveys_need_the_right_to_read_all_keys");
    let mut users = tempfile::NamedTempFile::new().unwrap();
    users.write_all(b"user default on nopass ~* +@all\nuser app on >app ~app:* +@all\n").unwrap();
    let server = Server::start(&["--acl-file", users.path().to_str().unwrap()]);
    server.wire().insist_on("EVAL return(1) 0");
    assert_eq!(done(&["--connect", server.address(), "-c", "SHOW SCRIPT '930269F3'"]), "return(1)\n");
    for topic in ["HOT KEYS", "HOT COMMANDS", "SLOWLOG", "SCRIPTS", "SCRIPT '930269f31393d0be681588b6ab08dccee7d6bb67'"]
    {
        let denied = said(&["--connect", server.address(), "-c", &format!("AUTH app app\nSHOW {topic}")]);
        assert_eq!((denied.code, denied.out.as_str()), (Some(1), "OK\n"), "{topic}");
        assert!(denied.err.contains("replica 1 could not be asked: NOPERM"), "{}", denied.err);
    }
}
