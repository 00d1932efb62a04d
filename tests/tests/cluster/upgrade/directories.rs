//! New and old directories, without the previous release's binary. `tests/fixtures/make-upgraded` describes the old.

use super::{cells, copy, files, finalize, mark, restore, try_restore, version, wait_until_healthy};
use crate::SMALL;
use skink_tests::Release::Current;
use skink_tests::cluster::{Addresses, REPLICAS, wait_until};
use skink_tests::collections::execute;
use skink_tests::server::{run, verify};
use skink_tests::{Cluster, Server, Watchdog, Wire};
use std::fs;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// A private copy of the fixtures.
struct Fixtures {
    folder: TempDir,
    _watchdog: Watchdog,
}

impl Fixtures {
    fn unpack() -> Fixtures {
        let folder = tempfile::tempdir().unwrap();
        let packed = zstd::Decoder::new(&include_bytes!("../../../fixtures/upgraded.tar.zst")[..]).unwrap();
        tar::Archive::new(packed).unpack(folder.path()).unwrap();
        Fixtures { folder, _watchdog: Watchdog::minutes(5, "upgrade::directories") }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn start_cluster(&self, retention: &str) -> Cluster {
        Cluster::start_on(&["--retention", retention], |_, replica| self.path(&format!("replica-{replica}")))
    }

    /// Returns the key, value, revision and expiry of each key, as 0.2.0 reported them.
    fn cells(&self) -> Vec<String> {
        fs::read_to_string(self.path("rows")).unwrap().lines().map(String::from).collect()
    }

    fn assert_kept(&self, server: &Server, expected_version: u64) {
        assert_eq!(cells(server, "key:%"), self.cells());
        server.wire().exchange("EXISTS upgraded", ":1");
        assert_eq!(version(server), expected_version);
    }
}

#[test]
fn new_server_and_cluster_start_at_version_8() {
    let _watchdog = Watchdog::minutes(5, "new_server_and_cluster_start_at_version_8");
    assert_eq!(version(&Server::start(SMALL)), 8);
    let cluster = Cluster::start(SMALL);
    assert_eq!(REPLICAS.map(|replica| version(cluster.server(replica))), [8; 3]);
}

#[test]
fn directory_of_0_2_0_is_refused_untouched() {
    let _watchdog = Watchdog::minutes(5, "directory_of_0_2_0_is_refused_untouched");
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/tests/golden/version-3/directory"), &data);
    let before = files(&data);
    let refusal = Server::try_on(&data, &[]).err().unwrap();
    assert!(refusal.status.code() == Some(2) && refusal.text.contains("0.3.0"), "{refusal:?}");
    assert!(files(&data) == before);
}

#[test]
fn unfinished_upgrade_is_reported_until_finalization() {
    let fixtures = Fixtures::unpack();
    let metrics_address = Addresses::free().client(1);
    let mut server = Server::on(&fixtures.path("single"), &["--metrics-listen", &metrics_address]);
    let assert_reports = |server: &Server, version: u64| {
        fixtures.assert_kept(server, version);
        assert_eq!(server.info("max_cluster_version"), 8);
        for subcommand in ["upgrade", "status"] {
            let text = run([subcommand, "--connect", server.address()]).text;
            assert_eq!(text.contains("skink upgrade --finalize"), version == 6, "{text}");
        }
        let mut http = Wire::connect(&metrics_address);
        http.send(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        let metrics = String::from_utf8(http.rest()).unwrap();
        let metric = |name| metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
        assert_eq!(metric("skink_cluster_version"), Some(version as f64), "{metrics}");
        assert_eq!(metric("skink_upgrade_pending"), Some(f64::from(version == 6)), "{metrics}");
    };
    assert_reports(&server, 6);
    finalize(&server);
    assert_reports(&server, 8);
    server.kill9();
    server.restart();
    assert_reports(&server, 8);
    finalize(&server);
    server.wire().exchange("FLUSHALL", "+OK");
    server.stop();
    server.assert_verifies();
    server.restart();
    assert_eq!(version(&server), 8);
}

#[test]
fn cluster_that_began_with_0_2_0_keeps_its_keys_and_history() {
    let fixtures = Fixtures::unpack();
    let mut cluster = fixtures.start_cluster("150000d");
    REPLICAS.into_iter().for_each(|replica| fixtures.assert_kept(cluster.server(replica), 6));
    wait_until_healthy(&cluster);
    let before = mark(cluster.server(1));
    finalize(cluster.server(cluster.follower()));
    let after = mark(cluster.server(1));
    cluster.kill9_all();
    cluster.restart_all();
    REPLICAS.into_iter().for_each(|replica| fixtures.assert_kept(cluster.server(replica), 8));
    cluster.finish();
    let source = fixtures.path("replica-1");
    for (point, version) in [(before, 6), (after, 8)] {
        fixtures.assert_kept(&restore(Current, &source, &["--until", &point]), version);
    }
    let refused = try_restore(Current, &source, &fixtures.path("refused"), &["--until", &fixtures.cells()[2]]);
    assert!(refused.code == Some(1) && refused.text.contains("another release"), "{}", refused.text);
}

#[test]
fn history_of_0_2_0_expires() {
    let fixtures = Fixtures::unpack();
    let oldest = files(&fixtures.path("replica-1/archive")).into_keys().find(|path| path.is_file()).unwrap();
    let _cluster = fixtures.start_cluster("1h");
    wait_until("the old history to expire", || !oldest.exists(), || oldest.display().to_string());
}

#[test]
fn restart_does_not_fall_back_to_commands_of_0_2_0() {
    let fixtures = Fixtures::unpack();
    let data = fixtures.path("single");
    assert!(verify(&data).is_clean);
    let newest = fs::read_dir(data.join("checkpoints")).unwrap().map(|entry| entry.unwrap().path()).max().unwrap();
    fs::write(newest.join("MANIFEST"), "corrupt").unwrap();
    let refusal = Server::try_on(&data, &[]).err().unwrap();
    assert!(refusal.text.contains("MANIFEST is damaged"), "{}", refusal.text);
}

#[test]
fn redelivery_begins_with_finalization() {
    let fixtures = Fixtures::unpack();
    let server = Server::on(&fixtures.path("single"), &[]);
    let pop = "RPUSH queue:a job; BRPOP queue:a 0; EXPORT BEGIN; EXPORT DELIVERIES";
    server.wire().exchange(pop, ":1; *2 queue:a job; *16; :0");
    let text = super::try_finalize(&server).text;
    assert!(text.contains("match queue:*,rq:queue:*,celery* (--redeliver)"), "{text}");
    let _stuck = crate::redelivery::pop_without_reading(&server, "queue:a");
}

#[test]
fn redis_version_and_replies_change_at_finalization() {
    let fixtures = Fixtures::unpack();
    let server = Server::on(&fixtures.path("single"), &[]);
    execute(&server, ["ZADD z 0.1 a", "XGROUP CREATE s g 0 MKSTREAM", "XGROUP CREATECONSUMER s g c"]);
    let (long, short) = ("0.10000000000000001", r"0.1\r");
    let cases = [
        ("INFO server", "redis_version:7.0.0", "redis_version:7.2.0"),
        ("HELLO", "7.0.0", "7.2.0"),
        ("EVAL return(redis.REDIS_VERSION) 0", "7.0.0", "7.2.0"),
        ("COMMAND INFO waitaof", "$-1", "waitaof"),
        ("COMMAND INFO zrank", ":3", ":-3"),
        ("CONFIG SET notify-keyspace-events KEA", "needs cluster version 7", "+OK"),
        ("WAITAOF 1 0 0", "needs cluster version 7", ":1"),
        ("ZRANK z a WITHSCORE", "needs cluster version 7", short),
        ("STATEMENT CREATE'row'SET'f'=1", "needs cluster version 7", "+OK"),
        ("ZSCORE z a", long, short),
        ("ZSCAN z 0", long, short),
        ("EVAL return(redis.call('ECHO',0.1)) 0", long, short),
        ("EVAL return(redis.call('ZSCORE','z','a')) 0", long, short),
        ("XREADGROUP GROUP g d BLOCK 1 STREAMS s >", "*-1", "*-1"),
        ("XINFO CONSUMERS s g", r"*1\r\n*6", r"*2\r\n*8"),
    ];
    let mut wire = server.wire();
    let mut check = |request: &str, part: &str| {
        let reply = wire.say(request);
        assert!(reply.contains(part), "{request}: {reply}");
    };
    cases.iter().for_each(|(request, before, _)| check(request, before));
    finalize(&server);
    cases.iter().for_each(|(request, _, after)| check(request, after));
}
