//! A shard serves a request completely or not at all. The keys `b` and `c` are in two slots of the low shard, 3300 and
//! 7365, and `a` is in slot 15495 of the high one.

mod valkey;

use crate::SMALL;
use skink_tests::cluster::REPLICAS;
use skink_tests::shards::map_entry;
use skink_tests::{Server, Shards, Watchdog, Wire};

const CROSSSLOT: &str = "-CROSSSLOT Keys in request don't hash to the same slot";
const NOT_LOCAL: &str = "-ERR Script attempted to access a non local key in a cluster node: the key 'a'";

/// Sends a request whose arguments may have spaces, and checks how its reply starts.
#[track_caller]
fn expect(wire: &mut Wire, arguments: &[&str], expected: &str) {
    let reply = wire.insist(&arguments.iter().map(|it| it.as_bytes()).collect::<Vec<_>>());
    let reply = String::from_utf8_lossy(&reply);
    assert!(reply.starts_with(expected), "{arguments:?}: {reply}, not {expected}");
}

#[test]
fn statements_of_a_request_need_one_own_slot() {
    let _watchdog = Watchdog::minutes(2, "statements_of_a_request_need_one_own_slot");
    let shards = Shards::of_servers(SMALL);
    let (mut wire, moved) = (shards.low.wire(), format!("-MOVED 15495 {}\r\n", shards.high.address()));
    for (text, reply) in [
        ("UPSERT 'a' = '1'", &*moved),
        ("READ STALE 'a'", &moved),
        ("EXPLAIN READ 'a'", &moved),
        ("BEGIN; UPSERT 'a' = '1'; COMMIT", &moved),
        ("READ 'b', 'c'", CROSSSLOT),
        ("UPSERT 'b' = '1'; UPSERT 'a' = '1'", CROSSSLOT),
        ("BEGIN; UPSERT 'b' = '1'; UPSERT 'c' = '1'; COMMIT", CROSSSLOT),
        ("COUNT", ":0"),
        ("UPSERT 'b' = '1'; UPSERT '{b}2' = '1'", "*2"),
        ("BEGIN; UPSERT 'c' = '1'; UPSERT '{c}2' = '1'; COMMIT", "*2"),
        ("COUNT", ":4"),
        ("DELETE WHERE KEY >= 'a'", ":4"),
    ] {
        expect(&mut wire, &["STATEMENT", text], reply);
    }
    assert!(wire.say("INFO commandstats").contains("rejected_calls=7"));
}

#[test]
fn refusals_keep_later_requests_from_doing_harm() {
    let _watchdog = Watchdog::minutes(2, "refusals_keep_later_requests_from_doing_harm");
    let shards = Shards::of_servers(SMALL);
    let mut wire = shards.low.wire();
    let (out_of_range, aborted) = ("-ERR DB index is out of range", "+QUEUED; -EXECABORT");
    wire.exchange("SELECT 1; SET b 1; PING", &format!("{out_of_range}; -ERR this connection's last SELECT; +PONG"));
    let statistics = wire.say("INFO commandstats");
    assert!(statistics.split("cmdstat_").any(|it| it.starts_with("select:") && it.contains("rejected_calls=0")));
    wire.exchange("SELECT 0; MULTI; SELECT 1; SET b 1; EXEC", &format!("+OK; +OK; {out_of_range}; {aborted}"));
    wire.exchange("WATCH a; MULTI; SET b 1; EXEC", &format!("-MOVED; +OK; {aborted}"));
    wire.exchange("CLIENT REPLY OFF; SET a 1; MSET b 1 c 1; CLIENT REPLY ON; DBSIZE", "+OK; :0");
    // A refused `EXEC` ends the transaction and its watches, and each refusal keeps its place among the replies.
    wire.exchange("WATCH b; MULTI; SET b 1; SET c 1; EXEC", "+OK; +OK; +QUEUED; +QUEUED; -CROSSSLOT");
    wire.exchange("INCR b; INCR a; MULTI; INCR b; EXEC; BLPOP a 0", ":1; -MOVED; +OK; +QUEUED; *1 :2; -MOVED");
    let statistics = wire.say("INFO commandstats errorstats");
    assert!(statistics.contains("errorstat_MOVED:count=4"), "{statistics}");
    assert!(statistics.contains("cmdstat_blpop:calls=0,usec=0,usec_per_call=0.00,rejected_calls=1"), "{statistics}");
    wire.exchange("SUBSCRIBE a; SSUBSCRIBE b", "*3 subscribe a :1; *3 ssubscribe b :1");
    shards.low.wire().exchange("SPUBLISH b m", ":1");
    wire.exchange("", "*3 smessage b m");
}

