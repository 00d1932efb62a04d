//! Decides on early checkpoints: local ones between two markers, which bound the replay that a hot key waits for.
//!
//! This module affects only timing, not correctness. See `docs/internals/pacing.md`.

use crate::core::Core;
use skink_engine::SegmentCut;
use skink_engine::position::Instance;
use std::time::Duration;

/// Nanoseconds to link a segment's files into a checkpoint, and to sync a changed one. Each new byte takes one more,
/// which includes its share of an index image.
const LINK_NS: u64 = 40_000;
const SYNC_NS: u64 = 100_000;
/// Early checkpoints take at most one part in this many of the time.
const TIME_PART: u32 = 10;

/// The last cut, or the checkpoint that the state was loaded from.
pub(super) struct LastCut {
    pub(super) instance: Instance,
    pub(super) tick: u64,
    pub(super) segments: Vec<SegmentCut>,
}

impl LastCut {
    /// Returns whether another cut would save enough replay to be worth its cost.
    pub(super) fn is_next_due(&self, core: &Core) -> bool {
        let (engine, options, replay) = (&core.cx.engine, &core.cx.options, core.execution.longest_replay());
        if replay < options.checkpoint_replay || core.is_replaying() || self.is_log_needed(core) {
            return false;
        }
        let mut segments = engine.store().segment_cuts();
        segments.iter_mut().zip(engine.store().held_bytes()).for_each(|(segment, held)| segment.length += held);
        let cost = cost(&self.segments, &segments);
        replay >= cost && core.cx.now >= self.tick + options.ticks(cost * TIME_PART)
    }

    /// Returns whether a peer may need the WAL before this cut, which the next checkpoint would trim.
    fn is_log_needed(&self, core: &Core) -> bool {
        let (options, statuses) = (&core.cx.options, core.statuses());
        core.configuration().members().iter().filter(|member| **member != core.cx.id).any(|&peer| {
            let executed = statuses.executed(peer);
            let missed = core.executed().get().saturating_sub(executed.get()) as usize;
            let returns_by_handoff = options.recovery.uses_handoff()
                && statuses.recent_condition(peer).is_none()
                && missed + core.execution.recent_work.weight_after(executed) >= options.handoff.lag;
            executed < self.instance && !returns_by_handoff
        })
    }
}

/// Estimates the time that a checkpoint of the segments `now` takes, after one of `before`.
fn cost(before: &[SegmentCut], now: &[SegmentCut]) -> Duration {
    let of_segment = |(old, new): (&SegmentCut, &SegmentCut)| {
        let new_bytes = new.length.saturating_sub(if old.generation == new.generation { old.length } else { 0 });
        LINK_NS + if new_bytes > 0 { SYNC_NS + new_bytes } else { 0 }
    };
    Duration::from_nanos(before.iter().zip(now).map(of_segment).sum())
}

#[cfg(test)]
mod tests {
    use super::{SegmentCut, cost};

    #[test]
    fn cost_follows_changes_and_not_the_size_of_the_state() {
        let before = vec![SegmentCut { length: 1 << 30, ..SegmentCut::default() }; 256];
        let costs_ms = [(1, 100), (256, 100), (256, 1_000_000)].map(|(segments, bytes)| {
            let mut now = before.clone();
            now[..segments].iter_mut().for_each(|cut| cut.length += bytes);
            cost(&before, &now).as_millis()
        });
        assert_eq!(costs_ms, [10, 35, 291]);
    }
}
