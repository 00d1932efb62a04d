//! The rounds that have ended, and wait until their replies are known to hold (L3).
//!
//! A round with writes or messages has a batch, and waits for its outcome. A *read-only* round has none. Its replies
//! hold once the log beneath it is executed, and a quorum has confirmed its ballot since its calls arrived. A later
//! round's batch proves both. Calls in that round may depend on those before them, so they then share its outcome.

use super::rounds::Submission;
use super::runaways::Kill;
use crate::batch::admission::Reservation;
use crate::batch::round::{Completed, Unconfirmed};
use crate::batch::{BatchOutcome, Refusal, WriteError};
use crate::core::Core;
use crate::core::context::output::{BatchReply, ReadBatch, ReadSet, ReadView, ReadyReads};
use crate::paxos::Rule;
use crate::types::header::Guard;
use parking_lot::Mutex;
use skink_engine::command::{CommandError, Reply};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// What has become of a round.
#[derive(Clone)]
pub(super) enum Verdict {
    /// Its replies hold.
    Confirmed,
    /// It has had no effect, and its calls run again.
    Aborted,
    Failed(WriteError),
}

impl Verdict {
    fn of_batch(outcome: BatchOutcome) -> Verdict {
        let has_applied = |reply: &Reply| !reply.is_failure() || *reply == Reply::Failed(CommandError::ReplyLost);
        match outcome {
            Ok(replies) if replies == [Reply::Aborted] => Verdict::Aborted,
            Ok(replies) if replies.iter().all(has_applied) => Verdict::Confirmed,
            Ok(_) => {
                Verdict::Failed(WriteError::Uncertain("L2: a script round applied only in part, which is a bug".into()))
            }
            Err(error) => Verdict::Failed(error),
        }
    }
}

/// A round that has ended.
pub(super) struct Proposed {
    /// A read-only round shares it with the next round.
    pub(super) guard: Guard,
    pub(super) has_batch: bool,
    pub(super) submissions: Vec<Submission>,
    /// The first calls of those submissions.
    pub(super) calls: Vec<Completed>,
    pub(super) unconfirmed: Unconfirmed,
    /// The bytes that their replies and writes take.
    pub(super) memory: usize,
    /// The kills that have ended it. They wait for its guard, because the call runs again if that fails.
    pub(super) kills: Vec<Kill>,
    /// The outcome of its batch, or else of the confirmation of its ballot.
    pub(super) verdict: Arc<Mutex<Option<Verdict>>>,
    /// When it ended, on the monotonic clock and on the request clock.
    pub(super) at: Duration,
    pub(super) since: u64,
}

impl Proposed {
    /// Returns the callback that stores the outcome of the round's batch. Until then it holds the batch's disk space.
    pub(super) fn batch_reply(&self, reservation: Option<Reservation>) -> BatchReply {
        let slot = Arc::clone(&self.verdict);
        Box::new(move |outcome| {
            drop(reservation);
            *slot.lock() = Some(Verdict::of_batch(outcome));
        })
    }

    /// Returns the read of no keys that confirms the ballot of a read-only round, unless it needs none.
    pub(super) fn confirmation(&self, core: &Core) -> Option<ReadBatch> {
        let slot = Arc::clone(&self.verdict);
        if core.paxos().is_standalone() || !core.cx.options.order.rules.hold(Rule::ConfirmReadOnlyRound) {
            *slot.lock() = Some(Verdict::Confirmed);
            return None;
        }
        let callback = Arc::new(move |ready, result: Result<ReadView, Refusal>| {
            // An empty list only acknowledges the request.
            if ready != ReadyReads::Some(Vec::new()) {
                *slot.lock() =
                    Some(result.map_or_else(|refusal| Verdict::Failed(refusal.into()), |_| Verdict::Confirmed));
            }
        });
        Some(ReadBatch { read_sets: vec![ReadSet::Keys(Default::default())], allows_stale: false, callback })
    }

    /// Returns the verdict on a read-only round by itself, if there is one yet.
    fn own_verdict(&self, core: &Core) -> Option<Verdict> {
        let Core { cx, ordering, .. } = core;
        // Within one ballot, the leader's log only grows.
        if !ordering.leads() || ordering.next_guard().leadership != self.guard.leadership {
            return Some(Verdict::Aborted);
        }
        let has_base =
            core.executed().next() >= self.guard.instance || !cx.options.order.rules.hold(Rule::AwaitBaseOfRound);
        // As for writes, a standalone server has no time limit unless its disk is full.
        let is_late = cx.request_clock.now() >= self.since + cx.options.request_ticks()
            && (!core.paxos().is_standalone() || core.lacks_disk_space());
        match self.verdict.lock().clone() {
            Some(Verdict::Confirmed) | None if !has_base && is_late => Some(Verdict::Failed(late(core).into())),
            Some(Verdict::Confirmed) if !has_base => None,
            verdict => verdict,
        }
    }
}

fn late(core: &Core) -> Refusal {
    let text = |why| format!("{why}: the writes that the script must see are still pending; try again later");
    if core.lacks_disk_space() {
        Refusal::DiskFull(text("the disk is full"))
    } else {
        Refusal::Unavailable(text("the cluster is not making progress"))
    }
}

/// Returns the verdict on the oldest of these rounds, if there is one yet.
pub(super) fn verdict_on_first(proposed: &VecDeque<Proposed>, core: &Core) -> Option<Verdict> {
    let first = proposed.front()?;
    let own = if first.has_batch { None } else { first.own_verdict(core) };
    match proposed.iter().find(|round| round.has_batch) {
        Some(logged) if !matches!(own, Some(Verdict::Confirmed)) => logged.verdict.lock().clone(),
        _ => own,
    }
}
