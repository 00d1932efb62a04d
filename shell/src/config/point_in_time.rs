//! Parses points in time from the command line: revisions and RFC 3339 times.

use skink_engine::position::Revision;
use skink_replication::restore::Target;
use std::time::UNIX_EPOCH;
use thiserror::Error;

/// The error for text that is neither a revision nor a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("expected a revision, or a time with its zone, such as 2027-01-15T09:30:00Z or 2027-01-15T10:30:00.250+01:00")]
pub struct NotAPoint;

/// Parses a revision, or an RFC 3339 time, which is rounded down to a millisecond.
///
/// # Errors
/// Fails on anything else, including a time without a zone: guessing one could be wrong by hours.
pub fn parse(text: &str) -> Result<Target, NotAPoint> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        return text.parse().map(|number| Target::Revision(Revision::from_raw(number))).map_err(|_| NotAPoint);
    }
    time_ms(&text.to_ascii_uppercase().replacen(' ', "T", 1)).map(Target::Time).ok_or(NotAPoint)
}

fn time_ms(text: &str) -> Option<u64> {
    let (local, zone) = text.split_at(text.rfind(['Z', '+', '-']).filter(|_| text.is_ascii())?);
    let east_minutes = match *zone.as_bytes() {
        [b'Z'] => 0,
        [sign @ (b'+' | b'-'), b'0'..=b'2', _, b':', b'0'..=b'5', _] => {
            let minutes = zone[1..3].parse::<i64>().ok()? * 60 + zone[4..].parse::<i64>().ok()?;
            if sign == b'+' { minutes } else { -minutes }
        }
        _ => return None,
    };
    let local = humantime::parse_rfc3339(&format!("{local}Z")).ok()?.duration_since(UNIX_EPOCH).ok()?;
    u64::try_from(local.as_millis()).ok()?.checked_add_signed(-east_minutes * 60_000)
}

#[cfg(test)]
mod tests {
    use super::{NotAPoint, Revision, Target, parse};

    #[test]
    fn points_are_revisions_or_times_with_a_zone() {
        assert_eq!(parse("655361"), Ok(Target::Revision(Revision::from_raw(655_361))));
        for text in ["2026-12-30T22:46:29.9999Z", "2026-12-31 00:16:29.999+01:30", "2026-12-30t17:46:29.999-05:00"] {
            assert_eq!(parse(text), Ok(Target::Time(1_798_670_789_999)), "{text}");
        }
        for text in ["", "-1", "2026-12-30", "2026-12-30T22:46:29", "2026-13-30T22:46:29Z", "ä+01:00", "now"] {
            assert_eq!(parse(text), Err(NotAPoint), "{text}");
        }
        assert_eq!(parse("18446744073709551616"), Err(NotAPoint));
    }
}
