//! What a replica tells its server without being asked: published messages, and notes from the servers of its peers.

use super::{Job, Replica};
use crate::node::Node;
use crate::paxos::ReplicaId;
use bytes::Bytes;
use skink_engine::engine::Published;
use skink_engine::position::Instance;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// An event for the [listener](Replica::listen).
pub enum Notice {
    /// The next published messages. Those of a batch that executes in order precede its replies.
    Published(Published),
    /// What a peer has passed to [`Replica::send_note`].
    Note(ReplicaId, Bytes),
}

#[derive(Default)]
pub(super) struct Notices {
    listener: OnceLock<Box<dyn Fn(Notice) + Send + Sync>>,
    horizon: AtomicU64,
    released: AtomicU64,
}

impl Notices {
    pub(super) fn listen(&self, listener: impl Fn(Notice) + Send + Sync + 'static) {
        assert!(self.listener.set(Box::new(listener)).is_ok(), "a replica has one listener");
    }

    pub(super) fn horizon(&self) -> Instance {
        Instance::new(self.horizon.load(Ordering::Acquire)).unwrap_or_default()
    }

    pub(super) fn send(&self, notice: Notice) {
        if let Some(listener) = self.listener.get() {
            listener(notice);
        }
    }

    /// Passes on the node's messages. Call this after execution, before its outputs are performed.
    pub(super) fn collect(&self, node: &mut Node) {
        self.horizon.store(node.horizon().get(), Ordering::Release);
        let published = node.take_published();
        if published != Published::default() {
            self.send(Notice::Published(published));
        }
        self.released.store(node.executed().get(), Ordering::Release);
    }
}

impl Replica {
    /// Sets the receiver of all later notices. It runs on the thread that drives the replica, and must not block.
    ///
    /// # Panics
    /// Panics if there is one already.
    pub fn listen(&self, listener: impl Fn(Notice) + Send + Sync + 'static) {
        self.shared.notices.listen(listener);
    }

    /// Returns an instance that precedes every command submitted from now on, at any replica. It includes all commands
    /// that were acknowledged here, or anywhere before a completed [read barrier](Replica::when_current) began.
    pub fn horizon(&self) -> Instance {
        self.shared.notices.horizon()
    }

    /// Returns an instance up to which the listener has been told of every message or gap, if it was set in time.
    pub fn released(&self) -> Instance {
        Instance::new(self.shared.notices.released.load(Ordering::Acquire)).unwrap_or_default()
    }

    /// Sends bytes to the listener of a peer. They are lost if the peer is unreachable or its link is congested.
    pub fn send_note(&self, peer: ReplicaId, bytes: Bytes) {
        self.shared.jobs.push(Job::Note(peer, bytes));
    }
}
