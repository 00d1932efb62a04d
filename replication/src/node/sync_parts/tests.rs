//! Parts make the sync that they were of, or none.

use super::{Gathered, SyncPart, SyncParts};
use crate::header::{BatchId, Content, Digests, Header, KeyDigests, Touch};
use crate::node::message::PeerMessage;
use crate::paxos::{Ballot, Entry, Envelope, MAX_LEN, Message, Sequence, SessionNumber, Sync};
use crate::wire::WireVersion;
use proptest::prelude::*;
use skink_engine::position::Instance;

/// The leader's sync with this number, of batches with so many keys.
pub(in crate::node) fn sync(number: u64, keys: &[u32]) -> Envelope {
    let entry = |(keys, sequence): (&u32, u64)| {
        let digests = Digests::Keys(KeyDigests::new((0..*keys).map(|digest| (digest, Touch::Write))));
        let content = Content::Commands { payload_len: 9, payload_crc: 7, digests };
        Entry::Header(Header { id: BatchId { proxy: 1, incarnation: number, sequence }, time_ms: 5, content }.into())
    };
    let entries = keys.iter().zip(1..).map(entry).collect();
    let sync = Sync { after: Instance::ZERO, gap_end: None, entries, stop_sign: None };
    let sequence = Sequence { sync: number, number: 1 };
    let message = Message::AcceptSync { ballot: Ballot::NONE, sequence, decided: Instance::ZERO, sync };
    Envelope { configuration: 1, session: SessionNumber::new(2), message }
}

fn parts(mut envelope: Envelope, part_len: u64) -> Vec<SyncPart> {
    let version = WireVersion::NEWEST;
    let encoded = SyncParts::take(&mut envelope, part_len, version).unwrap();
    let decoded = encoded.map(|(head, body)| match PeerMessage::decode(&[&head, &body[..]].concat().into(), version) {
        Ok(PeerMessage::SyncPart(part)) => part,
        other => panic!("{other:?}"),
    });
    decoded.collect()
}

#[test]
fn a_short_sync_stays_whole_and_so_does_any_for_the_version_before() {
    for (keys, version) in [(&[][..], 2), (&[1, 1], 2), (&[900], 2), (&[900, 900], 1)] {
        let mut envelope = sync(1, keys);
        assert!(SyncParts::take(&mut envelope, 1000, WireVersion::new(version)).is_none());
        assert_eq!(envelope, sync(1, keys));
    }
}

#[test]
fn parts_that_are_lost_repeated_or_of_another_sync_make_none() {
    let [one, other] = [1, 2].map(|number| parts(sync(number, &[1; 3]), 1));
    let mut no_sync = one[0].clone();
    no_sync.envelope.message = Message::PrepareRequest { ballot: Ballot::NONE };
    for came in [&[&one[1]][..], &[&one[0], &one[2]], &[&one[0], &one[0]], &[&one[0], &other[1]], &[&no_sync]] {
        let mut gathered = Gathered::default();
        let results: Vec<_> = came.iter().map(|part| gathered.add((*part).clone(), 1)).collect();
        assert!(matches!(results[..], [Err(_)] | [Ok(None), Err(_)]), "{results:?}");
        assert!(gathered.entries.is_empty());
    }
}

#[test]
fn no_more_is_gathered_than_a_message_may_have() {
    let mut gathered = Gathered::default();
    let taken = parts(sync(1, &[1; 4]), 1).into_iter().map(|part| gathered.add(part, MAX_LEN / 2).is_ok());
    assert!(taken.eq([true, true, false, false]));
}

proptest! {
    #[test]
    fn the_last_part_gives_the_sync(keys in proptest::collection::vec(0_u32..200, 20..60), part_len in 0_u64..1000) {
        let mut gathered = Gathered::default();
        for number in [1, 2] {
            let mut parts = parts(sync(number, &keys), part_len);
            let last = parts.pop().unwrap();
            prop_assert!(parts.into_iter().all(|part| gathered.add(part, 1) == Ok(None)));
            prop_assert_eq!(gathered.add(last, 1), Ok(Some(sync(number, &keys))));
        }
    }
}
