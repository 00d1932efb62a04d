//! Client-side caching, compared with Redis 8.

use super::twins::Twins;
use skink_tests::wire::pipeline;
use skink_tests::{Server, Watchdog};

#[test]
#[ignore = "needs redis8-server"]
fn tracking_options_match_redis() {
    let twins = Twins::start("tracking_options_match_redis");
    let requests = "TRACKINGINFO; GETREDIR; CACHING yes; TRACKING maybe; TRACKING on fast; TRACKING on REDIRECT 99999; \
        TRACKING on REDIRECT x; TRACKING on PREFIX a; TRACKING on BCAST OPTIN; TRACKING on OPTIN OPTOUT; \
        TRACKING on BCAST PREFIX a PREFIX ab; TRACKING on BCAST PREFIX b NOLOOP; TRACKING on BCAST PREFIX bc; \
        TRACKING on BCAST PREFIX a; TRACKINGINFO; TRACKING on; CACHING yes; TRACKING off; TRACKING on BCAST; TRACKINGINFO; \
        TRACKING off; TRACKING on OPTIN; TRACKING on OPTOUT; CACHING no; CACHING maybe; CACHING yes; TRACKINGINFO; \
        GETREDIR; TRACKING off; TRACKING on OPTOUT NOLOOP; CACHING no; TRACKINGINFO";
    for version in [2, 3] {
        let mut wires = twins.connect(version);
        requests.split(';').for_each(|request| wires.run(&format!("CLIENT {request}")));
        wires.run("PING; CLIENT TRACKINGINFO; RESET; CLIENT TRACKINGINFO");
    }
}

#[test]
#[ignore = "needs redis8-server"]
fn invalidations_match_redis() {
    let twins = Twins::start("invalidations_match_redis");
    let mut writer = twins.connect(2);
    // The options, the requests of the tracking client, another client's writes, and the number of messages.
    let cases = [
        ("", "GET a; MGET b c; INCR d", "SET a 1; SET a 2; DEL b; SET c 1; SET d 1", 2),
        ("", "MULTI; HGETALL h; SET b 1; EXEC", "SET b 2; SELECT 1; HSET h f 1; SELECT 0", 1),
        ("", "EVAL return(redis.call('GET',ARGV[1])) 0 a", "SET b 3; SET a 3", 1),
        ("", "GET a", "FLUSHALL", 1),
        ("", "SET a 1", "SET a 2", 0),
        ("OPTIN", "GET a; CLIENT CACHING yes; GET b; GET c", "MSET a 1 b 1 c 1", 1),
        ("OPTIN", "CLIENT CACHING yes; MULTI; PTTL none; GET a; EXEC; GET b", "MSET a 1 b 1", 1),
        ("OPTOUT", "GET a; CLIENT CACHING no; GET b; GET c", "MSET a 1 b 1; SET c 1", 2),
        ("NOLOOP", "MGET a b c d; SET a 1; MULTI; INCR b; EXEC; EVAL redis.call('DEL','c') 0", "SET d 1", 1),
        ("BCAST PREFIX a PREFIX b", "PING", "SET ab 1; SET c 1", 1),
        ("BCAST NOLOOP", "SET a 1", "SET b 1", 1),
    ];
    for (options, reads, writes, count) in cases {
        let mut reader = twins.connect(3);
        reader.run(&format!("CLIENT TRACKING on {options}; {reads}"));
        writer.run(writes);
        assert_eq!(reader.messages().len(), count, "{options}; {reads}");
    }
    let mut reader = twins.connect(3);
    reader.run("CLIENT TRACKING on");
    for expiry in ["PEXPIRE hash 1000", "HPEXPIRE hash 1000 FIELDS 1 f"] {
        writer.run(&format!("HSET hash f 1 g 2; {expiry}"));
        reader.run("TYPE hash");
        assert_eq!(reader.next_message(), ">2 invalidate *1 hash");
    }
}

