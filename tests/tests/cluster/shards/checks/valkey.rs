//! Compares a shard's redirections and errors with those of Valkey Cluster, for every command that has keys.

use crate::SMALL;
use skink_server::redis::{self, CommandSpec, Search, table};
use skink_tests::wire::pipeline;
use skink_tests::{Shards, ValkeyCluster, Watchdog, Wire};

/// How to create a key `K`, and requests on such keys `K` and `L`. What follows ` = ` is sent to Valkey, which lacks
/// the command.
const CATALOG: &[(&str, &str)] = &[
    (
        "SET K 1",
        "GET K; SET K 2; SETNX K 2; SETEX K 99 2; PSETEX K 99000 2; GETSET K 2; GETDEL K; GETEX K EX 99; MGET K L; \
         MSET K 2 L 2; MSETNX K 2 L 2; MSETEX 2 K 2 L 2 EX 99 = MSET K 2 L 2; INCREX K = INCR K; \
         INCR K; DECR K; INCRBY K 2; DECRBY K 2; INCRBYFLOAT K 2; APPEND K 2; STRLEN K; \
         GETRANGE K 0 1; SUBSTR K 0 1; SETRANGE K 0 2; LCS K L; DELEX K = DEL K; DELIFEQ K 1; GETBIT K 0; \
         SETBIT K 0 1; BITCOUNT K; BITPOS K 1; BITFIELD K SET u8 0 2; BITFIELD_RO K GET u8 0; BITOP XOR K L; \
         BITOP XOR K K L; DEL K L; UNLINK K L; EXISTS K L; TOUCH K L; TYPE K; RENAME K L; RENAMENX K L; \
         COPY K L REPLACE; COPY K L DB 0 REPLACE; COPY K L DB 1; MOVE K 0; MOVE K 1; TTL K; PTTL K; EXPIRETIME K; \
         PEXPIRETIME K; EXPIRE K 99; PEXPIRE K 99000; EXPIREAT K 1; PEXPIREAT K 1; PERSIST K; OBJECT ENCODING K; \
         OBJECT REFCOUNT K; OBJECT IDLETIME K; OBJECT FREQ K; MEMORY USAGE K; WATCH K L; \
         RESTOREPOINT REVISION K = OBJECT REFCOUNT K; READ K L = MGET K L; \
         UPDATE K 2 = SET K 2; DELETE K L = DEL K L; DELETE K IFVALUE 1 = DELIFEQ K 1; EVAL return(1) 2 K L; \
         EVAL_RO return(1) 2 K L; EVALSHA DIGEST 2 K L; EVALSHA_RO DIGEST 2 K L; EVAL return(1) 1 K L; SPUBLISH K m; \
         SSUBSCRIBE K L; SUNSUBSCRIBE K L; DUMP K; RESTORE K 0 invalid REPLACE; FCALL absent 2 K L; \
         FCALL_RO absent 2 K L",
    ),
    ("DEL K", "CREATE K 1 = SET K 1"),
    ("PFADD K x", "PFADD K y; PFCOUNT K L; PFMERGE K L"),
    (
        "HSET K f 1",
        "HSET K f 2; HMSET K f 2; HSETNX K g 2; HDEL K f; HINCRBY K f 1; HINCRBYFLOAT K f 1; HGET K f; HMGET K f; \
         HGETALL K; HKEYS K; HVALS K; HEXISTS K f; HSTRLEN K f; HLEN K; HRANDFIELD K; HSCAN K 0; \
         HEXPIRE K 99 FIELDS 1 f; HPEXPIRE K 99000 FIELDS 1 f; HEXPIREAT K 1 FIELDS 1 f; HPEXPIREAT K 1 FIELDS 1 f; \
         HTTL K FIELDS 1 f; HPTTL K FIELDS 1 f; HEXPIRETIME K FIELDS 1 f; HPEXPIRETIME K FIELDS 1 f; \
         HPERSIST K FIELDS 1 f; HGETDEL K FIELDS 1 f; HGETEX K EX 99 FIELDS 1 f; HSETEX K EX 99 FIELDS 1 f 2",
    ),
    (
        "RPUSH K 1 2",
        "LPUSH K 3; RPUSH K 3; LPUSHX K 3; RPUSHX K 3; LPOP K; RPOP K; LMPOP 2 K L LEFT; LMOVE K L LEFT LEFT; \
         RPOPLPUSH K L; BLPOP K L 1; BRPOP K L 1; BLMPOP 1 2 K L LEFT; BLMOVE K L LEFT LEFT 1; BRPOPLPUSH K L 1; \
         LINSERT K AFTER 1 3; LSET K 0 3; LREM K 0 1; LTRIM K 0 0; LRANGE K 0 1; LINDEX K 0; LPOS K 1; LLEN K; \
         SORT K STORE L; SORT K BY nosort GET #; SORT K BY w* STORE L; SORT K GET w* STORE L; SORT K BY {b}* GET {b}*; \
         SORT_RO K BY {c}*; SORT_RO K GET *{b}; SORT_RO K GET {b}*->f",
    ),
    (
        "SADD K m",
        "SADD K n; SREM K m; SPOP K; SMOVE K L m; SISMEMBER K m; SMISMEMBER K m; SMEMBERS K; SCARD K; SRANDMEMBER K; \
         SSCAN K 0; SUNION K L; SINTER K L; SDIFF K L; SUNIONSTORE K L; SINTERSTORE K L; SDIFFSTORE K K L; \
         SINTERCARD 2 K L",
    ),
    (
        "ZADD K 1 m",
        "ZADD K 2 m; ZINCRBY K 1 m; ZREM K m; ZREMRANGEBYRANK K 0 1; ZREMRANGEBYSCORE K 0 1; ZREMRANGEBYLEX K - +; \
         ZPOPMIN K; ZPOPMAX K; ZMPOP 2 K L MIN; BZPOPMIN K L 1; BZPOPMAX K L 1; BZMPOP 1 2 K L MIN; ZSCORE K m; \
         ZMSCORE K m; ZRANK K m; ZREVRANK K m; ZCARD K; ZCOUNT K 0 1; ZLEXCOUNT K - +; ZRANGE K 0 1; \
         ZRANGESTORE K L 0 1; ZREVRANGE K 0 1; ZRANGEBYSCORE K 0 1; ZREVRANGEBYSCORE K 1 0; ZRANGEBYLEX K - +; \
         ZREVRANGEBYLEX K + -; ZRANDMEMBER K; ZSCAN K 0; ZUNION 2 K L; ZINTER 2 K L; ZDIFF 2 K L; ZUNIONSTORE K 1 L; \
         ZINTERSTORE K 2 K L; ZDIFFSTORE K 1 L; ZINTERCARD 2 K L",
    ),
    (
        "GEOADD K 1 1 m",
        "GEOADD K 2 2 m; GEOPOS K m; GEOHASH K m; GEODIST K m m; GEOSEARCH K FROMMEMBER m BYRADIUS 1 km; \
         GEOSEARCHSTORE K L FROMMEMBER m BYRADIUS 1 km; GEORADIUS K 1 1 1 km STORE L; \
         GEORADIUS K 1 1 1 km STOREDIST L; GEORADIUS_RO K 1 1 1 km; GEORADIUSBYMEMBER K m 1 km STORE L; \
         GEORADIUSBYMEMBER K m 1 km STOREDIST L; GEORADIUSBYMEMBER_RO K m 1 km",
    ),
    (
        "XADD K 1 f v; XGROUP CREATE K g 0",
        "XADD K 2 f v; XTRIM K MAXLEN 0; XDEL K 1; XSETID K 2; XLEN K; XRANGE K - +; XREVRANGE K + -; \
         XREAD STREAMS K L 0 0; XREAD BLOCK 1 STREAMS K L 0 0; XREADGROUP GROUP g c BLOCK 1 STREAMS K L > >; \
         XACK K g 1; XPENDING K g; XCLAIM K g c 0 1; XAUTOCLAIM K g c 0 0; XGROUP CREATE K h 0; XGROUP SETID K g 1; \
         XGROUP DESTROY K g; XGROUP CREATECONSUMER K g c; XGROUP DELCONSUMER K g c; XINFO STREAM K; XINFO GROUPS K; \
         XINFO CONSUMERS K g; XDELEX K IDS 1 1 = XDEL K 1; XACKDEL K g IDS 1 1 = XACK K g 1",
    ),
];

