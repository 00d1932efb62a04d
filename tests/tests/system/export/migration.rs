//! `skink import --from`, `skink export --format resp`, and the advice on RDB files.

use super::{Ended, calls, fail, query, run_at, succeed};
use redis::Value;
use skink_tests::cluster::wait_until;
use skink_tests::{RedisServer, Server, ValkeyCluster, Watchdog, Wire, server};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

/// An import waits for a master's `PING` to its replica.
pub const QUICK_REPLICATION: [&str; 4] = ["--repl-diskless-sync-delay", "0", "--repl-ping-replica-period", "1"];

fn address(redis: &RedisServer) -> String {
    redis.wire().stream().peer_addr().unwrap().to_string()
}

#[track_caller]
pub fn import(from: &str, to: &str, options: &[&str], code: i32) -> String {
    let Ended { code: actual, err, .. } =
        run_at(to, &[&["import", "--from", &format!("redis://{from}")], options].concat(), "");
    assert_eq!(actual, Some(code), "{err}");
    err
}

#[track_caller]
pub fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in: {text}");
}

/// Runs commands that are separated by semicolons.
pub fn execute(mut wire: Wire, script: &str) {
    for line in script.split(';') {
        let reply = wire.call(&line.split_whitespace().map(str::as_bytes).collect::<Vec<_>>());
        assert!(!reply.starts_with(b"-"), "{line}: {}", reply.escape_ascii());
    }
}

/// Forwards the next connection unchanged. An import that replaces keys records them on its second one.
pub fn forward_next(listener: TcpListener, to: String) {
    std::thread::spawn(move || {
        let Ok((client, upstream)) = listener.accept().and_then(|(it, _)| Ok((it, TcpStream::connect(to)?))) else {
            return;
        };
        std::thread::scope(|scope| {
            scope.spawn(|| std::io::copy(&mut &upstream, &mut &client));
            drop(std::io::copy(&mut &client, &mut &upstream));
            drop(upstream.shutdown(Shutdown::Both));
        });
    });
}

/// Forwards one connection. Runs `hook` before the `nth` request named `command`, and goes on if it returns true.
pub fn relay(to: &str, command: &str, mut nth: usize, hook: impl Fn() -> bool + Send + 'static) -> String {
    let (listener, mut upstream) = (TcpListener::bind("127.0.0.1:0").unwrap(), TcpStream::connect(to).unwrap());
    let (address, marker) = (listener.local_addr().unwrap().to_string(), format!("\n{command}\r"));
    let (to, records) = (to.to_string(), command == "SET");
    std::thread::spawn(move || {
        let (mut client, mut buffer) = (listener.accept().unwrap().0, vec![0; 1 << 16]);
        if records {
            forward_next(listener.try_clone().unwrap(), to);
        }
        let (mut replies, mut back) = (upstream.try_clone().unwrap(), client.try_clone().unwrap());
        std::thread::spawn(move || std::io::copy(&mut replies, &mut back));
        while let Ok(len @ 1..) = client.read(&mut buffer) {
            if nth > 0 && String::from_utf8_lossy(&buffer[..len]).contains(&marker) {
                nth -= 1;
                if nth == 0 && !hook() {
                    break;
                }
            }
            upstream.write_all(&buffer[..len]).unwrap();
        }
        drop([client, upstream].map(|it| it.shutdown(Shutdown::Both)));
    });
    address
}

