//! Finalizing an upgrade, and directories that release 0.3.0 has taken over from 0.2.0.

use super::cluster::{Answer, Cluster, ENGINE, id};
use super::handoff::{busy, slow, write};
use crate::batch::BatchOutcome;
use crate::core::options::RecoveryMode;
use crate::node::Output;
use crate::paxos::SessionNumber;
use crate::types::wire::WireVersion;
use skink_engine::command::ClusterVersion::{self, V7, V8};
use skink_engine::command::{Action, DatabaseCommand};
use skink_engine::directory::Format;
use skink_engine::engine::{Engine, EngineOptions};
use skink_engine::position::Instance;
use std::path::Path;
use std::sync::Arc;

pub(super) fn unfinalized(version: ClusterVersion, members: u8, recovery: RecoveryMode) -> Cluster {
    let mut cluster = Cluster::on(members, recovery, |environment| {
        Engine::open(environment.clone(), Path::new("/data"), EngineOptions { version, ..ENGINE }).unwrap();
        Instance::ZERO
    });
    cluster.check_equal(&Vec::from_iter(1..=members));
    cluster.run(20);
    cluster
}

fn finalize(cluster: &mut Cluster, number: u8) -> Answer<BatchOutcome> {
    let answer = Answer::default();
    let told = Arc::clone(&answer);
    cluster.node(number).finalize_upgrade(Box::new(move |outcome| *told.lock() = Some(outcome)));
    answer
}

fn outcome(cluster: &mut Cluster, answer: &Answer<BatchOutcome>) -> Result<(), String> {
    cluster.until("it is answered", |_| answer.lock().is_some());
    answer.lock().take().unwrap().map(drop).map_err(|error| error.to_string())
}

/// Returns the versions of a replica's state, of its `FORMAT` file and of its newest checkpoint.
fn versions(cluster: &mut Cluster, number: u8) -> [ClusterVersion; 3] {
    let engine = &cluster.node(number).core.cx.engine;
    let format = engine.directory().read_format(engine.environment()).unwrap();
    [engine.version(), format.version, engine.checkpoints().newest_checkpoint().unwrap().manifest().settings.version]
}

/// Gives replica 1 a session in which the stopped replica 3 runs the previous release.
fn connect_previous_release(cluster: &mut Cluster) -> SessionNumber {
    let session = SessionNumber::new(1000);
    cluster.node(1).connected(id(3), session, 1, WireVersion::new(7));
    cluster.node(1).take_outputs();
    session
}

#[test]
fn finalization_names_every_member_that_is_not_ready() {
    let mut cluster = unfinalized(V7, 5, RecoveryMode::Handoff);
    cluster.kill(3);
    cluster.kill(4);
    cluster.check_equal(&[1, 2, 5]);
    connect_previous_release(&mut cluster);
    finalize(&mut cluster, 1);
    let outputs = cluster.node(1).take_outputs();
    let [Output::Answer(_, Err(error))] = &outputs[..] else { panic!("it must refuse, and send nothing") };
    assert!(error.to_string().contains(": replica 3 runs an older release, replica 4 is unreachable;"), "{error}");
}

#[test]
fn finalization_is_refused_if_it_would_be_left_pending() {
    let mut cluster = unfinalized(V7, 3, RecoveryMode::Handoff);
    // The sessions stay open, but no status has arrived for a second.
    cluster.advance_clock(1, 1000);
    cluster.node(1).tick().unwrap();
    let answer = finalize(&mut cluster, 1);
    assert!(outcome(&mut cluster, &answer).unwrap_err().contains("replica 2 is unreachable"));

    cluster.run(50);
    cluster.leave_free(2, 0);
    let answer = finalize(&mut cluster, 2);
    assert!(outcome(&mut cluster, &answer).unwrap_err().starts_with("the disk is full"));
    assert_eq!(versions(&mut cluster, 3), [V7; 3]);
}

#[test]
fn client_command_of_newer_version_is_refused_until_finalization() {
    let mut cluster = unfinalized(V7, 3, RecoveryMode::Handoff);
    let answer = cluster.execute(1, Action::Finalize(V8).into());
    assert!(outcome(&mut cluster, &answer).unwrap_err().contains("skink upgrade --finalize"));
    assert_eq!(versions(&mut cluster, 1), [V7; 3]);
    let answer = finalize(&mut cluster, 1);
    outcome(&mut cluster, &answer).unwrap();
    for command in [Action::Finalize(V8).into(), DatabaseCommand::FlushAll.into()] {
        let answer = cluster.execute(1, command);
        outcome(&mut cluster, &answer).unwrap();
    }
    cluster.power_cut(1);
    cluster.start(1);
    assert_eq!(versions(&mut cluster, 1), [V7, V8, V7], "replay begins at the checkpoint's version");
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(versions(&mut cluster, 1), [V8; 3]);
}

