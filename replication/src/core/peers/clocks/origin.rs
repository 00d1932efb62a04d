//! Wall clocks, measured against the local monotonic clock.
//!
//! A peer reads its clock at some moment between a ping and the arrival of its report, so a measurement is an interval.
//! A delayed message widens that interval, but never makes it wrong.

use skink_engine::env::Clock;
use std::time::Duration;

/// What a clock showed when the local monotonic clock was zero. It changes only if that clock is stepped or drifts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Origin {
    /// Microseconds since the Unix epoch.
    pub(crate) us: i64,
}

fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

impl Origin {
    /// Returns the origin of a clock that shows `time` at the monotonic time `elapsed`.
    pub(super) fn new(time: Duration, elapsed: Duration) -> Origin {
        Origin { us: micros(time) - micros(elapsed) }
    }

    /// Returns the microseconds since the Unix epoch that the clock shows at a monotonic time.
    pub(crate) fn time_us_at(self, elapsed: Duration) -> u64 {
        u64::try_from(self.us.saturating_add(micros(elapsed))).unwrap_or(0)
    }

    /// The same in milliseconds.
    pub(crate) fn time_ms_at(self, elapsed: Duration) -> u64 {
        self.time_us_at(elapsed) / 1000
    }

    pub(super) fn distance(self, other: Origin) -> Duration {
        Duration::from_micros(self.us.abs_diff(other.us))
    }
}

/// An interval that contains a clock's origin.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bounds {
    earliest: Origin,
    latest: Origin,
}

impl Bounds {
    /// Measures the local system clock. The thread may be preempted between the readings.
    pub(super) fn of_system_clock(clock: &dyn Clock) -> Bounds {
        let (before, time, after) = (clock.elapsed(), clock.system_time(), clock.elapsed());
        Bounds { earliest: Origin::new(time, after), latest: Origin::new(time, before) }
    }

    /// Measures a clock that showed `time_ms`, rounded down, between two monotonic times.
    pub(super) fn of_report(time_ms: u64, sent: Duration, received: Duration) -> Bounds {
        let time = Duration::from_millis(time_ms);
        let latest = Origin::new(time + Duration::from_micros(999), sent.min(received));
        Bounds { earliest: Origin::new(time, received), latest }
    }

    /// Returns the bounds of the members' median clock, whatever the unknown clocks show. Needs a majority of them.
    pub(super) fn median(clocks: &[Bounds], majority: usize) -> Option<Bounds> {
        let (mut earliest, mut latest): (Vec<_>, Vec<_>) = clocks.iter().map(|it| (it.earliest, it.latest)).unzip();
        earliest.sort_unstable_by(|one, other| other.cmp(one));
        latest.sort_unstable();
        Some(Bounds { earliest: *earliest.get(majority - 1)?, latest: *latest.get(majority - 1)? })
    }

    /// Like `median`, but only if a majority of the clocks can be within `max_skew` of each other.
    pub(super) fn agreed_median(clocks: &[Bounds], majority: usize, max_skew: Duration) -> Option<Bounds> {
        let leads_majority = |first: Origin| {
            let is_close_behind = |it: &&Bounds| it.earliest <= first && it.nearest(first).distance(first) <= max_skew;
            clocks.iter().filter(is_close_behind).count() >= majority
        };
        Bounds::median(clocks, majority).filter(|_| clocks.iter().any(|clock| leads_majority(clock.earliest)))
    }

    /// Combines two measurements of one clock. If they contradict each other, the clock has changed.
    pub(super) fn refined_by(self, newer: Bounds) -> Bounds {
        let (earliest, latest) = (self.earliest.max(newer.earliest), self.latest.min(newer.latest));
        if earliest <= latest { Bounds { earliest, latest } } else { newer }
    }

    /// Returns the origin within these bounds that is closest to `origin`.
    pub(super) fn nearest(self, origin: Origin) -> Origin {
        origin.max(self.earliest).min(self.latest)
    }

    pub(super) fn latest(self) -> Origin {
        self.latest
    }

    pub(super) fn width(self) -> Duration {
        self.latest.distance(self.earliest)
    }
}
