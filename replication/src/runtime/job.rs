//! Jobs for the replica thread, and their queue.

use crate::batch::round::{Caller, Owner, SubmissionReply};
use crate::batch::{LocalBatch, Refusal};
use crate::core::context::output::{BatchReply, CheckpointReply};
use crate::node::{ChangeReply, ReadBatch, ReadyReads};
use crate::paxos::{MembershipChange, ReplicaId};
use crate::transport::Waker;
use bytes::Bytes;
use parking_lot::Mutex;
use skink_engine::command::Command;
use skink_engine::command::restore_point::PointNote;
use skink_engine::engine::{CheckedIncoming, CheckpointInfo, PinnedCut, Pinning};
use skink_engine::error::Fault;
use std::sync::OnceLock;
use std::thread::Thread;

/// The jobs that wait for the replica thread, and the means to wake it.
pub(super) struct JobQueue {
    state: Mutex<State>,
    /// Wakes the replica thread while it polls sockets.
    waker: Waker,
    /// The replica thread, if it parks instead of polling sockets.
    sleeper: OnceLock<Thread>,
}

struct State {
    jobs: Vec<Job>,
    is_closed: bool,
    /// The callbacks that wait for the replica's last answer; `None` once it has been given.
    after_last_answer: Option<Vec<Box<dyn FnOnce() + Send>>>,
}

impl JobQueue {
    pub(super) fn new(waker: Waker) -> JobQueue {
        let state = State { jobs: Vec::new(), is_closed: false, after_last_answer: Some(Vec::new()) };
        JobQueue { state: Mutex::new(state), waker, sleeper: OnceLock::new() }
    }

    /// Queues a job, or refuses it if the queue is closed.
    pub(super) fn push(&self, job: Job) {
        if self.add(job) {
            self.wake_up();
        }
    }

    /// Like `push`, but returns whether the replica thread needs waking instead of waking it.
    pub(super) fn add(&self, job: Job) -> bool {
        let mut state = self.state.lock();
        if state.is_closed {
            drop(state);
            job.refuse();
            return false;
        }
        state.jobs.push(job);
        state.jobs.len() == 1
    }

    pub(super) fn take(&self) -> Vec<Job> {
        std::mem::take(&mut self.state.lock().jobs)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.lock().jobs.is_empty()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Refuses new jobs. Those in the queue still run.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
    }

    /// Closes the queue after the last turn, refuses the jobs in it, and reports that no more answers will come.
    pub(super) fn finish(&self) {
        let finished = State { jobs: Vec::new(), is_closed: true, after_last_answer: None };
        let State { jobs, after_last_answer, .. } = std::mem::replace(&mut *self.state.lock(), finished);
        jobs.into_iter().for_each(Job::refuse);
        after_last_answer.into_iter().flatten().for_each(|callback| callback());
    }

    /// Calls `callback` in [`JobQueue::finish`], or now if that has been called.
    pub(super) fn after_last_answer(&self, callback: impl FnOnce() + Send + 'static) {
        if let Some(callbacks) = &mut self.state.lock().after_last_answer {
            return callbacks.push(Box::new(callback));
        }
        callback();
    }

    /// Registers `thread` as the replica thread, which parks instead of polling sockets.
    pub(super) fn sleeps_in(&self, thread: Thread) {
        // The thread checks for work after registering, so earlier wake-ups are not lost.
        let _ = self.sleeper.set(thread);
    }

    /// Wakes the replica thread to check for work.
    pub(super) fn wake_up(&self) {
        if let Some(thread) = self.sleeper.get() {
            return thread.unpark();
        }
        if let Err(error) = self.waker.wake() {
            // The thread still wakes at its next tick.
            tracing::debug!(%error, "cannot wake the replica thread");
        }
    }
}

pub(super) enum Job {
    Batch(Box<LocalBatch>, BatchReply),
    Calls(Owner, Vec<Bytes>, Option<Caller>, SubmissionReply),
    Pin(Pinning, Box<dyn FnOnce(PinnedCut) + Send>),
    Checkpoint(CheckpointReply),
    TakePoint(CheckpointReply),
    NotePoint(Box<PointNote>, BatchReply),
    /// The checkpoint in progress has completed (`Some`), or has failed or been abandoned (`None`).
    CheckpointDone(Option<CheckpointInfo>),
    /// A linearizable read barrier for a batch of reads.
    Current(ReadBatch),
    /// A checkpoint received from another replica has been verified.
    IncomingChecked(Result<Box<CheckedIncoming>, Fault>),
    Sweep(Vec<Command>),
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
            Job::Batch(_, reply) | Job::NotePoint(_, reply) | Job::FinalizeUpgrade(reply) => {
                reply(Err(Refusal::ShuttingDown.into()))
            }
            Job::Calls(_, calls, _, reply) => reply(vec![Err(Refusal::ShuttingDown.into()); calls.len()]),
            Job::Checkpoint(reply) | Job::TakePoint(reply) => {
                reply(Err(Refusal::Unavailable("the server is shutting down".into())))
            }
            Job::Current(batch) => (batch.callback)(ReadyReads::Rest, Err(Refusal::ShuttingDown)),
            Job::ChangeMembers(_, reply) => reply(Err(Refusal::ShuttingDown.into())),
            Job::Pin(..)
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
