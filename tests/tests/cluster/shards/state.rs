//! A shard's slots as durable, agreed state: their first assignment, the checks at startup, and restores.

use crate::SMALL;
use skink_tests::cluster::{Addresses, wait_until};
use skink_tests::server::run;
use skink_tests::shards::{assign, map_entry, wait_for_cluster_info};
use skink_tests::{Server, Watchdog, binary};
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// A folder with a map of the shards `low` and `high`.
struct Site(TempDir, Addresses);

impl Site {
    fn new() -> Site {
        let site = Site(tempfile::tempdir().unwrap(), Addresses::free());
        let entry = |name, host| map_entry(name, &[site.1.client(host)]);
        fs::write(site.path("map"), entry("low", 1) + &entry("high", 2)).unwrap();
        site
    }

    /// Starts a shard on a data directory.
    fn shard(&self, name: &str, data: &str) -> Server {
        let address = self.1.client(if name == "low" { 1 } else { 2 });
        self.serve(data, &format!("--shard {name} --shard-map @map --listen {address} --retention 1h"))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Splits a command line. A word that starts with `@` names a file in this folder.
    fn words(&self, line: &str) -> Vec<String> {
        let word =
            |word: &str| word.strip_prefix('@').map_or(word.into(), |name| self.path(name).display().to_string());
        line.split_whitespace().map(word).collect()
    }

    fn with_options<T>(&self, line: &str, start: impl FnOnce(&[&str]) -> T) -> T {
        let words = self.words(line);
        start(&SMALL.iter().copied().chain(words.iter().map(String::as_str)).collect::<Vec<_>>())
    }

    fn serve(&self, data: &str, options: &str) -> Server {
        self.with_options(options, |options| Server::on(&self.path(data), options))
    }

    #[track_caller]
    fn assert_does_not_start(&self, data: &str, options: &str, reason: &str) {
        let refusal = self.with_options(options, |options| Server::try_on(&self.path(data), options)).err().unwrap();
        assert!(refusal.text.contains(reason), "{}", refusal.text);
    }

    /// Runs `skink`, and checks its exit code and its output, in which runs of spaces count as one.
    #[track_caller]
    fn expect(&self, line: &str, code: i32, parts: &[&str]) {
        let ended = run(self.words(line));
        let text = ended.text.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(ended.code == Some(code) && parts.iter().all(|part| text.contains(part)), "{line}: {}", ended.text);
    }

    /// Starts a member that may never get ready.
    fn spawn(&self, data: &str, options: &str) -> Waiting {
        let log = self.path(data).with_extension("log");
        let child = Command::new(binary::skink())
            .args(self.words(&format!("serve --listen 127.0.0.1:0 --end-with-stdin --data @{data} {options}")))
            .stdin(Stdio::piped())
            .stderr(fs::File::create(&log).unwrap())
            .spawn();
        Waiting { child: child.unwrap(), log }
    }
}

struct Waiting {
    child: Child,
    log: PathBuf,
}

impl Waiting {
    fn wait_for_log(&self, text: &str) {
        let log = || fs::read_to_string(&self.log).unwrap();
        wait_until(text, || log().contains(text), log);
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        // This closes the server's stdin, which makes it exit.
        self.child.wait().unwrap();
    }
}

/// Moves a range of slots, and waits until that has finished.
fn move_slots(source: &Server, range: &str, target: &str) {
    source.wire().exchange(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE {range} NODE {target}"), "+OK");
    wait_for_cluster_info(source.address(), "shard_state", "idle");
}

/// Takes a backup of one shard, and returns its folder.
fn back_up(server: &Server, name: &str) -> String {
    let reply = server.wire().call(&[b"STATEMENT", format!("BACKUP TO '{name}'").as_bytes()]);
    String::from_utf8(reply).unwrap().lines().last().unwrap().into()
}

#[test]
fn shard_must_be_started_as_one() {
    let _watchdog = Watchdog::minutes(5, "shard_must_be_started_as_one");
    let site = Site::new();
    site.shard("low", "low").stop();
    site.assert_does_not_start("low", "", "holds a shard: start it with --shard");
    site.assert_does_not_start("low", "--redis-cluster", "holds a shard: start it with --shard");
}

#[test]
fn every_restore_drops_the_slots_that_have_moved_since() {
    let _watchdog = Watchdog::minutes(5, "every_restore_drops_the_slots_that_have_moved_since");
    let site = Site::new();
    let mut low = site.serve("low", "--retention 1h");
    low.wire().exchange("SET a old; SET b 1; SET c old", "+OK; +OK; +OK");
    let unsharded = back_up(&low, "unsharded");
    low.stop();
    let (mut low, mut high) = (site.shard("low", "low"), site.shard("high", "high"));
    move_slots(&low, "8192 16383", "high");
    let sharded = back_up(&low, "sharded");
    let before_second_move = (low.info("executed_instance") + 1) << 16;
    move_slots(&low, "7365 7365", "high");
    high.wire().exchange("SET a new; SET c new", "+OK; +OK");
    low.kill9();
    let sources = [
        unsharded,
        sharded.clone(),
        format!("{sharded} --on-demand"),
        format!("{sharded} --accept-data-loss"),
        format!("@low --before {before_second_move}"),
        "@low --force-new-cluster".into(),
    ];
    for (number, source) in sources.iter().enumerate() {
        site.expect(&format!("restore {source} --data @{number} --log-file-mb 2"), 0, &[]);
        high.kill9();
        let restored = site.shard("low", &number.to_string());
        let mut wire = restored.wire();
        // These requests wait until the other shard has answered.
        wire.exchange("GET c; GET b", "");
        assert!(restored.wire().say("INFO cluster").contains("shard_state:restored"), "{source}");
        high.restart();
        wait_for_cluster_info(restored.address(), "shard_state", "idle");
        let [moved, kept] = [wire.words(), wire.words()];
        assert!(moved.starts_with("-MOVED 7365") || moved.starts_with("-CLUSTERDOWN"), "{source}: {moved}");
        assert!(kept == "1" || kept.starts_with("-CLUSTERDOWN"), "{source}: {kept}");
        wait_for_cluster_info(restored.address(), "shard_slots", "0-7364,7366-8191");
        wire.exchange("GET b; DBSIZE", "1; :1");
    }
}

#[test]
fn restored_shard_needs_the_whole_map_and_drops_slots_that_have_come_back() {
    let _watchdog = Watchdog::minutes(5, "restored_shard_needs_the_whole_map_and_drops_slots_that_have_come_back");
    let site = Site::new();
    let (mut low, high) = (site.shard("low", "low"), site.shard("high", "high"));
    assign(low.address(), "0-16383");
    low.wire().exchange("SET a kept; SET b old", "+OK; +OK");
    move_slots(&low, "15495 15495", "high");
    move_slots(&high, "15495 15495", "low");
    site.expect(&format!("restore {} --data @restored --log-file-mb 2", back_up(&low, "backup")), 0, &[]);
    move_slots(&low, "3300 3300", "high");
    high.wire().exchange("SET b new", "+OK");
    move_slots(&high, "3300 3300", "low");
    low.kill9();

    let map = fs::read_to_string(site.path("map")).unwrap();
    fs::write(site.path("old-map"), &map).unwrap();
    fs::write(site.path("map"), map.clone() + &map_entry("third", &[site.1.client(3)])).unwrap();
    wait_until("the reload", || high.wire().say("INFO cluster").contains("third"), String::new);
    let restored = site.serve("restored", &format!("--shard low --shard-map @old-map --listen {}", site.1.client(1)));
    let info = || restored.wire().say("INFO cluster");
    wait_until("the error", || info().contains("lists shard third, but that of shard low does not"), info);
    fs::write(site.path("map"), map).unwrap();
    wait_for_cluster_info(restored.address(), "slots_unassigned", "3300");
    restored.wire().exchange("GET a; GET b", "kept; -CLUSTERDOWN Hash slot not served");
}

#[test]
fn lost_slots_get_an_owner_only_on_command() {
    let _watchdog = Watchdog::minutes(5, "lost_slots_get_an_owner_only_on_command");
    let site = Site::new();
    let (mut low, high) = (site.shard("low", "low"), site.shard("high", "high"));
    assign(low.address(), "0-8191");
    high.wire().exchange("CLUSTER ADDSLOTSRANGE 8000 16383", "-ERR shard low owns slots 8000-8191");
    assign(high.address(), "8192-16383");
    low.kill9();
    high.wire().exchange("CLUSTER ADDSLOTS 3300", "-ERR shard low does not answer");
    let empty = site.shard("low", "empty");
    for server in [&empty, &high] {
        wait_for_cluster_info(server.address(), "slots_unassigned", "0-8191");
        server.wire().exchange("SET b 1", "-CLUSTERDOWN Hash slot not served");
    }
    high.wire().exchange("CLUSTER ADDSLOTS 3300; SET b 1", "+OK; +OK");
}

#[test]
fn new_replicas_that_disagree_do_not_form_a_cluster() {
    let _watchdog = Watchdog::minutes(5, "new_replicas_that_disagree_do_not_form_a_cluster");
    let (site, addresses) = (Site::new(), Addresses::free());
    let members = format!("--cluster 1={},2={}", addresses.peer(1), addresses.peer(2));
    let replicas = [(1, "--shard low --shard-map @map"), (2, "")].map(|(replica, options)| {
        site.spawn(&replica.to_string(), &format!("--replica {replica} {members} {options}"))
    });
    replicas
        .iter()
        .for_each(|replica| replica.wait_for_log("replica 1 was started with --shard, and replica 2 without"));
    assert!(!site.path("1/FORMAT").exists());
}
