//! Commands on streams and their consumer groups. An entry that a group has *delivered* to a consumer is *pending*
//! until it is acknowledged. One tree holds all of a stream, in this order:
//!
//! | key | value |
//! | --- | --- |
//! | 0, group's name | its number, last delivered id and count of entries read |
//! | 1, group's number, 0, consumer's name | its number, when it was last seen, and when it was last active |
//! | 1, group's number, 1, id | a pending entry: its consumer's name, and the time and count of its deliveries |
//! | 1, group's number, 2, consumer's number, id | nothing: this indexes the pending entries by consumer |
//! | 2, id | an entry: its number of fields, then each field and value with its length |
//!
//! A number in a key is a length byte and its significant bytes in big-endian order; an id is two numbers. Entries come
//! last, so adding one is an append. The tree's metadata holds the stream's counters. It and the first three kinds of
//! value are encoded with postcard. Groups, consumers and pending entries are counted by subtracting ranks.

mod claiming;
mod delivery;
mod dump;
mod entries;
mod groups;
mod id;
mod info;
mod references;

pub(super) use dump::{RestoredStream, dump};
pub use id::{Interval, StreamId};
pub use references::{References, Removal};

use crate::command::description::{CostModel, Description, Keys, KindRule, Reach, Usage, WorstCase};
use crate::command::evaluation::missing::TryEach;
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::range::Order;
use crate::command::reply::{CommandError, Reply};
use crate::version::Since::{self, Always, V10};
use bytes::Bytes;
use entries::{Stream, whole};
use serde::{Deserialize, Serialize};

/// A poll that finds nothing updates its consumer's time only if that is at least this old. Each update is a write.
pub const SEEN_PRECISION_MS: u64 = 2000;

/// The places in the tree that an estimate allows for removing an entry: its own, and two in each of a few groups.
const PLACES_PER_REMOVAL: u64 = 9;

/// Where [`StreamCommand::Read`] starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadPosition {
    /// After the last id (`$`), or with a reader, at the entries that are new to its group (`>`).
    New,
    /// After this id. With a reader, only the entries that are pending for it count.
    After(StreamId),
    /// At the last entry (`+`). With a reader, it is the same as [`ReadPosition::New`].
    Last,
}

/// Arguments, or an error in them that Redis reports only after it has found the stream or the group.
pub type Deferred<T> = Result<T, InvalidArguments>;

/// The error of a [`Deferred`]. Holds the reply, without its code.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct InvalidArguments(pub String);

/// A command on streams. A key of another type is an error. In replies, an id is text, and an entry is an array of its
/// id and an array of its fields and values.
#[allow(missing_docs, reason = "each variant describes its fields")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamCommand {
    /// A command on one stream. It is boxed so that it does not enlarge all other commands.
    One { key: Bytes, operation: Box<StreamOperation> },
    /// Reads up to `count` entries from each key's position. Replies with a [`Reply::PairMap`] from keys to arrays of
    /// entries, or with a null array. It may return fewer entries if they are long or many.
    Read { keys: Vec<Bytes>, after: Vec<Deferred<ReadPosition>>, count: u64, reader: Option<Box<Reader>> },
    /// Replies with an array of each stream's last id, which is `0-0` if it does not exist.
    LastIds { keys: Vec<Bytes> },
    /// Replies with an array of each stream's number of entries that are new to the group. If a stream or its group is
    /// gone, fails with the error for a client that was waiting for it.
    Probe { keys: Vec<Bytes>, group: Bytes },
    /// Replies with the number of streams that have the group, but not the consumer.
    MissingConsumers { keys: Vec<Bytes>, group: Bytes, consumer: Bytes },
    /// Notes that a consumer polls, in the streams that have it, unless it was seen within [`SEEN_PRECISION_MS`]. It
    /// stands in for a read that finds nothing: [`Reply::Written`].
    SeeConsumer { keys: Vec<Bytes>, group: Bytes, consumer: Bytes },
    /// Like [`StreamCommand::Read`], but before new entries it claims those that have been pending for at least the
    /// milliseconds in `claimer`. Both kinds come with their idle milliseconds and their number of earlier deliveries.
    ReadClaiming { keys: Vec<Bytes>, after: Vec<Deferred<ReadPosition>>, count: u64, claimer: Box<(Reader, u64)> },
    /// Like [`StreamCommand::Probe`], but also counts the entries that could be claimed. If a stream offers none yet,
    /// its number is 0, or minus the milliseconds until it will.
    ProbeClaiming { keys: Vec<Bytes>, group: Bytes, min_idle_ms: u64 },
}

