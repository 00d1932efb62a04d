//! The cut of an export, a cursor or `STATEMENT SNAPSHOT`, and what is read from it besides keys.

use super::rows::Layout;
use super::scan::{PageLimits, Scan, Stop};
use super::state::State;
use crate::auth::needs::Needs;
use crate::redis::KeySelection;
use crate::resp::ProtocolVersion;
use crate::statement::Search;
use bytes::Bytes;
use skink_engine::command::family::delivery::DeliveryRecord;
use skink_engine::command::family::library::Library;
use skink_engine::command::family::list::Side;
use skink_engine::command::{Command, Order, Range, RangeQuery, RangeView, ReadTime, Reply, Walk};
use skink_engine::engine::PinnedCut;
use skink_engine::error::Fault;
use skink_engine::key::Space;
use skink_engine::key::slot::Slot;
use tokio::sync::OwnedSemaphorePermit;

/// The keys that a snapshot returns.
pub(crate) enum Selection {
    /// All keys, for `EXPORT`.
    Everything { has_details: bool },
    /// The result of a `READ WHERE`, whose limit is not capped.
    Cursor { database: Space, query: RangeQuery, is_stale: bool },
    /// The rows of a search.
    Search { search: Box<Search>, is_stale: bool },
    /// Whatever later requests ask for, after `STATEMENT SNAPSHOT`.
    OnRequest { is_stale: bool },
}

impl Selection {
    /// Returns whether its cut may lack acknowledged writes.
    pub(crate) fn is_stale(&self) -> bool {
        match *self {
            Selection::Everything { .. } => false,
            Selection::Cursor { is_stale, .. }
            | Selection::Search { is_stale, .. }
            | Selection::OnRequest { is_stale } => is_stale,
        }
    }
}

/// A pinned cut, and how far a cursor has read it.
pub(crate) struct Snapshot {
    state: State,
    /// The time at which expiry is evaluated, in milliseconds since the Unix epoch.
    now_ms: u64,
    pub(crate) selection: Selection,
    /// The scan that `STATEMENT NEXT` continues, if this is a cursor.
    pub(crate) cursor: Option<Scan>,
    _permit: OwnedSemaphorePermit,
}

impl Snapshot {
    /// Returns the snapshot and the reply that opens it: an export's key counts, or the slots of `STATEMENT SNAPSHOT`.
    pub(crate) fn open(
        selection: Selection,
        state: State,
        now_ms: u64,
        permit: OwnedSemaphorePermit,
    ) -> Result<(Snapshot, Reply), Fault> {
        let (cursor, reply) = state.read(|cut| Ok(Snapshot::begin(&selection, cut)))?;
        Ok((Snapshot { state, now_ms, selection, cursor, _permit: permit }, reply))
    }

    fn begin(selection: &Selection, cut: &PinnedCut) -> (Option<Scan>, Reply) {
        match selection {
            _ if let Err(error) = cut.ownership().check_confirmed() => (None, Reply::Failed(error)),
            Selection::Everything { .. } => {
                (None, Reply::Array(Space::databases().map(|space| Reply::count(cut.key_count_in(space))).collect()))
            }
            Selection::OnRequest { .. } => (None, Reply::Bytes(cut.ownership().owned().to_string().into())),
            Selection::Cursor { database, query, .. } => {
                let layout = Layout::Record { fields: None, has_versions: true };
                let keys = KeySelection::Range(query.clone());
                (Some(Scan::new(*database, keys, layout, PageLimits::USUAL)), Reply::Status("OK"))
            }
            Selection::Search { search, .. } => {
                (Some(Scan::of_search(Search::clone(search), true, PageLimits::USUAL)), Reply::Status("OK"))
            }
        }
    }

    /// Runs one slice of a scan.
    pub(crate) fn advance(&self, scan: &mut Scan, version: ProtocolVersion) -> Stop {
        scan.advance(&self.state, self.now_ms, version)
    }

    /// Returns the number of open deliveries.
    pub(crate) fn delivery_count(&self) -> Result<Reply, Fault> {
        self.state.read(|cut| Ok(Reply::count(cut.key_count_in(Space::DELIVERIES))))
    }

    /// Returns the needs of `STATEMENT NEXT`, if this is a cursor.
    pub(crate) fn cursor_needs(&self) -> Option<Needs<'_>> {
        match &self.selection {
            Selection::Cursor { query, .. } => Some(Needs::of_cursor(query)),
            Selection::Search { search, .. } => Some(Needs::of_search(search)),
            Selection::Everything { .. } | Selection::OnRequest { .. } => None,
        }
    }

    /// Evaluates a read-only command.
    pub(crate) fn read(&self, command: &Command) -> Result<Reply, Fault> {
        let time = ReadTime { now_ms: self.now_ms, settled_ms: self.now_ms };
        let reply = self.state.read(|cut| cut.read_local(command, time))?;
        Ok(reply.expect("no expiry is uncertain at a settled time"))
    }

    /// Returns the source of each function library.
    pub(crate) fn libraries(&self) -> Result<Reply, Fault> {
        let read = |name: Option<&str>| -> Result<Option<Bytes>, Fault> {
            let reply = self.read(&Command::new(Space::LIBRARIES, Library::read(name)))?;
            Ok(if let Reply::Value(version) = reply { Some(version.value) } else { None })
        };
        let mut sources = Vec::new();
        for library in Library::decode_index(&read(None)?.unwrap_or_default()) {
            sources.extend(read(Some(&library.name))?.map(Reply::Bytes));
        }
        Ok(Reply::Array(sources))
    }

    /// Returns a page of the open deliveries after an id, each as its id, revision, database, list, side and element.
    pub(crate) fn deliveries(&self, after: Bytes) -> Result<Reply, Fault> {
        self.state.read(|cut| Snapshot::deliveries_of(cut, after))
    }

    fn deliveries_of(cut: &PinnedCut, after: Bytes) -> Result<Reply, Fault> {
        let (range, mut rows, mut bytes) = (Range::all().after(after, Order::Ascending), Vec::new(), 0);
        cut.walk(Space::DELIVERIES, &range, Order::Ascending, &mut |id, stored| {
            // A restored shard can have a delivery from a slot that has moved, which it never returns.
            let delivery = DeliveryRecord::decode(stored.value).filter(|it| cut.ownership().owns(Slot::of(&it.key)));
            if let Some(DeliveryRecord { database, key, side, element }) = delivery {
                bytes += stored.value.len();
                rows.push(Reply::Array(vec![
                    Reply::Bytes(Bytes::copy_from_slice(id)),
                    Reply::count(stored.revision.get()),
                    Reply::Integer(database.get().into()),
                    Reply::Bytes(key),
                    Reply::Status(if side == Side::Left { "left" } else { "right" }),
                    Reply::Bytes(element),
                ]));
            }
            if rows.len() < PageLimits::USUAL.rows && bytes < PageLimits::USUAL.bytes { Walk::On } else { Walk::Stop }
        })?;
        Ok(Reply::Array(rows))
    }

    /// Returns the time of its reads, as `TIME` does.
    pub(crate) fn time(&self) -> Reply {
        let parts = [self.now_ms / 1000, self.now_ms % 1000 * 1000];
        Reply::Array(parts.map(|number| Reply::Bytes(number.to_string().into())).into())
    }
}
