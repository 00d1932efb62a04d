//! Finds the restore point that a user has named, in every shard.
//!
//! Each shard numbers its own points. Those of other shards belong to the chosen one if they have the same cause, name
//! and user, and were taken at about the same time.

pub use super::past::Past;

use super::deployment;
use super::info::Info;
use super::past::Holder;
use super::show::{self, PointRow, ShowError};
use super::{Client, ClientError, Connector, Timeouts};
use skink_commands::command::restore_point::Cause;
use skink_protocol::statement::ShowTopic;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use thiserror::Error;

/// The word for the point of the last mass change.
pub const LAST: &str = "last";
/// The most time between the points of two shards for one cause, and between their hourly points.
const SAME_TIME: Duration = Duration::from_secs(60);
const SAME_HOUR: Duration = Duration::from_hours(1);

/// Why no point was found.
#[derive(Debug, Error)]
pub enum PointError {
    /// A connection failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A server did not list its points.
    #[error(transparent)]
    Show(#[from] ShowError),
    /// The user may not ask for the other shards.
    #[error("this user needs the permission for INFO, to find all shards")]
    Shards,
    /// No point has this number or name.
    #[error("there is no restore point {0}; SHOW RESTORE POINTS in skink shell lists those of the last 24 hours")]
    Unknown(String),
    /// The point of this row is gone.
    #[error(
        "restore point {}, from before the {} at {}, was removed because it was corrupt or the disk was low on space; \
         SHOW RESTORE POINTS in skink shell lists any others",
        .0.point, .0.cause, .0.time
    )]
    Lost(Box<PointRow>),
    /// No point is that of a mass change.
    #[error("no restore point precedes a mass change; SHOW RESTORE POINTS in skink shell lists any others")]
    NoChange,
}

impl Past {
    /// Finds a point by its number, its name, or [`LAST`]. `address` is the server to ask first.
    ///
    /// # Errors
    /// Fails if there is no such point, or if a shard that has slots does not answer.
    pub fn find(connector: &Connector, address: Option<&str>, wanted: &str) -> Result<Past, PointError> {
        let (shards, is_last) = (of_shards(&connector.at(None), address)?, wanted.eq_ignore_ascii_case(LAST));
        let is_wanted = |row: &&PointRow| match Cause::named(row.cause.as_bytes()) {
            // A second flush by mistake must not hide the first.
            Some(cause) if is_last => cause.is_mass_change() && !(cause.is_deletion() && row.keys == Some(0)),
            _ => row.point.to_string() == wanted || row.name.as_deref() == Some(wanted),
        };
        let candidates = shards.iter().filter_map(|(_, _, rows)| rows.iter().find(is_wanted));
        let missing = || if is_last { PointError::NoChange } else { PointError::Unknown(wanted.into()) };
        let row = candidates.max_by_key(|row| time_of(row)).ok_or_else(missing)?.clone();
        let limit = if row.cause == Cause::Hourly.name() { SAME_HOUR } else { SAME_TIME };
        let is_alike = |it: &&PointRow| (&it.cause, &it.name, &it.user) == (&row.cause, &row.name, &row.user);
        let own = shards.iter().map(|(_, _, rows)| rows).find(|rows| rows.contains(&row)).cloned().unwrap_or_default();
        let changes =
            |rows: &[PointRow], of: &PointRow| rows.iter().filter(is_alike).filter(|it| it.point == of.point).count();
        let (mut holders, mut others) = (Vec::new(), Vec::new());
        for (name, connector, rows) in shards {
            // A point belongs to another change if the chosen shard has a nearer one, which lists as many changes.
            let is_same = |other: &&PointRow| {
                let mut nearer = own.iter().filter(is_alike).filter(|it| distance(it, other) < distance(&row, other));
                distance(&row, other) < limit && !nearer.any(|it| changes(&own, it) >= changes(&rows, other))
            };
            let same = rows.iter().filter(is_alike).filter(is_same);
            match same.min_by_key(|other| (distance(&row, other), other.point != row.point)) {
                Some(lost) if lost.replicas.is_empty() => return Err(PointError::Lost(Box::new(lost.clone()))),
                Some(own) => holders.push(Holder { name, connector, point: own.point.to_string() }),
                None => others.extend(name.map(|name| (name, connector))),
            }
        }
        Ok(Past { row, shards: holders, others })
    }
}

fn distance(a: &PointRow, b: &PointRow) -> Duration {
    time_of(a).duration_since(time_of(b)).unwrap_or_else(|it| it.duration())
}

fn time_of(row: &PointRow) -> SystemTime {
    humantime::parse_rfc3339(&row.time).unwrap_or(UNIX_EPOCH)
}

/// Returns the points of a server's cluster or shard, newest first.
///
/// # Errors
/// Fails if the connection does, or the server refuses.
pub fn of_cluster(client: &mut Client) -> Result<Vec<PointRow>, PointError> {
    Ok(show::ask(client, ShowTopic::RestorePoints)?)
}

/// The name, the servers and the points of a shard.
type Listed = (Option<String>, Connector, Vec<PointRow>);

fn of_shards(connector: &Connector, address: Option<&str>) -> Result<Vec<Listed>, PointError> {
    let mut client = match address {
        Some(address) => connector.reconnect(address, Timeouts::default())?,
        None => connector.connect(Timeouts::default())?,
    };
    let mut shards = Vec::new();
    if client.is_cluster() {
        let info = Info::of(&client.request(&[b"INFO", b"cluster"])?).ok_or(PointError::Shards)?;
        shards = deployment::list(connector, client.address(), &info);
    }
    if shards.is_empty() {
        return Ok(vec![(None, connector.clone(), of_cluster(&mut client)?)]);
    }
    let mut listed = Vec::new();
    for shard in shards {
        match shard.connector.connect(Timeouts::default()) {
            // A shard without slots need not be running.
            Err(_) if shard.slots.is_empty() => {}
            client => listed.push((Some(shard.name), shard.connector, of_cluster(&mut client?)?)),
        }
    }
    Ok(listed)
}