#[test]
fn login_and_permissions_come_before_redirection() {
    let _watchdog = Watchdog::minutes(2, "login_and_permissions_come_before_redirection");
    let folder = tempfile::tempdir().unwrap();
    let [map, users] = ["shards.toml", "users.acl"].map(|name| folder.path().join(name).to_str().unwrap().to_owned());
    // A shard that has never answered is taken to own the slots that no other does.
    std::fs::write(&map, map_entry("high", &["127.0.0.1:2".into()])).unwrap();
    std::fs::write(&users, "user default off\nuser app on >a-long-secret-password ~{a}mine* +@all\n").unwrap();
    let server = Server::start(&[SMALL, &["--shard", "low", "--shard-map", &map, "--acl-file", &users]].concat());
    server.wire().exchange(
        "GET; GET a; AUTH app a-long-secret-password; GET a; MGET a b; GET {a}mine",
        "-ERR wrong number; -NOAUTH; +OK; -NOPERM; -NOPERM; -MOVED 15495 127.0.0.1:2",
    );
}

#[test]
fn script_that_leaves_its_slot_has_no_effect_at_any_replica() {
    let _watchdog = Watchdog::minutes(3, "script_that_leaves_its_slot_has_no_effect_at_any_replica");
    let shards = Shards::of_clusters(SMALL);
    let crossed =
        |key, slot| format!("-CROSSSLOT the script runs in slot 3300 and uses the key '{key}' in slot {slot}");
    shards.low.leader();
    for replica in REPLICAS {
        let mut wire = shards.low.wire(replica);
        for (call, reply) in [
            ("'get', 'a'", &*crossed("a", 15495)),
            ("'mset', 'b', 1, 'c', 1", &crossed("c", 7365)),
            ("'exists', ''", &crossed("", 0)),
            ("'spublish', 'c', 'm'", "-CROSSSLOT"),
            ("'select', 1", "-ERR DB index"),
            ("'move', 'b', 1", "-ERR DB index"),
            ("'sort', '{b}list', 'get', '*'", "-ERR GET option"),
        ] {
            let script = format!("#!lua\nredis.call('set', 'b', 1) pcall(redis.pcall, {call}) return 1");
            expect(&mut wire, &["EVAL", &script, "0"], reply);
        }
        expect(&mut wire, &["EVAL", "#!lua\nredis.call('set', 'c', 1)", "1", "b"], &crossed("c", 7365));
        expect(&mut wire, &["EVAL", "redis.call('dbsize') redis.pcall('set', 'a', 1)", "0"], "-MOVED 15495 ");
        // The commands of a transaction decide the slot, even those after the script.
        wire.exchange("MULTI", "+OK");
        expect(&mut wire, &["EVAL", "#!lua\nredis.call('set', 'c', 1)", "0"], "+QUEUED");
        wire.exchange("SET b 1; EXEC", "+QUEUED; -CROSSSLOT");
        // Without that first line, each command may have another slot of this shard.
        for (call, reply) in [("'get', 'a'", NOT_LOCAL), ("'mset', 'b', 1, 'c', 1", CROSSSLOT)] {
            let script = format!("redis.call('set', 'b', 1) redis.call('set', 'c', 1) pcall(redis.pcall, {call})");
            expect(&mut wire, &["EVAL", &script, "0"], reply);
        }
        expect(&mut wire, &["DBSIZE"], ":0");
    }
    // Each call in a pipeline has its own slot.
    let mut wire = shards.low.wire(shards.low.follower());
    let calls = ["b", "a", "c"].map(|key| format!("EVAL return(redis.call('incr','{key}')) 0")).join("; ");
    wire.exchange(&format!("{calls}; INCR b"), ":1; -MOVED 15495; :1; :2");
}

