//! The store: the live state, held in segments.
//!
//! [`Store`] executes commands (`execute`). It lends its parts to [`Generations`], which takes cuts and compacts, and
//! to [`HandoffReceiver`]. It knows which files cuts still reference, but nothing about checkpoints.
//!
//! This file has the state itself, its counters, and the two ways of replacing it: `reset_to` and `discard_segment`. A
//! *space* is a database, or an internal namespace such as that of the nodes. A *tombstone* is the record of a
//! deletion. *Garbage* is the replaced segment files that a later checkpoint removes.

mod changes;
mod commit;
mod deliveries;
mod dirty_copies;
mod execute;
mod generations;
mod handoff;
mod in_place;
mod layout;
mod loaded_pages;
mod locking;
mod long_nodes;
mod merge;
mod orphans;
mod outbox;
mod pinned;
mod pins;
mod prefetch;
mod read;
mod resident;
mod scan;
mod snapshot;
mod together;
mod view;
mod write_back;

pub use changes::{ChangeFeed, ChangeLog, SlotWatch};
pub use deliveries::OpenDelivery;
pub use handoff::{Among, Found, HandoffReceiver, Version};
pub use orphans::OrphanCursor;
pub(crate) use orphans::find_orphans;
pub use outbox::Published;
pub use pinned::{PinnedCut, Pinning};
pub(crate) use snapshot::view_of;

use crate::command::family::script_index::{INDEX_NAME, IndexEntry, ScriptId};
use crate::command::restore_point::PointNote;
use crate::command::{
    Access, AtomicSettings, CommandError, EvaluationSettings, EventClass, KeyTable, Ownership, Plan, Settings,
};
use crate::directory::OpenDirectory;
use crate::directory::manifest::Manifest;
use crate::env::memory::MemoryBudget;
use crate::error::Fault;
use crate::key::{Generation, Key, KeyBuf, KeyHash, SegmentId, Space};
use crate::position::{Instance, Revision};
use crate::segment::{ExpiredKeys, Place, Segment, SegmentCut, SegmentGuard, backup_backed_len};
use generations::Generations;
use layout::Layout;
use long_nodes::LongNodes;
use outbox::Outbox;
use parking_lot::Mutex;
use pins::Pins;
use resident::ResidentTrees;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use write_back::WriteBack;

/// The most expired keys that wait for a prompt sweep. Further ones are left to the regular one. The limit halves for
/// every 4 KiB of a key, which bounds their memory.
const MAX_EXPIRED_READS: usize = 16_384;

/// The live state: the segments of one data directory.
pub struct Store {
    data: Arc<OpenDirectory>,
    place: Place,
    segments: Vec<Segment>,
    resident_trees: ResidentTrees,
    write_back: WriteBack,
    /// An empty key table, which the next script round takes.
    spare_table: Mutex<Option<KeyTable>>,
    /// The length up to which a segment file can expect to stay in the page cache.
    cache_share: u64,
    layout: Layout,
    pins: Pins,
    long_nodes: LongNodes,
    /// Held, before any segment is locked, by a write that executes although memory is short.
    large_write: Mutex<()>,
    changes: Arc<ChangeFeed>,
    outbox: Mutex<Outbox>,
    /// The executed notes about restore points that the archive has yet to save, with their revisions.
    pub(crate) point_notes: Mutex<Vec<(Revision, PointNote)>>,
    /// Expired keys that commands have looked for, while subscribers wait for `expired` events.
    expired_reads: Mutex<BTreeSet<KeyBuf>>,
    /// During a hand-off, those of the donor's cut.
    settings: AtomicSettings,
    /// The highest instance with a command that was executed out of order. See [`Store::note_ahead`].
    ahead: AtomicU64,
    /// Whether a hand-off is being received. See [`Store::set_adopting`].
    is_adopting: AtomicBool,
    /// The tombstone horizon: keys deleted at or before this instance may have no tombstone in any segment.
    tombstone_horizon: AtomicU64,
    /// Expired keys removed since the start.
    expired: AtomicU64,
    /// Keys evicted since the start.
    evicted: AtomicU64,
    /// The units of work of the commands on collections since the start.
    collection_work: AtomicU64,
}

