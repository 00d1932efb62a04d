//! A hand-off that names only what has changed, and where it has to name all.

use super::cluster::Cluster;
use super::handoff::{report, write};
use crate::node::Touches;
use crate::node::handoff::message::{Handoff, changes_removing};
use crate::node::message::PeerMessage;
use crate::recovery::RecoveryMode;
use crate::wire::WireVersion;
use skink_engine::command::{Command, Put, PutMode};
use std::ops::Range;
use std::sync::Arc;

fn keys(numbers: Range<usize>) -> Vec<String> {
    numbers.map(|number| format!("key/{number}")).collect()
}

fn execute(cluster: &mut Cluster, commands: impl Iterator<Item = Command>) {
    let answers: Vec<_> = commands.map(|command| cluster.execute(1, command)).collect();
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
}

fn put(keys: Vec<String>, len: usize) -> impl Iterator<Item = Command> {
    keys.into_iter().map(move |key| Command::Put(Put::new(PutMode::Upsert, key, vec![1_u8; len])))
}

/// Replica 3 has a checkpoint of 1,000 keys, and has missed that 100 of them were removed and 50 others were written.
fn missed(version: u8) -> Cluster {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    execute(&mut cluster, put(keys(0..1000), 900));
    cluster.check_equal(&[1, 2, 3]);
    cluster.node(3).checkpoint(Box::new(|_| ()));
    cluster.run(30);
    cluster.kill(3);
    execute(&mut cluster, keys(0..100).into_iter().map(|key| Command::DeleteMany { keys: vec![key.into()] }));
    write(&mut cluster, &keys(980..1030));
    cluster.check_equal(&[1, 2]);
    cluster.speaks = Some(WireVersion::new(version));
    cluster
}

fn come_back(cluster: &mut Cluster) {
    cluster.run(30);
    cluster.heal();
    cluster.until("it is handed over", |cluster| cluster.node(3).handoff().is_some_and(|report| report.is_done));
    cluster.check_equal(&[1, 2, 3]);
    cluster.is_there(3, &keys(100..1030));
}

#[test]
fn keys_that_are_as_they_were_are_not_named_unless_the_other_one_is_of_the_release_before() {
    for version in [1, 2] {
        let mut cluster = missed(version);
        // Without one of the two kinds, it would never end.
        cluster.loses = Some(match version {
            1 => |message| matches!(message, PeerMessage::Handoff(Handoff::Changes { .. })),
            _ => |message| matches!(message, PeerMessage::Handoff(Handoff::Range { .. })),
        });
        come_back(&mut cluster);
        let report = report(&mut cluster, 3);
        assert_eq!((report.versions, report.keys, report.pulled_keys), (50, 930, 0), "version {version}");
    }
}

#[test]
fn keys_whose_removal_left_no_trace_are_gone_all_the_same() {
    let mut cluster = missed(2);
    // Of another length each time, or they would take the places of those before.
    for len in [908, 916] {
        execute(&mut cluster, put(keys(100..1000), len));
    }
    cluster.check_equal(&[1, 2]);
    for number in [1, 2] {
        let (engine, executed) = (Arc::clone(&cluster.node(number).engine), cluster.node(number).executed());
        while engine.maintain(&|_| ()).unwrap() {}
        let untraced = engine.pin(executed, 0).untraced(engine.hash(b"key/0").segment(2)).unwrap();
        assert!(untraced.get() > 1000, "else nothing is shown");
    }
    come_back(&mut cluster);
}

#[test]
fn and_so_are_those_that_were_removed_before_the_donors_started() {
    let mut cluster = missed(2);
    for number in [1, 2] {
        cluster.node(number).checkpoint(Box::new(|_| ()));
        cluster.run(30);
    }
    for number in [1, 2] {
        cluster.kill(number);
        cluster.start(number);
        cluster.check_equal(&[1, 2]);
    }
    come_back(&mut cluster);
}

#[test]
fn a_donor_that_removes_a_key_of_another_segment_or_too_many_is_left() {
    for (segment, times) in [(1, 1), (0, 20_000)] {
        let mut cluster = missed(2);
        cluster.run(30);
        cluster.heal();
        cluster.until("it has a donor", |cluster| cluster.node(3).handoff().is_some());
        let (before, engine) = (report(&mut cluster, 3), Arc::clone(&cluster.node(3).engine));
        let key = keys(100..200).into_iter().find(|key| engine.hash(key.as_bytes()).segment(2).0 == segment).unwrap();
        let changes = changes_removing(before.instance, 0, vec![key.into(); times]);
        cluster.node(3).handoff_arrived(before.donor, changes).unwrap();
        assert_eq!(report(&mut cluster, 3).segments.0, 0);
        come_back(&mut cluster);
    }
}

/// What goes on beside a hand-off.
#[derive(Clone, Copy, PartialEq)]
enum Beside {
    Nothing,
    Writes,
    /// And at the replica that comes back, a read that needs all keys.
    Range,
    /// And at another one, a command that removes all keys.
    Flush,
    /// And the donor is killed.
    Kill,
}

/// Ticks of a hand-off of 900 KB that may be drawn out to so many, at 32 KiB a tick and giver.
fn ticks_of_a_handoff(spread: u64, beside: Beside) -> usize {
    let mut cluster = missed(2);
    execute(&mut cluster, put(keys(100..1100), 900));
    cluster.run(30);
    for number in [1, 2] {
        let options = &mut cluster.node(number).options.handoff;
        (options.part, options.per_tick, options.spread) = (16 << 10, 32 << 10, spread);
    }
    let mut ticks = (0..1000).map(|tick| {
        if beside != Beside::Nothing {
            let running: Vec<u8> = [1, 2].into_iter().filter(|number| cluster.runs(*number)).collect();
            running.into_iter().for_each(|number| drop(cluster.write(number, "meanwhile")));
        }
        match tick {
            20 => cluster.heal(),
            22 if beside == Beside::Range => drop(cluster.ask(3, vec![Touches::Everything])),
            25 if beside == Beside::Flush => drop(cluster.execute(1, Command::Flush)),
            25 if beside == Beside::Kill => {
                let donor = report(&mut cluster, 3).donor;
                cluster.kill(donor.get());
            }
            _ => {}
        }
        cluster.tick();
        tick >= 20 && cluster.node(3).handoff().is_some_and(|report| report.is_done)
    });
    ticks.position(|is_done| is_done).unwrap() - 20
}

#[test]
fn a_short_handoff_takes_its_time_beside_clients_unless_somebody_waits_for_all_of_it() {
    let cases = [(0, Beside::Writes), (300, Beside::Writes), (300, Beside::Nothing), (300, Beside::Range)];
    let ticks @ [at_once, drawn_out, alone, awaited] = cases.map(|(spread, beside)| ticks_of_a_handoff(spread, beside));
    assert!((2 * at_once..300).contains(&drawn_out) && alone <= at_once + 5, "{ticks:?}");
    assert!(awaited <= at_once + 25 && awaited + 10 < drawn_out, "{ticks:?}");
}

#[test]
fn a_handoff_is_not_drawn_out_where_a_command_touches_everything() {
    let ticks @ [at_once, hurried] = [0, 300].map(|spread| ticks_of_a_handoff(spread, Beside::Flush));
    assert!(hurried <= at_once + 15, "{ticks:?}");
}

#[test]
fn a_second_donor_does_not_draw_it_out_again() {
    let ticks @ [at_once, hurried] = [0, 300].map(|spread| ticks_of_a_handoff(spread, Beside::Kill));
    assert!(hurried <= at_once + 15, "{ticks:?}");
}
