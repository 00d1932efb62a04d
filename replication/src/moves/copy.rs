//! The source's part of a *move*, which passes slots from this shard, the source, to another, the target.
//!
//! `run` makes the target `Import`, copies the keys while clients write, takes the step `Freeze`, after which writes to
//! the slots wait, copies the last changes, and gives up the slots with `Release`. Each step advances its shard's
//! counter `steps`, and a step or page fails unless it names the current count.
//!
//! A *round* here is one pass of copying. It pins a cut, and sends its difference from the previous one. It travels in
//! *pages*, which are commands for the target. Only one page is in flight, and any error ends the move, so the target
//! executes each page once and in order.
//!
//! A *delivery* is a job that a client has popped from a list and not yet confirmed. The last round waits until the
//! slots have none. Every `rules.hold` is true, except in tests that show what breaks without that rule.

use super::peer::{self, Operation, Request};
use super::{Host, MoveError, Progress, compare_with, libraries};
use crate::paxos::Rule;
use skink_engine::command::family::migration::Difference;
use skink_engine::command::{Activity, Handover, Move, Ownership, OwnershipChange, Phase, Step};
use skink_engine::engine::{OpenDelivery, PinnedCut, SlotWatch};
use skink_engine::key::slot::Slot;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

/// Why a move is aborted that another replica or process has begun to copy.
pub(super) const INTERRUPTED: &str = "the leader of the source has changed or restarted";
/// After this many rounds, the slots are frozen however long the last has taken.
const MAX_ROUNDS: usize = 16;
/// The longest wait for the deliveries that were open when the move began.
const MAX_DELIVERY_WAIT: Duration = Duration::from_secs(120);
/// The pause between two searches for open deliveries.
const DELIVERY_INTERVAL: Duration = Duration::from_millis(10);

struct Copier<'a, H> {
    host: &'a H,
    moving: &'a Move,
    /// Collects the keys that change in the moving slots.
    watch: SlotWatch,
    /// The state that the target has; `None` before the first round.
    sent: Option<Arc<PinnedCut>>,
    progress: Progress,
}

/// Copies the slots of a move that has just started, and releases them. `copying` is the source's state at that start.
///
/// # Errors
/// The move must be aborted, unless it turns out to be released.
pub(super) async fn run(host: &impl Host, copying: &Ownership, moving: &Move) -> Result<(), MoveError> {
    import(host, copying, moving).await?;
    let (store, options) = (host.engine().store(), host.options());
    let watch = store.changes().watch_slots(moving.slots.clone());
    let mut copier = Copier { host, moving, watch, sent: None, progress: Progress::default() };
    // The deliveries that have been open since the move began.
    let mut overdue = copier.open_deliveries().await?;
    let deadline = host.elapsed() + MAX_DELIVERY_WAIT;
    // The job of a client that is silent or gone returns only after a delay, which must not be part of the freeze.
    while options.rules.hold(Rule::SettleDeliveries) && !overdue.is_empty() && host.elapsed() < deadline {
        copier.round().await?;
        host.sleep(options.short_round).await;
        overdue = &overdue & &copier.open_deliveries().await?;
    }
    // Copy until a round is short enough for the freeze, or until the rounds no longer get shorter.
    let mut previous = Duration::MAX;
    for _ in 0..MAX_ROUNDS {
        let took = copier.round().await?;
        if took < options.short_round || took >= std::mem::replace(&mut previous, took) {
            break;
        }
    }
    let compared_at_ms = host.time_ms();
    compare_with(host, &moving.peer, Some(moving.peer_cluster)).await?;

    host.write(copying.change(Step::Freeze).into()).await?;
    let last_round = async {
        // The rounds go on while deliveries are open, because an old cut keeps the files that compaction has replaced.
        // On a full disk, no job can return until they are freed.
        loop {
            let is_settled = !options.rules.hold(Rule::SettleDeliveries) || copier.open_deliveries().await?.is_empty();
            if options.rules.hold(Rule::FreezeBeforeLastCopy) {
                copier.round().await?;
            }
            if is_settled {
                return Ok(());
            }
            host.sleep(DELIVERY_INTERVAL).await;
        }
    };
    within(host, options.max_freeze, last_round).await.unwrap_or_else(|| {
        Err(MoveError(format!(
            "the last changes and the jobs being delivered took more than {} ms, during which writes had to wait; try \
             again under less load, or with fewer slots",
            options.max_freeze.as_millis()
        )))
    })?;
    if !options.rules.hold(Rule::ReleaseBeforeOwn) {
        let handover = Handover { time_ms: host.time_ms(), revision: host.pin().await?.instance().next().revision(0) };
        copier.call(super::own(host, &store.ownership(), moving, handover)).await?;
    }
    // The number of steps is that after the freeze above, so a move that was aborted meanwhile stays aborted.
    let step = Step::Release { compared_at_ms };
    host.write(OwnershipChange { after_steps: copying.steps + 1, seen_steps: 0, step }.into()).await
}

