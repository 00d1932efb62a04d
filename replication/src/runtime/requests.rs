//! The requests that callers pass to the replica thread. Each is a [`Job`], which a stopping replica refuses.

use super::{BatchReply, CheckpointReply, Job, Replica};
use crate::batch::round::{Caller, Owner, SubmissionReply};
use crate::batch::{LocalBatch, WriteError};
use crate::constants::sizes::MAX_BODY_LEN;
use crate::node::{ChangeReply, ReadBatch};
use crate::paxos::MembershipChange;
use bytes::Bytes;
use skink_engine::command::restore_point::PointNote;
use skink_engine::engine::{PinnedCut, Pinning};
use skink_engine::position::Instance;
use std::sync::atomic::Ordering;

impl Replica {
    /// Submits a batch. `reply` is called once the batch is executed or refused, on whichever thread is running the
    /// replica, and must not block. Batches from one proxy execute in submission order.
    pub fn submit(&self, batch: LocalBatch, reply: BatchReply) {
        self.shared.jobs.push(Job::Batch(Box::new(batch), reply));
    }

    /// Like [`Replica::submit`], for a thread that is idle until the reply arrives. If the replica is standalone and no
    /// other thread is running it, the caller logs all queued batches itself. On a fast disk it also waits for the
    /// write, executes them and invokes their reply callbacks.
    pub fn submit_and_help(&self, batch: LocalBatch, reply: BatchReply) {
        let Some(standalone) = &self.standalone else { return self.submit(batch, reply) };
        // Otherwise the caller that queued the first job wakes the replica thread or executes this batch too.
        if self.shared.jobs.add(Job::Batch(Box::new(batch), reply)) {
            standalone.help(true);
        }
    }

    /// Submits script calls, as [`Node::submit_calls`](crate::node::Node::submit_calls) does. `reply` is called on
    /// whichever thread is running the replica, and must not block.
    pub fn submit_calls(&self, owner: Owner, calls: Vec<Bytes>, caller: Option<Caller>, reply: SubmissionReply) {
        self.shared.jobs.push(Job::Calls(owner, calls, caller, reply));
    }

    /// Like [`Replica::submit_calls`], for a thread that expects no other calls. If the replica is standalone and no
    /// other thread is running it, the caller begins the round itself. It never waits for the disk.
    pub fn submit_calls_and_help(&self, owner: Owner, calls: Vec<Bytes>, caller: Caller, reply: SubmissionReply) {
        let Some(standalone) = &self.standalone else { return self.submit_calls(owner, calls, Some(caller), reply) };
        if self.shared.jobs.add(Job::Calls(owner, calls, Some(caller), reply)) {
            standalone.help(false);
        }
    }

    /// Returns the maximum total size of a batch's commands, so that the batch fits in a WAL file and, in a cluster, in
    /// a message.
    pub fn max_batch_len(&self) -> usize {
        crate::batch::max_len(self.engine(), self.is_clustered().then_some(MAX_BODY_LEN))
    }

    /// Calls `callback` once the replica has given its last answer to a batch or a read, or now if it has. After a
    /// fault, the requests in flight get none: their callbacks are dropped, and their writes may have been executed.
    /// `callback` must not block.
    pub fn after_last_answer(&self, callback: impl FnOnce() + Send + 'static) {
        self.shared.jobs.after_last_answer(callback);
    }

    /// Starts a linearizable read barrier. The callback of `batch` is invoked for each read, like a reply callback,
    /// once this replica has executed every write to the read's keys that any replica had acknowledged by now. A read
    /// made then or later is linearizable.
    pub fn when_current(&self, batch: ReadBatch) {
        self.shared.jobs.push(Job::Current(batch));
    }

    /// Pins a snapshot between two batches, at the ordered time. `reply` is not called if the replica stops first.
    pub fn pin(&self, pinning: Pinning, reply: impl FnOnce(PinnedCut) + Send + 'static) {
        self.shared.jobs.push(Job::Pin(pinning, Box::new(reply)));
    }

    /// Pins a snapshot of the current state. Call this only from a read barrier's callback, during which nothing
    /// executes.
    pub fn pin_here(&self, pinning: Pinning) -> PinnedCut {
        let instance = Instance::new(self.shared.statistics.instance.load(Ordering::Relaxed)).unwrap_or(Instance::ZERO);
        self.shared.engine.store().pin_for(pinning, instance, self.read_time().settled_ms)
    }

    /// Requests a checkpoint; `reply` is called when it is durable.
    pub fn checkpoint(&self, reply: CheckpointReply) {
        self.shared.jobs.push(Job::Checkpoint(reply));
    }

    /// Requests a restore point on all replicas; `reply` is called when this one's checkpoint is durable.
    pub fn take_point(&self, reply: CheckpointReply) {
        self.shared.jobs.push(Job::TakePoint(reply));
    }

    /// Sends a note about the restore points through the log. `reply` is called as for a batch.
    pub fn note_point(&self, note: PointNote, reply: BatchReply) {
        self.shared.jobs.push(Job::NotePoint(Box::new(note), reply));
    }

    /// Changes the membership. `reply` is called once the change is in force on this replica, or with the reason that
    /// it is not.
    pub fn change_members(&self, change: MembershipChange, reply: ChangeReply) {
        if !self.is_clustered() {
            return reply(Err(WriteError::rejected(
                "a single replica has no members: start a cluster with --replica and --cluster",
            )));
        }
        self.shared.jobs.push(Job::ChangeMembers(change, reply));
    }

    /// Raises the cluster version to the newest one; see
    /// [`Node::finalize_upgrade`](crate::node::Node::finalize_upgrade).
    pub fn finalize_upgrade(&self, reply: BatchReply) {
        self.shared.jobs.push(Job::FinalizeUpgrade(reply));
    }
}
