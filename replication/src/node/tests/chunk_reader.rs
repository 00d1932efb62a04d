//! Donors that read hand-off chunks on a separate thread, which the test controls.

use super::cluster::Cluster;
use super::handoff::{busy, missed, report};
use crate::core::peers::message::handoff::Handoff;
use crate::node::ChunkReader;
use crate::node::message::PeerMessage;
use crate::types::wire::WireVersion;
use parking_lot::Mutex;
use skink_engine::position::Instance;
use std::sync::mpsc::{Receiver, sync_channel};

/// Gives a donor a reader thread that blocks after each chunk until the test receives twice from the returned channel.
fn with_thread(cluster: &mut Cluster, number: u8) -> Receiver<()> {
    let (wakes, woken) = sync_channel(0);
    let wakes = Mutex::new(wakes);
    cluster
        .node(number)
        .donor
        .handoff
        .set_reader(ChunkReader::new(move || (0..2).for_each(|_| _ = wakes.lock().send(()))));
    woken
}

/// Completes the hand-off, waiting between ticks for the reader threads, which are no longer blocked.
fn finish(cluster: &mut Cluster) {
    cluster.until("it is handed over", |cluster| {
        for number in [1, 2] {
            while cluster.node(number).donor.handoff.chunks_in_flight() > 0 {
                std::thread::yield_now();
                cluster.node(number).serve_handoffs().unwrap();
            }
        }
        cluster.node(3).handoff().is_some_and(|report| report.is_done)
    });
    cluster.check_equal(&[1, 2, 3]);
    cluster.has(3, &busy(500));
}

#[test]
fn donor_serves_while_chunk_is_being_read() {
    let mut cluster = missed(&busy(1000));
    let threads = [1, 2].map(|number| with_thread(&mut cluster, number));
    cluster.run(40);
    let donor = report(&mut cluster, 3).donor.get();
    assert!(
        cluster.node(donor).donor.handoff.chunks_in_flight() > 0 && !cluster.node(donor).has_chunk_to_send(),
        "the donor must not spin"
    );
    // The number of chunks in flight stays bounded however many are requested.
    let instance = report(&mut cluster, 3).instance;
    for from in 1..9 {
        let pull = PeerMessage::Handoff(Handoff::PullRange { instance, base: Instance::MAX, segment: 0, from });
        cluster.say(3, donor, |version| pull.encode(WireVersion::new(version)).0);
    }
    cluster.run(5);
    assert_eq!(
        (cluster.node(donor).donor.handoff.chunks_in_flight(), cluster.node(donor).has_chunk_to_send()),
        (2, false)
    );
    cluster.put(donor, "meanwhile");
    let touches = (0..50).map(|number| cluster.touches(&format!("busy/{number}"))).collect();
    let told = cluster.ask(3, touches);
    cluster.until("keys come", |cluster| report(cluster, 3).pulled_keys > 40 && !told.lock().is_empty());
    assert_eq!(report(&mut cluster, 3).segments.0, 0);
    drop(threads);
    finish(&mut cluster);
}

/// The next donor would restart from the first segment, and its disk may be just as slow.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn slow_donor_is_kept_and_hung_donor_dropped() {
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
fn chunk_for_departed_replica_is_discarded() {
    let mut cluster = missed(&busy(1000));
    let threads = [1, 2].map(|number| with_thread(&mut cluster, number));
    cluster.run(40);
    let donor = report(&mut cluster, 3).donor.get();
    // The first chunk has been read, and the thread is blocked before the next one.
    threads[usize::from(donor) - 1].recv().unwrap();
    cluster.run(5);
    cluster.kill(3);
    cluster.put(1, "meanwhile");
    cluster.heal();
    cluster.until("it has another cut", |cluster| cluster.node(3).handoff().is_some());
    cluster.run(5);
    let node = cluster.node(donor);
    let begun = node.donor.handoff.chunks_in_flight();
    assert!(begun > 0);
    // Exhaust the throttle so that no new chunk starts, and let the started ones finish.
    node.throttle.charge(usize::MAX / 2);
    drop(threads);
    while node.donor.handoff.chunks_in_flight() > 0 {
        std::thread::yield_now();
        node.serve_handoffs().unwrap();
    }
    // One chunk may belong to the new cut.
    assert!(node.core.cx.outbox.outputs().len() < begun, "{} of {begun} are sent", node.core.cx.outbox.outputs().len());
    finish(&mut cluster);
}
