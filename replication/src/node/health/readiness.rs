//! Readiness: whether the cluster can rely on this replica's vote and its copy of the state. Automation takes a replica
//! away, possibly with its disk, as soon as all others are ready.
//!
//! ```text
//!             votes, and has saved all         has executed and logged
//!             state that it received           everything up to the target
//! Recovering --------------------------> CatchingUp -----------------------> Ready
//!     ^--------------------------------------'---------------------------------'
//!                   hand-off, checkpoint transfer, full disk or removal
//! ```
//!
//! After a start, the replica also waits for its [first contact](super::first_contact) with the other members.
//!
//! Lag and unreachable peers do not end readiness. Whatever was decided after the target is on a quorum, and so on
//! another replica than the one that is taken away.

use crate::core::Core;
use crate::core::checkpoint::Checkpoints;
use crate::recovery::Recovery;
use skink_engine::position::Instance;

/// How far this replica is on its way to being ready.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Readiness {
    #[default]
    Recovering,
    /// The target is fixed, because a replica under load is always a few batches behind.
    CatchingUp {
        target: Instance,
    },
    Ready,
}

impl Readiness {
    /// Returns the state that follows from the replica's present condition.
    pub(crate) fn next(self, core: &Core, recovery: &Recovery, checkpoints: &Checkpoints) -> Readiness {
        let (paxos, ordering) = (core.paxos(), &core.ordering);
        let has_state = recovery.has_complete_state(core) && checkpoints.has_saved_all(&core.cx) && !ordering.is_new();
        let votes = paxos.is_standalone() || !(paxos.is_silent() || ordering.is_removed() || core.lacks_disk_space());
        if !has_state || !votes {
            return Readiness::Recovering;
        }
        let is_synchronized = paxos.is_standalone() || paxos.accepts() && recovery.is_up_to_date(core);
        // A new leader may not know yet that the end of its log is decided.
        let end = core.known_decided().filter(|_| is_synchronized).map(|decided| decided.max(paxos.accepted()));
        let target = match (self, end) {
            (Readiness::Ready, _) | (_, None) => return self,
            (Readiness::Recovering, Some(end)) => end,
            // Another leader may have discarded undecided entries.
            (Readiness::CatchingUp { target }, Some(end)) => target.min(end),
        };
        // The headers are not enough: the payloads of decided entries are fetched only for their execution.
        if core.executed().min(paxos.durable()) >= target { Readiness::Ready } else { Readiness::CatchingUp { target } }
    }
}
