//! Secondary donors, which share the transfer with the primary donor.

use super::cluster::{Cluster, id};
use super::handoff::{busy, missed, report, slow, write};
use crate::core::peers::message::handoff::Handoff;
use skink_engine::command::{Command, KeyspaceCommand, Precondition, Put, PutMode, StringCommand, Transaction};
use skink_engine::position::Instance;
use std::sync::Arc;

fn has_secondary_donors(cluster: &mut Cluster) -> bool {
    cluster.node(3).handoff().is_some_and(|report| report.secondary_bytes > 0)
}

#[test]
fn two_donors_with_different_cuts_give_consistent_state() {
    let mut cluster = missed(&busy(900));
    slow(&mut cluster);
    cluster.until("a donor has a cut", |cluster| cluster.node(3).handoff().is_some());
    let donor = report(&mut cluster, 3).donor.get();
    // These may reach the secondary donor before or after its cut; either way each increment applies once.
    let add =
        |number: usize| Command::from(StringCommand::Increment { key: format!("count/{}", number % 7).into(), by: 1 });
    let added: Vec<_> = (0..60).map(|number| cluster.execute(donor, add(number))).collect();
    let removed: Vec<_> = (0..40)
        .map(|number| {
            cluster
                .execute(donor, Command::from(KeyspaceCommand::Delete { keys: vec![format!("busy/{number}").into()] }))
        })
        .collect();
    cluster.until("a secondary donor sends", has_secondary_donors);
    cluster.until("all is answered", |_| added.iter().chain(&removed).all(|answer| answer.lock().is_some()));
    cluster.check_equal(&[1, 2, 3]);
    let report = report(&mut cluster, 3);
    assert!(report.is_done && report.secondary_bytes < report.bytes, "{report:?}");
}

/// A command decided before a key's deletion must see the key, even on a replica that executes it later.
#[test]
fn secondary_donor_without_tombstones_sends_nothing() {
    let mut cluster = missed(&busy(900));
    for number in [1, 2] {
        let options = &mut cluster.node(number).core.cx.options.handoff;
        (options.part, options.per_tick) = (1, 1);
    }
    cluster.until("both donors send", has_secondary_donors);
    let before = report(&mut cluster, 3);
    let (donor, helper) = (before.donor.get(), 3 - before.donor.get());
    // Pick the last key of its segment, which is transferred late.
    let engine = Arc::clone(&cluster.node(helper).core.cx.engine);
    let hash = |key: &str| engine.store().hash(key.as_bytes().into());
    let last = busy(500).into_iter().max_by_key(|key| hash(key).digest()).unwrap();
    let segment = hash(&last).segment(2);
    let if_it_is_gone = Command::from(Transaction {
        preconditions: vec![Precondition { key: last.clone().into(), revision: None }],
        commands: vec![Command::from(Put::new(PutMode::Upsert, "witness", "it was gone"))],
        all_or_nothing: true,
        guard: None,
        drafted: None,
    });
    let mut answers = vec![cluster.execute(donor, if_it_is_gone)];
    answers.push(cluster.execute(donor, Command::from(KeyspaceCommand::Delete { keys: vec![last.clone().into()] })));
    // Create enough garbage for the secondary donor to compact the segment.
    let large = (0..).map(|number| format!("large/{number}")).find(|key| hash(key).segment(2) == segment).unwrap();
    for number in 0..400 {
        // Vary the length, or the value would be updated in place.
        let value = vec![1_u8; 900 + 8 * (number % 2)];
        answers.push(cluster.execute(donor, Command::from(Put::new(PutMode::Upsert, large.clone(), value))));
    }
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    cluster.until("the helper has it", |cluster| cluster.node(helper).executed() == cluster.node(donor).executed());
    while engine.maintenance().maintain(&|_| ()).unwrap() {}
    let tombstone_horizon = engine.store().pin(before.instance, 0).tombstone_horizon(segment).unwrap();
    assert!(tombstone_horizon > before.instance, "test precondition");
    cluster.node(helper).core.cx.options.handoff.per_tick = 1 << 20;
    let node = cluster.node(3);
    node.recovery.phase().handoff().unwrap().request_secondary(&mut node.core.cx, id(helper));
    cluster.run(30);
    cluster.node(donor).core.cx.options.handoff.per_tick = 1 << 20;
    cluster.check_equal(&[1, 2, 3]);
    assert!(engine.store().read(b"witness".into(), 0, |it| it.is_none()).unwrap());
    assert_eq!(report(&mut cluster, 3).instance, before.instance, "it is the same hand-off");
}

/// Without intervening writes both cuts have the same instance, so releasing one would release both.
#[test]
fn promoted_secondary_donor_keeps_its_cut() {
    let mut cluster = missed(&busy(900));
    slow(&mut cluster);
    cluster.until("a secondary donor sends", has_secondary_donors);
    let before = report(&mut cluster, 3);
    let helper = 3 - before.donor.get();
    let executed = cluster.node(helper).executed();
    // Its answer to an earlier request arrives late.
    let late = |cluster: &mut Cluster, snapshot_index: Instance| {
        let helps = Handoff::SecondaryPinned { snapshot_index, instance: executed };
        cluster.node(3).inject(id(helper), helps).unwrap();
        cluster.node(3).take_outputs().len()
    };
    cluster.node(3).take_outputs();
    assert_eq!(late(&mut cluster, before.instance.next()), 1, "help for another hand-off is refused");
    cluster.kill(before.donor.get());
    cluster.node(3).tick().unwrap();
    assert!(!cluster.node(3).take_outputs().is_empty(), "the other one is asked");
    assert_eq!(late(&mut cluster, before.instance), 0);
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn donor_takes_over_from_failed_secondary() {
    let mut cluster = missed(&busy(900));
    slow(&mut cluster);
    cluster.until("a secondary donor sends", has_secondary_donors);
    let before = report(&mut cluster, 3);
    cluster.kill(3 - before.donor.get());
    cluster.until("it is handed over", |cluster| cluster.node(3).handoff().is_some_and(|it| it.is_done));
    let after = report(&mut cluster, 3);
    assert_eq!((after.donor, after.instance), (before.donor, before.instance), "it is the same hand-off");
    write(&mut cluster, &[]);
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
}
