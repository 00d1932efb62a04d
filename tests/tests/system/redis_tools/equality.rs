//! Differential test: Redis and Skink must reply to the same commands with the same bytes.
//!
//! These differences are allowed, and documented in `docs/reference/differences.md`:
//!
//! | commands | difference | handling in this test |
//! | --- | --- | --- |
//! | `COMMAND` `CONFIG GET` `INFO` `ROLE` `LASTSAVE` `CLIENT ID`, `HELP` subcommands | they describe the server | sent only with invalid arguments, or for `databases` |
//! | `SLOWLOG` | which commands are slow | limited to 0 entries |
//! | `HELLO` | server version and connection ID | masked |
//! | `TTL` `PTTL` `EXPIRETIME` `PEXPIRETIME` | the second server is queried later | compared within 5 s |
//! | `SCAN` `KEYS` | order and cursors | compared with sorted lines; not sent in `MULTI` |
//! | `DBSIZE` | when expired keys are removed | sent after an `EXISTS` of all keys, which removes them |
//! | `SETRANGE` `APPEND` | the maximum value size and the error text | [`is_deliberate`] |
//! | `GETEX` | an invalid time is an error even if the key is missing | [`is_deliberate`] |
//! | `RANDOMKEY` `TIME` `OBJECT` `MEMORY USAGE` | chance, the clock, and how keys are stored | [`is_alike`] |
//! | `WATCH` | a key that was created and deleted again counts as unchanged | keys are created first |
//! | `HELLO` `CLIENT NO-EVICT` `SLOWLOG RESET` `WAIT` `BGSAVE` in `MULTI` | cannot be queued | not sent in `MULTI` |
//! | `SELECT` | an error persists until a valid `SELECT` | a failure is followed by `SELECT 0`, and never sent in `MULTI` |
//! | `READONLY` `READWRITE` `CLUSTER` | accepted or refused regardless of arguments | not sent |
//! | errors that echo an argument | unprintable bytes are replaced | sent with text arguments |

use super::random::{self, Words};
use super::scripts::Route;
use crate::scripts::LONG_TIMEOUT;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use skink_tests::wire::request;
use skink_tests::{RedisServer, Server, Watchdog, Wire, seed};
use std::collections::{BTreeSet, VecDeque};

/// Number of commands sent per protocol version.
const COMMANDS: usize = 5000;

/// A connection to each server.
struct Pair {
    redis: Wire,
    skink: Wire,
    /// Names of the queued commands; `None` outside `MULTI`.
    queued: Option<Vec<String>>,
    route: Route,
}

fn name(words: &Words) -> String {
    String::from_utf8_lossy(&words[0]).to_lowercase()
}

fn shown(words: &Words) -> String {
    words.iter().map(|word| format!("\"{}\"", word.escape_ascii())).collect::<Vec<_>>().join(" ")
}

impl Pair {
    fn new(redis: &RedisServer, skink: &Server) -> Pair {
        Pair { redis: redis.wire(), skink: skink.wire(), queued: None, route: Route::Direct }
    }

    /// Sends a command to both servers, and returns their replies if they differ.
    fn differs(&mut self, words: &Words) -> Option<(Vec<u8>, Vec<u8>)> {
        let bytes = request(&self.route.wrap(words));
        self.redis.send(&bytes);
        self.skink.send(&bytes);
        let (redis, skink) = (self.redis.reply(), self.skink.reply());
        let name = name(words);
        let about = match name.as_str() {
            "exec" => self.queued.take().unwrap_or_default(),
            _ => vec![name.clone()],
        };
        match name.as_str() {
            "multi" if redis.starts_with(b"+OK") => self.queued = Some(Vec::new()),
            "discard" | "reset" if redis.starts_with(b"+") => self.queued = None,
            _ if redis.starts_with(b"+QUEUED") => self.queued.iter_mut().for_each(|queued| queued.push(name.clone())),
            _ => {}
        }
        let is_alike = |(name, (redis, skink)): (&String, (&Vec<u8>, &Vec<u8>))| {
            is_alike(name, &lines(redis), &lines(skink)) || is_same(std::slice::from_ref(name), redis, skink)
        };
        let is_right = match (name.as_str(), elements(&redis), elements(&skink)) {
            ("exec", Some(redis), Some(skink)) => {
                [redis.len(), skink.len()] == [about.len(); 2]
                    && about.iter().zip(redis.iter().zip(&skink)).all(is_alike)
            }
            _ => is_alike((&name, (&redis, &skink))),
        };
        (!is_right).then_some((redis, skink))
    }

