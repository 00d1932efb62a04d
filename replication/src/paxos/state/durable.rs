//! The Paxos state recovered at startup.

use crate::paxos::{Ballot, Configuration, CycleNumber, Delivered, Entry, ReplicaId, StopSign};
use crate::types::header::BatchId;
use rustc_hash::FxHashMap;
use skink_engine::position::LogPosition;
use std::collections::BTreeMap;

/// The Paxos state recovered at startup; empty for a new member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DurableState {
    pub(in crate::paxos) configuration: Configuration,
    pub(in crate::paxos) base: usize,
    pub(in crate::paxos) decided: usize,
    pub(in crate::paxos) promise: Ballot,
    pub(in crate::paxos) accepted_round: Ballot,
    pub(in crate::paxos) stop_sign: Option<StopSign>,
    pub(in crate::paxos) incarnations: BTreeMap<ReplicaId, u64>,
    pub(in crate::paxos) entries: Vec<(Entry, CycleNumber)>,
    pub(in crate::paxos) payloads: FxHashMap<BatchId, LogPosition>,
    pub(in crate::paxos) last_cycle: CycleNumber,
    pub(in crate::paxos) checkpoint: usize,
    /// Entries above the checkpoint that were decided in earlier configurations.
    pub(in crate::paxos) earlier: Vec<Delivered>,
}

impl DurableState {
    /// Returns the state of a member that has promised and accepted nothing in `configuration`.
    pub fn empty(configuration: Configuration) -> DurableState {
        DurableState {
            configuration,
            base: 0,
            decided: 0,
            promise: Ballot::NONE,
            accepted_round: Ballot::NONE,
            stop_sign: None,
            incarnations: BTreeMap::new(),
            entries: Vec::new(),
            payloads: FxHashMap::default(),
            last_cycle: CycleNumber::default(),
            checkpoint: 0,
            earlier: Vec::new(),
        }
    }
}
