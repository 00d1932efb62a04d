//! What each release stored opens with the same contents, before and after the upgrade is finalized.
//! `tests/fixtures/make-release` describes the data.

use redis::Value;
use skink_engine::version::ClusterVersion;
use skink_tests::cluster::Addresses;
use skink_tests::server::{run, verify};
use skink_tests::shards::map_entry;
use skink_tests::{Server, Watchdog};
use std::fs;
use tempfile::TempDir;

/// The fixtures of each release, with its cluster version.
const RELEASE_0_6_0: (&[u8], u64) = (include_bytes!("../../fixtures/0.6.0.tar.zst"), 9);
const RELEASE_0_7_0: (&[u8], u64) = (include_bytes!("../../fixtures/0.7.0.tar.zst"), 10);

/// A private copy of the fixtures of a release, and its cluster version.
struct Fixtures(TempDir, u64);

impl Fixtures {
    fn unpack((packed, version): (&[u8], u64)) -> Fixtures {
        let folder = tempfile::tempdir().unwrap();
        tar::Archive::new(zstd::Decoder::new(packed).unwrap()).unpack(folder.path()).unwrap();
        Fixtures(folder, version)
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().to_string()
    }

    fn serve(&self, name: &str, options: &[&str]) -> Server {
        let verified = verify(self.path(name).as_ref());
        assert!(verified.is_clean, "{name}: {}", verified.text);
        Server::on(self.path(name).as_ref(), options)
    }

    /// Restores `source` to the new directory `name`, and serves that.
    fn restore(&self, source: &str, name: &str, flags: &[&str]) -> Server {
        let ended =
            run([&["restore", &self.path(source), "--data", &self.path(name), "--log-file-mb", "2"], flags].concat());
        assert_eq!(ended.code, Some(0), "{name}: {}", ended.text);
        Server::on(self.path(name).as_ref(), &[])
    }

    /// Checks that a server gives the replies that the release gave to the requests of this name.
    fn assert_same_replies(&self, server: &Server, name: &str) {
        let requests = fs::read_to_string(self.path(&format!("{name}.requests"))).unwrap();
        let replies = fs::read(self.path(&format!("{name}.replies"))).unwrap();
        let (mut wire, mut parser, mut replies) = (server.wire(), redis::Parser::new(), &replies[..]);
        // The key was alive when that release stopped.
        assert_eq!(wire.insist_on("EXISTS expired:{b}"), ":0\\r\\n");
        for request in requests.lines() {
            wire.send(format!("{request}\r\n").as_bytes());
            let found = redis::parse_redis_value(&wire.reply()).unwrap();
            assert_same(&found, &parser.parse_value(&mut replies).unwrap(), &format!("{:?}: {request}", server.data()));
        }
        assert_eq!(parser.parse_value(&mut replies), Ok(Value::Okay), "only the reply to QUIT is left");
    }

    /// Compares a server's data with that of this name: at its own version, after finalizing, and after a restart.
    fn assert_upgrades(&self, mut server: Server, name: &str) {
        self.assert_same_replies(&server, name);
        assert_eq!(server.info("cluster_version"), self.1);
        let ended = run(["upgrade", "--finalize", "--connect", server.address()]);
        assert_eq!(ended.code, Some(0), "{}", ended.text);
        self.assert_same_replies(&server, name);
        // The restart replays commands of the old version in a directory that has seen the finalization.
        server.kill9();
        server.restart();
        self.assert_same_replies(&server, name);
        assert_eq!(server.info("cluster_version"), ClusterVersion::NEWEST as u64);

        server.wait_for_info("deliveries_open", |open| open == 0);
        assert_eq!(server.wire().say("LRANGE queue:{b} 0 -1"), "*2\\r\\n$5\\r\\nfirst\\r\\n$6\\r\\nsecond\\r\\n");
        server.stop();
        server.assert_verifies();
    }
}

/// Compares two replies, and reports only the first element that differs, because some are long.
fn assert_same(found: &Value, expected: &Value, place: &str) {
    match (found, expected) {
        (Value::Array(found), Value::Array(expected)) => {
            for (index, (found, expected)) in found.iter().zip(expected).enumerate() {
                assert_same(found, expected, &format!("{place} [{index}]"));
            }
            assert_eq!(found.len(), expected.len(), "{place}");
        }
        _ => assert_eq!(found, expected, "{place}"),
    }
}

