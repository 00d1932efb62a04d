//! `skink split`, with the mistakes that an operator can make.

use crate::SMALL;
use redis::Commands;
use skink_engine::key::slot::{Slot, SlotSet};
use skink_tests::cluster::{Addresses, wait_until};
use skink_tests::server::{Ended, run};
use skink_tests::shards::map_entry;
use skink_tests::{Server, Watchdog, Wire};
use std::collections::BTreeSet;
use std::fs;
use tempfile::TempDir;

const KEY_COUNT: usize = 200;

/// The new map of a split, and a folder for its backups and data directories.
pub struct SplitFiles {
    /// The addresses of the old cluster.
    pub old: String,
    pub map: String,
    folder: TempDir,
}

impl SplitFiles {
    pub fn new(old: String, entries: &[String]) -> SplitFiles {
        let folder = tempfile::tempdir().unwrap();
        let map = folder.path().join("new-shards.toml").display().to_string();
        fs::write(&map, entries.join("\n")).unwrap();
        SplitFiles { old, map, folder }
    }

    pub fn path(&self, name: &str) -> String {
        self.folder.path().join(name).display().to_string()
    }

    /// Runs a subcommand of `skink split`.
    pub fn split(&self, step: &str) -> Ended {
        let map: &[&str] = if step == "cancel" { &[] } else { &["--shard-map", &self.map] };
        run([&["split", step, "--connect", &self.old], map].concat())
    }

    fn back_up(&self, name: &str) {
        succeed(run(["backup", "--from", &self.old, "--to", &self.path(name)]));
    }

    /// Restores a shard from a backup, and starts it.
    fn start(&self, backup: &str, name: &str, address: &str) -> Server {
        let data = self.path(&format!("{backup}-{address}"));
        let shard = ["--shard", name, "--shard-map", &self.map];
        succeed(run([&["restore", &self.path(backup), "--data", &data, "--log-file-mb", "2"], &shard[..]].concat()));
        Server::on(data.as_ref(), &[SMALL, &shard, &["--listen", address]].concat())
    }
}

#[track_caller]
pub fn succeed(ended: Ended) -> String {
    assert_eq!(ended.code, Some(0), "{}", ended.text);
    ended.text
}

#[track_caller]
pub fn refusal(ended: Ended) -> String {
    assert_eq!(ended.code, Some(1), "{}", ended.text);
    ended.text
}

/// Writes keys of all slots, each to whichever of the servers accepts it.
pub fn write_keys(servers: &[String]) {
    let mut wires: Vec<Wire> = servers.iter().map(|server| Wire::connect(server)).collect();
    for number in 0..KEY_COUNT {
        assert!(wires.iter_mut().any(|wire| wire.insist_on(&format!("SET key:{number} v EX 9000")) == "+OK\\r\\n"));
    }
}

/// Checks that these shards have only keys of their own slots, and all those of [`write_keys`], with their expiry.
pub fn assert_keys_divided(servers: &[&str]) {
    let mut written = BTreeSet::new();
    for server in servers {
        let mut connection = redis::Client::open(format!("redis://{server}")).unwrap().get_connection().unwrap();
        let info: redis::InfoDict = redis::cmd("INFO").arg("cluster").query(&mut connection).unwrap();
        let slots: SlotSet = info.get::<String>("shard_slots").unwrap().parse().unwrap();
        for key in connection.keys::<_, Vec<String>>("*").unwrap() {
            assert!(slots.contains(Slot::of(key.as_bytes())), "{key} is at {server}");
            if key.starts_with("key:") {
                assert!(connection.ttl::<_, i64>(&key).unwrap() > 0, "{key}");
                assert!(written.insert(key));
            }
        }
    }
    assert_eq!(written.len(), KEY_COUNT);
}

/// Returns a server that announces all slots, the files for splitting it in halves, and the addresses of the halves.
fn unsharded() -> (Server, SplitFiles, [String; 2]) {
    let addresses = Addresses::free();
    let [old, low, high] = [1, 2, 3].map(|number| addresses.client(number));
    let entry = |name, slots, address: &String| map_entry(name, slots, &[address.into()]) + "from_split = true\n";
    let files = SplitFiles::new(old, &[entry("low", "0-8191", &low), entry("high", "8192-16383", &high)]);
    let options = ["--listen", &files.old, "--redis-cluster", "--shard-map", &files.map];
    (Server::on(files.path("old").as_ref(), &[SMALL, &options].concat()), files, [low, high])
}

