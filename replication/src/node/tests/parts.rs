//! Donors whose parts of segments are read by another thread, which goes on only when the test lets it.

use super::cluster::Cluster;
use super::handoff::{busy, missed, report};
use crate::node::PartReader;
use crate::node::handoff::message::Handoff;
use crate::node::message::PeerMessage;
use crate::wire::WireVersion;
use parking_lot::Mutex;
use skink_engine::position::Instance;
use std::sync::mpsc::{Receiver, sync_channel};

/// Gives a donor a thread that stands still behind each part, until that is received here twice.
fn with_thread(cluster: &mut Cluster, number: u8) -> Receiver<()> {
    let (wakes, woken) = sync_channel(0);
    let wakes = Mutex::new(wakes);
    cluster.node(number).set_part_reader(PartReader::new(move || (0..2).for_each(|_| _ = wakes.lock().send(()))));
    woken
}

/// Waits for the threads, which go on for good by now, between two ticks.
fn finish(cluster: &mut Cluster) {
    cluster.until("it is handed over", |cluster| {
        for number in [1, 2] {
            while cluster.node(number).parts_under_way() > 0 {
                std::thread::yield_now();
                cluster.node(number).give().unwrap();
            }
        }
        cluster.node(3).handoff().is_some_and(|report| report.is_done)
    });
    cluster.check_equal(&[1, 2, 3]);
    cluster.has(3, &busy(500));
}

#[test]
fn clients_and_keys_are_served_while_a_part_is_being_read() {
    let mut cluster = missed(&busy(1000));
    let threads = [1, 2].map(|number| with_thread(&mut cluster, number));
    cluster.run(40);
    let donor = report(&mut cluster, 3).donor.get();
    assert!(cluster.node(donor).parts_under_way() > 0 && !cluster.node(donor).gives(), "nobody spins meanwhile");
    // Whatever is asked for, and however much.
    let instance = report(&mut cluster, 3).instance;
    for from in 1..9 {
        let pull = PeerMessage::Handoff(Handoff::PullRange { instance, base: Instance::MAX, segment: 0, from });
        cluster.say(3, donor, |version| pull.encode(WireVersion::new(version)).0);
    }
    cluster.run(5);
    assert_eq!((cluster.node(donor).parts_under_way(), cluster.node(donor).gives()), (2, false));
    cluster.put(donor, "meanwhile");
    let touches = (0..50).map(|number| cluster.touches(&format!("busy/{number}"))).collect();
    let told = cluster.ask(3, touches);
    cluster.until("keys come", |cluster| report(cluster, 3).pulled_keys > 40 && !told.lock().is_empty());
    assert_eq!(report(&mut cluster, 3).segments.0, 0);
    drop(threads);
    finish(&mut cluster);
}

/// The next donor would begin with the first segment again, and may have such a disk, too.
#[test]
fn a_donor_whose_disk_takes_seconds_for_a_part_is_waited_for_and_one_whose_disk_hangs_is_not() {
    let mut cluster = missed(&busy(1000));
    let threads = [1, 2].map(|number| with_thread(&mut cluster, number));
    cluster.run(40);
    let donor = report(&mut cluster, 3).donor;
    for tick in 0..600 {
        cluster.tick();
        assert_eq!(report(&mut cluster, 3).donor, donor, "after {tick} ticks");
    }
    let is_left = |_| {
        cluster.tick();
        report(&mut cluster, 3).donor != donor
    };
    assert!((0..4000).any(is_left));
    drop(threads);
    finish(&mut cluster);
}

#[test]
fn a_part_that_is_read_for_a_replica_that_went_meanwhile_is_nobodys() {
    let mut cluster = missed(&busy(1000));
    let threads = [1, 2].map(|number| with_thread(&mut cluster, number));
    cluster.run(40);
    let donor = report(&mut cluster, 3).donor.get();
    // The first part is read by now, and the thread does not get to the next one.
    threads[usize::from(donor) - 1].recv().unwrap();
    cluster.run(5);
    cluster.kill(3);
    cluster.put(1, "meanwhile");
    cluster.heal();
    cluster.until("it has another cut", |cluster| cluster.node(3).handoff().is_some());
    cluster.run(5);
    let node = cluster.node(donor);
    let begun = node.parts_under_way();
    assert!(begun > 0);
    // Nothing more is begun, and what was is read.
    node.courtesy.give(usize::MAX / 2);
    drop(threads);
    while node.parts_under_way() > 0 {
        std::thread::yield_now();
        node.give().unwrap();
    }
    // One may be of the new cut.
    assert!(node.outputs.len() < begun, "{} of {begun} are sent", node.outputs.len());
    finish(&mut cluster);
}
