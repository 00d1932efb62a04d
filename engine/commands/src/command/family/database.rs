//! Commands on keys that they do not name: ranges, scans, counts and flushes.
//!
//! Their size says nothing about their cost, and a replica executes nothing else while one of them writes. Both the
//! keys that they delete and those that they pass over on the way are therefore limited.

use super::chunks::read_all;
use super::hash::{live_entry, live_len};
use crate::command::description::{Access, CostModel, Description, Keys, KindRule, Reach, Usage, WorstCase, WriteKind};
use crate::command::evaluation::view::{Stored, Walk, all_keys};
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::notification::EventClass;
use crate::command::ownership::{Activity, Ownership};
use crate::command::pattern::{Matcher, Pattern};
use crate::command::range::{Order, Range, RangeQuery};
use crate::command::reply::sequence::{Form, Item, Sequence};
use crate::command::reply::{CommandError, Entry, Reply};
use crate::command::sizes::{Limit, MAX_EFFECTS, MAX_PAGE_BYTES, MAX_RANGE_LIMIT};
use crate::key::slot::Slot;
use crate::key::{Key, KeyHash, Space, ValueType};
use crate::version::Since::Always;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most keys that [`DatabaseCommand::DeleteRange`] examines, including those that have expired or do not match its
/// pattern. Also about the most expired keys that [`DatabaseCommand::RandomKey`] passes over.
pub const MAX_EXAMINED_KEYS: usize = 1 << 20;
/// The most keys that [`DatabaseCommand::RankBySize`] returns, and holds in memory.
pub const MAX_RANKED_KEYS: u32 = 1000;
/// A random key is chosen among this many neighbors. The first key after a random cursor would favor the keys that
/// follow wide gaps.
const SAMPLE_LEN: usize = 16;
/// The usual work of a scan for each key. It is an estimate, and is not charged.
const WORK_PER_SCANNED_KEY: u64 = 256;
/// Deleting this many keys one by one takes only milliseconds.
pub const FEW_KEYS: u64 = 4096;

/// A command on a whole database or a range of its keys.
#[allow(missing_docs, reason = "each variant describes its fields")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DatabaseCommand {
    /// Reads a range in the query's order: [`Reply::Entries`].
    ReadRange(RangeQuery),
    /// Replies with an array of the keys in a range (`KEYS`). Fails beyond the limit on a reply, and beyond
    /// [`MAX_EXAMINED_KEYS`] unless it is a large read.
    ListRange(RangeQuery),
    /// Counts the keys in a range that match the query's pattern. The query's limit is ignored.
    CountRange(RangeQuery),
    /// Deletes the keys that a range read without a cap would return: [`Reply::RangeDeleted`]. Fails without effect
    /// beyond [`MAX_RANGE_LIMIT`] or [`MAX_EXAMINED_KEYS`].
    DeleteRange(RangeQuery),
    /// Examines about `limit` keys from `cursor`, which is 0 at the start and the end. Replies with the next cursor as
    /// a string, and an array of the keys that match `pattern` and whose type has the name `type_name`.
    Scan { cursor: u64, limit: u32, pattern: Option<Pattern>, type_name: Option<Bytes> },
    /// Replies with the key that the random number `seed` picks, or with null if there is none.
    RandomKey { seed: u64 },
    /// Counts the keys, including expired ones that have not been swept.
    Count,
    /// Deletes all keys of the database: [`Reply::Written`]. If another database has keys, they are deleted one by one,
    /// so there may be at most [`MAX_EFFECTS`].
    Flush,
    /// Deletes all keys of all databases: [`Reply::Written`].
    FlushAll,
    /// Replies with the keys of a range in the query's order of their bytes, and then of their names. Each is an array
    /// of its name, its type, the bytes of its string or of its tree's entries, and its number of elements or null.
    RankBySize(RangeQuery),
}

/// What a command has emptied. A wider flush is greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Flush {
    /// One database.
    Database(Space),
    /// All databases.
    All,
}

