//! The client's side of the `BACKUP` command.

use super::BackupError;
use skink_engine::backup::repository::{BLOCK_LEN, Part, Source};
use skink_engine::directory::manifest::Manifest;
use skink_engine::key::SegmentId;
use skink_tools::client::{Access, Client, Reply, Timeouts};
use std::collections::HashMap;
use std::ops::Range;

/// Connects with short timeouts, because the kernel accepts connections for a server that hangs.
pub(super) fn connect((address, access): &(String, Access)) -> Result<Client, BackupError> {
    let login = Timeouts { silence: Timeouts::default().connect, ..Timeouts::default() };
    Client::connect_as(access, address, login).map_err(BackupError::Connect)
}

/// Tells a server that a backup of its cluster is done.
pub(super) fn confirm(mut client: Client) -> Result<(), BackupError> {
    match client.request(&[b"BACKUP", b"DONE"]).map_err(BackupError::Connect)? {
        Reply::Error(text) => Err(BackupError::Refused(text)),
        _ => Ok(()),
    }
}

/// A checkpoint that a server keeps pinned for this connection.
pub(super) struct Remote {
    client: Client,
    origin: Option<u64>,
    /// The replies that were fetched ahead.
    expected: HashMap<Request, Reply>,
}

/// A subcommand, with its segment, offset and length.
type Request = (&'static str, [u64; 3]);

impl Remote {
    /// Has the server take and pin a checkpoint.
    pub(super) fn begin(mut client: Client) -> Result<(Remote, Manifest), BackupError> {
        client.set_timeouts(Timeouts::default()).map_err(BackupError::Connect)?;
        // Release 0.6.0 has no origins.
        let origin = bytes_of(client.request(&[b"BACKUP", b"ORIGIN"]).map_err(BackupError::Interrupted)?).ok();
        let origin = origin.and_then(|id| u64::from_str_radix(str::from_utf8(&id).ok()?, 16).ok());
        let manifest = bytes_of(client.request(&[b"BACKUP", b"BEGIN"]).map_err(BackupError::Interrupted)?)?;
        let manifest = Manifest::decode(&manifest).map_err(|error| BackupError::Unexpected(error.to_string()))?;
        Ok((Remote { client, origin, expected: HashMap::new() }, manifest))
    }

    /// Ends the pin. Unless the backup `is_done`, it counts only after [`confirm`]. That only affects the server's
    /// records, so a failure is ignored.
    pub(super) fn end(mut self, is_done: bool) {
        let _ = self.client.request(&[b"BACKUP", if is_done { b"END" } else { b"RELEASE" }]);
    }

    /// Sends all requests at once.
    fn send(&mut self, requests: &[Request]) -> Result<Vec<Reply>, BackupError> {
        let numbers = Vec::from_iter(requests.iter().map(|(_, numbers)| numbers.map(|number| number.to_string())));
        let words = requests.iter().zip(&numbers).map(|((subcommand, _), numbers)| {
            ["BACKUP", subcommand].into_iter().chain(numbers.iter().map(String::as_str)).map(str::as_bytes).collect()
        });
        self.client.pipeline(words).map_err(BackupError::Interrupted)
    }

    /// Returns the joined replies to some requests, which it sends unless they were expected.
    fn request(&mut self, requests: &[Request]) -> Result<Vec<u8>, BackupError> {
        let replies = match requests.iter().map(|request| self.expected.remove(request)).collect() {
            Some(replies) => replies,
            None => self.send(requests)?,
        };
        Ok(replies.into_iter().map(bytes_of).collect::<Result<Vec<_>, _>>()?.concat())
    }
}

fn hash_request((segment, range): &Part) -> Request {
    ("HASH", [segment.0.into(), range.start, range.end - range.start])
}

fn read_requests((segment, range): &Part) -> impl Iterator<Item = Request> {
    let starts = range.clone().step_by(BLOCK_LEN as usize);
    starts.map(|start| ("READ", [segment.0.into(), start, BLOCK_LEN.min(range.end - start)]))
}

impl Source for Remote {
    type Error = BackupError;

    fn origin(&self) -> Option<u64> {
        self.origin
    }

    fn expect(&mut self, hashes: &[Part], reads: &[Part]) -> Result<(), BackupError> {
        let requests = Vec::from_iter(hashes.iter().map(hash_request).chain(reads.iter().flat_map(read_requests)));
        let replies = self.send(&requests)?;
        self.expected = requests.into_iter().zip(replies).collect();
        Ok(())
    }

    fn hashes(&mut self, segment: SegmentId, range: Range<u64>) -> Result<Vec<u8>, BackupError> {
        self.request(&[hash_request(&(segment, range))])
    }

    fn list(&mut self) -> Result<Vec<u8>, BackupError> {
        bytes_of(self.client.request(&[b"BACKUP", b"ARCHIVE"]).map_err(BackupError::Interrupted)?)
    }

    fn open(&mut self, index: usize) -> Result<Vec<u8>, BackupError> {
        // From now on, the same requests read the history.
        self.expected.clear();
        bytes_of(
            self.client
                .request(&[b"BACKUP", b"OPEN", index.to_string().as_bytes()])
                .map_err(BackupError::Interrupted)?,
        )
    }

    fn read(&mut self, segment: SegmentId, range: Range<u64>) -> Result<Vec<u8>, BackupError> {
        self.request(&Vec::from_iter(read_requests(&(segment, range))))
    }
}

fn bytes_of(reply: Reply) -> Result<Vec<u8>, BackupError> {
    match reply {
        Reply::Bulk(bytes) => Ok(bytes),
        Reply::Error(text) => Err(BackupError::Refused(text)),
        _ => Err(BackupError::Unexpected("not a string".into())),
    }
}
