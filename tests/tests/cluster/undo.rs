//! Restore points, reading them, and `skink undo`, on one server, on three replicas and on shards.

use crate::SMALL;
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::server::run;
use skink_tests::shards::Shards;
use skink_tests::small_disk::SmallDisk;
use skink_tests::{Cluster, Server, Watchdog, Wire, wire};
use std::fs;

/// Runs a subcommand, checks its exit code, and returns its output.
#[track_caller]
fn tool(address: &str, code: i32, arguments: &[&str]) -> String {
    let ended = run([arguments, &["--connect", address]].concat());
    assert_eq!(ended.code, Some(code), "{arguments:?}: {}", ended.text);
    ended.text
}

#[track_caller]
fn shell(address: &str, text: &str) -> String {
    tool(address, 0, &["shell", "-c", &format!(".mode csv\n{text}")]).replace('\r', "")
}

/// Returns the cause, the user and the number of keys of each row of `SHOW RESTORE POINTS`.
fn points(address: &str) -> Vec<String> {
    let row = |line: &str| {
        let cells = Vec::from_iter(line.split(','));
        [cells[2], cells[4], cells[5]].join(" ").replace('"', "")
    };
    shell(address, "SHOW RESTORE POINTS;").lines().skip(1).map(row).collect()
}

/// Returns the rows of an export.
fn export(address: &str, more: &[&str]) -> Vec<String> {
    tool(address, 0, &[&["export"], more].concat())
        .lines()
        .filter(|line| line.starts_with('{'))
        .map(String::from)
        .collect()
}

fn send_all(wire: &mut Wire, lines: impl IntoIterator<Item = String>) {
    let lines = Vec::from_iter(lines);
    wire.send(&wire::pipeline(&Vec::from_iter(lines.iter().map(String::as_str))));
    lines.iter().for_each(|line| assert!(!wire.words().starts_with('-'), "{line}"));
}

/// Writes 100 users, and keys of every type, with expiries and in two databases. Some are too large for one command.
fn fill(server: &Server) {
    let (mut wire, long) = (server.wire(), "x".repeat(3000));
    send_all(&mut wire, (0..100).map(|n| format!("HSET user:{n} email User{n}@Example.com age {n}")));
    send_all(
        &mut wire,
        (0..300).flat_map(|n| [format!("RPUSH log {n}{long}"), format!("XADD events 1-{} n {n}", n + 1)]),
    );
    let rest = "SET session 1 EX 5000; ZADD ranks 1.5 a 2 b; SADD tags x y; HEXPIRE user:1 9000 FIELDS 1 age; \
        XGROUP CREATE events readers 0; XREADGROUP GROUP readers ann COUNT 2 STREAMS events >; SELECT 3; SET other 3";
    send_all(&mut wire, rest.split("; ").map(String::from));
}

#[test]
fn flush_is_read_and_undone_after_a_crash() {
    let _watchdog = Watchdog::minutes(5, "flush_is_read_and_undone_after_a_crash");
    let mut server = Server::start(SMALL);
    fill(&server);
    let before = export(server.address(), &[]);
    server.wire().exchange("FLUSHALL; SET session new; SET fresh 1", "+OK; +OK; +OK");
    server.kill9();
    server.restart();
    let address = server.address();
    assert_eq!(points(address), ["FLUSHALL default 106"]);
    assert_eq!(export(address, &["--at", "last"]), before);
    let past = "SELECT count(*) AS n FROM 'user:%' WHERE age >= 90; GET session\nCOUNT WHERE age < 5; DBSIZE";
    let answers = shell(address, &format!(".at last\n{past}\n.at now\nGET session"));
    assert!(answers.contains("n\n10\n1\ncount\n5\n105\nnew\n"), "{answers}");
    for write in ["SET a 1", "EVAL 'return 1' 0", "DELETE WHERE KEY IN (SELECT key FROM 'user:%');"] {
        assert!(tool(address, 1, &["shell", "-c", &format!(".at last\n{write}")]).contains("READONLY"), "{write}");
    }

    assert!(tool(address, 1, &["undo"]).contains("restore 105 keys"));
    server.wire().exchange("DBSIZE", ":2");
    let report = tool(address, 0, &["undo", "--yes"]);
    assert!(report.contains("restored 105 keys") && report.contains("kept 'session'"), "{report}");
    server.wire().exchange("GET session; GET fresh", "new; 1");
    let report = tool(address, 0, &["undo", "--yes", "--overwrite"]);
    assert!(report.contains("restored 1 key;"), "{report}");
    assert!(tool(address, 0, &["undo"]).contains("nothing to restore"));
    server.wire().exchange("DEL fresh", ":1");
    assert_eq!(export(address, &[]), before);
    server.stop();
    server.assert_verifies();
}

