//! Parses `SHOW REPLICAS`: one server's view of every replica in its cluster.
//!
//! Columns are looked up by name, so a newer server can add more.

use crate::client::{Client, ClientError, Reply};
use crate::terminal::sanitize::sanitize;
use thiserror::Error;

/// The state of a replica that is available and up to date.
const SERVING: &str = "serving";
/// Like `SERVING`, but the state received by hand-off is not durable yet.
const SAVING: &str = "saving";
/// The state of a replica that is no longer a member.
const REMOVED: &str = "removed";
/// The state of a replica that the queried server cannot reach.
const UNREACHABLE: &str = "unreachable";
/// The role of the Paxos leader.
const LEADER: &str = "leader";

/// The status of one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaRow {
    /// The replica's number.
    pub replica: u64,
    /// Its consensus role, such as `leader` or `follower`.
    pub role: String,
    /// Its availability, such as `serving` or `catching up`.
    pub state: String,
    /// The last instance that it knows to be decided.
    pub decided: u64,
    /// The last instance that it has executed.
    pub executed: u64,
    /// The last instance that is durable in its WAL.
    pub durable: u64,
    /// The instance of its last durable checkpoint.
    pub checkpoint: u64,
    /// Number of decided instances that it has not executed yet.
    pub lag: u64,
    /// The client address that it advertises, if known.
    pub address: Option<String>,
    /// The advertised address of its Sentinel port, if it is known to have one.
    pub sentinel: Option<String>,
}

impl ReplicaRow {
    /// Returns whether the replica is available and up to date.
    pub fn is_serving(&self) -> bool {
        self.state == SERVING || self.state == SAVING
    }

    /// Returns whether the replica is serving and its state is durable. Only then is it safe to stop or wipe another.
    pub fn has_saved_all(&self) -> bool {
        self.state == SERVING
    }

    /// Returns whether the replica is a member, as opposed to a removed replica that is still listed.
    pub fn is_member(&self) -> bool {
        self.state != REMOVED
    }

    /// Returns whether the queried server cannot reach the replica.
    pub fn is_unreachable(&self) -> bool {
        self.state == UNREACHABLE
    }

    /// Returns whether the replica is the leader.
    pub fn is_leader(&self) -> bool {
        self.role == LEADER
    }
}