impl Store {
    /// Creates the store at a checkpoint, with no segment installed. New files are numbered from `next_generation`.
    pub(crate) fn new(
        data: Arc<OpenDirectory>,
        place: Place,
        manifest: &Manifest,
        next_generation: Generation,
    ) -> Store {
        let cuts = manifest.segments.iter().enumerate();
        let mut outbox = Outbox::default();
        outbox.note_message(manifest.last_message);
        Store {
            data,
            write_back: WriteBack::new(MemoryBudget::of_process()),
            spare_table: Mutex::default(),
            cache_share: place.cache_share(),
            resident_trees: ResidentTrees::new(place.seed, MemoryBudget::of_process()),
            place,
            segments: cuts.map(|(number, cut)| Segment::waiting(SegmentId(number as u16), *cut)).collect(),
            layout: Layout::new(next_generation),
            pins: Pins::default(),
            long_nodes: LongNodes::default(),
            large_write: Mutex::default(),
            changes: Arc::default(),
            outbox: Mutex::new(outbox),
            point_notes: Mutex::default(),
            expired_reads: Mutex::default(),
            settings: AtomicSettings::new(manifest.settings.clone()),
            ahead: AtomicU64::new(0),
            expired: AtomicU64::new(0),
            evicted: AtomicU64::new(0),
            collection_work: AtomicU64::new(0),
            is_adopting: AtomicBool::new(false),
            tombstone_horizon: AtomicU64::new(manifest.instance.get()),
        }
    }

    /// Returns the state's replicated settings. This takes a lock, so requests use one of the next methods.
    pub fn settings(&self) -> Settings {
        self.settings.get()
    }

    /// Returns the settings that evaluation depends on.
    #[inline]
    pub fn evaluation_settings(&self) -> EvaluationSettings {
        self.settings.for_evaluation()
    }

    /// Returns the cluster's slots, as far as this replica has executed the log.
    pub fn ownership(&self) -> Arc<Ownership> {
        self.settings().ownership
    }

    /// Returns the [ownership](Store::ownership) if the cluster is a shard. Otherwise this takes no lock.
    #[inline]
    pub fn shard(&self) -> Option<Arc<Ownership>> {
        self.settings.with_shard(Arc::clone)
    }

    /// Checks that the cluster [serves](Ownership::check) a command. Executions, local reads, drafts and pinned cuts do
    /// so themselves.
    ///
    /// # Errors
    /// The command must fail with this error.
    #[inline(always)]
    pub fn check_served(&self, plan: &Plan) -> Result<(), CommandError> {
        self.settings.with_shard(|shard| shard.check(plan)).unwrap_or(Ok(()))
    }

    /// Checks that a key may be shown to a client. Code that answers from [`Store::read`] must call this before and after
    /// it, because a move writes the keys of slots that are not served.
    ///
    /// # Errors
    /// The request must fail with this error.
    #[inline(always)]
    pub fn check_readable(&self, key: Key<'_>) -> Result<(), CommandError> {
        self.settings.with_shard(|shard| shard.check_key(key, Access::Read)).unwrap_or(Ok(()))
    }

    /// Drops the keys that the cluster may not sweep, because they are moving or belong to another shard.
    pub(crate) fn retain_sweepable(&self, expired: &mut ExpiredKeys) {
        let Some(shard) = self.shard() else { return };
        for keys in [&mut expired.keys, &mut expired.hashes] {
            keys.retain(|key| shard.check_key(key.as_key(), Access::Write).is_ok());
        }
    }

    /// Sets the state's settings, for example to those of a donor's cut. No command may be in flight.
    ///
    /// # Panics
    /// Panics unless their version is [recorded](crate::engine::Engine::record_version) (U2).
    pub fn set_settings(&self, settings: Settings) {
        assert!(settings.version <= self.data.decided_version(), "U2: FORMAT has a version before the state has it");
        let old = self.settings.replace(settings.clone());
        if old.ownership != settings.ownership {
            self.changes.record_ownership();
        }
        if old.cache != settings.cache {
            self.changes.record_cache_setting();
        }
    }

    /// Takes the messages that have been published up to `executed`. Every command up to there must have been executed
    /// here, except for those up to `skipped`, whose effects may have come from another replica.
    pub fn take_published(&self, executed: Instance, skipped: Instance) -> Published {
        self.outbox.lock().release(executed, skipped)
    }

    /// Returns an instance after which no command that this state reflects has published a message.
    pub fn last_message(&self) -> Instance {
        self.outbox.lock().last_message()
    }

