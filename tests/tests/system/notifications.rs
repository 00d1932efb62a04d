//! Keyspace notifications on one server.

use skink_tests::{Server, Watchdog};

const SET: &str = "CONFIG SET notify-keyspace-events";
const GET: &str = "CONFIG GET notify-keyspace-events";

#[test]
fn flags_change_with_all_other_settings_or_none() {
    let _watchdog = Watchdog::minutes(5, "flags_change_with_all_other_settings_or_none");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    wire.exchange(&format!("SET k v; {SET} Ex timeout 500"), "+OK; +OK");
    for invalid in ["KEA timeout x", "? timeout 600", "KEAm timeout 600", "K notify-keyspace-events E"] {
        wire.exchange(&format!("{SET} {invalid}"), "-ERR CONFIG SET failed");
    }
    assert!(wire.call(&[b"CONFIG", b"SET", b"notify-keyspace-events", b"\xff"]).starts_with(b"-ERR"));
    wire.exchange(&format!("FLUSHALL; {GET} timeout"), "+OK; *4 notify-keyspace-events xE timeout 500");
    wire.exchange(&format!("MULTI; {GET}; EXEC"), "+OK; +QUEUED; *1 *2 notify-keyspace-events xE");
    let history = String::from_utf8(wire.call(&[b"STATEMENT", b"SHOW HISTORY"])).unwrap();
    assert!(history.contains(&format!("{SET} 'xE' timeout 500")), "{history}");
    // Setting the same flags is not a write.
    let before = server.info("executed_instance");
    wire.exchange(&format!("{SET} Ex; ").repeat(100), &"+OK; ".repeat(100));
    assert!(server.info("executed_instance") < before + 50);
}

#[test]
fn permissions_are_those_of_the_command_and_the_channel() {
    let _watchdog = Watchdog::minutes(5, "permissions_are_those_of_the_command_and_the_channel");
    let file = tempfile::NamedTempFile::new().unwrap();
    let users = "user default on nopass ~* resetchannels +@all -@admin\n\
                 user listener on nopass resetchannels &__keyevent@0__:set +config|set +subscribe\n";
    std::fs::write(&file, users).unwrap();
    let server = Server::start(&["--acl-file", file.path().to_str().unwrap()]);
    let [mut writer, mut listener] = [server.wire(), server.wire()];
    listener.exchange(&format!("AUTH listener x; {SET} KEA"), "+OK; +OK");
    listener.exchange("SUBSCRIBE __keyspace@0__:k; SUBSCRIBE __keyevent@0__:set", "-NOPERM; *3");
    writer.exchange(&format!("{SET} KEA; SET k v"), "-NOPERM; +OK");
    listener.exchange("", "*3 message __keyevent@0__:set k");
}

#[test]
fn longest_key_has_a_channel_and_a_pattern() {
    let _watchdog = Watchdog::minutes(5, "longest_key_has_a_channel_and_a_pattern");
    let server = Server::start(&[]);
    let (mut subscriber, key) = (server.wire(), "k".repeat(32 << 10));
    let [channel, pattern] = ["0", "*"].map(|database| format!("__keyspace@{database}__:{key}"));
    subscriber.exchange(&format!("{SET} KA; SUBSCRIBE {channel}; PSUBSCRIBE {pattern}"), "+OK; *3; *3");
    server.wire().exchange(&format!("SET {key} v; PUBLISH {channel} text; PUBSUB CHANNELS {pattern}"), "+OK; :2; *1");
    subscriber.exchange("", &format!("*3 message {channel} set; *4 pmessage {pattern} {channel} set; *3; *4"));
}

#[test]
fn writes_wait_for_the_routing_of_earlier_events() {
    let _watchdog = Watchdog::minutes(5, "writes_wait_for_the_routing_of_earlier_events");
    let server = Server::start(&["--io-threads", "1"]);
    let [mut subscriber, mut writer] = [server.wire(), server.wire()];
    // Long keys are slow to match with these patterns.
    subscriber.exchange(&format!("{SET} KEA; PSUBSCRIBE *1 *2 *3 *4 *5 *6 *7 *8"), &format!("+OK{}", "; *3".repeat(8)));
    let [other, key] = ["0", "1"].map(|digit| digit.repeat(4096));
    let others = format!(" {other} v").repeat(400);
    writer.exchange(&format!("MSET{others} {key} v{others}"), "+OK");
    // This starts only when less than 1 MiB of events is left.
    writer.exchange("SET k v", "+OK");
    subscriber.exchange("PING", &format!("*4 pmessage *1 __keyspace@0__:{key} set; *2 pong"));
}

#[test]
#[ignore = "slow: takes several seconds"]
fn large_script_keeps_subscribers_of_other_events() {
    let _watchdog = Watchdog::minutes(5, "large_script_keeps_subscribers_of_other_events");
    let server = Server::start(&["--script-timeout-ms", "300000"]);
    let [mut subscriber, mut writer] = [server.wire(), server.wire()];
    subscriber.exchange(&format!("{SET} KEA; SUBSCRIBE __keyevent@0__:expired __keyspace@0__:200000"), "+OK; *3; *3");
    let reply = writer.call(&[b"EVAL", b"for i = 1, 200000 do redis.call('SET', i, 'v') end return 1", b"0"]);
    assert_eq!(String::from_utf8_lossy(&reply), ":1\r\n");
    writer.exchange("SET k v PX 1", "+OK");
    while writer.say("EXISTS k").starts_with(":1") {}
    subscriber.exchange("", "*3 message __keyspace@0__:200000 set; *3 message __keyevent@0__:expired k");
}

/// The commands of Spring Session's `RedisIndexedSessionRepository`, for a session that expires and for a logout.
#[test]
fn indexed_session_store_learns_of_ended_sessions() {
    let _watchdog = Watchdog::minutes(5, "indexed_session_store_learns_of_ended_sessions");
    let server = Server::start(&[]);
    let [mut listener, mut wire] = [server.wire(), server.wire()];
    wire.exchange(&format!("{GET}; {SET} Egx; {GET}"), "*2; +OK; *2 notify-keyspace-events gxE");
    listener.exchange("SUBSCRIBE __keyevent@0__:del __keyevent@0__:expired; PSUBSCRIBE created:*", "*3; *3; *3");
    for (end, event) in [("PEXPIRE expires:1 1", "expired"), ("DEL expires:1", "del")] {
        wire.exchange("HMSET sessions:0 user ann; APPEND expires:0 ; PEXPIRE expires:0 1800000", "+OK; :0; :1");
        wire.exchange("PEXPIRE sessions:0 2100000; PUBLISH created:0 x", ":1; :1");
        // A login changes the session's ID.
        wire.exchange("RENAME sessions:0 sessions:1; RENAME expires:0 expires:1; SADD index:ann 1", "+OK; +OK; :1");
        wire.exchange(&format!("{end}; EXISTS expires:1"), ":1; :");
        listener.exchange("", &format!("*4 pmessage created:* created:0; *3 message __keyevent@0__:{event} expires:1"));
        wire.exchange("HGETALL sessions:1; SREM index:ann 1", "*2 user ann; :1");
        listener.exchange("", "*3 message __keyevent@0__:del index:ann");
    }
}
