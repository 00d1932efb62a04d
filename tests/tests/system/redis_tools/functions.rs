//! Functions, compared with Redis 8.

use super::twins::Twins;
use skink_tests::{RedisServer, Server, Watchdog};

const INVALID_LIBRARIES: [&str; 11] = [
    "return 1",
    "#!lua",
    "#!lua\nreturn 1",
    "#!js name=a\nreturn 1",
    "#!lua name=a name=b\nreturn 1",
    "#!lua name=a size=b\nreturn 1",
    "#!lua name=a-b\nreturn 1",
    "#!LUA NAME=a\nreturn 1",
    "#!lua name=one\nredis.register_function('other', function() end)",
    "#!lua name=two\nredis.register_function('ECHO', function() end)",
    "#!lua name=two\nredis.register_function('f', function() end) redis.register_function('f', function() end)",
];

const INVALID_REGISTRATIONS: &str = "(); (1); ({}, 1); ('a', 1); ('a-b', function() end); {}; {function_name='f'}; \
    {function_name={}}; {size=1}; {callback=1}; {description={}}; {flags=1}; {flags={'fast'}}";

const ONE: &str = "#!lua name=one
redis.register_function{function_name='echo', description='d', flags={'allow-stale', 'no-writes'}, callback=
    function(keys, args) return {keys, args, args[1] == 'write' and redis.call('SET', 'k', 1)} end}";

const MANY: &str = "#!lua name=many
local function add(key, by) return redis.call('INCRBY', key, by) end
redis.register_function('add', function(keys, args) return add(keys[1], args[1]) end)
redis.register_function('fail', function() error('boom') end)
redis.register_function('global', function() return KEYS end)
redis.register_function('resp3', function(keys) redis.setresp(3) return redis.call('HGETALL', keys[1]) end)";

#[test]
#[ignore = "needs redis8-server"]
fn functions_match_redis() {
    let twins = Twins::start("functions_match_redis");
    for version in [2, 3] {
        let mut wires = twins.connect(version);
        wires.call(&["FUNCTION", "LOAD", ONE]);
        INVALID_LIBRARIES.into_iter().for_each(|source| _ = wires.call(&["FUNCTION", "LOAD", source]));
        for arguments in INVALID_REGISTRATIONS.split(';') {
            wires.call(&["FUNCTION", "LOAD", &format!("#!lua name=two\nredis.register_function{arguments}")]);
        }
        wires.call(&["FUNCTION", "LOAD", "REPLACE", ONE]);
        wires.call(&["FUNCTION", "LOAD", MANY]);
        wires.run(
            "FLUSHALL; FCALL echo 1 a b c; FCALL_RO ECHO 0; FCALL echo 0 write; FCALL add 1 n 5; FCALL_RO add 1 n 5; \
             FCALL add 1 n x; FCALL fail 0; FCALL global 0; HSET h a 1; FCALL resp3 1 h; FCALL none 0; FCALL add x; \
             FCALL add -1; FCALL add 2 a; MULTI; FCALL add 1 n 1; GET n; FUNCTION STATS; EXEC; SCRIPT FLUSH; \
             FUNCTION LIST LIBRARYNAME O* WITHCODE; FUNCTION LIST size; FUNCTION LIST LIBRARYNAME; FUNCTION KILL; \
             FUNCTION LOAD now x; FUNCTION DELETE MANY; FUNCTION DELETE many; FCALL add 1 n 1; FUNCTION LIST; \
             FUNCTION RESTORE x; FUNCTION RESTORE x now; FUNCTION restore x FLUSH now; FUNCTION FLUSH now; \
             FUNCTION flush SYNC now; FUNCTION FLUSH ASYNC; FUNCTION STATS",
        );
    }
}

