//! What a replica tells its server without being asked: published messages, and notes from the servers of its peers.

use crate::node::Node;
use crate::paxos::ReplicaId;
use bytes::Bytes;
use skink_engine::engine::Published;
use skink_engine::position::Instance;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// An event for the [listener](super::Replica::listen).
pub enum Notice {
    /// The next published messages. Those of a batch that executes in order precede its replies.
    Published(Published),
    /// What a peer has passed to [`Replica::send_note`](super::Replica::send_note).
    Note(ReplicaId, Bytes),
}

#[derive(Default)]
pub(super) struct Notices {
    listener: OnceLock<Box<dyn Fn(Notice) + Send + Sync>>,
    horizon: AtomicU64,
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
    }
}
