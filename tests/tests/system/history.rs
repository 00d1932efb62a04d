//! The event history: what it records and leaves out, its bounds, and damage to its files.

use skink_tests::Server;
use skink_tests::cluster::wait_until;
use skink_tests::small_disk::SmallDisk;
use skink_tests::wire::{pipeline, request};
use std::fs;
use std::os::unix::fs::MetadataExt;

type Row = [String; 6];

fn statement<T: redis::FromRedisValue>(server: &Server, text: &str) -> T {
    redis::cmd("STATEMENT").arg(text).query(&mut server.connect()).unwrap()
}

/// Returns the events of one kind, newest first.
fn events(server: &Server, kind: &str) -> Vec<Row> {
    let rows: Vec<Vec<String>> = statement(server, "SHOW HISTORY");
    assert_eq!(rows[0], ["time", "event", "user", "address", "revision", "detail"]);
    rows.into_iter().filter(|row| row[1] == kind).map(|row| row.try_into().unwrap()).collect()
}

fn details(server: &Server, kind: &str) -> Vec<String> {
    events(server, kind).into_iter().map(|[.., detail]| detail).collect()
}

fn revision_of(server: &Server, key: &str) -> u64 {
    let mut command = redis::cmd("STATEMENT");
    let rows: Vec<Vec<redis::Value>> =
        command.arg("ROWS").arg(format!("READ '{key}'")).query(&mut server.connect()).unwrap();
    let redis::Value::Int(revision) = rows[0][2] else { panic!("{rows:?}") };
    revision as u64
}

#[test]
fn flush_is_recorded_with_its_exact_revision() {
    let server = Server::start(&[]);
    let mut wire = server.wire();
    // The commands of a transaction share a revision. The read takes a place in the batch, but has no revision.
    let commands = ["SET a 1", "GET a", "SET b 1", "MULTI", "GET a", "FLUSHDB", "SET after 1", "EXEC"];
    wire.send(&pipeline(&commands));
    commands.iter().for_each(|_| drop(wire.reply()));
    let [_, _, user, address, revision, detail] = events(&server, "flush").remove(0);
    assert_eq!([user, address, detail], ["default", "127.0.0.1", "FLUSHDB in a transaction"]);
    assert_eq!(revision.parse(), Ok(revision_of(&server, "after")));

    // An aborted transaction deletes nothing.
    wire.say("WATCH after");
    server.wire().say("SET after 2");
    for command in ["MULTI", "FLUSHALL", "EXEC"] {
        wire.say(command);
    }
    assert_eq!(events(&server, "flush").len(), 1);
    assert_eq!(details(&server, "command"), ["FLUSHALL in a transaction; not executed"]);

    // This client is gone before the reply.
    let before = revision_of(&server, "after");
    server.wire().send(&pipeline(&["FLUSHALL", "SET last 1"]));
    wait_until("the last write", || server.wire().say("EXISTS last") == ":1\\r\\n", || server.log());
    let revision: u64 = events(&server, "flush")[0][4].parse().unwrap();
    assert!(before < revision && revision < revision_of(&server, "last"), "{revision}");
}

#[test]
fn administration_is_recorded_without_polling_or_secrets_and_survives_restarts() {
    let mut server = Server::start(&[]);
    let mut wire = server.wire();
    for command in [
        "SET secret-key secret-value",
        "AUTH secret",
        "CONFIG GET secret",
        "INFO",
        "LASTSAVE",
        "SLOWLOG LEN",
        "ACL LIST",
        "ACL LOG",
    ] {
        wire.say(command);
    }
    for command in ["SAVE", "EXPORT BEGIN", "EXPORT NEXT 0 secret-key", "REPLICA REMOVE 2"] {
        wire.say(command);
    }
    for command in ["CONFIG SET requirepass secret maxclients secret TIMEOUT 90", "CLIENT LIST", "CLIENT KILL ID 99"] {
        wire.say(command);
    }
    statement::<redis::Value>(&server, "COMPACT");
    statement::<redis::Value>(&server, "BACKUP TO 'nightly'");
    server.stop();
    server.restart();

    let commands = [
        "BACKUP TO 'nightly'",
        "COMPACT",
        "CLIENT KILL",
        "CONFIG SET timeout 90",
        "REPLICA REMOVE 2",
        "EXPORT BEGIN",
        "SAVE",
    ];
    assert_eq!(details(&server, "command"), commands);
    let lifecycle = details(&server, "server");
    assert_eq!(lifecycle.iter().map(|it| &it[..7]).collect::<Vec<_>>(), ["started", "stopped", "started"]);
    assert!(details(&server, "backup")[0].starts_with("finished"));
    assert!(details(&server, "checkpoint")[0].starts_with("durable at instance"));
    assert!(details(&server, "recovery").iter().any(|detail| detail.starts_with("up to date after")));
    assert!(!format!("{:?}", statement::<Vec<Vec<String>>>(&server, "SHOW HISTORY")).contains("secret"));
    assert_eq!(statement::<Vec<Vec<String>>>(&server, "show history limit 2").len(), 3);
    server.stop();
    server.assert_verifies();
}

