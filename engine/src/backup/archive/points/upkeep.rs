//! Takes the hourly restore points, and removes points: those that are old, erased or corrupt, and those that take too
//! much space. Each call of `maintain` takes one step.
//!
//! A *review* measures what the points cost. A point's *worth* estimates how many keys its changes have cost.

use super::{Point, Points};
use crate::backup::archive::{OLD, millis, retire};
use crate::command::restore_point::{Cause, Change, PointNote};
use crate::directory::manifest::Manifest;
use crate::error::Fault;
use crate::files;
use crate::key::SegmentId;
use crate::position::Instance;
use crate::segment::{Place, check_segment_file};
use crate::version::ClusterVersion;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

const HOUR_MS: u64 = 3_600_000;
/// An hourly point follows the previous point, or the first start, by at least this long.
const MIN_GAP_MS: u64 = HOUR_MS / 2;
/// For how long it waits for a checkpoint that the other replicas have too.
const SHARED_WAIT_MS: u64 = 600_000;
/// The hourly points may take one part in this many of the disk.
const HOURLY_PART: u64 = 10;
/// The other points displace each other beyond this number, and beyond one part in this many of the disk.
const MAX_OTHERS: usize = 32;
const OTHERS_PART: u64 = 4;
/// The number of the newest ones that are not displaced.
const SPARED: usize = 2;
/// The least time between two reviews.
const REVIEW_INTERVAL: Duration = Duration::from_secs(2);
/// The most points that stay open, and for how long after their last read.
const MAX_OPEN: usize = 2;
const OPEN_TIME: Duration = Duration::from_secs(60);

/// What maintenance remembers between its steps.
#[derive(Default)]
pub(super) struct Upkeep {
    /// The time and the digest of the newest point, even if it is gone. Before the first, those of the state at
    /// startup.
    last: (u64, Option<u64>),
    /// The last checkpoint that was considered as an hourly point, and the time at which to do so again.
    considered: (Instance, u64),
    /// The checkpoint of the last review, unless the points have changed since.
    reviewed: Option<Instance>,
    next_review: Duration,
}

impl Upkeep {
    pub(super) fn note_point(&mut self, manifest: &Manifest) {
        self.last = (manifest.time_ms, Some(manifest.digest()));
        self.review_soon();
    }

    pub(super) fn review_soon(&mut self) {
        self.reviewed = None;
    }
}

impl Point {
    fn is_hourly(&self) -> bool {
        let notes = self.notes.lock();
        !notes.changes.is_empty() && notes.changes.values().all(|change| change.cause == Cause::Hourly)
    }

    /// Returns its worth, given the number of keys that the next point has.
    fn worth(&self, keys_after: u64) -> u64 {
        let (notes, segments) = (self.notes.lock(), &self.manifest.segments);
        if notes.changes.values().any(|change| change.cause == Cause::Named) {
            return u64::MAX;
        }
        let deletions = notes.changes.values().flat_map(|change| &change.deletes);
        let flushed = BTreeSet::from_iter(deletions.filter(|it| it.query.is_none()).map(|it| it.database));
        let keys_in = |database| segments.iter().map(move |cut| u64::from(cut.totals.spaces.of(database).keys));
        let lost = self.manifest.keys().saturating_sub(keys_after).max(flushed.into_iter().flat_map(keys_in).sum());
        lost.max(notes.parts.values().sum())
    }
}

impl Points {
    /// Reads the folder, and removes whatever is not a usable point.
    pub(super) fn load(&self) -> Upkeep {
        let (disk, now_ms) = (self.data.disk(), self.data.environment.clock.now_ms());
        let state_ms = self.checkpoints.newest_checkpoint().map_or(0, |newest| newest.manifest().time_ms);
        let mut upkeep = Upkeep { last: (if state_ms == 0 { now_ms } else { state_ms }, None), ..Upkeep::default() };
        for name in disk.list(&self.folder).unwrap_or_default() {
            let folder = self.folder.join(&name);
            let read = || {
                let point = Point::new(Arc::clone(&self.data), folder.clone(), Manifest::read(disk, &folder)?);
                point.load_notes().map(|()| point)
            };
            // If startup has fallen back to an older checkpoint, it overwrites the bytes that a point shares with it
            // (S1).
            let removed =
                match Manifest::instance_of_name(&name).filter(|it| *it <= self.first_checkpoint).map(|_| read()) {
                    Some(Ok(point)) if point.manifest.shape == self.data.format.shape => {
                        upkeep.note_point(&point.manifest);
                        self.kept.lock().insert(point.instance(), Arc::new(point));
                        Ok(())
                    }
                    Some(Err(fault @ Fault::Corrupt { .. })) => {
                        self.report(format!("a restore point is corrupt: {}", fault.without_advice()));
                        files::remove_folder(disk, &folder)
                    }
                    Some(Err(fault)) => Err(fault),
                    Some(Ok(_)) | None => files::remove_folder(disk, &folder),
                };
            if let Err(fault) = removed {
                tracing::warn!(%fault, "cannot read or remove a restore point");
            }
        }
        upkeep
    }

