//! `SCRIPT KILL`, the short time limit, and the reports of aborted calls.

use super::{check, eval};
use crate::access::monitoring::{get, metrics_address};
use skink_tests::cluster::wait_until;
use skink_tests::server::run;
use skink_tests::wire::request;
use skink_tests::{Server, Watchdog};

/// Returns the details of the `abort` events, newest first.
fn aborts(server: &Server) -> Vec<String> {
    let rows: Vec<Vec<String>> = redis::cmd("STATEMENT").arg("SHOW HISTORY").query(&mut server.connect()).unwrap();
    rows.into_iter().filter(|row| row[1] == "abort").map(|mut row| row.remove(5)).collect()
}

fn sha(server: &Server, source: &str) -> String {
    redis::cmd("EVAL").arg("return redis.sha1hex(ARGV[1])").arg(0).arg(source).query(&mut server.connect()).unwrap()
}

#[test]
fn shell_kills_a_transaction_and_its_retry_has_the_short_limit() {
    let _watchdog = Watchdog::minutes(5, "shell_kills_a_transaction_and_its_retry_has_the_short_limit");
    let server = Server::start(&[]);
    let source = "redis.log(redis.LOG_WARNING, 'spinning') while true do pcall(redis.call, 'GET', 'k') end";
    let mut wire = server.wire();
    check(&mut wire, &format!("MULTI; SET k 1; EVAL return 0; EVAL \"{source}\" 0; EXEC"), "+OK; +Q; +Q; +Q");
    wait_until("the script to start", || server.log().contains("spinning"), || server.log());
    let shell = run(["shell", "--connect", server.address(), "-c", "SCRIPT KILL"]);
    assert_eq!((shell.code, shell.text.trim()), (Some(0), "OK"));
    wire.exchange("SCRIPT KILL", "-ERR Script killed by user with SCRIPT KILL...; -NOTBUSY");

    // The retry is reported although its client has left.
    server.wire().send(&request(&[b"EVAL", source.as_bytes(), b"0"]));
    wait_until("the retry to end", || aborts(&server).len() == 2, || server.log());
    let events = aborts(&server);
    assert!(events.iter().all(|event| event.contains(&sha(&server, source))), "{events:?}");
    assert!(events[0].contains("because an earlier call was killed"), "{events:?}");
    wire.exchange("DBSIZE", ":0");
}

#[test]
fn every_exceeded_limit_is_reported() {
    let _watchdog = Watchdog::minutes(5, "every_exceeded_limit_is_reported");
    let server = Server::start(&["--max-value-mb", "1", "--metrics-listen", "127.0.0.1:0"]);
    let mut wire = server.wire();
    let client = format!("{} (worker)", wire.stream().local_addr().unwrap());
    check(&mut wire, "CLIENT SETNAME worker; EVAL error() 0; EVAL ( 0", "+OK; -ERR; -ERR");
    let assert_reported = |subject: &str, reason: &str| {
        let event = aborts(&server).remove(0);
        assert!(event.starts_with(&format!("{subject} from {client}: ")) && event.contains(reason), "{event}");
    };
    for (source, reason) in [
        ("pcall(string.rep, 'x', 2e9)", "memory limit"),
        ("redis.pcall('SET', 'k', ('x'):rep(2^21))", "--max-value-mb"),
        ("redis.pcall('INCR', ('k'):rep(40000))", "use a shorter key"),
        ("local t = {('x'):rep(1e6)} for i = 1, 9 do t = {t, t} end return t", "reply limit"),
        (&" ".repeat(300_000), "pass its data as arguments"),
    ] {
        assert!(eval(&mut wire, source).contains(reason), "{reason}");
        assert_reported(&format!("script {}", sha(&server, source)), reason);
    }
    let megabyte = vec![0; 1 << 20];
    wire.call(&[&[&b"EVAL"[..], b"return", b"0"], &[&megabyte[..]; 60][..]].concat());
    assert_reported(&format!("script {}", sha(&server, "return")), "split it");
    wire.exchange("MULTI; EVAL return 0; SETBIT k 100000000 1; EXEC", "+OK; +Q; +Q; -ERR the value would have");
    assert_reported("request", "--max-value-mb");
    // A transaction that fails while it is queued counts once.
    wire.exchange("MULTI", "+OK");
    wire.send(&request(&[b"SET", b"k", &vec![0; (1 << 20) + 1]]).repeat(2));
    wire.exchange("EXEC", "-ERR the value; -ERR the value; -EXECABORT");
    assert_reported("request", "1048577 bytes");

    let metrics = get(&metrics_address(&server.log()).unwrap(), "GET", "/metrics").1;
    assert!(metrics.contains("skink_calls_aborted_total 8\n"), "{:?}", aborts(&server));
    let first = format!("aborted {}", aborts(&server)[7]);
    wait_until("the warning", || server.log().contains(&first), || server.log());
    assert!(server.log().matches(&client).count() < 8, "{}", server.log());
}
