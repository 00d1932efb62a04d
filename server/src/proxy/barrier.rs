//! Waits for the replica outside a batch: for a read barrier, a pinned cut, or any answer that a stall can delay.

use super::stall::StallErrors;
use crate::config::timeouts::STALL_CHECK_INTERVAL;
use parking_lot::Mutex;
use skink_engine::command::Settings;
use skink_engine::engine::{PinnedCut, Pinning};
use skink_replication::batch::Refusal;
use skink_replication::node::{ReadBatch, ReadSet, ReadView, ReadyReads};
use skink_replication::runtime::Replica;
use std::sync::Arc;
use tokio::sync::oneshot::{self, error::RecvError};

/// Waits until the state includes every write acknowledged so far (a linearizable read barrier), then runs `read` on
/// the thread that drives the replica. With `allows_stale`, any state between two batches is accepted.
pub(crate) fn read_barrier<T: Send + 'static>(
    replica: Arc<Replica>,
    read_set: ReadSet,
    allows_stale: bool,
    read: impl Fn(&ReadView) -> T + Send + Sync + 'static,
) -> impl Future<Output = Result<Result<T, Refusal>, RecvError>> {
    let (sender, current) = oneshot::channel();
    let sender = Mutex::new(Some(sender));
    let tell = move |ready: ReadyReads, result: Result<ReadView, Refusal>| {
        // Reply once. An empty list only acknowledges the request and does not release the read.
        if ready != ReadyReads::Some(Vec::new())
            && let Some(sender) = sender.lock().take()
        {
            let _ = sender.send(result.map(|view| read(&view)));
        }
    };
    match replica.keeps_clients_waiting() {
        // A stalled replica does not drain its request queue.
        Some(duration) => tell(ReadyReads::Rest, Err(StallErrors::of(duration).refused)),
        None => replica.when_current(ReadBatch { read_sets: vec![read_set], allows_stale, callback: Arc::new(tell) }),
    }
    unless_stalled(replica, current, |errors| errors.refused)
}

/// Awaits the replica's answer, and fails if the replica stalls, since it cannot report that itself.
pub(crate) async fn unless_stalled<T, E>(
    replica: Arc<Replica>,
    mut answer: oneshot::Receiver<Result<T, E>>,
    error: impl FnOnce(StallErrors) -> E,
) -> Result<Result<T, E>, RecvError> {
    loop {
        tokio::select! {
            answer = &mut answer => return answer,
            () = tokio::time::sleep(STALL_CHECK_INTERVAL) => {}
        }
        if let Some(duration) = replica.keeps_clients_waiting() {
            return Ok(Err(error(StallErrors::of(duration))));
        }
    }
}

/// Pins a cut between two batches. The cut is up to date unless `is_stale` is set.
pub(crate) async fn pin(
    replica: Arc<Replica>,
    pinning: Pinning,
    is_stale: bool,
) -> Result<Result<PinnedCut, Refusal>, RecvError> {
    if is_stale && replica.has_all_segments() || replica.is_current() {
        let (sender, pinned) = oneshot::channel();
        match replica.keeps_clients_waiting() {
            Some(duration) => drop(sender.send(Err(StallErrors::of(duration).refused))),
            None => replica.pin(pinning, move |cut| drop(sender.send(Ok(cut)))),
        }
        unless_stalled(replica, pinned, |errors| errors.refused).await
    } else {
        // Pin inside the barrier's callback, because commands may execute out of order afterwards.
        let pins = Arc::clone(&replica);
        read_barrier(replica, ReadSet::Everything, false, move |_| pins.pin_here(pinning)).await
    }
}

/// Reads the replicated settings linearizably. Their changes conflict with everything, so even a read of no keys waits
/// for them.
pub(crate) async fn read_settings(replica: &Arc<Replica>) -> Result<Settings, Refusal> {
    let source = Arc::clone(replica);
    let no_keys = ReadSet::Keys(Default::default());
    let settings = read_barrier(Arc::clone(replica), no_keys, false, move |_| source.engine().store().settings());
    settings.await.unwrap_or(Err(Refusal::ShuttingDown))
}
