//! `DUMP` and `RESTORE`: a value of any type as one string, its *payload*, in the [format of
//! Redis](crate::command::rdb). The decoder passes a value on in *pieces*, such as elements, and returns an *obstacle*
//! if Skink cannot store it.

use super::chunks::read_all;
use super::collection::{member_key, member_of};
use super::hash::{Hash, MAX_FIELD_EXPIRY_MS, NewExpiry};
use super::options::Expiry;
use super::sorted_set::SortedSet;
use super::stream::{self, RestoredStream};
use crate::command::description::{CostModel, Description, Keys, KindRule, Reach, Usage, WorstCase};
use crate::command::encoding::shared;
use crate::command::evaluation::tree::{OpenTree, Tree, WORK_PER_ENTRY};
use crate::command::evaluation::view::Walk;
use crate::command::evaluation::{Evaluated, Evaluation, Stop};
use crate::command::notification::EventClass;
use crate::command::range::Order;
use crate::command::rdb::{Ambiguous, Encoder, Encoding, Limits, Obstacle, Payload, Piece, RdbError};
use crate::command::reply::{CommandError, Reply};
use crate::command::sizes::{Limit, MAX_WORK};
use crate::key::ValueType;
use crate::version::ClusterVersion;
use crate::version::Since::Always;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The most bytes that an element takes in a payload besides its strings.
const ELEMENT_OVERHEAD: usize = 8;
/// The error of Redis for a payload that has a valid checksum, but invalid contents.
const BAD_FORMAT: &str = "Bad data format";

/// A payload is *small* if it has at most this many bytes, also when it is decompressed, and this many elements. Decoding
/// it then takes at most this much work.
const SMALL_LEN: usize = 512 << 10;
const SMALL_ELEMENTS: u64 = 16 << 10;
const SMALL_WORK: u64 = 4 << 20;

/// An upper bound on what a payload holds.
#[derive(Clone, Copy, Default)]
pub(in crate::command) struct Contents {
    pub(in crate::command) elements: u64,
    /// The bytes of their strings, as often as a tree has each.
    pub(in crate::command) len: u64,
}

/// A command on the serialized form of a value.
#[allow(missing_docs, reason = "each variant describes its fields")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DumpCommand {
    /// Replies with the payload of a key, without the key's own expiry, or with null.
    Dump { key: Bytes },
    /// Creates a key from a payload: [`Reply::Written`]. Unless it may `replace` the key, it fails if that exists.
    Restore {
        key: Bytes,
        #[serde(deserialize_with = "shared::bytes")]
        payload: Bytes,
        expiry: Expiry,
        replace: bool,
    },
}

impl DumpCommand {
    pub(in crate::command) fn describe(&self) -> Description<'_> {
        let (key, usage, sets_expiry, cost) = match self {
            Self::Dump { key } => (key, Usage::Read, false, CostModel::returns(u64::MAX)),
            // A payload may be compressed, so only `contents` can bound what it writes.
            Self::Restore { key, expiry, .. } => {
                (key, Usage::Write, expiry.is_time(), CostModel::SMALL.at_worst(WorstCase::Unbounded))
            }
        };
        let (reach, kind) = (Reach::Trees, KindRule::ByUsage);
        Description { since: Always, keys: Keys::one(key), usage, sets_expiry, cost, reach, kind }
    }

    /// Decodes the payload of a `RESTORE` without keeping anything. Returns `None` if it is invalid or not small.
    pub(in crate::command) fn contents(&self) -> Option<Contents> {
        let Self::Restore { payload, .. } = self else { return None };
        let payload = Payload::verify(Some(payload).filter(|payload| payload.len() <= SMALL_LEN)?)?;
        let (mut contents, mut work) = (Contents::default(), 0);
        let limits = Limits { max_string_len: SMALL_LEN, max_expanded_len: SMALL_LEN as u64 };
        // A pending entry repeats the names of its group and its consumer.
        let mut names_len = [0; 2];
        let obstacle = payload.read_value(limits, &mut |piece| {
            let len = match piece {
                Piece::Work(units) => {
                    work += units;
                    return if work > SMALL_WORK { Err(RdbError::TooMuchWork) } else { Ok(()) };
                }
                Piece::Begin(_) | Piece::Counters { .. } => 0,
                Piece::Element(bytes) => bytes.len(),
                Piece::Member(member, _) => 2 * member.len(),
                Piece::Field { name, value, .. } => 2 * name.len() + value.len(),
                Piece::Entry(_, fields) => fields.iter().map(|field| field.len() + size_of::<u32>()).sum(),
                Piece::Group { name, .. } => {
                    names_len = [name.len(), 0];
                    name.len()
                }
                Piece::Consumer { name, .. } => {
                    names_len[1] = name.len();
                    names_len.iter().sum()
                }
                Piece::Pending { .. } => 2 * names_len.iter().sum::<usize>(),
            };
            contents = Contents { elements: contents.elements + 1, len: contents.len + len as u64 };
            let is_small = contents.len <= 2 * SMALL_LEN as u64 && contents.elements <= SMALL_ELEMENTS;
            if is_small { Ok(()) } else { Err(RdbError::TooMuchWork) }
        });
        matches!(obstacle, Ok(None)).then_some(contents)
    }

    pub(in crate::command) fn evaluate(&self, cx: &mut Evaluation<'_>) -> Evaluated {
        match self {
            Self::Dump { key } => dump(cx, key),
            Self::Restore { key, replace: false, .. } if cx.lookup(key)?.is_some() => {
                Err(CommandError::TargetExists.into())
            }
            Self::Restore { key, payload, expiry, .. } => restore(cx, key, payload, *expiry),
        }
    }
}

