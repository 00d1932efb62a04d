//! Exports and the shell's statements on ranges cover all shards, or fail.
//!
//! Keys with the tag `{b}` belong to the shard `low`, and those with `{a}` to `high`.

use super::tools::{assert_has, finish, run, sizes, skink, start};
use serde_json::json;
use skink_tests::{Server, Shards, Watchdog};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;

const LIBRARY: &str = "#!lua name=l\nredis.register_function('f', function() return 1 end)";

/// Writes hashes of different sizes, and a few strings.
fn fill(server: &Server) {
    let row = |number: usize| match number % 10 {
        0 => json!({ "key": format!("text:{number}"), "value": "x".repeat(number % 7) }),
        _ => {
            let fields = json!([["age", (number % 50).to_string()], ["note", "x".repeat(number % 7)]]);
            json!({ "key": format!("user:{number}"), "type": "hash", "value": fields })
        }
    };
    run(server.address(), &["import"], &String::from_iter((0..300).map(|number| format!("{}\n", row(number)))), 0);
}

/// Writes this many strings whose keys are `pattern` with a number in place of `#`. They must share a slot.
fn fill_slot(server: &Server, pattern: &str, count: usize) {
    let pairs = Vec::from_iter((0..count).map(|number| (pattern.replace('#', &format!("{number:05}")), "v")));
    pairs.chunks(20_000).for_each(|part| redis::cmd("MSET").arg(part).exec(&mut server.connect()).unwrap());
}

/// Returns the rows of a script that succeeds without a warning.
#[track_caller]
fn rows(server: &Server, options: &[&str], script: &str) -> Vec<String> {
    let (out, err) = run(server.address(), &[&["shell"], options].concat(), &format!(".mode csv\n{script}"), 0);
    assert_eq!(err, "");
    // Revisions differ between clusters.
    let width = if out.starts_with("key,value,revision") { 2 } else { usize::MAX };
    out.lines().skip(1).map(|line| Vec::from_iter(line.split(',').take(width)).join(",")).collect()
}

#[track_caller]
fn error(server: &Server, options: &[&str], script: &str) -> String {
    run(server.address(), &[&["shell"], options].concat(), script, 1).1
}

#[test]
fn shards_answer_like_one_cluster_or_fail() {
    let _watchdog = Watchdog::minutes(5, "shards_answer_like_one_cluster_or_fail");
    let (mut shards, single) = (Shards::of_servers(&[]), Server::start(&[]));
    [&shards.low, &single].into_iter().for_each(fill);
    for server in [&shards.low, &shards.high, &single] {
        server.wire().call(&[b"FUNCTION", b"LOAD", LIBRARY.as_bytes()]);
    }
    for format in ["jsonl", "csv", "resp"] {
        let export = |server: &Server| run(server.address(), &["export", "--format", format], "", 0);
        assert_eq!(export(&shards.high), export(&single));
    }
    let statements = [
        "COUNT;",
        "COUNT WHERE KEY LIKE 'user:1%';",
        "COUNT WHERE age >= 30;",
        "READ WHERE KEY > '';",
        "READ STALE WHERE KEY LIKE 'user:%' ORDER BY KEY DESC LIMIT 7;",
        "READ age, note WHERE age < 20 LIMIT 11;",
        "READ KEY WHERE age = 7 ORDER BY KEY DESC;",
        "READ ORDER BY SIZE DESC LIMIT 50;",
        "READ WHERE KEY LIKE 'text:%' ORDER BY SIZE LIMIT 9;",
        "DELETE WHERE KEY LIKE 'user:%' LIMIT 0;",
        "DELETE WHERE KEY LIKE 'user:%5' LIMIT 9;",
        "DELETE WHERE KEY < 'user:8' ORDER BY KEY DESC LIMIT 20;",
        "DELETE WHERE KEY LIKE 'text:2%' LIMIT 1000;",
        "DELETE WHERE KEY LIKE 'user:2%';",
        "READ WHERE KEY LIKE '%';",
    ];
    for statement in statements {
        assert_eq!(rows(&shards.low, &[], statement), rows(&single, &[], statement), "{statement}");
    }
    let reports = ["SHOW REPLICAS;", "SHOW CLIENTS;"];
    for report in reports.map(|statement| rows(&shards.high, &[], statement)) {
        assert!(["low,1,", "high,1,"].iter().all(|it| report.iter().any(|row| row.starts_with(it))), "{report:?}");
    }

    let before = sizes(&shards);
    for inner in ["COUNT;", "READ WHERE KEY > '';", "DELETE WHERE KEY > '';"] {
        assert_has(&error(&shards.low, &[], &format!("BEGIN; UPSERT 'b' = 1; {inner} COMMIT;")), "runs on one shard");
    }
    assert_has(&error(&shards.low, &[], "BACKUP TO 'one';"), "skink backup");
    shards.high.wire().call(&[b"FUNCTION", b"LOAD", b"REPLACE", format!("{LIBRARY} -- changed").as_bytes()]);
    assert_has(&skink(&shards.low, "export", 1), "different function libraries named l");
    assert_has(&skink(&shards.low, "export --shard high", 0), &format!("exported {} keys of shard high", before[1]));
    assert_has(&skink(&shards.low, "export --shard other", 1), "no shard other, only low, high");
    assert_has(&skink(&single, "export --shard low", 1), "not started as a shard");

    shards.high.kill9();
    for statement in statements.into_iter().chain(reports).chain(["SHOW ALARMS;", "SELECT count(*) FROM keys;"]) {
        assert_has(&error(&shards.low, &[], statement), "shard high failed");
    }
    let (out, err) = run(shards.low.address(), &["export"], "", 1);
    assert!(out.is_empty() && err.contains("shard high failed"), "{out}{err}");
    assert_has(&skink(&shards.low, "export --shard low", 0), &format!("exported {} keys of shard low", before[0]));
}

