//! Parses and formats a replica's recovery progress from `SHOW RECOVERY`.

use crate::client::{Client, ClientError, Reply};
use crate::terminal::numbers::{milliseconds, thousands};
use crate::terminal::sanitize::sanitize;
use std::collections::BTreeMap;

/// The states of a replica that is still recovering.
const RECOVERING_STATES: [&str; 2] = ["connecting", "catching up"];

/// The rows included in machine-readable output.
const FIELDS: [&str; 19] = [
    "state",
    "mode",
    "old_batches",
    "left_batches",
    "handoff_from",
    "handoff_segments",
    "segments",
    "time_left_ms",
    "parked_reads",
    "parked_batches",
    "longest_wait_ms",
    "keys_installed",
    "keys",
    "fallback",
    "segments_installed",
    "batches_per_second",
    "handoff_bytes_per_second",
    "early_reads",
    "early_commands",
];

/// A replica's recovery report. Missing rows are tolerated, for compatibility with other server versions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recovery {
    rows: BTreeMap<String, String>,
}

/// Fetches a server's recovery report, or `None` if the reply is not one.
///
/// # Errors
/// Fails if the connection fails.
pub fn ask(client: &mut Client) -> Result<Option<Recovery>, ClientError> {
    Ok(Recovery::of(&client.request(&[b"STATEMENT", b"SHOW RECOVERY"])?))
}

impl Recovery {
    /// Parses a reply that consists of name-value rows.
    fn of(reply: &Reply) -> Option<Recovery> {
        let Reply::Array(rows) = reply else { return None };
        let text = |cell: &Reply| match cell {
            Reply::Bulk(bytes) => Some(sanitize(&String::from_utf8_lossy(bytes)).replace('\n', " ")),
            _ => None,
        };
        let row = |row: &Reply| match row {
            Reply::Array(cells) => Some((text(cells.first()?)?, text(cells.get(1)?)?)),
            _ => None,
        };
        let rows: BTreeMap<String, String> = rows.iter().filter_map(row).collect();
        rows.contains_key("state").then_some(Recovery { rows })
    }

    fn text(&self, name: &str) -> &str {
        self.rows.get(name).map_or("", String::as_str)
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.text(name).parse().ok()
    }

    /// Returns whether recovery is still in progress.
    pub fn goes_on(&self) -> bool {
        RECOVERING_STATES.contains(&self.text("state"))
    }

    /// Formats the progress as three lines that fit a narrow terminal, most important first.
    pub fn progress(&self) -> [String; 3] {
        let number = |name| self.number(name).unwrap_or_default();
        let left = self.number("time_left_ms").map_or(String::new(), |left| format!(", {} left", milliseconds(left)));
        let parked = thousands(number("parked_reads") + number("parked_batches"));
        let longest = milliseconds(number("longest_wait_ms"));
        let state = self.text("state");
        let mode = match self.text("fallback") {
            _ if self.download().is_some() => "a checkpoint".to_owned(),
            "" => self.text("mode").to_owned(),
            why => format!("on-demand ({why})"),
        };
        let keys = self.number("keys").map_or(String::new(), |all| {
            // A hand-off also counts the nodes of collections.
            let unit = if self.number("handoff_from").is_some() { "records" } else { "keys" };
            format!(", {} of {} {unit} installed", thousands(number("keys_installed")), thousands(all))
        });
        let executed = || {
            let (left, old) = (thousands(number("left_batches")), thousands(number("old_batches")));
            let (installed, segments) = (self.text("segments_installed"), self.text("segments"));
            format!("{left} of {old} old batches left, {installed} of {segments} segments installed")
        };
        let rate = match (number("handoff_bytes_per_second"), number("batches_per_second")) {
            (0, 0) => String::new(),
            (0, batches) => format!(", {} batches/s", thousands(batches)),
            (bytes, _) => format!(", {} MiB/s", bytes >> 20),
        };
        [
            format!("{state} via {mode}{left}; {parked} requests waiting, longest wait {longest}"),
            self.download().unwrap_or_else(|| self.handoff_summary().unwrap_or_else(executed) + &rate + &keys),
            self.ahead(),
        ]
    }

    /// Returns the name and value of each row that is meant for programs. A missing value is empty.
    pub fn values(&self) -> impl Iterator<Item = (&'static str, &str)> {
        FIELDS.into_iter().map(|name| (name, self.text(name)))
    }

    /// Formats the progress as space-separated `name=value` fields, named as in `SHOW RECOVERY`.
    pub fn fields(&self) -> String {
        let fields = self.values().map(|(name, text)| format!("{name}={}", text.replace(' ', "-")));
        fields.collect::<Vec<String>>().join(" ")
    }

    /// Summarizes a completed recovery in one line.
    pub fn summary(&self) -> String {
        let how = self.handoff_summary().unwrap_or_else(|| {
            let executed =
                format!("{} old batches executed", thousands(self.number("old_batches").unwrap_or_default()));
            match self.text("fallback") {
                "" => executed,
                why => format!("{executed}, because {why}"),
            }
        });
        let first = match self.number("handoff_pulled_keys") {
            Some(keys) if keys > 0 => format!(", {} of them fetched on demand", thousands(keys)),
            _ => String::new(),
        };
        let longest = milliseconds(self.number("longest_wait_ms").unwrap_or_default());
        format!("via {}: {how}{first}, {}, longest request wait {longest}", self.text("mode"), self.ahead())
    }

