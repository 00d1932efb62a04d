//! Differential tests of keyspace notifications.

use super::{collections, scripts};
use crate::scripts::LONG_TIMEOUT;
use skink_server::redis::table;
use skink_tests::wire::request;
use skink_tests::{RedisServer, Server, Watchdog, Wire};
use std::collections::BTreeSet;

/// Each line starts on an empty server.
const WRITES: &str = "\
SET k 1; SET k 2 EX 999; SET k 3 KEEPTTL; SET k 4 NX; SET l 1 XX; SET k 5 GET; SETNX k 1; SETNX l 1; GETSET k 1
SETEX k 999 1; PSETEX k 999000 1; GETEX k; GETEX k PERSIST; GETEX k PERSIST; GETEX k EX 999; GETEX k PXAT 1
MSET k 1 l 2 k 3; MSETNX k 1 m 1; MSETNX m 1 n 1; GETDEL k; GETDEL k; DEL k m l m; UNLINK n k
INCR k; DECR k; INCRBY k 0; DECRBY l 2; INCRBYFLOAT k 0.5; INCR k; APPEND k x; APPEND k ; APPEND m ; APPEND n x
SETRANGE k 1 ; SETRANGE k 1 x; SETRANGE k 1 x; SETRANGE k 1 ; SETBIT l 1 0; SETBIT l 1 0; SETBIT l 1 1; SETBIT l 99 0
BITFIELD k GET u8 0; BITFIELD k SET u8 0 0; BITFIELD k SET u8 0 0; BITFIELD k INCRBY u8 0 1 SET u8 8 1
SET k 1; BITOP NOT l k; BITOP OR l k; BITOP OR l none; BITOP OR l none; BITFIELD k OVERFLOW FAIL INCRBY u2 0 9
PFADD k; PFADD k; PFADD k a; PFADD k a; PFCOUNT k; PFMERGE l k; PFMERGE l k; PFMERGE m
SET k 1; EXPIRE k 999; EXPIRE k 9 GT; PEXPIRE k 999000; EXPIREAT k 33177117420; PERSIST k; PERSIST k; PEXPIREAT k 1
MSET k 1 l 1; RENAME k k; RENAMENX k l; RENAME k l; RENAMENX l k; COPY k l; COPY k l; COPY k l REPLACE; EXPIRE l -1
SET k 1; COPY k k DB 12; MOVE k 12; MOVE k 1; SELECT 12; RENAME k l; FLUSHDB; SELECT 0; FLUSHALL
HSET k a 1; HSET k a 1; HMSET k b 1; HSETNX k a 1; HSETNX k c 1; HINCRBY k a 0; HINCRBYFLOAT k a 0; HDEL k a b c
LPUSHX k a; LPUSH k a b; RPUSH k c; LPUSHX k a; RPUSHX k a; LINSERT k AFTER x y; LINSERT k AFTER b y; LSET k 0 a
RPUSH k a a b c; LREM k 0 x; LREM k 0 a; LTRIM k 0 -1; LTRIM k 0 0; LTRIM k 1 0; LTRIM k 1 0
RPUSH k a b c d; LPOP k 0; LPOP k; RPOP k; LMPOP 2 l k LEFT COUNT 9; LPOP k
RPUSH k a b; LMOVE k l LEFT RIGHT; RPOPLPUSH k k; RPOPLPUSH k l; BLMOVE l k LEFT LEFT 0; BRPOPLPUSH l k 0
RPUSH k a b c; BLPOP l k 0; BRPOP k 0; BLMPOP 0 1 k RIGHT
RPUSH queue:a a b c d e; BRPOP queue:b queue:a 0; BLPOP queue:a 0; LPOP queue:a; RPOP queue:a; BRPOP queue:a 0
RPUSH k 2 1; SORT k; SORT k STORE l; SORT k STORE l; SORT none STORE l; SORT none STORE l
SADD k a b c; SADD k a; SREM k x; SREM k a; SMOVE k k b; SMOVE k l b; SADD l c; SMOVE k l c; SPOP l 0; SPOP l; SPOP l
SADD k a b c; SUNIONSTORE l k; SINTERSTORE l k k; SDIFFSTORE m k; SDIFFSTORE l k k; SPOP k 1; SPOP k 9
ZADD k XX 1 a; ZADD k 1 a; ZADD k 1 a; ZADD k INCR 1 a; ZINCRBY k 1 a; ZINCRBY k 0 a; ZREM k x; ZREM k a
ZADD k 0 a 0 b 0 c; ZREMRANGEBYRANK k 5 6; ZREMRANGEBYRANK k 0 0; ZREMRANGEBYLEX k - [b; ZREMRANGEBYSCORE k 0 0
ZADD k 1 a 2 b 3 c 4 d 5 e 6 f; ZPOPMIN k; ZPOPMAX k; ZMPOP 1 k MIN; BZPOPMIN k 0; BZPOPMAX k 0; BZMPOP 0 1 k MAX
ZADD k 1 a; ZUNIONSTORE l 1 k; ZINTERSTORE l 1 k; ZDIFFSTORE l 1 k; ZRANGESTORE l k 0 1; ZRANGESTORE l k 5 6
GEOADD k 1 1 a; GEOSEARCHSTORE l k FROMMEMBER a BYRADIUS 1 m; GEORADIUSBYMEMBER k a 1 m STOREDIST l
GEOADD k 1 1 a; GEOADD k 1 1 a; GEORADIUS k 1 1 9 m STORE l; GEORADIUS k 9 9 1 m STORE l
XADD k NOMKSTREAM 1 f v; XADD k 1 f v; XADD k MAXLEN 1 2 f v; XTRIM k MAXLEN 1; XTRIM k MINID 9; XSETID k 9
XGROUP CREATE k g 0 MKSTREAM; XGROUP SETID k g 0; XGROUP CREATECONSUMER k g c; XGROUP CREATECONSUMER k g c; \
    XGROUP DELCONSUMER k g c; XGROUP DELCONSUMER k g c; XGROUP DESTROY k g; XGROUP DESTROY k g
XADD k 1 f v; XGROUP CREATE k g 0; XREADGROUP GROUP g a STREAMS k >; XREADGROUP GROUP g b STREAMS k >; \
    XCLAIM k g c 0 1; XAUTOCLAIM k g d 0 0; XACK k g 1; XDEL k 1; XDEL k 1";

/// Writes that Redis 7.2 lacks, each with its equivalent there. They run in this order.
const EQUIVALENTS: [[&str; 2]; 12] = [
    ["CREATE k 1", "SET k 1"],
    ["UPDATE k 2", "SET k 2"],
    ["DELETE k", "DEL k"],
    ["STATEMENT CREATE\t'k'='1'", "SET k 1"],
    ["DELIFEQ k 2", "PING"],
    ["DELIFEQ k 1", "DEL k"],
    ["SET k 1 IFNE 2", "SET k 1"],
    ["DELEX k IFEQ 1", "DEL k"],
    ["STATEMENT CREATE\t'k'SET\tf=1\tEXPIRE\t1h", "HSET k f 1; EXPIRE k 3600"],
    ["STATEMENT UPDATE\t'k'SET\tf=2", "HSET k f 2"],
    ["STATEMENT UPSERT\t'k'SET\tf=3\tEXPIRE\tNEVER", "HSET k f 3; PERSIST k"],
    ["STATEMENT DELETE\tf\tFROM'k'", "HDEL k f"],
];

fn parse(line: &str) -> Vec<Vec<String>> {
    line.split("; ").map(|command| command.split(' ').map(String::from).collect()).collect()
}

/// A client of one server, and a subscriber to all of its events.
struct Observer {
    client: Wire,
    subscriber: Wire,
}

impl Observer {
    fn new(connect: impl Fn() -> Wire) -> Observer {
        let (mut client, mut subscriber) = (connect(), connect());
        client.exchange("CONFIG SET notify-keyspace-events KEAn", "+OK");
        subscriber.exchange("PSUBSCRIBE *", "*3");
        Observer { client, subscriber }
    }

    /// Runs commands, and returns the events since the last call.
    fn events(&mut self, commands: &[Vec<String>]) -> Vec<String> {
        for words in commands {
            self.client.call(&words.iter().map(String::as_bytes).collect::<Vec<_>>());
        }
        // Its confirmation follows the events of all acknowledged writes.
        self.subscriber.send(&request(&[b"UNSUBSCRIBE", b"none"]));
        let next = || Some(self.subscriber.words().strip_prefix("*4 pmessage * ")?.to_owned());
        // Both commands have the same encoding in the log.
        std::iter::from_fn(next).map(|event| event.replace("georadiusstore", "geosearchstore")).collect()
    }
}

struct Pair {
    redis: Observer,
    skink: Observer,
    servers: (RedisServer, Server),
}

impl Pair {
    fn start() -> Pair {
        let servers = (RedisServer::start(), Server::start(&[LONG_TIMEOUT, &["--segments", "8"]].concat()));
        Pair { redis: Observer::new(|| servers.0.wire()), skink: Observer::new(|| servers.1.wire()), servers }
    }

    /// Returns the number of events.
    fn compare(&mut self, commands: &[Vec<String>]) -> usize {
        let expected = self.redis.events(commands);
        assert_eq!(self.skink.events(commands), expected, "{commands:?}");
        expected.len()
    }

    /// Compares the commands singly, in a transaction and in a script.
    fn compare_all_routes(&mut self, commands: &[Vec<String>]) {
        let flush = parse("FLUSHALL");
        self.compare(&flush);
        assert!(commands.chunks(1).map(|command| self.compare(command)).sum::<usize>() > 0, "{commands:?}");
        assert!(self.compare(&[&flush, &parse("MULTI"), commands, &parse("EXEC")].concat()) > 0, "{commands:?}");
        assert!(self.compare(&[flush, vec![scripts::run_all(commands)]].concat()) > 0, "{commands:?}");
    }
}

#[test]
#[ignore = "needs redis72-server"]
fn events_of_every_write_match_redis() {
    let _watchdog = Watchdog::minutes(5, "events_of_every_write_match_redis");
    let mut pair = Pair::start();
    WRITES.lines().for_each(|line| pair.compare_all_routes(&parse(line)));
    pair.compare(&parse("FLUSHALL"));
    for [own, equivalent] in EQUIVALENTS {
        assert_eq!(pair.skink.events(&parse(own)), pair.redis.events(&parse(equivalent)), "{own}");
    }
    let mut missing: BTreeSet<String> =
        redis::cmd("ACL").arg(&["CAT", "write"]).query(&mut pair.servers.1.connect()).unwrap();
    assert!(missing.len() > 90);
    for words in WRITES.lines().chain(EQUIVALENTS.map(|[own, _]| own)).flat_map(parse) {
        missing.retain(|name| !name.split('|').zip(&words).all(|(part, word)| part.eq_ignore_ascii_case(word)));
    }
    // Functions have no events. The tests of the newer commands and of `RESTORE` compare theirs with a newer Redis.
    let elsewhere = ["function|", "hexpire", "hpexpire", "hpersist", "hgetdel", "hgetex", "hsetex", "restore"];
    let elsewhere = [&elsewhere[..], &["increx", "msetex", "xackdel", "xdelex"]].concat();
    missing.retain(|name| !elsewhere.iter().any(|start| name.starts_with(start)));
    assert!(missing.is_empty(), "not compared: {missing:?}");
}

#[test]
#[ignore = "needs redis72-server"]
fn events_of_generated_commands_match_redis() {
    let _watchdog = Watchdog::minutes(5, "events_of_generated_commands_match_redis");
    let mut pair = Pair::start();
    for mut commands in (0..4).flat_map(collections::samples) {
        // A wrong number of arguments would abort the transaction.
        commands.retain(|words| table::find(&words.iter().cloned().map(Into::into).collect()).is_ok());
        pair.compare_all_routes(&commands);
    }
}

#[test]
#[ignore = "needs redis72-server"]
fn events_of_blocked_clients_and_expired_keys_match_redis() {
    let _watchdog = Watchdog::minutes(5, "events_of_blocked_clients_and_expired_keys_match_redis");
    let mut pair = Pair::start();
    for (pop, push) in [
        ("BLPOP k 0", "RPUSH k a"),
        ("BRPOP queue:a 0", "LPUSH queue:a a"),
        ("BLMOVE k l LEFT RIGHT 0", "RPUSH k a"),
        ("BZPOPMIN k 0", "ZADD k 1 a"),
    ] {
        for (observer, mut waiter) in
            [(&mut pair.redis, pair.servers.0.wire()), (&mut pair.skink, pair.servers.1.wire())]
        {
            waiter.exchange(pop, "");
            while !observer.client.say("INFO clients").contains("blocked_clients:1") {}
            observer.client.say(push);
            waiter.reply();
        }
        assert!(pair.compare(&[]) >= 8);
    }
    for write in ["SET k 1", "INCR k", "SADD k a", "XADD k 1 f v", "RENAME l k"] {
        for observer in [&mut pair.redis, &mut pair.skink] {
            observer.client.say("SET k 1 PX 1");
        }
        std::thread::sleep(std::time::Duration::from_millis(3));
        assert!(pair.compare(&parse(write)) >= 10);
    }
}

#[test]
#[ignore = "needs redis72-server"]
fn flags_match_redis() {
    let _watchdog = Watchdog::minutes(5, "flags_match_redis");
    let mut pair = Pair::start();
    let writes =
        parse("MULTI; SET a 1; LPUSH b 1; SADD c 1; HSET d f 1; ZADD e 1 a; XADD f 1 f v; DEL a b c d e f; EXEC");
    for flags in "KEA  A K Eg K$ El Es Eh Ez Et En Eed xxgE dtexzhsl$gK g$lshzxetE nKg k E? é".split(' ') {
        for line in [&format!("CONFIG SET notify-keyspace-events {flags}"), "CONFIG GET notify-keyspace-events"] {
            assert_eq!(pair.skink.client.say(line), pair.redis.client.say(line), "{flags}");
        }
        pair.compare(&writes);
    }
}
