//! Injected runtime bugs, which show that the checkers can detect them.

use skink_engine::env::sim::SimDisk;
use skink_engine::env::{Disk, DiskFile, Metadata, Open};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// A bug injected into the runtime around the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedBug {
    /// WAL writes are treated as durable without being synced.
    LogIsNotDurable,
    /// Reads execute immediately, however stale the state is.
    ReadsDoNotWait,
    /// A read that was released with an unexecuted write reads the state instead.
    ReadsIgnorePendingWrite,
    /// A checkpoint is reported as durable when it has only started.
    CheckpointIsDoneEarly,
    /// A client without a reply resubmits its commands as a new batch.
    RetriesAreNewBatches,
    /// A replica that lost its disk starts as a founding member.
    LostDiskStartsAsFounder,
    /// Messages on a connection may be reordered.
    MessagesAreReordered,
    /// The parallelizer sees no conflicts, so no command waits for another.
    NothingConflicts,
    /// Reads decide expiry by the local clock.
    ReadsUseLocalClock,
    /// A batch's replies reach its proxy in reverse order.
    RepliesAreReversed,
    /// A proxy receives a batch's outcome twice.
    AnswersComeTwice,
    /// Every batch is submitted twice, and so gets two IDs.
    BatchesGetTwoIds,
    /// All replicas start with a key that no client wrote.
    StateIsNotEmpty,
    /// A write with an uncertain outcome is reported as not executed.
    UncertainIsRefused,
    /// A delivery is confirmed when its reply is sent.
    SendingConfirms,
    /// A delivery is confirmed when the client's kernel acknowledges its reply.
    ArrivalConfirms,
}

impl InjectedBug {
    pub const ALL: [InjectedBug; 16] = [
        InjectedBug::LogIsNotDurable,
        InjectedBug::ReadsDoNotWait,
        InjectedBug::ReadsIgnorePendingWrite,
        InjectedBug::CheckpointIsDoneEarly,
        InjectedBug::RetriesAreNewBatches,
        InjectedBug::LostDiskStartsAsFounder,
        InjectedBug::MessagesAreReordered,
        InjectedBug::NothingConflicts,
        InjectedBug::ReadsUseLocalClock,
        InjectedBug::RepliesAreReversed,
        InjectedBug::AnswersComeTwice,
        InjectedBug::BatchesGetTwoIds,
        InjectedBug::StateIsNotEmpty,
        InjectedBug::UncertainIsRefused,
        InjectedBug::SendingConfirms,
        InjectedBug::ArrivalConfirms,
    ];

    /// Returns the checker that must detect this bug, if it targets a specific one.
    pub fn checker(self) -> Option<&'static str> {
        match self {
            InjectedBug::RepliesAreReversed => Some("E1"),
            InjectedBug::AnswersComeTwice => Some("E3"),
            InjectedBug::BatchesGetTwoIds => Some("O3"),
            InjectedBug::StateIsNotEmpty => Some("S2"),
            InjectedBug::UncertainIsRefused => Some("REFUSED"),
            InjectedBug::SendingConfirms | InjectedBug::ArrivalConfirms => Some("JOBS"),
            _ => None,
        }
    }
}

/// A disk that treats durable writes as ordinary ones, so that a power cut may lose them.
pub struct UnsyncedDisk(pub SimDisk);

impl Disk for UnsyncedDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        self.0.open(path, if how == Open::Durable { Open::ReadWrite } else { how })
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.0.metadata(path)
    }

    fn list(&self, folder: &Path) -> io::Result<Vec<String>> {
        self.0.list(folder)
    }

    fn create_folder(&self, path: &Path) -> io::Result<()> {
        self.0.create_folder(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.hard_link(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.0.remove_file(path)
    }

    fn remove_folder(&self, path: &Path) -> io::Result<()> {
        self.0.remove_folder(path)
    }

    fn sync_folder(&self, path: &Path) -> io::Result<()> {
        self.0.sync_folder(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.0.lock(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.0.free_bytes(path)
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        self.0.total_bytes(path)
    }
}