#[test]
fn backup_of_a_cancelled_split_never_serves() {
    let _watchdog = Watchdog::minutes(5, "backup_of_a_cancelled_split_never_serves");
    let (old, files, [low, high]) = unsharded();
    write_keys(std::slice::from_ref(&files.old));
    assert!(refusal(files.split("finish")).contains("run `skink split retire` first"));
    assert_eq!(succeed(files.split("retire")), succeed(files.split("retire")));
    assert!(old.wire().say("SET a early").starts_with("-CLUSTERDOWN"));
    files.back_up("first");
    let stale = [files.start("first", "low", &low), files.start("first", "high", &high)];
    assert!(stale[1].wire().say("SET a stale").starts_with("-CLUSTERDOWN"));

    succeed(files.split("cancel"));
    succeed(files.split("cancel"));
    assert_eq!(old.wire().say("SET a late"), "+OK\\r\\n");
    assert!(refusal(files.split("finish")).contains("is active"));
    succeed(files.split("retire"));
    assert!(refusal(files.split("finish")).contains("taken after the latest `skink split retire`"));
    drop(stale);

    files.back_up("second");
    let parts = [files.start("second", "low", &low), files.start("second", "high", &high)];
    assert_eq!(succeed(files.split("finish")), succeed(files.split("finish")));
    assert_eq!(parts[1].wire().say("GET a"), "$4\\r\\nlate\\r\\n");
    assert_keys_divided(&[&low, &high]);
    let reply = || old.wire().say("GET a");
    wait_until("a redirection", || reply() == format!("-MOVED 15495 {high}\\r\\n"), reply);
    assert!(refusal(files.split("cancel")).contains("may have accepted writes"));
}

#[test]
fn finished_split_has_one_set_of_parts() {
    let _watchdog = Watchdog::minutes(5, "finished_split_has_one_set_of_parts");
    let (old, files, [low, high]) = unsharded();
    succeed(files.split("retire"));
    files.back_up("backup");
    let parts = [files.start("backup", "low", &low), files.start("backup", "high", &high)];
    succeed(files.split("finish"));
    assert_eq!(parts[1].wire().say("SET a 1"), "+OK\\r\\n");

    // The old cluster is lost, and restored from before the commit point.
    drop(old);
    succeed(run(["restore", &files.path("backup"), "--data", &files.path("again"), "--log-file-mb", "2"]));
    let options = ["--listen", &files.old, "--redis-cluster", "--shard-map", &files.map];
    let _old = Server::on(files.path("again").as_ref(), &[SMALL, &options].concat());
    succeed(files.split("finish"));
    assert_eq!(parts[1].wire().say("GET a"), "$1\\r\\n1\\r\\n");

    // The next split is sent to the old cluster instead of its part.
    let other = Addresses::free().client(1);
    let map = fs::read_to_string(&files.map).unwrap();
    fs::write(&files.map, map.replace("shards.high", "shards.other").replace(&high, &other)).unwrap();
    let other = files.start("backup", "other", &other);
    assert!(refusal(files.split("finish")).contains("connect to that part"));
    assert!(other.wire().say("SET a 2").starts_with("-CLUSTERDOWN"));
}

#[test]
fn active_server_is_not_taken_for_a_part() {
    let _watchdog = Watchdog::minutes(5, "active_server_is_not_taken_for_a_part");
    let (old, files, [low, _]) = unsharded();
    succeed(files.split("retire"));
    let careless = files.path("careless.toml");
    fs::write(&careless, fs::read_to_string(&files.map).unwrap().replace("from_split = true", "")).unwrap();
    let _empty = Server::start(&[SMALL, &["--listen", &low, "--shard", "low", "--shard-map", &careless]].concat());
    assert!(refusal(files.split("finish")).contains("It may have accepted writes"));
    assert!(old.wire().say("GET b").starts_with("-CLUSTERDOWN"));
}

#[test]
fn mistakes_are_found_before_the_stop() {
    let _watchdog = Watchdog::minutes(5, "mistakes_are_found_before_the_stop");
    let (old, files, [low, _]) = unsharded();
    let map = fs::read_to_string(&files.map).unwrap();
    for (wrong, expected) in [
        (map.replace("8192-", "8193-"), "no shard has slots 8192"),
        (map.replacen("from_split = true\n", "", 1), "add `from_split = true` to shard low"),
        (map.replace(&low, &files.old), "give shard low another address"),
    ] {
        fs::write(&files.map, wrong).unwrap();
        let text = refusal(files.split("retire"));
        assert!(text.contains(expected), "{text}");
    }
    fs::write(&files.map, map).unwrap();
    old.wire().exchange("SELECT 3; SET a 1", "+OK; +OK");
    assert!(refusal(files.split("retire")).contains("db3 has keys"));
    assert_eq!(old.wire().say("SET a 1"), "+OK\\r\\n");

    for (options, expected) in [(&[][..], "--redis-cluster"), (&["--redis-cluster"], "has no --shard-map")] {
        let server = Server::start(&[SMALL, options].concat());
        let text = refusal(run(["split", "retire", "--connect", server.address(), "--shard-map", &files.map]));
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn separate_servers_are_not_activated_as_one_shard() {
    let _watchdog = Watchdog::minutes(5, "separate_servers_are_not_activated_as_one_shard");
    let (_old, files, [low, high]) = unsharded();
    let twin = Addresses::free().client(1);
    let map = fs::read_to_string(&files.map).unwrap();
    fs::write(&files.map, map.replace(&format!("{low:?}"), &format!("{low:?}, {twin:?}"))).unwrap();
    succeed(files.split("retire"));
    files.back_up("backup");
    let _parts = [("low", low), ("low", twin), ("high", high)].map(|(name, at)| files.start("backup", name, &at));
    assert!(refusal(files.split("finish")).contains("separate clusters"));
    succeed(files.split("cancel"));
}