    #[cold]
    fn note_expired(&self, key: Key<'_>) {
        if self.evaluation_settings().notifications.include(EventClass::Expired) {
            let mut keys = self.expired_reads.lock();
            if keys.len() < MAX_EXPIRED_READS >> (key.name.len() >> 12) {
                keys.insert(key.to_buf());
            }
        }
    }

    /// Takes the keys that commands have found expired, and that are still there at `now_ms`. Sweeping them emits their
    /// `expired` events. There are none while those events are off.
    pub fn take_expired_reads(&self, now_ms: u64) -> Result<ExpiredKeys, Fault> {
        let (noted, mut expired) = (std::mem::take(&mut *self.expired_reads.lock()), ExpiredKeys::default());
        for key in noted {
            // The command that looked for it may have replaced it.
            if self.read(key.as_key(), 0, |stored| stored.is_some_and(|stored| !stored.is_visible_at(now_ms)))? {
                expired.keys.push(key);
            }
        }
        self.retain_sweepable(&mut expired);
        Ok(expired)
    }

    /// Returns the source of a script that the local state has.
    pub fn script(&self, id: &ScriptId) -> Result<Option<Vec<u8>>, Fault> {
        self.read(Key::new(Space::SCRIPTS, id), 0, |stored| stored.map(|source| source.value.to_vec()))
    }

    /// Lists the scripts that the local state has.
    pub fn script_ids(&self) -> Result<Vec<ScriptId>, Fault> {
        self.read(Key::new(Space::SCRIPTS, INDEX_NAME), 0, |stored| {
            IndexEntry::decode_all(stored.map_or(&[], |index| index.value)).iter().map(|entry| entry.id).collect()
        })
    }

    pub(crate) fn place(&self) -> &Place {
        &self.place
    }

    pub(crate) fn segments(&self) -> &[Segment] {
        &self.segments
    }

    /// Returns the feed of changes to watched keys.
    pub fn changes(&self) -> &Arc<ChangeFeed> {
        &self.changes
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    pub(crate) fn generations(&self) -> Generations<'_> {
        let Store { data, place, segments, layout, pins, is_adopting, .. } = self;
        Generations { data, place, segments, layout, pins, is_adopting }
    }

