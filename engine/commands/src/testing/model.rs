//! The reference model: the semantics of every command, written as simply as possible, with one module per family.
//!
//! The state is a map that commands change in place. A transaction works on a copy, which is then kept or dropped. The
//! model has no effect lists or descriptions, and ignores the limits on time and memory. A real implementation must
//! produce the same replies and the same map. Expired keys stay in the map, hidden, until they are overwritten or
//! swept; only counting a database reveals them.

mod bitmap;
mod collection;
mod database;
mod delivery;
mod dump;
mod geo;
mod hash;
mod hyperloglog;
mod keyspace;
mod list;
mod matching;
mod row;
mod set;
mod slots;
mod sort;
mod sorted_set;
mod stream;
mod string;
mod transaction;

pub use matching::matches;

use super::state::{Record, Records, scan_step};
use crate::command::family::collection::Indexes;
use crate::command::family::hash::{HashOperation, Parts};
use crate::command::family::list::ListOperation;
use crate::command::family::set::SetOperation;
use crate::command::family::stream::{StreamCommand, StreamOperation};
use crate::command::{
    Action, Command, CommandError, Condition, Context, DatabaseCommand, DumpCommand, Entry, Expiry, HashCommand,
    ListCommand, MAX_KEY_LEN, MAX_KEYS_PER_COMMAND, Range, RangeQuery, Reply, SetCommand, Settings, StringCommand,
};
use crate::key::{Key, KeyBuf, Space, ValueType};
use crate::position::Revision;
use crate::version::ClusterVersion;
use bytes::Bytes;

type Checked<T = Reply> = Result<T, CommandError>;

/// Scan order is implementation-defined, so the model replies with one of these marks and every key that may appear.
const SOME_OF: &str = "a scan step with some of";
const ONE_OF: &str = "one of";
/// The model's reply if the real one depends on how a collection is stored.
const UNSPECIFIED: &str = "unspecified";

/// The model's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Model {
    entries: Records,
    settings: Settings,
}

impl Default for Model {
    fn default() -> Model {
        Model::at(ClusterVersion::NEWEST)
    }
}

impl From<Records> for Model {
    fn from(entries: Records) -> Model {
        Model { entries, ..Model::default() }
    }
}

impl Model {
    /// Creates an empty state at this cluster version.
    pub fn at(version: ClusterVersion) -> Model {
        Model { entries: Records::new(), settings: Settings::at(version) }
    }

    /// Creates an empty state at the newest cluster version.
    pub fn new() -> Model {
        Model::default()
    }

    /// Returns all keys and their records, including expired ones.
    pub fn entries(&self) -> &Records {
        &self.entries
    }

    /// Returns the replicated settings.
    pub fn settings(&self) -> Settings {
        self.settings.clone()
    }

    /// Executes a command.
    pub fn execute(&mut self, command: &Command, context: Context) -> Reply {
        let names = names(command);
        let longest = names.iter().map(|name| name.len()).max().unwrap_or(0);
        let before = (longest > MAX_KEY_LEN).then(|| self.clone());
        if let Some(reply) = slots::refusal(&self.settings.ownership, command) {
            return reply;
        }
        let mut execution = Execution { model: self, database: command.database, context };
        let result = match &command.action {
            _ if names.len() > MAX_KEYS_PER_COMMAND => Err(CommandError::TooManyKeys { max: MAX_KEYS_PER_COMMAND }),
            Action::Transaction(transaction) => self.transaction(transaction, context),
            Action::Publish(command) => execution.check_len(command.message.len()).map(|()| Reply::Integer(0)),
            Action::Finalize(_)
            | Action::SetNotifications(_)
            | Action::ChangeOwnership(_)
            | Action::Note(_)
            | Action::DeclareCache(_) => {
                let has_keys = |database| self.visible(database, 0).next().is_some();
                self.settings.after(&command.action, context, has_keys).map(|settings| {
                    self.settings = settings;
                    Reply::Written(context.revision)
                })
            }
            Action::Apply(_) => panic!("the model has no records of trees; give it the commands of the call"),
            Action::Database(command) => execution.database(command),
            Action::Keyspace(command) => execution.keyspace(command),
            Action::String(command) => execution.string(command),
            Action::Bitmap(command) => execution.bitmap(command),
            Action::HyperLogLog(command) => execution.hyperloglog(command),
            Action::Hash(command) => execution.hash(command),
            Action::Row(command) => execution.row(command),
            Action::Dump(command) => execution.dump(command),
            Action::Migrate(page) => execution.migrate(page),
            Action::List(command) => execution.lists(command),
            Action::Delivery(command) => execution.delivery(command),
            Action::Set(command) => execution.sets(command),
            Action::SortedSet(command) => execution.sorted_sets(command),
            Action::Geo(command) => execution.geo(command),
            Action::Sort(command) => execution.sort(command),
            Action::Stream(command) => execution.streams(command),
        };
        if let Some(before) = before
            && let Some(len) = self.entries.keys().map(|key| key.name.len()).find(|len| *len > MAX_KEY_LEN)
        {
            *self = before;
            return Reply::Failed(CommandError::KeyTooLong { len, max: MAX_KEY_LEN });
        }
        result.unwrap_or_else(Reply::Failed)
    }

