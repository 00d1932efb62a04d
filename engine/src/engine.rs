//! The engine: the state of one replica, on one data directory.
//!
//! ```text
//! open -> execute(command) ... cut -> checkpoint (in the background) -> maintain (compaction, images, garbage)
//! ```
//!
//! The engine starts no threads. The caller runs [`Engine::execute`] on any number of threads, [`Engine::cut`] when no
//! command is in flight, and [`Engine::checkpoint`] and [`Engine::maintain`] on a single
//! background thread. A replica that is far behind fetches a donor's checkpoint: the donor calls
//! [`Engine::newest_checkpoint`], and the receiver calls [`Engine::begin_incoming`] and [`Engine::install`].
//!
//! # Components
//!
//! [`Engine`] is a facade. Each component owns its state and uses only components listed above it. Their methods
//! document the errors of each operation; [`Fault`] says what a caller must do about each kind.
//!
//! | module | owns |
//! | --- | --- |
//! | `directory` | the lock on the data directory, its format and the WAL files |
//! | `store` | segments, pins, pending cuts and replaced files |
//! | `disk_space` | the reserves of free space, and a transfer's request for more |
//! | `debt` | how far background work has fallen behind |
//! | `writeback` | the IO budget of background work |
//! | `checkpoint` | retained, held and retired checkpoints; index images |
//! | `transfer` | the checkpoint that is being received |
//! | `archive` | the history that is kept for point-in-time restore |
//! | `backup` | copies to and from backups |
//! | `maintenance` | the choice of the next compaction, corruption reports and obsolete files |
//!
//! # Lock order
//!
//! 1. The checkpoint lock, while a checkpoint is written, installed or held.
//! 2. The archive lock, while the archive's folder is read or changed.
//! 3. The retention lock, on the list of checkpoints.
//! 4. The image lock, while an index image is rewritten.
//! 5. Segment locks, in ascending order.
//! 6. The layout lock, while a cut is taken or a segment switches to another file.
//!
//! All other locks guard one list, path or counter, and none of the above is taken while one of them is held.

mod draft;
mod open;
mod restore;

#[cfg(test)]
pub(crate) mod tests;

pub use crate::backup::{BackupInfo, Outgoing};
pub use crate::checkpoint::transfer::{CheckedIncoming, Incoming};
pub use crate::checkpoint::{CheckpointInfo, Cut, MAX_HOLD, PinnedCheckpoint};
pub use crate::directory::create::{EngineOptions, Identity};
pub use crate::maintenance::{Compaction, CompactionStatus};
pub use crate::pacing::debt::Gauges;
pub use crate::store::{Among, ChangeFeed, Found, OpenDelivery, OrphanCursor, PinnedCut, Published, Version};
pub use draft::{Draft, DraftError};
pub use open::Opened;
pub use restore::{Interrupt, Lineage, RestoreError, RestoreInfo, RestoreOptions, RestoreSource, Rewrite};

use crate::backup::Backups;
use crate::backup::archive::Archive;
use crate::checkpoint::Checkpoints;
use crate::checkpoint::transfer::Receiver;
use crate::command::family::script_index::{INDEX_NAME, IndexEntry, ScriptId};
use crate::command::{Access, ClusterVersion, Command, NotFinalized, Reply};
use crate::command::{Context, ReadTime, Settings, Size, Stored};
use crate::directory::manifest::{Manifest, ProxyPosition};
use crate::directory::{Directory, Format, OpenDirectory};
use crate::env::Environment;
use crate::error::Fault;
use crate::key::{Key, KeyBuf, KeyHash, SegmentId, Space};
use crate::maintenance::Maintenance;
use crate::pacing::debt::Debt;
pub use crate::pacing::disk_space::{DiskSpace, Headroom};
use crate::pacing::writeback::Writeback;
use crate::position::{Instance, LogPosition, Revision};
use crate::segment::SegmentCut;
use crate::store::{self, Store};
use crate::wal::LogFiles;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The state of one replica.
pub struct Engine {
    data: Arc<OpenDirectory>,
    store: Arc<Store>,
    space: Arc<DiskSpace>,
    debt: Arc<Debt>,
    writeback: Arc<Writeback>,
    checkpoints: Arc<Checkpoints>,
    receiver: Receiver,
    archive: Arc<Archive>,
    backups: Arc<Backups>,
    maintenance: Maintenance,
}