    /// Performs one step of adding or removing a point, and returns whether there may be more.
    pub fn maintain(&self) -> bool {
        self.locked(|upkeep| {
            self.save_notes(upkeep)?;
            let points = Vec::from_iter(self.kept.lock().values().cloned());
            self.close_idle(&points);
            match self.next_to_remove(upkeep, &points)? {
                Some((point, why)) => self.remove(point, why).map(|()| true),
                None => self.consider_hourly(upkeep),
            }
        })
    }

    fn close_idle(&self, points: &[Arc<Point>]) {
        let mut open = Vec::from_iter(points.iter().filter_map(|point| Some((point.last_used()?, point))));
        open.sort_by_key(|(used, _)| Reverse(*used));
        for (rank, (used, point)) in open.into_iter().enumerate() {
            if rank >= MAX_OPEN || used + OPEN_TIME < self.data.now() {
                point.close();
            }
        }
    }

    /// Makes the newest checkpoint a point, if another hour has begun and the data has changed. Returns whether it did.
    fn consider_hourly(&self, upkeep: &mut Upkeep) -> Result<bool, Fault> {
        let (now_ms, (last_ms, last_digest)) = (self.data.environment.clock.now_ms(), upkeep.last);
        let is_due = now_ms >= (last_ms + 1).next_multiple_of(HOUR_MS).max(last_ms + MIN_GAP_MS);
        let (instance, (considered, again_ms)) = (self.checkpoints.last_checkpoint(), upkeep.considered);
        // The checkpoint lacks its files until an on-demand restore has copied them.
        if !is_due || instance == considered && now_ms < again_ms || self.store.backup_backed_count() > 0 {
            return Ok(false);
        }
        upkeep.considered = (instance, now_ms + SHARED_WAIT_MS);
        let newest = self.checkpoints.newest_checkpoint()?;
        let manifest = newest.manifest();
        let age_ms = now_ms.saturating_sub(manifest.time_ms);
        let is_wanted = (manifest.is_shared || manifest.ordering.is_empty() || age_ms >= SHARED_WAIT_MS)
            && age_ms < millis(Points::PERIOD)
            && last_digest != Some(manifest.digest())
            && manifest.instance >= self.store.settings().points_erased
            && manifest.settings.version > ClusterVersion::V9
            && self.obstacle().is_none();
        if is_wanted {
            let note = PointNote::Change(manifest.instance, Change::new(Cause::Hourly, ""));
            self.add(upkeep, &newest)?.save(manifest.instance.revision(0), &note)?;
        }
        Ok(is_wanted)
    }