impl DatabaseCommand {
    pub(in crate::command) fn describe(&self) -> Description<'_> {
        let (since, keys, usage, reach) = match self {
            Self::ReadRange(query) | Self::RankBySize(query) => {
                (Always, Keys::Range(query), Usage::Read, Reach::Values)
            }
            Self::ListRange(query) | Self::CountRange(query) => (Always, Keys::Range(query), Usage::Read, Reach::Heads),
            Self::DeleteRange(query) => (Always, Keys::Range(query), Usage::Take, Reach::Heads),
            Self::Scan { pattern, .. } => (Always, Keys::Scan(pattern.as_ref()), Usage::Read, Reach::Heads),
            Self::RandomKey { .. } => (Always, Keys::Scan(None), Usage::Read, Reach::Heads),
            Self::Count => (Always, Keys::All, Usage::Read, Reach::Nothing),
            Self::Flush => (Always, Keys::Database, Usage::Delete, Reach::Heads),
            Self::FlushAll => (Always, Keys::All, Usage::Delete, Reach::Nothing),
        };
        // These name no keys, so they have no value to give an expiry to, or to estimate a cost from.
        let work = match self {
            Self::Scan { limit, .. } => WORK_PER_SCANNED_KEY * u64::from(MAX_RANGE_LIMIT.min(*limit)),
            _ => 0,
        };
        let cost = CostModel { work, ..CostModel::SMALL }.at_worst(match self {
            Self::DeleteRange(_) | Self::Flush => WorstCase::DeletesKeys,
            Self::FlushAll => WorstCase::RewritesScripts,
            _ => WorstCase::None,
        });
        let kind = if matches!(self, Self::FlushAll) { KindRule::Fixed(WriteKind::LogOnly) } else { KindRule::ByUsage };
        Description { since, keys, usage, sets_expiry: false, cost, reach, kind }
    }

    pub(in crate::command) fn evaluate(&self, cx: &mut Evaluation<'_>) -> Evaluated {
        match self {
            Self::ReadRange(query) => {
                read_range(cx, query).map(|(entries, is_truncated)| Reply::Entries { entries, is_truncated })
            }
            Self::ListRange(query) if cx.is_large_read() => pack_range(cx, query),
            Self::ListRange(query) => list_range(cx, query),
            Self::CountRange(query) => {
                let mut count = 0;
                walk_in(cx, query, None, |_, _, matched| {
                    count += i64::from(matched.is_some());
                    Ok(Walk::On)
                })?;
                Ok(Reply::Integer(count))
            }
            Self::RankBySize(query) => rank_by_size(cx, query),
            Self::DeleteRange(query) => delete_range(cx, query),
            Self::Scan { cursor, limit, pattern, type_name } => {
                scan(cx, *cursor, *limit, pattern.as_ref(), type_name.as_deref())
            }
            Self::RandomKey { seed } => random_key(cx, *seed),
            Self::Count => Ok(Reply::Integer(all_keys(cx.view).count(cx.database)? as i64)),
            Self::Flush => flush(cx),
            Self::FlushAll => {
                flush_all(cx)?;
                Ok(Reply::Written(cx.context.revision))
            }
        }
    }
}

/// Decides which keys a command finds.
struct Selection {
    matcher: Option<Matcher>,
    /// A shard has keys of other slots during a move, which it must not show.
    shard: Option<Arc<Ownership>>,
}

impl Selection {
    fn new(cx: &Evaluation<'_>, pattern: Option<&Pattern>) -> Selection {
        let shard = cx.view.shard().filter(|shard| shard.activity != Activity::Idle);
        Selection { matcher: pattern.map(Pattern::matcher), shard }
    }

    /// Returns whether a key has not expired, and belongs to this cluster.
    fn exists(&self, now_ms: u64, key: &[u8], stored: Stored<'_>) -> bool {
        stored.is_visible_at(now_ms) && self.shard.as_ref().is_none_or(|shard| shard.owns(Slot::of(key)))
    }