impl Engine {
    // The data directory

    /// Returns the data directory's format, as it was at startup.
    pub fn format(&self) -> &Format {
        &self.data.format
    }

    /// Returns the data directory.
    pub fn directory(&self) -> &Directory {
        &self.data.directory
    }

    /// Returns the engine's environment.
    pub fn environment(&self) -> &Environment {
        &self.data.environment
    }

    /// Returns the WAL files of the data directory.
    pub fn log_files(&self) -> &Arc<LogFiles> {
        &self.data.log_files
    }

    /// Returns the history that is kept for point-in-time restore.
    pub fn archive(&self) -> &Archive {
        &self.archive
    }

    // The cluster version

    /// Returns the cluster version of the state. It trails the decided version while older commands are replayed.
    pub fn version(&self) -> ClusterVersion {
        self.settings().version
    }

    /// Returns the state's replicated settings.
    #[inline]
    pub fn settings(&self) -> Settings {
        self.store.settings()
    }

    /// Returns the highest cluster version known to be decided. A command that is ordered from now on executes at this
    /// version or a later one.
    #[inline]
    pub fn decided_version(&self) -> ClusterVersion {
        self.data.decided_version()
    }

    /// Checks that the decided version has a client's command.
    #[inline]
    pub fn check_version(&self, command: &Command) -> Result<(), NotFinalized> {
        match self.decided_version() {
            ClusterVersion::NEWEST => Ok(()),
            version => version.allow(command.since()),
        }
    }

    /// Durably records that a cluster version is decided, so that releases without it refuse the data directory.
    pub fn record_version(&self, version: ClusterVersion) -> Result<(), Fault> {
        self.data.record_version(version)
    }

    /// Gives the state the settings of a donor's cut. Their version must be [recorded](Engine::record_version) first.
    pub fn adopt_settings(&self, settings: Settings) {
        self.store.set_settings(settings);
    }

    // Commands

    /// Hashes a key with the cluster's seed.
    #[inline]
    pub fn hash(&self, key: Key<'_>) -> KeyHash {
        self.store.hash(key)
    }

    /// Executes a command atomically: if it returns a fault, the command had no effect.
    ///
    /// Commands that touch the same keys must be executed in revision order (E1); others may run concurrently. See
    /// [`Engine::note_ahead`] for an exception.
    #[inline]
    pub fn execute(&self, command: &Command, context: Context) -> Result<Reply, Fault> {
        self.store.execute(command, context)
    }

    /// Executes the first of these consecutive commands together, and returns their replies. The outcome is that of
    /// [`Engine::execute`], but a collection is read only once, and each changed record is written once.
    ///
    /// The group ends at about 1 MiB, or before a command that must execute alone, so it may be empty. Nothing that
    /// conflicts with any of the commands may run meanwhile. If the disk is full, the group has no effect.
    ///
    /// `measure` is called for each command in turn, and its result is held while that command is evaluated.
    pub fn execute_group<'c, T>(
        &self,
        commands: impl Iterator<Item = (&'c Command, Context)> + Clone,
        measure: impl FnMut() -> T,
    ) -> Result<Vec<Reply>, Fault> {
        self.store.execute_group(commands, measure)
    }

    /// Returns the source of a script that the local state has.
    pub fn script(&self, id: &ScriptId) -> Result<Option<Vec<u8>>, Fault> {
        self.store.read(Key::new(Space::SCRIPTS, id), 0, |stored| stored.map(|source| source.value.to_vec()))
    }

    /// Lists the scripts that the local state has.
    pub fn script_ids(&self) -> Result<Vec<ScriptId>, Fault> {
        self.store.read(Key::new(Space::SCRIPTS, INDEX_NAME), 0, |stored| {
            IndexEntry::decode_all(stored.map_or(&[], |index| index.value)).iter().map(|entry| entry.id).collect()
        })
    }

