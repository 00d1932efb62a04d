//! The ranges that a point-in-time restore can reach, for `INFO` and `SHOW RESTORABLE`.

use super::Fields;
use crate::statement::show::{RestorableRow, to_fields, to_table};
use skink_engine::backup::archive::Extent;
use skink_replication::restore::format_time;
use skink_replication::runtime::Replica;

const FIELDS: [&str; 4] =
    ["restorable_first_time", "restorable_last_time", "restorable_first_revision", "restorable_last_revision"];

fn row(range: &Extent) -> RestorableRow {
    RestorableRow {
        first_time: format_time(range.start_ms()),
        last_time: format_time(range.to.time_ms),
        first_revision: range.from.revision().get(),
        last_revision: range.to.revision().get(),
    }
}

/// Returns the fields of `INFO`, which describe the newest range.
pub(super) fn info(replica: &Replica) -> Fields {
    let (archive, ranges) = (replica.engine().archive(), replica.restorable_ranges());
    let timeline = archive.timeline();
    let mut fields = vec![
        ("retention_seconds", archive.retention().unwrap_or_default().as_secs().to_string()),
        ("archive_bases", timeline.bases.len().to_string()),
        ("archive_wal_bytes", timeline.spans.iter().map(|span| span.len).sum::<u64>().to_string()),
        ("restorable_ranges", ranges.len().to_string()),
    ];
    if let Some(range) = ranges.last() {
        fields.extend(FIELDS.into_iter().zip(to_fields(&row(range))).map(|(name, (_, cell))| (name, cell)));
    }
    fields
}

/// Returns the column names, and one row per range.
pub(super) fn rows(replica: &Replica) -> Vec<Vec<String>> {
    replica.engine().archive().ensure_read();
    to_table(replica.restorable_ranges().iter().map(row))
}
