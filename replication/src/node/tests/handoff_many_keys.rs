//! Hand-offs in which very many keys are requested or deleted.

use super::cluster::{Cluster, id};
use super::handoff::{busy, report, write};
use crate::recovery::RecoveryMode;
use skink_engine::command::{Command, DatabaseCommand, KeyspaceCommand, StringCommand};

const KEYS: usize = 30_000;

fn key(number: usize) -> String {
    format!("many/{number}")
}

/// Replica 3 has all keys, misses `missed` and many more batches, restarts, and begins a hand-off.
fn back_after(missed: Command) -> Cluster {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    let entries = (0..KEYS).map(|number| (key(number).into(), "v".into())).collect();
    let all = cluster.execute(1, Command::from(StringCommand::PutMany { entries, only_if_none_exists: false }));
    cluster.until("it is answered", |_| all.lock().is_some());
    cluster.check_equal(&[1, 2, 3]);
    cluster.run(600);
    cluster.kill(3);
    cluster.execute(1, missed);
    write(&mut cluster, &busy(300));
    cluster.run(30);
    cluster.heal();
    let engine = &cluster.node(3).core.cx.engine;
    engine.store().install_all().unwrap();
    engine.checkpoints().images().refresh_images(0).unwrap();
    (1..=2).for_each(|number| cluster.node(number).core.cx.options.handoff.per_tick = 1);
    cluster.until("it begins", |cluster| cluster.node(3).handoff().is_some());
    (1..=2).for_each(|number| cluster.node(number).core.cx.options.handoff.per_tick = 1 << 20);
    cluster
}

/// Returns the largest change of a counter in a single cycle, until the hand-off completes.
fn most_in_a_cycle(cluster: &mut Cluster, of: impl Fn(&mut Cluster) -> u64) -> u64 {
    let mut most = 0;
    cluster.until("all is handed over", |cluster| {
        // A cluster tick would run many cycles without observing them.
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
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn wide_read_pulls_keys_in_bounded_groups() {
    let mut cluster = back_after(Command::from(KeyspaceCommand::Delete { keys: vec![key(0).into()] }));
    let touches = cluster.touches_all(&(0..5000).map(key).collect::<Vec<_>>());
    cluster.ask(3, vec![touches]);
    let most = most_in_a_cycle(&mut cluster, |cluster| report(cluster, 3).pulled_keys);
    assert!((1..=512).contains(&most), "{most}");
    assert!(report(&mut cluster, 3).pulled_keys > 4000);
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn missed_flush_deletes_keys_in_bounded_groups() {
    let mut cluster = back_after(Command::from(DatabaseCommand::FlushAll));
    let most = most_in_a_cycle(&mut cluster, |cluster| cluster.node(3).core.cx.engine.store().key_count());
    assert!((1000..10_000).contains(&most), "{most}");
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(cluster.node(3).core.cx.engine.store().key_count(), 300);
}
