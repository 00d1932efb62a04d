//! What this replica knows about its peers: sessions, reported statuses, clocks, alarms, users and addresses.

pub(crate) mod alarms;
pub(crate) mod clocks;
mod link;
pub mod message;
mod reports;
pub(crate) mod statuses;
pub(crate) mod users;

use crate::batch::admission::Resources;
use crate::paxos::{ReplicaId, SessionNumber};
use crate::types::address::Advertised;
use crate::types::wire::WireVersion;
use alarms::PeerAlarms;
use clocks::Clocks;
use link::Link;
use message::WalLatency;
use reports::Reports;
use statuses::PeerStatuses;
use std::collections::BTreeMap;
use std::time::Duration;
use users::UsersFingerprint;

/// An open session with a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SessionInfo {
    /// The tick at which it was opened.
    pub(crate) since: u64,
    /// When it was opened, according to [`Clock::elapsed`](skink_engine::env::Clock::elapsed).
    pub(crate) opened: Duration,
    pub(crate) number: SessionNumber,
    /// Identifies the peer's data directory; changes when its disk is replaced.
    pub(crate) incarnation: u64,
    /// The negotiated wire protocol version.
    pub(crate) version: WireVersion,
}

/// The peers of a node.
#[derive(Default)]
pub(crate) struct Peers {
    sessions: BTreeMap<ReplicaId, SessionInfo>,
    links: BTreeMap<ReplicaId, Link>,
    /// Peers that are in a later configuration, with its id.
    ahead: BTreeMap<ReplicaId, u32>,
    pub(crate) statuses: PeerStatuses,
    pub(crate) clocks: Clocks,
    pub(crate) wal_latencies: Reports<Option<WalLatency>>,
    pub(crate) alarms: PeerAlarms,
    pub(crate) users: Reports<UsersFingerprint>,
    pub(crate) resources: Reports<Resources>,
    /// The members that each replica has not heard from recently.
    pub(crate) overdue: Reports<Vec<ReplicaId>>,
    /// The addresses that this replica and its peers have advertised. They outlast a session.
    pub(crate) addresses: BTreeMap<ReplicaId, Advertised>,
}

impl Peers {
    pub(crate) fn open(&mut self, peer: ReplicaId, session: SessionInfo) {
        self.sessions.insert(peer, session);
        self.links.remove(&peer);
        self.alarms.on_connect(peer);
        self.resources.forget(peer);
        self.users.forget(peer);
        self.overdue.forget(peer);
        self.clocks.forget(peer);
        self.wal_latencies.forget(peer);
    }

    pub(crate) fn close(&mut self, peer: ReplicaId) {
        self.sessions.remove(&peer);
        self.links.remove(&peer);
        self.statuses.lost(peer);
        self.alarms.on_disconnect(peer);
        self.users.forget(peer);
        self.overdue.forget(peer);
        self.clocks.forget(peer);
        self.wal_latencies.forget(peer);
    }

    /// Records what a peer advertises. If that is new, warns of settings that conflict with those of replica `own`.
    pub(crate) fn on_addresses(&mut self, own: ReplicaId, peer: ReplicaId, theirs: Advertised) {
        if self.addresses.get(&peer) != Some(&theirs) {
            for advice in self.addresses.get(&own).into_iter().flat_map(|ours| ours.conflicts(&theirs)) {
                tracing::warn!("clients may be unable to fail over between this replica and replica {peer}: {advice}");
            }
            self.addresses.insert(peer, theirs);
        }
    }

    /// Discards what a diverged peer has reported. It describes another history, so it must not make this replica
    /// believe that it is behind.
    pub(crate) fn forget_reports(&mut self, peer: ReplicaId) {
        self.statuses.forget(peer);
        self.ahead.remove(&peer);
    }

    pub(crate) fn session(&self, peer: ReplicaId) -> Option<&SessionInfo> {
        self.sessions.get(&peer)
    }

    /// Returns the measurements of the session with a peer.
    pub(crate) fn link(&mut self, peer: ReplicaId) -> &mut Link {
        self.links.entry(peer).or_default()
    }

    /// Returns the largest [window](Link::window) of any link, in bytes.
    pub(crate) fn widest_window(&self) -> usize {
        self.links.values().map(Link::window).max().unwrap_or(0)
    }

    /// Returns whether this is the current session with a peer.
    pub(crate) fn is_open(&self, peer: ReplicaId, session: SessionNumber) -> bool {
        self.session(peer).is_some_and(|open| open.number == session)
    }

    pub(crate) fn sessions(&self) -> impl Iterator<Item = (ReplicaId, SessionInfo)> {
        self.sessions.iter().map(|(peer, session)| (*peer, *session))
    }

    /// Returns the peers with an open session, ascending.
    pub(crate) fn connected(&self) -> impl ExactSizeIterator<Item = ReplicaId> {
        self.sessions.keys().copied()
    }

    /// Returns the next connected peer after `last` that matches the filter, wrapping around.
    pub(crate) fn next_after(&self, last: Option<ReplicaId>, filter: impl Fn(ReplicaId) -> bool) -> Option<ReplicaId> {
        self.connected().filter(|peer| filter(*peer)).min_by_key(|peer| (Some(*peer) <= last, *peer))
    }

    /// Records that a peer is in a later configuration.
    pub(crate) fn note_ahead(&mut self, peer: ReplicaId, configuration: u32) {
        self.ahead.insert(peer, configuration);
    }

    /// Records that this replica has switched to a configuration.
    pub(crate) fn note_switch(&mut self, own: u32) {
        self.ahead.retain(|_, configuration| *configuration > own);
    }

    /// Returns whether a peer is in a later configuration. It may have been added since, and be the only one with the
    /// state.
    pub(crate) fn is_ahead(&self, peer: ReplicaId) -> bool {
        self.ahead.contains_key(&peer)
    }

    /// Returns whether any peer is in a later configuration. This replica cannot commit until it has switched too.
    pub(crate) fn is_any_ahead(&self) -> bool {
        !self.ahead.is_empty()
    }
}
