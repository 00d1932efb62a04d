//! The simulated workload: batches and their payloads, proposals, retries, reads and occasional checkpoints.

use crate::world::{Next, Side, World};
use skink_replication::paxos::{Event, ReadId};
use skink_replication::types::header::{BatchId, Content, Digests, Header, KeyDigests};
use std::sync::Arc;

impl World {
    pub fn load(&mut self) -> Result<(), String> {
        let pause = self.random.workload.between(2, 12);
        self.plan_in(pause, Next::Load);
        let members = self.plan.members as u64;
        let at = self.random.workload.below(members) as usize;
        if self.random.workload.percent(20) && self.replicas[at].running.is_some() {
            self.read(at)?;
        }
        if self.has_load && self.pending.len() < 20 {
            self.sequence += 1;
            self.pending.push(self.sequence);
            let id = id(self.sequence);
            for to in 0..self.plan.members {
                if self.random.network.percent(75) {
                    let delay = self.random.network.between(1, 8);
                    self.plan_in(delay, Next::Side { from: to, to, message: Side::Payload(id) });
                }
            }
        }
        if self.takes_checkpoints
            && self.random.timing.percent(10)
            && let Some(checkpoint) = self.replicas[at].cut()
        {
            let (life, delay) = (self.replicas[at].life, self.random.timing.between(1, 40));
            self.plan_in(delay, Next::CheckpointDurable { at, life, checkpoint });
        }
        self.propose(at)
    }

    /// Starts a read at a replica.
    pub fn read(&mut self, at: usize) -> Result<ReadId, String> {
        let read = self.reads.arrive(at, self.agreement.len());
        self.event(at, Event::ReadArrived { read }).map(|()| read)
    }

    /// Proposes a new batch at the leader and returns its number. Its payload takes `delay` ms to the other replicas.
    pub fn submit(&mut self, leader: usize, delay: u64) -> Result<u64, String> {
        self.sequence += 1;
        let sequence = self.sequence;
        for to in 0..self.plan.members {
            let payload = Next::Side { from: leader, to, message: Side::Payload(id(sequence)) };
            self.plan_in(if to == leader { 0 } else { delay }, payload);
        }
        self.run_until(self.now)?;
        self.pending.push(sequence);
        self.event(leader, Event::Proposed { header: header(sequence) }).map(|()| sequence)
    }

    /// Delivers an event between two repeated proposals, all in one cycle.
    pub fn among_proposals(&mut self, at: usize, event: Event) -> Result<(), String> {
        let Some(again) = self.pending.first().map(|sequence| header(*sequence)) else { return self.event(at, event) };
        for event in [Event::Proposed { header: again.clone() }, event] {
            self.replicas[at].event(event, true);
        }
        self.event(at, Event::Proposed { header: again })
    }

    /// Proposes unanswered batches at a replica, as their proxy would.
    fn propose(&mut self, at: usize) -> Result<(), String> {
        if self.pending.is_empty() || !self.replicas[at].leads() && !self.random.workload.percent(5) {
            return Ok(());
        }
        for _ in 0..self.random.workload.between(1, 3) {
            let sequence = self.pending[self.random.workload.below(self.pending.len() as u64) as usize];
            if self.random.workload.percent(80) {
                self.plan_in(1, Next::Side { from: at, to: at, message: Side::Payload(id(sequence)) });
            }
            self.event(at, Event::Proposed { header: header(sequence) })?;
            if self.pending.is_empty() {
                break;
            }
        }
        Ok(())
    }
}

fn id(sequence: u64) -> BatchId {
    BatchId { proxy: 1, incarnation: 1, sequence }
}

fn header(sequence: u64) -> Arc<Header> {
    let content = Content::Commands {
        guard: None,
        payload_len: 100,
        payload_crc: 0,
        max_written: 0,
        work: 0,
        digests: Digests::Keys(KeyDigests::default()),
    };
    Arc::new(Header { id: id(sequence), time_ms: 0, content })
}
