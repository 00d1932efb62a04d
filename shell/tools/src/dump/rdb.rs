//! Turns an RDB file into records. `rdb::read_file` decodes the format, and reports each value in pieces. `Key`
//! collects those into parts, each one record, or refuses a key that Skink cannot hold.
//!
//! Memory does not depend on the size of a collection, with one exception. An RDB file has a stream's consumer groups
//! behind its entries, but records need them first. The entries therefore wait in a temporary file, and the groups of
//! one stream, with their pending entries, are held in memory.

use super::payload::{self, has_repetition};
use super::{Element, Part, Parts, Place, ReadError, ReadOptions, Rebuild, Record, Value, check_lengths, owned};
use skink_commands::command::rdb::{self, EntryId, Event, Limits, ModuleType, Obstacle, Piece, RdbError};
use skink_commands::command::{MAX_KEY_LEN, max_entry_len};
use skink_commands::key::{Space, ValueType};
use skink_protocol::library::{MAX_SOURCE_LEN, library_name};
use skink_protocol::resp::MAX_ARGUMENTS;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use tempfile::SpooledTempFile;

/// A packed node of a collection may have this many bytes more than its longest element.
const NODE_MARGIN: usize = 64 << 20;
/// The entries of a stream stay in memory up to this many bytes.
const MAX_HELD_ENTRIES_LEN: usize = 16 << 20;
/// The most modules whose data outside of keys is named.
const MAX_NAMED_MODULES: usize = 32;

/// What an RDB file has in the place of a key or a library.
pub enum Found {
    /// A record that the destination accepts.
    Record(Record),
    /// A sentence that names something that Skink cannot take, and says why.
    Refusal(String),
    /// A key that Skink cannot take, and such a sentence about it.
    RefusedKey(Vec<u8>, String),
}

/// Receives what is found, its place, and the number of bytes read.
type Sink<'a, E> = dyn FnMut(Found, Place, u64) -> Result<(), E> + 'a;

/// Reads one file, any number of times.
pub struct RdbReader {
    options: ReadOptions,
    /// Why keys were refused after their first part. A later pass yields no part of those.
    late_refusals: BTreeMap<Place, String>,
    /// The modules that have saved data outside of keys.
    modules: BTreeSet<ModuleType>,
}

/// Why a pass has ended early.
enum Stop<E> {
    Format(RdbError),
    Sink(E),
}

impl<E> From<RdbError> for Stop<E> {
    fn from(error: RdbError) -> Stop<E> {
        Stop::Format(error)
    }
}

impl RdbReader {
    /// Creates a reader. Of the options, only the database and the longest value apply.
    pub fn new(options: ReadOptions) -> RdbReader {
        RdbReader { options, late_refusals: BTreeMap::new(), modules: BTreeSet::new() }
    }

    /// Returns a sentence that names what modules have saved outside of keys, if the file has any such data. It is no
    /// refusal, because some modules save their state even if nothing uses them.
    pub fn describe_module_data(&self) -> Option<String> {
        let names = Vec::from_iter(self.modules.iter().map(ModuleType::to_string));
        (!names.is_empty())
            .then(|| format!("Skink has no modules, and left out their data outside of keys: {}", names.join(", ")))
    }

