//! What `skink restore --accept-data-loss` says about lost and doubtful keys. The complete list is in a file.

use super::summary::Line;
use skink_engine::engine::{SalvageReport, Verdict};
use skink_engine::key::Space;

/// The most corrupt files that are named on the terminal.
const MAX_FILES: usize = 5;
/// The most characters of a key that are shown on the terminal.
const MAX_NAME_LEN: usize = 60;

/// Returns the lines of the report.
pub(super) fn lines(report: &SalvageReport) -> Vec<Line> {
    let mut lines = Vec::new();
    if !report.damage.is_empty() {
        lines.push(("corrupt segment files", format!("{}, salvaged record by record", report.damage.len())));
    }
    let Some(list) = &report.list else { return lines };
    for (title, count, is_lost) in [("dropped keys", report.lost, true), ("doubtful keys", report.doubtful, false)] {
        lines.push((title, count.to_string()));
        let examples = report.examples.iter().filter(|(_, verdict)| matches!(verdict, Verdict::Lost(_)) == is_lost);
        for (key, Verdict::Lost(reason) | Verdict::Doubtful(reason)) in examples.clone() {
            let (space, mut name) = SalvageReport::spell(key.as_key());
            if name.len() > MAX_NAME_LEN {
                name.replace_range(MAX_NAME_LEN.., "...");
            }
            let text = match key.space {
                Space::DEFAULT => format!("{name}: {reason}"),
                other if other.is_database() => format!("{name} in database {space}: {reason}"),
                _ => format!("{space} {name}: {reason}"),
            };
            lines.push(("", text));
        }
        let more = count - examples.count() as u64;
        lines.extend((more > 0).then(|| ("", format!("and {more} more"))));
    }
    lines.extend(report.unlisted().into_iter().map(|text| ("not listed", text)));
    lines.push(("complete list", list.display().to_string()));
    lines
}

/// Returns what to do about the listed keys, or nothing if there are none.
pub(super) fn advice(report: &SalvageReport) -> String {
    let Some(list) = &report.list else { return String::new() };
    format!(
        "Dropped keys are absent. A doubtful key may be outdated, wrong or missing, or may have been deleted.\n\
         Before clients use this data, check the keys in {}, and write them again from a backup or another \
         replica's salvage.\nKeep the source until then: it is unchanged.\n",
        list.display()
    )
}

/// Names the corrupt files.
pub(super) fn warnings(report: &SalvageReport) -> Vec<String> {
    let named = report.damage.iter().take(MAX_FILES).map(|fault| format!("{}; check the disk", fault.without_advice()));
    let more = report.damage.len().saturating_sub(MAX_FILES);
    named.chain((more > 0).then(|| format!("{more} more segment files are corrupt"))).collect()
}
