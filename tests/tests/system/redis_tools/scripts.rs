//! Differential tests of scripts, and the means by which other tests send their commands through one.

use crate::scripts::{LONG_TIMEOUT, check, eval};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use skink_server::redis::{Flags, table};
use skink_tests::{RedisServer, Server, Watchdog, Wire, seed};
use std::io::Write;

/// How a test sends commands on keys.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Route {
    Direct,
    Script,
}

impl Route {
    /// Redis refuses the option `BLOCK` in a script, whereas Skink ignores it.
    pub(super) fn uses_script(self, words: &[impl AsRef<[u8]>]) -> bool {
        let flags = table::lookup(words[0].as_ref()).map_or(Flags::NONE, |spec| spec.flags);
        let may_block = words.iter().any(|word| word.as_ref() == b"BLOCK");
        self == Route::Script && (flags.has(Flags::WRITE) || flags.has(Flags::READ_ONLY)) && !may_block
    }

    /// Returns the request that runs a command.
    pub(super) fn wrap(self, words: &[impl AsRef<[u8]>]) -> Vec<&[u8]> {
        let script = self.uses_script(words).then_some(["EVAL", "return redis.pcall(unpack(ARGV))", "0"]);
        script.into_iter().flatten().map(str::as_bytes).chain(words.iter().map(AsRef::as_ref)).collect()
    }
}

/// Returns a request that runs all commands in one script, and answers as `EXEC` does.
pub(super) fn run_all(commands: &[Vec<String>]) -> Vec<String> {
    let source = "local t = cjson.decode(ARGV[1]) for i = 1, #t do t[i] = redis.pcall(unpack(t[i])) end return t";
    ["EVAL", source, "0", &serde_json::to_string(commands).unwrap()].map(String::from).into()
}

/// Returns the lower-case names of the commands that are compared.
pub(super) fn names() -> impl Iterator<Item = String> {
    REQUESTS.lines().filter_map(|line| line.split([' ', ';']).next()).map(str::to_lowercase)
}