#[test]
fn every_kind_of_deletion_has_a_point_and_only_its_keys_return() {
    let _watchdog = Watchdog::minutes(5, "every_kind_of_deletion_has_a_point_and_only_its_keys_return");
    let server = Server::start(SMALL);
    let (address, mut wire) = (server.address(), server.wire());
    for (text, cause, restored) in [
        ("DELETE WHERE KEY LIKE 'b%';", "DELETE WHERE default 4", ":2"),
        ("DELETE WHERE KEY IN (SELECT key FROM 'b%');", "DELETE default 4", ":2"),
        ("FLUSHDB", "FLUSHDB default 4", ":3"),
        ("MULTI\nFLUSHDB\nEXEC", "FLUSHDB default 4", ":3"),
        ("EVAL \"return redis.call('flushdb')\" 0", "FLUSHDB  4", ":3"),
    ] {
        wire.exchange(
            "RESTOREPOINT ERASE; MSET a 1 b1 2 b2 3; SELECT 1; SET b3 4; SELECT 0",
            "+OK; +OK; +OK; +OK; +OK",
        );
        shell(address, text);
        assert_eq!(points(address), [cause], "{text}");
        wire.send(&wire::pipeline(&["DEL a", "SELECT 1", "DEL b3"]));
        (0..3).for_each(|_| drop(wire.reply()));
        tool(address, 0, &["undo", "-y"]);
        wire.exchange("DBSIZE; SELECT 0; DBSIZE", &format!(":0; +OK; {restored}"));
    }
}

#[test]
fn query_and_import_are_reverted_key_by_key() {
    let _watchdog = Watchdog::minutes(5, "query_and_import_are_reverted_key_by_key");
    let server = Server::start(SMALL);
    let (address, mut wire) = (server.address(), server.wire());
    fill(&server);
    let before = export(address, &[]);
    shell(address, "UPDATE WHERE KEY IN (SELECT key FROM 'user:%' WHERE age < 50) SET email = 'wrong';");
    wire.exchange("HSET user:2 age 200; HSET user:70 age 700; DEL user:3", ":0; :0; :1");
    let report = tool(address, 0, &["undo", "-y"]);
    assert!(report.contains("revert 48 keys") && report.contains("kept 'user:2'"), "{report}");
    wire.exchange("HGET user:4 email; HGET user:2 email; HGET user:70 age; EXISTS user:3", "User4; wrong; 700; :0");
    tool(address, 0, &["undo", "-y", "--overwrite"]);
    wire.exchange("HSET user:70 age 70", ":0");
    assert_eq!(export(address, &[]), before);

    let (other, file) = (Server::start(SMALL), tempfile::NamedTempFile::new().unwrap());
    other.wire().exchange("MSET log 1 new 2 session 3; HSET user:5 a b; XADD ranks 1-1 a b", "+OK; :1; 1-1");
    tool(other.address(), 0, &["export", file.path().to_str().unwrap()]);
    tool(address, 0, &["import", "--existing", "replace", file.path().to_str().unwrap()]);
    let report = tool(address, 0, &["undo", "-y"]);
    assert!(report.contains("revert 4 keys") && report.contains("delete 1 key"), "{report}");
    assert_eq!(export(address, &[]), before);
    let history = shell(address, "SHOW HISTORY;");
    assert!(history.contains("UPDATE by a query, after") && history.contains("import, after"), "{history}");
}