/// Describes every key, in a form that is the same for all servers.
pub fn contents(address: &str) -> BTreeMap<(u8, Vec<u8>), String> {
    let client = redis::Client::open(format!("redis://{address}?protocol=resp3")).unwrap();
    let (connection, mut all) = (&mut client.get_connection().unwrap(), BTreeMap::new());
    for database in 0..16 {
        redis::cmd("SELECT").arg(database).exec(connection).unwrap();
        for key in redis::cmd("KEYS").arg("*").query::<Vec<Vec<u8>>>(connection).unwrap() {
            let line = match redis::cmd("TYPE").arg(&key).query::<String>(connection).unwrap().as_str() {
                "list" => "LRANGE ? 0 -1",
                "set" => "SMEMBERS ?",
                "hash" => "HGETALL ?",
                "zset" => "ZRANGE ? 0 -1 WITHSCORES",
                "stream" => "XINFO STREAM ? FULL COUNT 0",
                _ => "GET ?",
            };
            let texts = [line, "PEXPIRETIME ?"].map(|line| {
                let words = Vec::from_iter(line.split(' ').map(|it| if it == "?" { &key[..] } else { it.as_bytes() }));
                canonical(&redis::Cmd::new().arg(words).query(connection).unwrap())
            });
            let mut expiries = Vec::new();
            if line.starts_with("HGETALL") {
                let fields: BTreeSet<Vec<u8>> = redis::cmd("HKEYS").arg(&key).query(connection).unwrap();
                let request = redis::cmd("HPEXPIRETIME").arg(&key).arg("FIELDS").arg(fields.len()).arg(fields).clone();
                // Older servers lack the command.
                expiries = request.query::<Vec<i64>>(connection).unwrap_or_default();
                expiries =
                    expiries.into_iter().zip(0..).filter(|(at_ms, _)| *at_ms > 0).flat_map(<[i64; 2]>::from).collect();
            }
            all.insert((database, key), format!("{} {expiries:?}", texts.concat()));
        }
    }
    all
}

fn canonical(value: &Value) -> String {
    let ignored = ["radix-", "idmp-", "iids-", "pids-", "nacked-", "seen-time", "active-time", "lag", "recorded-"];
    let mut parts: Vec<String> = match value {
        // A pending entry whose delivery time was taken from the clock, and has moved by an unknown latency.
        Value::Array(items) if let [start @ .., Value::Int(1_100_000_000_000..), count] = &items[..] => {
            start.iter().chain([count]).map(canonical).collect()
        }
        Value::Array(items) | Value::Set(items) => items.iter().map(canonical).collect(),
        Value::Map(pairs) => pairs.iter().map(|(name, value)| canonical(name) + "=" + &canonical(value)).collect(),
        Value::BulkString(bytes) => return bytes.escape_ascii().to_string(),
        Value::Double(score) => return format!("{:?}", score + 0.0),
        // The delivery times of `fill`, which may move a little.
        Value::Int(time @ 1_000_000_000_000..1_100_000_000_000) => return (time / 100_000).to_string(),
        other => return format!("{other:?}"),
    };
    if !matches!(value, Value::Array(_)) {
        parts.retain(|part| !ignored.iter().any(|name| part.starts_with(name)));
        parts.sort();
    }
    format!("[{}]", parts.join(","))
}

pub fn assert_same(original: &str, copy: &str) {
    let (original, copy) = (contents(original), contents(copy));
    assert_eq!(original.len(), copy.len());
    original.iter().zip(&copy).for_each(|(original, copy)| assert_eq!(original, copy));
}

pub fn fill(redis: &RedisServer) {
    let script = "for i = 1, 1200 do
        local long = string.rep('x', 100) .. i
        redis.call('SET', i, i) redis.call('RPUSH', 'list', long) redis.call('SADD', 'set', long)
        redis.call('HSET', 'hash', i, long) redis.call('ZADD', 'zset', i / 7, long)
        redis.call('XADD', 'stream', i, 'f', long)
    end
    redis.call('HSET', '\\0\\255\\r\\n', '', '\\254') redis.call('SET', '', '')";
    assert_eq!(redis.wire().call(&[b"EVAL", script.as_bytes(), b"0"]), b"$-1\r\n");
    execute(
        redis.wire(),
        "ZADD zset -0 zero; EXPIRE list 100000; XGROUP CREATE stream a 0; XGROUP CREATE stream b $;
        XGROUP CREATECONSUMER stream b idle; XREADGROUP GROUP a ann COUNT 5 STREAMS stream >; XACK stream a 2;
        XCLAIM stream a bob 0 1 3 4 5 TIME 1000000090000 RETRYCOUNT 7; XDEL stream 4 1200; XTRIM stream MINID 2;
        SELECT 15; XGROUP CREATE new a $ MKSTREAM; XADD emptied MAXLEN 0 5-5 f v; PFADD visitors a b c;
        XGROUP CREATE bare a $ MKSTREAM; XGROUP DESTROY bare a;
        ZADD scores -inf a inf b 5e-324 d 1.7976931348623157e308 e 0.1 f; GEOADD places 13.4 52.5 berlin;
        SET lease v PXAT 9007199254740993; RPUSH list b a b; SADD set 1 2; HSET hash b 1 a 2; EXPIRE hash 100000",
    );
}

