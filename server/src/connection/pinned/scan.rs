//! The scan of a pinned state, which serves queries, exports, cursors and searches by fields. It finds the keys that
//! clients can see, and collects their [rows](super::rows) in pages. Each call of `Scan::advance` runs it for one
//! *slice* of time.

use super::rows::{Found, Layout};
use super::state::State;
use crate::config::timeouts::SEARCH_SLICE;
use crate::redis::KeySelection;
use crate::resp::{ProtocolVersion, ReplyWriter};
use crate::statement::{FieldCondition, Predicate, Search, SearchOutput};
use bytes::{Bytes, BytesMut};
use skink_engine::command::{CommandError, Matcher, Order, Pattern, RangeView, Reply, Stored, View, Walk};
use skink_engine::engine::PinnedCut;
use skink_engine::env::memory::{self, Purpose};
use skink_engine::error::Fault;
use skink_engine::key::{Key, Space, ValueType};
use std::ops::Bound;
use std::time::Instant;

/// A slice looks at the clock after this much work, in units of about a nanosecond. However busy the server is, it
/// therefore examines a thousand small keys.
const WORK_PER_CHECK: usize = 1 << 20;
const WORK_PER_KEY: usize = 1 << 10;

/// A page is full once it has this many rows, or bytes of keys and values.
#[derive(Clone, Copy)]
pub(crate) struct PageLimits {
    pub(crate) rows: usize,
    pub(crate) bytes: usize,
    /// Whether there is no further page, so that the scan goes on to see if any row is left over.
    pub(crate) is_only_page: bool,
}

impl PageLimits {
    pub(crate) const USUAL: PageLimits = PageLimits { rows: 8192, bytes: 512 << 10, is_only_page: false };
}

/// Why a slice has ended.
pub(crate) enum Stop {
    /// Its time was over at this key.
    Paused(Bytes),
    /// The page is full, and ends with this key.
    PageFull(Bytes),
    Finished,
    /// The scan ends with this error.
    Failed(Result<Reply, Fault>),
}

impl From<CommandError> for Stop {
    fn from(error: CommandError) -> Stop {
        Stop::Failed(Ok(Reply::Failed(error)))
    }
}

/// Rows that have not been returned yet.
#[derive(Default)]
pub(crate) struct Page {
    pub(crate) rows: usize,
    encoded: BytesMut,
    /// The bytes of their keys and values.
    bytes: usize,
    /// The last key, once the page is full.
    last: Option<Bytes>,
}

impl Page {
    /// Returns the parts of a reply: what `introduce` writes, and an array of the rows.
    pub(crate) fn into_reply(
        self,
        version: ProtocolVersion,
        introduce: impl FnOnce(&mut ReplyWriter<'_>),
    ) -> [Bytes; 2] {
        let mut start = BytesMut::new();
        let mut writer = ReplyWriter::new(&mut start, version);
        introduce(&mut writer);
        writer.array(self.rows);
        [start.freeze(), self.encoded.freeze()]
    }
}

/// The progress of a scan. All its slices must read the same cut at the same time.
pub(crate) struct Scan {
    database: Space,
    /// The keys. Only a sorted range continues in later slices.
    keys: KeySelection,
    /// In a search, which finds only hashes: its conditions, and how many of them the next key has already met.
    conditions: Option<Vec<FieldCondition>>,
    conditions_met: usize,
    layout: Layout,
    limits: PageLimits,
    /// The most rows that may follow.
    left: u64,
    page: Page,
}

/// What one slice reads, and for how long.
struct Slice<'a> {
    cut: &'a PinnedCut,
    now_ms: u64,
    version: ProtocolVersion,
    matcher: Option<Matcher>,
    deadline: Instant,
    /// The work since the last look at the clock.
    work: usize,
}

impl Slice<'_> {
    fn pause_if_over(&mut self, key: &[u8]) -> Result<(), Stop> {
        if self.work < WORK_PER_CHECK {
            return Ok(());
        }
        self.work = 0;
        if Instant::now() < self.deadline { Ok(()) } else { Err(Stop::Paused(Bytes::copy_from_slice(key))) }
    }
}

impl Scan {
    /// Starts a scan. The limit of a range counts the rows of all pages, and is `u32::MAX` for none.
    pub(crate) fn new(database: Space, keys: KeySelection, layout: Layout, limits: PageLimits) -> Scan {
        let left = keys.query().filter(|query| query.limit != u32::MAX).map_or(u64::MAX, |query| query.limit.into());
        Scan { database, keys, conditions: None, conditions_met: 0, layout, limits, left, page: Page::default() }
    }

    /// Starts a search. Without `has_versions`, a row is only a key and its value.
    pub(crate) fn of_search(search: Search, has_versions: bool, limits: PageLimits) -> Scan {
        let layout = match search.output {
            SearchOutput::Count => Layout::Count,
            SearchOutput::Records => Layout::Record { fields: None, has_versions },
            SearchOutput::Fields(fields) => Layout::Record { fields: Some(fields), has_versions },
        };
        let scan = Scan::new(search.database, KeySelection::Range(search.keys), layout, limits);
        Scan { conditions: Some(search.conditions), ..scan }
    }

    pub(crate) fn take_page(&mut self) -> Page {
        std::mem::take(&mut self.page)
    }