#[test]
fn named_point_needs_a_pattern_and_shows_each_user_its_own_keys() {
    let _watchdog = Watchdog::minutes(5, "named_point_needs_a_pattern_and_shows_each_user_its_own_keys");
    let users = tempfile::NamedTempFile::new().unwrap();
    fs::write(&users, "user default on nopass ~* +@all\nuser app on >secret ~a* +get +scan +statement\n").unwrap();
    let server = Server::start(&[SMALL, &["--acl-file", users.path().to_str().unwrap()]].concat());
    let (address, mut wire) = (server.address(), server.wire());
    wire.exchange("MSET a1 1 a2 2 b 3", "+OK");
    let number = shell(address, "CREATE RESTORE POINT 'release-1';").split_whitespace().last().unwrap().to_string();
    wire.exchange("DEL a1 a2 b; RESTOREPOINT CREATE 7", ":3; -ERR the name");
    assert!(tool(address, 1, &["undo", "-y"]).contains("no restore point precedes"));
    assert!(tool(address, 1, &["undo", "release-1", "-y"]).contains("--match"));
    assert!(tool(address, 0, &["undo", "release-1", "-y", "--match", "a[2-9]"]).contains("on purpose"));
    wire.exchange("KEYS *", "*1 a2");

    assert_eq!(points(&format!("redis://app:secret@{address}")), ["undo  ", "named  "]);
    wire.exchange(&format!("AUTH app secret; RESTOREPOINT READ {number}; GET a1; GET b"), "+OK; +OK; 1; -NOPERM");
    let denied = "RESTOREPOINT CHANGES; RESTOREPOINT ERASE; RESTOREPOINT READ NOW; RESTOREPOINT BEGIN DELETE";
    wire.exchange(denied, "-NOPERM; -NOPERM; +OK; -NOPERM");
}

#[test]
fn job_queue_returns_whole_or_not_at_all() {
    let _watchdog = Watchdog::minutes(5, "job_queue_returns_whole_or_not_at_all");
    let server = Server::start(SMALL);
    let (address, mut wire) = (server.address(), server.wire());
    let add = |queue: &str, id: u32, data: &str| {
        [
            "HSET Q:meta opts.maxLenEvents 1".into(),
            "INCR Q:id".into(),
            format!("HSET Q:{id} data {data}"),
            format!("LPUSH Q:wait {id}"),
        ]
        .map(|line: String| line.replace("Q:", &format!("bull:{queue}:")))
    };
    send_all(&mut wire, ["mail", "idle"].iter().flat_map(|queue| (1..=3).flat_map(|id| add(queue, id, "old"))));
    let before = export(address, &[]);
    wire.exchange("FLUSHALL", "+OK");
    send_all(&mut wire, add("mail", 1, "new").into_iter().chain(["SET bull:mail:marker 1".into()]));
    let report = tool(address, 1, &["undo", "-y", "--overwrite"]);
    assert!(report.contains("the job queue 'mail' was left as it is"), "{report}");
    wire.exchange("LLEN bull:idle:wait; HGET bull:mail:1 data; EXISTS bull:mail:2", ":3; new; :0");
    assert!(tool(address, 1, &["undo", "-y", "--replace-queue", "male"]).contains("no job queue named male"));
    tool(address, 0, &["undo", "-y", "--replace-queue", "mail"]);
    assert_eq!(export(address, &[]), before);
}

#[test]
fn flushes_share_a_point_and_backups_have_none() {
    let _watchdog = Watchdog::minutes(5, "flushes_share_a_point_and_backups_have_none");
    let (mut server, folder) = (Server::start(SMALL), tempfile::tempdir().unwrap());
    let backups = folder.path().to_str().unwrap();
    let back_up = |server: &Server| run(["backup", "--from", server.address(), "--to", backups, "--keep", "1"]).text;
    fill(&server);
    back_up(&server);
    back_up(&server);
    send_all(&mut server.wire(), (0..200).flat_map(|n| ["FLUSHALL".into(), format!("SET test {n}")]));
    let listed = points(server.address());
    assert!(listed.len() < 10 && listed.last().unwrap() == "FLUSHALL default 106", "{listed:?}");
    for _ in 0..2 {
        let report = back_up(&server);
        assert!(report.contains("the last one from before the FLUSHALL"), "{report}");
    }
    let kept = Vec::from_iter(
        fs::read_dir(backups).unwrap().map(|it| it.unwrap().path()).filter(|it| it.join("MANIFEST").exists()),
    );
    assert!(kept.len() == 2 && kept.iter().all(|backup| !backup.join("archive/points").exists()), "{kept:?}");
    let read = |folder: &str, text: &str| run(["shell", "--data", folder, "-c", &format!(".mode raw\n{text}")]).text;
    let older = kept.iter().min().unwrap().to_str().unwrap();
    assert_eq!(
        read(older, "SELECT sum(age) FROM 'user:%'; HGET user:7 age\n.use 3\nGET other"),
        "sum(age)\n4950\n7\n3\n"
    );
    assert_eq!(read(backups, "GET test"), "199\n");
    assert!(read(backups, ".at now\nSET a 1").contains("READONLY"));

    server.stop();
    server.add_options(&["--restore-points", "off"]);
    server.restart();
    server.wire().exchange("FLUSHALL; RESTOREPOINT CREATE a", "+OK; -ERR no restore point was taken");
    assert!(points(server.address()).is_empty() && !server.data().join("archive/points").exists());
}

