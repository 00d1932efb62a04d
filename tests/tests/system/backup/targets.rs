//! Where `BACKUP TO` may write, and what a refusal leaves behind.

use super::{SMALL, checkpoints, text};
use skink_tests::cluster::wait_until;
use skink_tests::server::verify;
use skink_tests::small_disk::SmallDisk;
use skink_tests::{Server, Watchdog};
use std::fs;

fn backup(server: &Server, target: &str) -> String {
    String::from_utf8(server.wire().call(&[b"STATEMENT", format!("BACKUP TO '{target}'").as_bytes()])).unwrap()
}

#[test]
fn backups_are_confined_and_logged() {
    let _watchdog = Watchdog::minutes(5, "backups_are_confined_and_logged");
    let folder = tempfile::tempdir().unwrap();
    let [data, root, outside] = ["data", "data-backups", "outside"].map(|name| folder.path().join(name));
    let server = Server::on(&data, SMALL);
    fs::create_dir_all(&root).unwrap();
    fs::create_dir_all(&outside).unwrap();
    std::os::unix::fs::symlink(&outside, root.join("link")).unwrap();
    std::os::unix::fs::symlink(outside.join("new"), root.join("dangling")).unwrap();
    let refused = [
        (text(&outside.join("new")).to_owned(), "below the backup directory"),
        (format!("{}-other/new", root.display()), "below the backup directory"),
        (".".into(), "below the backup directory"),
        ("../outside/new".into(), "must not contain"),
        (format!("{}/../outside/new", root.display()), "must not contain"),
        ("link/new".into(), "symbolic link"),
        ("dangling".into(), "symbolic link"),
        ("s3://bucket/new".into(), "URLs"),
        ("host:/new".into(), "remote paths"),
        ("~/new".into(), "does not expand"),
        ("line\nbreak".into(), "control characters"),
    ];
    for (target, reason) in &refused {
        let reply = backup(&server, target);
        assert!(reply.starts_with("-ERR the backup failed") && reply.contains(reason), "{target}: {reply}");
    }
    assert_eq!([&outside, &root].map(|folder| fs::read_dir(folder).unwrap().count()), [0, 2]);
    for (target, made) in [("daily/one", "daily/one"), (text(&root.join("two")), "two")] {
        let reply = backup(&server, target);
        assert!(reply.ends_with(&format!("{}\r\n", root.join(made).display())), "{reply}");
        assert!(verify(&root.join(made)).is_clean);
    }
    let count = |what: &str| server.log().matches(&format!("backup {what} client=127.0.0.1")).count();
    wait_until("the log", || ["refused", "started", "finished"].map(count) == [refused.len(), 2, 2], || server.log());
}

#[test]
fn refused_backup_rotates_no_checkpoint() {
    let _watchdog = Watchdog::minutes(5, "refused_backup_rotates_no_checkpoint");
    let folder = tempfile::tempdir().unwrap();
    let [data, file, config] = ["data", "file", "skink.toml"].map(|name| folder.path().join(name));
    fs::write(&file, "").unwrap();
    fs::write(&config, format!("backup_dir = '{}'", folder.path().display())).unwrap();
    let server = Server::on(&data, &[SMALL, &["--config", text(&config)]].concat());
    for command in ["SET key value", "CHECKPOINT", "FLUSHALL"] {
        assert_eq!(server.wire().say(command), "+OK\\r\\n");
    }
    let before = checkpoints(&data);
    for (target, reason) in [("/tmp", "below"), ("file", "exists"), ("file/new", "creating"), ("data/new", "inside")] {
        let reply = backup(&server, target);
        assert!(reply.starts_with("-ERR") && reply.contains(reason), "{target}: {reply}");
        assert_eq!(checkpoints(&data), before, "{target}");
    }
}

#[test]
#[ignore = "needs root to mount a file system"]
fn oversized_backup_rotates_no_checkpoint() {
    let _watchdog = Watchdog::minutes(5, "oversized_backup_rotates_no_checkpoint");
    let disk = SmallDisk::mount(2);
    let server = Server::start(&[SMALL, &["--backup-dir", text(&disk.path("backups"))]].concat());
    assert_eq!(server.wire().say("SET key value"), "+OK\\r\\n");
    let before = checkpoints(server.data());
    let reply = backup(&server, "today");
    assert!(reply.contains("the backup needs") && !disk.path("backups/today").exists(), "{reply}");
    assert_eq!(checkpoints(server.data()), before);
}
