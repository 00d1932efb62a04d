//! Runs `SHOW`, and reads its reply into the types that the server wrote it from.

pub use skink_protocol::statement::show::{AlarmRow, PointRow, QueueRow, ReplicaRow, RestorableRow, Vitals};

use crate::client::{Client, ClientError, Reply};
use crate::terminal::sanitize::sanitize;
use serde::de::DeserializeOwned;
use skink_protocol::statement::ShowTopic;
use skink_protocol::statement::show::from_fields;
use thiserror::Error;

/// Why a server has not shown a topic.
#[derive(Debug, Error)]
pub enum ShowError {
    /// The connection to the server failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The server replied with this error.
    #[error("the server answered SHOW {topic} with: {1}", topic = .0.keyword())]
    Refused(ShowTopic, String),
    /// The reply is invalid, for this reason.
    #[error("the server's reply to SHOW {topic} is invalid ({1}); it may run another version", topic = .0.keyword())]
    Garbled(ShowTopic, String),
}

/// Fetches the rows of a topic.
///
/// # Errors
/// Fails if the request fails or the reply is malformed.
pub fn ask<T: DeserializeOwned>(client: &mut Client, topic: ShowTopic) -> Result<Vec<T>, ShowError> {
    match client.request(&[b"STATEMENT", format!("SHOW {}", topic.keyword()).as_bytes()])? {
        Reply::Error(text) => Err(ShowError::Refused(topic, sanitize(&text))),
        reply => rows(&reply).map_err(|reason| ShowError::Garbled(topic, reason)),
    }
}

/// Reads the rows of a reply. The error says why it is malformed.
pub(crate) fn rows<T: DeserializeOwned>(reply: &Reply) -> Result<Vec<T>, String> {
    let table = cells(reply).ok_or("not a table")?;
    let (names, rows) = table.split_first().ok_or("no column names")?;
    rows.iter().map(|row| from_fields(names.iter().zip(row)).map_err(|error| error.to_string())).collect()
}

/// Returns the cells of each row, sanitized for a terminal because the server is untrusted.
pub(crate) fn cells(table: &Reply) -> Option<Vec<Vec<String>>> {
    let text = |cell: &Reply| match cell {
        Reply::Bulk(bytes) => Some(sanitize(&String::from_utf8_lossy(bytes)).replace('\n', " ")),
        _ => None,
    };
    table.items()?.iter().map(|row| row.items()?.iter().map(text).collect()).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::{ReplicaRow, rows};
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
        let rows: Vec<ReplicaRow> = rows(&reply).unwrap();
        assert_eq!((rows[0].replica, rows[0].is_leader(), rows[0].is_serving()), (1, true, true));
        assert_eq!((rows[1].state.as_str(), rows[1].is_leader(), rows[1].is_serving()), ("catching up", false, false));
        assert_eq!((rows[1].decided, rows[1].executed, rows[1].durable), (5, 4, 3));
        assert_eq!((rows[1].checkpoint, rows[1].lag), (2, 5));
    }

    #[test]
    fn malformed_table_is_error() {
        let names = "replica role state decided executed durable checkpoint lag";
        for (reply, reason) in [
            (Reply::Null, "not a table"),
            (Reply::Array(vec![]), "column names"),
            (Reply::Array(vec![Reply::Integer(1)]), "not a table"),
            (table(&["replica role state executed checkpoint", "1 leader serving 1 1"]), "decided"),
            (table(&[names, "1 leader serving 1 1 1 1"]), "lag"),
            (table(&[names, "one leader serving 1 1 1 1 1"]), "invalid digit"),
            (Reply::Array(vec![Reply::Array(vec![Reply::Bulk(b"replica".to_vec())]), Reply::Null]), "not a table"),
        ] {
            let error = rows::<ReplicaRow>(&reply).unwrap_err();
            assert!(error.contains(reason), "{reply:?}: {error}");
        }
    }

    #[test]
    fn control_characters_are_replaced() {
        let names = "replica role state decided executed durable checkpoint lag";
        let rows: Vec<ReplicaRow> = rows(&table(&[names, "1 \u{1b}[2J a\nb 1 1 1 1 1"])).unwrap();
        assert_eq!((rows[0].role.as_str(), rows[0].state.as_str()), ("\u{fffd}[2J", "a b"));
    }
}