/// What [`StreamCommand::One`] does.
#[allow(missing_docs, reason = "each variant describes its fields")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamOperation {
    /// Appends an entry, then trims. Replies with its id, or with null if the stream must exist and does not.
    Add { id: NewId, fields: Vec<(Bytes, Bytes)>, trim: Option<Trim>, only_if_exists: bool },
    /// Removes the oldest entries. Replies with their number.
    Trim(Trim),
    /// Removes entries. Replies with their number.
    Delete(Deferred<Vec<StreamId>>),
    /// Sets the counters, except for a `max_deleted_id` of zero: [`Reply::Written`].
    SetId { last_id: StreamId, entries_added: Option<u64>, max_deleted_id: StreamId },
    /// Replies with the number of entries.
    Length,
    /// Replies with an array of up to `count` entries, or with a null array if that is 0 and the stream exists.
    Range { ids: Interval, order: Order, count: u64 },
    /// Replies with a map that describes the stream. With a count, it includes the groups and consumers, and up to that
    /// many entries of the stream and of each pending list.
    Info(Deferred<Option<u64>>),
    /// Replies with an array of maps that describe the groups.
    Groups,
    /// Adds a group: [`Reply::Written`].
    CreateGroup { name: Bytes, progress: Deferred<Progress>, creates_stream: bool },
    /// A command on an existing group.
    Group { name: Bytes, operation: GroupOperation },
    /// Removes entries with regard to the groups. Replies with a number for each: 1 if it is removed, 2 if a group
    /// still needs it, or -1 if it is unknown.
    Remove(Deferred<Removal>),
    /// Like [`StreamOperation::Add`], with a trim that regards the groups.
    AddWith { id: NewId, fields: Vec<(Bytes, Bytes)>, trim: Trim, references: References, only_if_exists: bool },
    /// Like [`StreamOperation::Trim`], with regard to the groups.
    TrimWith(Trim, References),
}

/// What [`StreamOperation::Group`] does.
#[allow(missing_docs, reason = "each variant describes its fields")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupOperation {
    /// Sets where it continues to read: [`Reply::Written`].
    SetId(Deferred<Progress>),
    /// Removes it. Replies with whether it existed.
    Destroy,
    /// Adds a consumer. Replies with whether it is new.
    CreateConsumer(Bytes),
    /// Removes a consumer and its pending entries. Replies with their number.
    DeleteConsumer(Bytes),
    /// Removes pending entries. Replies with their number.
    Acknowledge(Deferred<Vec<StreamId>>),
    /// Claims these entries, and raises the last delivered id to the other id. Replies with an array of those claimed.
    Claim(Deferred<(Claim, Vec<StreamId>, StreamId)>),
    /// Claims up to `count` of ten times as many pending entries. Replies with the next `start` or `0-0`, an array of
    /// those claimed, and an array of the ids that are no longer in the stream.
    AutoClaim { claim: Claim, start: StreamId, count: u64 },
    /// Replies with the number of pending entries, their first and last id, and each owner's name and share.
    PendingSummary,
    /// Replies with the id, consumer, idle milliseconds and deliveries of up to `count` pending entries.
    Pending { ids: Interval, count: u64, consumer: Option<Bytes>, min_idle_ms: u64 },
    /// Replies with an array of maps that describe the consumers.
    Consumers,
}

/// The id of a new entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewId {
    /// The lowest unused id that is not before the command's time.
    Automatic,
    /// The lowest unused id in this millisecond.
    InMs(u64),
    /// This id.
    Exact(StreamId),
}

