//! The leader's proposal queue: releases each proposal once, in its proxy's sequence order.
//!
//! A batch that overtook an earlier one from its proxy would be ordered but never executed (O3), so a gap blocks all
//! later batches. The proposer resends all unanswered batches from the first one, which closes the gap. A new leader
//! takes the next expected sequence numbers from its whole log, not from the first proposal to arrive, because
//! proposals sent before it became leader are lost.

use crate::constants::sizes::MAX_QUEUED_PROPOSALS;
use crate::paxos::Ballot;
use crate::types::deduplication::{IdWindow, Verdict};
use crate::types::header::{BatchId, Header};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

/// Maximum number of tracked proxies; more than any cluster has.
const MAX_PROXIES: usize = 4096;

#[derive(Default)]
struct ProxyQueue {
    incarnation: u64,
    waiting: BTreeMap<u64, Arc<Header>>,
}

/// The proposals queued at the leader.
#[derive(Default)]
pub(crate) struct ProposalQueue {
    /// The ballot in which this replica leads.
    ballot: Option<Ballot>,
    /// The batch ids that are already in the log.
    placed: IdWindow,
    proxies: HashMap<u32, ProxyQueue>,
    /// The proxy whose batch was ordered last.
    last: u32,
}

impl ProposalQueue {
    /// Drops the queue when leadership is lost. The proposals are resent to the new leader.
    pub(crate) fn clear(&mut self) {
        *self = ProposalQueue::default();
    }

    /// Returns whether the queue has been initialized for this ballot.
    pub(crate) fn has_begun(&self, ballot: Ballot) -> bool {
        self.ballot == Some(ballot)
    }

    /// Initializes the queue for a ballot, with the batch ids that are already in the log.
    pub(crate) fn begin(&mut self, ballot: Ballot, placed: IdWindow) {
        (self.ballot, self.placed) = (Some(ballot), placed);
        let placed = &self.placed;
        self.proxies
            .values_mut()
            .for_each(|proposal_queue| proposal_queue.waiting.retain(|_, header| !placed.is_over(&header.id)));
    }

    /// Queues a proposal.
    pub(crate) fn push(&mut self, header: Arc<Header>) {
        let BatchId { proxy, incarnation, sequence } = header.id;
        if self.proxies.len() >= MAX_PROXIES && !self.proxies.contains_key(&proxy) {
            return;
        }
        let proposal_queue = self.proxies.entry(proxy).or_default();
        if incarnation > proposal_queue.incarnation {
            *proposal_queue = ProxyQueue { incarnation, ..ProxyQueue::default() };
        }
        if incarnation == proposal_queue.incarnation && !self.placed.is_over(&header.id) {
            proposal_queue.waiting.insert(sequence, header);
            // Evict the highest sequence number, so that a proposal that closes a gap always fits.
            if proposal_queue.waiting.len() > MAX_QUEUED_PROPOSALS {
                proposal_queue.waiting.pop_last();
            }
        }
    }

    /// Returns the proxies with queued proposals in round-robin order, so that each gets a turn when capacity is
    /// scarce.
    pub(crate) fn proxies(&self) -> VecDeque<u32> {
        let mut proxies: Vec<u32> = self
            .proxies
            .iter()
            .filter(|(_, proposal_queue)| !proposal_queue.waiting.is_empty())
            .map(|(proxy, _)| *proxy)
            .collect();
        proxies.sort_unstable_by_key(|proxy| (*proxy <= self.last, *proxy));
        proxies.into()
    }

    /// Returns the number of queued proposals.
    pub(crate) fn waiting(&self) -> usize {
        self.proxies.values().map(|proposal_queue| proposal_queue.waiting.len()).sum()
    }

    /// Returns a proxy's next proposal in sequence, if it has arrived.
    pub(crate) fn next(&self, proxy: u32) -> Option<&Arc<Header>> {
        let (_, header) = self.proxies.get(&proxy)?.waiting.first_key_value()?;
        (self.placed.verdict(&header.id) == Verdict::Execute).then_some(header)
    }

    /// Records that a proxy's next proposal has been ordered.
    pub(crate) fn proposed(&mut self, proxy: u32) {
        if let Some(proposal_queue) = self.proxies.get_mut(&proxy)
            && let Some((_, header)) = proposal_queue.waiting.pop_first()
        {
            self.placed.deliver(&header.id);
            self.last = proxy;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Ballot, BatchId, Header, IdWindow, ProposalQueue};
    use crate::types::header::Content;
    use std::sync::Arc;

    fn id(incarnation: u64, sequence: u64) -> BatchId {
        BatchId { proxy: 7, incarnation, sequence }
    }

    fn header(incarnation: u64, sequence: u64) -> Arc<Header> {
        Arc::new(Header { id: id(incarnation, sequence), time_ms: 0, content: Content::CheckpointMarker })
    }

    fn drain(proposal_queue: &mut ProposalQueue) -> Vec<(u64, u64)> {
        let mut taken = Vec::new();
        while let Some(header) = proposal_queue.next(7) {
            taken.push((header.id.incarnation, header.id.sequence));
            proposal_queue.proposed(7);
        }
        taken
    }

    #[test]
    fn batches_are_released_once_and_in_sequence() {
        let mut proposal_queue = ProposalQueue::default();
        proposal_queue.push(header(1, 1));
        assert_eq!(drain(&mut proposal_queue), [(1, 1)]);
        proposal_queue.push(header(1, 3));
        assert!(drain(&mut proposal_queue).is_empty(), "a gap");
        proposal_queue.push(header(1, 1));
        proposal_queue.push(header(1, 2));
        proposal_queue.push(header(1, 2));
        assert_eq!(drain(&mut proposal_queue), [(1, 2), (1, 3)]);
        proposal_queue.push(header(2, 2));
        proposal_queue.push(header(1, 4));
        assert!(drain(&mut proposal_queue).is_empty(), "a new incarnation starts at 1 and supersedes the old one");
        proposal_queue.push(header(2, 1));
        assert_eq!(drain(&mut proposal_queue), [(2, 1), (2, 2)]);
    }

    #[test]
    fn next_sequence_number_comes_from_log() {
        let mut proposal_queue = ProposalQueue::default();
        // The earlier proposals were sent before this replica became leader.
        proposal_queue.push(header(1, 6));
        let mut placed = IdWindow::default();
        for sequence in 1..=4 {
            placed.deliver(&id(1, sequence));
        }
        proposal_queue.begin(Ballot::NONE, placed);
        assert!(proposal_queue.has_begun(Ballot::NONE));
        assert!(drain(&mut proposal_queue).is_empty(), "5 is missing");
        // All unanswered batches are resent, including those that are already ordered.
        (3..=6).for_each(|sequence| proposal_queue.push(header(1, sequence)));
        assert_eq!(drain(&mut proposal_queue), [(1, 5), (1, 6)]);
        proposal_queue.clear();
        assert!(!proposal_queue.has_begun(Ballot::NONE));
    }

    #[test]
    fn queue_is_bounded() {
        let mut proposal_queue = ProposalQueue::default();
        proposal_queue.push(header(1, 1));
        proposal_queue.proposed(7);
        (3..10_000).for_each(|sequence| proposal_queue.push(header(1, sequence)));
        assert_eq!(proposal_queue.proxies[&7].waiting.len(), super::MAX_QUEUED_PROPOSALS);
        proposal_queue.push(header(1, 2));
        assert_eq!(
            drain(&mut proposal_queue).len(),
            super::MAX_QUEUED_PROPOSALS,
            "a proposal that closes a gap always fits"
        );
    }
}
