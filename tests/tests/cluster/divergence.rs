//! A replica whose state is not that of the others, though every checksum in it is right (S3).

use crate::SMALL;
use skink_engine::command::{Command, Put, PutMode};
use skink_engine::engine::{Engine, EngineOptions};
use skink_engine::env::Environment;
use skink_engine::evaluate::Context;
use skink_tests::cluster::others;
use skink_tests::{Cluster, Watchdog};
use std::path::Path;

/// Makes a checkpoint of the instance behind the newest one, with what a wrong execution of that has left.
fn execute_wrongly(data: &Path) {
    let options = EngineOptions { segments: 8, log_file_len: 2 << 20, max_value_len: 1 << 20, identity: None };
    let (engine, opened) = Engine::open(Environment::real(), data, options).unwrap();
    let manifest = opened.manifest;
    let (instance, now_ms) = (manifest.instance.next(), manifest.time_ms);
    let context = Context { revision: instance.revision(0), now_ms, max_value_len: 100 };
    engine.execute(&Command::Put(Put::new(PutMode::Upsert, "balance", "99")), context).unwrap();
    let cut = engine.cut(instance, now_ms, manifest.log_position, manifest.proxies, manifest.ordering);
    engine.checkpoint(&cut, true).unwrap();
}

#[test]
fn a_replica_whose_state_differs_stops_and_stays_away_until_its_directory_is_empty() {
    let _watchdog = Watchdog::minutes(5, "a_replica_whose_state_differs_stops_and_stays_away");
    let mut cluster = Cluster::start(SMALL);
    let wrong = cluster.follower();
    let [writer, other] = others(wrong)[..] else { unreachable!("there are three") };
    let instance = cluster.checkpoint(other);
    cluster.wait_for_info(wrong, "last_checkpoint_instance", |told| told == instance.to_string());
    assert_eq!(cluster.wire(writer).say("SET balance 100"), "+OK\\r\\n");
    assert_eq!(cluster.wire(wrong).say("GET balance"), "$3\\r\\n100\\r\\n");
    cluster.kill9(wrong);
    let data = cluster.server(wrong).data().to_owned();
    execute_wrongly(&data);
    cluster.restart(wrong);
    cluster.wait_for_info(wrong, "replica_state", |state| state == "serving");
    cluster.checkpoint(other);
    assert_eq!(cluster.server_mut(wrong).wait_for_end().code(), Some(3));
    let says = "this replica's state differs from that of a majority";
    assert!(cluster.server(wrong).log().contains(says), "{}", cluster.server(wrong).log());
    // As a service manager does, and with nobody there to tell it again.
    cluster.server(writer).pause();
    let refusal = cluster.try_restart(wrong).expect_err("it does not start");
    assert!(refusal.text.contains(says), "{}", refusal.text);
    cluster.server(writer).resume();
    std::fs::remove_dir_all(&data).unwrap();
    cluster.restart(wrong);
    cluster.wait_for_info(wrong, "replica_state", |state| state == "serving");
    assert_eq!(cluster.wire(wrong).say("GET balance"), "$3\\r\\n100\\r\\n");
    cluster.finish();
}
