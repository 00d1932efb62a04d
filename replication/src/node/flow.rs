//! Flow control: a leader orders no faster than the members execute (`docs/decisions/0051-flow-control.md`).
//!
//! A majority decides, and proxies wait for their own replica alone. Without this, an overload leaves the slowest replica further and further
//! behind, be it the leader; it takes no checkpoint then, and its log and its memory grow for as long as that lasts.
//!
//! Nothing here decides what is right, only when. For whom proposals wait, and for how long, is in [`window`].

mod window;

use super::Node;
use crate::header::Header;
use crate::status::Condition;
use std::time::Duration;
use window::{Stage, Standing, Window};

/// What a key counts as, and a batch at least, in bytes of payload: those may be short, or compressed.
const KEY_WORK: u64 = 512;
const BATCH_WORK: u64 = 8 << 10;
/// A follower tells how it stands so many times in a window.
const REPORTS: u64 = 8;
/// A leader is idle where so many times as many proposals wait as it has under way.
const IDLE_RATIO: u64 = 8;
/// Time in which a member that has come back may execute at its own pace. Not in ticks: under overload half of them are left out.
const GRACE: Duration = Duration::from_secs(30);

/// What it takes to execute a batch, in bytes of payload.
fn work(header: &Header) -> u64 {
    header.payload_len().max(header.key_count() as u64 * KEY_WORK).max(BATCH_WORK)
}

/// A node's part in flow control.
#[derive(Debug, Default)]
pub(super) struct Flow {
    window: Window,
    /// The last proposal that was looked at since the last tick waits for it.
    is_holding: bool,
    /// Ticks in which one did, since the start.
    held_ticks: u64,
    /// Work that was executed here since the leader was last told, and the tick of that.
    unreported: u64,
    reported: u64,
    /// It was told of a backlog then, and may wait to hear that it is gone.
    had_backlog: bool,
}

impl Flow {
    /// This replica leads no more, or in another ballot, in which instances may come up again.
    pub(super) fn clear(&mut self) {
        (self.window, self.is_holding) = (Window::default(), false);
    }

    /// A batch was executed here.
    pub(super) fn executed(&mut self, header: &Header) {
        self.unreported += work(header);
    }
}

impl Node {
    /// Whether a proposal has to wait for a member.
    pub(super) fn must_hold_proposal(&mut self) -> bool {
        if self.flow.window.is_shut() {
            self.note_members();
        }
        self.flow.is_holding = self.flow.window.is_shut();
        self.flow.is_holding
    }

    /// A batch has just got its place.
    pub(super) fn note_ordered(&mut self, header: &Header) {
        // Alone, its proxies bound what it has to execute.
        if !self.protocol.is_alone() {
            self.flow.window.push(self.protocol.accepted(), work(header), self.options.flow_window);
        }
    }

    pub(super) fn tick_flow(&mut self) {
        if !self.leads() || self.protocol.is_alone() {
            return self.flow.clear();
        }
        self.note_members();
        let is_holding = std::mem::take(&mut self.flow.is_holding);
        self.flow.held_ticks += u64::from(is_holding);
        let under_way = self.protocol.accepted().get().saturating_sub(self.executed().get());
        let is_idle = is_holding && under_way.saturating_mul(IDLE_RATIO) < self.inbox.waiting() as u64;
        for replica in self.flow.window.tick(is_idle, self.now) {
            tracing::warn!(
                "replica {replica} is far slower than this one: writes go on without regard to it, and it falls behind. Look at its disk \
                 and its processors"
            );
        }
    }

    fn note_members(&mut self) {
        // New commands come before a replay here, and after a crash of all the others have the same one.
        let (is_replaying, time) = (self.is_replaying(), self.engine.environment().clock.elapsed());
        for replica in self.configuration().members().to_vec() {
            let is_own = replica == self.own;
            let status = if is_own { self.own_status() } else { self.statuses.of(replica) };
            let condition = if is_own { Some(status.condition) } else { self.statuses.says(replica) };
            let is_there = matches!(condition, Some(Condition::Serving | Condition::CatchingUp));
            let has_grace = condition == Some(Condition::CatchingUp)
                && self.sessions.get(&replica).is_some_and(|session| time < session.opened + GRACE);
            // Who comes back knows at once what is decided, and from then on as fast as it takes batches in.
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

    /// Decided batches that may wait at a member, however short they are. With twice as many it would execute ahead, and pass markers by.
    fn allowed_backlog(&self) -> u64 {
        self.options.early_lag.div_ceil(2) as u64
    }

    /// Tells the leader how far it has got, where the next word that is said in any case might come too late for it.
    pub(super) fn report_progress(&mut self) {
        let Flow { unreported, reported, had_backlog, .. } = self.flow;
        let has_backlog = 2 * self.execution.delivered.len() as u64 > self.allowed_backlog();
        let is_news = if has_backlog { self.now > reported } else { had_backlog };
        let is_due = is_news || unreported > self.options.flow_window / REPORTS;
        if is_due {
            (self.flow.unreported, self.flow.reported, self.flow.had_backlog) = (0, self.now, has_backlog);
            self.say_status(self.leader().filter(|leader| *leader != self.own).as_slice());
        }
    }

    /// Ticks since the start in which this replica led, and held proposals back for a member, be it itself.
    pub fn flow_control_ticks(&self) -> u64 {
        self.flow.held_ticks
    }
}