/// Two keys in one slot of the low shard, to which all requests go.
const OWN: [&str; 2] = ["{b}1", "{b}2"];
/// A key in another of its slots.
const NEIGHBOR: &str = "{c}1";
/// Two keys in one slot of the high shard.
const FOREIGN: [&str; 2] = ["{a}1", "{a}2"];
/// Pairs in different slots: both own, own and foreign in each order, and both foreign.
const CROSSED: [[&str; 2]; 4] = [[OWN[0], NEIGHBOR], [OWN[0], FOREIGN[0]], [FOREIGN[0], OWN[0]], [FOREIGN[0], "{d}1"]];

/// Returns how to create its keys, and the request for Skink and for Valkey.
fn catalog() -> impl Iterator<Item = (&'static str, [&'static str; 2])> {
    CATALOG.iter().flat_map(|(seed, requests)| {
        requests.split("; ").map(|request| (*seed, request.split_once(" = ").unwrap_or((request, request)).into()))
    })
}

fn fill(template: &str, [first, second]: [&str; 2]) -> String {
    let word = |word| match word {
        "K" => first,
        "L" => second,
        word => word,
    };
    let requests = template.split("; ").map(|request| request.split(' ').map(word).collect::<Vec<_>>().join(" "));
    requests.collect::<Vec<_>>().join("; ")
}

