//! What every component of a node shares: identity, settings, the engine, the time, the peers and the outbox.

mod outbox;
pub(crate) mod output;
mod request_clock;

use crate::batch::admission::Resources;
use crate::core::options::NodeOptions;
use crate::core::peers::clocks::Timestamp;
use crate::core::peers::message::{PeerMessage, WalLatency};
use crate::core::peers::users::UsersFingerprint;
use crate::core::peers::{Peers, SessionInfo};
use crate::paxos::{Configuration, ReplicaId};
use crate::types::alarm::AlarmSet;
use crate::types::header::BatchId;
use bytes::Bytes;
use outbox::Outbox;
use output::{Channel, Output, PendingReply};
use request_clock::RequestTicks;
use skink_engine::directory::catalog::Catalog;
use skink_engine::engine::Engine;
use skink_engine::env::Clock;
use skink_engine::error::Fault;
use std::sync::Arc;
use std::time::Duration;

/// Maximum size in bytes of a payload sent on the control channel, where it shares a socket write with its header.
pub(crate) const SMALL_PAYLOAD: usize = 16 << 10;

/// The state that a node's components share. They produce all their outputs through it.
pub(crate) struct Context {
    pub(crate) id: ReplicaId,
    /// Identifies this data directory; changes when the disk is replaced.
    pub(crate) incarnation: u64,
    pub(crate) options: NodeOptions,
    pub(crate) engine: Arc<Engine>,
    /// Ticks since startup.
    pub(crate) now: u64,
    pub(crate) request_clock: RequestTicks,
    pub(crate) peers: Peers,
    pub(crate) outbox: Outbox,
    /// Something changed, so another cycle may find work.
    needs_cycle: bool,
    /// The time after which paused work can continue.
    pause: Option<Duration>,
}

impl Context {
    pub(crate) fn new(id: ReplicaId, incarnation: u64, options: NodeOptions, engine: Arc<Engine>) -> Context {
        Context {
            id,
            incarnation,
            options,
            engine,
            now: 0,
            request_clock: RequestTicks::default(),
            peers: Peers::default(),
            outbox: Outbox::default(),
            needs_cycle: true,
            pause: None,
        }
    }

    pub(crate) fn clock(&self) -> &dyn Clock {
        self.engine.environment().clock.as_ref()
    }

    /// Returns the cluster time, for a new batch or script round.
    pub(crate) fn timestamp(&self) -> Timestamp {
        self.peers.clocks.timestamp(self.clock())
    }

    /// Updates the cluster time from the members' clocks.
    pub(crate) fn compare_clocks(&mut self, configuration: &Configuration) {
        self.peers.clocks.compare(self.id, configuration, self.engine.environment().clock.as_ref(), self.now);
    }

    /// Returns the monotonic time.
    pub(crate) fn elapsed(&self) -> Duration {
        self.clock().elapsed()
    }

    /// Returns whether some segments are still only in the backup being restored. Until then no state is sent or
    /// received.
    pub(crate) fn needs_backup(&self) -> bool {
        self.engine.store().backup_backed_count() > 0
    }

    /// Returns the catalog of the data directory.
    pub(crate) fn catalog(&self) -> Result<&Catalog, Fault> {
        self.engine.catalog()
    }

    /// Requests another cycle right after this one.
    pub(crate) fn wake(&mut self) {
        self.needs_cycle = true;
    }

    pub(crate) fn wake_if(&mut self, condition: bool) {
        self.needs_cycle |= condition;
    }

    /// Requests a cycle after a pause, which may be shorter than a tick.
    pub(crate) fn wake_in(&mut self, pause: Duration) {
        self.pause = Some(pause);
    }

    pub(crate) fn pause(&self) -> Option<Duration> {
        self.pause
    }

    pub(crate) fn needs_cycle(&self) -> bool {
        self.needs_cycle
    }

    pub(crate) fn begin_cycle(&mut self) {
        (self.needs_cycle, self.pause) = (false, None);
    }

    /// Queues an action for the runtime.
    pub(crate) fn emit(&mut self, output: Output) {
        self.outbox.push(output, false);
    }

    /// Sends a small message to a peer, if a session with it is open.
    pub(crate) fn send(&mut self, peer: ReplicaId, message: impl Into<PeerMessage>) {
        self.send_on(Channel::Control, peer, &message.into());
    }