/// Which of the oldest entries to remove.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trim {
    /// The entries that stay.
    pub keep: Keep,
    /// Makes it approximate: it removes at most this many, and either all entries or a multiple of [`Trim::STEP`].
    /// It also removes the rest once that has [`Trim::STEP_BYTES`], and stops early if the entries are very long.
    pub limit: Option<u64>,
}

impl Trim {
    /// The number of entries that Redis stores, and trims, together.
    pub const STEP: u64 = 100;
    /// The bytes at which Redis ends such a block early.
    pub const STEP_BYTES: u64 = 4096;
}

/// The entries that a [`Trim`] keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Keep {
    /// The newest entries, up to this number.
    Newest(u64),
    /// Those with at least this id.
    From(StreamId),
}

/// How far a group has read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The last delivered id, or `None` for the stream's last id.
    pub last_id: Option<StreamId>,
    /// The number of entries ever added up to that id, if it is known.
    pub entries_read: Option<u64>,
}

/// A consumer that reads for a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reader {
    /// The group's name.
    pub group: Bytes,
    /// The consumer's name.
    pub consumer: Bytes,
    /// Whether new entries are pending until they are acknowledged.
    pub acknowledges: bool,
}

/// How a consumer takes over pending entries. Those that are no longer in the stream are dropped instead.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The new owner.
    pub consumer: Bytes,
    /// Entries that were delivered more recently are skipped.
    pub min_idle_ms: u64,
    /// The new delivery time. The command's time replaces one that is absent, before 1970 or in the future.
    pub time: Option<DeliveryTime>,
    /// The new count of deliveries.
    pub deliveries: Option<u64>,
    /// Whether entries that are not pending are claimed too.
    pub is_forced: bool,
    /// Whether the reply has ids instead of entries, which does not count as a delivery.
    pub only_ids: bool,
}

/// When a claimed entry counts as delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeliveryTime {
    /// This many milliseconds before the command.
    AgoMs(i64),
    /// This many milliseconds after the Unix epoch.
    AtMs(i64),
}

impl StreamCommand {
    /// Creates a command on one stream.
    pub fn one(key: Bytes, operation: StreamOperation) -> StreamCommand {
        StreamCommand::One { key, operation: Box::new(operation) }
    }

    /// Returns the keys and the consumer, if it reads for a group.
    pub fn reader(&self) -> Option<(&Vec<Bytes>, &Reader)> {
        match self {
            Self::Read { keys, reader: Some(reader), .. } => Some((keys, reader)),
            Self::ReadClaiming { keys, claimer, .. } => Some((keys, &claimer.0)),
            _ => None,
        }
    }