fn spec_of(request: &str) -> &'static CommandSpec {
    redis::find(&request.split(' ').map(|word| word.to_owned().into()).collect()).unwrap()
}

fn has_second_key(request: &str) -> bool {
    request.split(' ').any(|word| word == "L")
}

/// The low node of a cluster.
struct Node {
    wire: Wire,
    /// The address of the high node.
    other: String,
    digest: String,
}

impl Node {
    fn new(mut wire: Wire, other: &str) -> Node {
        wire.send(&pipeline(&["SCRIPT LOAD return(1)"]));
        Node { digest: wire.words(), wire, other: other.into() }
    }

    /// Sends requests that are separated by `; `, and returns the errors and `QUEUED` in each reply.
    fn outcomes(&mut self, requests: &str) -> Vec<String> {
        let requests = requests.replace("DIGEST", &self.digest);
        self.wire.send(&pipeline(&requests.split("; ").chain(["RESET"]).collect::<Vec<_>>()));
        let replies = std::iter::repeat_with(|| String::from_utf8_lossy(&self.wire.reply()).into_owned());
        let outcome = |reply: String| {
            let lines = reply.lines().filter(|line| line.starts_with('-') || *line == "+QUEUED");
            // The servers give different advice after the first sentence.
            let sentences = lines.map(|line| line.split_once(". ").map_or(line, |(first, _)| first));
            sentences.collect::<Vec<_>>().join(" ").replace(&self.other, "HIGH")
        };
        replies.take_while(|reply| reply != "+RESET\r\n").map(outcome).collect()
    }
}

struct Comparison {
    skink: Node,
    valkey: Node,
    differences: Vec<String>,
}

impl Comparison {
    /// Sends each server its requests, and returns Skink's outcomes.
    fn run(&mut self, [for_skink, for_valkey]: [String; 2]) -> String {
        let (found, expected) = (self.skink.outcomes(&for_skink), self.valkey.outcomes(&for_valkey));
        if found != expected {
            self.differences.push(format!("{for_skink}\n   Skink: {found:?}\n  Valkey: {expected:?}"));
        }
        found.concat()
    }

    /// Replaces the own keys by new ones.
    fn seed(&mut self, seed: &str) {
        let keys = [OWN[0], OWN[1], NEIGHBOR].map(|key| fill(&format!("DEL K; {seed}"), [key; 2]));
        assert_eq!(self.run([keys.join("; "), keys.join("; ")]), "");
    }
}