    fn say(&mut self, line: &str) {
        let words = line.split(' ').map(|word| word.as_bytes().to_vec()).collect();
        assert_eq!(self.differs(&words), None, "{line}");
    }

    fn may_send(&self, words: &Words) -> bool {
        let is_excluded = match (name(words).as_str(), words.get(1).map(Vec::as_slice)) {
            ("client", Some(b"NO-EVICT")) | ("slowlog", Some(b"RESET")) => true,
            // Redis leaves the error for a wrong password out of the reply to `EXEC`.
            ("auth", _) => words.len() == 3,
            (name, _) => ["hello", "wait", "bgsave", "dbsize", "scan", "keys"].contains(&name),
        };
        self.queued.is_none() || !is_excluded
    }
}

/// Returns an `EXISTS` command for all keys.
fn exists() -> Words {
    [&[b"EXISTS".as_slice()], random::keys()].concat().into_iter().map(<[u8]>::to_vec).collect()
}

/// Returns whether the replies to the commands in `names` are equal, apart from the allowed differences.
fn is_same(names: &[String], redis: &[u8], skink: &[u8]) -> bool {
    let has = |some: &[&str]| names.iter().any(|name| some.contains(&name.as_str()));
    if redis == skink {
        return true;
    }
    let (mut redis, mut skink) = (lines(redis), lines(skink));
    if has(&["hello"]) {
        mask(&mut redis);
        mask(&mut skink);
    }
    if has(&["scan", "keys"]) {
        redis.sort();
        skink.sort();
    }
    let is_clock = has(&["ttl", "pttl", "expiretime", "pexpiretime"]);
    redis.len() == skink.len()
        && redis.iter().zip(&skink).all(|(redis, skink)| {
            redis == skink || is_deliberate(names, redis, skink) || is_clock && is_near(redis, skink)
        })
}

/// Returns whether two replies that may differ have the same properties. Each ends with an empty line.
fn is_alike(name: &str, redis: &[String], skink: &[String]) -> bool {
    let number = |line: &str| line.trim_start_matches(':').parse::<u64>().ok();
    match (name, redis, skink) {
        // Both found a key. It need not be one of `random::keys`: a misplaced value can become a key.
        ("randomkey", [theirs, _, _, ..], [ours, _, _, ..]) => theirs.starts_with('$') && ours.starts_with('$'),
        ("time", [_, _, theirs, _, _, _], [_, _, seconds, _, micros, _]) => {
            number(theirs).zip(number(seconds)).is_some_and(|(theirs, ours)| theirs.abs_diff(ours) < 60)
                && number(micros).is_some_and(|micros| micros < 1_000_000)
        }
        // Redis's encoding also depends on the command that wrote the value, and may be less compact than possible.
        ("object", [_, theirs, _], [_, ours, _]) => {
            matches!((theirs.as_str(), ours.as_str()), ("raw", "int" | "embstr") | ("embstr", "int"))
        }
        ("object", [theirs, _], [ours, _]) if ours.contains("LFU") => {
            theirs.split('.').next() == ours.split('.').next()
        }
        ("object", [theirs, _], [ours, _]) => number(theirs).is_some() && number(ours).is_some_and(|ours| ours <= 1),
        ("memory", [theirs, _], [ours, _]) => number(theirs).is_some() && number(ours).is_some_and(|ours| ours > 0),
        _ => false,
    }
}

/// Splits an array into its encoded elements.
fn elements(reply: &[u8]) -> Option<Vec<Vec<u8>>> {
    /// Returns the length of the first line, and the number in it.
    fn head(reply: &[u8]) -> (usize, Option<usize>) {
        let end = reply.windows(2).position(|pair| pair == b"\r\n").unwrap();
        (end + 2, String::from_utf8_lossy(&reply[1..end]).parse().ok())
    }
    fn len(reply: &[u8]) -> usize {
        match (reply[0], head(reply)) {
            (b'$', (head, Some(bytes))) => head + bytes + 2,
            (b'*', (head, Some(count))) => (0..count).fold(head, |at, _| at + len(&reply[at..])),
            (b'%', (head, Some(count))) => (0..2 * count).fold(head, |at, _| at + len(&reply[at..])),
            (_, (head, _)) => head,
        }
    }
    let (b'*', (head, Some(count))) = (reply[0], head(reply)) else { return None };
    let mut rest = &reply[head..];
    (0..count).map(|_| rest.split_off(..len(rest)).map(<[u8]>::to_vec)).collect()
}