#[test]
#[ignore = "needs redis-server, redis8-server, valkey-server and redis-cli"]
fn every_type_moves_in_and_out_without_a_write_to_the_source() {
    let _watchdog = Watchdog::minutes(10, "every_type_moves_in_and_out_without_a_write_to_the_source");
    let folder = tempfile::tempdir().unwrap();
    let [password, file] = ["password", "keys.resp"].map(|name| folder.path().join(name).display().to_string());
    fs::write(&password, "hunter2").unwrap();
    for program in ["redis-server", "redis8-server", "valkey-server"] {
        let [source, back] = [(); 2].map(|()| RedisServer::start_program(program, &[]));
        let (skink, from) = (Server::start(&[]), address(&source));
        fill(&source);
        execute(
            source.wire(),
            "ACL SETUSER reader on >hunter2 ~* +@read +select +info +time +function|list +client|list +config|get;
            SAVE",
        );
        let reader = format!("reader@{from}");
        let text = import(&reader, skink.address(), &["--from-password-file", &password], 0);
        assert_has(&text, "imported 1,217 keys");
        assert_has(&text, "scripts are not copied");
        assert_has(&import(&from, skink.address(), &[], 1), "not empty");
        execute(skink.wire(), "RPUSH list more; SET stream text; EXPIRE 1 100000");
        import(&from, skink.address(), &["--replace"], 0);
        assert_same(&from, skink.address());
        assert_eq!(source.wire().call(&[b"ACL", b"LOG"]), b"*0\r\n");
        assert_has(&String::from_utf8_lossy(&source.wire().call(&[b"INFO"])), "rdb_changes_since_last_save:0\r");

        succeed(&skink, &["export", &file], "");
        for to in [&address(&back), skink.address()] {
            let mut pipe = Command::new("redis-cli");
            pipe.args(["-u", &format!("redis://{to}"), "--pipe"]).stdin(File::open(&file).unwrap());
            assert_has(&format!("{:?}", pipe.output().unwrap()), "errors: 0,");
            assert_same(&from, to);
        }
    }
}

#[test]
#[ignore = "needs redis8-server and valkey-server"]
fn tiny_keys_are_dumped_unless_the_source_refuses() {
    let _watchdog = Watchdog::minutes(5, "tiny_keys_are_dumped_unless_the_source_refuses");
    let keys = "SET string v EX 100000; RPUSH list a 1 a; SADD set 1 2; ZADD zset -0 a 10 b 1e300 c inf d;
        HSET hash z 1 a 2; HPEXPIREAT hash 9000000000000 FIELDS 1 a";
    for (program, arguments, dumps) in [
        ("redis8-server", &[][..], true),
        ("valkey-server", &[], true),
        ("valkey-server", &["--rename-command", "DUMP", ""], false),
        ("valkey-server", &["--user", "default", "on", "nopass", "~*", "+@all", "-dump"], false),
        ("valkey-server", &["--user", "default", "on", "nopass", "~*", "+@all", "-memory"], false),
    ] {
        let (source, skink) = (RedisServer::start_program(program, arguments), Server::start(&[]));
        execute(source.wire(), keys);
        assert_has(&import(source.address(), skink.address(), &[], 0), "imported 5 keys");
        // Each key is read once for the copy, and once for the comparison.
        let reads = calls(source.wire(), ["dump", "get", "lrange", "smembers", "zrange", "hgetall"]);
        assert_eq!(reads, if dumps { [10, 0, 0, 0, 0, 0] } else { [0, 2, 2, 2, 2, 2] }, "{program} {arguments:?}");
        assert_eq!(calls(skink.wire(), ["set", "restore", "exec", "hgetall"]), [1, 4, 0, 1]);
        assert_same(source.address(), skink.address());
    }
}