#[test]
#[ignore = "needs valkey-server"]
fn redirections_and_errors_equal_those_of_valkey() {
    let _watchdog = Watchdog::minutes(5, "redirections_and_errors_equal_those_of_valkey");
    let (shards, cluster) = (Shards::of_servers(SMALL), ValkeyCluster::start());
    assert_catalog_is_complete(&mut cluster.low.wire());
    let skink = Node::new(shards.low.wire(), shards.high.address());
    let valkey = Node::new(cluster.low.wire(), cluster.high.address());
    let (mut both, mut observer) = (Comparison { skink, valkey, differences: Vec::new() }, shards.low.wire());
    for (seed, templates) in catalog() {
        let form = |keys, before: &str, after: &str| templates.map(|it| format!("{before}{}{after}", fill(it, keys)));
        // Skink follows Redis 7.2, where `WATCH` in a transaction does not abort it.
        let can_queue = spec_of(templates[0]).name != "watch";
        let crossed = CROSSED.into_iter().filter(|_| has_second_key(templates[0]));

        both.seed(seed);
        let size = observer.say("DBSIZE");
        observer.exchange(&format!("WATCH {} {}; WATCH {NEIGHBOR}", OWN[0], OWN[1]), "+OK; +OK");
        for keys in crossed.chain([FOREIGN]) {
            let is_refused = |outcome: String| outcome.contains("-MOVED ") || outcome.contains("-CROSSSLOT ");
            // The second argument of this script is not a key.
            if templates[0].starts_with("EVAL return(1) 1") && keys[0] == OWN[0] {
                continue;
            }
            assert!(is_refused(both.run(form(keys, "", ""))), "{templates:?} {keys:?}");
            if can_queue {
                both.run(form(keys, &format!("MULTI; DEL {}; ", OWN[1]), "; EXEC"));
            }
        }
        if can_queue {
            both.run(form(OWN, &format!("MULTI; DEL {NEIGHBOR}; "), "; EXEC"));
        }
        // The wrong number of arguments comes before a redirection, and a syntax error after it.
        if templates[0] == templates[1] {
            both.run(form(FOREIGN, "", " {a}junk"));
        }
        observer.exchange("MULTI; PING; EXEC", "+OK; +QUEUED; *1");
        assert_eq!(observer.say("DBSIZE"), size, "{templates:?}");

        both.run(form(OWN, "", ""));
        if can_queue {
            both.seed(seed);
            both.run(form(OWN, "MULTI; ", "; EXEC"));
        }
    }
    for requests in [
        "MSET {a}1 1 {b}1; ZUNION x {a}1; ZUNION 2 {a}1; ZUNIONSTORE {a}1 0 {b}1; EVAL x -1 {a}1; EVAL x 2 {a}1",
        "XREAD COUNT x STREAMS {a}1 0; SORT {b}1 STORE {a}1 junk; BLPOP {a}1 {b}1 x; MGET {b}1 ",
        "MULTI; SET {b}1 1; SET {c}1 1 junk; EXEC; EXEC",
        "MULTI; SET {b}1 1; SET {c}1 1; SET {a}1 1; EXEC",
        "WATCH {b}1; WATCH {c}1; MULTI; SET {b}1 1; EXEC",
        "SELECT 0; SELECT 1; SELECT 16; SELECT 0; GET {b}1",
        "READONLY; GET {a}1; READWRITE; ASKING; GET {a}1; MULTI; ASKING; EXEC",
        "SUNSUBSCRIBE; PUBSUB SHARDNUMSUB {a}1 {b}1; DBSIZE; KEYS {a}*; SCAN 0 MATCH {a}*; RANDOMKEY",
    ] {
        both.run([requests; 2].map(String::from));
    }
    assert!(both.differences.is_empty(), "{}", both.differences.join("\n"));
}

/// Checks that the catalog has each command with keys or sharded channels, and two keys where there can be several.
fn assert_catalog_is_complete(valkey: &mut Wire) {
    let missing = table::with_subcommands().filter(|spec| {
        let has_keys = !spec.keys.is_empty()
            || spec.subcommands.is_empty() && valkey.say(&format!("COMMAND INFO {}", spec.name)).contains("find_keys");
        let has_several =
            spec.keys.len() > 1 || spec.keys.iter().any(|run| run.first != run.last || run.search != Search::Fixed);
        let covers = |request: &str| spec_of(request) == *spec && (has_second_key(request) || !has_several);
        has_keys && !catalog().any(|(_, [request, _])| covers(request))
    });
    assert_eq!(missing.map(|spec| spec.name).collect::<Vec<_>>(), [""; 0], "add these to the catalog");
}
