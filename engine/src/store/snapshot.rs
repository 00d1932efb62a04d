//! The view of a command with private trees, which holds no lock while it is evaluated. A command that runs in place
//! reads its other records through the same view.
//!
//! The nodes of a tree are in segments that are not known in advance, so locking them on top of those of the
//! *footprint*, the keys that the command names, could deadlock. Instead, the command takes a snapshot of its
//! footprint's records, releases their locks, and locks each node's segment only to copy that node.
//!
//! - A command of the log needs no more: nothing that conflicts with it runs at the same time (E1, T1). Its effects are
//!   applied with all their segments locked.
//! - A local read may be overtaken by a write. It then finds a node missing or at another revision (T2), and starts
//!   again. If that keeps happening, it must go through the log.

use super::Store;
use crate::command::Ownership;
use crate::command::{EvaluationSettings, Footprint, Plan, Stored, View};
use crate::error::Fault;
use crate::key::{Key, KeyHash};
use crate::position::Revision;
use crate::segment::{Pointer, SegmentFile};
use smallvec::SmallVec;
use std::cell::{Cell, OnceCell};
use std::sync::Arc;

/// A read gives up when it has been overtaken this many times.
const MAX_ATTEMPTS: usize = 3;

/// The newest version of a key in the footprint.
struct Held<'c> {
    key: Key<'c>,
    revision: Revision,
    source: Source,
}

enum Source {
    /// The handle keeps the record from being updated in place.
    Record { file: SegmentFile, pointer: Pointer, is_verified: Cell<bool> },
    /// The head of a dirty tree, and its version without that value.
    Dirty(Box<(Vec<u8>, Stored<'static>)>),
}

/// How a snapshot treats the dirty trees of its keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DirtyTrees {
    /// It writes them back first (W3).
    WrittenBack,
    /// It [copies](super::dirty_copies) from them. Nothing may write to the keys meanwhile.
    Copied,
    /// The command has them on loan, and does not read their records.
    Lent,
}

pub(super) struct Snapshot<'a> {
    store: &'a Store,
    plan: &'a Plan,
    dirty_trees: DirtyTrees,
    /// In key order.
    records: OnceCell<SmallVec<Held<'a>, 1>>,
}

/// Calls `evaluate` with a consistent view of a command's keys and their nodes, more than once if necessary.
/// Returns `None` if writes keep overtaking it.
///
/// # Errors
/// [`Fault::Missing`] during a hand-off. At any other time, a missing node is corruption.
pub(super) fn with_nodes<T>(
    store: &Store,
    plan: &Plan,
    dirty_trees: DirtyTrees,
    evaluate: impl Fn(&dyn View) -> Result<T, Fault>,
) -> Result<Option<T>, Fault> {
    let mut attempts = 0;
    while plan.footprint() == Footprint::Keys {
        if attempts == MAX_ATTEMPTS {
            return Ok(None);
        }
        let snapshot = Snapshot::new(store, plan, dirty_trees);
        snapshot.records()?;
        match evaluate(&snapshot) {
            Err(Fault::Missing(_)) if snapshot.is_outdated() => attempts += 1,
            // A hand-off may have just ended. Only a state that cannot change proves corruption.
            Err(Fault::Missing(_)) if !store.is_adopting() => break,
            result => return result.map(Some),
        }
    }
    // The command may touch any key, or a missing node must be confirmed while nothing can change.
    let locked = store.lock_all(plan)?;
    evaluate(&locked).map(Some).map_err(|fault| if store.is_adopting() { fault } else { store.as_corruption(fault) })
}

/// Returns a view of a command's keys and their nodes, which looks nothing up until it is used. It is consistent only
/// while nothing writes to those keys.
pub(crate) fn view_of<'a>(store: &'a Store, plan: &'a Plan) -> impl View + 'a {
    Snapshot::new(store, plan, DirtyTrees::Copied)
}