    /// Returns whether a key [exists](Selection::exists), and matches the pattern if there is one.
    fn includes(&self, cx: &mut Evaluation<'_>, key: &[u8], stored: Stored<'_>) -> Evaluated<bool> {
        if !self.exists(cx.context.now_ms, key, stored) {
            return Ok(false);
        }
        let Some((is_match, work)) = self.matcher.as_ref().map(|matcher| matcher.examine(key)) else { return Ok(true) };
        if work > 0 {
            cx.spend(Limit::Work, work)?;
        }
        Ok(is_match)
    }
}

/// Visits every key in a query's range, with its version if it matches the pattern and has not expired.
fn walk(
    cx: &mut Evaluation<'_>,
    query: &RangeQuery,
    visit: impl FnMut(&mut Evaluation<'_>, &[u8], Option<Stored<'_>>) -> Evaluated<Walk>,
) -> Evaluated<()> {
    walk_in(cx, query, Some(query.order), visit)
}

/// Like [`walk`]. Without an order, it is faster, but the versions may lack their values.
fn walk_in(
    cx: &mut Evaluation<'_>,
    query: &RangeQuery,
    order: Option<Order>,
    mut visit: impl FnMut(&mut Evaluation<'_>, &[u8], Option<Stored<'_>>) -> Evaluated<Walk>,
) -> Evaluated<()> {
    let (view, selection, mut result) = (all_keys(cx.view), Selection::new(cx, query.pattern.as_ref()), Ok(Walk::On));
    let (database, range) = (cx.database, query.narrowed());
    let mut examine = |key: &[u8], stored: Stored<'_>| {
        result = selection.includes(cx, key, stored).and_then(|it| visit(cx, key, it.then_some(stored)));
        *result.as_ref().unwrap_or(&Walk::Stop)
    };
    match order {
        Some(order) => view.walk(database, &range, order, &mut examine)?,
        None => view.walk_names(database, &range, &mut examine)?,
    }
    result.map(drop)
}

/// Returns one page, and whether it lacks entries that the query asked for.
fn read_range(cx: &mut Evaluation<'_>, query: &RangeQuery) -> Evaluated<(Vec<Entry>, bool)> {
    let (mut entries, mut bytes, mut is_truncated) = (Vec::new(), 0, false);
    walk(cx, query, |cx, key, matched| {
        if entries.len() == query.limit as usize {
            return Ok(Walk::Stop);
        }
        let Some(stored) = matched else { return Ok(Walk::On) };
        // A page that has entries must not grow past the limit on a reply with one more.
        let len = key.len() + if query.with_values { stored.value_len() } else { 0 };
        let is_full = bytes >= MAX_PAGE_BYTES || bytes > 0 && len > MAX_PAGE_BYTES;
        is_truncated = is_full || entries.len() == MAX_RANGE_LIMIT as usize;
        if is_truncated {
            return Ok(Walk::Stop);
        }
        bytes += len;
        let mut entry = live_entry(cx, key, stored, query.with_values)?;
        if query.with_values && stored.value_type == ValueType::ChunkedString {
            entry.version.value = read_all(cx, key, Some(stored))?.into_owned().into();
        }
        entries.push(entry);
        Ok(Walk::On)
    })?;
    Ok((entries, is_truncated))
}

fn list_range(cx: &mut Evaluation<'_>, query: &RangeQuery) -> Evaluated {
    let mut keys = Vec::new();
    walk(cx, query, |cx, key, matched| {
        if keys.len() == query.limit as usize {
            return Ok(Walk::Stop);
        }
        if matched.is_none() {
            return Ok(Walk::On);
        }
        if keys.len() == MAX_EXAMINED_KEYS {
            let text = format!("more than {MAX_EXAMINED_KEYS} keys match, which is too many for one reply; use SCAN");
            return Err(CommandError::TooLarge(text.into()).into());
        }
        cx.spend(Limit::ReplyBytes, key.len() as u64)?;
        keys.push(Reply::Bytes(Bytes::copy_from_slice(key)));
        Ok(Walk::On)
    })?;
    Ok(Reply::Array(keys))
}

