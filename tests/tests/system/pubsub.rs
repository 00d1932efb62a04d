//! Publish and subscribe on one server.

use skink_tests::wire::request;
use skink_tests::{Server, Watchdog};

#[test]
fn subscribed_connection_is_restricted_in_resp2_only() {
    let _watchdog = Watchdog::minutes(5, "subscribed_connection_is_restricted_in_resp2_only");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    wire.exchange("SUBSCRIBE c; PING; GET k", "*3 subscribe c :1; *2 pong ; -ERR Can't execute 'get'");
    wire.exchange("UNSUBSCRIBE; PING", "*3 unsubscribe c :0; +PONG");
    wire.exchange("SSUBSCRIBE c; RESET; SPUBLISH c x", "*3 ssubscribe c :1; +RESET; :0");
    wire.exchange("HELLO 3; SET k v; PSUBSCRIBE c*; PING; GET k", "%7; +OK; >3 psubscribe c* :1; +PONG; v");
    server.wire().exchange("SELECT 3; PUBLISH cd x", "+OK; :1");
    wire.exchange("", ">4 pmessage c* cd x");
    wire.exchange(&format!("PSUBSCRIBE {}", "*".repeat(33_793)), "-ERR the pattern must have at most 33792 bytes");
    wire.exchange(&format!("PUBLISH {} x", "c".repeat(33_793)), "-ERR the channel must have at most 33792 bytes");
    wire.exchange("QUIT", "+OK");
    assert_eq!(wire.rest(), b"");
}

#[test]
fn only_committed_transactions_publish_and_subscribe() {
    let _watchdog = Watchdog::minutes(5, "only_committed_transactions_publish_and_subscribe");
    let server = Server::start(&["--io-threads", "2"]);
    let [mut subscriber, mut wire] = [server.wire(), server.wire()];
    subscriber.exchange("SUBSCRIBE c", "*3");
    wire.exchange("WATCH k; SET k 1; MULTI; PUBLISH c aborted; SUBSCRIBE c; EXEC", "+OK; +OK; +OK; +Q; +Q; *-1");
    wire.exchange("MULTI; PUBLISH c discarded; DISCARD", "+OK; +Q; +OK");
    wire.exchange("MULTI; PING; PUBLISH c a; INCR k; PUBSUB NUMSUB c", "+OK; +Q; +Q; +Q; +Q");
    wire.exchange("EXEC", "*4 +PONG :1 :2 *2 c :1");
    wire.exchange("MULTI; SUBSCRIBE c; PUBLISH c b; EXEC", "+OK; +Q; +Q; *2 *3 subscribe c :1 :2; *3 message c b");
    subscriber.exchange("UNSUBSCRIBE", "*3 message c a; *3 message c b; *3 unsubscribe c :0");
}

#[test]
fn messages_never_split_a_reply() {
    let _watchdog = Watchdog::minutes(5, "messages_never_split_a_reply");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    wire.exchange("HELLO 3; SUBSCRIBE c", "%7; >3");
    let statements = "COUNT; DELETE 'a'; COUNT; DELETE 'b'";
    for _ in 0..30 {
        wire.send(&[request(&[b"PUBLISH", b"c", b"x"]), request(&[b"STATEMENT", statements.as_bytes()])].concat());
        let mut replies = [(); 3].map(|()| wire.words());
        replies.sort();
        assert!(replies[0].starts_with("*4 :0") && replies[1..] == [":1", ">3 message c x"], "{replies:?}");
    }
}

#[test]
fn slow_subscriber_is_disconnected_and_others_are_not() {
    let _watchdog = Watchdog::minutes(5, "slow_subscriber_is_disconnected_and_others_are_not");
    let server = Server::start(&[]);
    let [mut slow, mut fast, mut publisher] = [(); 3].map(|()| server.wire());
    slow.exchange("PSUBSCRIBE * ** *** **** ? ?* *? c", "*3");
    fast.exchange("SUBSCRIBE c", "*3");
    for byte in 0..16 {
        assert!(publisher.call(&[b"PUBLISH", b"c", &vec![byte; 1 << 20]]).starts_with(b":"));
        assert!(fast.reply().ends_with(&[byte, b'\r', b'\n']));
    }
    server.wait_for_info("pubsub_patterns", |count| count == 0);
    assert!(slow.rest().len() < 96 << 20);
}

#[test]
fn subscribers_are_listed_and_end_by_kill_or_stop_but_not_by_idling() {
    let _watchdog = Watchdog::minutes(5, "subscribers_are_listed_and_end_by_kill_or_stop_but_not_by_idling");
    let mut server = Server::start(&[]);
    let [mut subscriber, mut idle] = [server.wire(), server.wire()];
    subscriber.exchange("SUBSCRIBE a b; PSUBSCRIBE a; SSUBSCRIBE a b c", "*3; *3; *3; *3; *3; *3");
    let list = idle.say("CLIENT LIST TYPE pubsub");
    assert!(list.contains(" flags=P db=0 sub=2 psub=1 ssub=3 ") && !list.contains("flags=N"), "{list}");
    let list = idle.say("CLIENT LIST TYPE normal");
    assert!(list.contains("flags=N") && !list.contains("flags=P"), "{list}");
    assert_eq!(["pubsub_channels", "pubsub_patterns", "pubsubshard_channels"].map(|it| server.info(it)), [2, 1, 3]);
    idle.exchange("CONFIG SET timeout 2", "+OK");
    assert_eq!(idle.rest(), b"");
    let mut other = server.wire();
    other.exchange("CONFIG SET timeout 0; CLIENT KILL TYPE pubsub; SUBSCRIBE a", "+OK; :1; *3");
    assert_eq!(subscriber.rest(), b"");
    server.stop();
    assert_eq!(other.rest(), b"");
}

#[test]
fn replayed_messages_are_not_delivered() {
    let _watchdog = Watchdog::minutes(5, "replayed_messages_are_not_delivered");
    let mut server = Server::start(&[]);
    server.wire().exchange(&"PUBLISH c old; SET k v; ".repeat(5000), &":0; +OK; ".repeat(5000));
    server.kill9();
    server.restart();
    let mut subscriber = server.wire();
    subscriber.exchange("SUBSCRIBE c", "*3 subscribe");
    server.wire().exchange("PUBLISH c new", ":1");
    subscriber.exchange("", "*3 message c new");
}