    pub(in crate::command) fn describe(&self) -> Description<'_> {
        let (keys, (since, usage, cost)) = match self {
            Self::One { key, operation } => (Keys::one(key), operation.describe()),
            Self::Read { keys, count, reader, .. } => {
                // A consumer is usually near the end, so the length of the stream must not throttle it.
                let (usage, most) = if reader.is_some() { (Usage::Update, 1024) } else { (Usage::Read, u64::MAX) };
                let worst_case =
                    reader.as_ref().map_or(WorstCase::None, |it| WorstCase::adds_pending(*count, &it.consumer));
                (Keys::Listed(keys), (Always, usage, CostModel::returns(most.min(*count)).at_worst(worst_case)))
            }
            Self::ReadClaiming { keys, count, claimer, .. } => {
                let worst_case = WorstCase::adds_pending(*count, &claimer.0.consumer);
                let cost = CostModel { returns_values: true, worst_case, ..CostModel::changes(1024.min(*count)) };
                (Keys::Listed(keys), (V10, Usage::Update, cost))
            }
            Self::ProbeClaiming { keys, .. } => (Keys::Listed(keys), (V10, Usage::Read, CostModel::examines(1024))),
            Self::MissingConsumers { keys, .. } => (Keys::Listed(keys), (Always, Usage::Read, CostModel::SMALL)),
            Self::SeeConsumer { keys, .. } => (Keys::Listed(keys), (Always, Usage::Write, CostModel::SMALL)),
            Self::LastIds { keys } | Self::Probe { keys, .. } => {
                (Keys::Listed(keys), (Always, Usage::Read, CostModel::SMALL))
            }
        };
        // An update delivers entries to a consumer.
        let kind = if usage == Usage::Update { KindRule::Consumes } else { KindRule::of_elements(usage) };
        Description { since, keys, usage, sets_expiry: false, cost, reach: Reach::Elements, kind }
    }

    pub(in crate::command) fn evaluate(&self, cx: &mut Evaluation<'_>) -> Evaluated {
        match self {
            Self::One { key, operation } => {
                let mut stream = Stream::open(cx, key)?;
                let reply = operation.evaluate(cx, key, &mut stream)?;
                stream.save(cx).map(|()| reply)
            }
            Self::Read { keys, after, count, reader } => {
                delivery::read(cx, keys, after, *count, reader.as_deref(), None)
            }
            Self::ReadClaiming { keys, after, count, claimer } => {
                delivery::read(cx, keys, after, *count, Some(&claimer.0), Some(claimer.1))
            }
            Self::ProbeClaiming { keys, group, min_idle_ms } => delivery::probe(cx, keys, group, Some(*min_idle_ms)),
            Self::LastIds { keys } => {
                let ids = keys.iter().map(|key| Ok(Stream::open(cx, key)?.counters().last_id.into()));
                ids.collect::<Evaluated<_>>().map(Reply::Array)
            }
            Self::Probe { keys, group } => delivery::probe(cx, keys, group, None),
            Self::MissingConsumers { keys, group, consumer } => delivery::missing_consumers(cx, keys, group, consumer),
            Self::SeeConsumer { keys, group, consumer } => delivery::see_consumer(cx, keys, group, consumer),
        }
    }
}

impl StreamOperation {
    fn describe(&self) -> (Since, Usage, CostModel) {
        match self {
            // An entry can be trimmed only once, so adding it has paid for that.
            Self::Add { trim: Some(_), .. } => {
                (Always, Usage::Write, CostModel::SMALL.at_worst(WorstCase::DeletesNodes))
            }
            Self::Add { .. } | Self::SetId { .. } | Self::CreateGroup { .. } => {
                (Always, Usage::Write, CostModel::SMALL)
            }
            Self::Trim(_) => (Always, Usage::Delete, CostModel::SMALL.at_worst(WorstCase::DeletesNodes)),
            Self::Delete(ids) => (Always, Usage::Delete, CostModel::changes(ids.as_ref().map_or(0, Vec::len) as u64)),
            Self::Remove(removal) => {
                let count = removal.as_ref().map_or(0, |it| it.ids.len() as u64);
                (
                    V10,
                    Usage::Delete,
                    CostModel::changes(count).at_worst(WorstCase::RewritesNodes(count * PLACES_PER_REMOVAL)),
                )
            }
            Self::AddWith { .. } => {
                (V10, Usage::Write, CostModel::changes(PLACES_PER_REMOVAL).at_worst(WorstCase::DeletesNodes))
            }
            Self::TrimWith(trim, _) => {
                let places = trim.limit.unwrap_or(u64::MAX).saturating_mul(PLACES_PER_REMOVAL);
                (V10, Usage::Delete, CostModel::SMALL.at_worst(WorstCase::RewritesNodes(places)))
            }
            Self::Length => (Always, Usage::Inspect, CostModel::SMALL),
            Self::Range { ids, .. } if ids.first >= ids.last => (Always, Usage::Read, CostModel::returns(1)),
            Self::Range { count, .. } | Self::Info(Ok(Some(count))) => {
                (Always, Usage::Read, CostModel::returns(*count))
            }
            Self::Info(_) => (Always, Usage::Read, CostModel::returns(2)),
            Self::Groups => (Always, Usage::Read, CostModel::examines(64)),
            Self::Group { operation, .. } => operation.describe(),
        }
    }