#[test]
#[ignore = "needs redis8-server"]
fn redirection_matches_redis() {
    let twins = Twins::start("redirection_matches_redis");
    let (mut listener, mut reader, mut writer) = (twins.connect(2), twins.connect(3), twins.connect(2));
    let ids = listener.0.each_mut().map(|wire| wire.say("CLIENT ID").replace(|it: char| !it.is_ascii_digit(), ""));
    listener.run("SUBSCRIBE __redis__:invalidate");
    reader
        .0
        .iter_mut()
        .zip(&ids)
        .for_each(|(wire, id)| wire.exchange(&format!("CLIENT TRACKING on REDIRECT {id} NOLOOP"), "+OK"));
    reader.run("GET app:k; GET app:l; SET app:l 1; GET last");
    writer.run("MSET app:k 1 other 1");
    assert_eq!(listener.next_message(), "*3 message __redis__:invalidate *1 app:k");
    writer.run("FLUSHDB");
    // Redis encodes this null for the reader's protocol, even though it sends it to the listener.
    assert_eq!(
        listener.0.each_mut().map(|wire| wire.words().trim_end_matches(" _").to_string()),
        ["*3 message __redis__:invalidate"; 2]
    );
    reader.run("GET last");
    for ((writer, reader), id) in writer.0.iter_mut().zip(&mut reader.0).zip(ids) {
        writer.exchange(&format!("CLIENT KILL ID {id}"), ":1");
        while writer.say(&format!("CLIENT LIST ID {id}")).contains("id=") {}
        writer.exchange("SET last 1", "+OK");
        reader.exchange("", &format!(">2 tracking-redir-broken :{id}"));
    }
}

/// The client caches every reply and applies every invalidation, in their order on the connection.
#[test]
fn no_reply_follows_the_invalidation_of_its_value() {
    let _watchdog = Watchdog::minutes(5, "no_reply_follows_the_invalidation_of_its_value");
    let server = Server::start(&[]);
    let (mut reader, mut writer) = (server.wire(), server.wire());
    reader.say("HELLO 3");
    reader.exchange("CLIENT TRACKING on", "+OK");
    let reads = ["GET k", "EVAL return(redis.call('GET','k')) 0"];
    for round in 1..=300 {
        // The write before the read delays its reply.
        reader.send(&pipeline(&["SET other 1", reads[round % 2]]));
        writer.exchange("INCR k", ":");
        reader.exchange("PING", "");
        let mut cached = None;
        for words in std::iter::repeat_with(|| reader.words()).take_while(|words| words != "+PONG") {
            cached = (!words.starts_with('>')).then_some(words).filter(|words| words != "+OK");
        }
        // Only requests that were waiting can have delayed an invalidation.
        reader.exchange("PING", "");
        let is_invalidated = std::iter::repeat_with(|| reader.words()).take_while(|words| words != "+PONG").count() > 0;
        assert!(is_invalidated || cached.is_none_or(|value| value == round.to_string()), "round {round}");
    }
}

#[test]
fn users_learn_only_keys_that_they_may_read() {
    let _watchdog = Watchdog::minutes(5, "users_learn_only_keys_that_they_may_read");
    let folder = tempfile::tempdir().unwrap();
    let users = folder.path().join("users.acl");
    std::fs::write(&users, "user default on nopass ~* &* +@all\nuser app on >app-password ~app:* %W~log:* +@all\n")
        .unwrap();
    let server = Server::start(&["--acl-file", users.to_str().unwrap()]);
    let (mut admin, mut app) = (server.wire(), server.wire());
    app.say("HELLO 3 AUTH app app-password");
    app.exchange("CLIENT TRACKING on BCAST", "+OK");
    admin.exchange("MSET secret 1 log:1 1 app:1 1", "+OK");
    app.exchange("", ">2 invalidate *1 app:1");
    let id = app.say("CLIENT ID").replace(|it: char| !it.is_ascii_digit(), "");
    admin.exchange(&format!("CLIENT TRACKING on REDIRECT {id}; GET secret; SET secret 2"), "+OK; 1; +OK");
    app.exchange("", ">2 invalidate _");
}

#[test]
fn redirected_invalidation_does_not_wait_for_unread_replies() {
    let server = Server::start(&[]);
    let [mut writer, mut subscriber, mut reader] = [(); 3].map(|()| server.wire());
    writer.call(&[b"SET", b"long", &vec![0; 8 << 20]]);
    subscriber.exchange("CLIENT ID", "");
    let id = subscriber.words();
    subscriber.exchange("SUBSCRIBE __redis__:invalidate", "*3 subscribe");
    reader.exchange(&format!("CLIENT TRACKING on REDIRECT {}; GET k", &id[1..]), "+OK");
    reader.reply();
    reader.exchange(&["GET long"; 40].join("; "), "");
    let is_backed_up =
        || server.wire().say("CLIENT LIST").split(' ').any(|it| it.starts_with("omem=") && it.len() > 12);
    skink_tests::cluster::wait_until("the replies to back up", is_backed_up, || server.wire().say("CLIENT LIST"));
    writer.exchange("SET k 1", "+OK");
    subscriber.exchange("", "*3 message __redis__:invalidate *1 k");
}