    /// Returns the names and records of a database that are visible at `now_ms`, in order. At time 0, all are visible.
    pub fn visible(&self, database: Space, now_ms: u64) -> impl Iterator<Item = (&Bytes, &Record)> {
        let own = self.entries.iter().filter(move |(key, record)| key.space == database && is_visible(record, now_ms));
        own.map(|(key, record)| (&key.name, record))
    }

    /// Returns the key's record, if it is visible at `now_ms`.
    pub fn get(&self, key: Key<'_>, now_ms: u64) -> Option<&Record> {
        self.entries.get(&key.to_buf()).filter(|record| is_visible(record, now_ms))
    }

    /// Returns reads that show all keys of a database and their contents at `now_ms`, with the expected replies.
    pub fn read_back(&self, database: Space, now_ms: u64) -> Vec<(Command, Reply)> {
        let (mut copy, context) = (self.clone(), Context { revision: Revision::ZERO, now_ms, max_value_len: 0 });
        let keys = DatabaseCommand::ReadRange(RangeQuery::new(Range::all(), u32::MAX)).into();
        let contents = self.visible(database, now_ms).map(|(name, record)| read_all(name.clone(), record.value_type));
        let hashes = self.visible(database, now_ms).filter(|(_, record)| record.value_type == ValueType::Hash);
        let expiries = hashes.map(|(name, record)| hash::read_expiries(name.clone(), record).into());
        let reads = [keys].into_iter().chain(contents).chain(expiries).map(|action| Command::new(database, action));
        reads.map(|command| (command.clone(), copy.execute(&command, context))).collect()
    }
}

/// Returns the read whose reply shows everything that a key of this type holds.
pub fn read_all(key: Bytes, value_type: ValueType) -> Action {
    match value_type {
        ValueType::SortedSet => sorted_set::read_all(key).into(),
        ValueType::String | ValueType::ChunkedString => StringCommand::Read { key }.into(),
        ValueType::Hash => HashCommand { key, operation: HashOperation::GetAll(Parts::Both) }.into(),
        ValueType::List => ListCommand::One { key, operation: ListOperation::Range(Indexes::ALL) }.into(),
        ValueType::Set => SetCommand::One { key, operation: SetOperation::Members }.into(),
        ValueType::Stream => StreamCommand::one(key, StreamOperation::Info(Ok(Some(u64::MAX)))).into(),
    }
}

/// Returns what a range read shows of one of the model's records at `now_ms`.
pub fn entry(name: &Bytes, record: &Record, with_value: bool, now_ms: u64) -> Entry {
    let mut version = record.version();
    if !with_value || record.value_type != ValueType::String {
        version.value.clear();
    }
    let size = collection::size(record) - hash::expired_fields(record, now_ms);
    Entry { key: name.clone(), version, value_type: record.value_type, size }
}

fn is_visible(record: &Record, now_ms: u64) -> bool {
    let has_live_fields =
        record.value_type != ValueType::Hash || hash::expired_fields(record, now_ms) < collection::size(record);
    (record.expires_at_ms == 0 || record.expires_at_ms > now_ms) && has_live_fields
}