#[test]
#[ignore = "needs redis8-server and valkey-server"]
fn libraries_move_between_servers() {
    let _watchdog = Watchdog::minutes(5, "libraries_move_between_servers");
    for program in ["redis8-server", "valkey-server"] {
        let (redis, mut skink) = (RedisServer::start_program(program, &[]), Server::start(&[]));
        let connect =
            |address: &str| redis::Client::open(format!("redis://{address}")).unwrap().get_connection().unwrap();
        let function = |address: &str, arguments: &[&[u8]]| {
            let reply = redis::cmd("FUNCTION").arg(arguments).query::<redis::Value>(&mut connect(address));
            reply
                .map(|value| redis::from_redis_value::<Vec<u8>>(value).unwrap_or_default())
                .map_err(|it| it.to_string())
        };
        [ONE, MANY]
            .into_iter()
            .for_each(|source| _ = function(redis.address(), &[b"LOAD", source.as_bytes()]).unwrap());
        let payload = function(redis.address(), &[b"DUMP"]).unwrap();
        function(skink.address(), &[b"LOAD", ONE.as_bytes()]).unwrap();
        assert!(function(skink.address(), &[b"RESTORE", &payload]).unwrap_err().contains("Library one already exists"));
        skink.wire().exchange("FCALL add 1 n 2", "-ERR Function not found");
        function(skink.address(), &[b"RESTORE", &payload, b"REPLACE"]).unwrap();
        skink.kill9();
        skink.restart();
        function(redis.address(), &[b"RESTORE", &function(skink.address(), &[b"DUMP"]).unwrap(), b"FLUSH"]).unwrap();
        [redis.wire(), skink.wire()].into_iter().for_each(|mut wire| wire.exchange("FCALL add 1 n 2", ":2"));
    }
}

#[test]
fn library_stays_loaded_until_it_is_replaced_or_a_call_is_aborted() {
    let _watchdog = Watchdog::minutes(5, "library_stays_loaded_until_it_is_replaced_or_a_call_is_aborted");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    let source = "#!lua name=counter
        local calls = 0
        redis.register_function('count', function() calls = calls + 1 return calls end)
        redis.register_function('bomb', function() calls = 100 string.rep('x', 1e9) end)";
    for _ in 0..2 {
        wire.call(&[b"FUNCTION", b"LOAD", b"REPLACE", source.as_bytes()]);
        wire.exchange("FCALL count 0; EVAL return(7) 0; FCALL count 0", ":1; :7; :2");
    }
    assert!(wire.say("FCALL bomb 0").contains("memory limit"));
    wire.exchange("FCALL count 0; MULTI; FCALL count 0; EVAL string.rep('x',1e9) 0", ":1; +OK; +QUEUED; +QUEUED");
    assert!(wire.say("EXEC").contains("memory limit"));
    wire.exchange("FCALL count 0; FUNCTION DELETE counter; FCALL count 0", ":1; +OK; -ERR Function not found");
}

#[test]
fn library_keeps_its_own_settings_and_no_memory_of_aborted_calls() {
    let _watchdog = Watchdog::minutes(5, "library_keeps_its_own_settings_and_no_memory_of_aborted_calls");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    let source = "#!lua name=hoard
        local kept = {}
        cjson.encode_number_precision(3)
        redis.register_function('digits', function() return #cjson.encode(1.23456) end)
        redis.register_function('hoard', function() for i = 1, 4 do kept[i] = ('x'):rep(1e8 + i) end return 1 end)";
    wire.call(&[b"FUNCTION", b"LOAD", source.as_bytes()]);
    wire.exchange("FCALL digits 0; EVAL return(#cjson.encode(1.23456)) 0; FCALL digits 0", ":4; :7; :4");
    (0..3).for_each(|_| assert!(wire.say("FCALL hoard 0").contains("memory limit")));
}

#[test]
fn libraries_have_the_limits_of_scripts() {
    let _watchdog = Watchdog::minutes(5, "libraries_have_the_limits_of_scripts");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    let mut load = |body: &str| {
        let source = format!("#!lua name=hostile\n{body}");
        String::from_utf8(wire.call(&[b"FUNCTION", b"LOAD", b"REPLACE", source.as_bytes()])).unwrap()
    };
    let bomb = "local s = 'x' while true do s = s .. s end";
    // These two end long before the time limit for loading.
    assert!(load("string.rep('x', 1e9)").contains("memory limit"));
    let register = "redis.register_function(('f'):rep(1000) .. i, function() end)";
    assert!(load(&format!("for i = 1, 1e9 do {register} end")).contains("128 KiB"));
    assert!(load("redis.call('SET', 'k', 1)").contains("only be called inside a function"));
    assert!(
        load(&format!("redis.register_function('f', function() redis.call('SET', 'k', 1) {bomb} end)"))
            .contains("hostile")
    );
    assert!(wire.say("FCALL f 0").contains("memory limit"));
    wire.exchange(
        "EXISTS k; EVAL return(redis.register_function('f',tostring)) 0",
        ":0; -ERR redis.register_function can only",
    );
}