    /// Like `send`, on a given channel.
    pub(crate) fn send_on(&mut self, channel: Channel, peer: ReplicaId, message: &PeerMessage) {
        if let Some(&SessionInfo { number: session, version, .. }) = self.peers.session(peer) {
            let (head, body) = message.encode(version);
            self.outbox.push(Output::Send { peer, session, channel, head, body }, message.only_extends_log());
        }
    }

    /// Sends a message to all connected peers.
    pub(crate) fn broadcast(&mut self, channel: Channel, message: &PeerMessage) {
        for peer in self.peers.connected().collect::<Vec<_>>() {
            self.send_on(channel, peer, message);
        }
    }

    pub(crate) fn send_payload(&mut self, peer: ReplicaId, id: BatchId, bytes: Bytes) {
        let channel = if bytes.len() <= SMALL_PAYLOAD { Channel::Control } else { Channel::Payload };
        self.send_on(channel, peer, &PeerMessage::Payload { id, bytes });
    }

    /// Answers a ping, and adds a reading of the clocks, whose age the peer can then bound by the round trip.
    pub(crate) fn answer_ping(&mut self, peer: ReplicaId, sent: Duration) {
        self.send(peer, PeerMessage::Pong(sent));
        let (system_ms, agreed_ms) = (self.clock().system_ms(), self.peers.clocks.agreed_ms(self.clock()));
        self.send(peer, PeerMessage::Clock { system_ms, agreed_ms });
    }

    /// Sends this replica's WAL latency to the peers that do not have it yet.
    pub(crate) fn report_wal_latency(&mut self, latency: Option<WalLatency>) {
        for peer in self.peers.connected().collect::<Vec<_>>() {
            if self.peers.wal_latencies.must_send(peer, &latency) {
                self.send(peer, PeerMessage::WalLatency(latency));
            }
        }
    }

    /// Sends this replica's active alarms to the peers that do not have them yet.
    pub(crate) fn report_alarms(&mut self, alarms: AlarmSet) {
        for peer in self.peers.connected().collect::<Vec<_>>() {
            if self.peers.alarms.must_send(peer, alarms) {
                self.send(peer, PeerMessage::Alarms(alarms));
            }
        }
    }

    /// Sends the fingerprint of this replica's users to the peers that do not have it yet.
    pub(crate) fn report_users(&mut self, users: UsersFingerprint) {
        for peer in self.peers.connected().collect::<Vec<_>>() {
            if self.peers.users.must_send(peer, &users) {
                self.send(peer, PeerMessage::Users(users));
            }
        }
    }

    /// Sends this replica's disk space and memory to the peers that do not have them yet.
    pub(crate) fn report_resources(&mut self, resources: Resources) {
        for peer in self.peers.connected().collect::<Vec<_>>() {
            if self.peers.resources.must_send(peer, &resources) {
                self.send(peer, PeerMessage::Resources(resources));
            }
        }
    }

    /// Tells the peers that do not know yet which members this replica has not heard from recently.
    pub(crate) fn report_overdue(&mut self, members: &Vec<ReplicaId>) {
        for peer in self.peers.connected().collect::<Vec<_>>() {
            if self.peers.overdue.must_send(peer, members) {
                self.send(peer, PeerMessage::Overdue(members.clone()));
            }
        }
    }

    /// Returns whether two different replicas have recently heard from each other, as far as this one knows.
    pub(crate) fn are_in_contact(&self, one: ReplicaId, other: ReplicaId) -> bool {
        let is_heard = |peer| self.peers.statuses.recent_condition(peer).is_some();
        let misses = |receiver, sender| {
            if receiver == self.id {
                return !is_heard(sender);
            }
            is_heard(receiver) && self.peers.overdue.of(receiver).is_some_and(|overdue| overdue.contains(&sender))
        };
        !misses(one, other) && !misses(other, one)
    }

    /// Tells the clients of proposed batches that the outcome is unknown.
    pub(crate) fn answer_uncertain(&mut self, replies: impl IntoIterator<Item = PendingReply>, cause: &str) {
        replies.into_iter().for_each(|reply| self.emit(reply.uncertain(cause)));
    }
}