/// Each line is a pipeline of inline requests, with the abbreviations of [`replies`].
const REQUESTS: &str = r##"FLUSHALL; SCRIPT FLUSH; SCRIPT FLUSH async; SCRIPT FLUSH x; SCRIPT FLUSH SYNC x
SCRIPT; SCRIPT x; SCRIPT LOAD; SCRIPT EXISTS; SCRIPT KILL; SCRIPT KILL x
EVAL return; EVAL return x; EVAL return -1; EVAL return 2 k; EVAL return 9223372036854775807; EVAL '' 0
EVALSHA $SHA 0; EVALSHA x 0; EVALSHA $SHA -1; EVAL 'return 1' 0; EVALSHA $SHA 0; SCRIPT EXISTS $SHA x ''
EVALSHA_RO E0E1F9FABFC9D4800C877A703B823AC0578FF8DB 0; SCRIPT EXISTS E0E1F9FABFC9D4800C877A703B823AC0578FF8DB
COMMAND GETKEYS EVAL s 2 a b c; COMMAND GETKEYS EVALSHA_RO s 1 a b
COMMAND GETKEYS EVAL s 0; COMMAND GETKEYS EVAL s 0 a
EVAL 'return {KEYS, ARGV}' 2 a "\x00\xff" '' "\r\n"
EVAL "return {1.9, -1.9, 2^53, 'a', true, false, {}, {{1}}, nil, 2}" 0
EVAL "return {{ok = 'a\\nb'}, {err = 'MY error'}, {double = 1.5}, {big_number = '12'}, {ok = 1}}" 0
EVAL "return {{map = {a = 1}}, {set = {a = true}}, {verbatim_string = {format = 'txt', string = 'a'}}}" 0
EVAL "redis.setresp(3) return {true, false}" 0; EVAL "redis.setresp(4)" 0
EVAL "return redis.error_reply('word')" 0; EVAL "return redis.status_reply('fine')" 0; EVAL "return {err = ''}" 0
EVAL "error('text')" 0; EVAL "\nerror({err = 'MY error'})" 0; EVAL "return missing" 0; EVAL "global = 1" 0
EVAL "redis.call('GET', {})" 0; EVAL "redis.call('SET', 'k', 0.1) redis.call('INCR', 'k')" 0; GET k
EVAL "return {pcall(redis.call, 'LPOP', 'k')}" 0; EVAL "return redis.pcall('LPOP', 'k').err" 0
EVAL "local function f(a, ...) return {arg.n, #arg, unpack(arg)} end return {f(), f(1, 2, 3), f(1, nil, 3)}" 0
EVAL "local t, select, table = {} function t:f(arg, ... --[[)]] )(type)(1) return arg end return t:f(1, 2)" 0
EVAL "local arg = 1 local function f(...) if arg then end do local a = ... end return type(arg) end return f(2)" 0
EVAL "local function f(...) local function g(...) return ... end return g(arg, '...') end return {f(1), ...}" 0
EVAL "local function f(...) return function() return arg end end return f(1)(2)" 0; EVAL "return arg" 0
EVAL "local arg = {'function(...)', [=[function(...)]]]=]} -- function(\nreturn (function() return arg end)(...)" 0
EVAL "return {'\x001', \"'\x00\", '\\\x00', '\\\\\x00', '\\'\x00', '\\1\x00', '\\x41\\u0041\\z \\\\x'}" 0
EVAL "return {[[\x001\\n\"]], [==[\r\n\x00]]\r\n\n\r\r--]==], type[[\n]], [[]]}" 0
EVAL "return 1 -- '\x00\n + 1 --[=[\x00]]\n]=] + 1 --[\x00\r + 1" 0; SCRIPT LOAD "return '\x00'"
EVAL "for i, n in ipairs(ARGV) do ARGV[i] = redis.call('ECHO', n * 1) end return ARGV" 0 -0 1e8 4e18 5e18 1e-6 1e-7
ZADD f 12345.1234567 a .00012345 b 12345678901230000000 c 123456789011e8 d; ZRANGE f 0 -1 WITHSCORES; ZSCAN f 0
WAITAOF 2 0 0; WAITAOF x 0 0; WAITAOF 0 -1 0; WAITAOF 0 0 -1; CLIENT SETINFO Lib-Ver 'a b'; CLIENT NO-TOUCH x
ACL DRYRUN app GET b; ACL DRYRUN app DEL a; ACL DRYRUN app PUBLISH c x
$CALL PUBSUB NUMSUB c; $CALL PUBSUB CHANNELS; $CALL PUBSUB NUMPAT; $CALL SLOWLOG RESET; $CALL CLIENT NO-EVICT x
$CALL; $CALL nonsense; $CALL GET; $CALL SET k v x; $CALL OBJECT x; $CALL OBJECT; $CALL OBJECT ENCODING
$CALL MULTI; $CALL EXEC; $CALL WATCH k; $CALL SUBSCRIBE c; $CALL EVAL return 0; $CALL SCRIPT FLUSH; $CALL AUTH x
$CALL CONFIG GET x; $CALL CLIENT ID; $CALL QUIT; $CALL HELLO; $CALL SAVE; $CALL ACL WHOAMI; $CALL ROLE
$CALL PING; $CALL PING x; $CALL ECHO x; $CALL PUBLISH c x; $CALL SPUBLISH c x; $CALL SELECT 16; $CALL SELECT x
HSET h f v; SADD s m; ZADD z 1.5 m; XADD x 1 f v; RPUSH l a b; $CALL XGROUP CREATE x g 0; $CALL XINFO GROUPS x
$CALL HGETALL h; $CALL SMEMBERS s; $CALL ZRANGE z 0 1 WITHSCORES; $CALL XREAD STREAMS x 0; $CALL MGET none k
$RESP3 HGETALL h; $RESP3 SMEMBERS s; $RESP3 ZRANGE z 0 1 WITHSCORES; $RESP3 XREAD STREAMS x 0; $RESP3 MGET k none k
$RESP3 ZSCORE z m; $RESP3 LPOP none 1; $RESP3 HRANDFIELD h 1 WITHVALUES; $RESP3 ZPOPMIN z 1; $RESP3 SISMEMBER s m
SADD s 10 9 z a; $CALL SORT s BY nosort; $CALL SORT_RO s BY nosort DESC LIMIT 1 2; $CALL SORT l BY nosort DESC
OBJECT ENCODING s; OBJECT ENCODING l; $CALL BLMPOP 0 1 l LEFT; $CALL BLMPOP 0 1 none LEFT; $CALL BZMPOP 0 1 none MIN
EVAL "redis.call('SELECT', 1) return redis.call('SET', 'k', 'one')" 0; GET k; SELECT 1; $CALL GET k; SELECT 0
EVAL "redis.call('SET', 'e', 1, 'PX', 1) for i = 1, 2e5 do end return redis.call('GETDEL', 'e')" 0
EVAL_RO "return redis.call('GET', 'k')" 0; EVAL_RO "return redis.call('DEL', 'none')" 0
EVAL_RO "return redis.call('PUBLISH', 'c', 'x')" 0; EVAL_RO "return redis.call('SORT', 'none')" 0
EVAL "#!lua\nreturn 1" 0; EVAL "#!lua" 0; EVAL "#!other\n" 0; EVAL "#!lua a=b\n" 0; SCRIPT LOAD "#!lua flags=x\n"
EVAL "#!lua flags=no-writes,allow-oom\nredis.call('DEL', 'k')" 0; EVAL_RO "#!lua\nreturn 1" 0
MULTI; INCR n; $CALL INCR n; $CALL LPOP n; EVAL return -1; PING; SELECT 1; $CALL GET k; EXEC; GET k; SELECT 0
MULTI; SCRIPT FLUSH; EVALSHA $SHA 0; SCRIPT LOAD 'return 1'; EVALSHA $SHA 0; BLPOP none 0; HGETALL h; EXEC
MULTI; BLMOVE none l LEFT LEFT 0; $CALL PING; ZRANGE z 0 1 WITHSCORES; UNWATCH; EXEC
MULTI; $CALL INCR n; EVAL return; EXEC; MULTI; $CALL INCR n; DISCARD; GET n
WATCH n; $CALL GET n; MULTI; $CALL INCR n; EXEC; WATCH n; $CALL INCR n; MULTI; $CALL INCR n; EXEC
WATCH new; $CALL SET new 1; $CALL DEL new; MULTI; INCR n; EXEC
EVAL "redis.call('FLUSHDB') redis.call('SET', 'a', 1) return {redis.call('KEYS', '*'), redis.call('DBSIZE')}" 0
AUTH app app; $CALL GET a; $CALL GET b; $CALL DEL a; $CALL PUBLISH c x; EVAL return 1 b; SCRIPT FLUSH
EVAL "return {redis.acl_check_cmd('GET', 'a'), redis.acl_check_cmd('GET', 'b')}" 0
EVAL "redis.acl_check_cmd('x')" 0"##;

