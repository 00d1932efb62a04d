//! Loads the commands of batches for out-of-order execution: from memory, from the WAL, or from a peer.

use super::MAX_LOADS;
use crate::header::BatchId;
use crate::node::execution::Execution;
use crate::node::message::PeerMessage;
use crate::node::partial_batch::{Loaded, PartialBatch};
use crate::node::{Channel, Node};
use crate::paxos::{ReplicaId, Request};
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use skink_engine::wal::BodyReader;

/// A batch costs one extra load per this many bytes of commands, capped so that it never takes the whole budget.
const BYTES_OF_A_LOAD: usize = 512 << 10;
/// Ticks after which a payload that a client waits for is requested again.
const ASK_AGAIN: u64 = 10;

impl Node {
    /// Loads a batch's commands into memory and returns whether they are available. Requests a missing payload.
    pub(in crate::node) fn load(&mut self, instance: Instance, reader: &mut BodyReader<'_>) -> Result<bool, Fault> {
        let Some(log_entry) = self.execution.dependency_log.get(instance) else { return Ok(false) };
        if log_entry.part.as_ref().is_some_and(|part| part.loaded.is_some()) {
            return Ok(true);
        }
        let Some(header) = log_entry.header().cloned() else { return Ok(false) };
        let payload = log_entry.payload;
        // In-order execution could not reach this batch, which would prevent the checkpoint that frees WAL space.
        let is_blocked = self.log.is_blocked() && instance > self.protocol.deliverable();
        if self.execution.out_of_order.loads_left == 0 || self.execution.out_of_order.is_full || is_blocked {
            return Ok(false);
        }
        let own = self.batches.get(&header.id).map(|own| own.commands.clone());
        let is_own = own.is_some();
        let commands = match own {
            Some(commands) => Some(commands),
            None => self.read_commands(instance, &header, payload, reader)?,
        };
        let Some(commands) = commands else {
            self.ask_for_payload(instance);
            return Ok(false);
        };
        let loaded = Loaded::new(commands, |key| self.engine.hash(key));
        let Execution { dependency_log, out_of_order, .. } = &mut self.execution;
        let bytes = loaded.bytes();
        out_of_order.loads_left =
            out_of_order.loads_left.saturating_sub((1 + bytes / BYTES_OF_A_LOAD).min(MAX_LOADS / 4));
        out_of_order.asked.remove(&header.id);
        if let Some(log_entry) = dependency_log.get_mut(instance) {
            log_entry.part.get_or_insert_with(|| Box::new(PartialBatch::default())).load(loaded, is_own);
        }
        out_of_order.loaded.push_back((instance, bytes));
        out_of_order.loaded_bytes += bytes;
        Ok(true)
    }

    /// Evicts the oldest loaded commands until at most `most_bytes` remain. Call only between time slices: within one,
    /// commands found to be loaded must stay so until they are executed.
    pub(in crate::node) fn unload_beyond(&mut self, most_bytes: usize) {
        let Execution { dependency_log, out_of_order, .. } = &mut self.execution;
        while out_of_order.loaded_bytes > most_bytes {
            let Some((oldest, bytes)) = out_of_order.loaded.pop_front() else { break };
            out_of_order.loaded_bytes -= bytes;
            if let Some(part) = dependency_log.get_mut(oldest).and_then(|log_entry| log_entry.part.as_mut()) {
                part.loaded = None;
            }
        }
    }

    /// Requests a batch's payload from a peer, unless it is available or was requested recently.
    pub(super) fn ask_for_payload(&mut self, instance: Instance) {
        let Some(log_entry) = self.execution.dependency_log.get(instance) else { return };
        let Some(id) = log_entry.header().map(|header| header.id) else { return };
        let is_here = log_entry.part.as_ref().is_some_and(|part| part.loaded.is_some())
            || log_entry.payload.is_some()
            || self.protocol.has_payload(&id)
            || self.payload_in_memory(&id).is_some();
        let asked = self.execution.out_of_order.asked.get(&id).copied();
        let (since, tries) = asked.unwrap_or_default();
        // On a busy link the payload is probably still in flight, and each duplicate delays later traffic.
        let timeout = ASK_AGAIN << if self.payloads.is_line_busy(self.now) { 2 * tries.min(3) } else { 0 };
        if is_here || self.transfers.bring(instance) || tries > 0 && self.now < since + timeout {
            return;
        }
        let peers: Vec<ReplicaId> = self.sessions.keys().copied().collect();
        // Rotate through the peers, because one of them may not have it.
        let turn = (instance.get() + tries) as usize;
        let Some(peer) = peers.get(turn % peers.len().max(1)) else { return };
        self.execution.out_of_order.asked.insert(id, (self.now, tries + 1));
        self.payloads.want(id, self.now);
        self.send(*peer, Channel::Control, &PeerMessage::Ask(Request::Payload { id, instance }));
    }

    /// Clears the outstanding request for a payload that has arrived. Returns whether a client was waiting for it.
    pub(in crate::node) fn is_demanded(&mut self, id: &BatchId) -> bool {
        self.execution.out_of_order.asked.remove(id).is_some()
    }
}
