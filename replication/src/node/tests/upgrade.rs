//! A lagging replica after an upgrade, when its peers' logs still hold the commands that it missed.

use super::cluster::Cluster;
use crate::core::options::RecoveryMode;

/// Restarts a cluster whose checkpoints differ by one write. Returns whether the lagging replica received state.
fn receives_state(recovery: RecoveryMode, is_upgrade: bool) -> bool {
    let mut cluster = Cluster::of(3, recovery);
    cluster.put(1, "before");
    let leader = cluster.leader().unwrap();
    let lagging = leader % 3 + 1;
    let stop = |cluster: &mut Cluster, number| {
        let engine = &cluster.node(number).core.cx.engine;
        if is_upgrade {
            engine.directory().upgrade(engine.environment(), engine.last_checkpoint()).unwrap();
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
