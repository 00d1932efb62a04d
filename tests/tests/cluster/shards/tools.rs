//! The shell, `skink slots` and the other subcommands with shards.
//!
//! The key `b` belongs to the shard `low`, and `a` to `high`.

use serde_json::{Value, json};
use skink_tests::browser::Browser;
use skink_tests::cluster::{Addresses, wait_until};
use skink_tests::shards::{map_entry, wait_for_cluster_info};
use skink_tests::{LiveImport, RedisServer, Server, Shards, ValkeyCluster, Watchdog, Wire, binary};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

pub(super) fn start(address: &str, arguments: &[&str]) -> Child {
    let mut command = Command::new(binary::skink());
    command.args(arguments).args(["--connect", address]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Checks the exit code, and returns stdout and stderr.
#[track_caller]
pub(super) fn finish(child: Child, code: i32) -> (String, String) {
    let output = child.wait_with_output().unwrap();
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert_eq!(output.status.code(), Some(code), "{out}{err}");
    (out, err)
}

#[track_caller]
pub(super) fn run(address: &str, arguments: &[&str], input: &str, code: i32) -> (String, String) {
    let mut child = start(address, arguments);
    // A command that fails early does not read its input.
    drop(child.stdin.take().unwrap().write_all(input.as_bytes()));
    finish(child, code)
}

#[track_caller]
pub(super) fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in: {text}");
}

pub(super) fn sizes(shards: &Shards<Server>) -> [u64; 2] {
    [&shards.low, &shards.high].map(|shard| redis::cmd("DBSIZE").query(&mut shard.connect()).unwrap())
}

/// Runs a subcommand whose arguments are separated by spaces, and returns all of its output.
#[track_caller]
pub(super) fn skink(server: &Server, line: &str, code: i32) -> String {
    let (out, err) = run(server.address(), &Vec::from_iter(line.split(' ')), "", code);
    out + &err
}

/// Like [`skink`], for a subcommand that needs no server.
#[track_caller]
fn offline(line: &str, code: i32) -> String {
    let mut command = Command::new(binary::skink());
    let (out, err) =
        finish(command.args(line.split(' ')).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap(), code);
    out + &err
}

/// Kills a server, and deletes its data.
fn lose(server: &mut Server) {
    server.kill9();
    std::fs::remove_dir_all(server.data()).unwrap();
}

fn backups_in(folder: &Path) -> usize {
    std::fs::read_dir(folder).unwrap().filter(|entry| entry.as_ref().unwrap().file_name().len() > 20).count()
}

#[test]
fn unsharded_cluster_grows_to_two_shards_and_shrinks_again() {
    let _watchdog = Watchdog::minutes(5, "unsharded_cluster_grows_to_two_shards_and_shrinks_again");
    let (folder, addresses) = (tempfile::tempdir().unwrap(), Addresses::free());
    let (map, backups) = (folder.path().join("shards.toml"), folder.path().join("backups"));
    std::fs::write(&map, map_entry("old", &[addresses.client(1)]) + &map_entry("new", &[addresses.client(2)])).unwrap();
    let (map, backup) = (map.to_str().unwrap(), format!("backup --to {}", backups.display()));
    let mut old = Server::start(&["--listen", &addresses.client(1)]);
    let new = Server::start(&["--listen", &addresses.client(2), "--shard", "new", "--shard-map", map]);
    assert_has(&skink(&old, "slots move 0-9 --to new", 1), "was not started as a shard");
    old.stop();
    old.add_options(&["--shard", "old", "--shard-map", map]);
    old.restart();
    old.wire().exchange("MSET a 1 b 2; SELECT 1; SET c 3", "+OK; +OK; +OK");
    assert!(!skink(&old, &backup, 0).contains("shard"));

    assert_has(&skink(&old, "slots move 0-9 --to newer", 1), "has no shard newer, only old, new");
    assert_has(&skink(&new, "slots move 8192-16383 --to new", 1), "database");
    old.wire().exchange("SELECT 1; DEL c", "+OK; :1");
    let moved = skink(&new, "slots move 8192-16383 --to new", 0);
    assert_has(&moved, "1 with keys of several slots");
    assert_has(&moved, "shard new owns slots 8192-16383; the move took");
    old.wire().exchange("GET a; DBSIZE", "-MOVED; :1");
    assert_eq!(skink(&old, "slots move 8192-16383 --to new", 0), "shard new owns slots 8192-16383 already\n");
    assert_has(&skink(&old, "slots cancel", 1), "no slots are moving");
    // The command runs once, and the parts that it is given are a whole set.
    let copy = folder.path().join("copy");
    let then = format!("mkdir {0} && cd $SKINK_BACKUP_PATH && cp -r --parents $SKINK_BACKUP_PARTS {0}", copy.display());
    let (out, _) = run(old.address(), &["backup", "--to", backups.to_str().unwrap(), "--then", &then], "", 0);
    assert_has(&out, "the set is complete");
    assert_has(&offline(&format!("verify {}", copy.display()), 0), "is complete");
    assert!([&old, &new].iter().all(|shard| shard.log().contains("finished with its command")));

    skink(&old, "slots move --from old --to new", 0);
    new.wire().exchange("GET a; GET b", "1; 2");
    assert_has(&skink(&new, "status", 0), "shard old: slots none, 0 keys");
    // The last backup of a removed shard has slots, but is no longer part of the set.
    std::fs::write(map, map_entry("new", &[addresses.client(2)])).unwrap();
    wait_for_cluster_info(new.address(), "shard_list", &format!("new/0-16383/{}", new.address()));
    skink(&new, &backup, 0);
    assert_has(&offline(&format!("verify {}", backups.display()), 0), "the set of shards new is complete");
}

#[test]
fn backups_and_imports_go_on_while_slots_move() {
    let _watchdog = Watchdog::minutes(5, "backups_and_imports_go_on_while_slots_move");
    let (mut shards, folder) = (Shards::of_servers(&[]), tempfile::tempdir().unwrap());
    let (root, low) = (folder.path().display(), shards.low.address().to_string());
    let (backup, verify) = (format!("backup --to {root} --keep 1"), format!("verify {root}"));
    let line = |key: u32| json!({ "key": key.to_string(), "type": "list", "value": ["x"] }).to_string() + "\n";
    // The import finds the slots before it reads its input.
    let mut import = start(&low, &["import"]);
    let mut input = import.stdin.take().unwrap();
    input.write_all(String::from_iter((0..3000).map(line)).as_bytes()).unwrap();
    skink(&shards.low, "slots move 0-4095 --to high", 0);
    drop(input);
    assert_has(&finish(import, 0).1, "imported 3,000 keys");
    assert_eq!(sizes(&shards).iter().sum::<u64>(), 3000);

    std::thread::scope(|scope| {
        let moves =
            scope.spawn(|| ["low", "high", "low"].map(|to| run(&low, &["slots", "move", "0-4095", "--to", to], "", 0)));
        while {
            skink(&shards.high, &backup, 0);
            assert_has(&offline(&verify, 0), "is complete");
            !moves.is_finished()
        } {}
    });
    assert_has(&offline(&format!("restore {root} --data {root}/new"), 1), &format!("{root}/high or {root}/low"));

    shards.high.kill9();
    let before = offline(&format!("verify {root}/low"), 0);
    assert_has(&skink(&shards.low, &backup, 1), "cannot back up shard high, so no shard was backed up");
    assert_eq!(backups_in(&folder.path().join("low")), 1);
    assert_has(&offline(&verify, 0), before.split(" in ").next().unwrap());
}

#[test]
fn lost_shard_is_restored_without_the_slots_that_have_moved() {
    let _watchdog = Watchdog::minutes(5, "lost_shard_is_restored_without_the_slots_that_have_moved");
    let (mut shards, folder) = (Shards::of_servers(&[]), tempfile::tempdir().unwrap());
    let root = folder.path().display();
    shards.low.wire().exchange("SET b old; SET c stays", "+OK; +OK");
    skink(&shards.low, &format!("backup --to {root}"), 0);
    skink(&shards.low, "slots move 3000-3999 --to high", 0);
    shards.high.wire().exchange("SET b new", "+OK");
    lose(&mut shards.low);
    let restore = format!("restore {root}/low --data {}", shards.low.data().display());
    assert_has(&offline(&restore, 0), "first asks all other shards");

    shards.high.kill9();
    shards.low.restart();
    assert_has(&skink(&shards.low, "status", 1), "the shard was restored, and serves nothing");
    shards.high.restart();
    wait_for_cluster_info(shards.low.address(), "shard_state", "idle");
    wait_for_cluster_info(shards.low.address(), "shards_unreachable", "");
    shards.low.wire().exchange("GET b; GET c; DBSIZE", "-MOVED 3300; stays; :1");
    shards.high.wire().exchange("GET b", "new");
}

#[test]
fn lost_slots_are_unhealthy_until_they_are_assigned() {
    let _watchdog = Watchdog::minutes(5, "lost_slots_are_unhealthy_until_they_are_assigned");
    let (mut shards, folder) = (Shards::of_servers(&[]), tempfile::tempdir().unwrap());
    lose(&mut shards.high);
    shards.high.restart();
    wait_for_cluster_info(shards.low.address(), "slots_unassigned", "8192-16383");
    assert_has(&skink(&shards.low, "status", 1), "NO SHARD OWNS SLOTS 8192-16383");
    assert_has(&skink(&shards.low, "status --json", 1), r#""slots_unassigned":"8192-16383""#);
    for line in [&format!("backup --to {}", folder.path().display()), "slots move 8192-16383 --to low"] {
        assert_has(&skink(&shards.low, line, 1), "no shard owns slots 8192-16383");
    }
    assert_has(&skink(&shards.low, "slots assign 0-16383 --to high", 1), "shard low owns slots 0-8191");
    for _ in 0..2 {
        skink(&shards.low, "slots assign 8192-16383 --to high", 0);
    }
    assert!(skink(&shards.low, "status", 0).starts_with("healthy: 2 of 2 shards are healthy\n"));
}

#[test]
#[ignore = "needs chromium"]
fn console_shows_all_shards_and_slots_without_an_owner() {
    let _watchdog = Watchdog::minutes(5, "console_shows_all_shards_and_slots_without_an_owner");
    let shows = |id: &str, text: &str| format!("document.getElementById('{id}').textContent.includes('{text}')");
    let (mut shards, console) = (Shards::of_servers(&[]), Addresses::free().client(1));
    lose(&mut shards.high);
    shards.high.add_options(&["--metrics-listen", &console]);
    shards.high.restart();
    let mut browser = Browser::open(&format!("http://{console}/"));
    browser.wait_until(&shows("shards", "lowserving0-8191"));
    browser.wait_until(&shows("notices", "No shard owns slots 8192-16383"));
    browser.wait_until(&shows("state", "no slots, needs attention"));
    skink(&shards.low, "slots assign 8192-16383 --to high", 0);
    browser.wait_until(&shows("state", "serving"));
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

    for request in ["DBSIZE", "SCAN 0", "SHOW STATUS;", "STATEMENT COUNT", "FLUSHALL"] {
        let (out, err) = shell(&format!("GET a, WATCH a, {request}"), 0);
        assert!(err.contains("covers only shard low (slots 0-8191)") && !out.contains("covers"), "{out}{err}");
    }
    assert_eq!(sizes(&shards), [0, 2]);
}

#[test]
fn shell_keeps_its_login_and_does_not_fail_over_to_another_shard() {
    let _watchdog = Watchdog::minutes(5, "shell_keeps_its_login_and_does_not_fail_over_to_another_shard");
    let password = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&password, "a password that is long enough").unwrap();
    let login = ["--password-file", password.path().to_str().unwrap()];
    let mut shards = Shards::of_servers(&[]);
    for server in [&mut shards.low, &mut shards.high] {
        server.stop();
        server.add_options(&[login, ["--shard-password-file", login[1]]].concat());
        server.restart();
    }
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
    assert!(table.starts_with("NOT HEALTHY: 1 of 2 shards are healthy\n\nshard low: "), "{table}");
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