#[test]
#[ignore = "needs redis72-server"]
fn comparison_reports_each_kind_of_difference() {
    let _watchdog = Watchdog::minutes(5, "comparison_reports_each_kind_of_difference");
    let stream = "XADD ? 1 f v; XADD ? 2 f v; XGROUP CREATE ? g 0; XREADGROUP GROUP g c COUNT 1 STREAMS ? >";
    let long = format!("RPUSH ? {}", "a ".repeat(3000));
    let (value, groups) = ("the value differs", "the consumer groups differ");
    let cases = [
        ("SET ? a", "SET ? b", value),
        ("SET ? a", "DEL ?", "missing"),
        ("PING", "SET ? a", "only in the destination"),
        ("SET ? a", "EXPIRE ? 100000", "the expiry differs"),
        ("SET ? a EX 100000", "PERSIST ?", "the expiry differs"),
        ("SADD ? a", "DEL ?; RPUSH ? a", "the type differs"),
        ("SADD ? a", "SADD ? b", value),
        ("RPUSH ? a b", "RPOPLPUSH ? ?", value),
        (&long, "LSET ? 2900 b", value),
        ("HSET ? a 1 b 2", "HSET ? a 2 b 1", value),
        ("ZADD ? 1 a", "ZADD ? 1.0000000000000002 a", value),
        (stream, "XTRIM ? MAXLEN 1", value),
        (stream, "XSETID ? 3", value),
        (stream, "XSETID ? 2 ENTRIESADDED 9", value),
        (stream, "XACK ? g 1", groups),
        (stream, "XCLAIM ? g c 0 1", groups),
        (stream, "XGROUP SETID ? g 2", groups),
        (stream, "XGROUP CREATECONSUMER ? g d", groups),
    ];
    let (source, skink, mut changes) = (RedisServer::start(), Server::start(&[]), Vec::new());
    for (key, (setup, change, _)) in cases.iter().enumerate() {
        execute(source.wire(), &setup.replace('?', &key.to_string()));
        changes.push(change.replace('?', &key.to_string()));
    }
    let before_comparison = |at: String, script: String| {
        relay(&address(&source), "SCAN", 3, move || {
            execute(Wire::connect(&at), &script);
            true
        })
    };
    let text = import(&before_comparison(skink.address().into(), changes.join(";")), skink.address(), &[], 1);
    cases.iter().enumerate().for_each(|(key, (.., what))| assert_has(&text, &format!("key \"{key}\": {what}")));
    assert_has(&import(&address(&source), skink.address(), &["--replace"], 0), "kept 1 key that only");
    // This write leaves no difference.
    let from = before_comparison(address(&source), "SET 0 a".into());
    assert_has(&import(&from, skink.address(), &["--replace"], 1), "stop its writers");
}

/// Longer than the interval at which an import looks for writers.
const CHECK_PAUSE: Duration = Duration::from_millis(600);

/// Returns a relay to `source` that runs `script` at `master` before the `nth` request named `command`.
fn disturb(source: &RedisServer, (command, nth): (&str, usize), master: &RedisServer, script: &str) -> String {
    let (master, script) = (address(master), script.to_string());
    relay(&address(source), command, nth, move || {
        execute(Wire::connect(&master), &script);
        std::thread::sleep(CHECK_PAUSE);
        true
    })
}