/// An error in fetching the cluster's status.
#[derive(Debug, Error)]
pub enum ReplicasError {
    /// The connection to the server failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The server replied with an error.
    #[error("the server answered SHOW REPLICAS with: {0}")]
    Refused(String),
    /// The reply lacks the named element.
    #[error("the server's reply to SHOW REPLICAS has no {0}; it may run a different version")]
    Garbled(&'static str),
    /// The reply to `SHOW ALARMS` is not a table of alarms.
    #[error("the server's reply to SHOW ALARMS is not a table of alarms")]
    Alarms,
}

/// Fetches the status of all replicas from one server.
///
/// # Errors
/// Fails if the request fails or the reply is malformed.
pub fn ask(client: &mut Client) -> Result<Vec<ReplicaRow>, ReplicasError> {
    match client.request(&[b"STATEMENT", b"SHOW REPLICAS"])? {
        Reply::Error(text) => Err(ReplicasError::Refused(sanitize(&text))),
        reply => rows(&reply),
    }
}

/// Parses a reply to `SHOW REPLICAS`.
fn rows(reply: &Reply) -> Result<Vec<ReplicaRow>, ReplicasError> {
    let Reply::Array(rows) = reply else { return Err(ReplicasError::Garbled("rows")) };
    let mut rows = rows.iter().map(cells);
    let names = rows.next().flatten().ok_or(ReplicasError::Garbled("column names"))?;
    let column = |name: &'static str| names.iter().position(|found| found == name).ok_or(ReplicasError::Garbled(name));
    let (replica, role, state) = (column("replica")?, column("role")?, column("state")?);
    let (decided, executed, durable) = (column("decided")?, column("executed")?, column("durable")?);
    let (checkpoint, lag) = (column("checkpoint")?, column("lag")?);
    let row = |cells: Option<Vec<String>>| {
        let cells = cells.ok_or(ReplicasError::Garbled("text cells"))?;
        let text = |at: usize| cells.get(at).cloned().ok_or(ReplicasError::Garbled("cell for each column"));
        let number =
            |at: usize| text(at)?.parse().map_err(|_| ReplicasError::Garbled("valid number in a numeric column"));
        let optional = |name| cells.get(column(name).ok()?).filter(|text| !text.is_empty()).cloned();
        Ok(ReplicaRow {
            replica: number(replica)?,
            role: text(role)?,
            state: text(state)?,
            decided: number(decided)?,
            executed: number(executed)?,
            durable: number(durable)?,
            checkpoint: number(checkpoint)?,
            lag: number(lag)?,
            address: optional("address"),
            sentinel: optional("sentinel"),
        })
    };
    rows.map(row).collect()
}

/// Returns the cells of a row as strings, sanitized for a terminal because the server is untrusted.
pub fn cells(row: &Reply) -> Option<Vec<String>> {
    let Reply::Array(cells) = row else { return None };
    let text = |cell: &Reply| match cell {
        Reply::Bulk(bytes) => Some(sanitize(&String::from_utf8_lossy(bytes)).replace('\n', " ")),
        _ => None,
    };
    cells.iter().map(text).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::{ReplicaRow, ReplicasError, rows};
    use crate::client::Reply;

    /// Builds the row of a replica with no lag.
    pub(crate) fn replica(replica: u64, role: &str, state: &str, decided: u64) -> ReplicaRow {
        ReplicaRow {
            replica,
            role: role.to_string(),
            state: state.to_string(),
            decided,
            executed: decided,
            durable: decided,
            checkpoint: 0,
            lag: 0,
            address: None,
            sentinel: None,
        }
    }

    fn table(lines: &[&str]) -> Reply {
        let cell = |text: &str| Reply::Bulk(text.replace('_', " ").into_bytes());
        Reply::Array(lines.iter().map(|line| Reply::Array(line.split(' ').map(cell).collect())).collect())
    }

    #[test]
    fn saving_replica_serves_but_is_not_durable() {
        let is = |state| {
            let row = replica(1, "follower", state, 9);
            (row.is_serving(), row.has_saved_all())
        };
        assert_eq!([is("serving"), is("saving"), is("catching up")], [(true, true), (true, false), (false, false)]);
    }

    #[test]
    fn columns_are_found_by_name() {
        let reply = table(&[
            "state replica role new decided executed durable checkpoint lag",
            "serving 1 leader x 9 8 7 6 1",
            "catching_up 2 follower y 5 4 3 2 5",
        ]);
        let rows = rows(&reply).unwrap();
        assert_eq!((rows[0].replica, rows[0].is_leader(), rows[0].is_serving()), (1, true, true));
        assert_eq!((rows[1].state.as_str(), rows[1].is_leader(), rows[1].is_serving()), ("catching up", false, false));
        assert_eq!((rows[1].decided, rows[1].executed, rows[1].durable), (5, 4, 3));
        assert_eq!((rows[1].checkpoint, rows[1].lag), (2, 5));
    }

    #[test]
    fn malformed_table_is_error() {
        let names = "replica role state decided executed durable checkpoint lag";
        for (reply, missing) in [
            (Reply::Null, "rows"),
            (Reply::Array(vec![]), "column names"),
            (Reply::Array(vec![Reply::Integer(1)]), "column names"),
            (table(&["replica role state executed checkpoint"]), "decided"),
            (table(&[names, "1 leader serving 1 1 1 1"]), "cell for each column"),
            (table(&[names, "one leader serving 1 1 1 1 1"]), "valid number in a numeric column"),
            (Reply::Array(vec![Reply::Array(vec![Reply::Bulk(b"replica".to_vec())]), Reply::Null]), "role"),
        ] {
            let found = rows(&reply);
            assert!(matches!(found, Err(ReplicasError::Garbled(what)) if what == missing), "{reply:?}: {found:?}");
        }
    }

    #[test]
    fn control_characters_are_replaced() {
        let names = "replica role state decided executed durable checkpoint lag";
        let rows = rows(&table(&[names, "1 \u{1b}[2J a\nb 1 1 1 1 1"])).unwrap();
        assert_eq!((rows[0].role.as_str(), rows[0].state.as_str()), ("\u{fffd}[2J", "a b"));
    }
}