#[test]
fn scripts_and_counts_cover_the_slots_of_their_shard() {
    let _watchdog = Watchdog::minutes(2, "scripts_and_counts_cover_the_slots_of_their_shard");
    let shards = Shards::of_servers(SMALL);
    let mut wire = shards.low.wire();
    let delete =
        "for _, key in ipairs(redis.call('keys', '*')) do redis.call('del', key) end return redis.call('dbsize')";
    let library = format!(
        "#!lua name=l\nredis.register_function{{function_name='f', flags={{'allow-cross-slot-keys'}}, \
         callback=function() {delete} end}} redis.register_function('g', function() {delete} end)"
    );
    expect(&mut wire, &["FUNCTION", "LOAD", &library], "$1");
    let flagged = format!("#!lua flags=allow-cross-slot-keys\n{delete}");
    for call in [["EVAL", delete, "0"], ["EVAL", &flagged, "0"], ["FCALL", "f", "0"]] {
        wire.exchange("MSET b 1 {b}2 1; SET c 1; FCALL g 0", "+OK; +OK; -CROSSSLOT");
        wire.exchange("CLUSTER COUNTKEYSINSLOT 3300; CLUSTER COUNTKEYSINSLOT 15495", ":2; :0");
        wire.exchange("CLUSTER GETKEYSINSLOT 3300 1; CLUSTER GETKEYSINSLOT 7365 9", "*1 b; *1 c");
        expect(&mut wire, &call, ":0");
    }
    wire.exchange(
        "CLUSTER COUNTKEYSINSLOT 16384; CLUSTER GETKEYSINSLOT 0 -1",
        "-ERR Invalid slot; -ERR Invalid slot or",
    );
}

#[test]
fn unsharded_cluster_counts_what_a_shard_would_refuse() {
    let _watchdog = Watchdog::minutes(2, "unsharded_cluster_counts_what_a_shard_would_refuse");
    let server = Server::start(&[SMALL, &["--redis-cluster"]].concat());
    let counts = || ["cross_slot", "database"].map(|kind| server.info(&format!("would_refuse_{kind}")));
    let mut wire = server.wire();
    wire.exchange("SET a 1; MGET b {b}2; SPUBLISH a m; SELECT 0", "+OK; *2; :0; +OK");
    assert_eq!(counts(), [0, 0]);
    wire.exchange("EVAL redis.call('incr','a')redis.call('incr','c') 1 b; GET a", "; 2");
    assert_eq!(counts(), [1, 0]);
    // Each of these counts once.
    wire.exchange("MULTI; MGET a b; EXEC; MULTI; GET a; GET b; EXEC", "+OK; +QUEUED; *1; +OK; +QUEUED; +QUEUED; *2");
    wire.exchange("EVAL return(redis.call('mget','a','b')) 2 a b; SORT b BY w*", "*2; *0");
    expect(&mut wire, &["STATEMENT", "READ 'a', 'b'"], "*2");
    wire.exchange("PUBLISH a m; EVAL return(redis.call('publish','a','m')) 0", ":0; :0");
    wire.exchange("MOVE a 1; SELECT 1; GET a", ":1; +OK; 2");
    assert_eq!(counts(), [6, 3]);
    let log = server.log();
    let lines: Vec<_> = log.lines().filter(|line| line.contains("a shard would refuse")).collect();
    let client = format!("client={}", wire.stream().local_addr().unwrap());
    assert!(lines[0].contains("command=incr in a script") && lines[0].contains(&client), "{log}");
}