#[test]
#[ignore = "needs redis72-server"]
fn writer_stops_the_copy_and_the_comparison() {
    let _watchdog = Watchdog::minutes(5, "writer_stops_the_copy_and_the_comparison");
    let (source, skink) = (RedisServer::start(), Server::start(&[]));
    execute(source.wire(), &format!("RPUSH list {}", format!("{:01000} ", 0).repeat(3000)));
    execute(source.wire(), "ACL SETUSER blind on >pass ~* +@read +select +function|list");
    for (user, database, step, script) in [
        ("", "", ("LRANGE", 2), "LSET list 0 a"),
        ("", "", ("SCAN", 1), "SAVE; LSET list 0 b"),
        ("", "/0", ("SCAN", 1), "RPUSH queue job; LPOP queue"),
        ("blind:pass@", "", ("SCAN", 1), "SET b 1"),
        ("", "", ("SCAN", 2), "SET c 1"),
        ("", "", ("SCAN", 3), "SET d 1"),
    ] {
        let from = format!("{user}{}{database}", disturb(&source, step, &source, script));
        let text = import(&from, skink.address(), &["--replace"], 1);
        assert_eq!(query::<bool>(&skink, "EXISTS list"), step == ("SCAN", 3), "{script}");
        assert!(text.contains("a client wrote to the source") && !text.contains("missing"), "{text}");
    }
    // Only the comparison reveals this writer.
    let set_all = |value| String::from_iter((0..150).map(|key| format!("SET {key} {value};"))) + "DEL list";
    execute(source.wire(), &set_all(1));
    let from = format!("blind:pass@{}", disturb(&source, ("SCAN", 3), &source, &set_all(2)));
    assert_has(&import(&from, skink.address(), &["--replace"], 1), "100 keys have changed");

    execute(skink.wire(), "FLUSHDB");
    let from = disturb(&source, ("SCAN", 1), &source, "SELECT 1; SET other 1") + "/0";
    assert_has(&import(&from, skink.address(), &[], 0), "check that the writers");
}

#[test]
#[ignore = "needs valkey-server"]
fn change_at_any_primary_stops_the_copy_of_a_cluster() {
    let _watchdog = Watchdog::minutes(5, "change_at_any_primary_stops_the_copy_of_a_cluster");
    let (source, skink) = (ValkeyCluster::start(), Server::start(&[]));
    execute(source.low.wire(), "SET b 1");
    for (script, error) in [("SET a 1", "a client wrote"), ("DEL a; CLUSTER DELSLOTS 9000", "resharding")] {
        let high = address(&source.high);
        let to = relay(skink.address(), "SET", 1, move || {
            execute(Wire::connect(&high), script);
            true
        });
        assert_has(&import(&address(&source.low), &to, &["--replace"], 1), error);
    }
}

#[test]
#[ignore = "needs redis-server and valkey-server"]
fn expiry_saves_and_readers_are_not_writers() {
    let _watchdog = Watchdog::minutes(5, "expiry_saves_and_readers_are_not_writers");
    for program in ["redis-server", "valkey-server"] {
        let skink = Server::start(&[]);
        let [master, replica] = [(); 2].map(|()| RedisServer::start_program(program, &QUICK_REPLICATION));
        execute(replica.wire(), &format!("REPLICAOF {}", address(&master).replace(':', " ")));
        execute(master.wire(), "SET a 1; XGROUP CREATE s g 0 MKSTREAM; XGROUP CREATECONSUMER s g c; WAIT 1 0");
        let idle = "XREAD BLOCK 500 STREAMS s $; GET lease; PUBLISH c m; BGSAVE";
        for (source, script) in [(&replica, "BRPOP q 0.5; GET lease"), (&master, idle)] {
            execute(master.wire(), "SET lease 1 PX 500; WAIT 1 0");
            let text = import(&disturb(source, ("SCAN", 1), &master, script), skink.address(), &["--replace"], 0);
            assert!(!text.contains("changed"), "{text}");
        }
        let from = disturb(&master, ("SCAN", 1), &master, "BRPOP q 0.1");
        assert_has(&import(&from, skink.address(), &["--replace"], 1), "a client has sent the command brpop");
        let from = disturb(&replica, ("SCAN", 1), &master, "INCR a; WAIT 1 0");
        assert_has(&import(&from, skink.address(), &["--replace"], 1), "a client wrote to the source");
    }
}

#[test]
#[ignore = "needs redis72-server"]
fn keys_may_expire_at_any_step() {
    let _watchdog = Watchdog::minutes(5, "keys_may_expire_at_any_step");
    let (source, skink) = (RedisServer::start(), Server::start(&[]));
    for (command, nth) in [("STRLEN", 1), ("DUMP", 1), ("LRANGE", 5), ("DUMP", 2)] {
        execute(source.wire(), &format!("SET a 1 PX 1500; RPUSH b {}; PEXPIRE b 1500", "a ".repeat(9000)));
        let at = address(&source);
        let from = relay(&address(&source), command, nth, move || {
            wait_until("expiry", || Wire::connect(&at).call(&[b"EXISTS", b"a", b"b"]) == b":0\r\n", String::new);
            true
        });
        import(&from, skink.address(), &["--replace"], 0);
        // On a busy machine, `a` may expire before the import, which then copies `b` without a pause.
        let keys = || query::<Vec<String>>(&skink, "KEYS *");
        wait_until("all copies to expire", || keys().is_empty(), || keys().join(" "));
    }
}

