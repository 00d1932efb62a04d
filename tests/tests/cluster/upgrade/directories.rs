//! New and old directories, without the previous release's binary.

use super::{copy, files, finalize, version};
use crate::SMALL;
use skink_engine::command::ClusterVersion;
use skink_engine::engine::{Engine, EngineOptions};
use skink_engine::env::Environment;
use skink_tests::cluster::{Addresses, REPLICAS};
use skink_tests::server::run;
use skink_tests::{Cluster, Server, Watchdog, Wire};
use std::path::Path;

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
    let _watchdog = Watchdog::minutes(5, "unfinished_upgrade_is_reported_until_finalization");
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let version_7 = Some(ClusterVersion::V7);
    let options = EngineOptions {
        segments: 2,
        log_file_len: 2 << 20,
        max_value_len: 1 << 20,
        identity: None,
        version: version_7,
        slots: None,
    };
    drop(Engine::open(Environment::real(), &data, options).unwrap());
    let metrics_address = Addresses::free().client(1);
    let mut server = Server::on(&data, &["--metrics-listen", &metrics_address]);
    server.wire().exchange("SET key value", "+OK");
    let assert_reports = |server: &Server, version: u64| {
        server.wire().exchange("GET key", "value");
        assert_eq!(super::version(server), version);
        assert_eq!(server.info("max_cluster_version"), 8);
        for subcommand in ["upgrade", "status"] {
            let text = run([subcommand, "--connect", server.address()]).text;
            assert_eq!(text.contains("skink upgrade --finalize"), version == 7, "{text}");
        }
        let mut http = Wire::connect(&metrics_address);
        http.send(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        let metrics = String::from_utf8(http.rest()).unwrap();
        let metric = |name| metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
        assert_eq!(metric("skink_cluster_version"), Some(version as f64), "{metrics}");
        assert_eq!(metric("skink_upgrade_pending"), Some(f64::from(version == 7)), "{metrics}");
    };
    assert_reports(&server, 7);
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