    /// Passes the file's contents to `sink`, and returns its bytes. They are intact only if this succeeds. The first
    /// pass may yield the first parts of a key that it then refuses.
    ///
    /// # Errors
    /// Fails if the file is unreadable, corrupt or truncated, or if `sink` fails.
    pub fn read<E: From<ReadError>>(&mut self, input: impl Read, sink: &mut Sink<'_, E>) -> Result<u64, E> {
        let max_value_len = self.options.max_value_len;
        let limits = Limits { max_string_len: max_entry_len(max_value_len) + NODE_MARGIN, max_expanded_len: u64::MAX };
        let mut current: Option<Key> = None;
        let read = rdb::read_file(input, limits, &mut |event, offset| {
            let mut emit = |found, place| sink(found, place, offset).map_err(Stop::Sink);
            match event {
                Event::Library(source) => emit(library(source), Place::Byte(offset))?,
                Event::ModuleData(module) => {
                    self.modules.extend((self.modules.len() < MAX_NAMED_MODULES).then_some(module));
                }
                Event::Key { database, name, expires_at_ms } => {
                    current = Some(self.begin(Place::Byte(offset), database, name, expires_at_ms)?);
                }
                Event::Piece(piece) => current.as_mut().expect("a key has begun").add(piece, &mut emit)?,
                Event::End(obstacle) => {
                    // An error still finds the key in `current`, and names it.
                    current.as_mut().expect("a key has begun").finish(obstacle, &mut emit)?;
                    let key = current.take().expect("a key has begun");
                    if let Some(reason) = key.refusal {
                        let what = describe_key(key.database, &key.record.key, &reason);
                        emit(Found::RefusedKey(key.record.key, what), key.place)?;
                        self.late_refusals.extend(key.has_parts.then_some((key.place, reason)));
                    }
                }
            }
            Ok(())
        });
        read.map_err(|(stop, offset)| match stop {
            Stop::Sink(error) => error,
            Stop::Format(RdbError::Io(error)) => ReadError::Io(error).into(),
            Stop::Format(error) => {
                let mut what = error.to_string();
                if let Some(key) = current {
                    what = describe_key(key.database, &key.record.key, &what);
                }
                if let RdbError::UnknownType { .. } = error {
                    what += "; nothing after this key can be read. Load the file into the server that wrote it, and \
                             delete such keys and run SAVE there, or copy from there with --from";
                }
                ReadError::Rdb { offset, what }.into()
            }
        })
    }

    fn begin(&self, place: Place, database: u64, name: Option<&[u8]>, at_ms: Option<u64>) -> Result<Key, RdbError> {
        let space = i64::try_from(database).ok().and_then(Space::database);
        if let Some(only) = self.options.database.filter(|only| space != Some(*only)) {
            let text = format!("a key is in database {database}, but the URL names database {only}; remove /{only}");
            return Err(RdbError::Unsupported(text.into()));
        }
        let refusal = if space.is_none() {
            Some("Skink has databases 0 to 15".into())
        } else if name.is_none_or(|name| name.len() > MAX_KEY_LEN) {
            Some(format!("the key is longer than {MAX_KEY_LEN} bytes"))
        } else {
            self.late_refusals.get(&place).cloned()
        };
        let key = name.unwrap_or_default().to_vec();
        Ok(Key {
            record: Record { database: space, key, value: Value::String(Vec::new()), expires_at_ms: at_ms },
            place,
            database,
            max_value_len: self.options.max_value_len,
            parts: None,
            stream: None,
            rebuild: Rebuild::default(),
            has_parts: false,
            refusal,
        })
    }
}

fn library(source: Option<&[u8]>) -> Found {
    let name = source.map(library_name);
    match (source, name) {
        (Some(source), Some(Ok(name))) if source.len() <= MAX_SOURCE_LEN => Found::Record(Record {
            database: None,
            key: name.into(),
            value: Value::Library(source.to_vec()),
            expires_at_ms: None,
        }),
        (_, Some(Ok(name))) => Found::Refusal(format!("library {name}: it is longer than {MAX_SOURCE_LEN} bytes")),
        (_, Some(Err(error))) => Found::Refusal(format!("a function library: {error}")),
        (_, None) => Found::Refusal(format!("a function library: it is longer than {MAX_SOURCE_LEN} bytes")),
    }
}

/// Returns a sentence about a key, of whose name it shows the start.
pub fn describe_key(database: u64, key: &[u8], what: &str) -> String {
    const SHOWN_KEY_LEN: usize = 512;
    let (start, rest) = key.split_at(key.len().min(SHOWN_KEY_LEN));
    format!(
        "database {database}, key \"{}\"{}: {what:.300}",
        start.escape_ascii(),
        if rest.is_empty() { "" } else { "..." }
    )
}

type Emit<'a, E> = dyn FnMut(Found, Place) -> Result<(), Stop<E>> + 'a;

/// The key that is being read.
struct Key {
    /// Its record, with the value if that is a string.
    record: Record,
    place: Place,
    database: u64,
    max_value_len: usize,
    /// `None` for a string.
    parts: Option<Parts>,
    stream: Option<Box<Stream>>,
    /// Checks a stream's elements.
    rebuild: Rebuild,
    /// Whether a part has been passed on.
    has_parts: bool,
    refusal: Option<String>,
}