#[test]
#[ignore = "slow: an open delivery returns after ten seconds"]
fn directories_and_backups_of_0_6_0_keep_their_contents() {
    let _watchdog = Watchdog::minutes(5, "directories_and_backups_of_0_6_0_keep_their_contents");
    assert_contents_are_kept(&Fixtures::unpack(RELEASE_0_6_0));
}

#[test]
#[ignore = "slow: an open delivery returns after ten seconds"]
fn directories_and_backups_of_0_7_0_keep_their_contents() {
    let _watchdog = Watchdog::minutes(5, "directories_and_backups_of_0_7_0_keep_their_contents");
    assert_contents_are_kept(&Fixtures::unpack(RELEASE_0_7_0));
}

#[test]
fn restored_clusters_prune_no_backup_without_an_origin() {
    let _watchdog = Watchdog::minutes(5, "restored_clusters_prune_no_backup_without_an_origin");
    let fixtures = Fixtures::unpack(RELEASE_0_6_0);
    let [first, second] = ["first", "second"].map(|name| fixtures.restore("backups", name, &[]));
    // Release 0.6.0 writes no list of origins.
    let back_up = |server: &Server| {
        let ended = run(["backup", "--from", server.address(), "--to", &fixtures.path("new"), "--keep", "1"]);
        assert_eq!(ended.code, Some(0), "{}", ended.text);
        fs::remove_file(fixtures.path("new/SKINK-ORIGINS")).unwrap();
        (ended.text.contains("removed"), ended.text.contains("are never pruned"))
    };
    assert_eq!([&first, &first, &second].map(back_up), [(false, false), (false, true), (false, true)]);
}

fn assert_contents_are_kept(fixtures: &Fixtures) {
    let (map, address) = (fixtures.path("shards.toml"), Addresses::free().client(1));
    fs::write(&map, map_entry("low", std::slice::from_ref(&address))).unwrap();
    let servers = [
        ("killed", fixtures.serve("killed", &[])),
        ("stopped", fixtures.serve("stopped", &[])),
        ("shard", fixtures.serve("shard", &["--shard", "low", "--shard-map", &map, "--listen", &address])),
        ("archive", fixtures.serve("archive", &["--retention", "150000d"])),
        ("archive", fixtures.restore("backups", "restored", &[])),
        ("archive", fixtures.restore("backups", "on-demand", &["--on-demand"])),
        ("member", fixtures.restore("member", "survivor", &["--force-new-cluster"])),
    ];
    // All wait for their deliveries at the same time.
    std::thread::scope(|scope| {
        for (name, server) in servers {
            scope.spawn(move || fixtures.assert_upgrades(server, name));
        }
    });
}

#[test]
fn history_of_each_release_restores_to_a_point() {
    let _watchdog = Watchdog::minutes(5, "history_of_each_release_restores_to_a_point");
    for release in [RELEASE_0_6_0, RELEASE_0_7_0] {
        assert_history_restores(&Fixtures::unpack(release));
    }
}

fn assert_history_restores(fixtures: &Fixtures) {
    let point = fs::read_to_string(fixtures.path("point")).unwrap();
    let until = ["--until", point.trim()];
    for source in ["archive", "backups"] {
        fixtures.assert_same_replies(&fixtures.restore(source, &format!("from-{source}"), &until), "point");
    }

    // The history continues across the upgrade.
    let mut server = fixtures.serve("archive", &["--retention", "150000d"]);
    server.wire().exchange("UPGRADE FINALIZE; SET mark later; SET last write", "+OK; +OK; +OK");
    let mark: Vec<Vec<Option<String>>> =
        redis::cmd("STATEMENT").arg("ROWS").arg("READ WHERE KEY LIKE 'mark'").query(&mut server.connect()).unwrap();
    server.stop();
    fixtures.assert_same_replies(&fixtures.restore("archive", "before", &until), "point");
    let after = fixtures.restore("archive", "after", &["--until", mark[0][2].as_ref().unwrap()]);
    fixtures.assert_same_replies(&after, "archive");
    after.wire().exchange("GET mark; EXISTS last", "later; :0");
}