/// Like [`list_range`], for any number of keys.
fn pack_range(cx: &mut Evaluation<'_>, query: &RangeQuery) -> Evaluated {
    let mut keys = Sequence::new(Form::Array);
    if query.limit == u32::MAX
        && let Some(few) = few_matches(cx, query)?
    {
        few.iter().try_for_each(|key| keys.push(cx, Item::Bytes(key)))?;
        return Ok(keys.into());
    }
    walk(cx, query, |cx, key, matched| {
        if keys.elements() == query.limit as usize {
            return Ok(Walk::Stop);
        }
        if matched.is_some() {
            keys.push(cx, Item::Bytes(key))?;
        }
        Ok(Walk::On)
    })?;
    Ok(keys.into())
}

/// Returns the keys that match in order, unless they are many. Sorting those is faster than merging all keys.
fn few_matches(cx: &mut Evaluation<'_>, query: &RangeQuery) -> Evaluated<Option<Vec<Vec<u8>>>> {
    /// The most bytes of memory that they take.
    const MAX_BYTES: usize = 1 << 20;
    let (mut keys, mut bytes) = (Vec::new(), 0);
    walk_in(cx, query, None, |_, key, matched| {
        keys.extend(matched.map(|_| key.to_vec()).inspect(|_| bytes += key.len() + size_of::<Vec<u8>>()));
        Ok(if bytes > MAX_BYTES { Walk::Stop } else { Walk::On })
    })?;
    Ok((bytes <= MAX_BYTES).then(|| {
        keys.sort_unstable_by(|a, b| query.order.compare(a, b));
        keys
    }))
}

fn rank_by_size(cx: &mut Evaluation<'_>, query: &RangeQuery) -> Evaluated {
    let mut ranked = BTreeMap::new();
    walk(cx, query, |cx, key, matched| {
        let Some(stored) = matched else { return Ok(Walk::On) };
        let (bytes, elements) =
            stored.collection().map_or((stored.value_len() as u64, None), |head| (head.data_len, Some(head.elements)));
        let elements = live_len(cx, key, stored)?.or(elements);
        ranked.insert((bytes, Bytes::copy_from_slice(key)), (stored.value_type, elements));
        if ranked.len() > query.limit.min(MAX_RANKED_KEYS) as usize {
            match query.order {
                Order::Ascending => ranked.pop_last(),
                Order::Descending => ranked.pop_first(),
            };
        }
        Ok(Walk::On)
    })?;
    let rows = query.order.arrange(ranked.into_iter()).map(|((bytes, key), (value_type, elements))| {
        let elements = elements.map_or(Reply::Null, Reply::count);
        Reply::Array(vec![Reply::Bytes(key), Reply::Status(value_type.name()), Reply::count(bytes), elements])
    });
    Ok(Reply::Array(rows.collect()))
}

fn delete_range(cx: &mut Evaluation<'_>, query: &RangeQuery) -> Evaluated {
    let (mut count, mut examined, shard) = (0, 0, cx.view.shard());
    walk(cx, query, |cx, key, matched| {
        if count == query.limit {
            return Ok(Walk::Stop);
        }
        examined += 1;
        if examined > MAX_EXAMINED_KEYS {
            let text = format!(
                "more than {MAX_EXAMINED_KEYS} keys would be examined, so nothing was changed; narrow the range \
                 with AND KEY BETWEEN"
            );
            return Err(CommandError::Other(text.into()).into());
        }
        if matched.is_some() {
            shard.iter().try_for_each(|shard| shard.check_key(Key::new(cx.database, key), Access::Write))?;
            cx.spend(Limit::RangeDeletions, 1)?;
            cx.delete(&Bytes::copy_from_slice(key))?;
            cx.notify(EventClass::Generic, "del", key);
            count += 1;
        }
        Ok(Walk::On)
    })?;
    Ok(Reply::RangeDeleted { count, revision: cx.context.revision })
}

/// Deletes the keys of all databases. As in Redis, scripts and functions stay loaded.
fn flush_all(cx: &mut Evaluation<'_>) -> Evaluated<()> {
    cx.delete_all_records();
    super::script_index::rewrite(cx)?;
    super::library::rewrite(cx)
}

