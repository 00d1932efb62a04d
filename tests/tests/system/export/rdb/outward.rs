//! `skink export dump.rdb` and `skink export --to`.

use super::super::migration::{assert_has, contents, execute};
use super::{fill, save, skink, start};
use skink_tests::cluster::{others, wait_until};
use skink_tests::{Cluster, RedisServer, Server, ValkeyCluster, Watchdog, wire};
use std::path::Path;
use std::process::Command;

/// Fills a server with every type, and with collections of many parts.
fn filled(folder: &Path, has_field_expiry: bool) -> Server {
    let (redis, server) = (start("redis8-server", folder), Server::start(&[]));
    fill(&redis, has_field_expiry);
    let long = "v".repeat(30_000);
    execute(redis.wire(), &Vec::from_iter((1..60).map(|n| format!("XADD wide {n}-1 f {long}"))).join(";"));
    skink(server.address(), &["import", save(&redis, folder).to_str().unwrap()], 0);
    server
}

#[test]
#[ignore = "needs redis8-server and valkey-server"]
fn redis_and_valkey_start_from_an_export() {
    let _watchdog = Watchdog::minutes(5, "redis_and_valkey_start_from_an_export");
    for program in ["redis8-server", "valkey-server"] {
        let folder = tempfile::tempdir().unwrap();
        let (server, file) = (filled(folder.path(), program == "redis8-server"), folder.path().join("dump.rdb"));
        let report = skink(server.address(), &["export", file.to_str().unwrap()], 0);
        assert_eq!(report.contains("expiring:large"), program == "redis8-server", "{report}");
        let options = ["--dir", folder.path().to_str().unwrap(), "--sanitize-dump-payload", "yes"];
        let redis = RedisServer::start_program(program, &options);
        let size = || redis.wire().say("DBSIZE");
        wait_until("the file to be loaded", || size().starts_with(':'), size);
        assert!(contents(redis.address()) == contents(server.address()), "{program}");
        redis.wire().exchange("FCALL answer 0", ":42");
        let again = Server::start(&[]);
        skink(again.address(), &["import", file.to_str().unwrap()], 0);
        assert!(contents(again.address()) == contents(server.address()), "{program}");
        if program == "redis8-server" {
            let valkey =
                Command::new("valkey-server").args(["--port", "0", "--unixsocket", "s"]).args(options).output();
            assert!(!valkey.unwrap().status.success());
        }
    }
}

#[test]
#[ignore = "needs redis-server, redis8-server and valkey-server"]
fn copy_to_a_server_is_compared() {
    let _watchdog = Watchdog::minutes(5, "copy_to_a_server_is_compared");
    let folder = tempfile::tempdir().unwrap();
    let server = filled(folder.path(), true);
    let to = |redis: &RedisServer, code| {
        skink(server.address(), &["export", "--to", &format!("redis://{}", redis.address())], code)
    };
    for program in ["redis8-server", "valkey-server"] {
        let redis = RedisServer::start_program(program, &[]);
        assert_has(&to(&redis, 0), "all are equal");
        assert!(contents(redis.address()) == contents(server.address()), "{program}");
        redis.wire().exchange("FCALL answer 0", ":42");
        assert_has(&to(&redis, 1), "database 0 of the destination has");
    }
    assert_has(&to(&RedisServer::start(), 1), "its fields expire");
    // This one drops keys without an error.
    let evicting = ["--maxmemory", "3mb", "--maxmemory-policy", "allkeys-random"];
    to(&RedisServer::start_program("redis8-server", &evicting), 1);

    let redis = RedisServer::start();
    let (from, to) = (format!("redis://{}/3", server.address()), format!("redis://{}/5", redis.address()));
    skink(server.address(), &["export", "--to", &to], 1);
    skink(&from, &["export", "--to", &to], 0);
    redis.wire().exchange("DBSIZE; SELECT 5; GET elsewhere", ":0; +OK; 1");
}

#[test]
#[ignore = "needs valkey-server"]
fn copy_covers_every_node_of_a_cluster() {
    let _watchdog = Watchdog::minutes(5, "copy_covers_every_node_of_a_cluster");
    let (server, ValkeyCluster { low, high }) = (Server::start(&[]), ValkeyCluster::start());
    server.wire().exchange("MSET a 1 b 2; CONFIG SET notify-keyspace-events Ex", "+OK; +OK");
    let library = b"#!lua name=all\nredis.register_function('answer', function() return 42 end)";
    server.wire().call(&[b"FUNCTION", b"LOAD", library]);
    let export = |code| skink(server.address(), &["export", "--to", &format!("redis://{}", low.address())], code);
    high.wire().exchange("SET a theirs", "+OK");
    assert_has(&export(1), "database 0 of the destination has");
    low.wire().exchange("DBSIZE", ":0");
    high.wire().exchange("DEL a", ":1");
    assert_has(&export(0), "all are equal");
    low.wire().exchange("GET b; FCALL answer 0", "2; :42");
    high.wire().exchange("GET a; FCALL answer 0", "1; :42");
    assert!(high.wire().say("CONFIG GET notify-keyspace-events").contains("xE"));
}

#[test]
#[ignore = "needs redis-server"]
fn copy_is_refused_while_any_replica_has_a_writer() {
    let _watchdog = Watchdog::minutes(5, "copy_is_refused_while_any_replica_has_a_writer");
    let (cluster, redis) = (Cluster::start(&[]), RedisServer::start());
    let [first, second] = others(cluster.leader())[..] else { unreachable!() };
    let (address, url) = (cluster.addresses().client(first), format!("redis://{}", redis.address()));
    let (mut worker, mut writer) = (cluster.wire(second), cluster.wire(second));
    std::thread::scope(|scope| {
        let export = scope.spawn(|| skink(&address, &["export", "--to", &url], 1));
        while !export.is_finished() {
            writer.insist_on("SET a 1");
        }
        assert_has(&export.join().unwrap(), "still has a writer");
    });
    worker.send(&wire::pipeline(&["BLPOP jobs 0"]));
    assert_has(&skink(&address, &["export", "--to", &url], 1), "still has a writer");
    writer.insist_on("RPUSH jobs 1");
    worker.reply();
    skink(&address, &["export", "--to", &url], 0);
    redis.wire().exchange("GET a", "1");
    cluster.finish();
}