#[test]
#[ignore = "needs root"]
fn points_make_way_for_writes() {
    let _watchdog = Watchdog::minutes(5, "points_make_way_for_writes");
    let disk = SmallDisk::mount(64);
    let server = Server::on(&disk.path("data"), &["--segments", "16", "--log-file-mb", "4", "--max-value-mb", "1"]);
    let mut wire = server.wire();
    // Only the first flush has the space for a point. Writes after later ones would race with compaction.
    for round in 0..2 {
        for key in 0..180 {
            let value = Vec::from_iter((0..12_500).flat_map(|_| rand::random::<u64>().to_le_bytes()));
            assert_eq!(wire.insist(&[b"SET", key.to_string().as_bytes(), &value]), b"+OK\r\n", "{round} {key}");
        }
        wire.exchange("FLUSHALL", "+OK");
    }
    assert!(server.log().contains("removing a restore point: the disk is low on space"), "{}", server.log());
}

#[test]
#[ignore = "needs root"]
fn undo_stops_before_it_displaces_its_point() {
    let _watchdog = Watchdog::minutes(5, "undo_stops_before_it_displaces_its_point");
    let disk = SmallDisk::mount(128);
    let options = ["--segments", "16", "--log-file-mb", "4", "--max-value-mb", "1", "--checkpoint-log-mb", "8"];
    let server = Server::on(&disk.path("data"), &options);
    let (address, mut wire) = (server.address(), server.wire());
    for key in 0..550 {
        let value = Vec::from_iter((0..12_500).flat_map(|_| rand::random::<u64>().to_le_bytes()));
        assert_eq!(wire.insist(&[b"SET", key.to_string().as_bytes(), &value]), b"+OK\r\n", "{key}");
    }
    wire.exchange("FLUSHALL", "+OK");
    assert!(tool(address, 1, &["undo", "-y"]).contains("the disk is too small"));
    assert!(shell(address, ".at last\nDBSIZE").contains("550"));
}

#[test]
fn undo_does_not_pass_over_a_corrupt_point() {
    let _watchdog = Watchdog::minutes(5, "undo_does_not_pass_over_a_corrupt_point");
    let server = Server::start(SMALL);
    let (address, mut wire) = (server.address(), server.wire());
    wire.exchange("SET old 1; FLUSHALL", "+OK; +OK");
    send_all(&mut wire, (0..100).map(|n| format!("SET new:{n} {}", "v".repeat(100))));
    shell(address, "DELETE FROM 'new:%' WHERE true;");
    let points = fs::read_dir(server.data().join("archive/points")).unwrap().map(|it| it.unwrap().path());
    // This saves the notes.
    tool(address, 1, &["undo"]);
    let notes = fs::read_dir(points.max().unwrap()).unwrap().map(|it| it.unwrap().path());
    notes.filter(|it| it.extension().is_some_and(|it| it == "keys")).for_each(|it| fs::write(it, "junk").unwrap());
    tool(address, 1, &["undo", "-y"]);
    wait_until("the removal", || tool(address, 1, &["undo", "-y"]).contains("was removed because"), String::new);
    wire.exchange("DBSIZE", ":0");
}