#[test]
#[ignore = "needs redis8-server and valkey-server"]
fn what_cannot_be_copied_is_reported_by_key() {
    let _watchdog = Watchdog::minutes(5, "what_cannot_be_copied_is_reported_by_key");
    let fields = String::from_iter((0..2000).map(|it| format!("{it} v ")));
    let [key, element] = [40_000, 2 << 20].map(|len| "k".repeat(len));
    let cases = [
        ("SETRANGE string 2000000 x", "\"string\": not copied: a value"),
        (&format!("RPUSH list {} {element}", fields.repeat(10)), "\"list\": not copied: a value"),
        (&format!("SET {key} v"), "k\"...: not copied: the key is longer"),
        (&format!("XGROUP CREATE group {element} 0 MKSTREAM"), "\"group\": not copied: a value"),
        ("SET good v; SELECT 20; SET high v", "database 20, key \"high\": not copied"),
        ("VADD vectors VALUES 1 1 e", "Skink lacks the type vectorset"),
        ("XADD once IDMP p i * f v", "XADD IDMP"),
        ("XADD s 1 f v; XGROUP CREATE s g 0; XREADGROUP GROUP g c STREAMS s >; XNACK s g FAIL IDS 1 1", "XNACK"),
    ];
    for (program, cases) in [("redis8-server", &cases[..]), ("valkey-server", &cases[..5])] {
        let source = RedisServer::start_program(program, &["--databases", "32"]);
        let skink = Server::start(&["--max-value-mb", "1"]);
        cases.iter().for_each(|(setup, _)| execute(source.wire(), setup));
        let text = import(&address(&source), skink.address(), &[], 1);
        cases.iter().for_each(|(_, report)| assert_has(&text, report));
        assert_has(&text, &format!("differ in {} keys", cases.len()));
        import(&format!("{}/20", address(&source)), &format!("redis://{}/5", skink.address()), &[], 0);
        assert!(contents(skink.address()).into_keys().eq([(0, b"good".to_vec()), (5, b"high".to_vec())]));
    }
}

#[test]
#[ignore = "needs redis72-server"]
fn interruptions_leave_no_staging_keys() {
    let _watchdog = Watchdog::minutes(5, "interruptions_leave_no_staging_keys");
    let (source, skink) = (RedisServer::start(), Server::start(&[]));
    let from = address(&source);
    execute(source.wire(), &format!("RPUSH old {}", format!("{:01000} ", 0).repeat(4000)));
    assert_has(&import(&relay(&from, "LRANGE", 5, || false), skink.address(), &[], 1), "again with --replace");
    assert_has(&query::<Vec<String>>(&skink, "KEYS *").concat(), "old:skink-import:");
    execute(source.wire(), "RENAME old new");
    // The destination's first address fails during each pass in turn.
    for (command, nth) in [("RPUSH", 3), ("LRANGE", 2), ("SCAN", 1)] {
        let to = format!("{},{}", relay(skink.address(), command, nth, || false), skink.address());
        import(&from, &to, &["--replace"], 0);
        assert_same(&from, skink.address());
    }
}

