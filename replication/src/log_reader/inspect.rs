//! Reads a data directory's dependency log (section V.A of the paper), which lists the batches after the newest
//! checkpoint, without starting a replica.

use crate::paxos::{Entry, FrameError, OrderingFrame};
use crate::types::header::{Content, Digests, Header};
use skink_engine::command::Ownership;
use skink_engine::directory::Directory;
use skink_engine::directory::manifest::Manifest;
use skink_engine::env::Environment;
use skink_engine::error::Fault;
use skink_engine::key::Space;
use skink_engine::position::Instance;
use skink_engine::wal::{self, Frame, FrameKind, LogFiles, LogOptions};
use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;

/// The keys that an old batch accesses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Touched {
    /// Keys with these digests, ascending.
    Keys(Vec<u32>),
    /// Potentially any key: all later batches wait for this one.
    Everything,
    /// No key: the entry is a checkpoint marker, an aborted script round, or the barrier for a replica that lost its
    /// disk.
    Nothing,
}

/// A batch that the checkpoint does not include.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OldBatch {
    /// The batch's position in the replicated log.
    pub instance: Instance,
    /// The keys that the batch accesses.
    pub touched: Touched,
    /// Length of the payload, in bytes.
    pub payload_len: u32,
    /// Length of the header in the WAL and in messages, in bytes. The header alone determines which commands wait for
    /// the batch.
    pub header_len: u32,
}

/// The dependency log of a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DependencyLogReport {
    /// The newest checkpoint.
    pub checkpoint: Instance,
    /// Its numbers of keys, of collections with nodes, and of nodes. The last two include those still to be freed.
    pub contents: [u64; 3],
    /// Its slots.
    pub ownership: Arc<Ownership>,
    /// The batches in the WAL after the checkpoint, in order. The last ones may be undecided.
    pub batches: Vec<OldBatch>,
    /// The number of batches that access each key, by digest.
    pub touches: HashMap<u32, u32>,
}

impl DependencyLogReport {
    /// Reads the dependency log of a data directory. For a directory that is in use, the result reflects the WAL at the
    /// time of the call.
    ///
    /// # Errors
    /// `root` is not a data directory or is corrupt, or an IO operation failed.
    pub fn read(environment: &Environment, root: &Path) -> Result<DependencyLogReport, Fault> {
        let directory = Directory::at(root);
        let format = directory.read_format(environment)?;
        let manifest = newest_checkpoint(environment, &directory)?;
        let options = LogOptions { file_len: format.log_file_len, ..LogOptions::default() };
        let files = LogFiles::new(environment, &directory.log(), options, format.directory);
        let scan = wal::scan(&files, manifest.log_position, false)?;
        let mut found: BTreeMap<Instance, OldBatch> = BTreeMap::new();
        for frame in scan.frames.iter().filter(|frame| frame.kind == FrameKind::Ordering) {
            let damaged = |what| wal::damaged(&files, frame.position, what);
            read_frame(frame, manifest.instance, &mut found).map_err(damaged)?;
        }
        let mut touches: HashMap<u32, u32> = HashMap::new();
        for batch in found.values() {
            if let Touched::Keys(keys) = &batch.touched {
                keys.iter().for_each(|key| *touches.entry(*key).or_default() += 1);
            }
        }
        let count = |space| manifest.files().map(|(_, cut)| u64::from(cut.totals.spaces.of(space).keys)).sum();
        let contents = [manifest.keys(), count(Space::ANCHORS), count(Space::NODES)];
        Ok(DependencyLogReport {
            checkpoint: manifest.instance,
            contents,
            ownership: Arc::clone(&manifest.settings.ownership),
            batches: found.into_values().collect(),
            touches,
        })
    }

    /// Returns the total size of the headers, and the size that the paper's bitmaps of `bits` bits would have, in
    /// bytes.
    pub fn sizes(&self, bits: u64) -> (u64, u64) {
        let headers = self.batches.iter().map(|batch| u64::from(batch.header_len)).sum();
        (headers, self.batches.len() as u64 * bits / 8)
    }

    /// Returns the inclusive ranges of instances that are in neither the checkpoint nor the WAL. Such gaps remain when
    /// their writes were being received in a hand-off.
    pub fn holes(&self) -> Vec<(Instance, Instance)> {
        let mut next = self.checkpoint.next();
        let mut holes = Vec::new();
        for batch in &self.batches {
            if let Some(last) = Instance::new(batch.instance.get() - 1).filter(|last| *last >= next) {
                holes.push((next, last));
            }
            next = batch.instance.next();
        }
        holes
    }

    /// Returns the `count` digests accessed by the most batches, each with its batch count.
    pub fn busiest(&self, count: usize) -> Vec<(u32, u32)> {
        let mut all: Vec<(u32, u32)> = self.touches.iter().map(|(digest, batches)| (*digest, *batches)).collect();
        all.sort_unstable_by_key(|(digest, batches)| (std::cmp::Reverse(*batches), *digest));
        all.truncate(count);
        all
    }
}

