//! Computes the rows of the paper's table II, and some additional metrics, from the observations of one recovery.

use super::Seen;
use super::clients::Own;
use crate::load::Outcome;
use crate::report::Measurement;
use std::time::{Duration, Instant};

/// A reply within this time counts as prompt.
const PROMPT: Duration = Duration::from_millis(10);

/// Metric: the time to download a whole checkpoint.
pub const DOWNLOAD: &str = "checkpoint download";
/// Metric: the time to install a whole checkpoint up front.
pub const INSTALLATION: &str = "checkpoint installation";
/// Metric: the remaining time until the last old command.
pub const LOG: &str = "log processing or hand-off";
/// Metric: when the replica first answers a command that depends on no old command.
pub const FIRST_NEW: &str = "first new command answered";
/// Metric: when the replica has executed, or received by hand-off, everything that it missed.
pub const LAST_OLD: &str = "last old command";
/// Metric: when the replica has also executed the commands that arrived during recovery.
pub const UP_TO_DATE: &str = "fully up to date";
/// Metric: when that state is also on the replica's own disk.
pub const SAVED: &str = "up to date and saved";

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

fn quantile(answers: &[Own], share: f64) -> f64 {
    let mut sorted: Vec<Duration> = answers.iter().map(|answer| answer.latency).collect();
    sorted.sort_unstable();
    ms(sorted.get((sorted.len() as f64 * share) as usize).copied().unwrap_or_default())
}

/// Returns all metrics. The load is evaluated for at least `least`, because a shorter recovery has too few replies for
/// a quantile.
pub(super) fn of(seen: &Seen, load: &Outcome, least: Duration) -> Vec<Measurement> {
    let course = &seen.answers.course;
    let since_start = |at: Instant| at.saturating_duration_since(load.start);
    let before = since_start(seen.up.start)..since_start(seen.up.end);
    let meanwhile = since_start(seen.begin)..since_start(seen.begin + course.up_to_date.max(least));
    let [normal, others] = [&before, &meanwhile].map(|window| load.timeline.throughput(window.clone()).max(1.0));
    let [normal_p99, p99] = [before, meanwhile].map(|window| ms(load.quantile(window, 0.99)));
    let own: Vec<Own> = seen.answers.all.iter().copied().filter(|it| it.at - it.latency <= course.up_to_date).collect();
    let served =
        |answers: &[Own], within| answers.iter().filter(|it| it.is_served && it.latency <= within).count() as f64;
    let prompt = |answers: &[Own]| served(answers, PROMPT) * 100.0 / answers.len().max(1) as f64;
    let own_normal = served(&seen.normal, Duration::MAX) / (seen.up.end - seen.up.start).as_secs_f64().max(1e-3);
    // Every other request of the own clients is a write.
    let all_normal = normal + own_normal / 2.0;
    let last = course.steps.iter().rfind(|step| step.old_left > 0.0);
    let new = last.map_or(0.0, |step| step.new_commands as f64 / step.at.as_secs_f64());
    vec![
        Measurement::higher("commands that it missed", "k", seen.missed as f64 / 1e3),
        Measurement::lower("process answers PING", "ms", ms(seen.ready)),
        Measurement::lower(FIRST_NEW, "ms", ms(seen.first_write)),
        Measurement::lower("first answer that depends on an old command", "ms", ms(seen.first_read)),
        Measurement::lower(DOWNLOAD, "ms", ms(course.download)),
        Measurement::lower(INSTALLATION, "ms", ms(course.installation)),
        Measurement::lower(LOG, "ms", ms(course.last_old.saturating_sub(course.download + course.installation))),
        Measurement::lower(LAST_OLD, "ms", ms(course.last_old)),
        Measurement::lower(UP_TO_DATE, "ms", ms(course.up_to_date)),
        Measurement::lower(SAVED, "ms", ms(course.saved)),
        Measurement::higher("throughput, normal", "k/s", all_normal / 1e3),
        Measurement::higher("new commands that it executes until the last old one / normal", "x", new / all_normal),
        Measurement::higher("own clients, before: within 10 ms", "%", prompt(&seen.normal)),
        Measurement::higher("own clients, until up to date: within 10 ms", "%", prompt(&own)),
        Measurement::lower("own clients, until up to date: p50", "ms", quantile(&own, 0.5)),
        Measurement::lower("own clients, until up to date: p99", "ms", quantile(&own, 0.99)),
        Measurement::higher("load at the others, meanwhile / before", "x", others / normal),
        Measurement::lower("p99 at the others, before", "ms", normal_p99),
        Measurement::lower("p99 at the others, meanwhile", "ms", p99),
        Measurement::lower("p99 at the others, meanwhile / before", "x", p99 / normal_p99.max(1e-3)),
        Measurement::lower("handed over by donors", "MB", course.handed_bytes as f64 / 1e6),
    ]
}
