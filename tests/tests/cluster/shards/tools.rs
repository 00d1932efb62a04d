//! The shell, `skink status`, `skink import`, `skink export` and `skink backup` with shards.
//!
//! The key `b` belongs to the shard `low`, and `a` to `high`.

use serde_json::{Value, json};
use skink_tests::cluster::wait_until;
use skink_tests::{LiveImport, RedisServer, Server, Shards, ValkeyCluster, Watchdog, Wire, binary};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};

fn start(address: &str, arguments: &[&str]) -> Child {
    let mut command = Command::new(binary::skink());
    command.args(arguments).args(["--connect", address]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Checks the exit code, and returns stdout and stderr.
#[track_caller]
fn finish(child: Child, code: i32) -> (String, String) {
    let output = child.wait_with_output().unwrap();
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert_eq!(output.status.code(), Some(code), "{out}{err}");
    (out, err)
}

#[track_caller]
fn run(address: &str, arguments: &[&str], input: &str, code: i32) -> (String, String) {
    let mut child = start(address, arguments);
    // A command that fails early does not read its input.
    drop(child.stdin.take().unwrap().write_all(input.as_bytes()));
    finish(child, code)
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in: {text}");
}

fn sizes(shards: &Shards<Server>) -> [u64; 2] {
    [&shards.low, &shards.high].map(|shard| redis::cmd("DBSIZE").query(&mut shard.connect()).unwrap())
}

#[test]
fn shell_follows_keys_and_keeps_other_requests_on_its_shard() {
    let _watchdog = Watchdog::minutes(5, "shell_follows_keys_and_keeps_other_requests_on_its_shard");
    let shards = Shards::of_servers(&[]);
    let shell = |script: &str, code| run(shards.low.address(), &["shell"], &script.replace(", ", "\n"), code);
    let (out, err) = shell(
        "INCR a, INCR b, INCREMENT 'a'; INCREMENT 'b';, BEGIN; INCREMENT 'a'; UPSERT '{a}x' = 1; COMMIT;, \
         MULTI, PING, INCR a, INCR {a}x, EXEC, WATCH a, GET b, MULTI, INCR a, EXEC, MULTI, INCR b, EXEC, GET a",
        0,
    );
    assert!(out.ends_with("QUEUED\n3\n5\n") && err.is_empty(), "{out}{err}");

    for (script, error) in [
        ("MGET a b", "the same hash tag"),
        ("MULTI, INCR a, INCR b, EXEC", "CROSSSLOT"),
        ("MULTI, INCR b, INCR a, EXEC", "CROSSSLOT"),
        ("MULTI, FLUSHALL, INCR a, EXEC", "a command without keys"),
        ("MULTI, INCR a, FLUSHALL, EXEC", "has no keys"),
        ("WATCH b, MULTI, INCR a, EXEC", "after a WATCH"),
        ("WATCH a, SET a 5, MULTI, INCR a, EXEC", "a watched key changed"),
    ] {
        assert_has(&shell(script, 1).1, error);
    }
    assert_eq!(shell("GET a, GET b", 0).0, "5\n3\n");

    for request in ["COUNT;", "SCAN 0", "SHOW CLIENTS;", "DELETE WHERE KEY > '';", "FLUSHALL"] {
        let (out, err) = shell(&format!("GET a, WATCH a, {request}"), 0);
        assert!(err.contains("covers only shard low (slots 0-8191)") && !out.contains("covers"), "{out}{err}");
    }
    assert_eq!(sizes(&shards), [0, 2]);
    let folder = tempfile::tempdir().unwrap();
    for arguments in [&["export"][..], &["backup", "--to", folder.path().to_str().unwrap()]] {
        assert_has(&run(shards.high.address(), arguments, "", 0).1, "covers only shard high");
    }
}

#[test]
fn shell_keeps_its_login_and_does_not_fail_over_to_another_shard() {
    let _watchdog = Watchdog::minutes(5, "shell_keeps_its_login_and_does_not_fail_over_to_another_shard");
    let password = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&password, "a password that is long enough").unwrap();
    let login = ["--password-file", password.path().to_str().unwrap()];
    let mut shards = Shards::of_servers(&login);
    let both = format!("{},{}", shards.low.address(), shards.high.address());
    let mut shell = start(&both, &[&["shell"], &login[..]].concat());
    let mut input = shell.stdin.take().unwrap();
    input.write_all(b"SET a 1\n").unwrap();
    assert_eq!(BufReader::new(shell.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap(), "OK");
    shards.low.kill9();
    input.write_all(b"FLUSHALL\n").unwrap();
    drop(input);
    assert_has(&finish(shell, 1).1, "belongs to shard high");
    assert_eq!(run(shards.high.address(), &[&["shell"], &login[..]].concat(), "GET a", 0).0, "1\n");
}

#[test]
fn status_shows_all_shards_even_if_one_is_down() {
    let _watchdog = Watchdog::minutes(5, "status_shows_all_shards_even_if_one_is_down");
    let mut shards = Shards::of_servers(&[]);
    let (low, high) = (shards.low.address().to_string(), shards.high.address().to_string());
    shards.high.wire().say("SET a 1");
    let summary = |code| {
        let status: Value = serde_json::from_str(&run(&low, &["status", "--json"], "", code).0).unwrap();
        let shard = |it: &Value| json!([it["name"], it["slots"], it["keys"], it["healthy"]]);
        json!([status["healthy"], status["safe_to_stop"], shard(&status["shards"][0]), shard(&status["shards"][1])])
    };
    let table = run(&low, &["status"], "", 0).0;
    assert_has(&table, &format!("shard high: slots 8192-16383, 1 key, at {high}\n"));
    let before = summary(0);
    assert_eq!([&before[0], &before[3]], [&json!(true), &json!(["high", "8192-16383", 1, true])]);
    let safety = || start(&low, &["status", "--safe-to-stop"]).wait_with_output().unwrap();
    let was_safe = safety();

    shards.high.kill9();
    let info = || shards.low.wire().say("INFO cluster");
    wait_until("the outage is noticed", || info().contains("shards_unreachable:high"), info);
    assert_eq!(summary(1), json!([false, before[1], ["low", "0-8191", 0, true], ["high", "8192-16383", null, false]]));
    let table = run(&low, &["status"], "", 1).0;
    assert!(table.starts_with("shard low: ") && table.ends_with("\nhealthy shards: 1 of 2\n"), "{table}");
    assert_eq!(safety(), was_safe);

    // A watch outlasts the shard that it was given.
    shards.high.restart();
    let mut watch = start(&high, &["status", "--watch", "--interval-ms", "50"]);
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line == "shard=low slots=0-8191 reachable=true keys=0"));
    shards.high.kill9();
    assert!(lines.any(|line| line == "shard=high slots=8192-16383 reachable=false"));
    assert_has(&lines.next().unwrap(), "shard=low ");
    drop(lines);
    finish(watch, 141);
}

