//! Jobs for the replica thread, and their queue.

use crate::batch::round::{Interest, Owner, SubmissionReply};
use crate::batch::{LocalBatch, Refusal};
use crate::core::context::output::{BatchReply, CheckpointReply};
use crate::node::{ChangeReply, ReadBatch, ReadyReads};
use crate::paxos::{MembershipChange, ReplicaId};
use bytes::Bytes;
use skink_engine::command::Command;
use skink_engine::engine::{CheckedIncoming, CheckpointInfo, PinnedCut};
use skink_engine::error::Fault;
use skink_engine::key::KeyBuf;

#[derive(Default)]
pub(crate) struct Queue {
    pub(crate) jobs: Vec<Job>,
    pub(crate) is_closed: bool,
    pub(super) answers: Answers,
}

/// Whether the replica may still answer the requests that it has taken from the queue.
pub(super) enum Answers {
    /// It may. The callbacks wait for that to end.
    Possible(Vec<Box<dyn FnOnce() + Send>>),
    Ended,
}

impl Default for Answers {
    fn default() -> Answers {
        Answers::Possible(Vec::new())
    }
}

pub(crate) enum Job {
    Batch(Box<LocalBatch>, BatchReply),
    Calls(Owner, Vec<Bytes>, Option<Interest>, SubmissionReply),
    Pin(Box<dyn FnOnce(PinnedCut) + Send>),
    Checkpoint(CheckpointReply),
    /// The checkpoint in progress has completed (`Some`), or has failed or been abandoned (`None`).
    CheckpointDone(Option<CheckpointInfo>),
    /// A linearizable read barrier for a batch of reads.
    Current(ReadBatch),
    /// A checkpoint received from another replica has been verified.
    IncomingChecked(Result<Box<CheckedIncoming>, Fault>),
    Sweep(Vec<KeyBuf>),
    Reap(Vec<Command>, BatchReply),
    /// A read or a background task found corruption.
    Damaged(Fault),
    /// The scrubber has verified all segments in a row.
    Verified,
    ChangeMembers(MembershipChange, ChangeReply),
    FinalizeUpgrade(BatchReply),
    /// A note to send to a peer.
    Note(ReplicaId, Bytes),
    BeginShutdown,
    Stop,
}

impl Job {
    /// Fails a job that the replica will not run. The job has had no effect and never will.
    pub(super) fn refuse(self) {
        match self {
            Job::Batch(_, reply) | Job::FinalizeUpgrade(reply) => reply(Err(Refusal::ShuttingDown.into())),
            Job::Calls(_, calls, _, reply) => reply(vec![Err(Refusal::ShuttingDown.into()); calls.len()]),
            Job::Checkpoint(reply) => reply(Err(Refusal::Unavailable("the server is shutting down".into()))),
            Job::Current(batch) => (batch.callback)(ReadyReads::Rest, Err(Refusal::ShuttingDown)),
            Job::ChangeMembers(_, reply) => reply(Err(Refusal::ShuttingDown.into())),
            Job::Pin(_)
            | Job::CheckpointDone(_)
            | Job::IncomingChecked(_)
            | Job::Sweep(_)
            | Job::Reap(..)
            | Job::Damaged(_)
            | Job::Verified
            | Job::Note(..)
            | Job::BeginShutdown
            | Job::Stop => {}
        }
    }
}