/// Pays for adding an element with `len` bytes to a payload.
pub(super) fn pay_for_element(cx: &mut Evaluation<'_>, len: usize) -> Evaluated<()> {
    cx.spend(Limit::ReplyBytes, (len + ELEMENT_OVERHEAD) as u64)?;
    cx.spend(Limit::Work, (len / 2 + ELEMENT_OVERHEAD) as u64)
}

fn dump(cx: &mut Evaluation<'_>, key: &Bytes) -> Evaluated {
    let Some(stored) = cx.lookup(key)? else { return Ok(Reply::Null) };
    let value_type = stored.value_type;
    let mut encoder;
    match value_type {
        ValueType::String | ValueType::ChunkedString => {
            pay_for_element(cx, stored.value_len())?;
            encoder = Encoder::begin(Encoding::String);
            encoder.string(&read_all(cx, key, Some(stored))?);
        }
        ValueType::List | ValueType::Set => {
            let mut tree = Tree::open(cx, key, value_type)?;
            encoder = Encoder::begin(if value_type == ValueType::List { Encoding::List } else { Encoding::Set });
            encoder.number(tree.len());
            tree.walk(cx, 0..u64::MAX, Order::Ascending, |cx, key, value| {
                let element = if value_type == ValueType::List { value } else { member_of(key) };
                pay_for_element(cx, element.len())?;
                encoder.string(element);
                Ok(Walk::On)
            })?;
        }
        ValueType::SortedSet => {
            let mut set = SortedSet::open(cx, key)?;
            encoder = Encoder::begin(Encoding::SortedSet);
            encoder.number(set.len());
            set.walk(cx, 0..set.len(), Order::Descending, |cx, member, score| {
                pay_for_element(cx, member.len() + size_of::<f64>())?;
                encoder.string(member);
                encoder.score(score);
                Ok(Walk::On)
            })?;
        }
        ValueType::Hash => {
            let mut hash = Hash::open(cx, key)?;
            encoder = Encoder::begin(Encoding::Hash { earliest_ms: hash.next_expiry_ms(cx)? });
            encoder.number(hash.len());
            hash.for_each(cx, |cx, name, value, expires_at_ms| {
                pay_for_element(cx, name.len() + value.len())?;
                encoder.field(name, value, expires_at_ms);
                Ok(())
            })?;
        }
        ValueType::Stream => {
            encoder = Encoder::begin(Encoding::Stream);
            stream::dump(cx, key, &mut encoder)?;
        }
    }
    Ok(Reply::Bytes(encoder.finish_at(cx.version()).into()))
}

pub(super) fn bad_format() -> Stop {
    CommandError::Other(BAD_FORMAT.into()).into()
}

impl From<RdbError> for CommandError {
    fn from(error: RdbError) -> CommandError {
        match error {
            RdbError::TooMuchWork => CommandError::OverLimit { limit: Limit::Work, max: MAX_WORK },
            RdbError::Unsupported(_) | RdbError::UnknownType { name: Some(_), .. } => {
                CommandError::Other(format!("{BAD_FORMAT}: {error}").into())
            }
            _ => CommandError::Other(BAD_FORMAT.into()),
        }
    }
}

impl From<RdbError> for Stop {
    fn from(error: RdbError) -> Stop {
        CommandError::from(error).into()
    }
}

impl From<Ambiguous> for CommandError {
    fn from(error: Ambiguous) -> CommandError {
        CommandError::Other(error.to_string().into())
    }
}