fn flush(cx: &mut Evaluation<'_>) -> Evaluated {
    let own = all_keys(cx.view).count(cx.database)?;
    let is_only_database =
        own == Space::databases().map(|space| all_keys(cx.view).count(space)).sum::<Result<u64, _>>()?;
    // If no other database has keys, delete all records at once, and write the internal ones again. Rewritten
    // deliveries lose their age and order, so a small database is rather deleted key by key if there are any.
    if is_only_database && (own > FEW_KEYS || all_keys(cx.view).count(Space::DELIVERIES)? == 0) {
        flush_all(cx)?;
        super::delivery::rewrite(cx)?;
    } else if own > MAX_EFFECTS as u64 {
        // This fails at the limit, without visiting the keys first.
        cx.spend(Limit::Effects, own)?;
    } else if own > 0 {
        let all = RangeQuery::new(Range::all(), u32::MAX);
        walk(cx, &all, |cx, key, _| cx.delete(&Bytes::copy_from_slice(key)).map(|()| Walk::On))?;
    }
    Ok(Reply::Written(cx.context.revision))
}

fn scan(
    cx: &mut Evaluation<'_>,
    cursor: u64,
    limit: u32,
    pattern: Option<&Pattern>,
    type_name: Option<&[u8]>,
) -> Evaluated {
    let (view, database, selection) = (all_keys(cx.view), cx.database, Selection::new(cx, pattern));
    let (mut keys, mut result) = (Vec::new(), Ok(()));
    let mut visit = |key: &[u8], stored: Stored<'_>| -> Evaluated<()> {
        if type_name.is_none_or(|name| name.eq_ignore_ascii_case(stored.value_type.name().as_bytes()))
            && selection.includes(cx, key, stored)?
        {
            cx.spend(Limit::ReplyBytes, key.len() as u64)?;
            keys.push(Reply::Bytes(Bytes::copy_from_slice(key)));
        }
        Ok(())
    };
    let cursor = view.scan(database, cursor, limit.clamp(1, MAX_RANGE_LIMIT) as usize, &mut |key, stored| {
        if result.is_ok() {
            result = visit(key, stored);
        }
    })?;
    result?;
    Ok(Reply::Array(vec![Reply::Bytes(cursor.to_string().into()), Reply::Array(keys)]))
}

/// Scans from a random cursor, wrapping around once, and picks the visible key with the lowest seeded hash.
fn random_key(cx: &Evaluation<'_>, seed: u64) -> Evaluated {
    let (start, selection) = (all_keys(cx.view).random_cursor(seed), Selection::new(cx, None));
    let (mut cursor, mut has_wrapped, mut examined, mut limit) = (start, start == 0, 0, SAMPLE_LEN);
    let mut best: Option<(KeyHash, Bytes)> = None;
    // An empty database may still hold many tombstones, which a scan would have to pass.
    let mut is_complete = all_keys(cx.view).count(cx.database)? == 0;
    // Go on to half a sample once a key is found, and until then up to the limit on expired keys.
    while !is_complete && examined < if best.is_some() { SAMPLE_LEN / 2 } else { MAX_EXAMINED_KEYS } {
        cursor = all_keys(cx.view).scan(
            cx.database,
            cursor,
            limit.min(MAX_EXAMINED_KEYS - examined),
            &mut |key, stored| {
                examined += 1;
                let rank = KeyHash::of(Key::new(cx.database, key), seed);
                if selection.exists(cx.context.now_ms, key, stored)
                    && best.as_ref().is_none_or(|(lowest, _)| rank < *lowest)
                {
                    best = Some((rank, Bytes::copy_from_slice(key)));
                }
            },
        )?;
        // The scan is complete once its second pass has ended, or has reached `start`.
        is_complete = has_wrapped && (cursor == 0 || (1..=cursor).contains(&start));
        has_wrapped |= cursor == 0;
        // A step has a fixed cost, so steps double while they find only expired keys or those of other databases.
        limit = limit.saturating_mul(2);
    }
    if best.is_none() && !is_complete {
        let text =
            format!("all of the {MAX_EXAMINED_KEYS} keys examined have expired; try again when they have been removed");
        return Err(CommandError::Other(text.into()).into());
    }
    Ok(best.map_or(Reply::Null, |(_, key)| Reply::Bytes(key)))
}