/// Returns whether a record is unchanged since a revision. The expiry of a field is a change.
fn has_revision(record: &Record, revision: Revision, now_ms: u64) -> bool {
    record.revision == revision && hash::expired_fields(record, now_ms) == 0
}

/// Returns whether a reply agrees with the model's.
///
/// Replies must be equal, except that a scan step may return any subset of the keys, in any order, with any cursor, and
/// that a random key may be any key.
pub fn agree(model: &Reply, reply: &Reply) -> bool {
    match (model, reply) {
        (Reply::Status(UNSPECIFIED), _) => {
            matches!(reply, Reply::Bytes(_) | Reply::Integer(_) | Reply::Array(_) | Reply::Collection { .. })
        }
        // Of several keys with wrong types, a command may report any.
        (Reply::Failed(CommandError::WrongType(_)), Reply::Failed(CommandError::WrongType(_))) => true,
        (
            Reply::RolledBack { index: expected, error: CommandError::WrongType(_) },
            Reply::RolledBack { index, error: CommandError::WrongType(_) },
        ) => index == expected,
        (Reply::Array(parts), _) => match &parts[..] {
            [Reply::Status(SOME_OF), Reply::Set(all)] => {
                scan_step(reply).is_some_and(|(_, keys)| keys.into_iter().all(|key| all.contains(&Reply::Bytes(key))))
            }
            [Reply::Status(ONE_OF), Reply::Set(all)] => all.contains(reply) || all.is_empty() && *reply == Reply::Null,
            _ if let Reply::Array(replies) = reply => {
                parts.len() == replies.len() && parts.iter().zip(replies).all(|(model, reply)| agree(model, reply))
            }
            _ => model == reply,
        },
        (Reply::Transaction(model), Reply::Transaction(replies)) => {
            model.len() == replies.len() && model.iter().zip(replies).all(|(model, reply)| agree(model, reply))
        }
        _ => model == reply,
    }
}

/// The bytes that a command may still take, if it may do less than it is asked.
#[derive(Clone, Copy)]
struct Portion(usize);

impl Portion {
    fn is_full(self) -> bool {
        self.0 == 0
    }

    /// Returns the elements up to the one that fills it. `len` returns an element's bytes.
    fn of<T>(&mut self, elements: impl IntoIterator<Item = T>, len: impl Fn(&T) -> usize) -> Vec<T> {
        let mut taken = Vec::new();
        for element in elements {
            self.0 = self.0.saturating_sub(len(&element) + 32);
            taken.push(element);
            if self.is_full() {
                break;
            }
        }
        taken
    }
}

/// Returns the names of the keys that a command references.
fn names(command: &Command) -> Vec<&Bytes> {
    match &command.action {
        Action::Transaction(transaction) => transaction::names(transaction),
        Action::Database(_)
        | Action::Publish(_)
        | Action::Finalize(_)
        | Action::Apply(_)
        | Action::Note(_)
        | Action::DeclareCache(_)
        | Action::ChangeOwnership(_)
        | Action::SetNotifications(_) => vec![],
        Action::Keyspace(command) => keyspace::names(command),
        Action::String(command) => string::names(command),
        Action::Bitmap(command) => bitmap::names(command),
        Action::HyperLogLog(command) => hyperloglog::names(command),
        Action::Hash(command) => vec![&command.key],
        Action::Row(command) => vec![&command.key],
        Action::Migrate(page) => page.keys.iter().collect(),
        Action::Dump(DumpCommand::Dump { key } | DumpCommand::Restore { key, .. }) => vec![key],
        Action::List(command) => list::names(command),
        Action::Delivery(command) => delivery::names(command),
        Action::Set(command) => set::names(command),
        Action::SortedSet(command) => sorted_set::names(command),
        Action::Geo(command) => geo::names(command),
        Action::Sort(command) => command.destination.iter().chain([&command.key]).collect(),
        Action::Stream(command) => stream::names(command),
    }
}

