//! Flow control: the leader orders batches no faster than the members execute and store them.
//!
//! A quorum suffices to decide, and proxies wait only for their own replica. Without flow control, overload makes the
//! slowest replica, possibly the leader, fall ever further behind. It then takes no checkpoints, and its WAL and memory
//! grow for as long as the overload lasts.
//!
//! A *proposal* is a header that waits at the leader to be ordered. The *window* is the most recently ordered batches,
//! up to a total *cost*, which is roughly their bytes. A member should be done with all earlier ones. The window is
//! *shut*, and holds proposals back, while the leader waits for a member that is not.
//!
//! The leader calls `order_proposals` in each cycle, and followers report their progress to it (`take_report_due`).
//! This module affects only timing, not correctness. [`window`] decides which members to wait for, and for how long.
//! [`throttle`] slows writes down while their background work is behind, which the engine measures as *storage debt*.

mod throttle;
mod window;

use crate::cluster::status::Condition;
use crate::constants::timeouts::{MAX_THROTTLE_HOLD, THROTTLE_PART};
use crate::core::Core;
use crate::core::checkpoint::Checkpoints;
use crate::core::context::Context;
use crate::core::options::NodeOptions;
use crate::core::ordering::Ordering;
use crate::core::ordering::proposals::{Ordered, ROUND_PROXY, is_own_proxy};
use crate::paxos::ReplicaId;
use crate::recovery::Recovery;
use crate::types::header::Header;
use skink_engine::error::Fault;
use std::sync::Arc;
use std::time::Duration;
use throttle::{WriteThrottle, cluster_debt};
use window::{Stage, Standing, Window};

/// Number of progress reports that a follower sends per window.
const REPORTS: u64 = 8;
/// The leader counts as idle if the window holds back more than this many proposals per batch in flight. A member that
/// keeps it idle for too long is no longer waited for.
const IDLE_RATIO: u64 = 8;
/// Time for which a recovering member may execute at its own pace. Not in ticks, because half of those are skipped
/// under overload.
const RECOVERY_GRACE: Duration = Duration::from_secs(30);

/// A node's flow control state.
#[derive(Debug, Default)]
pub(crate) struct FlowControl {
    window: Window,
    throttle: WriteThrottle,
    /// See [`FlowControl::debt`].
    debt: u16,
    /// Whether the window has held back the last proposal examined since the previous tick.
    is_holding: bool,
    /// Whether the throttle has held back a proposal since the previous tick.
    is_throttling: bool,
    /// Ticks since startup in which a proposal was held back.
    held_ticks: u64,
    /// The total cost of the executed batches at the last report to the leader, and the tick of that report.
    reported_cost: u64,
    reported: u64,
    /// Whether that report showed a backlog. The leader may be waiting to hear that it has cleared.
    had_backlog: bool,
    /// The followers whose disks are much slower than those of a quorum. No client waits for them.
    slow_disks: Vec<ReplicaId>,
}

impl FlowControl {
    /// Resets the window on loss of leadership or a new ballot, in which instances may be reused.
    fn clear(&mut self) {
        (self.window, self.is_holding) = (Window::default(), false);
    }

    /// On the leader, appends queued proposals to the replicated log, while the members keep up and it has capacity.
    /// Returns whether there was room for new work, which gives a script round its turn.
    pub(crate) fn order_proposals(
        &mut self,
        core: &mut Core,
        recovery: &Recovery,
        checkpoints: &Checkpoints,
    ) -> Result<bool, Fault> {
        if !core.ordering.leads()
            || core.ordering.wal.is_blocked()
            || core.ordering.wal.is_backed_up()
            || checkpoints.has_long_log(core)
            || core.lacks_initial_state()
        {
            return Ok(false);
        }
        if core.ordering.begin_ballot(core.execution.progress(), core.execution.backlog().batches()) {
            self.clear();
        }
        // A round had its turn when it began, and its batch is useless anywhere but at the next instance.
        while let Some(header) = core.ordering.queue().next(core.ordering.global_proxy(ROUND_PROXY)).cloned() {
            if !matches!(self.order(&mut core.cx, &mut core.ordering, &header)?, Ordered::Appended) {
                break;
            }
        }
        let had_room = !self.throttle.is_holding() && self.is_window_open(core, recovery, checkpoints);
        let mut proxies = core.ordering.queue().proxies();
        while let Some(proxy) = proxies.pop_front() {
            let Some(header) = core.ordering.queue().next(proxy).cloned() else { continue };
            // A replica's own proxy is exempt, because its checkpoint markers and expiry sweeps reduce the debt.
            if self.throttle.is_holding() && !is_own_proxy(proxy) {
                self.is_throttling = true;
                continue;
            }
            self.is_holding = !self.is_window_open(core, recovery, checkpoints);
            if self.is_holding {
                break;
            }
            match self.order(&mut core.cx, &mut core.ordering, &header)? {
                Ordered::Appended => proxies.push_back(proxy),
                Ordered::LacksPayload => {}
                Ordered::LogIsFull => break,
            }
        }
        Ok(had_room)
    }

    /// Returns whether no member must be waited for. Before it says no, it looks at their latest progress.
    fn is_window_open(&mut self, core: &Core, recovery: &Recovery, checkpoints: &Checkpoints) -> bool {
        if self.window.is_shut() {
            self.note_members(core, recovery, checkpoints);
        }
        !self.window.is_shut()
    }

    fn order(&mut self, cx: &mut Context, ordering: &mut Ordering, header: &Arc<Header>) -> Result<Ordered, Fault> {
        let ordered = ordering.order(cx, header)?;
        // On a standalone replica, its own proxies already bound the backlog.
        if matches!(ordered, Ordered::Appended) && !ordering.paxos.is_standalone() {
            self.window.push(ordering.paxos.accepted(), header.cost(), cx.options.flow_window);
        }
        Ok(ordered)
    }

