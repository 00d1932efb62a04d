//! Collections on a recovering replica: the round trips for their nodes, and the records that must not reappear.

use super::cluster::{Cluster, ENGINE};
use super::handoff::{busy, report, write};
use super::network_delay::round_trips;
use crate::core::peers::message::handoff::Handoff;
use crate::node::message::PeerMessage;
use crate::recovery::RecoveryMode;
use bytes::Bytes;
use skink_engine::command::family::hash::{HashOperation, Parts};
use skink_engine::command::family::list::{ListOperation, Side};
use skink_engine::command::{
    Command, DatabaseCommand, HashCommand, KeyspaceCommand, ListCommand, ReadTime, Reply, StringCommand, Transaction,
};
use skink_engine::engine::{Engine, EngineOptions};
use skink_engine::error::Fault;
use skink_engine::key::Space;
use skink_engine::position::Instance;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

/// This limit gives nodes of 256 bytes, so `FIELDS` fields take hundreds of leaves, `LEVELS` levels below the head.
const MAX_VALUE_LEN: u32 = 256 << 10;
const FIELDS: usize = 3000;
const LEVELS: usize = 3;
/// The round trips that ordering a command takes. Its head arrives meanwhile.
const ORDERING: usize = 2;

fn fields(numbers: Range<usize>) -> Vec<Bytes> {
    numbers.map(|number| number.to_string().into()).collect()
}

fn hash(key: &'static str, operation: HashOperation) -> Command {
    HashCommand { key: key.into(), operation }.into()
}

fn set(key: &'static str, numbers: Range<usize>) -> Command {
    let entries = fields(numbers).into_iter().map(|field| (field, "value".into())).collect();
    hash(key, HashOperation::Set { entries, counts: true })
}

fn get(key: &'static str) -> Command {
    hash(key, HashOperation::Get { field: "7".into() })
}

fn transaction(commands: Vec<Command>) -> Command {
    Transaction { preconditions: Vec::new(), commands, all_or_nothing: true }.into()
}

fn call(cluster: &mut Cluster, number: u8, command: Command) -> Reply {
    let answer = cluster.execute(number, command);
    cluster.until("it is answered", |_| answer.lock().is_some());
    answer.lock().take().unwrap().unwrap().remove(0)
}

fn start(members: u8) -> Cluster {
    let mut cluster = Cluster::on(members, RecoveryMode::Handoff, |environment| {
        let options = EngineOptions { max_value_len: MAX_VALUE_LEN, ..ENGINE };
        drop(Engine::open(environment.clone(), Path::new("/data"), options).unwrap());
        Instance::ZERO
    });
    for number in 1..=members {
        let options = &mut cluster.node(number).core.cx.options;
        (options.checkpoint_log_bytes, options.checkpoint_interval) = (1 << 40, Duration::from_secs(3600));
    }
    call(&mut cluster, 1, set("old", 0..FIELDS));
    cluster
}

/// Returns a cluster whose replica 3 has the hash `old`, has missed a command, and gets only the keys that it asks for.
fn in_handoff(missed: Command) -> Cluster {
    let mut cluster = start(3);
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    call(&mut cluster, 1, missed);
    restart(&mut cluster);
    cluster
}

fn restart(cluster: &mut Cluster) {
    write(cluster, &busy(110));
    cluster.run(30);
    cluster.loses = Some(|message| matches!(message, PeerMessage::Handoff(Handoff::PullRange { .. })));
    cluster.heal();
    cluster.node(3).core.cx.engine.store().install_all().unwrap();
    cluster.node(3).core.cx.options.out_of_order_bytes = 1 << 20;
    cluster.put(3, "ready");
}

fn finish(mut cluster: Cluster) {
    assert!(!report(&mut cluster, 3).is_done);
    cluster.loses = None;
    cluster.check_equal(&[1, 2, 3]);
    assert!(report(&mut cluster, 3).is_done);
}

