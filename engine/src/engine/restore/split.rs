//! Turns the copy of a retired cluster into one part of its [split](crate::command::ShardState).
//!
//! | record | kept if |
//! | --- | --- |
//! | a key | it is in the part's slots |
//! | a node or an anchor | the anchor names such a key |
//! | an open delivery | its list is such a key |
//! | a script | always |
//!
//! Each segment is compacted as soon as its foreign records are deleted, and its copied file is removed. A split
//! therefore needs memory for the index of one segment, and hardly more disk space than a plain restore. The result
//! depends only on the source and the slots.

use super::Interrupt;
use crate::command::family::delivery::DeliveryRecord;
use crate::command::{NodeId, Settings, ShardState, SplitId, TreeId};
use crate::directory::manifest::Manifest;
use crate::engine::{Engine, Store};
use crate::error::Fault;
use crate::files::{self, page::PAGE_LEN};
use crate::key::slot::{Slot, SlotSet};
use crate::key::{Key, Space};
use crate::position::Revision;
use crate::segment::{Kind, Place, SegmentCut};
use serde::{Deserialize, Serialize};

/// What the shard map says about the state of one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardEntry {
    /// Its slots.
    pub slots: SlotSet,
    /// Whether its data comes from a split, so that it must not be founded empty.
    pub is_from_split: bool,
}

/// What a split has left to the other parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SplitReport {
    /// The keys that were dropped, including expired ones.
    pub dropped_keys: u64,
    /// The open deliveries that were kept.
    pub kept_deliveries: u64,
    /// The open deliveries that were dropped.
    pub dropped_deliveries: u64,
}

impl ShardEntry {
    /// Returns whether restoring a checkpoint as this shard splits it. If not, it already is this shard.
    ///
    /// # Errors
    /// Returns [`Fault::Refused`] if the checkpoint cannot become this shard.
    pub fn splits(&self, source: &Manifest) -> Result<bool, Fault> {
        Ok(self.split_of(source.shape.slots, source.shard_state(), &source.segments)?.is_some())
    }

    fn split_of(
        &self,
        source_slots: Option<SlotSet>,
        state: ShardState,
        segments: &[SegmentCut],
    ) -> Result<Option<SplitId>, Fault> {
        let (slots, available) = (self.slots, source_slots.unwrap_or(SlotSet::ALL));
        let refuse = |text: String| Err(Fault::Refused(text));
        if !available.includes(&slots) {
            return refuse(format!(
                "the source has slots {available}, which do not include this shard's slots {slots}; check --shard \
                 and the source. Shards cannot be merged"
            ));
        }
        let split = match state {
            ShardState::Retired(split) | ShardState::Replaced(split) => split,
            _ if source_slots == Some(slots) => return Ok(None),
            ShardState::Active => {
                return refuse(
                    "the source is not retired, so the new shard would lack its later writes; run `skink split \
                     retire`, and restore a backup that is taken after that"
                        .into(),
                );
            }
            ShardState::Pending(split) => {
                return refuse(format!(
                    "the source is itself a part of split {split}, with slots {available}; restore the backup of \
                     the retired cluster"
                ));
            }
        };
        if !self.is_from_split {
            return refuse(
                "the source is retired for a split, but this shard lacks `from_split = true` in the shard map; use \
                 the new map, or omit --shard to restore the retired cluster itself"
                    .into(),
            );
        }
        let has_keys = |space: &Space| segments.iter().any(|cut| cut.totals.spaces.of(*space).keys > 0);
        match (1..).map_while(Space::database).find(has_keys) {
            Some(database) => Err(other_database("keys", database)),
            None => Ok(Some(split)),
        }
    }
}

fn other_database(what: &str, database: Space) -> Fault {
    Fault::Refused(format!(
        "the source has {what} in database {database}, but a shard has only database 0; run `skink split cancel`, \
         empty that database, and begin the split again"
    ))
}

/// Makes the state of a restore a pending part, unless it already is this shard. `copied` describes the checkpoint that
/// the restore has created, whose files this may remove.
pub(super) fn keep_part(
    engine: &Engine,
    entry: ShardEntry,
    source_slots: Option<SlotSet>,
    copied: &Manifest,
    interrupt: &Interrupt,
) -> Result<Option<SplitReport>, Fault> {
    let store = engine.store();
    store.write_back_all()?;
    let Some(split) = entry.split_of(source_slots, store.settings().shard_state, &store.segment_cuts())? else {
        return Ok(None);
    };
    let (keys, deliveries) = (store.key_count(), store.key_count_in(Space::DELIVERIES));
    let folder = Manifest::folder(&engine.directory().checkpoints(), copied.instance);
    for (index, (segment, cut)) in store.segments().iter().zip(&copied.segments).enumerate() {
        delete_foreign(store, index, &entry.slots, copied.instance.revision(0), interrupt)?;
        if segment.dead_bytes() == 0 {
            continue;
        }
        // No server opens a half restored directory, so its checkpoint need not stay whole until it is replaced.
        store.generations().compact_segment(index, &|_| false, &|_, _| interrupt.check())?;
        let id = segment.id();
        for name in [Place::segment_name(id, cut.generation), Place::image_name(id, cut.generation)] {
            files::remove_incrementally(engine.environment().disk.as_ref(), &folder.join(name))?;
        }
    }
    store.set_settings(Settings { shard_state: ShardState::Pending(split), ..store.settings() });
    let kept_deliveries = store.key_count_in(Space::DELIVERIES);
    let (dropped_keys, dropped_deliveries) = (keys - store.key_count(), deliveries - kept_deliveries);
    Ok(Some(SplitReport { dropped_keys, kept_deliveries, dropped_deliveries }))
}

/// Deletes a segment's records that belong to other slots. It reads the file in order.
fn delete_foreign(
    store: &Store,
    segment: usize,
    slots: &SlotSet,
    revision: Revision,
    interrupt: &Interrupt,
) -> Result<(), Fault> {
    let guard = store.lock_segment(segment)?;
    guard.installed().show();
    let (Some(file), length) = (guard.installed().share(), guard.installed().length()) else { return Ok(()) };
    drop(guard);
    let _read_around = file.read_around();
    let mut offset = PAGE_LEN as u64;
    while offset < length {
        interrupt.check()?;
        let record = file.record(offset)?;
        if record.head.kind == Kind::Put && is_foreign(store, record.key, slots)? && store.contains(record.key)? {
            store.handoff_receiver().disown(&[record.key.to_buf()], revision)?;
        }
        offset = record.end();
    }
    Ok(())
}

fn is_foreign(store: &Store, key: Key<'_>, slots: &SlotSet) -> Result<bool, Fault> {
    let is_own = |name: &[u8]| slots.contains(Slot::of(name));
    if let Some(node) = NodeId::of(key) {
        // The anchor of a foreign tree may already be deleted.
        return store.read(node.tree().anchor(), 0, |anchor| {
            anchor.and_then(|anchor| TreeId::owner(anchor.value)).is_none_or(|owner| !is_own(owner.name))
        });
    }
    if key.space != Space::DELIVERIES {
        return Ok(key.space.is_database() && !is_own(key.name));
    }
    match store.read(key, 0, |record| DeliveryRecord::decode(record?.value))? {
        Some(DeliveryRecord { database, .. }) if database != Space::DEFAULT => {
            Err(other_database("popped jobs that are not confirmed", database))
        }
        delivery => Ok(delivery.is_some_and(|delivery| !is_own(&delivery.key))),
    }
}
