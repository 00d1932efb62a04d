//! The point that `--until` and `--before` name, and the part of the report about it.

use crate::config::cli::RestoreArguments;
use skink_engine::command::Flush;
use skink_replication::restore::{Landmark, PointReport, Target, format_time};

/// Returns the last point to restore, if the command line names one.
pub(super) fn target(arguments: &RestoreArguments) -> Option<Target> {
    // Nothing precedes revision 0 or the year 1970, and no range includes them either.
    arguments.until.or(arguments.before.map(|point| point.before().unwrap_or(point)))
}

pub(super) fn lines(point: &PointReport) -> Vec<(&'static str, String)> {
    let describe = |command: Landmark| {
        let name = command.flush.map(|flush| name_of(flush) + ", ").unwrap_or_default();
        format!("{name}revision {} at {}", command.revision, format_time(command.time_ms))
    };
    vec![
        ("replayed from the history", format!("{} commands", point.commands)),
        ("last command restored", point.last.map_or("in the checkpoint".into(), describe)),
        ("first command left out", point.next.map_or("none that the source holds".into(), describe)),
    ]
}

pub(super) fn warnings(arguments: &RestoreArguments, point: &PointReport) -> Vec<String> {
    let unused = point.damage.iter().map(|fault| format!("{}; this restore did not need it", fault.without_advice()));
    let mut warnings: Vec<String> = unused.collect();
    if let Some(Landmark { revision, time_ms, flush: Some(flush) }) = point.last_flush {
        warnings.push(format!(
            "the restored history includes a {} at {}; to undo it, restore with --before {revision}",
            name_of(flush),
            format_time(time_ms)
        ));
    }
    if let (Some(Target::Revision(named)), Some(next)) = (arguments.before, point.next)
        && next.revision != named
    {
        warnings.push(format!("no command has revision {named}; check that this is the revision you meant"));
    }
    warnings
}

fn name_of(flush: Flush) -> String {
    match flush {
        Flush::Database(database) => format!("FLUSHDB on database {database}"),
        Flush::All => "FLUSHALL".into(),
    }
}