/// Returns the round trips until replica 3 answers a batch, and the keys that it has requested.
fn cost(mut cluster: Cluster, commands: Vec<Command>) -> (usize, usize) {
    let answer = cluster.submit_with_local_reads(3, commands);
    let taken = round_trips(&mut cluster, |_| answer.lock().is_some());
    assert!(!answer.lock().take().unwrap().unwrap().iter().any(Reply::is_failure));
    let pulled = report(&mut cluster, 3).pulled_keys as usize;
    finish(cluster);
    (taken, pulled)
}

#[test]
fn point_read_fetches_one_node_per_level_unless_it_is_unchanged() {
    for (missed, nodes) in [(set("old", 0..FIELDS), LEVELS), (set("other", 0..1), 0)] {
        let (taken, pulled) = cost(in_handoff(missed), vec![get("old")]);
        assert!(taken <= ORDERING + nodes && pulled == 1 + nodes, "{taken} round trips, {pulled} keys");
    }
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn wide_commands_fetch_a_level_per_round_trip() {
    let singles = || (0..200).map(|field| set("new", field..field + 1)).collect();
    let copy =
        KeyspaceCommand::Copy { source: "new".into(), destination: "copy".into(), database: None, replace: true };
    for (name, commands, passes) in [
        ("HSET", vec![set("new", 0..200)], 1),
        ("pipeline", singles(), 1),
        ("MULTI", vec![transaction(singles())], 1),
        ("COPY", vec![copy.into()], 1),
        ("HGETALL", vec![hash("new", HashOperation::GetAll(Parts::Both))], 2),
    ] {
        let (taken, pulled) = cost(in_handoff(set("new", 0..FIELDS)), commands);
        assert!(taken <= ORDERING + passes * LEVELS && pulled > 100, "{name}: {taken} round trips, {pulled} keys");
    }
}

#[test]
fn commands_on_a_chunked_string_fetch_a_level_per_round_trip() {
    let write = |offset| Command::from(StringCommand::WritePart { key: "new".into(), offset, bytes: "x".into() });
    let singles = || (0..150).map(|number| write(number * 1024)).collect();
    for (name, commands, passes) in [
        ("pipeline", singles(), 1),
        ("MULTI", vec![transaction(singles())], 1),
        ("GET", vec![StringCommand::Read { key: "new".into() }.into()], 2),
    ] {
        let (taken, pulled) = cost(in_handoff(transaction(vec![write(200_000), write(0)])), commands);
        assert!(taken <= ORDERING + passes * LEVELS && pulled > 100, "{name}: {taken} round trips, {pulled} keys");
    }
}

#[test]
fn other_replicas_writes_to_a_collection_share_round_trips() {
    let mut cluster = in_handoff(set("new", 0..FIELDS));
    (0..90).for_each(|field| drop(cluster.execute(1, set("new", field..field + 1))));
    cluster.put(1, "last");
    assert_eq!(report(&mut cluster, 3).pulled_keys, 0, "nobody waits for them");
    let (taken, pulled) = cost(cluster, vec![get("new")]);
    assert!(taken <= ORDERING + 3 * LEVELS && pulled > 90, "{taken} round trips, {pulled} keys");
}

#[test]
fn pops_read_ahead() {
    let list = |operation| Command::from(ListCommand::One { key: "queue".into(), operation });
    for side in [Side::Left, Side::Right] {
        let push = ListOperation::Push { side, elements: vec![vec![0; 200].into(); 200].into(), only_if_exists: false };
        let (taken, _) = cost(in_handoff(list(push)), vec![list(ListOperation::Pop { side, count: None }); 100]);
        assert!(taken <= ORDERING + 2 * LEVELS, "{taken} round trips");
    }
}

#[test]
fn miss_blocks_an_overwrite_of_its_key_and_no_other_key() {
    let mut cluster = in_handoff(set("new", 0..FIELDS));
    call(&mut cluster, 3, hash("new", HashOperation::Length));
    let engine = &cluster.node(3).core.cx.engine;
    assert!(matches!(engine.store().read_local(&get("new"), ReadTime::at(0)), Err(Fault::Missing(_))));
    assert!(matches!(engine.store().pin(Instance::ZERO, 0).read(&get("new")), Err(Fault::Missing(_))));
    let loses = cluster.loses.replace(|message| matches!(message, PeerMessage::Handoff(_)));
    call(&mut cluster, 1, set("new", 0..1));
    let overwrite = cluster.write(3, "new");
    cluster.put(3, "other");
    cluster.run(20);
    assert!(overwrite.lock().is_none());
    assert!(cluster.node(3).out_of_order_counts().misses <= 2, "a waiting command is not evaluated again");
    cluster.loses = loses;
    cluster.until("it is answered", |_| overwrite.lock().is_some());
    finish(cluster);
}

#[test]
fn anchor_that_a_transaction_rewrites_and_deletes_stays_deleted() {
    let mut cluster = in_handoff(set("new", 0..200));
    let rename = KeyspaceCommand::Rename { source: "new".into(), destination: "renamed".into(), replace: true };
    let delete = hash("renamed", HashOperation::Delete { fields: fields(0..200) });
    call(&mut cluster, 3, transaction(vec![rename.into(), delete]));
    finish(cluster);
}

#[test]
fn deleted_nodes_stay_deleted_across_a_second_cut() {
    for between in [set("new", 100..400), DatabaseCommand::FlushAll.into()] {
        let mut cluster = in_handoff(set("new", 0..500));
        call(&mut cluster, 3, hash("new", HashOperation::Delete { fields: fields(0..480) }));
        call(&mut cluster, 1, between);
        let first = report(&mut cluster, 3).instance;
        cluster.until("the donor times out", |cluster| report(cluster, 3).instance > first);
        assert_eq!(call(&mut cluster, 3, set("new", 0..100)), Reply::Integer(100));
        finish(cluster);
    }
}

#[test]
fn node_longer_than_any_string_is_handed_off() {
    let value = Bytes::from(vec![1; MAX_VALUE_LEN as usize]);
    let mut cluster = in_handoff(hash("new", HashOperation::Create { field: "7".into(), value: value.clone() }));
    assert!(call(&mut cluster, 3, get("new")) == Reply::Bytes(value));
    finish(cluster);
}

#[test]
fn node_that_the_donor_lacks_is_corruption() {
    let mut cluster = start(3);
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    call(&mut cluster, 1, set("new", 0..200));
    cluster.check_equal(&[1, 2]);
    for number in [1, 2] {
        let (mut nodes, core) = (Vec::new(), &cluster.node(number).core);
        for segment in (0..ENGINE.segments).map(skink_engine::key::SegmentId) {
            let listed = core.cx.engine.store().handoff_receiver().keys_between(
                segment,
                0..1 << 32,
                1 << 20,
                Instance::MAX,
                &mut |_, key| {
                    nodes.extend(key.filter(|key| key.space == Space::NODES).map(|key| key.to_buf()));
                },
            );
            listed.unwrap();
        }
        core.cx.engine.store().handoff_receiver().disown(&nodes, core.executed().revision(0)).unwrap();
    }
    restart(&mut cluster);
    cluster.submit_with_local_reads(3, vec![get("new")]);
    cluster.until("it restarts", |cluster| cluster.began_again == [3]);
    let repairs = cluster.node(3).repairs();
    assert!(repairs.repairs().any(|repair| repair.reason.contains("T2")), "{repairs:?}");
}

#[test]
fn few_costly_commands_are_handed_off() {
    let mut cluster = start(3);
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    (0..3).for_each(|_| drop(call(&mut cluster, 1, set("old", 0..FIELDS))));
    cluster.run(30);
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    assert!(report(&mut cluster, 3).is_done);
}

#[test]
fn few_costly_commands_cause_an_early_checkpoint() {
    let mut cluster = start(1);
    cluster.node(1).core.cx.options.checkpoint_replay = Duration::from_millis(5);
    (0..3).for_each(|_| drop(call(&mut cluster, 1, set("old", 0..FIELDS))));
    cluster.run(20);
    assert!(cluster.node(1).core.cx.engine.checkpoints().last_checkpoint() > Instance::ZERO);
}
