//! What one shard asks of another. Requests and responses are encoded with postcard.

use super::{Host, MoveError, libraries};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skink_engine::command::family::library::Library;
use skink_engine::command::family::migration::Page;
use skink_engine::command::{Activity, Move, Notifications, Ownership, OwnershipChange, Step};
use skink_engine::key::slot::SlotSet;
use skink_engine::version::ClusterVersion;
use std::sync::Arc;

/// A request to another shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The cluster id that the shard must have. Only a request for the status needs none.
    pub cluster: Option<u64>,
    /// What to do.
    pub operation: Operation,
}

/// What a shard does for another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// It only answers.
    Status,
    /// It takes a step as the target of a move.
    Change(OwnershipChange),
    /// It writes keys of the slots that it imports.
    Page(Page),
    /// It adds those of these function libraries that it lacks. Each comes with its source.
    Libraries(Vec<(Library, Bytes)>),
}

/// The answer to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// The shard's status at some point between the request and the response, and after any write that has succeeded.
    pub status: ShardStatus,
    /// Why the operation has failed, if it has. It may still take effect.
    pub refusal: Option<String>,
}

/// What another shard must know about this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardStatus {
    /// Its cluster id.
    pub cluster: u64,
    /// Its slots.
    pub ownership: Arc<Ownership>,
    /// The other shards in the answering replica's map.
    pub peers: Vec<String>,
    /// The answering replica's [time](Host::time_ms).
    pub time_ms: u64,
    /// Its cluster version.
    pub version: ClusterVersion,
    /// The keyspace notifications that it publishes.
    pub notifications: Notifications,
    /// The longest value that it allows, in bytes.
    pub max_value_len: u32,
}

impl ShardStatus {
    pub(super) fn of(host: &impl Host) -> ShardStatus {
        let (settings, shape) = (host.engine().store().settings(), host.engine().format().shape);
        ShardStatus {
            cluster: shape.cluster,
            ownership: settings.ownership,
            peers: host.peers(),
            time_ms: host.time_ms(),
            version: settings.version,
            notifications: settings.notifications,
            max_value_len: shape.max_value_len,
        }
    }

    /// Returns whether the shard serves all of these slots.
    pub(super) fn serves(&self, slots: &SlotSet) -> bool {
        !self.ownership.is_unconfirmed && self.ownership.owned().includes(slots)
    }

    /// Returns whether the shard is the target of a move, as its source records it, and awaits the outcome.
    pub(super) fn imports(&self, export: &Move) -> bool {
        let Ownership { steps, activity, .. } = &*self.ownership;
        let is_next = (self.cluster, Some(*steps)) == (export.peer_cluster, export.peer_steps.checked_add(1));
        is_next && matches!(activity, Activity::Import(import, _) if import.slots == export.slots)
    }
}

/// Answers another shard's request.
///
/// # Errors
/// This replica cannot read its shard's current status.
pub async fn serve(host: &impl Host, Request { cluster, operation }: Request) -> Result<Response, MoveError> {
    let is_addressed = cluster == Some(host.engine().format().shape.cluster);
    let is_write = operation != Operation::Status;
    let result = match operation {
        Operation::Status if cluster.is_none() || is_addressed => Ok(()),
        _ if !is_addressed => Err(MoveError("it has been restored or founded again since the move began".into())),
        Operation::Change(change) if matches!(change.step, Step::Import(_) | Step::Own(_) | Step::Discard) => {
            host.write(change.into()).await
        }
        Operation::Page(page) => host.write(page.into()).await,
        Operation::Libraries(libraries) => libraries::add(host, libraries).await,
        Operation::Status | Operation::Change(_) => Err(MoveError("another shard cannot ask for this step".into())),
    };
    if !is_write || result.is_err() {
        host.read_barrier().await?;
    }
    Ok(Response { status: ShardStatus::of(host), refusal: result.err().map(|error| error.0) })
}

/// Sends a request, and turns a refusal into an error.
pub(super) async fn call(
    host: &impl Host,
    peer: &str,
    cluster: Option<u64>,
    operation: Operation,
) -> Result<ShardStatus, MoveError> {
    match host.call(peer, Request { cluster, operation }).await? {
        Response { refusal: Some(refusal), .. } => Err(MoveError(format!("shard {peer}: {refusal:.1000}"))),
        Response { status, .. } => Ok(status),
    }
}
