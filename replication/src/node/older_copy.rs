//! A data directory that was put back to an older copy of itself, as by a machine's snapshot. It knows neither which ids its batches
//! had since, nor what it had voted for.
//!
//! A batch that gets an id again is taken for the one that had it: it is never executed, though its client may hear that it was. So as soon as
//! the order, or a state that comes from another replica, has a batch of this one that it did not make, the replica stops, and does not start on that
//! directory again.

use super::Node;
use crate::header::BatchId;
use crate::paxos::{Delivered, DeliveredContent, ReplicaId};
use skink_engine::catalog::Catalog;
use skink_engine::error::Fault;

/// The catalog's fact.
const FACT: &str = "older-copy";

fn refusal(own: ReplicaId) -> Fault {
    Fault::Refused(format!(
        "this data directory is an older copy of what replica {own} had: others have batches of it that it does not know, and it may have forgotten \
         what a majority counted on; start the replica with an empty directory"
    ))
}

/// # Errors
/// It was found out before.
pub(super) fn check(catalog: &Catalog, own: ReplicaId) -> Result<(), Fault> {
    if catalog.get(FACT).is_some() { Err(refusal(own)) } else { Ok(()) }
}

impl Node {
    fn is_of_own_proxy(&self, id: &BatchId) -> bool {
        id.proxy >> 16 == u32::from(self.own.get())
    }

    /// Looks at what is delivered before it is executed.
    ///
    /// # Errors
    /// A batch of this replica is none that it made.
    pub(super) fn check_delivered(&self, delivered: &[Delivered]) -> Result<(), Fault> {
        let is_known = |it: &Delivered| match &it.content {
            DeliveredContent::Header { header, .. } => {
                !self.is_of_own_proxy(&header.id) || self.batches.can_have_made(header)
            }
            DeliveredContent::Barrier(_) | DeliveredContent::StopSign(_) => true,
        };
        if delivered.iter().all(is_known) { Ok(()) } else { Err(self.stop_for_good()) }
    }

    /// The same, of a state that came from another replica.
    ///
    /// # Errors
    /// It has a batch of this replica that it did not make.
    pub(super) fn check_ids(&self) -> Result<(), Fault> {
        let last = self.execution.progress.ids.last_batches();
        let is_known = |id: BatchId| !self.is_of_own_proxy(&id) || self.batches.can_have_used(&id);
        if last.into_iter().all(is_known) { Ok(()) } else { Err(self.stop_for_good()) }
    }

    fn stop_for_good(&self) -> Fault {
        let catalog = Catalog::open(self.engine.environment(), &self.engine.directory().catalog());
        if let Err(fault) = catalog.and_then(|catalog| catalog.put(FACT, &[])) {
            tracing::error!(%fault, "it can't be noted that this data directory must not be used again");
        }
        refusal(self.own)
    }
}
