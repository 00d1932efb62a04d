//! Early checkpoints bound the commands that a hot key replays, and spare other workloads and absent peers.

use super::cluster::Cluster;
use crate::core::options::{DEFAULT_CHECKPOINT_LOG_BYTES, RecoveryMode};
use skink_engine::command::{Command, StringCommand};
use skink_engine::position::Instance;
use std::time::Duration;

fn start(members: u8, recovery: RecoveryMode) -> Cluster {
    let mut cluster = Cluster::of(members, recovery);
    for number in 1..=members {
        let options = &mut cluster.node(number).core.cx.options;
        options.checkpoint_log_bytes = DEFAULT_CHECKPOINT_LOG_BYTES;
        options.checkpoint_interval = Duration::from_secs(3600);
    }
    cluster.put(1, "first");
    cluster
}

/// Executes `batches` batches of `len` increments at replica 1. The batches take turns on `keys` keys.
fn increment(cluster: &mut Cluster, batches: usize, len: usize, keys: usize) {
    for batch in 0..batches {
        let command = Command::from(StringCommand::Increment { key: (batch % keys).to_string().into(), by: 1 });
        let commands = (0..len).map(|_| command.clone());
        let answer = cluster.submit(1, commands.collect());
        if len > 1 || (batch + 1) % 100 == 0 {
            cluster.until("the batch is executed", |_| matches!(*answer.lock(), Some(Ok(_))));
        }
    }
    cluster.run(20);
}

fn checkpoint(cluster: &mut Cluster) -> Instance {
    cluster.node(1).core.cx.engine.checkpoints().last_checkpoint()
}

#[test]
#[ignore = "slow: takes several seconds"]
fn hot_key_replays_few_commands_after_a_crash() {
    for (members, batches, len, limit) in [(1, 100, 2000, 80_000), (1, 20_000, 1, 8000), (3, 50, 2000, 80_000)] {
        let mut cluster = start(members, RecoveryMode::OnDemand);
        increment(&mut cluster, batches, len, 1);
        let executed = cluster.node(1).core.executed();
        (1..=members).for_each(|number| cluster.kill(number));
        cluster.heal();
        for number in 1..=members {
            cluster.until("the log is replayed", |cluster| cluster.node(number).core.executed() >= executed);
            let (replayed, ..) = cluster.node(number).counts();
            assert!(replayed <= limit, "replica {number} of {members} replayed {replayed} commands");
        }
    }
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn only_a_hot_key_causes_an_early_checkpoint_even_with_retention() {
    for (keys, retention) in [(50, None), (1, Some(Duration::from_secs(7 * 86_400)))] {
        let mut cluster = start(1, RecoveryMode::OnDemand);
        cluster.node(1).core.cx.engine.archive().set_retention(retention);
        increment(&mut cluster, 50, 2000, keys);
        assert_eq!(checkpoint(&mut cluster) > Instance::ZERO, keys == 1);
    }
}

#[test]
#[ignore = "slow: takes several seconds"]
fn log_is_kept_for_an_absent_peer_until_it_would_use_handoff() {
    let mut cluster = start(3, RecoveryMode::Handoff);
    cluster.kill(2);
    increment(&mut cluster, 42, 2000, 1);
    let first = checkpoint(&mut cluster);
    increment(&mut cluster, 42, 2000, 1);
    assert!(first > Instance::ZERO && checkpoint(&mut cluster) == first);
    increment(&mut cluster, 20, 2, 1);
    assert!(checkpoint(&mut cluster) > first);
}