fn lines(reply: &[u8]) -> Vec<String> {
    reply.escape_ascii().to_string().replace("\\'", "'").split("\\r\\n").map(str::to_string).collect()
}

/// Blanks the server version and connection ID in a reply to HELLO.
fn mask(lines: &mut [String]) {
    for at in 2..lines.len() {
        if ["version", "id"].contains(&lines[at - 1].as_str()) {
            lines[at] = String::new();
            if lines[at - 1] == "version" && at + 1 < lines.len() {
                lines[at + 1] = String::new();
            }
        }
    }
}

fn is_deliberate(names: &[String], redis: &str, skink: &str) -> bool {
    let has = |name: &str| names.iter().any(|other| other == name);
    let is_too_long = redis == "-ERR string exceeds maximum allowed size (proto-max-bulk-len)"
        && skink.starts_with("-ERR the value would have ");
    let is_wrong_time = ["-ERR invalid expire time in 'getex' command", "-ERR value is not an integer or out of range"]
        .contains(&skink)
        && ["$-1", "_"].contains(&redis);
    is_too_long && (has("setrange") || has("append")) || is_wrong_time && has("getex")
}

/// Returns whether both lines are large times that differ only by the delay between the two requests.
fn is_near(redis: &str, skink: &str) -> bool {
    let number = |line: &str| line.strip_prefix(':').and_then(|number| number.parse::<i64>().ok());
    matches!((number(redis), number(skink)), (Some(one), Some(other)) if one > 10_000 && (one - other).abs() < 5000)
}

/// Compares random commands with one of `names`.
fn compare(names: &[&str], version: &str, route: Route, redis: &RedisServer, skink: &Server, random: &mut StdRng) {
    let mut pairs = [Pair { route, ..Pair::new(redis, skink) }, Pair::new(redis, skink)];
    pairs[0].say("CONFIG SET slowlog-max-len 0");
    let mut history = VecDeque::new();
    for number in 0..COMMANDS {
        if number % 500 == 0 {
            for pair in &mut pairs {
                pair.say("RESET");
                pair.say(&format!("HELLO {version}"));
                pair.say("FLUSHALL");
            }
        }
        let other = usize::from(random.random_bool(0.2));
        let pair = &mut pairs[other];
        let words = std::iter::repeat_with(|| random::command(random)).find(|it| names.contains(&&*name(it))).unwrap();
        let name = name(&words);
        let is_wrong_select = name == "select" && words.len() == 2 && !random::DATABASES.contains(&&*words[1]);
        if !pair.may_send(&words) || is_wrong_select && pair.queued.is_some() {
            continue;
        }
        let mut batch = Vec::new();
        if name == "watch" && words.len() > 1 {
            batch.extend(words[1..].iter().map(|key| vec![b"SETNX".to_vec(), key.clone(), b"1".to_vec()]));
        }
        if name == "dbsize" {
            batch.push(exists());
        }
        batch.push(words);
        if is_wrong_select {
            batch.push(vec![b"SELECT".to_vec(), b"0".to_vec()]);
        }
        // Both commands can change the protocol version.
        if name == "hello" || name == "reset" {
            batch.push(vec![b"HELLO".to_vec(), version.as_bytes().to_vec()]);
        }
        for words in batch {
            if !pair.may_send(&words) {
                continue;
            }
            if history.len() == 20 {
                history.pop_front();
            }
            history.push_back(format!("{other}: {}", shown(&words)));
            if let Some((redis, skink)) = pair.differs(&words) {
                let history: Vec<String> = history.into();
                panic!(
                    "RESP{version}, command {number}:\n{}\nRedis: {}\nSkink: {}",
                    history.join("\n"),
                    redis.escape_ascii(),
                    skink.escape_ascii()
                );
            }
        }
    }
    // Compare the final states.
    let [mut pair, mut other] = pairs;
    pair.say("RESET");
    other.say("RESET");
    for database in random::DATABASES {
        pair.say(&format!("SELECT {}", database.escape_ascii()));
        assert_eq!(pair.differs(&exists()), None);
        pair.say("DBSIZE");
        for key in random::keys() {
            for command in ["GET", "PTTL", "TYPE"] {
                let words = vec![command.as_bytes().to_vec(), key.to_vec()];
                assert_eq!(pair.differs(&words), None, "{}", shown(&words));
            }
        }
    }
}