    /// Describes the checkpoint download, if one is in progress.
    fn download(&self) -> Option<String> {
        let donor = self.number("download_from").filter(|_| self.number("installation_ms").is_none())?;
        let (here, all) = (self.number("download_bytes")? >> 20, self.number("download_total_bytes")? >> 20);
        Some(format!("{} of {} MiB from replica {donor}", thousands(here), thousands(all)))
    }

    fn handoff_summary(&self) -> Option<String> {
        let donor = self.number("handoff_from")?;
        Some(format!(
            "{} of {} segments from replica {donor}, {} records ({} MiB)",
            self.text("handoff_segments"),
            self.text("segments"),
            thousands(self.number("handoff_versions")?),
            self.number("handoff_bytes")? >> 20,
        ))
    }

    fn ahead(&self) -> String {
        let count = |field, noun: &str| match self.number(field).unwrap_or_default() {
            1 => format!("1 {noun}"),
            count => format!("{} {noun}s", thousands(count)),
        };
        format!(
            "{} and {} executed ahead of older commands",
            count("early_reads", "read"),
            count("early_commands", "command")
        )
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::Recovery;
    use crate::client::Reply;

    pub(crate) fn recovery(rows: &[(&str, &str)]) -> Option<Recovery> {
        let cell = |text: &str| Reply::Bulk(text.as_bytes().to_vec());
        Recovery::of(&Reply::Array(
            rows.iter().map(|(name, value)| Reply::Array(vec![cell(name), cell(value)])).collect(),
        ))
    }

    #[test]
    fn progress_shows_remaining_replay() {
        let recovery = recovery(&[
            ("state", "catching up"),
            ("mode", "on-demand"),
            ("old_batches", "20000"),
            ("left_batches", "1200"),
            ("batches_per_second", "571"),
            ("time_left_ms", "2100"),
            ("parked_reads", "2"),
            ("parked_batches", "1"),
            ("early_reads", "1234"),
            ("early_commands", "5"),
            ("longest_wait_ms", "40"),
            ("segments_installed", "17"),
            ("segments", "256"),
            ("handoff_from", ""),
        ])
        .unwrap();
        assert!(recovery.goes_on());
        assert_eq!(
            recovery.progress(),
            [
                "catching up via on-demand, 2.1 s left; 3 requests waiting, longest wait 40 ms",
                "1,200 of 20,000 old batches left, 17 of 256 segments installed, 571 batches/s",
                "1,234 reads and 5 commands executed ahead of older commands",
            ]
        );
        assert_eq!(
            recovery.fields(),
            "state=catching-up mode=on-demand old_batches=20000 left_batches=1200 handoff_from= \
             handoff_segments= segments=256 time_left_ms=2100 parked_reads=2 parked_batches=1 longest_wait_ms=40 keys_installed= keys= fallback= \
             segments_installed=17 batches_per_second=571 handoff_bytes_per_second= early_reads=1234 early_commands=5"
        );
    }

    #[test]
    fn handoff_summary_names_donor() {
        let recovery = recovery(&[
            ("state", "up to date"),
            ("mode", "handoff"),
            ("segments", "256"),
            ("handoff_from", "1"),
            ("handoff_segments", "256"),
            ("handoff_versions", "43210"),
            ("handoff_bytes", "52428800"),
            ("handoff_pulled_keys", "12"),
        ])
        .unwrap();
        assert!(!recovery.goes_on());
        assert_eq!(
            recovery.summary(),
            "via handoff: 256 of 256 segments from replica 1, 43,210 records (50 MiB), 12 of them fetched on demand, \
             0 reads and 0 commands executed ahead of older commands, longest request wait 0 ms"
        );
    }

    #[test]
    fn progress_shows_handoff_fallback() {
        let mut rows = vec![
            ("state", "catching up"),
            ("mode", "handoff"),
            ("fallback", "no other replica responded"),
            ("keys_installed", "10"),
            ("keys", "2000"),
        ];
        let [how, far, _] = recovery(&rows).unwrap().progress();
        assert!(how.starts_with("catching up via on-demand (no other replica responded);"), "{how}");
        assert!(far.ends_with("10 of 2,000 keys installed"), "{far}");
        rows.extend([("download_from", "2"), ("download_bytes", "1048576"), ("download_total_bytes", "4194304")]);
        let [how, far, _] = recovery(&rows).unwrap().progress();
        assert!(how.starts_with("catching up via a checkpoint;"), "{how}");
        assert_eq!(far, "1 of 4 MiB from replica 2");
    }

    #[test]
    fn invalid_report_is_none() {
        assert_eq!(recovery(&[("mode", "handoff")]), None);
        assert_eq!(Recovery::of(&Reply::Null), None);
        assert_eq!(Recovery::of(&Reply::Array(vec![Reply::Integer(3), Reply::Array(vec![])])), None);
    }
}
