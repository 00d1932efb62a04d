//! The rules of a rolling upgrade: when the cluster version may rise, and what each version excludes.
//!
//! Asking the members first protects only availability. Safety does not depend on it: a release refuses the payloads,
//! manifests, directories and sessions of a version that it lacks.

use crate::batch::{LocalBatch, Refusal};
use crate::core::context::Context;
use crate::paxos::{Configuration, ReplicaId, SessionNumber};

/// Checks that every other member is in contact and supports the newest version. The refusal names those that fail.
pub(super) fn check_members(cx: &Context, configuration: &Configuration) -> Result<(), Refusal> {
    let mut obstacles = Vec::new();
    for member in configuration.members().iter().filter(|member| **member != cx.id) {
        match cx.peers.session(*member) {
            Some(session) if !session.version.supports(cx.engine.supported_version()) => {
                obstacles.push(format!("replica {member} runs an older release"));
            }
            // A session outlasts a silent peer by seconds, and a proposal that is stranded cannot be withdrawn.
            Some(_) if cx.are_in_contact(cx.id, *member) => {}
            _ => obstacles.push(format!("replica {member} is unreachable")),
        }
    }
    if obstacles.is_empty() {
        return Ok(());
    }
    Err(Refusal::Rejected(format!(
        "the upgrade was not finalized, and nothing has changed: {}; start every member with the new release, or \
         remove it from the cluster, and try again",
        obstacles.join(", ")
    )))
}

/// Checks that the cluster version has all commands of a client's batch (U1).
pub(super) fn check_batch(cx: &Context, batch: &LocalBatch) -> Result<(), Refusal> {
    let checked = batch.commands.iter().try_for_each(|local| cx.engine.check_version(&local.plan));
    checked.map_err(|error| Refusal::Rejected(error.to_string()))
}

/// Returns a session with a peer that lacks the cluster version, if there is one.
pub(super) fn outdated_session(cx: &Context) -> Option<(ReplicaId, SessionNumber)> {
    let version = cx.engine.decided_version();
    let (peer, session) = cx.peers.sessions().find(|(_, session)| !session.version.supports(version))?;
    Some((peer, session.number))
}
