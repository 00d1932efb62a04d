//! Logs that contradict each other after a data directory was rolled back.

use super::cluster::{Cluster, id};
use crate::recovery::RecoveryMode;

/// The roles in a rollback.
struct Roles {
    /// Acknowledged writes together with `rolled_back`, and is the only one that still has them.
    witness: u8,
    rolled_back: u8,
    /// Was down while those writes were made.
    absent: u8,
}

/// Loses `lost` acknowledged writes. Afterwards the witness is down, and the other two serve without them.
fn roll_back(mode: RecoveryMode, lost: usize, witness_checkpoints: bool) -> (Cluster, Roles) {
    let mut cluster = Cluster::of(3, mode);
    cluster.has_rollback = true;
    cluster.put(1, "shared");
    cluster.check_equal(&[1, 2, 3]);
    let witness = cluster.leader().unwrap();
    let (rolled_back, absent) = (witness % 3 + 1, (witness + 1) % 3 + 1);
    cluster.kill(rolled_back);
    let copy = cluster.copy_files(rolled_back);
    cluster.start(rolled_back);
    cluster.until("the follower is back", |cluster| cluster.serves(rolled_back));
    cluster.kill(absent);
    (0..lost).for_each(|number| cluster.put(witness, &format!("lost/{number}")));
    if witness_checkpoints {
        cluster.check_equal(&[witness, rolled_back]);
    }
    cluster.run(50);
    cluster.kill(witness);
    cluster.start_on(rolled_back, copy);
    cluster.start(absent);
    cluster.until("the majority serves", |cluster| cluster.serves(rolled_back) && cluster.serves(absent));
    (cluster, Roles { witness, rolled_back, absent })
}

/// Starts the witness, and checks that it stops without answering a read or accepting the majority's writes.
fn assert_witness_stops(cluster: &mut Cluster, roles: &Roles) {
    let witness = roles.witness;
    cluster.faults.insert(id(witness), None);
    cluster.start(witness);
    let touches = cluster.touches("lost/0");
    let read = cluster.ask(witness, vec![touches]);
    cluster.until("the witness stops", |cluster| !cluster.runs(witness));
    let reason = cluster.faults[&id(witness)].clone().unwrap();
    assert!(reason.contains("log differs from that of a majority at instance"), "{reason}");
    assert!(read.lock().iter().all(|(_, is_answered)| !is_answered));
    cluster.put(roles.absent, "afterwards");
    cluster.check_equal(&[roles.rolled_back, roles.absent]);
    assert_eq!(cluster.node(roles.absent).engine.revision_of(b"lost/0"), None);
}

#[test]
fn replica_that_differs_from_the_majority_stops() {
    for mode in [RecoveryMode::Classic, RecoveryMode::Handoff] {
        // The majority has decided nothing new, less than was lost, or more.
        for (lost, new) in [(1, 0), (5, 2), (1, 1), (2, 150)] {
            for witness_checkpoints in [false, true] {
                let (mut cluster, roles) = roll_back(mode, lost, witness_checkpoints);
                (0..new).for_each(|number| cluster.put(roles.absent, &format!("new/{number}")));
                assert_witness_stops(&mut cluster, &roles);
            }
        }
    }
}

#[test]
fn divergence_is_found_without_log_overlap() {
    let (mut cluster, roles) = roll_back(RecoveryMode::Handoff, 3, true);
    (0..1100).for_each(|number| cluster.put(roles.absent, &format!("new/{}", number % 10)));
    cluster.check_equal(&[roles.rolled_back, roles.absent]);
    for replica in [roles.rolled_back, roles.absent] {
        cluster.kill(replica);
        cluster.start(replica);
    }
    cluster.until("the majority serves", |cluster| cluster.serves(roles.absent));
    assert_witness_stops(&mut cluster, &roles);
}

#[test]
fn two_replicas_that_differ_form_no_quorum() {
    let (mut cluster, roles) = roll_back(RecoveryMode::Handoff, 1, false);
    cluster.put(roles.absent, "new");
    cluster.kill(roles.rolled_back);
    cluster.start(roles.witness);
    let writes = [roles.witness, roles.absent].map(|replica| cluster.write(replica, "never"));
    // Longer than the request timeout, and than the pause before the logs are compared again.
    cluster.run(1200);
    assert!(writes.iter().all(|write| matches!(*write.lock(), Some(Err(_)))));
    assert!(cluster.node(roles.witness).is_state_disputed() && cluster.node(roles.absent).is_state_disputed());
    assert!(!cluster.node(roles.witness).is_ready() && !cluster.node(roles.absent).is_ready());

    cluster.faults.insert(id(roles.witness), None);
    cluster.start(roles.rolled_back);
    cluster.until("the witness stops", |cluster| !cluster.runs(roles.witness));
    cluster.check_equal(&[roles.rolled_back, roles.absent]);
}