    /// Runs one slice, with expiry evaluated at `now_ms`.
    pub(crate) fn advance(&mut self, state: &State, now_ms: u64, version: ProtocolVersion) -> Stop {
        let advance = |cut: &PinnedCut| match self.advance_on(cut, now_ms, version) {
            Stop::Failed(Err(fault)) => Err(fault),
            stop => Ok(stop),
        };
        state.read(advance).unwrap_or_else(|fault| Stop::Failed(Err(fault)))
    }

    fn advance_on(&mut self, cut: &PinnedCut, now_ms: u64, version: ProtocolVersion) -> Stop {
        if let Err(error) = cut.ownership().check_confirmed() {
            return error.into();
        }
        let (keys, database, mut stop) = (self.keys.clone(), self.database, Stop::Finished);
        let matcher = keys.query().and_then(|query| query.pattern.as_ref()).map(Pattern::matcher);
        let mut slice = Slice { cut, now_ms, version, matcher, deadline: Instant::now() + SEARCH_SLICE, work: 0 };
        let is_finished = self.left == 0;
        let mut visit = |key: &[u8], stored: Stored<'_>| {
            let Err(end) = self.examine(&mut slice, key, stored) else { return Walk::On };
            stop = end;
            Walk::Stop
        };
        let walked = match &keys {
            _ if is_finished => Ok(()),
            KeySelection::Range(query) => cut.walk(database, &query.narrowed(), query.order, &mut visit),
            KeySelection::Unsorted { query, after } => {
                cut.walk_unsorted(database, &query.narrowed(), after.as_ref(), &mut visit)
            }
            KeySelection::Named(keys) => look_up(cut, database, keys, &mut visit),
        };
        match (&stop, &mut self.keys) {
            (Stop::Finished, _) => self.left = 0,
            (Stop::Paused(key) | Stop::PageFull(key), KeySelection::Range(query)) => {
                let next = if self.conditions_met > 0 { Bound::Included } else { Bound::Excluded }(key.clone());
                *if query.order == Order::Ascending { &mut query.range.start } else { &mut query.range.end } = next;
            }
            _ => {}
        }
        walked.map_or_else(|fault| Stop::Failed(Err(fault)), |()| stop)
    }

    /// Adds the row of a key that has not expired, belongs to this shard, and is wanted.
    fn examine(&mut self, slice: &mut Slice<'_>, key: &[u8], stored: Stored<'_>) -> Result<(), Stop> {
        let (is_match, work) = slice.matcher.as_ref().map_or((true, 0), |matcher| matcher.examine(key));
        slice.work += WORK_PER_KEY + key.len() + stored.value.len() + work as usize;
        if is_match
            && stored.is_visible_at(slice.now_ms)
            && let Some(Stored { revision, .. }) = slice.cut.ownership().shown(key, stored)
        {
            let found = Found { cut: slice.cut, database: self.database, now_ms: slice.now_ms, key, stored, revision };
            if self.meets_conditions(slice, &found)? {
                self.add_row(slice, &found)?;
            }
        }
        slice.pause_if_over(key)
    }

    /// One condition on a long field can take a whole slice, so this may pause between two of them.
    fn meets_conditions(&mut self, slice: &mut Slice<'_>, found: &Found<'_>) -> Result<bool, Stop> {
        let Some(conditions) = &self.conditions else { return Ok(true) };
        if found.stored.value_type != ValueType::Hash {
            return Ok(false);
        }
        while let Some(FieldCondition { field, predicate }) = conditions.get(self.conditions_met) {
            let value = found.field(field)?;
            let passes = if let Predicate::Like(pattern) = predicate { 1 + pattern.len() / 8 } else { 1 };
            slice.work += WORK_PER_KEY / 4 + passes * value.as_ref().map_or(0, Bytes::len);
            if !predicate.accepts(value.as_deref()) {
                break;
            }
            self.conditions_met += 1;
            slice.pause_if_over(found.key)?;
        }
        Ok(std::mem::take(&mut self.conditions_met) == conditions.len())
    }

    fn add_row(&mut self, slice: &mut Slice<'_>, found: &Found<'_>) -> Result<(), Stop> {
        let (page, limits) = (&mut self.page, self.limits);
        if let Some(last) = &page.last {
            return Err(Stop::PageFull(last.clone()));
        }
        let Some(row) = self.layout.read(found)? else {
            slice.work += found.stored.collection().map_or(0, |head| head.data_len as usize);
            return Ok(());
        };
        let bytes = page.bytes + row.len();
        memory::claim_growth(Purpose::Request, page.bytes, bytes).map_err(CommandError::OutOfMemory)?;
        slice.work += row.len();
        row.write(&mut ReplyWriter::new(&mut page.encoded, slice.version));
        (page.rows, page.bytes, self.left) = (page.rows + 1, bytes, self.left - 1);
        if !matches!(self.layout, Layout::Count) && (page.rows >= limits.rows || page.bytes >= limits.bytes) {
            page.last = Some(Bytes::copy_from_slice(found.key));
        }
        match &page.last {
            _ if self.left == 0 => Err(Stop::Finished),
            Some(last) if !limits.is_only_page => Err(Stop::PageFull(last.clone())),
            _ => Ok(()),
        }
    }
}

fn look_up(
    cut: &PinnedCut,
    database: Space,
    keys: &[Bytes],
    visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk,
) -> Result<(), Fault> {
    for key in keys {
        if cut.stored(Key::new(database, key))?.is_some_and(|stored| visit(key, stored) == Walk::Stop) {
            break;
        }
    }
    Ok(())
}