impl Key {
    fn add<E>(&mut self, piece: Piece<'_>, emit: &mut Emit<'_, E>) -> Result<(), Stop<E>> {
        match piece {
            _ if self.refusal.is_some() => {}
            Piece::Begin(value_type) => {
                self.parts = (value_type != ValueType::String).then(|| Parts::new(value_type));
                self.stream = (value_type == ValueType::Stream).then(|| Box::new(Stream::new()));
            }
            _ if self.parts.is_some()
                && let Some(element) = payload::element(piece) =>
            {
                self.add_element(element, emit)?;
            }
            Piece::Element(bytes) if bytes.len() > self.max_value_len => self.refuse(Obstacle::TooLong),
            Piece::Element(bytes) => self.record.value = Value::String(bytes.to_vec()),
            // `XADD` has three more arguments.
            Piece::Entry(_, fields)
                if fields.len() + 3 > MAX_ARGUMENTS
                    || fields.iter().map(|text| text.len()).sum::<usize>() > self.max_value_len =>
            {
                self.refuse(Obstacle::TooLong);
            }
            piece => self.stream.as_mut().expect("a stream has begun").add(piece).map_err(spool_failed)?,
        }
        Ok(())
    }

    fn refuse(&mut self, obstacle: Obstacle) {
        self.refusal.get_or_insert_with(|| obstacle.to_string());
    }

    fn add_element<E>(&mut self, element: Element, emit: &mut Emit<'_, E>) -> Result<(), Stop<E>> {
        let full = self.parts.as_mut().and_then(|parts| parts.add(element));
        full.map_or(Ok(()), |part| self.emit_part(part, emit))
    }

    fn emit_part<E>(&mut self, part: Part, emit: &mut Emit<'_, E>) -> Result<(), Stop<E>> {
        if check_lengths(part.value_type, &part.elements, self.max_value_len).is_err() {
            self.refuse(Obstacle::TooLong);
        }
        // Redis too passes over a collection without elements.
        if self.refusal.is_some() || part.elements.is_empty() {
            return Ok(());
        }
        // The elements of the other types are valid in any order.
        if part.value_type == ValueType::Stream && self.rebuild.check(part.value_type, &part.elements).is_err() {
            return Err(RdbError::Corrupt("a stream's groups are invalid").into());
        }
        // Finding every repetition would take memory for the whole collection.
        if has_repetition(part.value_type, &part.elements) {
            return Err(RdbError::Corrupt("a member or field is repeated").into());
        }
        self.has_parts = true;
        emit(
            Found::Record(Record { key: self.record.key.clone(), value: Value::Part(part), ..self.record }),
            self.place,
        )
    }

    fn finish<E>(&mut self, obstacle: Option<Obstacle>, emit: &mut Emit<'_, E>) -> Result<(), Stop<E>> {
        obstacle.into_iter().for_each(|obstacle| self.refuse(obstacle));
        if self.refusal.is_some() {
            return Ok(());
        }
        if let Some(stream) = self.stream.take() {
            stream.into_elements(&mut |element| self.add_element(element, emit))?;
        }
        match self.parts.take() {
            Some(parts) => self.emit_part(parts.finish(), emit),
            None => {
                let value = std::mem::replace(&mut self.record.value, Value::String(Vec::new()));
                emit(
                    Found::Record(Record { key: std::mem::take(&mut self.record.key), value, ..self.record }),
                    self.place,
                )
            }
        }
    }
}

fn text(number: impl ToString) -> Vec<u8> {
    number.to_string().into_bytes()
}

fn id_text((ms, sequence): EntryId) -> Vec<u8> {
    format!("{ms}-{sequence}").into_bytes()
}

fn spool_failed(error: io::Error) -> RdbError {
    RdbError::Io(io::Error::other(format!("cannot keep a stream in a temporary file: {error}; set TMPDIR")))
}

/// A pending entry, with the position of its consumer among those of its stream.
struct Pending {
    id: EntryId,
    consumer: usize,
    delivered_at_ms: u64,
    deliveries: u64,
}