    /// Counts the commands on collections that share a key with an earlier one, and so would gain from a group.
    pub fn repeated_collections<'c>(&self, commands: impl Iterator<Item = &'c Command>) -> usize {
        self.store.repeated_collections(commands)
    }

    /// Takes the messages that have been published up to `executed`. Every command up to there must have been executed
    /// here, except for those up to `skipped`, whose effects may have come from another replica.
    pub fn take_published(&self, executed: Instance, skipped: Instance) -> Published {
        self.store.take_published(executed, skipped)
    }

    /// Takes the keys that commands have found expired, and that are still there at `now_ms`. Sweeping them emits their
    /// `expired` events. There are none while those events are off.
    pub fn take_expired_reads(&self, now_ms: u64) -> Result<Vec<KeyBuf>, Fault> {
        self.store.take_expired_reads(now_ms)
    }

    /// Returns the feed of changes to watched keys.
    pub fn changes(&self) -> &Arc<ChangeFeed> {
        self.store.changes()
    }

    /// Executes a read-only command locally, outside the replicated log. Returns `None` if only the log can answer:
    /// an expiry is [uncertain](ReadTime::doubts), or writes to a collection keep overtaking the read.
    #[inline]
    pub fn read_local(&self, command: &Command, time: ReadTime) -> Result<Option<Reply>, Fault> {
        self.store.read_local(command, time)
    }

    /// Returns the units of [work](crate::command::MAX_WORK) of the commands on collections executed since the start.
    pub fn collection_work(&self) -> u64 {
        self.store.collection_work()
    }

    /// Announces that a command of `instance` is about to execute out of order. [Blind](Command::is_blind) writes of
    /// earlier instances may then follow it on the same keys, and leave newer versions unchanged (Thomas' write rule).
    pub fn note_ahead(&self, instance: Instance) {
        self.store.note_ahead(instance);
    }

    /// Reads one key without copying, passing the version visible at `now_ms` to `f`.
    #[inline]
    pub fn read<T>(&self, key: Key<'_>, now_ms: u64, f: impl FnOnce(Option<Stored<'_>>) -> T) -> Result<T, Fault> {
        self.store.read(key, now_ms, f)
    }

    /// Returns the size of a key's value, even if it has expired, without verifying the value. The size is 0 if the key
    /// is absent or its record is corrupt, and the maximum value length if the segment's lock is not available
    /// promptly.
    pub fn size_of(&self, key: Key<'_>) -> Size {
        self.store.size_of(key)
    }

    /// Returns the revision of a key's newest version, even if it is expired or a tombstone. Returns `None` if there is
    /// no version or it cannot be read.
    pub fn revision_of(&self, key: Key<'_>) -> Option<Revision> {
        self.store.revision_of(key)
    }

    /// Prefetches the memory needed by the commands that this thread will execute next.
    pub fn prefetch<'c>(&self, commands: impl Iterator<Item = &'c Command>) {
        store::prefetch(&self.store, commands);
    }

    /// Like [`Engine::prefetch`], but takes key hashes.
    pub fn prefetch_keys(&self, keys: &[(KeyHash, Access)]) {
        store::prefetch_keys(&self.store, keys);
    }

    /// Pins the current state, which is at the given instance and time. No command may be in flight.
    pub fn pin(self: &Arc<Self>, instance: Instance, now_ms: u64) -> PinnedCut {
        self.store.pin(instance, now_ms)
    }

    /// Like [`Engine::pin`], for a long-lived pin that serves the whole state to a recovering replica. While it exists,
    /// the engine compacts less, since that would free nothing. Do not use it for client reads, which
    /// may keep some cut pinned at all times.
    pub fn pin_long_lived(self: &Arc<Self>, instance: Instance, now_ms: u64) -> PinnedCut {
        self.store.pin_long_lived(instance, now_ms)
    }

    // Segments

    /// Returns the number of segments.
    pub fn segment_count(&self) -> usize {
        self.store.segments().len()
    }

    /// Returns the number of segments installed since startup.
    pub fn installed_count(&self) -> usize {
        self.installed().filter(|is_installed| *is_installed).count()
    }

    /// Returns for each segment, in order, whether it is installed.
    pub fn installed(&self) -> impl Iterator<Item = bool> {
        self.store.installed()
    }

    /// Returns the number of keys, including expired keys that have not been swept.
    pub fn key_count(&self) -> u64 {
        self.store.key_count()
    }

    /// Like [`Engine::key_count`], but counts installed segments only.
    pub fn installed_key_count(&self) -> u64 {
        self.store.installed_key_count()
    }

    /// Returns the number of keys that have an expiry.
    pub fn expiring_count(&self) -> u64 {
        self.store.expiring_count()
    }

    /// Returns the number of expired keys removed since the start.
    pub fn expired_count(&self) -> u64 {
        self.store.expired_count()
    }

    /// Returns the number of keys in a space, including expired keys that have not been swept.
    pub fn key_count_in(&self, space: Space) -> u64 {
        self.store.key_count_in(space)
    }

    /// Returns the number of keys in a space that have an expiry.
    pub fn expiring_count_in(&self, space: Space) -> u64 {
        self.store.expiring_count_in(space)
    }

    /// Returns the total size of the live records, in bytes.
    pub fn live_bytes(&self) -> u64 {
        self.store.live_bytes()
    }

    /// Returns the current generation, length and totals of each segment.
    pub fn segment_cuts(&self) -> Vec<SegmentCut> {
        self.store.segment_cuts()
    }

    /// Installs a segment unless it is already installed.
    pub fn install_segment(&self, segment: usize) -> Result<(), Fault> {
        self.store.lock_segment(segment).map(drop)
    }

    /// Installs all segments that are not installed yet.
    pub fn install_all(&self) -> Result<(), Fault> {
        self.store.install_all()
    }

    /// Returns the mean installation time of the installed segments.
    pub fn mean_installation_time(&self) -> Duration {
        self.store.mean_installation_time()
    }

    /// Verifies a segment's record checksums, up to its current length, and its totals (S3). Holds no lock while
    /// reading.
    pub fn scrub(&self, segment: usize) -> Result<(), Fault> {
        self.store.scrub(segment)
    }

    /// Returns the number of segments that an on-demand restore has yet to copy from the backup.
    pub fn backup_backed_count(&self) -> usize {
        self.store.backup_backed_count()
    }

    // Receiving a hand-off

    /// Stores a donor's version unless the local version is at least as new. The comparison relies on tombstones being
    /// [retained](Engine::set_adopting).
    pub fn adopt(&self, version: &Version<'_>) -> Result<(), Fault> {
        self.store.handoff_receiver().adopt(version)
    }

    /// Evaluates a command without any effect, to learn from [`Fault::Missing`] which records it needs.
    pub fn dry_run(&self, command: &Command, context: Context) -> Result<(), Fault> {
        self.store.dry_run(command, context)
    }

    /// Turns [`Fault::Missing`] into corruption, for a record that the donor did not supply either.
    pub fn as_corruption(&self, fault: Fault) -> Fault {
        self.store.as_corruption(fault)
    }

    /// Deletes keys by writing tombstones with the given revision.
    pub fn disown(&self, keys: &[KeyBuf], revision: Revision) -> Result<(), Fault> {
        self.store.handoff_receiver().disown(keys, revision)
    }

    /// Returns the keys with the given hash that were last written at or before `upto`, including expired keys.
    pub fn keys_with(&self, hash: KeyHash, upto: Instance) -> Result<Vec<KeyBuf>, Fault> {
        self.store.handoff_receiver().keys_with(hash, upto)
    }

    /// Visits the keys of a segment whose digests are in a range, including expired keys. For keys written or deleted
    /// after `upto`, passes only the hash. Stops after about `limit` keys and returns the exclusive end of the digests
    /// visited.
    pub fn keys_between(
        &self,
        segment: SegmentId,
        digests: Range<u64>,
        limit: usize,
        upto: Instance,
        visit: &mut dyn FnMut(KeyHash, Option<Key<'_>>),
    ) -> Result<u64, Fault> {
        self.store.handoff_receiver().keys_between(segment, digests, limit, upto, visit)
    }

    /// Records that the state was replaced as of `instance`, so deletions up to that instance have no tombstones.
    pub fn note_state_replaced(&self, instance: Instance) {
        self.store.note_state_replaced(instance);
    }

    /// Marks the start or end of receiving a hand-off. In between, write-behind is deferred and compaction is
    /// suspended, so that tombstones survive and older versions cannot resurrect deleted keys.
    pub fn set_adopting(&self, is_adopting: bool) {
        self.store.set_adopting(is_adopting);
    }

    // Disk space

    /// Returns the account of the disk's free space.
    pub fn disk_space(&self) -> &DiskSpace {
        &self.space
    }

    /// Evaluates a write on the current state without changing it, and returns the bytes of its records. Returns `None`
    /// if the state cannot be read or memory is short.
    pub fn measure_write(&self, command: &Command, now_ms: u64) -> Option<u64> {
        self.store.measure_write(command, now_ms)
    }

    /// Checks that there is space for a new write, for the writes in flight and for the next WAL file.
    pub fn check_disk_space(&self, only_deletes: bool) -> Result<(), Fault> {
        self.space.check_disk_space(only_deletes)
    }

    /// Checks that a WAL file can be preallocated without using the space reserved for accepted writes.
    pub fn check_disk_space_for_log_file(&self) -> Result<(), Fault> {
        self.space.check_disk_space_for_log_file()
    }

    /// Returns whether writes would still be accepted after using another `bytes` bytes.
    pub fn has_space_for(&self, bytes: u64) -> bool {
        self.space.has_space_for(bytes)
    }

    /// Returns whether writes are refused for lack of space.
    pub fn is_disk_full(&self) -> bool {
        self.space.is_disk_full()
    }

    /// Returns whether files replaced by compaction take so much space, relative to the live data, that a checkpoint
    /// should be taken to free them.
    pub fn wants_space(&self) -> bool {
        self.checkpoints.wants_space()
    }

    // Storage debt

    /// Returns the number of dirty segment bytes. The WAL makes their contents recoverable.
    pub fn unwritten_bytes(&self) -> u64 {
        self.store.unwritten_bytes()
    }

    /// Returns the bytes of records that commands and hand-offs have written since startup, uncompressed.
    pub fn written_bytes(&self) -> u64 {
        self.store.written_bytes()
    }

    /// Measures how far background work has fallen behind. Takes no segment lock and performs no IO.
    pub fn measure_debt(&self) -> Gauges {
        self.debt.measure()
    }

    /// Returns the result of the last measurement, by [`Engine::measure_debt`] or by background work.
    pub fn debt(&self) -> Gauges {
        self.debt.gauges()
    }

    /// Forgives the current debt, because it comes from a recovery and not from writers. It is repaid gradually.
    pub fn forgive_debt(&self) {
        self.debt.forgive();
    }

    /// Scales the targets and allowances of the debt, whose unit is 32 MiB by default.
    #[cfg(any(test, feature = "testing"))]
    pub fn set_debt_unit(&self, bytes: u64) {
        self.debt.set_unit(bytes);
    }

    // Checkpoints

    /// Takes a cut by reading one length per segment, without locking any segment. No command may be in flight.
    /// `ordering` is opaque consensus state to store with the checkpoint.
    pub fn cut(
        &self,
        instance: Instance,
        time_ms: u64,
        log_position: LogPosition,
        proxies: Vec<ProxyPosition>,
        ordering: Vec<u8>,
    ) -> Cut {
        self.checkpoints.cut(instance, time_ms, log_position, proxies, ordering)
    }

    /// Makes a cut durable as a checkpoint, then removes older checkpoints and the segment and WAL files that no
    /// retained checkpoint needs. Call it from a single background thread. `is_clean_stop` records that the WAL ends at
    /// the cut's position.
    pub fn checkpoint(&self, cut: &Cut, is_clean_stop: bool) -> Result<CheckpointInfo, Fault> {
        self.checkpoints.checkpoint(cut, is_clean_stop, &self.maintenance)
    }

    /// Abandons a cut that will not become a checkpoint, so that the files it references can be removed.
    pub fn abandon(&self, cut: &Cut) {
        self.store.layout().abandon_cut(cut.instance);
    }

    /// Returns the instance of the last durable checkpoint.
    pub fn last_checkpoint(&self) -> Instance {
        self.checkpoints.last_checkpoint()
    }

    /// Returns the instances and folders of the retained and held checkpoints, oldest first.
    pub fn retained_checkpoints(&self) -> Vec<(Instance, PathBuf)> {
        self.checkpoints.retained_checkpoints()
    }

    /// Retires the checkpoints that were unreadable at startup. Call it once startup is certain to succeed without
    /// them.
    pub fn retire_unreadable(&self) -> Result<(), Fault> {
        self.checkpoints.retire_unreadable()
    }

    /// Checks that a checkpoint could be held now, so that a refused request need not take one.
    pub fn check_hold(&self) -> Result<(), Fault> {
        self.checkpoints.check_hold()
    }

    /// Keeps the newest checkpoint's folder in place for at most `timeout`, capped at [`MAX_HOLD`], and returns it.
    pub fn hold_checkpoint(&self, timeout: Duration) -> Result<PathBuf, Fault> {
        self.checkpoints.hold_checkpoint(timeout)
    }

    /// Ends all holds.
    pub fn release_holds(&self) -> Result<(), Fault> {
        self.checkpoints.release_holds()
    }

    /// Rebuilds the index image of every installed segment with more than `tail` unindexed bytes, however small the
    /// benefit.
    pub fn refresh_images(&self, tail: u64) -> Result<(), Fault> {
        self.checkpoints.images().refresh_images(tail)
    }

    // Checkpoint transfer and backup

    /// Pins the newest checkpoint.
    pub fn newest_checkpoint(&self) -> Result<PinnedCheckpoint, Fault> {
        self.checkpoints.newest_checkpoint()
    }

    /// Non-blocking version of [`Engine::newest_checkpoint`]. Returns `None` while a checkpoint is being committed or
    /// an old file is being removed.
    pub fn newest_checkpoint_at_once(&self) -> Result<Option<PinnedCheckpoint>, Fault> {
        self.checkpoints.newest_checkpoint_at_once()
    }

    /// Pins the newest checkpoint and the archive, for a remote backup.
    pub fn outgoing_backup(&self) -> Result<Outgoing, Fault> {
        Ok(Outgoing::new(&self.data.environment, self.newest_checkpoint()?, Arc::clone(&self.archive)))
    }

    /// Starts receiving the checkpoint described by a donor's manifest.
    pub fn begin_incoming(&self, manifest: Manifest) -> Result<Incoming, Fault> {
        self.receiver.begin_incoming(manifest)
    }

    /// Installs a donor's checkpoint as the newest one and replaces the state with its contents.
    ///
    /// No command may be in flight. Waits for a checkpoint in progress and abandons any pending cuts. No segment is
    /// read here; each is installed by the first command that needs it.
    pub fn install(
        &self,
        incoming: CheckedIncoming,
        log_position: LogPosition,
        ordering: Vec<u8>,
    ) -> Result<CheckpointInfo, Fault> {
        self.receiver.install(incoming, log_position, ordering)
    }

    /// Copies the newest checkpoint into a new folder, verifying every record. The manifest is written last, so an
    /// interrupted copy is never mistaken for a backup.
    pub fn backup(&self, folder: &Path) -> Result<BackupInfo, Fault> {
        self.backup_after(folder, || Ok(()))
    }

    /// Like [`Engine::backup`], but calls `take_checkpoint` first. The call happens only after the folder is created
    /// and the free space is checked, so a refused backup does not rotate the retained checkpoints.
    pub fn backup_after(
        &self,
        folder: &Path,
        take_checkpoint: impl FnOnce() -> Result<(), Fault>,
    ) -> Result<BackupInfo, Fault> {
        self.backups.backup_after(folder, take_checkpoint)
    }

    // Maintenance

    /// Performs one unit of background work, within the IO budget, and returns whether there was any. A compaction
    /// calls `progress` with the number of bytes processed.
    pub fn maintain(&self, progress: &dyn Fn(u64)) -> Result<bool, Fault> {
        self.maintenance.maintain(progress)
    }

    /// Charges a step of the caller's own background work to the IO budget, and lets write-behind keep up. A fault is
    /// fatal.
    pub fn pace(&self) -> Result<(), Fault> {
        self.writeback.pause();
        self.writeback.write_behind(crate::maintenance::WRITE_BEHIND_STEPS).map(drop)
    }

    /// Asks [maintenance](Engine::maintain) to compact every segment file that holds dead bytes now.
    pub fn request_compaction(&self) -> Compaction {
        self.maintenance.request_compaction()
    }

    /// Removes the older checkpoint if it keeps segment files that the newest one has replaced.
    pub fn free_replaced_files(&self) -> Result<(), Fault> {
        self.checkpoints.free_replaced_files()
    }

    /// Scans about `limit` keys for expired ones, starting at `cursor` (0 to begin) and skipping segments without
    /// expiring keys. Returns the expired keys and the next cursor, which is 0 at the end.
    pub fn expired_keys(&self, cursor: u64, now_ms: u64, limit: usize) -> Result<(Vec<KeyBuf>, u64), Fault> {
        self.maintenance.expired_keys(cursor, now_ms, limit)
    }

    /// Returns the total length of the current segment files, in bytes.
    pub fn file_bytes(&self) -> u64 {
        self.store.file_bytes()
    }

    /// Returns the number of deleted collections whose nodes have not all been freed. Takes no lock.
    pub fn orphan_count(&self) -> u64 {
        self.store.orphan_count()
    }

    /// Continues the search for the nodes of deleted collections by about `limit` records (at least 1), and returns the
    /// commands that free them, to be ordered in this sequence. They may be lost, delayed or repeated.
    ///
    /// The cursor returns to its default at the end of a pass or after a fault. Nothing is read while there are no
    /// orphans, during a hand-off, or while the disk is too full even for deletions.
    pub fn find_orphans(&self, cursor: &mut OrphanCursor, limit: usize) -> Result<Vec<Command>, Fault> {
        let found = match self.orphan_count() > 0 && self.check_disk_space(true).is_ok() {
            true => store::find_orphans(&self.store, *cursor, limit),
            false => Ok(Default::default()),
        };
        *cursor = found.as_ref().map(|(_, next)| *next).unwrap_or_default();
        self.debt.set_reaper_behind(cursor.is_in_orphan());
        found.map(|(commands, _)| commands)
    }

    /// Notes that this replica does not [search for orphans](Engine::find_orphans), so that they cause no debt here.
    pub fn stop_reaping(&self) {
        self.debt.set_reaper_behind(false);
    }

    /// Lists the [deliveries](crate::command::family::delivery) that are neither confirmed nor returned, in no
    /// particular order.
    pub fn open_deliveries(&self) -> Result<Vec<OpenDelivery>, Fault> {
        self.store.open_deliveries()
    }

    /// Returns the command that pushes a delivery's element back to its list, or `None` if it is no longer open. The
    /// command may be lost, delayed or repeated.
    pub fn return_command(&self, open: OpenDelivery) -> Result<Option<Command>, Fault> {
        self.store.return_command(open)
    }

    /// Returns the latest corruption skipped since the previous call, by the expiry scan or by a compaction that ran
    /// during a checkpoint.
    pub fn take_corruption(&self) -> Option<Fault> {
        self.maintenance.take_corruption()
    }

    /// Performs one step of removing obsolete files and returns whether work remains. Call it from a background thread.
    pub fn remove_obsolete_file(&self) -> Result<bool, Fault> {
        self.maintenance.remove_obsolete_file()
    }
}

/// Marks hard-link copies of the data directory made since the engine was opened, so that they refuse to start.
pub fn disown_linked_copies(engine: &Engine) -> Result<(), Fault> {
    engine.data.disown_linked_copies()
}
