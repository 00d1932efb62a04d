//! `CLIENT REPLY`.

use skink_tests::cluster::wait_until;
use skink_tests::{RedisServer, Server, Watchdog, Wire};

/// Pipelines and their replies. `@` stands for `CLIENT REPLY `.
const DIALOGUES: &[(&str, &str)] = &[
    ("INCR n; @OFF; INCR n; GET n; NONSENSE; LPOP n; KEYS *; @ON; INCR n", ":1; +OK; :3"),
    ("@SKIP; INCR n; INCR n; @SKIP; GET n; GET n; @SKIP; NONSENSE", ":5; 5"),
    ("@SKIP; @SKIP; ECHO a; ECHO b; @SKIP; @ON; @maybe", "b; +OK; -ERR syntax"),
    ("@OFF; @SKIP; ECHO a; ECHO b; @maybe; RESET; @SKIP; RESET", "+RESET"),
    ("@OFF; MULTI; SELECT 1; INCR n; EXEC; @ON; GET n", "+OK; 1"),
    ("@SKIP; MULTI; INCR n; EXEC", "+QUEUED; *1 :6"),
    ("EVAL return(1) 0; @SKIP; EVAL return(redis.call('incr','n')) 0; INCR n", ":1; :8"),
    ("EVAL redis.call('client','reply','off') 0", "-ERR"),
    ("@OFF; RPUSH l a b; BLPOP l 0; BLPOP none 0.01; @ON; LPOP l", "+OK; b"),
    ("@OFF; SUBSCRIBE c; PING; UNSUBSCRIBE; @ON", "*3 subscribe; *3 unsubscribe; +OK"),
];

fn check_dialogues(connect: impl Fn() -> Wire) {
    for (requests, replies) in DIALOGUES {
        connect()
            .exchange(&format!("{}; ECHO end", requests.replace('@', "CLIENT REPLY ")), &format!("{replies}; end"));
    }
    let mut subscriber = connect();
    subscriber.exchange("CLIENT REPLY OFF; HELLO 3; SUBSCRIBE c; BLPOP woken 0", ">3 subscribe");
    connect().exchange("PUBLISH c m; RPUSH woken a", ":1; :1");
    subscriber.exchange("", ">3 message c m");
    subscriber.exchange("CLIENT REPLY ON; LLEN woken", "+OK; :0");
}

#[test]
fn only_wanted_replies_are_sent() {
    let _watchdog = Watchdog::minutes(5, "only_wanted_replies_are_sent");
    let server = Server::start(&[]);
    check_dialogues(|| server.wire());
    let mut wire = server.wire();
    wire.exchange("MULTI; CLIENT REPLY OFF; EXEC", "+OK; -ERR; -EXECABORT");
    wire.exchange("CLIENT REPLY SKIP; STATEMENT READ'n';READ'n'; ECHO end", "end");
}

#[test]
#[ignore = "needs redis72-server"]
fn redis_sends_the_same_replies() {
    let _watchdog = Watchdog::minutes(5, "redis_sends_the_same_replies");
    let redis = RedisServer::start();
    check_dialogues(|| redis.wire());
}

#[test]
fn silent_requests_run_after_their_client_has_left() {
    let _watchdog = Watchdog::minutes(5, "silent_requests_run_after_their_client_has_left");
    let server = Server::start(&[]);
    let (reads, writes) = ("GET large; ".repeat(300), "INCR n; ".repeat(5_000));
    server.wire().exchange("SETRANGE large 1000000 x; RPUSH queue:a 1 2 3", ":1000001; :3");
    server.wire().exchange(&format!("CLIENT REPLY OFF; {reads}LPOP queue:a; BLPOP queue:a 0; {writes}"), "");
    let count = || server.wire().say("GET n");
    wait_until("all writes", || count().contains("5000"), count);
    assert_eq!(server.info("deliveries_open"), 0);
    server.wire().exchange("LRANGE queue:a 0 -1", "*1 3");
}
