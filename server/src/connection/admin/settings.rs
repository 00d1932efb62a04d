//! `CONFIG GET`, `CONFIG SET` and `SHARD`. They need a quorum only for the replicated settings:
//! `notify-keyspace-events` and the shard state.

use crate::connection::ThreadContext;
use crate::connection::pipeline::Pipeline;
use crate::connection::pipeline::operation::{Effect, OperationResult, read_barrier};
use crate::context::ServerContext;
use crate::context::reconfigure::{self, NOTIFICATIONS};
use crate::observability::info;
use crate::proxy::Submission;
use crate::proxy::errors::StepError;
use crate::resp::Frame;
use bytes::Bytes;
use skink_engine::command::{
    Action, Notifications, Pattern, Reply, Settings, ShardChange, SplitId, SplitStep, WriteKind,
};
use skink_replication::batch::{Refusal, WriteError};
use skink_replication::node::ReadSet;
use skink_replication::runtime::Replica;
use std::rc::Rc;
use std::sync::Arc;

const NO_CLUSTER_PROTOCOL: &str = "ERR this server does not use the Redis Cluster protocol, so its clients could not \
    follow a split; start every replica with --redis-cluster, and switch the clients to cluster mode first";

/// Handles `CONFIG GET` outside a transaction.
pub(crate) fn get(server: &Arc<ServerContext>, patterns: Vec<Bytes>, pipeline: &mut Pipeline) {
    // Monitoring tools ask for `*`, and must get an answer during an outage.
    let asks_for_flags = |pattern: &Bytes| {
        let pattern = pattern.to_ascii_lowercase();
        pattern.starts_with(b"notify") && Pattern::Glob(pattern.into()).matches(NOTIFICATIONS.as_bytes())
    };
    if !patterns.iter().any(asks_for_flags) {
        return pipeline.frame(&info::config(server, &patterns));
    }
    let server = Arc::clone(server);
    pipeline.start(Box::pin(async move {
        match read_settings(&server.replica).await {
            Ok(_) => OperationResult::Frame(info::config(&server, &patterns)),
            Err(refusal) => OperationResult::Refused(refusal),
        }
    }));
}

/// Handles `CONFIG SET` from the client at this address. After an error, no local setting has changed.
pub(super) fn set(context: &Rc<ThreadContext>, pairs: &[(Bytes, Bytes)], client: &str, pipeline: &mut Pipeline) {
    let changes = match reconfigure::check(&context.server, &info::settings(&context.server), pairs) {
        Ok(changes) => changes,
        Err(error) => return pipeline.error(error),
    };
    let Some(flags) = changes.notifications() else {
        changes.apply(&context.server, client);
        return pipeline.ok();
    };
    let (context, client) = (Rc::clone(context), client.to_owned());
    let operation = async move {
        if let Err(error) = write_flags(&context, flags).await {
            return OperationResult::Frame(Frame::error(error.to_string()));
        }
        changes.apply(&context.server, &client);
        OperationResult::Frame(Frame::OK)
    };
    pipeline.start_with_effect(Box::pin(operation), Effect::Uncertain);
}

/// Handles `SHARD`.
pub(super) fn change_shard(context: &Rc<ThreadContext>, step: SplitStep, split: SplitId, pipeline: &mut Pipeline) {
    if step == SplitStep::Retire && context.server.shards.is_none() {
        return pipeline.error(NO_CLUSTER_PROTOCOL);
    }
    let context = Rc::clone(context);
    let operation = async move {
        let result = write_shard_change(&context, step, split).await;
        OperationResult::Frame(result.map_or_else(|error| Frame::error(error.to_string()), |()| Frame::OK))
    };
    pipeline.start_with_effect(Box::pin(operation), Effect::Uncertain);
}

/// Reads the replicated settings linearizably. Their changes conflict with everything, so even a read of no keys waits
/// for them.
async fn read_settings(replica: &Arc<Replica>) -> Result<Settings, Refusal> {
    let source = Arc::clone(replica);
    let no_keys = ReadSet::Keys(Default::default());
    let settings = read_barrier(Arc::clone(replica), no_keys, false, move |_| source.engine().store().settings());
    settings.await.unwrap_or(Err(Refusal::ShuttingDown))
}

/// Replicates the flags.
async fn write_flags(context: &ThreadContext, flags: Notifications) -> Result<(), StepError> {
    let replica = &context.server.replica;
    // Every instance of an application sets them at startup, and a write stalls the clients of a recovering replica.
    if read_settings(replica).await?.notifications == flags {
        return Ok(());
    }
    replica.admit(WriteKind::Add)?;
    write(context, Action::SetNotifications(flags)).await
}

/// Replicates a step of a split.
async fn write_shard_change(context: &ThreadContext, step: SplitStep, split: SplitId) -> Result<(), StepError> {
    let replica = &context.server.replica;
    let last_ended = read_settings(replica).await?.ended_splits.last();
    // A split is a way out of a full disk, so it may use the reserve, as deletions do.
    replica.admit(WriteKind::LogOnly)?;
    write(context, Action::ChangeShard(ShardChange { step, split, last_ended })).await
}

async fn write(context: &ThreadContext, action: Action) -> Result<(), StepError> {
    let plan = context.plan(action.into());
    context.server.replica.engine().check_version(&plan).map_err(WriteError::rejected)?;
    let reply = context.proxy.execute(Submission::of_write(plan, None)).await?;
    if let Reply::Failed(error) = reply { Err(error.into()) } else { Ok(()) }
}