#[test]
fn each_key_is_covered_once_while_slots_move() {
    let _watchdog = Watchdog::minutes(5, "each_key_is_covered_once_while_slots_move");
    let shards = Shards::of_servers(&["--segments", "8"]);
    fill(&shards.low);
    let read = || (skink(&shards.high, "export", 0), rows(&shards.high, &[], "COUNT; READ KEY WHERE age < 20;"));
    let expected = read();
    assert_eq!(expected.1[0], "300");
    let doomed = String::from_iter((0..50).map(|number| format!("SET tmp:{number} v\n")));
    let low = shards.low.address();
    std::thread::scope(|scope| {
        let moves = scope.spawn(|| {
            ["high", "low", "high", "low"].map(|to| run(low, &["slots", "move", "0-4095", "--to", to], "", 0))
        });
        while {
            assert!(read() == expected);
            run(low, &["shell"], &doomed, 0);
            assert_eq!(rows(&shards.high, &[], "DELETE WHERE KEY LIKE 'tmp:%' LIMIT 20;"), ["20"]);
            assert_eq!(rows(&shards.high, &[], "DELETE WHERE KEY LIKE 'tmp:%';"), ["30"]);
            !moves.is_finished()
        } {}
    });
}

#[test]
fn large_range_streams_from_all_shards_and_is_not_deleted_in_part() {
    let _watchdog = Watchdog::minutes(5, "large_range_streams_from_all_shards_and_is_not_deleted_in_part");
    let shards = Shards::of_servers(&[]);
    fill_slot(&shards.low, "#{b}", 10_000);
    fill_slot(&shards.high, "#{a}", 66_000);
    assert_has(&error(&shards.low, &[], "DELETE WHERE KEY > '';"), "add LIMIT 65536");
    assert_eq!(sizes(&shards), [10_000, 66_000]);
    let keys =
        (0..66_000).flat_map(|it| [Some(format!("{it:05}{{a}},v")), (it < 10_000).then(|| format!("{it:05}{{b}},v"))]);
    let expected = Vec::from_iter(keys.flatten().rev().take(75_000));
    assert!(rows(&shards.low, &[], "READ WHERE KEY > '' ORDER BY KEY DESC LIMIT 75000;") == expected);
}

