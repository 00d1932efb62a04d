//! The paper's two techniques, where no hand-off is asked for: new commands beside old ones, and segments from a donor.

use super::cluster::{Cluster, id};
use super::handoff::{busy, report, write};
use crate::recovery::RecoveryMode;

fn away(missed: usize) -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    write(&mut cluster, &busy(missed));
    cluster
}

#[test]
fn new_commands_of_others_are_executed_beside_old_ones_unless_they_depend_on_them() {
    let mut cluster = away(500);
    (1..=2).for_each(|number| cluster.node(number).options.handoff.per_tick = 1);
    cluster.heal();
    cluster.node(3).engine.install_all().unwrap();
    cluster.put(3, "own");
    cluster.update(1, "busy/100");
    write(&mut cluster, &["free".into()]);
    cluster.run(5);
    cluster.has(3, &["free".into()]);
    assert_eq!(cluster.node(3).new_commands(), 2);
    (1..=2).for_each(|number| cluster.node(number).options.handoff.per_tick = 1 << 20);
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(cluster.node(3).new_commands(), 3);
}

#[test]
fn the_first_answer_comes_before_the_headers_are_written_and_survives_a_power_cut_of_all() {
    let mut cluster = away(500);
    cluster.heal();
    let mut answer = None;
    for number in [1, 2, 3].repeat(30) {
        cluster.cycle(id(number));
        if cluster.node(3).log.defers() && answer.is_none() {
            answer = Some(cluster.write(3, "new"));
        }
    }
    assert!(matches!(*answer.unwrap().lock(), Some(Ok(_))));
    assert!(cluster.node(3).protocol.durable().get() < 500);
    (1..=3).for_each(|number| cluster.power_cut(number));
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    cluster.is_there(3, &["new".into()]);
}

#[test]
fn where_the_own_checkpoint_is_of_no_use_segments_come_from_a_donor() {
    for loses_disk in [false, true] {
        let mut cluster = away(2000);
        cluster.check_equal(&[1, 2]);
        cluster.run(30);
        if loses_disk {
            cluster.start_empty(3, 1)
        } else {
            cluster.heal();
            cluster.put(3, "its reply is not lost");
        }
        cluster.check_equal(&[1, 2, 3]);
        assert!(report(&mut cluster, 3).is_done);
        assert_eq!(cluster.node(3).transfer(), None);
    }
}

#[test]
fn with_an_empty_disk_speedy_answers_before_the_old_commands_are_executed() {
    let mut cluster = Cluster::of(3, RecoveryMode::Speedy);
    cluster.put(3, "of the old disk");
    cluster.kill(3);
    write(&mut cluster, &busy(500));
    (1..=2).for_each(|number| cluster.node(number).options.handoff.per_tick = 1);
    cluster.start_empty(3, 1);
    cluster.until("it takes requests", |cluster| cluster.node(3).is_ready());
    cluster.put(3, "of the new disk");
    assert!(cluster.node(3).lag() > 300, "{}", cluster.node(3).lag());
    cluster.power_cut(3);
    (1..=2).for_each(|number| cluster.node(number).options.handoff.per_tick = 1 << 20);
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    cluster.put(3, "of its next start");
    cluster.is_there(1, &["of the old disk", "of the new disk", "of its next start"].map(String::from));
}

#[test]
fn until_all_segments_are_installed_nothing_is_executed_in_order_while_a_client_waits_for_a_payload() {
    let mut cluster = Cluster::new(3);
    cluster.check_equal(&[1, 2, 3]);
    write(&mut cluster, &vec!["in its own log".into(); 50]);
    (0..2).for_each(|_| cluster.put(3, "in its own log"));
    cluster.kill(3);
    write(&mut cluster, &busy(300));
    cluster.heal();
    let touches = cluster.touches("busy/299");
    cluster.ask(3, vec![touches]);
    for number in [1, 2, 3].repeat(100) {
        if !cluster.node(3).execution.early.expects_payload() {
            cluster.cycle(id(number));
        }
    }
    cluster.node(3).execution.has_answered = true;
    let before = cluster.node(3).executed();
    cluster.node(3).execution.plan.index(usize::MAX, before);
    cluster.node(3).execute_ready().unwrap();
    assert_eq!(cluster.node(3).executed(), before);
    cluster.node(3).execution.are_installed = true;
    cluster.node(3).execute_ready().unwrap();
    assert!(cluster.node(3).executed() > before);
}

#[test]
fn behind_the_first_answer_the_headers_wait_a_little_for_a_payload_that_a_client_needs() {
    let mut cluster = away(500);
    cluster.heal();
    let touches = cluster.touches("busy/499");
    cluster.ask(3, vec![touches]);
    for number in [1, 2, 3].repeat(100) {
        if !cluster.node(3).execution.early.expects_payload() {
            cluster.cycle(id(number));
        }
    }
    let node = cluster.node(3);
    node.execution.has_answered = true;
    let are_due = [(); 4].map(|()| {
        node.log.tick().unwrap();
        node.is_write_due()
    });
    assert_eq!(are_due, [false, false, false, true]);
}