/// The pieces of a stream, until they can be put into the order of its elements.
struct Stream {
    /// For each entry: its id, the number of its strings, and each string's length and bytes. Numbers have 8 bytes.
    entries: BufWriter<SpooledTempFile>,
    entry_count: u64,
    groups: Vec<Element>,
    /// The position of each consumer's group, and its own name. Their elements repeat the group's name, which may be
    /// long, so they are built one at a time.
    consumers: Vec<(usize, Vec<u8>)>,
    pending: Vec<Pending>,
    end: Element,
}

impl Stream {
    fn new() -> Stream {
        let entries = BufWriter::new(SpooledTempFile::new(MAX_HELD_ENTRIES_LEN));
        Stream {
            entries,
            entry_count: 0,
            groups: Vec::new(),
            consumers: Vec::new(),
            pending: Vec::new(),
            end: Element::new(),
        }
    }

    fn add(&mut self, piece: Piece<'_>) -> io::Result<()> {
        match piece {
            Piece::Entry((ms, sequence), fields) => {
                self.entry_count += 1;
                self.entries.write_all([ms, sequence, fields.len() as u64].map(u64::to_le_bytes).as_flattened())?;
                for string in fields {
                    self.entries.write_all(&(string.len() as u64).to_le_bytes())?;
                    self.entries.write_all(string)?;
                }
            }
            Piece::Counters { last_id, max_deleted_id, entries_added } => {
                self.end = vec![b"end".into(), id_text(last_id), text(entries_added), id_text(max_deleted_id)];
            }
            Piece::Group { name, last_id, entries_read } => {
                self.groups.push(vec![
                    b"group".into(),
                    name.into(),
                    id_text(last_id),
                    entries_read.map_or(text(-1), text),
                ]);
            }
            Piece::Consumer { name, .. } => {
                self.consumers.push((self.groups.len() - 1, name.into()));
            }
            Piece::Pending { id, delivered_at_ms, deliveries } => {
                self.pending.push(Pending { id, consumer: self.consumers.len() - 1, delivered_at_ms, deliveries });
            }
            _ => unreachable!("the pieces of a value fit its type"),
        }
        Ok(())
    }

    /// Passes on the groups and consumers, then the entries and pending entries by their ids, and then the counters.
    fn into_elements<E>(mut self, sink: &mut dyn FnMut(Element) -> Result<(), Stop<E>>) -> Result<(), Stop<E>> {
        let mut consumers = self.consumers.iter().peekable();
        for (position, group) in self.groups.iter().enumerate() {
            sink(group.clone())?;
            while let Some((_, name)) = consumers.next_if(|(of, _)| *of == position) {
                sink(owned(&[b"consumer", &group[1], name]))?;
            }
        }
        self.pending.sort_by_key(|pending| pending.id);
        let mut pending = self.pending.iter().peekable();
        let element = |&Pending { id, consumer, delivered_at_ms, deliveries }: &Pending| {
            let (group, consumer) = self.consumers[consumer].clone();
            let group = self.groups[group][1].clone();
            vec![b"pending".into(), id_text(id), group, consumer, text(delivered_at_ms), text(deliveries)]
        };
        let mut file = self.entries.into_inner().map_err(|error| spool_failed(error.into_error()))?;
        file.rewind().map_err(spool_failed)?;
        let mut entries = BufReader::new(file);
        for _ in 0..self.entry_count {
            let (id, entry) = read_entry(&mut entries).map_err(spool_failed)?;
            std::iter::from_fn(|| pending.next_if(|it| it.id < id)).map(element).try_for_each(&mut *sink)?;
            sink(entry)?;
        }
        pending.map(element).try_for_each(&mut *sink)?;
        sink(self.end)
    }
}

fn read_entry(file: &mut impl Read) -> io::Result<(EntryId, Element)> {
    fn number(file: &mut impl Read) -> io::Result<u64> {
        let mut bytes = [0; 8];
        file.read_exact(&mut bytes).map(|()| u64::from_le_bytes(bytes))
    }
    let id = (number(file)?, number(file)?);
    let mut element = vec![b"entry".into(), id_text(id)];
    for _ in 0..number(file)? {
        let mut string = vec![0; number(file)? as usize];
        file.read_exact(&mut string)?;
        element.push(string);
    }
    Ok((id, element))
}