/// Reads the manifest of a data directory's newest checkpoint.
pub(crate) fn newest_checkpoint(environment: &Environment, directory: &Directory) -> Result<Manifest, Fault> {
    let (disk, folder) = (environment.disk.as_ref(), directory.checkpoints());
    let mut names = disk.list(&folder).map_err(Fault::io("listing", &folder))?;
    names.retain(|name| Manifest::instance_of_name(name).is_some());
    match names.into_iter().max_by_key(|name| Manifest::instance_of_name(name)) {
        Some(name) => Manifest::read(disk, &folder.join(name)),
        None => Err(Fault::Refused(format!("{} holds no checkpoint", folder.display()))),
    }
}

/// Applies one WAL frame to `found`: its entries after `checkpoint` replace all from their first instance on.
fn read_frame(frame: &Frame, checkpoint: Instance, found: &mut BTreeMap<Instance, OldBatch>) -> Result<(), FrameError> {
    let mut add = |instance: Instance, header: Option<&Header>| {
        if instance > checkpoint {
            found.insert(instance, old_batch(instance, header));
        }
    };
    let ordering = OrderingFrame::decode(&frame.body)?;
    let Some(suffix) = ordering.suffix else { return Ok(()) };
    let mut instance = suffix.after;
    let headers: Vec<Option<Arc<Header>>> = suffix.entries.into_iter().map(header_of).collect();
    for header in &headers {
        instance = instance.next();
        add(instance, header.as_deref());
    }
    // A suffix replaces all entries after it.
    drop(found.split_off(&instance.next()));
    Ok(())
}

fn header_of(entry: Entry) -> Option<Arc<Header>> {
    match entry {
        Entry::Header(header) => Some(header),
        Entry::Barrier(_) => None,
    }
}

fn old_batch(instance: Instance, header: Option<&Header>) -> OldBatch {
    let (touched, payload_len) = match header.map(|header| &header.content) {
        Some(Content::Commands { digests: Digests::Keys(keys), payload_len, .. }) => {
            let mut keys: Vec<u32> = keys.iter().collect();
            keys.sort_unstable();
            (Touched::Keys(keys), *payload_len)
        }
        Some(Content::Commands { digests: Digests::Everything, payload_len, .. }) => {
            (Touched::Everything, *payload_len)
        }
        Some(Content::CheckpointMarker | Content::PointMarker | Content::AbortedRound) | None => (Touched::Nothing, 0),
    };
    let header_len = header.and_then(|header| postcard::to_vec(header).ok()).map_or(0, |bytes| bytes.len() as u32);
    OldBatch { instance, touched, payload_len, header_len }
}

#[cfg(test)]
mod tests {
    use super::{DependencyLogReport, Touched};
    use crate::batch::{BatchEncoder, LocalBatch, LocalCommand};
    use crate::runtime::{Replica, ReplicaOptions};
    use skink_engine::command::{Command, DatabaseCommand, Put, PutMode};
    use skink_engine::env::Environment;
    use std::sync::mpsc;

    #[test]
    fn lists_batches_after_checkpoint() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().join("data");
        let environment = Environment::real();
        assert!(DependencyLogReport::read(&environment, &root).is_err(), "the directory does not exist yet");
        let replica = Replica::start(environment.clone(), &root, ReplicaOptions::default()).unwrap();
        let mut encoder = BatchEncoder::default();
        let mut execute = |commands: Vec<Command>| {
            let commands: Vec<LocalCommand> =
                commands.into_iter().map(|it| LocalCommand::ordered(replica.engine().store().plan(it))).collect();
            let (content, payload) = encoder.encode(&commands);
            let (told, done) = mpsc::channel();
            let batch = LocalBatch { proxy: 1, commands, content, payload };
            replica.submit(batch, Box::new(move |outcome| drop(told.send(outcome))));
            done.recv().unwrap().unwrap();
        };
        let put = |key: &'static str| Command::from(Put::new(PutMode::Upsert, key, "value"));
        execute(vec![put("a"), put("b")]);
        execute(vec![put("a")]);
        execute(vec![Command::from(DatabaseCommand::FlushAll)]);
        let found = DependencyLogReport::read(&environment, &root).unwrap();
        let digest = |key: &str| replica.engine().store().hash(key.as_bytes().into()).digest();
        let mut both = vec![digest("a"), digest("b")];
        both.sort_unstable();
        let touched: Vec<&Touched> = found.batches.iter().map(|batch| &batch.touched).collect();
        assert_eq!(touched, [&Touched::Keys(both), &Touched::Keys(vec![digest("a")]), &Touched::Everything]);
        assert_eq!(found.busiest(1), [(digest("a"), 2)]);
        let (headers, bitmaps) = found.sizes(1_000_000);
        assert!((30..100).contains(&headers) && bitmaps == 375_000, "{headers} bytes");
        assert_eq!(found.holes(), []);
        let mut left = found.clone();
        left.batches.remove(0);
        let first = found.batches[0].instance;
        assert_eq!(left.holes(), [(first, first)]);
        drop(replica);
    }
}
