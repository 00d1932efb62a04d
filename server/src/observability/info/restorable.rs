//! The ranges that a point-in-time restore can reach, for `INFO` and `SHOW RESTORABLE`.

use super::Fields;
use skink_engine::backup::archive::Extent;
use skink_replication::restore::format_time;
use skink_replication::runtime::Replica;

const COLUMNS: [&str; 4] = ["first_time", "last_time", "first_revision", "last_revision"];
const FIELDS: [&str; 4] =
    ["restorable_first_time", "restorable_last_time", "restorable_first_revision", "restorable_last_revision"];

fn cells(range: &Extent) -> [String; 4] {
    let (first, last) = (range.from.revision(), range.to.revision());
    [format_time(range.start_ms()), format_time(range.to.time_ms), first.to_string(), last.to_string()]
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
    fields.extend(ranges.last().into_iter().flat_map(|range| FIELDS.into_iter().zip(cells(range))));
    fields
}

/// Returns the column names, and one row per range.
pub(super) fn rows(replica: &Replica) -> Vec<Vec<String>> {
    replica.engine().archive().ensure_read();
    let ranges = replica.restorable_ranges();
    std::iter::once(COLUMNS.map(String::from)).chain(ranges.iter().map(cells)).map(Vec::from).collect()
}
