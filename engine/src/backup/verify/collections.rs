//! Verifies the collections of a checkpoint: each head's tree is whole, and every other node belongs to an orphan. An
//! *orphan* is the tree of a deleted collection, and a tree's *anchor* is the record that names its key.
//!
//! A collection without nodes is checked while its file is verified. The links of the others lead from one segment to
//! another, so the places of their heads, anchors and nodes are noted meanwhile. To bound that memory, the trees of a
//! large checkpoint are divided among several passes over its files.

use crate::command::{CheckError, Head, NodeId, Stored, TreeId, check_collection};
use crate::directory::manifest::Manifest;
use crate::env::Open;
use crate::error::Fault;
use crate::key::{Key, KeyHash, RECORD_ALIGN, RECORD_HEAD_LEN, SegmentId, Space, ValueType};
use crate::segment::{ImageCheck, Place, Record, SegmentCut, check_and_examine};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The nodes and anchors that one pass notes, in 192 MiB. A tree is never divided, so a larger one takes more.
const RECORDS_PER_PASS: u64 = if cfg!(test) { 64 } else { 16 << 20 };

/// The place of a node or an anchor.
struct Noted {
    digest: u32,
    /// The offset, in units of `RECORD_ALIGN`.
    unit: u32,
    is_reached: Cell<bool>,
}

impl Noted {
    fn offset(&self) -> u64 {
        u64::from(self.unit) * RECORD_ALIGN
    }
}

/// What a record means for this pass, unless a later version of its key follows.
enum Finding {
    /// It is a head with nodes.
    Head,
    NodeOrAnchor {
        digest: u32,
    },
    Defect(Box<Fault>),
}

struct File {
    path: PathBuf,
    cut: SegmentCut,
    /// The offsets of heads with nodes.
    heads: Vec<u64>,
    /// In digest order.
    noted: Vec<Noted>,
}

/// The verification of one checkpoint's segment files.
pub(super) struct Collections<'p> {
    place: &'p Place,
    pass: u64,
    passes: u64,
    files: BTreeMap<SegmentId, File>,
}

