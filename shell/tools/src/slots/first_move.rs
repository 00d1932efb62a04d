//! The checks and the question before the move that turns an unsharded cluster into a shard, which cannot be undone.

use super::SlotsError;
use crate::client::deployment::{self, ShardLink};
use crate::client::info::Info;
use crate::client::show::{self, QueueRow, ShowError};
use crate::client::{Client, ErrorCode, Timeouts, is_transient_for_slots};
use crate::terminal::numbers::thousands;
use crate::terminal::report;
use skink_commands::key::slot::hash_tag;
use skink_protocol::statement::ShowTopic;
use std::io::{self, IsTerminal};

/// What a first move would do to its source.
pub struct FirstMove {
    shard: String,
    /// The job queues whose keys are in several slots.
    split_queues: Vec<String>,
    /// Whether some queues could not be listed, for lack of permission or because there are too many.
    has_unlisted_queues: bool,
}

impl FirstMove {
    /// Examines the source, and warns of requests that it will refuse and of what cannot be found out.
    pub(super) fn examine(shard: &ShardLink, warn: &dyn Fn(&str)) -> Result<FirstMove, SlotsError> {
        let rows = queues(shard, warn)?;
        // A warning about one library means that it has further queues.
        let is_cut = |row: &QueueRow| row.warning.is_some() && row.db == 0 && !row.library.is_empty();
        let has_unlisted_queues = rows.as_ref().is_none_or(|rows| rows.iter().any(is_cut));
        let rows = rows.unwrap_or_default();
        check_requests(shard, warn)?;
        rows.iter().filter_map(|row| row.warning.as_ref()).for_each(|warning| warn(warning));
        Ok(FirstMove { shard: shard.name.clone(), split_queues: split_queues(&rows), has_unlisted_queues })
    }

    /// Says what the move means. Unless it `is_approved` already, asks a person at a terminal, and lets a script go on
    /// only if no queue would be split.
    pub(super) fn confirm(&self, is_approved: bool) -> Result<(), SlotsError> {
        let FirstMove { shard, split_queues, has_unlisted_queues } = self;
        report::note(&format!(
            "this first move makes '{shard}' a shard, and that is final, even if the move is aborted: it will have only \
             database 0, and refuse requests with keys of several slots"
        ));
        if !split_queues.is_empty() {
            report::warn("these job queues would be split between slots, and their workers would fail:");
            split_queues.iter().for_each(|queue| report::note(&format!("  {queue}")));
        }
        let refusal = match (is_approved, io::stdin().is_terminal() && io::stderr().is_terminal()) {
            (false, true) if !report::confirm("Continue?") => "the move was not confirmed",
            (false, false) if !split_queues.is_empty() => {
                "the move would split job queues; put a hash tag in their key prefix, give them another cluster, or \
                 add --yes"
            }
            (false, false) if *has_unlisted_queues => {
                "the move may split job queues that could not be listed; check them yourself, and add --yes"
            }
            _ => return Ok(()),
        };
        Err(SlotsError::Refused(format!("nothing has changed: {refusal}")))
    }
}

/// Returns the rows of `SHOW QUEUES`, unless the user may not see them.
fn queues(shard: &ShardLink, warn: &dyn Fn(&str)) -> Result<Option<Vec<QueueRow>>, SlotsError> {
    let problem = |error| format!("cannot list the job queues of shard {}: {error}", shard.name);
    let client = shard.connector.connect(Timeouts::default()).map_err(ShowError::from);
    match client.and_then(|mut client| show::ask(&mut client, ShowTopic::Queues)) {
        Err(ShowError::Refused(_, text)) if ErrorCode::of(&text) == ErrorCode::NoPerm => {
            warn(&problem(text));
            Ok(None)
        }
        Err(ShowError::Refused(_, text)) if !is_transient_for_slots(&text) => Err(SlotsError::Refused(problem(text))),
        rows => rows.map(Some).map_err(|error| SlotsError::Unavailable(problem(error.to_string()))),
    }
}

/// Names the queues whose keys do not share a hash tag. Other databases than 0 refuse the move anyway.
fn split_queues(rows: &[QueueRow]) -> Vec<String> {
    // Only BullMQ has the queue's name in all of its keys. The others need the tag in the prefix that precedes it.
    let has_one_slot = |QueueRow { library, queue, .. }: &QueueRow| {
        hash_tag(queue.as_bytes()).is_some() && (library == "BullMQ" || queue.find('}') != Some(queue.len() - 1))
    };
    // The queues of the remaining libraries are single lists.
    let has_several_keys = |row: &&QueueRow| ["BullMQ", "Sidekiq", "Celery", "RQ", "Resque"].contains(&&*row.library);
    let queues = rows.iter().filter(|row| row.db == 0 && row.warning.is_none()).filter(has_several_keys);
    let split = queues.filter(|row| !has_one_slot(row));
    split.map(|row| format!("{} {}", row.library, row.queue)).collect()
}

/// Checks that all servers were started as a shard, and warns of requests that they will refuse.
fn check_requests(shard: &ShardLink, warn: &dyn Fn(&str)) -> Result<(), SlotsError> {
    let (mut counts, mut seen) = ([0_u64; 2], Vec::new());
    for (address, access) in shard.connector.servers() {
        let connected = Client::connect_as(access, address, deployment::TIMEOUTS).map_err(|error| error.to_string());
        let info = match connected.and_then(|mut client| Info::ask(&mut client)) {
            Ok(info) => info,
            Err(error) => {
                warn(&format!("cannot ask {address} for requests that a shard would refuse: {error}"));
                continue;
            }
        };
        if info.field("shard_name").is_none() {
            return Err(SlotsError::NotAShard(address.clone()));
        }
        // A server may be listed under two addresses.
        if !seen.contains(&info.field("replica_id")) {
            seen.push(info.field("replica_id"));
            for (count, name) in counts.iter_mut().zip(["would_refuse_cross_slot", "would_refuse_database"]) {
                *count = count.saturating_add(info.field(name).and_then(|it| it.parse().ok()).unwrap_or(0));
            }
        }
    }
    if counts != [0, 0] {
        let ([cross_slot, database], name) = (counts.map(thousands), &shard.name);
        warn(&format!(
            "from now on, shard {name} refuses requests that its servers have accepted since they started: \
             {cross_slot} with keys of several slots (would_refuse_cross_slot), and {database} for databases other \
             than 0 (would_refuse_database)"
        ));
    }
    Ok(())
}
