//! The ranges that a server could be restored to, as it reports them in `SHOW RESTORABLE`.

use crate::client::replicas::cells;
use crate::client::{Client, Reply};

/// The first and the last point of a restorable range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RestorableRow {
    pub(super) first_time: String,
    pub(super) last_time: String,
    pub(super) first_revision: String,
    pub(super) last_revision: String,
}

/// Asks a server for its ranges. One that does not tell has none.
pub(super) fn ask(client: &mut Client) -> Vec<RestorableRow> {
    let Ok(Reply::Array(rows)) = client.request(&[b"STATEMENT", b"SHOW RESTORABLE"]) else { return Vec::new() };
    let row = |row: &Reply| {
        let [first_time, last_time, first_revision, last_revision] = cells(row)?.first_chunk::<4>()?.clone();
        Some(RestorableRow { first_time, last_time, first_revision, last_revision })
    };
    rows.iter().skip(1).filter_map(row).collect()
}
