//! What the replica's thread is asked for, and the queue in which that waits.

use crate::batch::{BatchOutcome, LocalBatch, Refusal};
use crate::node::{ChangeReply, Passes, Question};
use crate::paxos::MembershipChange;
use bytes::Bytes;
use skink_engine::engine::{CheckedIncoming, CheckpointInfo, PinnedCut};
use skink_engine::error::Fault;

/// What is said to whoever asks for a checkpoint, or another membership, of a replica that stops.
pub(super) const SHUTTING_DOWN: &str = "the server is shutting down";

/// Receives what became of a batch.
pub type BatchReply = Box<dyn FnOnce(BatchOutcome) + Send>;
/// Receives what became of a checkpoint.
pub type CheckpointReply = Box<dyn FnOnce(Result<CheckpointInfo, String>) + Send>;

#[derive(Default)]
pub(crate) struct Queue {
    pub(crate) jobs: Vec<Job>,
    pub(crate) is_closed: bool,
}

pub(crate) enum Job {
    Batch(Box<LocalBatch>, BatchReply),
    Pin(Box<dyn FnOnce(PinnedCut) + Send>),
    Checkpoint(CheckpointReply),
    /// The checkpoint that was under way is done, or failed.
    CheckpointDone(Option<CheckpointInfo>),
    /// Reads of these keys wait until the state is current.
    Current(Question),
    /// A checkpoint from another replica was checked.
    IncomingChecked(Result<Box<CheckedIncoming>, Fault>),
    Sweep(Vec<Bytes>),
    /// Somebody has met a damaged record.
    Damaged(Fault),
    ChangeMembers(MembershipChange, ChangeReply),
    Stop,
}

impl Job {
    /// For one that the replica does not get to: nothing of it has happened, or will.
    pub(super) fn refuse(self) {
        match self {
            Job::Batch(_, reply) => reply(Err(Refusal::ShuttingDown.into())),
            Job::Checkpoint(reply) => reply(Err(SHUTTING_DOWN.into())),
            Job::Current(question) => (question.tell)(Passes::Rest, Err(Refusal::ShuttingDown)),
            Job::ChangeMembers(_, reply) => reply(Err(Refusal::ShuttingDown.into())),
            Job::Pin(_)
            | Job::CheckpointDone(_)
            | Job::IncomingChecked(_)
            | Job::Sweep(_)
            | Job::Damaged(_)
            | Job::Stop => {}
        }
    }
}
