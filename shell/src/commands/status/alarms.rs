//! The alarms of a cluster, as one server reports them in `SHOW ALARMS`.

use crate::client::replicas::{ReplicasError, cells};
use crate::client::{Client, Reply};

/// An active alarm of one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AlarmRow {
    pub(super) replica: String,
    pub(super) name: String,
    pub(super) detail: String,
    pub(super) action: String,
}

/// Asks a server for the active alarms.
pub(super) fn ask(client: &mut Client) -> Result<Vec<AlarmRow>, ReplicasError> {
    match client.request(&[b"STATEMENT", b"SHOW ALARMS"])? {
        // During a rolling upgrade, an older server does not know the statement.
        Reply::Error(text) if text.starts_with("SYNTAX ") => Ok(Vec::new()),
        reply => rows(&reply).ok_or(ReplicasError::Alarms),
    }
}

fn rows(reply: &Reply) -> Option<Vec<AlarmRow>> {
    let Reply::Array(rows) = reply else { return None };
    let names = cells(rows.first()?)?;
    let row = |row: &Reply| {
        let cells = cells(row)?;
        let cell = |column: &str| cells.get(names.iter().position(|name| name == column)?).cloned();
        Some(AlarmRow {
            replica: cell("replica")?,
            name: cell("alarm")?,
            detail: cell("detail")?,
            action: cell("action")?,
        })
    };
    rows.iter().skip(1).map(row).collect()
}
