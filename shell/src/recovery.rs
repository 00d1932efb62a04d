//! How a replica comes back, as it tells itself: the rows of `SHOW RECOVERY`, put into words.

use crate::client::{Client, ClientError, Reply};
use crate::numbers::{milliseconds, thousands};
use crate::shell::harmless;
use std::collections::BTreeMap;

/// The states of a replica that has not yet executed all that it had missed.
const ON_ITS_WAY: [&str; 2] = ["connecting", "catching up"];

/// What programs are told of one.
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

/// What a replica tells of its start. Rows that it does not have are left out, so that servers of other versions can tell, too.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recovery {
    rows: BTreeMap<String, String>,
}

/// Asks a server how its start went; `None` if it tells nothing.
///
/// # Errors
/// The server can't be talked to.
pub fn ask(client: &mut Client) -> Result<Option<Recovery>, ClientError> {
    Ok(Recovery::of(&client.request(&[b"STATEMENT", b"SHOW RECOVERY"])?))
}

impl Recovery {
    /// The rows of an answer: a name and a value each.
    fn of(reply: &Reply) -> Option<Recovery> {
        let Reply::Array(rows) = reply else { return None };
        let text = |cell: &Reply| match cell {
            Reply::Bulk(bytes) => Some(harmless(&String::from_utf8_lossy(bytes)).replace('\n', " ")),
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

    /// Whether it goes on.
    pub fn goes_on(&self) -> bool {
        ON_ITS_WAY.contains(&self.text("state"))
    }

    /// How far it is, in lines that a narrow terminal has room for, what matters most first.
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
            format!(", {} of {} keys here", thousands(number("keys_installed")), thousands(all))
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
            format!("{state} by {mode}{left}; {parked} requests wait, the longest waited {longest}"),
            self.download().unwrap_or_else(|| self.handed().unwrap_or_else(executed) + &rate + &keys),
            self.ahead(),
        ]
    }

    /// The same for programs: `name=value`, as in `SHOW RECOVERY`, with a blank between.
    pub fn fields(&self) -> String {
        let fields = FIELDS.iter().map(|name| format!("{name}={}", self.text(name).replace(' ', "-")));
        fields.collect::<Vec<String>>().join(" ")
    }

    /// How it went, in a line.
    pub fn summary(&self) -> String {
        let how = self.handed().unwrap_or_else(|| {
            let executed =
                format!("{} old batches executed", thousands(self.number("old_batches").unwrap_or_default()));
            match self.text("fallback") {
                "" => executed,
                why => format!("{executed}, as {why}"),
            }
        });
        let first = match self.number("handoff_pulled_keys") {
            Some(keys) if keys > 0 => format!(", {} of them first as somebody waited", thousands(keys)),
            _ => String::new(),
        };
        let longest = milliseconds(self.number("longest_wait_ms").unwrap_or_default());
        format!("by {}: {how}{first}, {}, the longest request waited {longest}", self.text("mode"), self.ahead())
    }

    /// The checkpoint that is on its way.
    fn download(&self) -> Option<String> {
        let donor = self.number("download_from").filter(|_| self.number("installation_ms").is_none())?;
        let (here, all) = (self.number("download_bytes")? >> 20, self.number("download_total_bytes")? >> 20);
        Some(format!("{} of {} MiB from replica {donor}", thousands(here), thousands(all)))
    }

    fn handed(&self) -> Option<String> {
        let donor = self.number("handoff_from")?;
        Some(format!(
            "{} of {} segments from replica {donor}, {} keys ({} MiB)",
            self.text("handoff_segments"),
            self.text("segments"),
            thousands(self.number("handoff_versions")?),
            self.number("handoff_bytes")? >> 20,
        ))
    }

    fn ahead(&self) -> String {
        format!(
            "{} reads answered and {} commands executed before older ones",
            thousands(self.number("early_reads").unwrap_or_default()),
            thousands(self.number("early_commands").unwrap_or_default()),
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
    fn a_replica_that_executes_says_how_much_is_left() {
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
                "catching up by on-demand, 2.1 s left; 3 requests wait, the longest waited 40 ms",
                "1,200 of 20,000 old batches left, 17 of 256 segments installed, 571 batches/s",
                "1,234 reads answered and 5 commands executed before older ones",
            ]
        );
        assert_eq!(
            recovery.fields(),
            "state=catching-up mode=on-demand old_batches=20000 left_batches=1200 handoff_from= handoff_segments= segments=256 \
             time_left_ms=2100 parked_reads=2 parked_batches=1 longest_wait_ms=40 keys_installed= keys= fallback= \
             segments_installed=17 batches_per_second=571 handoff_bytes_per_second= early_reads=1234 early_commands=5"
        );
    }

    #[test]
    fn one_that_was_handed_the_state_says_by_whom() {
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
            "by handoff: 256 of 256 segments from replica 1, 43,210 keys (50 MiB), 12 of them first as somebody waited, \
             0 reads answered and 0 commands executed before older ones, the longest request waited 0 ms"
        );
    }

    #[test]
    fn one_without_a_hand_off_says_what_it_does_instead() {
        let mut rows = vec![
            ("state", "catching up"),
            ("mode", "handoff"),
            ("fallback", "no other replica answers"),
            ("keys_installed", "10"),
            ("keys", "2000"),
        ];
        let [how, far, _] = recovery(&rows).unwrap().progress();
        assert!(how.starts_with("catching up by on-demand (no other replica answers);"), "{how}");
        assert!(far.ends_with("10 of 2,000 keys here"), "{far}");
        rows.extend([("download_from", "2"), ("download_bytes", "1048576"), ("download_total_bytes", "4194304")]);
        let [how, far, _] = recovery(&rows).unwrap().progress();
        assert!(how.starts_with("catching up by a checkpoint;"), "{how}");
        assert_eq!(far, "1 of 4 MiB from replica 2");
    }

    #[test]
    fn what_is_no_report_is_none() {
        assert_eq!(recovery(&[("mode", "handoff")]), None);
        assert_eq!(Recovery::of(&Reply::Null), None);
        assert_eq!(Recovery::of(&Reply::Array(vec![Reply::Integer(3), Reply::Array(vec![])])), None);
    }
}
