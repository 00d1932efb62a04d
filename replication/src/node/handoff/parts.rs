//! Parts of segments, read out of a cut by a thread of their own (R4).
//!
//! ```text
//! a peer asks --> begin --> the thread: hundreds of records, all over a file --> wakes the node --> take, and send
//! ```
//!
//! Each of those records may have to come from the disk. On the node's thread, its own clients would wait for all of them, and its
//! peers for its heartbeats.

use super::message::{Part, Removals, VersionsWriter};
use crate::paxos::ReplicaId;
use crate::replica::spawn;
use bytes::Bytes;
use skink_engine::engine::{Among, Found, PinnedCut};
use skink_engine::error::Fault;
use skink_engine::key::SegmentId;
use skink_engine::position::{Instance, Revision};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};

/// Keys that one part of a segment has, at least and at most, about.
const KEYS: std::ops::RangeInclusive<u64> = 16..=512;
/// To look through some thousand keys of an index for changed ones counts as a look at so many records.
const LOOKS_OF_A_SIFTING: usize = 16;

/// A part of a segment that was asked for.
#[derive(Clone)]
pub(super) struct Asked {
    pub(super) peer: ReplicaId,
    pub(super) cut: Arc<PinnedCut>,
    /// What was written after the first of these, and up to the second, is given.
    pub(super) base: Instance,
    pub(super) floor: Instance,
    pub(super) segment: u16,
    /// The first digest.
    pub(super) from: u32,
    /// Bytes of versions, about.
    pub(super) bytes: usize,
}

/// A part that was read.
#[derive(Default)]
pub(super) struct Answer {
    pub(super) part: Part,
    /// If it names only changes.
    pub(super) removals: Option<Removals>,
    /// Keys that were looked at, and of which no version is given.
    pub(super) looks: usize,
}

impl Asked {
    /// The part; it ends where it begins if this cut can't tell what the segment had as of `floor`.
    pub(super) fn read(&self) -> Result<Answer, Fault> {
        let Asked { ref cut, base, floor, segment, from, bytes, .. } = *self;
        let (id, mut part) = (SegmentId(segment), Part { segment, from, to: from.into(), ..Part::default() });
        let untraced = cut.untraced(id)?;
        if floor < cut.instance() && untraced > floor {
            // What is not here may have been there.
            return Ok(Answer { part, ..Answer::default() });
        }
        // Where a key was removed without a trace, the other one finds that out by all keys that there are.
        let among = if untraced <= base { Among::ChangedSince(base) } else { Among::All };
        let mean = cut.mean_version_len(id).max(1);
        let limit = (bytes as u64 / mean).clamp(*KEYS.start(), *KEYS.end()) as usize;
        let mut versions = VersionsWriter::with_capacity(bytes + mean as usize);
        let (mut removed, mut removed_len, mut looks, mut seen) = (Vec::new(), 0, 0, 0);
        let is_unneeded = |revision: Revision| revision.instance() <= base || revision.instance() > floor;
        // Of what the other one has, hashes are given at most: a part has more keys then. For the last of its room, more would be looked at than given.
        while let Ok(start) = u32::try_from(part.to)
            && 2 * (versions.len() + removed_len) < bytes
            && seen < *KEYS.end()
        {
            let bounds = (limit, bytes - versions.len() - removed_len);
            part.to = cut.versions(id, start, among, bounds, &is_unneeded, &mut |hash, revision, found| {
                looks += usize::from(!matches!(found, Found::Version(_)));
                match found {
                    _ if revision.instance() > floor => part.left_out.push(hash.get()),
                    Found::Version(version) => versions.add(&version),
                    Found::Unread if among == Among::All => part.kept.push(hash.get()),
                    Found::Removed(key) if among != Among::All && !is_unneeded(revision) => {
                        removed_len += key.len();
                        removed.push(Bytes::copy_from_slice(key));
                    }
                    Found::Unread | Found::Removed(_) => {}
                }
            })?;
            seen += limit as u64;
            looks += if among == Among::All { 0 } else { LOOKS_OF_A_SIFTING };
        }
        let keys_before = |digest: u64| ((u128::from(cut.key_count(id)) * u128::from(digest)) >> 32) as u64;
        let removals = Removals { removed, keys: keys_before(part.to) - keys_before(from.into()) };
        part.versions = versions.finish();
        Ok(Answer { part, removals: (among != Among::All).then_some(removals), looks })
    }
}

type Read = (Asked, thread::Result<Result<Answer, Fault>>);

/// Reads parts for other replicas. Its thread begins with the first one, and ends with it.
pub(crate) struct PartReader {
    wake: Arc<dyn Fn() + Send + Sync>,
    thread: Option<(Sender<Asked>, Receiver<Read>, JoinHandle<()>)>,
    under_way: usize,
}

impl PartReader {
    /// `wake` is called when there is something to take.
    pub(crate) fn new(wake: impl Fn() + Send + Sync + 'static) -> PartReader {
        PartReader { wake: Arc::new(wake), thread: None, under_way: 0 }
    }

    /// Begins to read; `false` if the system has no thread for it, and the caller has to.
    pub(super) fn begin(&mut self, asked: &Asked) -> bool {
        if self.thread.is_none() {
            let ((asks, queue), (results, read)) = (channel::<Asked>(), channel());
            let wake = Arc::clone(&self.wake);
            let run = move || {
                for asked in queue {
                    let part = catch_unwind(AssertUnwindSafe(|| asked.read()));
                    if results.send((asked, part)).is_err() {
                        return;
                    }
                    wake();
                }
            };
            self.thread = spawn("skink-parts", run).ok().map(|thread| (asks, read, thread));
        }
        let is_begun = self.thread.as_ref().is_some_and(|(asks, ..)| asks.send(asked.clone()).is_ok());
        self.under_way += usize::from(is_begun);
        is_begun
    }

    /// How many were begun and not taken.
    pub(super) fn under_way(&self) -> usize {
        self.under_way
    }

    /// The next one that was read; it does not wait. A broken invariant there is one here.
    pub(super) fn take(&mut self) -> Option<(Asked, Result<Answer, Fault>)> {
        let (asked, part) = self.thread.as_ref()?.1.try_recv().ok()?;
        self.under_way -= 1;
        Some((asked, part.unwrap_or_else(|panic| resume_unwind(panic))))
    }
}

impl Drop for PartReader {
    /// A cut holds the data directory, which whoever comes next may want to open.
    fn drop(&mut self) {
        if let Some((asks, read, thread)) = self.thread.take() {
            drop((asks, read));
            let _ = thread.join();
        }
    }
}