fn fail<T>(text: impl Into<String>) -> Checked<T> {
    Err(CommandError::Other(text.into().into()))
}

/// The state as one command sees it. A command must fail before its first change.
struct Execution<'a> {
    model: &'a mut Model,
    database: Space,
    context: Context,
}

impl Execution<'_> {
    fn portion(&self) -> Portion {
        Portion((64 * self.context.max_value_len).min(32 << 20))
    }

    fn key(&self, name: &Bytes) -> KeyBuf {
        KeyBuf::new(self.database, name.clone())
    }

    /// Returns a visible record of any type.
    fn get(&self, name: &Bytes) -> Option<Record> {
        self.model.get(Key::new(self.database, name), self.context.now_ms).cloned()
    }

    /// Returns a visible record, which must be a string.
    fn get_string(&self, name: &Bytes) -> Checked<Option<Record>> {
        match self.get(name) {
            Some(record) if record.value_type != ValueType::String => Err(CommandError::WrongType(record.value_type)),
            other => Ok(other),
        }
    }

    /// Returns a string, which is empty if the key is not visible.
    fn value(&self, name: &Bytes) -> Checked<Vec<u8>> {
        Ok(self.get_string(name)?.map_or(Vec::new(), |record| record.value.to_vec()))
    }

    fn check_len(&self, len: usize) -> Checked<()> {
        let max = self.context.max_value_len;
        if len > max { Err(CommandError::ValueTooLong { len: len as u64, max }) } else { Ok(()) }
    }

    /// Stores a record with the command's revision.
    fn store(&mut self, key: KeyBuf, record: Record) -> Checked<()> {
        if record.value_type == ValueType::String {
            self.check_len(record.value.len())?;
        }
        self.model.entries.insert(key, Record { revision: self.context.revision, ..record });
        Ok(())
    }

    /// Stores a string with an expiry (0 for none).
    fn set(&mut self, name: &Bytes, value: &[u8], expires_at_ms: u64) -> Checked<()> {
        self.store(self.key(name), Record { expires_at_ms, ..Record::new(ValueType::String, value.to_vec()) })
    }

    /// Stores a string, keeping the expiry. Replies with its length.
    fn replace(&mut self, name: &Bytes, value: &[u8]) -> Checked {
        self.set(name, value, self.get(name).map_or(0, |record| record.expires_at_ms))?;
        Ok(Reply::Integer(value.len() as i64))
    }

    /// Removes the key if it is visible. Returns the number of keys removed.
    fn remove_visible(&mut self, name: &Bytes) -> i64 {
        i64::from(self.get(name).is_some() && self.model.entries.remove(&self.key(name)).is_some())
    }

    /// Returns the error to report if the condition is not met.
    fn unmet(&self, name: &Bytes, condition: &Condition) -> Checked<Option<CommandError>> {
        let revision = self.get(name).map(|record| record.revision);
        let holds = match condition {
            Condition::ValueIs(value) => self.get_string(name)?.is_some_and(|record| record.value == value),
            Condition::ValueIsNot(value) => self.get_string(name)?.is_none_or(|record| record.value != value),
            Condition::RevisionIs(wanted) => {
                self.get(name).is_some_and(|record| has_revision(&record, *wanted, self.context.now_ms))
            }
        };
        Ok((!holds).then_some(CommandError::ConditionFailed { revision }))
    }

    /// Resolves an expiry to an absolute time: `Some(0)` for no expiry, `None` if the time has passed.
    fn expires_at(&self, expiry: Expiry, before: Option<&Record>) -> Checked<Option<u64>> {
        let at_ms = match expiry {
            Expiry::Never => return Ok(Some(0)),
            Expiry::Keep => return Ok(Some(before.map_or(0, |before| before.expires_at_ms))),
            Expiry::AtMs(at_ms) => i128::from(at_ms),
            Expiry::InMs(in_ms) => i128::from(self.context.now_ms) + i128::from(in_ms),
        };
        if at_ms > i128::from(i64::MAX) {
            return Err(CommandError::InvalidExpiry);
        }
        Ok(if at_ms > i128::from(self.context.now_ms) { u64::try_from(at_ms).ok() } else { None })
    }
}
