//! A checkpoint that a client is copying with `BACKUP`, and the record of how that has ended.

use crate::context::ServerContext;
use crate::history::{Event, History, Kind};
use crate::redis::FileRange;
use skink_engine::engine::Outgoing;
use skink_engine::error::Fault;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::OwnedSemaphorePermit;

enum TransferOutcome {
    /// The client has not confirmed the backup.
    Abandoned,
    Failed(String),
    /// The client has all of it, but [confirms](confirm) it later.
    Released,
    /// At this cluster time, in milliseconds since 1970. Other replicas compare it with their own backups'.
    Finished(u64),
}

/// A backup in progress. Its outcome is logged and recorded when it is dropped.
pub(crate) struct Transfer {
    source: Outgoing,
    history: Arc<History>,
    client: String,
    started: Instant,
    sent_bytes: u64,
    outcome: TransferOutcome,
    _permit: OwnedSemaphorePermit,
}

impl Transfer {
    /// Pins the checkpoint that `take_checkpoint` takes.
    pub(crate) fn begin(
        server: &ServerContext,
        client: String,
        permit: OwnedSemaphorePermit,
        take_checkpoint: impl FnOnce() -> Result<(), Fault>,
    ) -> Result<Transfer, Fault> {
        let started = Instant::now();
        tracing::info!(%client, "remote backup started");
        let source = take_checkpoint().and_then(|()| server.replica.engine().backups().outgoing_backup());
        let source = source.inspect_err(|error| report_failure(&server.history, &client, error))?;
        let history = Arc::clone(&server.history);
        Ok(Transfer {
            source,
            history,
            client,
            started,
            sent_bytes: 0,
            outcome: TransferOutcome::Abandoned,
            _permit: permit,
        })
    }

    /// Returns the encoded manifest.
    pub(crate) fn manifest(&self) -> Vec<u8> {
        self.source.manifest().encode()
    }

    /// Answers `BACKUP ARCHIVE`.
    pub(crate) fn list(&self) -> Vec<u8> {
        self.source.list()
    }

    /// Answers `BACKUP OPEN`.
    pub(crate) fn open(&mut self, index: usize) -> Result<Vec<u8>, Fault> {
        self.source.open(index)
    }

    pub(crate) fn hashes(&mut self, range: FileRange) -> Result<Vec<u8>, Fault> {
        self.source.hashes(range.segment, range.offset, range.len)
    }

    pub(crate) fn read(&mut self, range: FileRange) -> Result<Vec<u8>, Fault> {
        let bytes = self.source.read(range.segment, range.offset, range.len.try_into().unwrap_or(usize::MAX))?;
        self.sent_bytes += bytes.len() as u64;
        Ok(bytes)
    }

    /// Ends the backup, which the client has confirmed.
    pub(crate) fn finish(mut self, server: &ServerContext) {
        self.outcome = TransferOutcome::Finished(server.replica.cluster_time().as_millis() as u64);
    }

    /// Ends the transfer of a backup that does not count yet.
    pub(crate) fn release(mut self) {
        self.outcome = TransferOutcome::Released;
    }

    /// Ends the backup after an error.
    pub(crate) fn fail(mut self, error: &Fault) {
        self.outcome = TransferOutcome::Failed(error.to_string());
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let (history, client, sent_bytes) = (&self.history, &self.client, self.sent_bytes);
        record_gaps(history, self.source.left_out());
        match &self.outcome {
            TransferOutcome::Abandoned => {
                report_failure(history, client, &"the client gave up, disconnected or timed out")
            }
            TransferOutcome::Failed(error) => report_failure(history, client, error),
            TransferOutcome::Released => {
                let detail = format!("sent {sent_bytes} bytes to {client}; it counts once its command has succeeded");
                history.record(Event::new(Kind::Backup, detail));
            }
            TransferOutcome::Finished(time_ms) => {
                let (manifest, ms) = (self.source.manifest(), self.started.elapsed().as_millis() as u64);
                let (instance, keys, bytes) = (manifest.instance.get(), manifest.keys(), manifest.segment_bytes());
                tracing::info!(%client, instance, keys, bytes, sent_bytes, ms, "remote backup finished");
                let detail = format!(
                    "finished in {ms} ms: {keys} keys, {bytes} bytes, instance {instance}, sent {sent_bytes} bytes to \
                     {client}"
                );
                history.record(Event::new(Kind::BackupFinished, detail).at_time(*time_ms));
            }
        }
    }
}

/// Records that a released backup is done.
pub(crate) fn confirm(server: &ServerContext, client: &str) {
    tracing::info!(%client, "remote backup finished with its command");
    let event = Event::new(Kind::BackupFinished, format_args!("finished: the command of {client} has succeeded"));
    server.history.record(event.at_time(server.replica.cluster_time().as_millis() as u64));
}

fn report_failure(history: &History, client: &str, error: &dyn Display) {
    tracing::warn!(%client, %error, "remote backup failed");
    history.record(Event::new(Kind::Backup, format_args!("failed for {client}: {error}")));
}

/// Records an event for each corrupt part of the archive that a backup met, and returns their descriptions.
pub(crate) fn record_gaps(history: &History, left_out: &[Fault]) -> Vec<String> {
    let describe = |fault: &Fault| format!("the restorable history has a gap: {}", fault.without_advice());
    let gaps: Vec<String> = left_out.iter().map(describe).collect();
    gaps.iter().for_each(|gap| history.record(Event::new(Kind::Backup, gap)));
    gaps
}