/// Sends a pipeline, calls `then`, and returns each request with its reply, unless that is specific to the server.
fn replies(wire: &mut Wire, line: &str, then: fn(&mut Wire)) -> Vec<String> {
    let requests = line
        .replace("$CALL", "EVAL 'return redis.call(unpack(ARGV))' 0")
        .replace("$RESP3", "EVAL 'redis.setresp(3) return redis.call(unpack(ARGV))' 0")
        .replace("$SHA", "e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
    check(wire, &requests, "");
    then(wire);
    let all = line.split("; ").map(|request| format!("{request}: {}", wire.reply().escape_ascii()));
    all.filter(|text| !["HELLO", STATEMENT.0, STATEMENT.1].iter().any(|start| text.starts_with(start))).collect()
}

#[test]
#[ignore = "needs redis72-server"]
fn scripts_match_redis() {
    let _watchdog = Watchdog::minutes(5, "scripts_match_redis");
    let mut users = tempfile::NamedTempFile::new().unwrap();
    users.write_all(b"user default on nopass ~* &* +@all\nuser app on >app ~a +@all -del -script\n").unwrap();
    let path = users.path().to_str().unwrap();
    let redis = RedisServer::start_with(&["--aclfile", path]);
    let skink = Server::start(&[LONG_TIMEOUT, &["--acl-file", path]].concat());
    for hello in ["HELLO 2", "HELLO 3"] {
        let [theirs, ours] = [redis.wire(), skink.wire()].map(|mut wire| {
            wire.say(hello);
            REQUESTS.lines().flat_map(|line| replies(&mut wire, line, |_| ())).collect::<Vec<_>>()
        });
        // The leader, which runs the script, has only the user's rules.
        let theirs: Vec<_> =
            theirs.iter().map(|reply| reply.replace("script: User app", "script: this user")).collect();
        let differences: Vec<_> = theirs.iter().zip(&ours).filter(|(theirs, ours)| theirs != ours).collect();
        assert!(differences.is_empty(), "{hello}: Redis and Skink: {differences:#?}");
    }
}

#[test]
#[ignore = "needs redis72-server"]
fn scripts_may_call_what_redis_allows() {
    let _watchdog = Watchdog::minutes(5, "scripts_may_call_what_redis_allows");
    let (redis, skink) = (RedisServer::start(), Server::start(LONG_TIMEOUT));
    let (mut theirs, mut ours) = (redis.wire(), skink.wire());
    for spec in table::with_subcommands().filter(|spec| spec.subcommands.is_empty() || spec.arity == -1) {
        theirs.exchange(&format!("COMMAND INFO {}", spec.name), "");
        let info = theirs.words();
        // The flags are the third array of the reply. A command that Redis lacks has none.
        let Some(flags) = info.split('*').nth(3) else { continue };
        let mut words: Vec<_> = spec.name.split('|').collect();
        words.resize(spec.arity.unsigned_abs() as usize, "0");
        let reply = ours.say(&format!("EVAL return(redis.pcall(unpack(ARGV))) 0 {}", words.join(" ")));
        let is_refused = reply.contains("not allowed from script");
        // Assigning slots asks other shards and changes the settings, which a script's transaction cannot contain.
        let assigns_slots = spec.name.starts_with("cluster|addslots");
        assert_eq!(is_refused, flags.contains("+noscript") || assigns_slots, "{}: {reply:.200}", spec.name);
    }
    // Redis has `register_function` only while it loads a library. In Skink, it raises an error at other times.
    let api = "local t = {} for name in pairs(redis) do if name ~= 'register_function' then t[#t + 1] = name end end \
               table.sort(t) return t";
    assert_eq!(eval(&mut ours, api), eval(&mut theirs, api));
}

/// A statement, and what Redis gets instead.
const STATEMENT: (&str, &str) = (r#"STATEMENT "INCREMENT 'n'""#, "INCRBY n 1");

/// Parts of pipelines, whose replies reveal the order of execution. The last ones may block.
const PARTS: &[&str] = &[
    "$CALL INCR n",
    "$CALL GET n",
    "$CALL DEL n",
    "$CALL RPUSH l e",
    "$CALL LPOP n",
    "INCR n",
    "GET n",
    // A watched key that is created and deleted again counts as changed only if a read or a script comes between.
    "$CALL PING; DEL n",
    "DBSIZE",
    "LRANGE l 0 -1",
    "PUBLISH c x",
    "PING",
    "GET",
    "SELECT 0",
    "SELECT 1",
    "HELLO 2",
    "HELLO 3",
    "RESET",
    "WATCH n",
    "WATCH none n",
    "UNWATCH",
    "SCRIPT FLUSH",
    "SCRIPT LOAD 'return 1'",
    "EVALSHA $SHA 0",
    "MULTI; EXEC",
    "MULTI; INCR n; EXEC",
    "MULTI; GET n; $CALL INCR n; EXEC",
    "MULTI; SELECT 1; $CALL INCR n; PING; EXEC",
    STATEMENT.0,
    "BLPOP l 0.001",
    "$CALL RPUSH l e; BLPOP l 0",
];

#[test]
#[ignore = "needs redis72-server"]
fn mixed_pipelines_match_redis() {
    let test = "mixed_pipelines_match_redis";
    let _watchdog = Watchdog::minutes(5, test);
    let mut random = StdRng::seed_from_u64(seed(test));
    let (redis, skink) = (RedisServer::start_with(&["--hz", "500"]), Server::start(LONG_TIMEOUT));
    // A client that half-closes its connection gives up its blocking commands.
    let endings: [(_, _, fn(&mut Wire)); 2] =
        [(PARTS, "QUIT", |_| ()), (&PARTS[..PARTS.len() - 2], "$CALL GET n", Wire::finish)];
    for (parts, last, then) in endings.repeat(100) {
        let parts: Vec<_> = (0..30).map(|_| *parts.choose(&mut random).unwrap()).collect();
        let (line, mut wire) = (format!("{}; {last}", parts.join("; ")), skink.wire());
        let theirs = replies(&mut redis.wire(), &line.replace(STATEMENT.0, STATEMENT.1), |_| ());
        for (index, ours) in replies(&mut wire, &line, then).iter().enumerate() {
            assert_eq!(*ours, theirs[index], "{line}\nafter {:#?}", &theirs[..index]);
        }
        assert_eq!(wire.rest(), b"", "{line}");
    }
}
