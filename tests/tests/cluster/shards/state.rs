//! A shard's slots as durable, agreed state: founding, the checks at startup, and `skink restore --shard`.

use crate::SMALL;
use crate::redelivery::pop_without_reading;
use skink_tests::cluster::{Addresses, REPLICAS, wait_until};
use skink_tests::server::{run, verify};
use skink_tests::shards::{HALVES, map_entry};
use skink_tests::{Cluster, Server, Watchdog, binary};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

const SPLIT: &str = "00000000000000aa";

/// A folder with two maps of the shards `low` and `high`. In `parts`, they come from a split.
struct Site(TempDir);

impl Site {
    fn new() -> Site {
        let site = Site(tempfile::tempdir().unwrap());
        let addresses = Addresses::free();
        for (map, line) in [("halves", ""), ("parts", "from_split = true\n")] {
            let entry = |(host, (name, slots))| map_entry(name, slots, &[addresses.client(host)]) + line;
            fs::write(site.path(map), (1..).zip(HALVES).map(entry).collect::<String>()).unwrap();
        }
        site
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
        // This closes its stdin, which ends it.
        self.child.wait().unwrap();
    }
}

/// Returns the arguments that restore the folder `retired` by a replay, up to the marker of its newest checkpoint.
fn before_last_backup(server: &Server) -> String {
    format!("@retired --before {}", server.info("executed_instance") << 16)
}

fn assert_state(data: &Path, slots: &str, state: &str) {
    let verified = verify(data);
    let has = |name: &str, value: &str| verified.text.contains(&format!("  {name:<30} {value}\n"));
    assert!(verified.is_clean && has("slots", slots) && has("shard state", state), "{}", verified.text);
}

#[test]
fn settings_must_match_the_directory() {
    let _watchdog = Watchdog::minutes(5, "settings_must_match_the_directory");
    let site = Site::new();
    site.assert_does_not_start("low", "--shard typo --shard-map @halves", "the shard map has no shard typo");
    site.assert_does_not_start("low", "--shard low --shard-map @parts", "must not be founded empty");
    assert!(!site.path("low").exists());
    site.serve("low", "--shard low --shard-map @halves").wire().exchange("SET b 1; SET a 1", "+OK; -MOVED");
    site.assert_does_not_start("low", "", "holds the shard with slots 0-8191: start it with --shard");
    site.assert_does_not_start("low", "--redis-cluster --shard-map @halves", "start it with --shard");
    site.assert_does_not_start("low", "--shard high --shard-map @halves", "gives slots 8192-16383 to shard high");
    let mut unmapped = site.serve("low", "--shard former --shard-map @halves");
    unmapped.wire().exchange("GET b; GET a", "1; -MOVED");
    assert!(unmapped.log().contains("the shard map has no shard former"));
    unmapped.stop();
    site.expect("inspect deplog @low", 0, &["slots 0-8191 shard state active"]);

    site.serve("plain", "--redis-cluster").stop();
    site.assert_does_not_start("plain", "--shard low --shard-map @halves", "holds data that is not a shard's");
}

#[test]
fn every_restore_keeps_slots_and_state() {
    let _watchdog = Watchdog::minutes(5, "every_restore_keeps_slots_and_state");
    let site = Site::new();
    let server = site.serve("low", "--shard low --shard-map @halves --retention 1h");
    let back_up = |to: &str| site.expect(&format!("backup --from {} --to @{to}", server.address()), 0, &[]);
    server.wire().exchange("SET b 1", "+OK");
    back_up("active");
    server.wire().exchange(&format!("SHARD RETIRE {SPLIT}"), "+OK");
    let local = String::from_utf8(server.wire().call(&[b"STATEMENT", b"BACKUP TO 'local'"])).unwrap();
    back_up("retired");
    let replayed = before_last_backup(&server);
    drop(server);
    let retired = format!("retired in split {SPLIT}");
    for (number, (source, state)) in [
        ("@active --shard low --shard-map @halves", "active"),
        ("@retired", &retired),
        (local.lines().last().unwrap(), &retired),
        ("@retired --on-demand", &retired),
        ("@retired --accept-data-loss", &retired),
        ("@low --force-new-cluster", &retired),
        ("@retired --until 65536", "active"),
        (&replayed, &retired),
    ]
    .into_iter()
    .enumerate()
    {
        let summary = format!("slots 0-8191 shard state {state} keys 1 ");
        site.expect(&format!("restore {source} --data @{number} --log-file-mb 2"), 0, &[&summary]);
        assert_state(&site.path(&number.to_string()), "0-8191", state);
    }
}

