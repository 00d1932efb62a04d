//! The target of a point-in-time restore, and how restorable ranges are shown.

use skink_engine::backup::archive::{Extent, Mark};
use skink_engine::position::{Instance, Revision};
use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

/// The last millisecond of the year 9999, after which RFC 3339 has no dates.
const MAX_TIME_MS: u64 = 253_402_300_799_999;

/// The last point that a restore includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// Every command with this revision or a lower one.
    Revision(Revision),
    /// Every batch with this ordered time, in milliseconds since 1970, or an earlier one.
    Time(u64),
}

impl Target {
    /// Returns the target just before this one, if there is one.
    pub fn before(self) -> Option<Target> {
        Some(match self {
            Target::Revision(revision) => Target::Revision(Revision::from_raw(revision.get().checked_sub(1)?)),
            Target::Time(ms) => Target::Time(ms.checked_sub(1)?),
        })
    }

    /// Returns whether the command at `index` of a batch is restored.
    pub(super) fn includes(self, instance: Instance, index: u16, time_ms: u64) -> bool {
        match self {
            Target::Revision(last) => instance.revision(index) <= last,
            Target::Time(last_ms) => time_ms <= last_ms,
        }
    }

    /// Returns whether everything up to a mark is restored.
    pub(super) fn includes_all(self, mark: Mark) -> bool {
        self.includes(mark.instance, u16::MAX, mark.time_ms)
    }

    pub(super) fn is_in(self, range: &Extent) -> bool {
        match self {
            Target::Revision(revision) => (range.from.revision()..=range.to.revision()).contains(&revision),
            Target::Time(ms) => (range.start_ms()..=range.to.time_ms).contains(&ms),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Revision(revision) => write!(f, "revision {revision}"),
            Target::Time(ms) => f.write_str(&format_time(*ms)),
        }
    }
}

/// Formats milliseconds since 1970 as an RFC 3339 time in UTC.
pub fn format_time(ms: u64) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms.min(MAX_TIME_MS))).to_string()
}

/// Describes a restorable range by its first and last targets.
pub fn format_range(range: &Extent) -> String {
    let (first, last) = (format_time(range.start_ms()), format_time(range.to.time_ms));
    format!("{first} to {last}, revisions {} to {}", range.from.revision(), range.to.revision())
}
