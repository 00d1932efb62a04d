//! Checks the structure of one collection, with one path of its tree in memory: the order of its keys, its links, the
//! sizes in its head, and its *anchor*, the record that leads from the tree's id back to its key.

use super::node::Node;
use super::records::{Head, NodeId, TreeId};
use super::separator;
use crate::command::evaluation::view::Stored;
use crate::command::reply::Versioned;
use crate::error::Fault;
use crate::key::{ElementShape, Key, ValueType};

/// Why a check has failed.
pub enum CheckError {
    /// What is wrong with the collection.
    Defect(String),
    /// A record could not be read.
    Fault(Fault),
}

/// Reads a node, or the anchor as number 0. Yields each record only once.
type Take<'t> = dyn FnMut(NodeId) -> Result<Option<Versioned>, Fault> + 't;

struct Check<'t, 'f> {
    take: &'t mut Take<'f>,
    tree: Option<TreeId>,
    last_number: u64,
    has_keys: bool,
    /// For a chunked string, the bytes of each chunk but the last.
    chunk_len: Option<u64>,
    data_len: u64,
    /// The key of the latest entry in a leaf.
    previous: Option<Vec<u8>>,
}

/// Checks the collection under `owner`, and takes all its records.
pub fn check_collection(owner: Key<'_>, stored: Stored<'_>, take: &mut Take<'_>) -> Result<(), CheckError> {
    let defect = |what: &str| Err(CheckError::Defect(what.into()));
    let decoded = Head::of(stored).and_then(|head| Some((head, Node::decode(head.root)?.0)));
    let Some((head, root)) = decoded.filter(|(head, root)| root.is_leaf() == head.tree.is_none()) else {
        return defect("its head cannot be decoded");
    };
    if let Some(tree) = head.tree
        && take(tree.node(0)).map_err(CheckError::Fault)?.is_none_or(|it| TreeId::owner(&it.value) != Some(owner))
    {
        return defect("its anchor is missing or names another key");
    }
    let chunk_len = match (stored.value_type, head.chunk_len()) {
        (ValueType::ChunkedString, None) => return defect("the sizes in its head are wrong"),
        (ValueType::ChunkedString, Some(len)) => Some(len as u64),
        _ => None,
    };
    let info = stored.value_type.info();
    let has_keys = info.element != ElementShape::Value;
    let mut check = Check {
        take,
        tree: head.tree,
        last_number: head.last_number,
        has_keys,
        chunk_len,
        data_len: 0,
        previous: None,
    };
    check.subtree(&root, &[])?;
    let has_other_entries = info.has_other_entries || head.field_expiry.is_set();
    // A sorted set, a stream and a hash with expiring fields have entries besides their elements.
    let is_counted = head.elements == root.count() || has_other_entries && head.elements < root.count();
    if is_counted && check.data_len == head.data_len { Ok(()) } else { defect("the sizes in its head are wrong") }
}

impl Check<'_, '_> {
    /// Checks a node whose keys must be at least `start`.
    fn subtree(&mut self, node: &Node, start: &[u8]) -> Result<(), CheckError> {
        for index in 0..node.len() {
            let (key, value) = node.entry(index);
            // In a branch, a key is a child's lower bound. The first child has none, unless it is a long leaf.
            let is_ordered = match self.previous.as_deref() {
                _ if !self.has_keys => key.is_empty(),
                // An empty slice points to unmapped memory, on which a vectorized `memcmp` is very slow.
                previous if node.is_leaf() => (start.is_empty() || start <= key) && previous.is_none_or(|it| it < key),
                _ if index == 0 => key.is_empty() || node.link(0).is_long,
                previous => previous.is_none_or(|previous| previous < key || separator::is_ambiguous(key, previous)),
            };
            if !is_ordered {
                return Err(CheckError::Defect("its entries are out of order".into()));
            }
            let Some(tree) = self.tree.filter(|_| !node.is_leaf()) else {
                key.clone_into(self.previous.get_or_insert_default());
                if self.chunk_len.is_some_and(|len| !self.data_len.is_multiple_of(len) || value.len() as u64 > len) {
                    return Err(CheckError::Defect("a chunk has the wrong length".into()));
                }
                self.data_len += (key.len() + value.len()) as u64;
                continue;
            };
            let link = node.link(index);
            let defect = |what| CheckError::Defect(format!("its node {} {what}", link.number));
            let record = (self.take)(tree.node(link.number)).map_err(CheckError::Fault)?;
            let record = record.ok_or_else(|| defect("is missing, or linked twice"))?;
            match Node::decode(&record.value).ok_or_else(|| defect("cannot be decoded"))?.0 {
                _ if link.number > self.last_number => return Err(defect("has a number that is still to be assigned")),
                _ if record.revision != link.revision => return Err(defect("has the wrong revision")),
                child if child.height() + 1 != node.height() => return Err(defect("has the wrong height")),
                child if child.count() != link.count => return Err(defect("has the wrong count")),
                child if link.is_long && !(child.is_leaf() && link.count == 1 && child.entry(0).0.starts_with(key)) => {
                    return Err(defect("does not have the entry that its link describes"));
                }
                child => self.subtree(&child, start.max(key))?,
            }
        }
        Ok(())
    }
}
