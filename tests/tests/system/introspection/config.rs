//! `CONFIG SET`.

use skink_tests::cluster::wait_until;
use skink_tests::{Server, Watchdog, binary, tools};
use std::collections::BTreeMap;

fn settings(server: &Server) -> BTreeMap<String, String> {
    redis::cmd("CONFIG").arg("GET").arg("*").query(&mut server.connect()).unwrap()
}

#[test]
fn changes_are_atomic_and_not_persisted() {
    let _watchdog = Watchdog::minutes(5, "changes_are_atomic_and_not_persisted");
    let mut server = Server::start(&[]);
    let mut wire = server.wire();
    for (rest, error) in [
        ("timeout -1", "'timeout') - the value must be an integer from 0 to"),
        ("slowlog-max-len 8", "duplicate parameter"),
        ("maxclients 9223372036854775807", "open file limit"),
        ("workers 3", "restart with --workers"),
        ("nonsense 1", "Unknown option"),
        ("timeout", "syntax error"),
    ] {
        let reply = wire.say(&format!("CONFIG SET slowlog-max-len 7 {rest}")).replace("\\'", "'");
        assert!(reply.starts_with("-ERR") && reply.contains(error), "{rest}: {reply}");
    }
    assert_eq!(settings(&server)["slowlog-max-len"], "128");
    assert_eq!(wire.say("CONFIG SET SLOWLOG-MAX-LEN 7 maxclients 50"), "+OK\\r\\n");
    assert_eq!((settings(&server)["slowlog-max-len"].as_str(), server.info("maxclients")), ("7", 50));
    assert!(wire.call(&[b"STATEMENT", b"SHOW CONFIG"]).escape_ascii().to_string().contains("max-len\\r\\n$1\\r\\n7"));
    server.stop();
    server.restart();
    assert_eq!(settings(&server)["slowlog-max-len"], "128");
}

#[test]
fn errors_name_flags_that_exist() {
    let _watchdog = Watchdog::minutes(5, "errors_name_flags_that_exist");
    let server = Server::start(&["--parallelizer", "bitmap"]);
    let help = tools::run(binary::skink().to_str().unwrap(), &["serve", "--help"], "");
    let mut wire = server.wire();
    let replies: Vec<_> = settings(&server).keys().map(|name| wire.say(&format!("CONFIG SET {name} ?"))).collect();
    let flags: Vec<_> = replies.iter().filter_map(|reply| reply.rsplit_once(" --")?.1.strip_suffix("\\r\\n")).collect();
    let unknown: Vec<_> = flags.iter().filter(|flag| !help.contains(&format!("--{flag} "))).collect();
    assert!(flags.len() > 15 && unknown.is_empty(), "{unknown:?} of {flags:?}");
}

#[test]
#[ignore = "slow: takes several seconds"]
fn connection_limit_and_idle_timeout_take_effect() {
    let _watchdog = Watchdog::minutes(5, "connection_limit_and_idle_timeout_take_effect");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    assert_eq!(wire.say("CONFIG SET maxclients 1"), "+OK\\r\\n");
    assert_eq!(server.wire().rest(), b"-ERR max number of clients reached\r\n");
    // A client that waits for a reply is not idle.
    wire.send(&skink_tests::wire::pipeline(&["CONFIG SET timeout 1", "WAIT 1 2500"]));
    assert_eq!(wire.rest(), b"+OK\r\n:0\r\n");
}

#[test]
fn log_level_takes_effect() {
    let _watchdog = Watchdog::minutes(5, "log_level_takes_effect");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    assert_eq!(wire.say("CONFIG SET loglevel error timeout 1000"), "+OK\\r\\n");
    assert_eq!(settings(&server)["loglevel"], "error");
    assert_eq!(wire.say("CONFIG SET loglevel notice"), "+OK\\r\\n");
    assert_eq!(settings(&server)["loglevel"], "info");
    wait_until("the log line", || server.log().contains("loglevel"), || server.log());
    assert_eq!(server.log().matches("setting changed").count(), 1);
}