/// Makes the target import. Of several replicas that try, only one succeeds.
async fn import(host: &impl Host, source: &Ownership, moving: &Move) -> Result<(), MoveError> {
    let (peer, peer_cluster) = (host.name().into(), host.engine().format().shape.cluster);
    let step = Step::Import(Move { slots: moving.slots.clone(), peer, peer_cluster, peer_steps: source.steps });
    let operation = Operation::Change(OwnershipChange { after_steps: moving.peer_steps, seen_steps: 0, step });
    let response = host.call(&moving.peer, Request { cluster: Some(moving.peer_cluster), operation }).await?;
    match response.refusal {
        None => Ok(()),
        Some(_) if response.status.imports(moving) => Err(MoveError(INTERRUPTED.into())),
        Some(_) if response.status.ownership.activity != Activity::Idle => {
            Err(MoveError(format!("shard {} is {}", moving.peer, response.status.ownership.activity)))
        }
        Some(refusal) => Err(MoveError(format!("shard {}: {refusal:.1000}", moving.peer))),
    }
}

impl<H: Host> Copier<'_, H> {
    async fn call(&self, operation: Operation) -> Result<(), MoveError> {
        peer::call(self.host, &self.moving.peer, Some(self.moving.peer_cluster), operation).await.map(drop)
    }

    /// Brings the target up to a new cut. Returns how long that has taken.
    async fn round(&mut self) -> Result<Duration, MoveError> {
        let Copier { host, moving, .. } = *self;
        let started = host.elapsed();
        let cut = Arc::new(host.pin().await?);
        let old = self.sent.replace(Arc::clone(&cut));
        if libraries::have_changed(old.as_deref(), &cut)? {
            libraries::send(host, &cut, &moving.peer, moving.peer_cluster).await?;
        }
        let changed = self.watch.take_until(cut.instance());
        let difference = Difference::new(old.map(|old| old as _), cut, moving.slots.clone(), changed);
        // `Import` has advanced the target's counter by one.
        let (steps, page_len) = (moving.peer_steps.saturating_add(1), host.options().page_len);
        let next_page =
            |mut difference: Difference| host.compute(move || (difference.next_page(steps, page_len), difference));
        let mut next = next_page(difference);
        loop {
            let (page, difference) = next.await?;
            let Some(page) = page? else { return Ok(host.elapsed().saturating_sub(started)) };
            // The next page is built while this one is in flight.
            next = next_page(difference);
            self.check_is_current()?;
            if !page.keys.is_empty() {
                let (keys, bytes) = (page.complete_keys(), page.encoded_len() as u64);
                self.call(Operation::Page(page)).await?;
                self.progress = Progress { keys: self.progress.keys + keys, bytes: self.progress.bytes + bytes };
                host.report(Some(self.progress));
            }
        }
    }

    /// Fails if the move has been aborted.
    fn check_is_current(&self) -> Result<(), MoveError> {
        match &self.host.engine().store().ownership().activity {
            Activity::Export(moving, Phase::Copying | Phase::Frozen) if moving == self.moving => Ok(()),
            _ => Err(MoveError("the move has ended".into())),
        }
    }

    /// Returns the open deliveries from the lists in the moving slots.
    async fn open_deliveries(&self) -> Result<BTreeSet<OpenDelivery>, MoveError> {
        self.check_is_current()?;
        let engine = Arc::clone(self.host.engine());
        let all = self.host.compute(move || engine.store().deliveries_with_lists()).await??.into_iter();
        Ok(all.filter(|(_, list)| self.moving.slots.contains(Slot::of(&list.name))).map(|(open, _)| open).collect())
    }
}

/// Returns the output of `work`, or `None` if it takes longer than `limit`.
async fn within<T>(host: &impl Host, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let (mut work, mut timer) = (pin!(work), pin!(host.sleep(limit)));
    poll_fn(|cx| match work.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => timer.as_mut().poll(cx).map(|()| None),
    })
    .await
}