#[test]
fn replica_that_misses_finalization_gets_version_with_state() {
    for recovery in RecoveryMode::ALL {
        let mut cluster = unfinalized(V7, 3, recovery);
        let answer = finalize(&mut cluster, 1);
        cluster.kill(3);
        outcome(&mut cluster, &answer).unwrap();
        write(&mut cluster, &busy(1000));
        cluster.check_equal(&[1, 2]);
        cluster.heal();
        cluster.check_equal(&[1, 2, 3]);
        assert_eq!(versions(&mut cluster, 3), [V8; 3], "{recovery:?}");
        assert!(recovery != RecoveryMode::Handoff || cluster.node(3).handoff().is_some());
    }
}

#[test]
fn finalization_during_handoff_takes_effect_after_it() {
    let mut cluster = unfinalized(V7, 3, RecoveryMode::Handoff);
    cluster.kill(3);
    write(&mut cluster, &busy(1000));
    cluster.check_equal(&[1, 2]);
    slow(&mut cluster);
    cluster.heal();
    cluster.until("the hand-off begins", |cluster| cluster.node(3).handoff().is_some());
    cluster.until("both are in contact", |cluster| cluster.node(1).core.cx.are_in_contact(id(1), id(3)));
    let answer = finalize(&mut cluster, 1);
    outcome(&mut cluster, &answer).unwrap();
    assert!(!cluster.node(3).handoff().unwrap().is_done);
    assert_eq!(versions(&mut cluster, 3), [V7; 3]);
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(versions(&mut cluster, 3), [V8; 3]);
}

#[test]
fn session_with_previous_release_ends_at_finalization() {
    let mut cluster = unfinalized(V7, 3, RecoveryMode::Handoff);
    cluster.kill(3);
    let session = connect_previous_release(&mut cluster);
    let node = cluster.node(1);
    for (version, is_open) in [(V7, true), (V8, false)] {
        node.core.cx.engine.record_version(version).unwrap();
        node.end_cycle().unwrap();
        assert_eq!(node.core.cx.peers.is_open(id(3), session), is_open);
    }
}

/// Restarts a cluster whose checkpoints differ by one write. Returns whether the lagging replica received state.
fn receives_state(recovery: RecoveryMode, is_upgrade: bool) -> bool {
    let mut cluster = Cluster::of(3, recovery);
    cluster.put(1, "before");
    let leader = cluster.leader().unwrap();
    let lagging = leader % 3 + 1;
    let stop = |cluster: &mut Cluster, number| {
        let engine = &cluster.node(number).core.cx.engine;
        if is_upgrade {
            let format = Format { upgraded_at: engine.checkpoints().last_checkpoint(), ..*engine.format() };
            engine.directory().write_format(engine.environment(), &format).unwrap();
        }
        cluster.kill(number);
    };
    cluster.node(leader).checkpoint(Box::new(|_| ()));
    cluster.run(20);
    stop(&mut cluster, lagging);
    // The write shares a WAL frame with the marker, so a restart reads it again.
    cluster.write(leader, "missed");
    cluster.node(leader).checkpoint(Box::new(|_| ()));
    cluster.run(20);
    (1..=3).filter(|number| *number != lagging).for_each(|number| stop(&mut cluster, number));
    (1..=3).for_each(|number| cluster.start(number));
    cluster.until("all serve", |cluster| (1..=3).all(|number| cluster.serves(number)));
    cluster.put(leader, "after");
    cluster.check_equal(&[1, 2, 3]);
    cluster.node(lagging).transfer().is_some() || cluster.node(lagging).handoff().is_some()
}

#[test]
fn lagging_replica_receives_state_instead_of_old_commands() {
    for recovery in RecoveryMode::ALL {
        assert!(!receives_state(recovery, false), "{recovery:?}: after a plain restart, the write is replayed");
        assert!(receives_state(recovery, true), "{recovery:?}");
    }
}