#[test]
#[ignore = "needs redis72-server"]
fn replies_match_redis_byte_for_byte() {
    let test = "replies_match_redis_byte_for_byte";
    let _watchdog = Watchdog::minutes(5, test);
    let mut random = StdRng::seed_from_u64(seed(test));
    let (redis, skink) = (RedisServer::start(), Server::start(&["--io-threads", "2"]));
    for version in ["2", "3"] {
        compare(&random::names().collect::<Vec<_>>(), version, Route::Direct, &redis, &skink, &mut random);
    }
    // Among all commands, these meet too rarely.
    let across_databases = "select move copy flushdb dbsize keys set mget incrbyfloat watch multi exec config";
    compare(&across_databases.split(' ').collect::<Vec<_>>(), "3", Route::Direct, &redis, &skink, &mut random);
}

#[test]
#[ignore = "needs redis72-server"]
fn commands_in_scripts_match_redis() {
    let test = "commands_in_scripts_match_redis";
    let _watchdog = Watchdog::minutes(5, test);
    let mut random = StdRng::seed_from_u64(seed(test));
    let (redis, skink) = (RedisServer::start(), Server::start(LONG_TIMEOUT));
    compare(&random::names().collect::<Vec<_>>(), "3", Route::Script, &redis, &skink, &mut random);
}

/// These commands have so many cases that they need a run of their own, on keys that mostly exist.
#[test]
#[ignore = "needs redis72-server"]
fn computing_commands_match_redis() {
    let test = "computing_commands_match_redis";
    let _watchdog = Watchdog::minutes(5, test);
    let mut random = StdRng::seed_from_u64(seed(test));
    let (redis, skink) = (RedisServer::start(), Server::start(&[]));
    let mut pair = Pair::new(&redis, &skink);
    for version in ["2", "3"] {
        pair.say(&format!("HELLO {version}"));
        pair.say("FLUSHALL");
        pair.say("BITFIELD grown OVERFLOW FAIL SET u2 100 9");
        pair.say("GET grown");
        ["10.5", "0.1", "-5e3", "2.0e2", "1e17"].iter().for_each(|by| pair.say(&format!("INCRBYFLOAT sum {by}")));
        let is_wanted = |words: &Words| name(words).contains("bit") || ["lcs", "get", "set"].contains(&&*name(words));
        let commands: Vec<Words> =
            std::iter::repeat_with(|| random::command(&mut random)).filter(is_wanted).take(COMMANDS).collect();
        for words in commands {
            let replies = pair.differs(&words).map(|(redis, skink)| (lines(&redis), lines(&skink)));
            assert_eq!(replies, None, "RESP{version}: {}", shown(&words));
        }
    }
}

/// Compares random sequences of `forms`, in which `K` stands for a key and `V` for a value.
fn compare_conditions(test: &'static str, program: &str, forms: &[&str]) {
    let _watchdog = Watchdog::minutes(5, test);
    let mut random = StdRng::seed_from_u64(seed(test));
    let (redis, skink) = (RedisServer::start_program(program, &[]), Server::start(&[]));
    let mut pair = Pair::new(&redis, &skink);
    let common =
        ["SET K V", "SET K V EXAT 33177117420", "SET K V IFEQ V", "SET K V GET ifeq V", "SET K V IFEQ V KEEPTTL"];
    let common = [&common[..], &["SET K V IFEQ V PXAT 1", "SET K V XX IFEQ V", "SET K V IFEQ", "SET K V IFEQ V EX 0"]];
    let forms = [&common.concat(), forms].concat();
    for version in ["2", "3"] {
        // The replies name different servers.
        for wire in [&mut pair.redis, &mut pair.skink] {
            wire.say(&format!("HELLO {version}"));
        }
        for _ in 0..100 {
            let is_transaction = random.random_bool(0.3);
            if is_transaction {
                pair.say("MULTI");
            }
            for _ in 0..3 {
                let words = forms[random.random_range(0..forms.len())].split(' ').map(|word| match word {
                    "K" => ["k", "l"][random.random_range(0..2)],
                    "V" => ["", "1", "01"][random.random_range(0..3)],
                    word => word,
                });
                pair.say(&words.collect::<Vec<_>>().join(" "));
            }
            if is_transaction {
                pair.say("EXEC");
            }
            ["MGET k l", "EXPIRETIME k", "EXPIRETIME l"].into_iter().for_each(|line| pair.say(line));
        }
    }
}