#[test]
fn file_fills_all_shards_or_none() {
    let _watchdog = Watchdog::minutes(5, "file_fills_all_shards_or_none");
    let mut shards = Shards::of_servers(&[]);
    let low = shards.low.address().to_string();
    let part = |key: &str, part| format!("{}\n", json!({ "key": key, "type": "list", "value": ["x"], "part": part }));
    let lists = String::from_iter(["a", "b", "c{}", "{a"].map(|key| part(key, "1") + &part(key, "last:2")));
    let other_database = format!("{lists}{}", json!({ "key": "d", "value": "", "database": 1 }));
    assert_has(&run(&low, &["import"], &other_database, 1).1, "line 9: the key is in database 1");
    assert_eq!(sizes(&shards), [0, 0]);
    assert_has(&run(&low, &["import"], &lists, 0).1, "imported 4 keys");
    assert_eq!(run(&low, &["shell"], "LLEN a\nLLEN b\nLLEN c{}\nLLEN {a", 0).0, "2\n".repeat(4));
    shards.low.wire().say("FLUSHALL");
    assert_has(&run(&low, &["import"], &lists, 1).1, "\"a\" already exists");
    shards.high.kill9();
    assert_has(&run(&low, &["import", "--existing", "keep"], &lists, 1).1, "8192-16383 is unavailable");
    assert_eq!(shards.low.wire().call(&[b"DBSIZE"]), b":0\r\n");
}

/// Writes 200 keys of four types. Each node of a cluster takes its own.
fn fill(mut wire: Wire) {
    for number in 0..50 {
        for request in ["SET s? v EX 100000", "HSET h? f v", "RPUSH l{}? v", "XADD {x?} 1 f v"] {
            wire.say(&request.replace('?', &number.to_string()));
        }
    }
}

#[test]
#[ignore = "needs valkey-server"]
fn redis_and_redis_cluster_fill_all_shards() {
    let _watchdog = Watchdog::minutes(5, "redis_and_redis_cluster_fill_all_shards");
    let (cluster, single) = (ValkeyCluster::start(), RedisServer::start_program("valkey-server", &[]));
    let (shards, unsharded) = (Shards::of_servers(&[]), Server::start(&[]));
    let import = |from: &RedisServer, to: &Server, options: &[&str], code| {
        let from = format!("redis://{}", from.address());
        run(to.address(), &[&["import", "--from", &from], options].concat(), "", code).1
    };
    [&cluster.low, &cluster.high, &single].iter().for_each(|server| fill(server.wire()));

    LiveImport::start(single.address(), shards.low.address(), &[]).expect_end(1, "sharded destination");
    single.wire().exchange("SELECT 2; SET other 1", "+OK; +OK");
    assert_has(&import(&single, &shards.low, &[], 1), "keys in database 2");
    single.wire().exchange("SELECT 2; DEL other", "+OK; :1");
    let id: String = String::from_utf8(cluster.low.wire().call(&[b"CLUSTER", b"MYID"])).unwrap();
    cluster.high.wire().say(&format!("CLUSTER SETSLOT 9000 MIGRATING {}", id.lines().nth(1).unwrap()));
    assert_has(&import(&cluster.low, &shards.low, &[], 1), "resharding");
    cluster.high.wire().say("CLUSTER SETSLOT 9000 STABLE");
    shards.high.wire().say("SET a 1");
    assert_has(&import(&cluster.low, &shards.low, &[], 1), "not empty");
    assert_eq!(sizes(&shards), [0, 1]);

    assert_has(&import(&single, &shards.low, &["--replace"], 0), "kept 1 key");
    for shard in [&shards.low, &shards.high] {
        shard.wire().say("FLUSHALL");
    }
    for to in [&shards.high, &unsharded] {
        assert_has(&import(&cluster.low, to, &[], 0), "imported 200 keys");
    }
    assert_eq!(sizes(&shards).iter().sum::<u64>(), 200);
}
