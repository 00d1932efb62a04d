//! Rollback detection: recognizes a data directory that was reverted to an older copy, for example by a VM snapshot.
//! Such a directory has forgotten both the batch ids used since and its votes.
//!
//! A batch that reuses an id is treated as a duplicate: it is never executed, although its client may be told that it
//! was. So as soon as the Paxos log, or a state from another replica, contains a batch attributed to this replica that
//! it did not create, the replica stops and refuses to start on that directory again.

use crate::core::context::Context;
use crate::core::ordering::batches::OwnBatches;
use crate::paxos::{Delivered, DeliveredContent, ReplicaId};
use crate::types::deduplication::IdWindow;
use crate::types::header::BatchId;
use skink_engine::directory::catalog::Catalog;
use skink_engine::error::Fault;

/// The catalog key that marks a rolled-back directory.
const CATALOG_KEY: &str = "older-copy";

fn refusal(own: ReplicaId) -> Fault {
    Fault::Refused(format!(
        "this data directory is an older copy of replica {own}'s: the cluster has batches from this replica that the \
         directory has no record of, and it may have lost acknowledged votes; start the replica with an empty directory"
    ))
}

/// Checks that the data directory is not marked as rolled back.
///
/// # Errors
/// Fails if an earlier run detected a rollback.
pub(crate) fn check(catalog: &Catalog, own: ReplicaId) -> Result<(), Fault> {
    if catalog.get(CATALOG_KEY).is_some() { Err(refusal(own)) } else { Ok(()) }
}

/// Checks delivered entries for signs of a rollback before they are executed.
///
/// # Errors
/// Fails if a batch is attributed to this replica but was not created by it.
pub(crate) fn check_delivered(cx: &Context, batches: &OwnBatches, delivered: &[Delivered]) -> Result<(), Fault> {
    let is_known = |it: &Delivered| match &it.content {
        DeliveredContent::Header { header, .. } => header.id.replica() != Some(cx.id) || batches.can_have_made(header),
        DeliveredContent::Barrier(_) | DeliveredContent::StopSign(_) => true,
    };
    if delivered.iter().all(is_known) { Ok(()) } else { Err(mark_rolled_back(cx)) }
}

/// Checks a state received from another replica for signs of a rollback.
///
/// # Errors
/// Fails if the state includes a batch that is attributed to this replica but was not created by it.
pub(crate) fn check_ids(cx: &Context, batches: &OwnBatches, ids: &IdWindow) -> Result<(), Fault> {
    let is_known = |id: BatchId| id.replica() != Some(cx.id) || batches.can_have_used(&id);
    if ids.last_batches().into_iter().all(is_known) { Ok(()) } else { Err(mark_rolled_back(cx)) }
}

fn mark_rolled_back(cx: &Context) -> Fault {
    if let Err(fault) = cx.catalog().and_then(|catalog| catalog.put(CATALOG_KEY, &[])) {
        tracing::error!(%fault, "cannot mark this data directory as rolled back; do not use it again");
    }
    refusal(cx.id)
}
