//! Writes records as an RDB file.
//!
//! A value begins with figures that only its last part tells, such as its length. The earlier parts therefore wait in a
//! temporary file. The consumer groups of a stream follow its entries, and wait in memory.

use super::rebuild::{StreamId, integer, parse_id};
use super::{Element, Part, Record, Value, describe_key, payload, weight};
use skink_commands::command::rdb::{Ambiguous, Encoder, Encoding, FileWriter, STREAM_NODE_LEN};
use skink_commands::command::rdb::{StreamCounters, StreamNode};
use skink_commands::key::ValueType;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};

/// A node of a stream ends with the entry that brings it to this [`weight`].
const NODE_WEIGHT: usize = 1 << 20;

/// Writes a file. Until [`RdbWriter::finish`] succeeds, a reader rejects the output as truncated.
pub struct RdbWriter<W> {
    file: FileWriter<W>,
    /// The earlier parts of the current collection, each after its length.
    spool: Option<BufWriter<File>>,
    outline: Outline,
    /// What a consumer gets as the time when it was last seen, in milliseconds since the Unix epoch.
    now_ms: u64,
}

/// What the parts so far tell about a collection.
#[derive(Default)]
struct Outline {
    /// The number of its elements, or of a stream's entries.
    len: u64,
    earliest_ms: Option<u64>,
    nodes: Nodes,
    first_id: StreamId,
    /// The last id, the highest deleted id, and the number of entries that were ever added.
    end: (StreamId, StreamId, u64),
    groups: BTreeMap<Vec<u8>, Group>,
}

#[derive(Default)]
struct Group {
    last_id: StreamId,
    entries_read: Option<u64>,
    /// The id, the time of delivery and the number of deliveries of each pending entry, by id.
    pending: Vec<(StreamId, u64, u64)>,
    consumers: BTreeMap<Vec<u8>, Vec<StreamId>>,
}

/// Divides the entries of a stream into nodes.
#[derive(Default)]
struct Nodes {
    count: u64,
    /// The number and the weight of the entries in the last one.
    last: (u64, usize),
}

impl Nodes {
    /// Adds an entry, and returns whether it begins a node.
    fn add(&mut self, entry: &Element) -> bool {
        let begins = self.count == 0 || self.last.0 == STREAM_NODE_LEN || self.last.1 >= NODE_WEIGHT;
        let (len, bytes) = if begins { (0, 0) } else { self.last };
        (self.count, self.last) = (self.count + u64::from(begins), (len + 1, bytes + weight(entry)));
        begins
    }
}

impl Outline {
    fn add(&mut self, Part { value_type, elements, .. }: &Part) -> Option<()> {
        if *value_type == ValueType::Stream {
            return elements.iter().try_for_each(|element| self.add_to_stream(element));
        }
        self.len += elements.len() as u64;
        self.earliest_ms = self.earliest_ms.into_iter().chain(payload::earliest_expiry(*value_type, elements)).min();
        Some(())
    }

    fn add_to_stream(&mut self, element: &Element) -> Option<()> {
        match Vec::from_iter(element.iter().map(Vec::as_slice))[..] {
            [b"entry", id, ..] => {
                self.first_id = if self.len == 0 { parse_id(id)? } else { self.first_id };
                self.len += 1;
                self.nodes.add(element);
            }
            [b"group", name, id, read] => {
                let group = Group { last_id: parse_id(id)?, entries_read: integer(read), ..Group::default() };
                self.groups.insert(name.into(), group);
            }
            [b"consumer", group, name] => _ = self.groups.get_mut(group)?.consumers.entry(name.into()).or_default(),
            [b"pending", id, group, consumer, time, count] => {
                let (id, group) = (parse_id(id)?, self.groups.get_mut(group)?);
                group.pending.push((id, integer(time)?, integer(count)?));
                group.consumers.entry(consumer.into()).or_default().push(id);
            }
            [b"end", id, added, deleted] => self.end = (parse_id(id)?, parse_id(deleted)?, integer(added)?),
            _ => return None,
        }
        Some(())
    }

    /// Appends what follows the nodes of a stream.
    fn end_stream(self, encoder: &mut Encoder, now_ms: u64) {
        let Outline { len, first_id, end: (last_id, max_deleted_id, entries_added), groups, .. } = self;
        encoder.counters(StreamCounters { len, last_id, first_id, max_deleted_id, entries_added });
        encoder.number(groups.len() as u64);
        for (name, Group { last_id, entries_read, pending, consumers }) in groups {
            encoder.group(&name, last_id, entries_read);
            encoder.number(pending.len() as u64);
            for (id, delivered_at_ms, deliveries) in pending {
                encoder.pending_id(id);
                encoder.time(Some(delivered_at_ms));
                encoder.number(deliveries);
            }
            encoder.number(consumers.len() as u64);
            for (name, ids) in consumers {
                encoder.consumer(&name, now_ms, (!ids.is_empty()).then_some(now_ms));
                encoder.number(ids.len() as u64);
                ids.into_iter().for_each(|id| encoder.pending_id(id));
            }
        }
    }
}