#[test]
fn keys_return_after_a_wrong_expiry() {
    let _watchdog = Watchdog::minutes(5, "keys_return_after_a_wrong_expiry");
    let server = Server::start(SMALL);
    let (address, mut wire) = (server.address(), server.wire());
    wire.exchange("MSET a1 1 a2 2", "+OK");
    shell(address, "UPDATE 'a%' EXPIRE 10ms WHERE true;");
    wait_until("the expiry", || shell(address, "EXISTS a1 a2").trim() == "0", String::new);
    tool(address, 0, &["undo", "-y"]);
    wire.exchange("GET a1; TTL a2", "1; :-1");
}

#[test]
fn undo_fails_if_a_shard_has_no_points() {
    let _watchdog = Watchdog::minutes(5, "undo_fails_if_a_shard_has_no_points");
    let mut shards = Shards::of_servers(SMALL);
    shards.high.stop();
    shards.high.add_options(&["--restore-points", "off"]);
    shards.high.restart();
    let low = shards.low.address();
    shell(low, &String::from_iter((0..20).map(|n| format!("SET user:{n} {n}\n"))));
    shell(low, "DELETE WHERE KEY LIKE 'user:%';");
    assert!(tool(low, 1, &["undo", "-y"]).contains("has no such restore point: restore points are off"));
}

#[test]
fn replicas_share_their_points_and_an_erasure_reaches_one_that_was_down() {
    let _watchdog = Watchdog::minutes(5, "replicas_share_their_points_and_an_erasure_reaches_one_that_was_down");
    let mut cluster = Cluster::start(SMALL);
    let [first, second] = others(cluster.leader())[..] else { unreachable!() };
    let addresses = cluster.addresses();
    let address = |replica| addresses.client(replica);
    fill(cluster.server(first));
    let before = export(&address(first), &[]);
    cluster.wire(second).exchange("FLUSHALL", "+OK");
    REPLICAS.into_iter().for_each(|replica| assert_eq!(export(&address(replica), &["--at", "last"]), before));
    assert!(shell(&address(first), "SHOW RESTORE POINTS;").contains(",106,\"1,2,3\""));
    cluster.kill9_all();
    cluster.restart_all();
    cluster.leader();
    tool(&address(first), 0, &["undo", "-y"]);
    assert_eq!(export(&address(second), &[]), before);

    cluster.checkpoint(second);
    cluster.kill9(second);
    cluster.leader_of(&others(second));
    assert_eq!(cluster.wire(first).insist_on("RESTOREPOINT ERASE"), "+OK\\r\\n");
    send_all(&mut cluster.wire(first), (0..3000).map(|n| format!("SET filler {n}")));
    for _ in 0..3 {
        cluster.checkpoint(first);
    }
    cluster.restart(second);
    let left = |replica| fs::read_dir(cluster.server(replica).data().join("archive/points")).unwrap().count();
    wait_until("the erasure", || REPLICAS.into_iter().all(|replica| left(replica) == 0), String::new);
    cluster.finish();
}

#[test]
fn undo_covers_the_shards_that_were_changed() {
    let _watchdog = Watchdog::minutes(5, "undo_covers_the_shards_that_were_changed");
    let shards = Shards::of_servers(SMALL);
    let (low, high) = (shards.low.address(), shards.high.address());
    shell(low, &String::from_iter((0..60).map(|n| format!("HSET user:{n} age {n}\n"))));
    let before = export(low, &[]);
    for change in ["DELETE WHERE KEY LIKE 'user:1%';", "UPDATE WHERE KEY IN (SELECT key FROM 'user:%') SET age = 0;"] {
        shell(low, change);
        assert_eq!(export(high, &["--at", "last"]), before, "{change}");
        tool(high, 0, &["undo", "-y"]);
        assert_eq!(export(low, &[]), before, "{change}");
    }
    shards.high.wire().exchange("FLUSHALL", "+OK");
    let answer = shell(low, ".at last\nSELECT count(*) AS n FROM keys;");
    assert!(answer.contains("n\n60\n") && answer.contains("show their present keys"), "{answer}");
    tool(low, 0, &["undo", "-y"]);
    assert_eq!(export(low, &[]), before);
    shell(high, "ERASE RESTORE POINTS;");
    assert!(points(low).is_empty());
}