#[test]
#[ignore = "needs valkey-server"]
fn conditions_match_valkey() {
    let forms =
        ["DELIFEQ K V", "DELIFEQ K V", "DELIFEQ K", "DELIFEQ K V V", "SET K V IFEQ V NX", "SET K V IFEQ V IFEQ V"];
    compare_conditions("conditions_match_valkey", "valkey-server", &forms);
}

#[test]
#[ignore = "needs Redis 8.4 or newer as redis8-server"]
fn conditions_match_redis_8() {
    let sets = ["SET K V IFNE V", "SET K V ifne V GET", "SET K V IFNE V IFEQ V", "SET K V NX IFNE V", "SET K V IFNE"];
    let deletes = ["DELEX K", "DELEX K IFEQ V", "DELEX K ifne V", "DELEX K IFEQ", "DELEX K IFEQ V V"];
    compare_conditions("conditions_match_redis_8", "redis8-server", &[sets, deletes].concat());
}

#[test]
fn every_shared_command_is_compared() {
    let _watchdog = Watchdog::minutes(5, "every_shared_command_is_compared");
    let server = Server::start(&[]);
    let all: Vec<String> = redis::cmd("COMMAND").arg("LIST").query(&mut server.connect()).unwrap();
    // Skip Skink's own commands, those that describe the server, QUIT, and those that Redis 7.2 lacks.
    let left_out =
        ["create", "read", "update", "delete", "statement", "checkpoint", "replica", "upgrade", "delex", "cluster"];
    let left_out = [
        &left_out[..],
        &["delifeq", "asking", "restorepoint"],
        // Other tests compare these with a newer Redis.
        &["hexpire", "hpexpire", "hexpireat", "hpexpireat", "httl", "hpttl", "hexpiretime", "hpexpiretime"],
        &["hpersist", "hgetdel", "hgetex", "hsetex", "dump", "restore", "fcall", "fcall_ro", "function"],
        &["increx", "msetex", "xackdel", "xdelex"],
        &["acl", "backup", "compact", "export", "readonly", "readwrite", "info", "lastsave", "role", "quit"],
    ]
    .concat();
    let compared: BTreeSet<String> = random::names()
        .chain(super::pubsub::names())
        .chain(["monitor"])
        .map(String::from)
        .chain(super::collections::names())
        .chain(super::scripts::names())
        .collect();
    let missing: Vec<&String> = all
        .iter()
        .filter(|name| {
            let name = name.split('|').next().unwrap_or_default();
            !compared.contains(name) && !left_out.contains(&name)
        })
        .collect();
    assert!(all.len() > 60 && missing.is_empty(), "{missing:?}");
}

#[test]
#[ignore = "needs redis72-server"]
fn monitor_shows_the_same_lines() {
    let _watchdog = Watchdog::minutes(5, "monitor_shows_the_same_lines");
    let (redis, skink) = (RedisServer::start(), Server::start(&[]));
    let observe = |mut monitor: Wire, mut client: Wire| {
        client.exchange("SELECT 2", "+OK");
        monitor.exchange("MONITOR", "+OK");
        client.call(&[b"set", b"key", &Vec::from_iter(0..=u8::MAX)]);
        for line in ["AUTH secret", "CONFIG GET port", "EVAL redis.call('INCR','n') 0", "MULTI", "GET n", "EXEC"] {
            client.say(line);
        }
        let address = client.stream().local_addr().unwrap().to_string();
        // Each line starts with its time.
        [(); 7].map(|()| monitor.words().split_once(' ').unwrap().1.replace(&address, "client"))
    };
    assert_eq!(observe(skink.wire(), skink.wire()), observe(redis.wire(), redis.wire()));
}