#[test]
fn permissions_are_checked_on_all_shards_first() {
    let _watchdog = Watchdog::minutes(5, "permissions_are_checked_on_all_shards_first");
    let (mut shards, folder) = (Shards::of_servers(&[]), tempfile::tempdir().unwrap());
    fill(&shards.low);
    let file = |name: &str, text: &str| {
        std::fs::write(folder.path().join(name), text).unwrap();
        folder.path().join(name).to_str().unwrap().to_string()
    };
    for (server, name, rules) in [(&mut shards.low, "low", ""), (&mut shards.high, "high", " -del")] {
        let users = format!(
            "user default on nopass ~* &* +@all\nuser ann on >secret ~* +@all{rules}\n\
             user bob on >secret ~* +@all -@dangerous\nuser eve on >secret ~* +export\n"
        );
        server.stop();
        server.add_options(&["--acl-file", &file(name, &users)]);
        server.restart();
    }
    let password = file("password", "secret");
    let login = |user| ["--user", user, "--password-file", &password];
    let refusal = error(&shards.low, &login("ann"), "DELETE WHERE KEY LIKE 'user:%';");
    assert!(refusal.contains("NOPERM") && refusal.contains("(shard high)\nnothing was deleted"), "{refusal}");
    // This user may not send `INFO`.
    assert_eq!(rows(&shards.high, &login("bob"), "COUNT;"), ["300"]);
    assert_has(&run(shards.low.address(), &[&["export"], &login("eve")[..]].concat(), "", 1).1, "permission for INFO");
}

#[test]
fn partial_deletion_is_reported() {
    let _watchdog = Watchdog::minutes(5, "partial_deletion_is_reported");
    let shards = Shards::of_servers(&[]);
    fill_slot(&shards.high, "#{a}", 3);
    fill_slot(&shards.low, "#{b}", 2);
    // The shell reaches `low` through a relay, which lets `high` fail after the checks.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let relay = listener.local_addr().unwrap().to_string();
    let (low, mut high) = (shards.low.address().to_string(), shards.high.wire());
    let (sender, deletions) = mpsc::channel::<mpsc::Sender<()>>();
    std::thread::spawn(move || {
        // The shell's own connection, that of its search for job queues, and that of the statement.
        for mut client in listener.incoming().take(3).map(Result::unwrap) {
            let (mut server, sender) = (TcpStream::connect(&low).unwrap(), sender.clone());
            let (mut from, mut to) = (server.try_clone().unwrap(), client.try_clone().unwrap());
            std::thread::spawn(move || std::io::copy(&mut from, &mut to));
            std::thread::spawn(move || {
                let mut piece = [0; 4096];
                while let Ok(len @ 1..) = client.read(&mut piece) {
                    if String::from_utf8_lossy(&piece[..len]).contains("\nDELETE WHERE") {
                        let (resume, resumed) = mpsc::channel();
                        sender.send(resume).unwrap();
                        resumed.recv().unwrap();
                    }
                    server.write_all(&piece[..len]).unwrap();
                }
            });
        }
    });
    let shell = start(&relay, &["shell", "-c", "DELETE WHERE KEY > '';"]);
    let resume = deletions.recv().unwrap();
    high.say("CLIENT KILL SKIPME yes");
    resume.send(()).unwrap();
    assert_has(&finish(shell, 1).1, "incomplete: shard low deleted 2 keys; shard high may or may not");
    assert_eq!(sizes(&shards), [0, 3]);
}

#[test]
fn open_shell_notices_that_its_shard_no_longer_has_all_slots() {
    let _watchdog = Watchdog::minutes(5, "open_shell_notices_that_its_shard_no_longer_has_all_slots");
    let shards = Shards::of_servers(&["--segments", "8"]);
    skink(&shards.low, "slots move --from high --to low", 0);
    let mut shell = start(shards.low.address(), &["shell"]);
    let mut input = shell.stdin.take().unwrap();
    let mut lines = BufReader::new(shell.stdout.take().unwrap()).lines().map(Result::unwrap);
    input.write_all(b".mode csv\nSET a 1\nSET b 2\nBEGIN; COUNT; COMMIT;\n").unwrap();
    assert_eq!(Vec::from_iter(lines.by_ref().take(4)), ["OK", "OK", "count", "2"]);
    skink(&shards.low, "slots move 8192-16383 --to high", 0);
    input.write_all(b"KEYS *\nCOUNT;\n").unwrap();
    drop(input);
    assert_eq!(Vec::from_iter(lines), ["b", "count", "2"]);
    assert_has(&finish(shell, 0).1, "covers only shard low (slots 0-8191)");
}