#[test]
#[ignore = "needs redis72-server"]
fn kind_of_source_and_credentials_are_checked() {
    let _watchdog = Watchdog::minutes(5, "kind_of_source_and_credentials_are_checked");
    let password = tempfile::NamedTempFile::new().unwrap();
    fs::write(&password, "hunter2-hunter2-hunter2").unwrap();
    let options = ["--password-file", password.path().to_str().unwrap()];
    let skink = Server::start(&options);
    // Another test could take an ephemeral port before Redis does.
    let bus = (20_000..30_000).find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).unwrap().to_string();
    for (arguments, credentials, code, message) in [
        (&["--requirepass", "hunter2-hunter2-hunter2"][..], "", 1, "--from-password-file"),
        (&["--requirepass", "other"], ":hunter2@", 1, "WRONGPASS"),
        (&["--rename-command", "HELLO", ""], ":hunter2@", 1, "Redis 7 or newer"),
        (&["--cluster-enabled", "yes", "--cluster-port", &bus], "", 1, "source: CLUSTERDOWN"),
        (&["--replicaof", "127.0.0.1", "1"], "", 1, "replica without a link"),
        (&["--user", "default", "on", "nopass", "~*", "+@read", "+select", "+function"], "", 0, "refuses INFO"),
    ] {
        let source = RedisServer::start_with(arguments);
        let text = import(&format!("{credentials}{}", address(&source)), skink.address(), &options, code);
        assert!(text.contains(message) && !text.contains("hunter2"), "{text}");
    }
    let redis = RedisServer::start();
    assert_has(&import(&address(&redis), &address(&redis), &["--replace"], 1), "must name a Skink server");
}

#[test]
#[ignore = "needs redis72-server"]
fn unreachable_databases_and_hidden_writes_are_reported() {
    let _watchdog = Watchdog::minutes(5, "unreachable_databases_and_hidden_writes_are_reported");
    let source = RedisServer::start_with(&["--rename-command", "SELECT", "choose"]);
    let (skink, from) = (Server::start(&[]), address(&source));
    execute(source.wire(), "SET a 1; SAVE");
    let at = from.clone();
    let relay = relay(&from, "SCAN", 1, move || {
        execute(Wire::connect(&at), "SET a 1; SAVE");
        true
    });
    let text = import(&relay, skink.address(), &[], 1);
    assert!(text.contains("can hide late writes") && text.contains("a client has sent the command set"), "{text}");
    execute(source.wire(), "choose 1; SET b 1");
    assert_has(&import(&from, skink.address(), &["--replace"], 1), "SELECT");
}

#[test]
fn server_is_not_copied_onto_itself() {
    let _watchdog = Watchdog::minutes(5, "server_is_not_copied_onto_itself");
    let skink = Server::start(&[]);
    assert_has(&import(skink.address(), skink.address(), &["--replace"], 1), "it is a Skink server");
    for arguments in [&["import", "--replace"][..], &["import", "file", "--from", "redis://a"]] {
        assert_eq!(run_at(skink.address(), arguments, "").code, Some(2));
    }
}

#[test]
fn rdb_files_get_advice() {
    let _watchdog = Watchdog::minutes(5, "rdb_files_get_advice");
    let (skink, folder) = (Server::start(&[]), tempfile::tempdir().unwrap());
    let [root, named, new] = ["", "dump.rdb", "new"].map(|it| folder.path().join(it).display().to_string());
    fs::write(&named, b"REDIS0011\xfa").unwrap();
    let (inward, outward) = ("skink import --from redis://", "skink export --to");
    for (arguments, advice) in [
        (&["import", "--from", &named][..], inward),
        (&["import", "--format", "aof"], inward),
        (&["restore", &named, "--data", &new], inward),
        (&["restore", &root, "--data", &new], inward),
        (&["serve", "--listen", "127.0.0.1:0", "--data", &root], inward),
        (&["serve", "--listen", "127.0.0.1:0", "--data", &named], inward),
        (&["shell", "--data", &root], inward),
        (&["export", &format!("{named}.gz")], outward),
        (&["export", &named, "--format", "csv"], outward),
        (&["export", "--format", "aof"], outward),
    ] {
        let ended = server::run(arguments);
        assert!(ended.code != Some(0) && ended.text.contains(advice), "{arguments:?}: {}", ended.text);
    }
    assert_has(&fail(&skink, &["import"], "*2\r\n$6\r\nSELECT\r\n"), inward);
    for (commands, advice) in [("SYNC PSYNC MIGRATE", outward), ("REPLICAOF SLAVEOF", inward)] {
        commands.split(' ').for_each(|command| assert_has(&skink.wire().say(command), advice));
    }
}