#[test]
fn restore_splits_only_a_retired_source() {
    let _watchdog = Watchdog::minutes(5, "restore_splits_only_a_retired_source");
    let site = Site::new();
    let server = site.serve("old", "--redis-cluster --retention 1h");
    let back_up = |to: &str| site.expect(&format!("backup --from {} --to @{to}", server.address()), 0, &[]);
    server.wire().exchange("MSET a 1 b 2 {b}c 3", "+OK");
    back_up("early");
    server.wire().exchange(&format!("SHARD RETIRE {SPLIT}"), "+OK");
    back_up("retired");
    let replayed = before_last_backup(&server);
    drop(server);
    for (arguments, code, reason) in [
        ("@early --shard low --shard-map @parts", 1, "the source is not retired"),
        ("@retired --until 65536 --shard low --shard-map @parts", 1, "the source is not retired"),
        ("@retired --shard low --shard-map @halves", 1, "lacks `from_split = true`"),
        ("@retired --shard typo --shard-map @parts", 1, "has no shard typo, only low, high"),
        ("@retired --shard low --shard-map @absent", 1, "cannot use the shard map"),
        ("@retired --shard low", 2, "--shard-map"),
        ("@retired --shard-map @parts", 2, "--shard"),
        ("@retired --shard low --shard-map @parts --on-demand", 2, "cannot be used with"),
        ("@retired --shard low --shard-map @parts --accept-data-loss", 2, "cannot be used with"),
    ] {
        site.expect(&format!("restore --data @part --log-file-mb 2 {arguments}"), code, &[reason]);
        assert!(!site.path("part").exists(), "{arguments}");
    }

    site.expect("restore @retired --data @whole --log-file-mb 2", 0, &["restore again with --shard"]);
    site.assert_does_not_start("whole", "--shard low --shard-map @parts", "holds data that is not a shard's");
    let sources = ["@retired --reset-clock", &replayed, "@old --force-new-cluster", "@whole"];
    for (number, source) in sources.into_iter().enumerate() {
        let line = format!("restore {source} --data @{number} --log-file-mb 2 --shard low --shard-map @parts");
        site.expect(&line, 0, &["keys 2 kept, 1 dropped"]);
        assert_state(&site.path(&number.to_string()), "0-8191", &format!("pending in split {SPLIT}"));
    }
    site.expect("restore @0 --data @high --shard high --shard-map @parts", 1, &["do not include this shard's slots"]);
}

#[test]
fn members_that_disagree_do_not_form_a_cluster() {
    let _watchdog = Watchdog::minutes(5, "members_that_disagree_do_not_form_a_cluster");
    let site = Site::new();
    for (number, (first, second, reason)) in [
        ("--shard low --shard-map @halves", "", "is not in a shard"),
        ("--shard low --shard-map @halves", "--shard high --shard-map @halves", "shard with slots 8192-16383"),
        ("--shard low --shard-map @halves", "--shard low --shard-map @parts", "must not be founded empty"),
    ]
    .into_iter()
    .enumerate()
    {
        let addresses = Addresses::free();
        let members = format!("--cluster 1={},2={}", addresses.peer(1), addresses.peer(2));
        let replicas = [(1, first), (2, second)].map(|(replica, options)| {
            site.spawn(&format!("{number}-{replica}"), &format!("--replica {replica} {members} {options}"))
        });
        replicas.iter().for_each(|replica| replica.wait_for_log(reason));
        assert!(!site.path(&format!("{number}-1/FORMAT")).exists());
    }
}

