//! After a start, a replica is not ready until it is in contact with every member that its peers reach.
//!
//! Two replicas that were restarted in turn at new addresses may still resolve each other's old ones. If both were
//! ready, automation would stop the third, and the cluster would lose its quorum.
//!
//! ```text
//! Awaited --otherwise ready, and no such member is missing--> Made
//!    '--two minutes--> Overdue: ready, with an alarm -----------^
//! ```

use crate::constants::timeouts::FIRST_CONTACT_TIMEOUT;
use crate::core::Core;
use crate::paxos::ReplicaId;

/// Whether this process has been in contact with all members that are up.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum FirstContact {
    #[default]
    Awaited,
    /// This member is still missing. A link that is broken for good must not block every rollout.
    Overdue(ReplicaId),
    /// A link that breaks from now on does not matter here.
    Made,
}

impl FirstContact {
    /// Returns the state that follows. `is_caught_up` says whether the replica is ready in all other respects.
    pub(super) fn next(self, core: &Core, is_caught_up: bool) -> FirstContact {
        if self == FirstContact::Made {
            return self;
        }
        match missing_member(core) {
            None if is_caught_up => FirstContact::Made,
            Some(member) if core.cx.now >= core.cx.options.ticks(FIRST_CONTACT_TIMEOUT) => {
                FirstContact::Overdue(member)
            }
            _ => FirstContact::Awaited,
        }
    }
}

/// Returns a member that this replica has no contact with, although a peer has, or has not said yet.
fn missing_member(core: &Core) -> Option<ReplicaId> {
    let cx = &core.cx;
    let others = || core.configuration().members().iter().copied().filter(|member| *member != cx.id);
    let is_reached_by_a_peer = |member| {
        others().any(|peer| peer != member && cx.are_in_contact(cx.id, peer) && cx.are_in_contact(peer, member))
    };
    others().find(|member| !cx.are_in_contact(cx.id, *member) && is_reached_by_a_peer(*member))
}