    fn evaluate(&self, cx: &mut Evaluation<'_>, key: &[u8], stream: &mut Stream) -> Evaluated {
        let (exists, written) = (stream.tree.exists(), Reply::Written(cx.context.revision));
        Ok(match self {
            Self::Add { only_if_exists: true, .. } | Self::AddWith { only_if_exists: true, .. } if !exists => {
                Reply::Null
            }
            Self::Delete(_) if !exists => Reply::Integer(0),
            Self::SetId { .. } | Self::Info(_) | Self::Groups if !exists => return fail(NO_KEY),
            Self::CreateGroup { creates_stream: false, .. } if !exists => return fail(NO_KEY_FOR_GROUP),
            Self::Add { id, fields, trim, .. } => {
                let id = stream.add(cx, *id, fields)?;
                stream.notify(cx, "xadd");
                trim.map(|trim| stream.trim(cx, trim, Some(fields))).transpose()?;
                id.into()
            }
            Self::AddWith { id, fields, trim, references, .. } => {
                let id = stream.add(cx, *id, fields)?;
                stream.notify(cx, "xadd");
                references.trim(cx, stream, *trim).map(|_| id.into())?
            }
            Self::TrimWith(trim, references) => Reply::count(references.trim(cx, stream, *trim)?),
            Self::Remove(removal) => checked(removal)?.evaluate(cx, stream)?,
            Self::Trim(trim) => Reply::count(stream.trim(cx, *trim, None)?),
            Self::Delete(ids) => {
                let count = count_if(ids, |id| stream.delete(cx, id))?;
                if count != Reply::Integer(0) {
                    stream.notify(cx, "xdel");
                }
                count
            }
            Self::SetId { last_id, entries_added, max_deleted_id } => {
                stream.set_id(cx, *last_id, *entries_added, *max_deleted_id).map(|()| written)?
            }
            Self::Length => Reply::count(stream.counters().len),
            Self::Range { count: 0, .. } if exists => Reply::NullArray,
            Self::Range { ids, order, count } => stream.range(cx, *ids, *order, *count, whole)?.into(),
            Self::Info(count) => info::stream(cx, stream, *checked(count)?)?,
            Self::Groups => info::groups(cx, stream, None)?,
            Self::CreateGroup { name, progress, .. } => {
                groups::ConsumerGroup::create(cx, stream, name, *checked(progress)?).map(|()| written)?
            }
            Self::Group { name, operation } => match groups::ConsumerGroup::open(cx, stream, name)? {
                Some(group) => operation.evaluate(cx, group)?,
                None => operation.without_group(key, exists, name)?,
            },
        })
    }
}

impl GroupOperation {
    fn describe(&self) -> (Since, Usage, CostModel) {
        match self {
            Self::SetId(_) | Self::CreateConsumer(_) => (Always, Usage::Write, CostModel::SMALL),
            Self::Destroy | Self::DeleteConsumer(_) => {
                (Always, Usage::Delete, CostModel::examines(u64::MAX).at_worst(WorstCase::RewritesNodes(u64::MAX)))
            }
            Self::Acknowledge(ids) => {
                (Always, Usage::Delete, CostModel::changes(ids.as_ref().map_or(0, Vec::len) as u64))
            }
            Self::Claim(claim) => {
                let count = claim.as_ref().map_or(0, |(_, ids, _)| ids.len() as u64);
                let worst_case =
                    claim.as_ref().map_or(WorstCase::None, |(it, ..)| WorstCase::adds_pending(count, &it.consumer));
                (Always, Usage::Update, CostModel { returns_values: true, worst_case, ..CostModel::changes(count) })
            }
            Self::AutoClaim { count, claim, .. } => {
                let worst_case = WorstCase::adds_pending(*count, &claim.consumer);
                (Always, Usage::Update, CostModel { returns_values: true, worst_case, ..CostModel::changes(*count) })
            }
            Self::PendingSummary | Self::Consumers => (Always, Usage::Read, CostModel::examines(64)),
            Self::Pending { count, min_idle_ms: 0, .. } => (Always, Usage::Read, CostModel::examines(*count)),
            Self::Pending { .. } => (Always, Usage::Read, CostModel::examines(u64::MAX)),
        }
    }