impl<W: Write> RdbWriter<W> {
    /// Starts a file. `output` should be buffered.
    ///
    /// # Errors
    /// Fails if `output` does.
    pub fn new(output: W, now_ms: u64) -> io::Result<RdbWriter<W>> {
        Ok(RdbWriter { file: FileWriter::new(output)?, spool: None, outline: Outline::default(), now_ms })
    }

    /// Adds a record. One without a database goes to database 0.
    ///
    /// # Errors
    /// Fails if the output or the temporary file does, or if no encoding of the value is safe.
    pub fn add(&mut self, Record { database, key, value, expires_at_ms }: Record) -> io::Result<()> {
        let name = (database.unwrap_or_default().get(), key.as_slice());
        let refusal = |what: &str| io::Error::other(describe_key(name.0.into(), &key, what));
        let invalid = || refusal("the server has sent an invalid element");
        let last = match value {
            Value::Library(source) => return self.file.library(&source),
            Value::String(string) => {
                let mut encoder = self.file.key(name, expires_at_ms, Encoding::String)?;
                encoder.string(&string);
                return self.file.append(&mut encoder);
            }
            Value::Part(part) => part,
        };
        self.outline.add(&last).ok_or_else(invalid)?;
        if !last.is_last {
            return self.hold(&last.elements).map_err(in_temporary_file);
        }
        let outline = std::mem::take(&mut self.outline);
        let encoding = payload::encoding(last.value_type, outline.earliest_ms);
        let mut encoder = self.file.key(name, expires_at_ms, encoding.unwrap_or(Encoding::Stream))?;
        encoder.number(if encoding.is_some() { outline.len } else { outline.nodes.count });
        let (mut nodes, mut node) = (Nodes::default(), StreamNode::default());
        for elements in self.held(last.number - 1).map_err(in_temporary_file)?.chain([Ok(last.elements)]) {
            let elements = elements.map_err(in_temporary_file)?;
            if encoding.is_some() {
                payload::append(&mut encoder, last.value_type, &elements).ok_or_else(invalid)?;
            }
            for entry in elements.iter().filter(|element| encoding.is_none() && element[0] == b"entry") {
                let fields = Vec::from_iter(entry[2..].iter().map(Vec::as_slice));
                Ambiguous::check(&fields).map_err(|error| refusal(&error.to_string()))?;
                if nodes.add(entry) {
                    encoder.node(std::mem::take(&mut node));
                }
                node.add(parse_id(&entry[1]).ok_or_else(invalid)?, &fields);
            }
            self.file.append(&mut encoder)?;
        }
        if encoding.is_none() {
            encoder.node(node);
            outline.end_stream(&mut encoder, self.now_ms);
        }
        self.file.append(&mut encoder)
    }

    fn hold(&mut self, elements: &[Element]) -> io::Result<()> {
        let spool = match &mut self.spool {
            Some(spool) => spool,
            None => self.spool.insert(BufWriter::new(tempfile::tempfile()?)),
        };
        let bytes = postcard::to_vec(elements).map_err(io::Error::other)?;
        spool.write_all(&bytes.len().to_le_bytes()).and_then(|()| spool.write_all(&bytes))
    }

    /// Takes the `count` parts that have been held.
    fn held(&mut self, count: u64) -> io::Result<impl Iterator<Item = io::Result<Vec<Element>>> + use<W>> {
        let mut file = self.spool.take().map(BufWriter::into_inner).transpose()?;
        file.iter_mut().try_for_each(File::rewind)?;
        let read = |input: &mut BufReader<File>| {
            let mut len = [0; size_of::<usize>()];
            input.read_exact(&mut len)?;
            let mut bytes = vec![0; usize::from_le_bytes(len)];
            input.read_exact(&mut bytes)?;
            postcard::from_bytes(&bytes).map_err(io::Error::other)
        };
        let mut input = file.map(BufReader::new);
        Ok((0..count).filter_map(move |_| input.as_mut().map(read)))
    }

    /// Ends the file, and flushes the output.
    ///
    /// # Errors
    /// Fails if the output does.
    pub fn finish(self) -> io::Result<()> {
        self.file.finish()
    }
}

fn in_temporary_file(error: io::Error) -> io::Error {
    io::Error::other(format!("a large collection needs a temporary file in TMPDIR: {error}"))
}