    /// Returns the receiving side of a hand-off.
    pub fn handoff_receiver(&self) -> HandoffReceiver<'_> {
        HandoffReceiver { store: self }
    }

    /// Returns the tombstone horizon of the whole engine: the instance of the startup checkpoint, or of the last event
    /// that replaced the state.
    fn tombstone_horizon(&self) -> Instance {
        Instance::new(self.tombstone_horizon.load(Ordering::Acquire)).unwrap_or_default()
    }

    /// Records that the state was replaced as of `instance`, so deletions up to that instance have no tombstones.
    pub fn note_state_replaced(&self, instance: Instance) {
        self.tombstone_horizon.fetch_max(instance.get(), Ordering::AcqRel);
        self.outbox.lock().note_message(instance);
        self.changes.record_all();
    }

    /// Marks the start or end of receiving a hand-off. In between, write-behind is deferred and compaction is
    /// suspended, so that tombstones survive and older versions cannot resurrect deleted keys.
    pub fn set_adopting(&self, is_adopting: bool) {
        self.is_adopting.store(is_adopting, Ordering::Release);
    }

    /// Returns whether a hand-off is being received (see [`Store::set_adopting`]).
    pub fn is_adopting(&self) -> bool {
        self.is_adopting.load(Ordering::Acquire)
    }

    /// Pins the current state, which is at the given instance and time. No command may be in flight.
    pub fn pin(self: &Arc<Self>, instance: Instance, now_ms: u64) -> PinnedCut {
        self.pin_for(Pinning::Everything, instance, now_ms)
    }

    /// Like [`Store::pin`], for a purpose.
    pub fn pin_for(self: &Arc<Self>, pinning: Pinning, instance: Instance, now_ms: u64) -> PinnedCut {
        PinnedCut::new(self, instance, now_ms, pinning)
    }

    /// Returns whether a [long-lived](Pinning::Recovery) pin exists.
    pub(crate) fn has_long_lived_pin(&self) -> bool {
        self.pins.is_any_long_lived()
    }

    /// Hashes a key with the cluster's seed.
    #[inline]
    pub fn hash(&self, key: Key<'_>) -> KeyHash {
        KeyHash::of(key, self.place.seed)
    }

    /// Returns the cluster's seed.
    #[inline]
    pub fn seed(&self) -> u64 {
        self.place.seed
    }

    /// Locks a segment, installing it first if necessary.
    pub(crate) fn lock_segment(&self, index: usize) -> Result<SegmentGuard<'_>, Fault> {
        self.segments[index].lock(&self.place)
    }

    /// Returns the number of segments.
    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Returns the number of segments installed since startup.
    pub fn installed_count(&self) -> usize {
        self.installed().filter(|is_installed| *is_installed).count()
    }

    /// Returns for each segment, in order, whether it has been installed since startup.
    pub fn installed(&self) -> impl Iterator<Item = bool> {
        self.segments.iter().map(Segment::is_installed)
    }

    /// Returns the number of keys, including expired keys that have not been swept.
    pub fn key_count(&self) -> u64 {
        self.segments.iter().map(Segment::keys).sum()
    }

    /// Like [`Store::key_count`], but counts installed segments only.
    pub fn installed_key_count(&self) -> u64 {
        self.segments.iter().filter(|segment| segment.is_installed()).map(Segment::keys).sum()
    }

    /// Returns the number of keys that have an expiry.
    pub fn expiring_count(&self) -> u64 {
        self.segments.iter().map(Segment::expiring_records).sum()
    }

    /// Returns the number of keys in a space, including expired keys that have not been swept.
    pub fn key_count_in(&self, space: Space) -> u64 {
        self.segments.iter().map(|segment| u64::from(segment.count(space).keys)).sum()
    }

    /// Returns the number of keys in a space that have an expiry.
    pub fn expiring_count_in(&self, space: Space) -> u64 {
        self.segments.iter().map(|segment| u64::from(segment.count(space).expiring)).sum()
    }

    /// Returns the number of orphans: deleted collections whose nodes have not all been freed. Takes no lock, and is
    /// exact while no command is in flight.
    pub fn orphan_count(&self) -> u64 {
        self.key_count_in(Space::ANCHORS).saturating_sub(self.segments.iter().map(Segment::trees).sum())
    }

    /// Returns the total size of the live records, in bytes.
    pub fn live_bytes(&self) -> u64 {
        self.segments.iter().map(Segment::live_bytes).sum()
    }

    /// Returns an estimate of the bytes of memory that the decoded collections take.
    pub fn resident_bytes(&self) -> u64 {
        self.resident_trees.memory() as u64
    }

    /// Returns the bytes in a segment's file.
    pub fn segment_len(&self, segment: usize) -> u64 {
        self.segments[segment].length()
    }

    /// Returns the current generation, length and totals of each segment's file, without the changes of dirty trees.
    pub fn segment_cuts(&self) -> Vec<SegmentCut> {
        self.segments.iter().map(Segment::cut).collect()
    }

    /// Returns for each segment the bytes that the dirty trees have yet to write to it. Their disk space is held.
    pub fn held_bytes(&self) -> impl Iterator<Item = u64> {
        self.segments.iter().map(Segment::held)
    }

    /// Returns the number of dirty segment bytes. The WAL makes their contents recoverable.
    pub fn unwritten_bytes(&self) -> u64 {
        self.segments.iter().map(Segment::unwritten).sum()
    }

    /// Returns the bytes of records that commands and hand-offs have written since startup, uncompressed. A dirty
    /// record counts at once, and its later changes count only what they add.
    pub fn written_bytes(&self) -> u64 {
        self.segments.iter().map(Segment::written).sum::<u64>() + self.write_back.dirtied()
    }

    /// Returns the total length of the current segment files, in bytes.
    pub fn file_bytes(&self) -> u64 {
        self.segments.iter().map(Segment::length).sum()
    }

    /// Returns the number of segments that an on-demand restore has yet to copy from the backup.
    pub fn backup_backed_count(&self) -> usize {
        self.place.backup_backed.count()
    }

    /// Returns the disk space still to be allocated for segments that are in the backup and not yet installed, in
    /// bytes.
    pub(crate) fn backup_backed_bytes(&self) -> u64 {
        let waits = |segment: &&Segment| !segment.is_installed() && self.place.backup_backed.has(segment.id());
        if self.backup_backed_count() == 0 {
            0
        } else {
            self.segments.iter().filter(waits).map(|segment| backup_backed_len(&segment.cut())).sum()
        }
    }

    /// Returns the mean installation time of the installed segments.
    pub fn mean_installation_time(&self) -> Duration {
        let times = self.segments.iter().filter_map(Segment::installation);
        let (sum, count) = times.fold((Duration::ZERO, 0), |(sum, count), took| (sum + took, count + 1));
        sum / count.max(1)
    }

    /// Installs a segment unless it is already installed.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    pub fn install_segment(&self, segment: usize) -> Result<(), Fault> {
        self.lock_segment(segment).map(drop)
    }

    /// Installs all segments that are not installed yet.
    ///
    /// # Errors
    /// Fails on corruption or an IO error.
    pub fn install_all(&self) -> Result<(), Fault> {
        (0..self.segments.len()).try_for_each(|segment| self.install_segment(segment))
    }

    /// Resets every segment to the checkpoint's cut and returns the number of files ever queued as garbage.
    pub(crate) fn reset_to(&self, manifest: &Manifest, folder: &Path) -> u64 {
        if self.pins.is_any() {
            self.install_for_pins();
        }
        let mut stripes = self.resident_trees.lock_all();
        let old_trees: Vec<_> = stripes.iter_mut().map(|stripe| stripe.remove_all(|_| true)).collect();
        let mut held: Vec<_> = self.segments.iter().map(Segment::hold).collect();
        let no_cut = self.layout.lock();
        let mut old_generations = Vec::with_capacity(held.len());
        for (held, cut) in held.iter_mut().zip(&manifest.segments) {
            let (id, old) = (held.id(), held.cut());
            if old.length > 0 {
                let (file, image) =
                    (self.place.segment_path(id, old.generation), self.place.image_path(id, old.generation));
                self.layout.add_garbage(file, old.length, image);
            }
            let is_pinned = self.pins.need(id.index(), old.generation);
            old_generations.push(held.wait_at(*cut, is_pinned));
        }
        let replaced = self.layout.mark_referenced();
        self.layout.clear_cuts();
        self.set_settings(manifest.settings.clone());
        *self.place.checkpoint.lock() = Some(folder.to_path_buf());
        drop((no_cut, held, stripes));
        self.changes.record_all();
        // Unmap the old files and free the trees without holding the locks.
        drop((old_generations, old_trees));
        replaced
    }

    /// Resets a segment to an empty new generation, and queues its files as garbage. No cut may be pinned.
    pub(crate) fn discard_segment(&self, id: SegmentId) -> Result<(), Fault> {
        let generation = self.generations().allocate()?;
        let mut held = self.segments[id.index()].hold();
        let old = held.cut();
        let (file, image) = (self.place.segment_path(id, old.generation), self.place.image_path(id, old.generation));
        self.layout.add_garbage(file, old.length, image);
        held.wait_at(SegmentCut { generation, ..SegmentCut::default() }, false);
        Ok(())
    }

    /// Installs all segments, because pinned cuts can only read installed generations. If one fails, the pinned cut
    /// loses that segment, but the checkpoint is still installed: it may be what repairs the segment.
    fn install_for_pins(&self) {
        for index in 0..self.segments.len() {
            if let Err(fault) = self.lock_segment(index) {
                tracing::warn!(%fault, "installing a checkpoint makes a segment of a pinned cut unreadable");
            }
        }
    }

    /// Turns [`Fault::Missing`] into corruption of the segment that lacks the record, once the donor has not supplied
    /// it either.
    pub fn as_corruption(&self, fault: Fault) -> Fault {
        let Fault::Missing(keys) = &fault else { return fault };
        let Some(key) = keys.first().map(KeyBuf::as_key) else { return fault };
        let segment = &self.segments[self.hash(key).segment(self.place.segments).index()];
        let what = format!("T2: the record '{}' of a collection is missing or outdated", key.name.escape_ascii());
        Fault::corrupt(&self.place.segment_path(segment.id(), segment.generation()), segment.length(), what)
    }

    /// Verifies an installed segment's file up to its current length, its totals (S3), and that its index agrees with
    /// its records. A bad index is rebuilt. Holds no lock while reading the records.
    ///
    /// # Errors
    /// Fails if the segment file is corrupt, truncated or missing.
    pub fn scrub(&self, segment: usize) -> Result<(), Fault> {
        self.segments[segment].scrub(&self.place)
    }

    /// Takes the corruption of the index images that have been rebuilt and replaced since the previous call: one
    /// [`Fault::Corrupt`] for each repair, and at most the last 64.
    pub fn take_rebuilt_indexes(&self) -> Vec<Fault> {
        self.place.image_repairs.take_completed()
    }
}
