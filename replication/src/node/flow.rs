//! Flow control: the leader orders batches no faster than the members execute them.
//!
//! A quorum suffices to decide, and proxies wait only for their own replica. Without flow control, overload makes the
//! slowest replica, possibly the leader, fall ever further behind. It then takes no checkpoints, and its WAL and memory
//! grow for as long as the overload lasts.
//!
//! This module affects only timing, not correctness. [`window`] decides which members to wait for, and for how long.

mod window;

use super::Node;
use crate::header::Header;
use crate::status::Condition;
use std::time::Duration;
use window::{Stage, Standing, Window};

/// Work charged per key, and minimum work per batch, in payload bytes. The payload itself may be short or compressed.
const KEY_WORK: u64 = 512;
const BATCH_WORK: u64 = 8 << 10;
/// Number of progress reports that a follower sends per window.
const REPORTS: u64 = 8;
/// The leader counts as idle if more than this many proposals are queued per batch in flight.
const IDLE_RATIO: u64 = 8;
/// Time for which a recovering member may execute at its own pace. Not in ticks, because half of those are skipped
/// under overload.
const GRACE: Duration = Duration::from_secs(30);

/// Returns the cost of executing a batch, in payload bytes.
fn work(header: &Header) -> u64 {
    header.payload_len().max(header.key_count() as u64 * KEY_WORK).max(BATCH_WORK)
}

/// A node's flow control state.
#[derive(Debug, Default)]
pub(super) struct Flow {
    window: Window,
    /// Whether the last proposal examined since the previous tick was held back.
    is_holding: bool,
    /// Ticks since startup in which a proposal was held back.
    held_ticks: u64,
    /// Work executed here since the last report to the leader, and the tick of that report.
    unreported: u64,
    reported: u64,
    /// Whether that report showed a backlog. The leader may be waiting to hear that it has cleared.
    had_backlog: bool,
}

impl Flow {
    /// Resets the window on loss of leadership or a new ballot, in which instances may be reused.
    pub(super) fn clear(&mut self) {
        (self.window, self.is_holding) = (Window::default(), false);
    }

    /// Records a locally executed batch.
    pub(super) fn executed(&mut self, header: &Header) {
        self.unreported += work(header);
    }
}

impl Node {
    /// Returns whether proposals must wait for a lagging member.
    pub(super) fn must_hold_proposal(&mut self) -> bool {
        if self.flow.window.is_shut() {
            self.note_members();
        }
        self.flow.is_holding = self.flow.window.is_shut();
        self.flow.is_holding
    }

    /// Records a batch that has just been ordered.
    pub(super) fn note_ordered(&mut self, header: &Header) {
        // On a standalone replica, its own proxies already bound the backlog.
        if !self.protocol.is_standalone() {
            self.flow.window.push(self.protocol.accepted(), work(header), self.options.flow_window);
        }
    }

    pub(super) fn tick_flow(&mut self) {
        if !self.leads() || self.protocol.is_standalone() {
            return self.flow.clear();
        }
        self.note_members();
        let is_holding = std::mem::take(&mut self.flow.is_holding);
        self.flow.held_ticks += u64::from(is_holding);
        let in_flight = self.protocol.accepted().get().saturating_sub(self.executed().get());
        let is_idle = is_holding && in_flight.saturating_mul(IDLE_RATIO) < self.proposal_queue.waiting() as u64;
        for replica in self.flow.window.tick(is_idle, self.now) {
            tracing::warn!(
                "replica {replica} is far slower than the leader: writes no longer wait for it, and it will fall \
                 behind; check its disk and CPU"
            );
        }
    }

    fn note_members(&mut self) {
        // New commands have priority over a local replay, and after a cluster-wide crash the peers are replaying too.
        let (is_replaying, time) = (self.is_replaying(), self.engine.environment().clock.elapsed());
        for replica in self.configuration().members().to_vec() {
            let is_own = replica == self.own;
            let status = if is_own { self.own_status() } else { self.statuses.of(replica) };
            let condition = if is_own { Some(status.condition) } else { self.statuses.says(replica) };
            let is_there = matches!(condition, Some(Condition::Serving | Condition::CatchingUp));
            let has_grace = condition == Some(Condition::CatchingUp)
                && self.sessions.get(&replica).is_some_and(|session| time < session.opened + GRACE);
            // A recovering replica learns the decided index at once, and then advances it as fast as it receives
            // batches.
            let intake = Standing { done: status.decided.get(), overdue: 0, may_hold: is_there && !is_own };
            let execution = Standing {
                done: status.executed.get(),
                overdue: status.decided.get().saturating_sub(self.allowed_backlog()),
                may_hold: is_there && !has_grace && !is_replaying,
            };
            for (stage, standing) in [(Stage::Intake, intake), (Stage::Execution, execution)] {
                self.flow.window.note((replica, stage), standing, self.protocol.accepted(), self.now);
            }
        }
    }

    /// Returns the backlog allowed at a member, in batches of any size. At twice that it would execute out of order and
    /// skip checkpoint markers.
    fn allowed_backlog(&self) -> u64 {
        self.options.out_of_order_lag.div_ceil(2) as u64
    }

    /// Reports progress to the leader if the next periodic status might come too late for flow control.
    pub(super) fn report_progress(&mut self) {
        let Flow { unreported, reported, had_backlog, .. } = self.flow;
        let has_backlog = 2 * self.execution.delivered.len() as u64 > self.allowed_backlog();
        let is_news = if has_backlog { self.now > reported } else { had_backlog };
        let is_due = is_news || unreported > self.options.flow_window / REPORTS;
        if is_due {
            (self.flow.unreported, self.flow.reported, self.flow.had_backlog) = (0, self.now, has_backlog);
            self.send_status(self.leader().filter(|leader| *leader != self.own).as_slice());
        }
    }

    /// Returns the number of ticks since startup in which this replica, as leader, held back proposals for a member,
    /// including itself.
    pub fn flow_control_ticks(&self) -> u64 {
        self.flow.held_ticks
    }
}