/// A value that `RESTORE` is building.
enum Restored {
    NotBegun,
    String(Bytes),
    List(OpenTree<'static>),
    Set(OpenTree<'static>),
    SortedSet(SortedSet<'static>),
    Hash(Hash<'static>),
    Stream(RestoredStream),
}

fn restore(cx: &mut Evaluation<'_>, key: &Bytes, payload: &[u8], expiry: Expiry) -> Evaluated {
    cx.spend(Limit::Work, payload.len() as u64 / 2)?;
    let payload = Payload::verify_at(payload, cx.version()).ok_or(CommandError::Other(Payload::INVALID.into()))?;
    let (expires_at_ms, max_value_len) = (expiry.resolve(cx.context.now_ms, None)?, cx.context.max_value_len);
    // Cluster version 9 ignores the decoder's work, and has other errors. Its results must not change (E2).
    let (limits, is_version_9) = (Limits::of_restore(max_value_len), cx.version() < ClusterVersion::V10);
    let (mut value, mut elements) = (Restored::NotBegun, 0);
    let obstacle = payload.read_value(limits, &mut |piece| match piece {
        Piece::Begin(value_type) => {
            Restored::begin(cx, key, value_type, expires_at_ms.unwrap_or(0)).map(|it| value = it)
        }
        Piece::Work(_) if is_version_9 => Ok(()),
        Piece::Work(units) => cx.spend(Limit::Work, units),
        piece => value.add(cx, piece).map(|()| elements += 1),
    })?;
    match obstacle {
        Some(Obstacle::TooLong) => {
            let text = format!(
                "the payload has an element of more than {max_value_len} bytes (--max-value-mb), or more than \
                 {} bytes in all; `skink import` takes collections of any size",
                limits.max_expanded_len
            );
            return Err(CommandError::TooLarge(text.into()).into());
        }
        Some(Obstacle::Module(_)) if is_version_9 => {
            return Err(RdbError::Unsupported("its type belongs to a Redis module, which Skink lacks".into()).into());
        }
        Some(obstacle) => return Err(RdbError::Unsupported(obstacle.to_string().into()).into()),
        None if elements == 0 => return Err(bad_format()),
        None => {}
    }
    // A value that has already expired, or whose fields all have, only deletes the old key.
    match expires_at_ms {
        Some(expires_at_ms) if !matches!(&value, Restored::Hash(hash) if hash.len() == 0) => {
            cx.notify_recreated(key)?;
            value.save(cx, key, expires_at_ms)?;
        }
        _ if cx.lookup(key)?.is_some() => cx.delete(key)?,
        _ => {}
    }
    cx.notify_result(EventClass::Generic, "restore", key);
    Ok(Reply::Written(cx.context.revision))
}

impl Restored {
    fn begin(cx: &mut Evaluation<'_>, key: &[u8], value_type: ValueType, expires_at_ms: u64) -> Evaluated<Restored> {
        let mut tree = Tree::replacing(cx, key, value_type)?;
        tree.set_expiry(expires_at_ms);
        Ok(match value_type {
            ValueType::String | ValueType::ChunkedString => Restored::String(Bytes::new()),
            ValueType::List => Restored::List(tree),
            ValueType::Set => Restored::Set(tree),
            ValueType::SortedSet => Restored::SortedSet(SortedSet::of(tree)),
            ValueType::Hash => Restored::Hash(Hash::of(tree)),
            ValueType::Stream => Restored::Stream(RestoredStream::new(tree)),
        })
    }

    /// Adds a piece to the value. A repeated member or field is an error, and an expired field is skipped.
    fn add(&mut self, cx: &mut Evaluation<'_>, piece: Piece<'_>) -> Evaluated<()> {
        let longest = match piece {
            Piece::Element(bytes) | Piece::Member(bytes, _) => bytes.len(),
            Piece::Field { name, value, .. } => name.len().max(value.len()),
            _ => 0,
        };
        cx.check_value_len(longest as u64)?;
        let is_new = match (self, piece) {
            (Restored::String(string), Piece::Element(bytes)) => {
                *string = Bytes::copy_from_slice(bytes);
                true
            }
            (Restored::List(list), Piece::Element(element)) => list.push(cx, &[], element).map(|()| true)?,
            (Restored::Set(set), Piece::Element(member)) => set.put(cx, &member_key(&[], member), &[])?,
            (Restored::SortedSet(set), Piece::Member(member, score)) => set.insert(cx, member, score)?,
            (Restored::Hash(_), Piece::Field { expires_at_ms, .. })
                if (1..=cx.context.now_ms).contains(&expires_at_ms) =>
            {
                cx.spend(Limit::Work, WORK_PER_ENTRY).map(|()| true)?
            }
            (Restored::Hash(hash), Piece::Field { name, value, expires_at_ms }) => {
                let before = hash.len();
                hash.set(cx, name, value, NewExpiry::At(expires_at_ms.min(MAX_FIELD_EXPIRY_MS)))?;
                hash.len() > before
            }
            (Restored::Stream(stream), piece) => stream.add(cx, piece).map(|()| true)?,
            _ => unreachable!("the pieces of a value fit its type"),
        };
        if is_new { Ok(()) } else { Err(bad_format()) }
    }

    fn save(self, cx: &mut Evaluation<'_>, key: &Bytes, expires_at_ms: u64) -> Evaluated<()> {
        match self {
            Restored::NotBegun => unreachable!("a value with elements has begun"),
            Restored::String(string) => cx.put(key, ValueType::String, string, expires_at_ms),
            Restored::List(tree) | Restored::Set(tree) => tree.save(cx),
            Restored::SortedSet(set) => set.save(cx),
            Restored::Hash(hash) => hash.save(cx),
            Restored::Stream(stream) => stream.save(cx),
        }
    }
}
