//! Standalone mode: no OmniPaxos instance and no votes, but the same log.

use super::cluster::{Cluster, at};
use crate::paxos::{Effect, Event, Leadership, MembershipChange, Options, ReadId, ReplicaId};

fn index_of(cluster: &Cluster, read: u64) -> Option<u64> {
    let read = ReadId::new(read);
    (0..100).find(|index| cluster.has_effect(0, |it| *it == Effect::ReadIndex { read, index: at(*index) }))
}

#[test]
fn durable_entries_are_decided() {
    let mut cluster = Cluster::new(1, Options::default());
    assert_eq!(cluster.protocol(0).leadership(), Leadership::Leads);
    cluster.store(0, 1);
    cluster.propose(0, 1);
    assert!(cluster.delivered(0).is_empty(), "O1: it is not durable yet");
    cluster.event(0, Event::ReadArrived { read: ReadId::new(1) });
    cluster.sync(0);
    assert_eq!(cluster.delivered(0), [1]);
    cluster.event(0, Event::ReadArrived { read: ReadId::new(2) });
    assert_eq!([index_of(&cluster, 1), index_of(&cluster, 2)], [Some(0), Some(1)], "no confirmation is needed");
}

#[test]
fn restart_recovers_from_any_retained_checkpoint() {
    let mut cluster = Cluster::new(1, Options { kept_entries: 0, ..Options::default() });
    (1..=3).for_each(|sequence| cluster.write(0, sequence, &[0]));
    let older = cluster.checkpoint(0);
    (4..=6).for_each(|sequence| cluster.write(0, sequence, &[0]));
    // Executed entries are dropped from memory.
    cluster.protocol(0).executed(at(5));
    assert_eq!(cluster.protocol(0).log.lock().base(), 5);
    let newest = cluster.checkpoint(0);
    cluster.write(0, 7, &[0]);
    cluster.store(0, 8);
    cluster.propose(0, 8);
    let durable = cluster.frames(0).len() - 1;
    for (checkpoint, expected) in [(newest, vec![7]), (older, vec![4, 5, 6, 7])] {
        cluster.restart(0, Some(durable), Some(checkpoint));
        cluster.take(0);
        assert_eq!(cluster.delivered(0), expected);
        assert_eq!(cluster.protocol(0).leadership(), Leadership::Leads);
    }
    cluster.write(0, 9, &[0]);
    assert_eq!(cluster.delivered(0), [4, 5, 6, 7, 9]);
}

#[test]
fn nothing_follows_stop_sign() {
    let mut cluster = Cluster::new(1, Options::default());
    let change = MembershipChange::Add { replica: ReplicaId::new(2).unwrap(), address: "b:1".into() };
    let next = change.stop_sign(cluster.protocol(0).configuration()).unwrap();
    assert_eq!(cluster.protocol(0).try_reconfigure(&next), Ok(()));
    assert!(cluster.protocol(0).try_reconfigure(&next).is_err(), "only one stop sign");
    cluster.store(0, 1);
    cluster.propose(0, 1);
    cluster.take(0);
    cluster.sync(0);
    assert!(cluster.delivered(0).is_empty());
    assert_eq!(cluster.protocol(0).decided(), at(1));
}
