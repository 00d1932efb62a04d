//! The fields that `INFO` shares with Redis.

use super::text;
use skink_tests::{RedisServer, Server, Watchdog, Wire};
use std::collections::BTreeMap;

/// Parts of the names of the fields that Skink leaves out, by what they describe.
const OMITTED: &[&str] = &[
    // Redis's build, its event loop and its internal tables.
    "redis_git_ redis_build_id gcc_version atomicvar_api monotonic_clock hz listener eventloop _main_thread",
    "reads_processed writes_processed reply_buffer_ clients_in_timeout_table _on_nokey",
    "expired_stale_perc expired_time_cap_ expire_cycle_",
    // Its allocator, and the accounting of a heap that holds the data.
    "allocator defrag fragmentation overhead _dataset _startup lazyfree _memory_vm_ _memory_scripts",
    // Forks, RDB files and AOF rewrites.
    "fork _cow_ _children current_save_ current_bgsave_time_ rdb_last_load_ rewrite mem_aof_buffer",
    // Its replication.
    "master_ slave repl_ _replication_ sync_ unexpected_error_replies",
    // Features that Skink lacks.
    "cluster_ tracking_ functions libraries lru_clock eviction _for_evict migrate_ dump_",
];

fn fields(wire: &mut Wire) -> BTreeMap<String, String> {
    let info = text(wire, "INFO");
    info.lines().filter_map(|line| line.split_once(':')).map(|(name, value)| (name.into(), value.into())).collect()
}

#[test]
#[ignore = "needs redis72-server"]
fn info_has_the_fields_of_redis() {
    let _watchdog = Watchdog::minutes(5, "info_has_the_fields_of_redis");
    let (server, redis) = (Server::start(&[]), RedisServer::start());
    let (ours, mut theirs) = (fields(&mut server.wire()), fields(&mut redis.wire()));
    for name in ["os", "multiplexing_api", "maxmemory_human", "aof_last_write_status", "config_file"] {
        assert_eq!(ours[name], theirs[name], "{name}");
    }
    theirs.retain(|name, _| !ours.contains_key(name));
    for part in OMITTED.iter().flat_map(|parts| parts.split(' ')) {
        let before = theirs.len();
        theirs.retain(|name, _| !name.contains(part));
        assert!(theirs.len() < before, "no omitted field contains {part}");
    }
    assert!(theirs.is_empty(), "{theirs:?}");
}

#[test]
fn info_follows_the_process_and_its_clients() {
    let _watchdog = Watchdog::minutes(5, "info_follows_the_process_and_its_clients");
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    let mut server = Server::start(&["--config", path]);
    let mut wire = server.wire();
    wire.exchange(&format!("BLPOP a b 0; ECHO {}", "x".repeat(50_000)), "");
    server.wait_for_info("total_blocking_keys", |keys| keys == 2);
    server.wait_for_info("client_recent_max_input_buffer", |bytes| bytes >= 50_000);
    server.wait_for_info("instantaneous_ops_per_sec", |rate| rate > 0);
    assert!(server.info("used_memory") <= server.info("used_memory_peak"));
    assert!(server.info("used_memory_peak") < server.info("total_system_memory"));
    let before = fields(&mut server.wire());
    assert_eq!((before["config_file"].as_str(), before["run_id"].len()), (path, 40));
    assert_eq!(fields(&mut server.wire())["run_id"], before["run_id"]);
    server.kill9();
    server.restart();
    assert_ne!(fields(&mut server.wire())["run_id"], before["run_id"]);
}

#[test]
fn info_follows_scripts_and_checkpoints() {
    let _watchdog = Watchdog::minutes(5, "info_follows_scripts_and_checkpoints");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    assert_eq!(fields(&mut wire)["used_memory_lua"], "0");
    wire.exchange("EVAL return(1) 0", ":1");
    server.wait_for_info("used_memory_lua", |bytes| bytes > 0);
    server.wait_for_info("rdb_changes_since_last_save", |count| count > 0);
    wire.exchange("SAVE", "+OK");
    server.wait_for_info("rdb_changes_since_last_save", |count| count == 0);
    assert_ne!(fields(&mut wire)["rdb_last_bgsave_time_sec"], "-1");
}