#[test]
fn flood_of_one_user_evicts_no_event_of_another() {
    let users = tempfile::NamedTempFile::new().unwrap();
    fs::write(&users, "user default on nopass ~* +@all\nuser app on >secret ~* +@all -@admin\n").unwrap();
    let mut server = Server::start(&["--acl-file", users.path().to_str().unwrap()]);
    let mut wire = server.wire();
    let mut requests =
        pipeline(&["FLUSHDB", "EXPORT BEGIN", "EXPORT END", "EVAL redis.call('INCR',('k'):rep(40000)) 0"]);
    requests.extend(request(&[b"STATEMENT", b"DELETE WHERE KEY LIKE 'a%'"]));
    for (user, repeats) in [("default", 1), ("app", 510)] {
        wire.exchange(&format!("AUTH {user} secret"), "+OK");
        wire.send(&requests.repeat(repeats));
        (0..5 * repeats).for_each(|_| drop(wire.reply()));
    }
    server.wire().exchange("SCRIPT KILL", "-NOTBUSY");
    server.stop();
    server.restart();
    for kind in ["flush", "command", "abort", "delete"] {
        let events = events(&server, kind);
        let counts = ["default", "app"].map(|user| events.iter().filter(|event| event[2] == user).count());
        assert_eq!(counts, [1, 500], "{kind}");
    }
}

#[test]
fn flood_of_commands_is_bounded_and_evicts_no_flush() {
    let mut server = Server::start(&[]);
    let mut wire = server.wire();
    wire.say("FLUSHALL");
    wire.send(&pipeline(&["SLOWLOG RESET"; 2000]));
    (0..2000).for_each(|_| drop(wire.reply()));
    server.stop();
    server.restart();
    assert_eq!((events(&server, "command").len(), events(&server, "flush").len()), (500, 1));
}

#[test]
fn corrupt_history_is_set_aside() {
    let mut server = Server::start(&[]);
    server.wire().say("FLUSHALL");
    server.wire().say("SET kept 1");
    server.stop();
    server.restart();
    server.stop();
    let history = server.data().join("history");
    for file in fs::read_dir(history.join("1")).unwrap().map(|entry| entry.unwrap().path()) {
        if file.is_file() && !file.ends_with("conf") {
            fs::write(file, [0xa5; 5000]).unwrap();
        }
    }
    server.restart();
    assert_eq!(server.wire().say("EXISTS kept"), ":1\\r\\n");
    assert!(details(&server, "server")[1].contains("corrupt"), "{}", server.log());
    assert!(history.join("corrupt/db").exists() && events(&server, "flush").is_empty());
    server.wire().say("FLUSHALL");
    server.stop();
    server.restart();
    assert_eq!(events(&server, "flush").len(), 1);
}

#[test]
#[ignore = "needs root to mount a file system"]
fn history_waits_in_memory_while_disk_space_is_low() {
    let disk = SmallDisk::mount(64);
    let mut server = Server::on(&disk.path("data"), &["--segments", "8", "--log-file-mb", "2", "--max-value-mb", "1"]);
    server.wire().say("FLUSHALL");
    server.stop();
    disk.put("ballast", 36 << 20);
    server.restart();
    assert_eq!(server.wire().say("FLUSHALL"), "+OK\\r\\n");
    let is_reported = || details(&server, "server").iter().any(|detail| detail.contains("cannot use the disk"));
    wait_until("the event about the disk", is_reported, || server.log());
    assert_eq!(events(&server, "flush").len(), 1);
    disk.remove("ballast");
    server.stop();
    server.restart();
    assert_eq!(events(&server, "flush").len(), 2);
}

#[test]
#[ignore = "needs root"]
fn history_written_by_root_belongs_to_the_owner_of_the_directory() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    fs::create_dir(&data).unwrap();
    for path in [folder.path(), &data] {
        std::os::unix::fs::chown(path, Some(65_534), Some(65_534)).unwrap();
    }
    Server::on(&data, &[]).stop();
    for name in ["history", "history/1", "history/1/db", "history/1/conf"] {
        assert_eq!(fs::metadata(data.join(name)).unwrap().uid(), 65_534, "{name}");
    }
}

#[test]
fn range_deletion_is_recorded_with_its_revision() {
    let server = Server::start(&[]);
    let mut wire = server.wire();
    wire.say("MSET secret:1 a secret:2 b");
    let script = "BEGIN; CREATE 'x' = '1'; DELETE WHERE KEY = 'secret:1'; DELETE WHERE KEY LIKE 'secret%'; COMMIT;";
    wire.call(&[b"STATEMENT", script.as_bytes()]);
    let [.., revision, detail] = events(&server, "delete").remove(0);
    assert_eq!(detail, "DELETE WHERE in a transaction; keys deleted: 2");
    assert_eq!(revision.parse(), Ok(revision_of(&server, "x")));
    assert_eq!(wire.call(&[b"STATEMENT", b"DELETE WHERE KEY >= ''"]), b":1\r\n");
    assert_eq!(details(&server, "delete")[0], "DELETE WHERE; keys deleted: 1");
}
