//! `DUMP`, `RESTORE` and `skink import dump.rdb` with real servers, and the other ways in which field expiries and
//! function libraries move.

mod boundaries;
mod outward;
mod releases;

use super::migration::{assert_has, contents, execute};
use super::{Ended, run_at};
use skink_tests::{RedisServer, Server, Watchdog, Wire};
use std::fs;
use std::path::{Path, PathBuf};

const LIBRARY: &str = "#!lua name=library\nredis.register_function('answer', function() return 42 end)";

/// Starts a server whose files go to `folder`.
fn start(program: &str, folder: &Path) -> RedisServer {
    RedisServer::start_program(program, &["--databases", "32", "--dir", folder.to_str().unwrap()])
}

fn save(redis: &RedisServer, folder: &Path) -> PathBuf {
    redis.wire().exchange("SAVE", "+OK");
    folder.join("dump.rdb")
}

/// Creates every type in each of its encodings, and a library if the server has functions.
fn fill(redis: &RedisServer, has_field_expiry: bool) {
    let many =
        |count: u32, form: &str| String::from_iter((0..count).map(|it| form.replace('#', &it.to_string()) + " "));
    let (long, numbers) =
        ("abc".repeat(9000), "0 127 128 -1 -4096 4096 40000 -9000000 3000000000 -9223372036854775808");
    let mut script = format!(
        "SET text abc PXAT 4000000000000; SET byte -7; SET short 300; SET word 70000; SET long {long}; \
         RPUSH list:small a {numbers}; RPUSH list:large {} {long} end; SADD set:16 1 -2; SADD set:32 70000; \
         SADD set:64 {numbers}; SADD set:small a 1; SADD set:large {}; ZADD zset:small 1.5 a -inf b 3 c 1e300 d; \
         ZADD zset:large {} inf last; HSET hash:small a 1 2 b; HSET hash:large {}; PEXPIREAT hash:large 4000000000000; \
         XGROUP CREATE stream:empty g $ MKSTREAM; {} XADD stream 900-5 other fields more {long}; XADD stream 901-0 f last; \
         XGROUP CREATE stream idle 7-0; XGROUP CREATE stream g 0; XREADGROUP GROUP g a COUNT 5 STREAMS stream >; \
         XREADGROUP GROUP g b COUNT 3 STREAMS stream >; XGROUP CREATECONSUMER stream g c; XACK stream g 3-1; \
         XDEL stream 4-1 200-1 901-0; SELECT 3; SET elsewhere 1; SELECT 0",
        many(5000, "element#"),
        many(3000, "member#"),
        many(3000, "#.25 member#"),
        many(3000, "field# value#"),
        many(250, "XADD stream #-1 f #;"),
    );
    if has_field_expiry {
        script += &format!(
            "; HSET expiring:small a 1 b 2 c 3; HPEXPIREAT expiring:small 4000000000005 FIELDS 1 a; \
             HPEXPIREAT expiring:small 4000000000000 FIELDS 1 c; HSET expiring:large {}; \
             HPEXPIREAT expiring:large 4000000000000 FIELDS 2000 {}",
            many(3000, "field# value#"),
            many(2000, "field#")
        );
    }
    execute(redis.wire(), &script);
    redis.wire().call(&[b"FUNCTION", b"LOAD", LIBRARY.as_bytes()]);
}

fn skink(address: &str, arguments: &[&str], code: i32) -> String {
    let Ended { code: actual, err, .. } = run_at(address, arguments, "");
    assert_eq!(actual, Some(code), "{err}");
    err
}

/// Returns the payload of a key, or the error.
fn dump(wire: &mut Wire, key: &str) -> Result<Vec<u8>, String> {
    match wire.call(&[b"DUMP", key.as_bytes()]) {
        error if error.starts_with(b"-") => Err(String::from_utf8_lossy(&error).into()),
        reply => Ok(redis::from_redis_value(redis::parse_redis_value(&reply).unwrap()).unwrap()),
    }
}

#[track_caller]
fn restore(wire: &mut Wire, key: &str, payload: &[u8]) {
    let reply = wire.call(&[b"RESTORE", key.as_bytes(), b"0", payload, b"REPLACE"]);
    assert_eq!(String::from_utf8_lossy(&reply), "+OK\r\n", "{key}");
}

/// Copies the keys of database 0 with `DUMP` and `RESTORE`.
fn copy(from: &str, to: &mut Wire, is_wanted: impl Fn(&[u8]) -> bool) {
    let source = &mut redis::Client::open(format!("redis://{from}")).unwrap().get_connection().unwrap();
    for key in redis::cmd("KEYS").arg("*").query::<Vec<Vec<u8>>>(source).unwrap().iter().filter(|key| is_wanted(key)) {
        let (payload, at_ms): (Vec<u8>, i64) =
            redis::pipe().cmd("DUMP").arg(key).cmd("PEXPIRETIME").arg(key).query(source).unwrap();
        let reply = to.call(&[b"RESTORE", key, at_ms.max(0).to_string().as_bytes(), &payload, b"ABSTTL", b"REPLACE"]);
        assert_eq!(reply.escape_ascii().to_string(), "+OK\\r\\n", "{}", key.escape_ascii());
    }
}