impl<'p> Collections<'p> {
    pub(super) fn new(place: &'p Place, manifest: &Manifest) -> Collections<'p> {
        let count =
            |space| manifest.segments.iter().map(|cut| u64::from(cut.totals.spaces.of(space).keys)).sum::<u64>();
        let passes = (count(Space::NODES) + count(Space::ANCHORS)) / RECORDS_PER_PASS + 1;
        Collections { place, pass: 0, passes, files: BTreeMap::new() }
    }

    /// Verifies a segment file and its collections without nodes, and notes the records of this pass's trees.
    pub(super) fn add_file(
        &mut self,
        id: SegmentId,
        cut: SegmentCut,
        path: &Path,
        image: Option<&mut ImageCheck>,
    ) -> Result<(), Fault> {
        let mut file = File { path: path.into(), cut, heads: Vec::new(), noted: Vec::new() };
        for (offset, finding) in check_and_examine(self.place, id, &cut, path, image, |it| self.examine(path, it))? {
            let unit = (offset / RECORD_ALIGN) as u32;
            match finding {
                Finding::Head => file.heads.push(offset),
                Finding::NodeOrAnchor { digest } => file.noted.push(Noted { digest, unit, is_reached: false.into() }),
                Finding::Defect(fault) => return Err(*fault),
            }
        }
        file.noted.sort_unstable_by_key(|noted| noted.digest);
        file.noted.shrink_to_fit();
        self.files.insert(id, file);
        Ok(())
    }

    /// Examines a verified record of the file at `path`.
    fn examine(&self, path: &Path, record: &Record<'_>) -> Option<Finding> {
        let (key, offset, stored) = (record.key, record.offset(), record.stored_unverified()?);
        let is_due = |tree: TreeId| KeyHash::of(tree.anchor(), self.place.seed).get() % self.passes == self.pass;
        if stored.value_type == ValueType::String && !matches!(key.space, Space::NODES | Space::ANCHORS) {
            return None;
        }
        let fault = if key.space.is_database() {
            match Head::of(stored).and_then(|head| head.tree) {
                Some(tree) => return is_due(tree).then_some(Finding::Head),
                None if self.pass == 0 => self.check_head(path, offset, key, stored).err()?,
                None => return None,
            }
        } else if let Some(id) = NodeId::of(key) {
            let digest = KeyHash::of(key, self.place.seed).digest();
            return is_due(id.tree()).then_some(Finding::NodeOrAnchor { digest });
        } else {
            Fault::corrupt(path, offset, "invalid key of a node or anchor")
        };
        Some(Finding::Defect(fault.into()))
    }

    /// Checks the trees, once all files have been added. Fails at the first defect.
    pub(super) fn check_trees(mut self) -> Result<(), Fault> {
        loop {
            for file in self.files.values() {
                for &offset in &file.heads {
                    self.read(file, offset, |key, stored| self.check_head(&file.path, offset, key, stored))?;
                }
            }
            for file in self.files.values() {
                let mut rest = file.noted.iter().filter(|noted| !noted.is_reached.get());
                rest.try_for_each(|noted| self.check_unreached(file, noted.offset()))?;
            }
            self.pass += 1;
            if self.pass == self.passes {
                return Ok(());
            }
            for (id, file) in std::mem::take(&mut self.files) {
                self.add_file(id, file.cut, &file.path, None)?;
            }
        }
    }

    /// Checks the collection whose head is at `offset`, and marks its nodes as reached. A node counts as missing when a
    /// second link leads to it.
    fn check_head(&self, path: &Path, offset: u64, key: Key<'_>, stored: Stored<'_>) -> Result<(), Fault> {
        let mut take = |id| {
            let found = self.find(id, |noted, stored| (!noted.is_reached.replace(true)).then(|| stored.to_versioned()));
            found.map(Option::flatten)
        };
        check_collection(key, stored, &mut take).map_err(|error| match error {
            CheckError::Fault(fault) => fault,
            CheckError::Defect(what) => {
                let (kind, name, database) = (stored.value_type.name(), key.name.escape_ascii(), key.space);
                Fault::corrupt(path, offset, format!("the {kind} '{name}' in database {database}: {what}"))
            }
        })
    }

    /// Checks that the search for orphans will free a record that no head leads to.
    fn check_unreached(&self, file: &File, offset: u64) -> Result<(), Fault> {
        let anchor = self.read(file, offset, |key, _| Ok(NodeId::of(key).unwrap_or_default().tree().node(0)))?;
        let what = match self.find(anchor, |noted, it| (noted.is_reached.get(), TreeId::owner(it.value).is_some()))? {
            Some((false, true)) => return Ok(()),
            Some((false, false)) => "the anchor of a deleted collection cannot be decoded",
            Some((true, _)) => "a node is leaked: its collection has no link to it",
            None => "a node is leaked: it has no anchor",
        };
        Err(Fault::corrupt(&file.path, offset, what))
    }

    /// Visits a node, or an anchor as number 0, if it exists.
    fn find<T>(&self, id: NodeId, visit: impl Fn(&Noted, Stored<'_>) -> T) -> Result<Option<T>, Fault> {
        let hash = KeyHash::of(id.key_or_anchor(), self.place.seed);
        let Some(file) = self.files.get(&hash.segment(self.place.segments)) else { return Ok(None) };
        let rest = &file.noted[file.noted.partition_point(|noted| noted.digest < hash.digest())..];
        let read = |noted: &Noted| {
            self.read(file, noted.offset(), |key, stored| Ok((key == id.key_or_anchor()).then(|| visit(noted, stored))))
        };
        rest.iter().take_while(|noted| noted.digest == hash.digest()).find_map(|it| read(it).transpose()).transpose()
    }

    /// Reads a record. No file stays open, because there may be more segments than file descriptors.
    fn read<T>(
        &self,
        File { path, cut, .. }: &File,
        offset: u64,
        visit: impl FnOnce(Key<'_>, Stored<'_>) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let file = self.place.environment.disk.open(path, Open::Read).map_err(Fault::io("opening", path))?;
        let load = |len| {
            let mut bytes = vec![0; len];
            file.read_exact_at(&mut bytes, offset).map(|()| bytes).map_err(Fault::reading(path))
        };
        let (head, damaged) = (load(RECORD_HEAD_LEN)?, |what: &str| Fault::corrupt(path, offset, what));
        let bytes = load(Record::claimed_len(|_, len| head.get(..len), offset).map_err(damaged)? as usize)?;
        let record = Record::read(|_, len| bytes.get(..len), cut.file, offset).map_err(damaged)?;
        visit(record.key, record.stored().and_then(|it| it.ok_or("file was changed while reading")).map_err(damaged)?)
    }
}
