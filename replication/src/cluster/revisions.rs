//! How a restored cluster avoids the revisions that clients have seen before.
//!
//! ```text
//! source ----- step, by the restore -----> | -- random offset, at the first start --> | the new cluster's writes
//! ```
//!
//! The step passes what the old cluster has written since its backup. It is the same in every restore, because replicas
//! are restored separately. Only the offset tells two restores of one backup apart. Both shrink as revisions approach
//! 2^53.

use skink_engine::command::Ownership;
use skink_engine::error::Fault;
use skink_engine::position::{Instance, Revision};
use std::num::NonZeroU32;

/// The instances in a full step.
pub(crate) const FULL_STEP: u64 = skink_engine::backup::RESTORE_STEP;
/// The instances in the shortest step. Revisions that do not repeat matter more than exact ones.
const MIN_STEP: u64 = FULL_STEP / 1000;
/// Revisions from here on are not exact in a double, which is what JavaScript and Lua clients hold them in.
pub const INEXACT_FROM: u64 = 1 << 53;
/// A step takes at most one part in this many of the exact revisions that are left.
const STEP_PART: u64 = 16;
/// An offset is below one part in this many of a step, so that one more step passes it by far.
const OFFSET_PART: u64 = 4;

/// Returns the instances in a step from the state at `last`. Its `ownership` matters because slots that have moved to a
/// shard show clients higher revisions than those that are stored.
fn step(last: Instance, ownership: &Ownership) -> u64 {
    match INEXACT_FROM.checked_sub(ownership.highest_visible(last.revision(0)).get()) {
        Some(left) => (Revision::from_raw(left).instance().get() / STEP_PART).clamp(MIN_STEP, FULL_STEP),
        None => FULL_STEP,
    }
}

/// Returns the instance one step after `last`, or as many full `steps` as were asked for. One more step must fit behind
/// it, for the new cluster to use.
pub(crate) fn advance(last: Instance, ownership: &Ownership, steps: Option<NonZeroU32>) -> Result<Instance, Fault> {
    let distance = steps.map_or_else(|| step(last, ownership), |steps| FULL_STEP * u64::from(steps.get()));
    let instance = last.get().checked_add(distance).filter(|instance| *instance <= Instance::MAX.get() - FULL_STEP);
    instance.and_then(Instance::new).ok_or_else(|| {
        Fault::Refused(format!(
            "revisions cannot advance by {distance} instances from instance {last} without overflowing; use a smaller \
             --revision-steps, or copy the keys to a new cluster"
        ))
    })
}

/// Turns a random number into the instances that a cluster skips when it begins with a state restored at `last`.
pub(crate) fn offset(last: Instance, ownership: &Ownership, random: u64) -> u64 {
    random % (step(last, ownership) / OFFSET_PART)
}

#[cfg(test)]
mod tests {
    use super::{FULL_STEP, INEXACT_FROM, Instance, NonZeroU32, Ownership, advance, offset, step};
    use skink_engine::command::{Handover, Move, Step};
    use skink_engine::position::Revision;

    fn at(number: u64) -> Instance {
        Instance::new(number).unwrap()
    }

    /// Restores a backup of a restored cluster so many times, each with the largest offset and a million writes.
    fn highest_after(restores: usize, ownership: &Ownership) -> u64 {
        let last = (0..restores).fold(at(1), |last, _| {
            let restored = advance(last, ownership, None).unwrap();
            let largest = offset(restored, ownership, step(restored, ownership) / 4 - 1);
            at(restored.get() + largest + 1_000_000)
        });
        ownership.highest_visible(last.revision(u16::MAX)).get()
    }

    #[test]
    fn revisions_stay_exact_for_a_hundred_restores_in_a_row() {
        assert!(highest_after(100, &Ownership::default()) < INEXACT_FROM);
    }

    #[test]
    fn revisions_of_slots_that_have_moved_here_stay_exact_too() {
        let moving = Move { slots: "0-9".parse().unwrap(), peer: "a".into(), peer_cluster: 1, peer_steps: 1 };
        let handover = Handover { time_ms: 0, revision: Revision::from_raw(INEXACT_FROM / 8 * 7) };
        let take = |it: Ownership, step| it.after(&it.change(step), Revision::ZERO, 0).unwrap();
        let empty = Ownership::of_shard(Default::default());
        let ownership = [Step::Import(moving), Step::Own(handover)].into_iter().fold(empty, take);
        assert!((handover.revision.get()..INEXACT_FROM).contains(&highest_after(50, &ownership)));
    }

    #[test]
    fn requested_steps_are_full_ones_and_do_not_overflow() {
        let by = |last, steps| advance(at(last), &Ownership::default(), NonZeroU32::new(steps)).ok();
        assert_eq!([by(7, 0), by(7, 1)], [Some(at(7 + FULL_STEP)); 2]);
        assert_eq!(by(30 * FULL_STEP, 2), Some(at(32 * FULL_STEP)));
        assert_eq!(by(7, u32::MAX), None);
        let near_end = Instance::MAX.get() - 2 * FULL_STEP;
        assert!(by(near_end, 1).is_some() && by(near_end, 2).is_none());
    }
}