    fn evaluate(&self, cx: &mut Evaluation<'_>, mut group: groups::ConsumerGroup<'_, '_>) -> Evaluated {
        Ok(match self {
            Self::SetId(progress) => {
                group.set_progress(cx, *checked(progress)?)?;
                group.stream.notify(cx, "xgroup-setid");
                Reply::Written(cx.context.revision)
            }
            Self::Destroy => group.destroy(cx).map(|()| Reply::Integer(1))?,
            Self::CreateConsumer(name) if group.consumer(cx, name)?.is_some() => Reply::Integer(0),
            Self::CreateConsumer(name) => {
                group.see_consumer(cx, name, groups::Activity::Attempt).map(|_| Reply::Integer(1))?
            }
            Self::DeleteConsumer(name) => Reply::count(group.delete_consumer(cx, name)?),
            Self::Acknowledge(ids) => count_if(ids, |id| group.acknowledge(cx, id))?,
            Self::Claim(arguments) => {
                let (claim, ids, last_id) = checked(arguments)?;
                claim.listed(cx, &mut group, ids, *last_id)?
            }
            Self::AutoClaim { claim, start, count } => claim.scan(cx, &mut group, *start, *count)?,
            Self::PendingSummary => info::pending_summary(cx, &mut group)?,
            Self::Pending { ids, count, consumer, min_idle_ms } => {
                info::pending(cx, &mut group, *ids, *count, consumer.as_deref(), *min_idle_ms)?
            }
            Self::Consumers => info::consumers(cx, &mut group, None)?,
        })
    }

    /// Replies as Redis does if the group does not exist.
    fn without_group(&self, key: &[u8], key_exists: bool, group: &[u8]) -> Evaluated {
        match self {
            Self::Acknowledge(_) => Ok(Reply::Integer(0)),
            Self::Claim(_) | Self::AutoClaim { .. } | Self::PendingSummary | Self::Pending { .. } => {
                Err(no_key_or_group(key, group, "").into())
            }
            Self::Consumers if !key_exists => fail(NO_KEY),
            _ if !key_exists => fail(NO_KEY_FOR_GROUP),
            Self::Destroy => Ok(Reply::Integer(0)),
            _ => {
                let text = format!("No such consumer group '{}' for key name '{}'", quote(group), quote(key));
                Err(CommandError::NoGroup(text.into()).into())
            }
        }
    }
}

const NO_KEY: &str = "no such key";
const NO_KEY_FOR_GROUP: &str = "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to \
                                use the MKSTREAM option to create an empty stream automatically.";

fn fail<T>(text: &'static str) -> Evaluated<T> {
    Err(CommandError::Other(text.into()).into())
}

fn checked<T>(arguments: &Deferred<T>) -> Result<&T, CommandError> {
    arguments.as_ref().map_err(|error| CommandError::Other(error.0.clone().into()))
}

fn no_key_or_group(key: &[u8], group: &[u8], suffix: &str) -> CommandError {
    CommandError::NoGroup(format!("No such key '{}' or consumer group '{}'{suffix}", quote(key), quote(group)).into())
}

/// Returns the start of a name, for an error.
fn quote(name: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(name.get(..256).unwrap_or(name))
}

/// Replies with the number of ids for which `change` returns true.
fn count_if(ids: &Deferred<Vec<StreamId>>, mut change: impl FnMut(StreamId) -> Evaluated<bool>) -> Evaluated {
    let mut count = 0;
    checked(ids)?.iter().try_each(|id| change(*id).map(|is_changed| count += u64::from(is_changed)))?;
    Ok(Reply::count(count))
}

/// Adds to a counter that clients can set. It stops at the highest integer that a reply or an export can hold.
fn add(counter: u64, amount: u64) -> u64 {
    counter.saturating_add(amount).min(i64::MAX as u64)
}
