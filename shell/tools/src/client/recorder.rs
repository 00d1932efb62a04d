//! Takes a restore point before a tool changes many keys, and records those keys with it, for `skink undo`.
//!
//! The change does not depend on this. If there is no point, or the record fails, it goes on after a warning.

use super::{Client, ClientError, Connector, ErrorCode, GenericError, Reply, Timeouts, without_code};
use crate::terminal::report;
use skink_commands::command::restore_point::Cause;
use skink_commands::key::Space;
use skink_protocol::redis::MAX_RECORDED_LEN;
use std::time::Duration;

/// How often a part is sent again while the shard has no leader, and the pause before each time.
const MAX_ATTEMPTS: usize = 5;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The record of one change in one shard. Dropping it ends the record.
#[derive(Debug)]
pub struct Recorder {
    connector: Connector,
    /// `None` once the record has failed.
    client: Option<Client>,
    /// The numbers of the point and of the change.
    numbers: [String; 2],
    part: u32,
    /// The database, name and revision of each key that has not been sent, and their bytes as the server counts them.
    keys: Vec<Vec<u8>>,
    len: usize,
}

impl Recorder {
    /// No key has this revision, so an undo takes one that is recorded with it for a later write.
    pub const UNKNOWN: u64 = 1;

    /// Takes a point, or shares a recent one that includes the revision `after`. Returns `None` if there is none.
    ///
    /// # Errors
    /// Fails if the connection does.
    pub fn begin(connector: &Connector, cause: Cause, after: Option<u64>) -> Result<Option<Recorder>, ClientError> {
        let (mut client, after) = (connector.connect(Timeouts::default())?, after.map(|it| it.to_string()));
        let request = ["RESTOREPOINT", "BEGIN", cause.name()].into_iter().chain(after.as_deref()).map(str::as_bytes);
        let reason = match connector.read(&mut client, &Vec::from_iter(request))? {
            Reply::Array(numbers) if let [Reply::Integer(point), Reply::Integer(change)] = numbers[..] => {
                let (connector, numbers) = (connector.clone(), [point, change].map(|it| it.to_string()));
                return Ok(Some(Recorder {
                    connector,
                    client: Some(client),
                    numbers,
                    part: 0,
                    keys: Vec::new(),
                    len: 0,
                }));
            }
            // Release 0.6.0 has no points, and a user who may not write is told so by the first write.
            Reply::Error(text)
                if GenericError::of(&text) == Some(GenericError::UnknownCommand)
                    || ErrorCode::of(&text) == ErrorCode::NoPerm =>
            {
                return Ok(None);
            }
            Reply::Error(text) => without_code(&text).into(),
            Reply::Bulk(reason) => String::from_utf8_lossy(&reason).into_owned(),
            other => other.to_string(),
        };
        report::warn(&format!("this cannot be undone, because no restore point was taken: {reason}"));
        Ok(None)
    }

    /// Returns the number of its point.
    pub fn point(&self) -> &str {
        &self.numbers[0]
    }

    /// Adds a key with its new revision, which is 0 if it was deleted.
    pub fn add(&mut self, database: Space, key: &[u8], revision: u64) {
        self.keys.extend([database.to_string().into(), key.into(), revision.to_string().into()]);
        self.len += key.len() + 16;
        if self.len > MAX_RECORDED_LEN {
            self.flush();
        }
    }

    /// Makes the keys so far durable.
    pub fn flush(&mut self) {
        if !self.keys.is_empty() {
            self.send("MORE");
        }
    }

    fn send(&mut self, ending: &str) {
        let (keys, part) = (std::mem::take(&mut self.keys), self.part.to_string());
        (self.len, self.part) = (0, self.part + 1);
        let Some(client) = &mut self.client else { return };
        let head = ["RESTOREPOINT", "RECORD", &self.numbers[0], &self.numbers[1], &part, ending].map(str::as_bytes);
        let request = Vec::from_iter(head.into_iter().chain(keys.iter().map(Vec::as_slice)));
        let mut attempts = 0..MAX_ATTEMPTS;
        // Sending a part twice does no harm.
        let problem = loop {
            match self.connector.read(client, &request) {
                Ok(Reply::Error(text)) if is_passing(&text) && attempts.next().is_some() => {
                    std::thread::sleep(RETRY_PAUSE)
                }
                Ok(Reply::Error(text)) => break text,
                Ok(_) => return,
                Err(error) => break error.to_string(),
            }
        };
        report::warn(&format!("skink undo will not know the keys that are changed from now on: {problem}"));
        self.client = None;
    }
}

/// Returns whether an error may end with an election.
fn is_passing(error: &str) -> bool {
    use ErrorCode::{ClusterDown, Loading, TryAgain, Uncertain};
    matches!(ErrorCode::of(error), ClusterDown | Loading | TryAgain | Uncertain)
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.send("LAST");
    }
}