    /// Updates the throttle and the window. `waiting_calls` submissions of scripts count like queued proposals.
    pub(crate) fn tick(
        &mut self,
        core: &Core,
        recovery: &Recovery,
        checkpoints: &Checkpoints,
        waiting_calls: usize,
        slow_disks: Vec<ReplicaId>,
    ) {
        self.slow_disks = slow_disks;
        if waiting_calls > 0 {
            self.is_throttling |= self.throttle.is_holding();
            self.is_holding |= self.window.is_shut();
        }
        self.update_throttle(core, checkpoints);
        let is_throttling = std::mem::take(&mut self.is_throttling);
        self.held_ticks += u64::from(is_throttling || self.is_holding);
        if !core.ordering.leads() || core.paxos().is_standalone() {
            return self.clear();
        }
        self.note_members(core, recovery, checkpoints);
        let is_holding = std::mem::take(&mut self.is_holding);
        let in_flight = core.paxos().accepted().get().saturating_sub(core.executed().get());
        let is_idle = is_holding
            && in_flight.saturating_mul(IDLE_RATIO) < (core.ordering.queue().waiting() + waiting_calls) as u64;
        for replica in self.window.tick(is_idle, core.cx.now) {
            tracing::warn!(
                "replica {replica} is far slower than the leader: writes no longer wait for it, and it will fall \
                 behind; check its disk and CPU"
            );
        }
    }

    /// Measures this replica's storage debt and, on the leader, charges the throttle.
    fn update_throttle(&mut self, core: &Core, checkpoints: &Checkpoints) {
        let (engine, statuses) = (&core.cx.engine, core.statuses());
        // What a recovery writes must not slow down the clients, here or on other replicas.
        let is_recovering = core.is_replaying() || !checkpoints.has_saved_all(&core.cx);
        if is_recovering {
            engine.debt().forgive();
        }
        let own = engine.debt().measure().debt();
        let debt_of = |replica: &ReplicaId| match statuses.recent_condition(*replica) {
            _ if *replica == core.cx.id => own,
            Some(_) => statuses.of(*replica).debt,
            None => 0,
        };
        let configuration = core.configuration();
        self.debt = cluster_debt(configuration.members().iter().map(debt_of).collect(), configuration.majority());
        let debt = if core.ordering.leads() && !is_recovering { self.debt } else { 0 };
        let max_hold = (core.cx.options.request_timeout / THROTTLE_PART).min(MAX_THROTTLE_HOLD);
        self.throttle.tick(core.cx.elapsed(), engine.store().written_bytes(), debt, max_hold);
    }

    /// Returns the storage debt of the cluster at the last tick, in percent.
    pub(crate) fn debt(&self) -> u16 {
        self.debt
    }

    /// Tells the window how far each member has received and executed the log, and whether it may be waited for.
    fn note_members(&mut self, core: &Core, recovery: &Recovery, checkpoints: &Checkpoints) {
        // New commands have priority over a local replay, and after a cluster-wide crash the peers are replaying too.
        let (is_replaying, time) = (core.is_replaying(), core.cx.elapsed());
        for &replica in core.configuration().members() {
            let is_own = replica == core.cx.id;
            let status = if is_own { recovery.status(core, checkpoints) } else { core.statuses().of(replica) };
            let condition = if is_own { Some(status.condition) } else { core.statuses().recent_condition(replica) };
            let is_there = matches!(condition, Some(Condition::Serving | Condition::CatchingUp))
                && !self.slow_disks.contains(&replica);
            let has_grace = condition == Some(Condition::CatchingUp)
                && core.cx.peers.session(replica).is_some_and(|session| time < session.opened + RECOVERY_GRACE);
            // A recovering replica learns the decided index at once, and then advances it as fast as it receives
            // batches.
            let intake = Standing { done: status.decided.get(), overdue: 0, may_hold: is_there && !is_own };
            // The batches that wait for its disk are not its backlog yet. During a hand-off, `durable` stays behind.
            let is_logged = status.durable >= status.executed;
            let unwritten = if is_logged { status.decided.get().saturating_sub(status.durable.get()) } else { 0 };
            let execution = Standing {
                done: status.executed.get() + unwritten,
                overdue: status.decided.get().saturating_sub(allowed_backlog(&core.cx.options)),
                may_hold: is_there && !has_grace && !is_replaying,
            };
            for (stage, standing) in [(Stage::Intake, intake), (Stage::Execution, execution)] {
                self.window.note((replica, stage), standing, core.paxos().accepted(), core.cx.now);
            }
        }
    }

    /// Returns whether to report progress to the leader now, because the next periodic status might come too late.
    pub(crate) fn take_report_due(&mut self, core: &Core) -> bool {
        let (now, cost, options) = (core.cx.now, core.execution.totals().cost, &core.cx.options);
        let has_backlog = 2 * core.execution.backlog().len() as u64 > allowed_backlog(options);
        let is_news = if has_backlog { now > self.reported } else { self.had_backlog };
        let is_due = is_news || cost - self.reported_cost > options.flow_window / REPORTS;
        if is_due {
            (self.reported_cost, self.reported, self.had_backlog) = (cost, now, has_backlog);
        }
        is_due
    }

    /// Returns the number of ticks since startup in which this replica, as leader, held back proposals for a member,
    /// including itself.
    pub(crate) fn held_ticks(&self) -> u64 {
        self.held_ticks
    }
}

/// Returns the backlog allowed at a member, in batches of any size. At twice that it would execute out of order and
/// skip checkpoint markers.
fn allowed_backlog(options: &NodeOptions) -> u64 {
    options.out_of_order_lag.div_ceil(2) as u64
}