    /// Returns a point that must go, and the reason.
    fn next_to_remove<'p>(
        &self,
        upkeep: &mut Upkeep,
        points: &'p [Arc<Point>],
    ) -> Result<Option<(&'p Point, &'static str)>, Fault> {
        let (Some(oldest), clock) = (points.first(), &self.data.environment.clock) else { return Ok(None) };
        if oldest.instance() < self.store.settings().points_erased {
            return Ok(Some((oldest, "the restore points were erased")));
        }
        if clock.is_trusted() && clock.now_ms() >= oldest.time_ms() + millis(Points::PERIOD) {
            return Ok(Some((oldest, "it is a day old")));
        }
        if let Some((point, corruption)) = points.iter().find_map(|point| Some((point, point.corruption()?))) {
            self.report(corruption);
            return Ok(Some((point, "it is corrupt")));
        }
        let (lacks_space, checkpoint) = (self.lacks_space(), Some(self.checkpoints.last_checkpoint()));
        let is_due = upkeep.reviewed != checkpoint && self.data.now() >= upkeep.next_review;
        if !lacks_space && !is_due {
            return Ok(None);
        }
        let (hourly, others): (Vec<&Point>, Vec<&Point>) =
            points.iter().map(Arc::as_ref).partition(|it| it.is_hourly());
        if lacks_space {
            let point = hourly.first().copied().or_else(|| self.by_worth(points, &others).pop());
            *self.made_way.lock() = Some(self.data.now());
            return Ok(point.map(|point| (point, "the disk is low on space")));
        }
        let root = self.data.directory.root();
        let disk_bytes = self.data.disk().total_bytes(root).map_err(Fault::io("measuring", root))?;
        let mut counted = BTreeSet::new();
        let is_crowded = self.own_bytes(&others, &mut counted) > disk_bytes / OTHERS_PART || others.len() > MAX_OTHERS;
        if self.own_bytes(&hourly, &mut counted) > disk_bytes / HOURLY_PART {
            return Ok(hourly.first().map(|point| (*point, "the hourly points took a tenth of the disk")));
        }
        // The one that is worth most is never displaced, nor one that is being read, nor a named one for its size.
        let mut ranked = self.by_worth(points, &others[..others.len().saturating_sub(SPARED)]);
        ranked.retain(|point| point.last_used().is_none());
        if let [_, .., last] = ranked[..]
            && is_crowded
            && (others.len() > MAX_OTHERS || last.worth(0) < u64::MAX)
        {
            return Ok(Some((last, "later points have displaced it")));
        }
        (upkeep.reviewed, upkeep.next_review) = (checkpoint, self.data.now() + REVIEW_INTERVAL);
        Ok(None)
    }

    /// Returns about how many bytes may be written before `point` has to make way. It visits the files of all points.
    ///
    /// # Errors
    /// Fails if the disk cannot be measured.
    pub fn room_beside(&self, point: &Point) -> Result<u64, Fault> {
        let (points, mut counted) = (self.live(), BTreeSet::new());
        let goes_first = |it: &&Point| it.is_hourly() && (!point.is_hourly() || it.instance() < point.instance());
        let (first, others): (Vec<&Point>, Vec<&Point>) = points.iter().map(Arc::as_ref).partition(goes_first);
        self.own_bytes(&others, &mut counted);
        // The level rises by a WAL file whenever the spare one is taken into use.
        let level = self.space.min_free_for_archive() + self.data.format.log_file_len;
        Ok((self.space.free_bytes()? + self.own_bytes(&first, &mut counted)).saturating_sub(level))
    }

    /// Sorts some of `all` points by falling worth. Of equal ones, the oldest is first, unless they are named.
    fn by_worth<'p>(&self, all: &[Arc<Point>], some: &[&'p Point]) -> Vec<&'p Point> {
        let mut sorted = some.to_vec();
        sorted.sort_by_cached_key(|point| {
            let next = all.iter().find(|other| other.instance() > point.instance());
            let worth = point.worth(next.map_or_else(|| self.store.key_count(), |next| next.manifest.keys()));
            Reverse((worth, (worth == u64::MAX).then_some(point.instance())))
        });
        sorted
    }

    /// Returns the disk space of the points' files that the live state has replaced, and that are not yet `counted`.
    fn own_bytes(&self, points: &[&Point], counted: &mut BTreeSet<String>) -> u64 {
        let mut bytes = 0;
        for point in points {
            for (id, cut) in point.manifest.files() {
                let is_replaced = self.store.segments()[id.index()].generation() != cut.generation;
                for name in [Place::segment_name(id, cut.generation), Place::image_name(id, cut.generation)] {
                    if is_replaced && counted.insert(name.clone()) {
                        bytes += self.data.disk().metadata(&point.folder.join(name)).map_or(0, |it| it.allocated);
                    }
                }
            }
        }
        bytes
    }

    fn remove(&self, point: &Point, why: &'static str) -> Result<(), Fault> {
        tracing::info!(point = point.instance().get(), "removing a restore point: {why}");
        let listed = self.describe(point);
        if listed.has_mass_change() && self.lost.lock().as_ref().is_none_or(|lost| lost.instance < listed.instance) {
            *self.lost.lock() = Some(listed);
        }
        self.kept.lock().remove(&point.instance());
        point.end(why);
        retire(self.data.disk(), &point.folder)?;
        let folders = [point.folder.with_extension(OLD), point.folder.clone()];
        folders.iter().try_for_each(|folder| files::remove_folder(self.data.disk(), folder))
    }

    /// Verifies the files of a segment that only points have, each as far as the newest of its points reads it.
    pub(in crate::backup::archive) fn scrub(&self, id: SegmentId) {
        let points = self.live();
        let cuts = points.iter().map(|point| (point.manifest.segments[id.index()], point));
        for (cut, point) in BTreeMap::from_iter(cuts.map(|it| (it.0.generation, it))).into_values() {
            if cut.length > 0 && cut.generation != self.store.segments()[id.index()].generation() {
                let path = point.folder.join(Place::segment_name(id, cut.generation));
                match check_segment_file(self.store.place(), id, &cut, &path, &mut |_| Ok(())) {
                    Err(Fault::Io { source, .. }) if source.kind() != ErrorKind::NotFound => {}
                    result => drop(result.map_err(|fault| point.blame(fault))),
                }
            }
        }
    }

    fn report(&self, corruption: String) {
        tracing::warn!("{corruption}");
        self.corrupt.lock().push(corruption);
    }

    /// Takes the descriptions of the points that have been removed as corrupt since the previous call.
    pub fn take_corrupt(&self) -> Vec<String> {
        std::mem::take(&mut self.corrupt.lock())
    }
}
