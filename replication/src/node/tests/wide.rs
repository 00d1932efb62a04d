//! Hand-offs in which very many keys are waited for, or are gone.

use super::cluster::{Cluster, id};
use super::handoff::{busy, report, write};
use crate::recovery::RecoveryMode;
use skink_engine::command::Command;

const KEYS: usize = 30_000;

fn key(number: usize) -> String {
    format!("many/{number}")
}

/// Replica 3 has all keys, misses something and many batches, and is back: its hand-off has begun.
fn back_after(missed: Command) -> Cluster {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    let entries = (0..KEYS).map(|number| (key(number).into(), "v".into())).collect();
    let all = cluster.execute(1, Command::PutMany { entries, only_if_none_exists: false });
    cluster.until("it is answered", |_| all.lock().is_some());
    cluster.check_equal(&[1, 2, 3]);
    cluster.run(600);
    cluster.kill(3);
    cluster.execute(1, missed);
    write(&mut cluster, &busy(300));
    cluster.run(30);
    cluster.heal();
    let engine = &cluster.node(3).engine;
    engine.install_all().unwrap();
    engine.refresh_images(0).unwrap();
    (1..=2).for_each(|number| cluster.node(number).options.handoff.per_tick = 1);
    cluster.until("it begins", |cluster| cluster.node(3).handoff().is_some());
    (1..=2).for_each(|number| cluster.node(number).options.handoff.per_tick = 1 << 20);
    cluster
}

/// The most by which something changes in a cycle of replica 3, until all is handed over.
fn most_in_a_cycle(cluster: &mut Cluster, of: impl Fn(&mut Cluster) -> u64) -> u64 {
    let mut most = 0;
    cluster.until("all is handed over", |cluster| {
        // A tick of the cluster would go through many cycles unseen.
        (1..=3).for_each(|number| cluster.node(number).tick().unwrap());
        for number in [1, 2, 3].repeat(500) {
            let before = of(cluster);
            cluster.cycle(id(number));
            most = most.max(of(cluster).abs_diff(before));
        }
        cluster.node(3).handoff().is_some_and(|report| report.is_done)
    });
    most
}

#[test]
fn the_keys_of_a_wide_read_are_asked_for_a_few_hundred_at_a_time() {
    let mut cluster = back_after(Command::Delete { key: key(0).into(), condition: None });
    let touches = cluster.touches_all(&(0..5000).map(key).collect::<Vec<_>>());
    cluster.ask(3, vec![touches]);
    let most = most_in_a_cycle(&mut cluster, |cluster| report(cluster, 3).pulled_keys);
    assert!((1..=512).contains(&most), "{most}");
    assert!(report(&mut cluster, 3).pulled_keys > 4000);
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn what_was_flushed_meanwhile_is_removed_a_few_thousand_keys_at_a_time() {
    let mut cluster = back_after(Command::Flush);
    let most = most_in_a_cycle(&mut cluster, |cluster| cluster.node(3).engine.key_count());
    assert!((1000..10_000).contains(&most), "{most}");
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(cluster.node(3).engine.key_count(), 300);
}