impl<'a> Snapshot<'a> {
    #[inline]
    fn new(store: &'a Store, plan: &'a Plan, dirty_trees: DirtyTrees) -> Snapshot<'a> {
        Snapshot { store, plan, dirty_trees, records: OnceCell::new() }
    }

    /// Returns the snapshot for a command that runs in place. It has locked its keys' *stripes*, the parts of the table
    /// of resident trees, and has borrowed those trees.
    #[inline]
    pub(super) fn beside_loans(store: &'a Store, plan: &'a Plan) -> Snapshot<'a> {
        Snapshot::new(store, plan, DirtyTrees::Lent)
    }

    /// Returns the revision of a key's newest record. That of a tombstone may be left out.
    pub(super) fn revision(&self, hash: KeyHash, key: Key<'_>) -> Result<Option<Revision>, Fault> {
        // A single key has no others to be consistent with.
        if self.plan.key_count() == 1 {
            return self.store.lock_segment_of(hash)?.revision(hash, key);
        }
        Ok(self.find(key)?.map(|held| held.revision))
    }

    fn find(&self, key: Key<'_>) -> Result<Option<&Held<'a>>, Fault> {
        let records = self.records()?;
        Ok(records.binary_search_by_key(&key, |held| held.key).ok().map(|index| &records[index]))
    }

    /// Returns the records of the footprint as they were at the first call.
    fn records(&self) -> Result<&[Held<'a>], Fault> {
        if let Some(records) = self.records.get() {
            return Ok(records);
        }
        let Snapshot { store, plan, .. } = *self;
        let mut keys: SmallVec<(Key<'a>, KeyHash), 2> = plan.keys().map(|it| (it.key, it.hash)).collect();
        let (mut records, mut dirty) = (SmallVec::new(), Vec::new());
        keys.sort_unstable();
        keys.dedup();
        for &(key, hash) in keys.iter().filter(|_| self.dirty_trees == DirtyTrees::Copied) {
            dirty.extend(store.with_dirty_head(
                hash,
                key,
                |Stored { value_type, value, revision, expires_at_ms }| {
                    let version = Stored { value_type, value: &[], revision, expires_at_ms };
                    Held { key, revision, source: Source::Dirty(Box::new((value.to_vec(), version))) }
                },
            )?);
        }
        let locked = match self.dirty_trees {
            DirtyTrees::WrittenBack => store.lock_for(plan)?,
            DirtyTrees::Copied | DirtyTrees::Lent => store.lock_segments_of_keys(plan)?,
        };
        let mut dirty = dirty.into_iter().peekable();
        for (key, hash) in keys {
            let installed = locked.guard(hash).installed();
            if let Some(head) = dirty.next_if(|head| head.key == key) {
                records.push(head);
            } else if let Some((record, file)) =
                installed.live(hash, key)?.and_then(|it| Some((it, installed.share()?)))
            {
                let source = Source::Record { file, pointer: record.pointer, is_verified: Cell::new(false) };
                records.push(Held { key, revision: record.head.revision, source });
            }
        }
        Ok(self.records.get_or_init(|| records))
    }

    fn is_outdated(&self) -> bool {
        self.records.get().into_iter().flatten().any(|held| self.store.revision_of(held.key) != Some(held.revision))
    }
}

impl View for Snapshot<'_> {
    fn settings(&self) -> EvaluationSettings {
        self.store.evaluation_settings()
    }

    fn shard(&self) -> Option<Arc<Ownership>> {
        self.store.shard()
    }

    fn note_expired(&self, key: Key<'_>) {
        self.store.note_expired(key);
    }

    fn stored(&self, key: Key<'_>) -> Result<Option<Stored<'_>>, Fault> {
        match self.find(key)?.map(|held| &held.source) {
            None => Ok(None),
            Some(Source::Dirty(head)) => Ok(Some(Stored { value: &head.0, ..head.1 })),
            Some(Source::Record { file, pointer, is_verified }) => {
                let record = file.follow(*pointer)?;
                // A failed check aborts the command.
                if is_verified.replace(true) { Ok(record.stored_unverified()) } else { file.stored(&record) }
            }
        }
    }

    fn fetch(&self, key: Key<'_>, visit: &mut dyn FnMut(Stored<'_>)) -> Result<(), Fault> {
        if self.dirty_trees == DirtyTrees::Copied && self.store.with_dirty_node(key, visit)? {
            return Ok(());
        }
        self.store.read(key, 0, |stored| {
            if let Some(stored) = stored {
                self.store.long_nodes.note(key, stored.value.len());
                visit(stored);
            }
        })
    }

    fn contains(&self, key: Key<'_>) -> Result<bool, Fault> {
        if key.space.is_database() && self.records.get().is_some() {
            return Ok(self.stored(key)?.is_some());
        }
        if self.dirty_trees == DirtyTrees::Copied {
            self.store.contains_even_dirty(key)
        } else {
            self.store.contains(key)
        }
    }
}