#[test]
#[ignore = "needs redis-server, redis8-server and valkey-server"]
fn every_encoding_is_imported_and_makes_the_round_trip() {
    let _watchdog = Watchdog::minutes(5, "every_encoding_is_imported_and_makes_the_round_trip");
    for program in ["redis-server", "redis8-server", "valkey-server"] {
        let folder = tempfile::tempdir().unwrap();
        let (redis, server) = (start(program, folder.path()), Server::start(&[]));
        fill(&redis, program != "redis-server");
        let original = contents(redis.address());
        skink(server.address(), &["import", save(&redis, folder.path()).to_str().unwrap()], 0);
        assert!(contents(server.address()) == original, "{program}");
        server.wire().exchange("FCALL answer 0; FLUSHDB", ":42; +OK");
        copy(redis.address(), &mut server.wire(), |_| true);
        assert!(contents(server.address()) == original, "{program}");
        // Valkey has another format for the expiry of fields.
        redis.wire().exchange("CONFIG SET sanitize-dump-payload yes", "+OK");
        copy(server.address(), &mut redis.wire(), |key| program == "redis8-server" || !key.starts_with(b"expiring"));
        assert!(contents(redis.address()) == original, "{program}");
    }
}

#[test]
#[ignore = "needs redis8-server and valkey-server"]
fn expiring_fields_and_libraries_survive_exports_and_copies() {
    let _watchdog = Watchdog::minutes(5, "expiring_fields_and_libraries_survive_exports_and_copies");
    let folder = tempfile::tempdir().unwrap();
    let (redis, server) = (start("valkey-server", folder.path()), Server::start(&[]));
    fill(&redis, true);
    let original = contents(redis.address());
    skink(server.address(), &["import", "--from", &format!("redis://{}", redis.address())], 0);
    for name in ["keys.jsonl", "keys.csv"] {
        let file = folder.path().join(name);
        skink(server.address(), &["export", file.to_str().unwrap()], 0);
        server.wire().exchange("FLUSHALL; FUNCTION FLUSH", "+OK; +OK");
        skink(server.address(), &["import", file.to_str().unwrap()], 0);
        assert!(contents(server.address()) == original, "{name}");
        server.wire().exchange("FCALL answer 0", ":42");
    }
    let rows = r#"{"key":"gone","type":"hash","value":[["a","1","1000"]]}
                  {"key":"half","type":"hash","value":[["a","1","1000"]],"part":"1"}
                  {"key":"half","type":"hash","value":[["b","2"]],"part":"last:2"}"#;
    assert_has(&super::succeed(&server, &["import"], rows).err, "imported 1 key; skipped 1 key that had expired");
    server.wire().exchange("EXISTS gone; HGETALL half", ":0; *2 b 2");
}

#[test]
#[ignore = "needs redis8-server"]
fn damaged_file_changes_nothing_and_foreign_keys_are_named() {
    let _watchdog = Watchdog::minutes(5, "damaged_file_changes_nothing_and_foreign_keys_are_named");
    let folder = tempfile::tempdir().unwrap();
    let (redis, server) = (start("redis8-server", folder.path()), Server::start(&["--max-value-mb", "1"]));
    let script = format!(
        "SET good 1; SETRANGE string 2000000 x; RPUSH list {} {}; VADD vectors VALUES 1 1 e; ARSET array 5 x 1 1.5; \
         XADD once IDMP p i * f v; XADD s 1 f v; XGROUP CREATE s g 0; XREADGROUP GROUP g c STREAMS s >; \
         XNACK s g FAIL IDS 1 1; SELECT 20; SET high 1",
        "element ".repeat(20_000),
        "k".repeat(2 << 20)
    );
    execute(redis.wire(), &script);
    let file = save(&redis, folder.path());
    let (whole, arguments) = (fs::read(&file).unwrap(), ["import", file.to_str().unwrap()]);
    let mut flipped = whole.clone();
    flipped[whole.len() - 9 - 1] ^= 1;
    for damaged in [&whole[..5], &whole[..whole.len() / 2], &whole[..whole.len() - 1], &flipped] {
        fs::write(&file, damaged).unwrap();
        assert_has(&skink(server.address(), &arguments, 1), "nothing was imported");
        assert!(contents(server.address()).is_empty());
    }
    fs::write(&file, whole).unwrap();
    let report = skink(server.address(), &arguments, 1);
    let reasons =
        ["string\": a value", "list\": a value", "vectors\": its type", "array\": Skink lacks", "high\": Skink has"];
    reasons.into_iter().for_each(|reason| assert_has(&report, reason));
    assert!(contents(server.address()).into_keys().map(|(_, key)| key).eq([&b"good"[..], b"once", b"s"]));
    server.wire().exchange("XAUTOCLAIM s g worker 60000 0 JUSTID", "*3 0-0 *1 1-0");
}

#[test]
fn longest_value_is_restored() {
    let server = Server::start(&["--max-value-mb", "1"]);
    server.wire().exchange("SETRANGE long 1048575 x", ":1048576");
    let copy_server = Server::start(&["--max-value-mb", "1"]);
    copy(server.address(), &mut copy_server.wire(), |_| true);
    copy_server
        .wire()
        .exchange("STRLEN long; RESTORE long 0 x; RESTORE new 0 x", ":1048576; -BUSYKEY; -ERR DUMP payload");
}
