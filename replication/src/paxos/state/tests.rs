//! Unit tests of the in-memory Paxos state.

use super::{BatchId, Configuration, DurableState, Entry, LogPosition, LogState, ReplicaId, Rules};
use crate::types::header::{Content, Digests, Header, KeyDigests};
use skink_engine::command::Access;
use skink_engine::position::Instance;
use std::sync::Arc;

#[test]
fn truncated_entries_are_retained_until_truncation_is_durable() {
    let configuration = Configuration::new(1, vec![ReplicaId::FIRST], Instance::ZERO).unwrap();
    let mut state = LogState::new(DurableState::empty(configuration), Rules::default());
    let accept = |state: &mut LogState, sequence| {
        let (id, position) = (BatchId { proxy: 1, incarnation: 1, sequence }, LogPosition::new(sequence));
        let content = Content::Commands {
            guard: None,
            payload_len: 1,
            payload_crc: 0,
            max_written: 0,
            work: 0,
            digests: Digests::Everything,
        };
        state.add_payload(id, position);
        state.append(vec![Entry::Header(Header { id, time_ms: 0, content }.into())]);
        (state.close_cycle().unwrap().0, Some(position))
    };
    let (first, second) = (accept(&mut state, 1), accept(&mut state, 2));
    state.advance_durable(second.0);
    state.cut(0);
    let other = accept(&mut state, 3);
    assert_eq!((state.needed_cycle(0), state.needed_payload(0, false)), first);
    state.advance_durable(other.0);
    assert_eq!((state.needed_cycle(0), state.needed_payload(0, false)), other);
}

/// The files before the previous cut may be gone by the time the new one is durable.
#[test]
fn pinning_ignores_payloads_before_last_cut() {
    let configuration = Configuration::new(1, vec![ReplicaId::FIRST], Instance::ZERO).unwrap();
    let mut state = LogState::new(DurableState::empty(configuration), Rules::default());
    for sequence in [10, 30] {
        state.add_payload(BatchId { proxy: 1, incarnation: 1, sequence }, LogPosition::new(sequence));
    }
    state.set_read_from(LogPosition::new(20));
    assert_eq!(state.needed_payload(0, true), Some(LogPosition::new(30)));
}

#[test]
fn max_encoded_len_is_tight_upper_bound() {
    let configuration = Configuration::new(1, vec![ReplicaId::FIRST], Instance::ZERO).unwrap();
    let mut state = LogState::new(DurableState::empty(configuration), Rules::default());
    let id = BatchId { proxy: u32::MAX, incarnation: u64::MAX, sequence: u64::MAX };
    state.add_payload(id, LogPosition::ZERO);
    for keys in [1 << 20, 0, 50] {
        let digests = Digests::Keys(KeyDigests::new((0..keys).map(|digest| (digest, Access::Write))));
        let content = Content::Commands {
            guard: None,
            payload_len: u32::MAX,
            payload_crc: u32::MAX,
            max_written: 0,
            work: 0,
            digests,
        };
        state.append(vec![Entry::Header(Header { id, time_ms: u64::MAX, content }.into())]);
    }
    for from in 0..=3 {
        let len = state.entries_from(from).map(Entry::encoded_len).sum::<usize>() as u64;
        assert!((len..=len + 3 * Entry::MAX_FIXED_LEN).contains(&state.max_encoded_len(from)), "from {from}");
    }
}

#[test]
fn checkpointed_entries_are_freed_incrementally() {
    let configuration = Configuration::new(1, vec![ReplicaId::FIRST], Instance::ZERO).unwrap();
    let mut state = LogState::new(DurableState::empty(configuration), Rules::default());
    let header = |sequence| {
        let id = BatchId { proxy: 1, incarnation: 1, sequence };
        Arc::new(Header { id, time_ms: 0, content: Content::CheckpointMarker })
    };
    let headers: Vec<_> = (1..=10).map(header).collect();
    let entries = |from: usize| headers[from..].iter().cloned().map(Entry::Header);
    let held = || headers.iter().filter(|header| Arc::strong_count(header) > 1).count();
    state.append(entries(0).collect());
    state.set_decided(10);
    let cycle = state.close_cycle().unwrap().0;
    state.advance_durable(cycle);
    state.drop_below(6);
    assert!(state.entries_from(0).cloned().eq(entries(6)));
    assert_eq!((held(), state.free_dropped(4), held()), (10, true, 6));
    state.drop_below(9);
    assert_eq!(held(), 4, "nothing piles up");
    assert_eq!((state.free_dropped(4), state.free_dropped(4), held()), (true, false, 1));
    assert!(state.entries_from(0).cloned().eq(entries(9)));
}
