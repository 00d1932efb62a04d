//! Moves of slots between two single servers, as clients see them. The keys `b` and `c` are in slots 3300 and 7365 of
//! the low shard.

use crate::SMALL;
use crate::redelivery::pop_without_reading;
use skink_tests::cluster::{Addresses, wait_until};
use skink_tests::shards::{map_entry, wait_for_cluster_info};
use skink_tests::{Server, Shards, Watchdog, Wire};

const LIBRARY: &[u8] =
    b"#!lua name=l\nredis.register_function('f', function(keys) return redis.call('get', keys[1]) end)";

fn start_move(source: &Server, target: &str) {
    source.wire().exchange(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE 3000 3999 NODE {target}"), "+OK");
}

#[track_caller]
fn wait_for_state(source: &Server, state: &str) {
    let migrations = || {
        let mut wire = source.wire();
        wire.exchange("CLUSTER GETSLOTMIGRATIONS", "");
        wire.words()
    };
    let newest = || migrations().split(" state ").nth(1).unwrap_or_default().to_owned();
    wait_until(state, || newest().starts_with(state), migrations);
}

fn move_slots(source: &Server, target: &str) {
    start_move(source, target);
    wait_for_state(source, "success");
}

fn revision(wire: &mut Wire) -> u64 {
    let reply = wire.say("UPDATE b 0 IFREVISION 1");
    reply.rsplit_once("revision is ").unwrap().1.trim_end_matches("\\r\\n").parse().unwrap()
}

#[test]
fn every_kind_of_key_moves_there_and_back() {
    let _watchdog = Watchdog::minutes(5, "every_kind_of_key_moves_there_and_back");
    let shards = Shards::of_servers(SMALL);
    let (mut low, mut high) = (shards.low.wire(), shards.high.wire());
    let pairs = String::from_iter((0..3000).map(|number| format!(" {number} {number}")));
    let writes = format!(
        "SET b 1 PXAT 99000000000000; SET c stays; SETRANGE {{b}}chunks 300000 x; SETRANGE {{b}}chunks 5 y; \
         RPUSH {{b}}list{pairs}; SADD {{b}}set{pairs}; ZADD {{b}}sorted{pairs}; HSET {{b}}hash{pairs}; \
         HPEXPIREAT {{b}}hash 9900000000000 FIELDS 1 7; XADD {{b}}stream 1-1 f v; XGROUP CREATE {{b}}stream g 0; \
         XREADGROUP GROUP g c STREAMS {{b}}stream >; PEXPIREAT {{b}}list 98000000000000"
    );
    low.exchange(&writes, "+OK; +OK; :; :; :6000; :3000; :3000; :3000; *1 :1; 1-1; +OK; *1; :1");
    let longest = vec![b'v'; 1 << 20];
    assert_eq!(low.call(&[b"SET", b"{b}longest", &longest]), b"+OK\r\n");
    assert_eq!(low.call(&[b"HSET", b"{b}wide", &longest[..900 << 10], &longest]), b":1\r\n");
    assert_eq!(low.call(&[b"FUNCTION", b"LOAD", LIBRARY]), b"$1\r\nl\r\n");
    let contents = |wire: &mut Wire| {
        let keys =
            ["b", "{b}chunks", "{b}list", "{b}set", "{b}sorted", "{b}hash", "{b}stream", "{b}longest", "{b}wide"];
        keys.map(|key| [b"DUMP".as_slice(), b"PEXPIRETIME"].map(|command| wire.call(&[command, key.as_bytes()])))
    };
    (0..50).for_each(|_| low.exchange("SET b 1 KEEPTTL", "+OK"));
    let (expected, first_revision) = (contents(&mut low), revision(&mut low));

    move_slots(&shards.low, "high");
    low.exchange("GET b; GET c; DBSIZE", &format!("-MOVED 3300 {}; stays; :1", shards.high.address()));
    assert!(contents(&mut high) == expected);
    high.exchange("FCALL f 1 b; DBSIZE; HPEXPIRETIME {b}hash FIELDS 2 7 8", "1; :9; *2 :9900000000000 :-1");
    let second_revision = revision(&mut high);
    assert!(second_revision > first_revision, "{second_revision} after {first_revision}");
    high.exchange(&format!("DELETE b IFREVISION {first_revision}"), "-CONDITIONFAILED");

    move_slots(&shards.high, "low");
    assert!(contents(&mut low) == expected);
    let third_revision = revision(&mut low);
    assert!(third_revision > second_revision, "{third_revision} after {second_revision}");
    let mut expire =
        |revision| low.call(&[b"STATEMENT", format!("UPDATE 'b' EXPIRE 1h IF REVISION = {revision}").as_bytes()]);
    assert!(expire(second_revision).starts_with(b"-CONDITIONFAILED"));
    assert_eq!(expire(third_revision), b":1\r\n");
    let last_revision = revision(&mut low);
    low.exchange(&format!("DELETE b IFREVISION {last_revision}"), ":1");
    high.exchange("DBSIZE", ":0");
}

#[test]
fn waiters_subscribers_and_caches_are_told() {
    let _watchdog = Watchdog::minutes(5, "waiters_subscribers_and_caches_are_told");
    let shards = Shards::of_servers(SMALL);
    let [mut waiter, mut reader, mut subscriber, mut cache, mut watcher] = [(); 5].map(|()| shards.low.wire());
    waiter.exchange("BZPOPMIN {b}jobs 0", "");
    reader.exchange("XREAD BLOCK 0 STREAMS {b}events $", "");
    subscriber.exchange("SSUBSCRIBE b; SSUBSCRIBE c", "*3 ssubscribe b; *3 ssubscribe c");
    cache.exchange("HELLO 3; CLIENT TRACKING ON; GET b", "%; +OK; ");
    cache.reply();
    watcher.exchange("WATCH b; MULTI; SET b 1", "+OK; +OK; +QUEUED");
    shards.low.wait_for_info("blocked_clients", |count| count == 2);

    move_slots(&shards.low, "high");
    for wire in [&mut waiter, &mut reader] {
        wire.exchange("", "-MOVED 3300");
    }
    subscriber.exchange("", "*3 sunsubscribe b :1");
    cache.exchange("", ">2 invalidate");
    watcher.exchange("EXEC; GET c", "-MOVED 3300; ");
}

#[test]
#[ignore = "waits for the return delay"]
fn requests_wait_while_a_delivery_is_settled() {
    let _watchdog = Watchdog::minutes(5, "requests_wait_while_a_delivery_is_settled");
    let shards = Shards::of_servers(SMALL);
    let mut wire = shards.low.wire();
    // The silent client also uses the key `filler`.
    shards.high.wire().exchange("CLUSTER MIGRATESLOTS SLOTSRANGE 12729 12729 NODE low", "+OK");
    wait_for_state(&shards.high, "success");
    let mut first = pop_without_reading(&shards.low, "queue:{b}");
    shards.low.wire().exchange("SET b 0", "+OK");
    start_move(&shards.low, "high");
    // The source waits for a delivery from before the move without freezing the slots.
    wait_until("the copy", || shards.high.wire().say("DBSIZE").starts_with(":1"), String::new);
    for shard in [&shards.low, &shards.high] {
        shard.wire().exchange("FLUSHALL; FLUSHDB", "-TRYAGAIN slots are moving; -TRYAGAIN slots are moving");
    }
    shards.high.wire().exchange("GET b; KEYS *", &format!("-MOVED 3300 {}; *0", shards.low.address()));
    let _second = pop_without_reading(&shards.low, "queue:{b}");
    std::thread::spawn(move || std::io::copy(&mut first, &mut std::io::sink()));
    wait_for_state(&shards.low, "frozen");
    wire.exchange("INCR c; INCR b; INCR c", ":1");
    shards.low.wire().exchange("CLUSTER CANCELSLOTMIGRATIONS", "+OK");
    wire.exchange("", ":1; :2");
    wait_for_state(&shards.low, "failed message it was cancelled");
    wait_for_cluster_info(shards.high.address(), "shard_state", "idle");

    start_move(&shards.low, "high");
    wait_for_state(&shards.low, "success");
    shards.high.wire().exchange("LRANGE queue:{b} 0 -1; GET b", "*1 job; 1");
}

#[test]
fn move_is_refused_if_the_target_would_behave_differently() {
    let _watchdog = Watchdog::minutes(5, "move_is_refused_if_the_target_would_behave_differently");
    let (folder, addresses) = (tempfile::tempdir().unwrap(), Addresses::free());
    let map = folder.path().join("map").to_str().unwrap().to_owned();
    let [old, new, absent] = [1, 2, 3].map(|number| [addresses.client(number)]);
    std::fs::write(&map, map_entry("old", &old) + &map_entry("new", &new) + &map_entry("absent", &absent)).unwrap();
    let mut source = Server::start(&[SMALL, &["--listen", &old[0], "--redis-cluster"]].concat());
    let request = |rest: &str| format!("CLUSTER MIGRATESLOTS SLOTSRANGE {rest}");
    source.wire().exchange(
        &format!("SELECT 3; SET k 1; {}", request("0 9 NODE new")),
        "+OK; +OK; -ERR this server was not started as a shard",
    );
    source.stop();
    let source =
        Server::on(source.data(), &[SMALL, &["--listen", &old[0], "--shard", "old", "--shard-map", &map]].concat());
    let target = Server::start(&[SMALL, &["--listen", &new[0], "--shard", "new", "--shard-map", &map]].concat());
    let (mut wire, mut other) = (source.wire(), target.wire());
    for (arguments, reason) in [
        ("9 0 NODE new", "start slot number is greater"),
        ("0 16384 NODE new", "Invalid or out of range slot"),
        ("0 9 5 20 NODE new", "Slot specified multiple times"),
        ("0 9 NODE old", "the target is this shard"),
        ("0 9 NODE typo", "the shard map has no shard or node 'typo'"),
        ("0 9 NODE absent", "shard absent does not answer"),
        ("0 9 NODE new", "database 3 has keys"),
    ] {
        wire.exchange(&request(arguments), &format!("-ERR {reason}"));
    }
    wire.exchange("SELECT 3; DEL k; SELECT 0; CONFIG SET notify-keyspace-events Ex", "+OK; :1; +OK; +OK");
    wire.exchange(&request("0 9 NODE new"), "-ERR shards old and new send different keyspace notifications");
    other.exchange("CONFIG SET notify-keyspace-events Ex", "+OK");
    wire.call(&[b"FUNCTION", b"LOAD", LIBRARY]);
    other.call(&[b"FUNCTION", b"LOAD", &[LIBRARY, b" -- changed"].concat()]);
    wire.exchange(&request("0 9 NODE new"), "-ERR shard new: its function library l conflicts");
    // It is still unsharded.
    wire.exchange("MGET a b; CLUSTER IMPORT junk", "*2; -ERR invalid request");

    other.exchange("FUNCTION FLUSH", "+OK");
    move_slots(&source, "new");
    wire.exchange(
        &format!("MGET a b; {}", request("3000 4000 NODE new")),
        "-CROSSSLOT; -ERR shard old does not own slots 3000-3999",
    );
}