#[test]
#[ignore = "waits for the return delay"]
fn restored_part_is_a_cluster_with_its_share_of_the_state() {
    let _watchdog = Watchdog::minutes(5, "restored_part_is_a_cluster_with_its_share_of_the_state");
    let site = Site::new();
    let old = site.serve("old", "--redis-cluster");
    let mut wire = old.wire();
    for tag in ["a", "b"] {
        wire.exchange(&format!("SET {tag} 1 PXAT 99000000000000; SETRANGE {{{tag}}}long 500000 x"), "+OK; :500001");
        wire.exchange(&format!("RPUSH {{{tag}}}list{}", " element".repeat(2000)), ":2000");
    }
    wire.exchange("CONFIG SET notify-keyspace-events Kx", "+OK");
    let script = String::from_utf8(wire.call(&[b"SCRIPT", b"LOAD", b"return 7"])).unwrap();
    let _clients = ["queue:{a}", "queue:{b}"].map(|queue| pop_without_reading(&old, queue));
    wire.exchange(&format!("DEL filler; SHARD RETIRE {SPLIT}"), ":1; +OK");
    site.expect(&format!("backup --from {} --to @backup", old.address()), 0, &[]);

    let restore = "restore @backup --log-file-mb 2 --shard low --shard-map @parts --data";
    for data in ["@1", "@2"] {
        site.expect(&format!("{restore} {data}"), 0, &["keys 3 kept, 3 dropped open deliveries 1 kept, 1 dropped"]);
    }
    site.expect("restore @1 --data @3 --shard low --shard-map @parts", 0, &["this is an identical copy"]);
    let mut cluster = site.with_options("--shard low --shard-map @parts", |options| {
        Cluster::start_on(options, |_, replica| site.path(&replica.to_string()))
    });
    cluster.wire(1).exchange("GET b", "-CLUSTERDOWN");

    // One member is replaced, and another rebuilds itself.
    cluster.kill9(1);
    fs::remove_dir_all(site.path("1")).unwrap();
    cluster.restart(1);
    cluster.wait_for_info(1, "replica_state", |state| state == "serving");
    cluster.wire(1).exchange("GET b", "-CLUSTERDOWN");
    assert_eq!(cluster.wire(3).insist_on(&format!("SHARD ACTIVATE {SPLIT}")), "+OK\\r\\n");
    cluster.kill9(2);
    fs::write(site.path("2/LABEL"), "corrupt").unwrap();
    cluster.restart(2);
    let log = || cluster.server(2).log();
    wait_until("the rebuild", || log().contains("rebuild complete"), log);

    for replica in REPLICAS {
        let mut wire = cluster.wire(replica);
        let job = || cluster.wire(replica).say("LINDEX queue:{b} 0");
        wait_until("the returned job", || job().contains("job"), job);
        wire.exchange("PEXPIRETIME b; STRLEN {b}long; LLEN {b}list; DBSIZE", ":99000000000000; :500001; :2000; :4");
        wire.exchange(&format!("EVALSHA {} 0; GET a", script.lines().last().unwrap()), ":7; -MOVED");
        wire.exchange("CONFIG GET notify-keyspace-events", "*2 notify-keyspace-events xK");
    }

    let addresses = cluster.addresses();
    let members = format!("--cluster {},4={}", addresses.members(4, false), addresses.peer(4));
    let other_shard = site.spawn("4", &format!("--replica 4 {members} --shard high --shard-map @parts"));
    other_shard.wait_for_log("is in the shard with slots 0-8191, and this one is in the shard with slots 8192-16383");
    let reply = cluster.wire(3).say(&format!("REPLICA ADD 4 {}", addresses.peer(4)));
    assert!(reply.contains("was not added") && reply.contains("it is in the shard with slots 8192-16383"), "{reply}");
    cluster.finish();
    assert_state(&site.path("1"), "0-8191", "active");
}
