//! Compares state digests, which must be equal on all replicas at the same instance (S3).
//!
//! ```text
//! cut at a marker --> digest --> all peers; if a quorum has a different one: stop, and never restart on this directory
//! ```
//!
//! Replicas that were offline at a cut, or reach it late, take part too: the last digest is sent to every peer that
//! connects, and a differing digest is answered with the local one. After startup the last digest is that of the
//! checkpoint.

use super::divergence::mark_diverged;
use super::message::{PeerMessage, StateDigest};
use super::{Channel, Node};
use crate::paxos::{Configuration, ReplicaId};
use skink_engine::error::Fault;
use skink_engine::manifest::Manifest;
use skink_engine::position::Instance;
use std::collections::{BTreeMap, BTreeSet};

/// Number of digests kept for comparison.
const MAX_DIGESTS: usize = 16;

/// The recent digests of all replicas.
#[derive(Default)]
pub(super) struct StateDigests {
    own: BTreeMap<Instance, u64>,
    peers: BTreeMap<Instance, BTreeMap<ReplicaId, u64>>,
    has_news: bool,
    /// The configuration before the last stop sign, and its instance. Only those members took that cut; a new one has
    /// just a copy.
    ended: Option<(Configuration, Instance)>,
    /// The mismatches already logged: the instance, the peer, and whether a quorum agreed on a digest at that time.
    told: BTreeSet<(Instance, ReplicaId, bool)>,
}

impl StateDigests {
    /// Starts with the digest of the checkpoint loaded at startup.
    pub(super) fn at(manifest: &Manifest) -> StateDigests {
        let own = (manifest.instance > Instance::ZERO).then(|| (manifest.instance, manifest.digest()));
        StateDigests { own: own.into_iter().collect(), ..StateDigests::default() }
    }

    /// Records an executed stop sign.
    pub(super) fn note_end(&mut self, configuration: Configuration, at: Instance) {
        self.ended = Some((configuration, at));
    }

    /// Returns whether a peer was a member before the last stop sign.
    pub(super) fn has_cut_with(&self, peer: ReplicaId) -> bool {
        self.ended.as_ref().is_some_and(|(configuration, _)| configuration.has_member(peer))
    }

    /// Whether the latest comparison found a difference, and no majority for either state.
    pub(super) fn is_disputed(&self) -> bool {
        let latest = self.own.keys().rev().find(|instance| self.peers.contains_key(instance));
        let reported = |settled| self.told.iter().any(|(at, _, it)| Some(at) == latest && *it == settled);
        reported(false) && !reported(true)
    }

    /// Records a peer's digest. Returns whether it is new.
    fn note_peer(&mut self, peer: ReplicaId, digest: StateDigest) -> bool {
        let known = self.peers.entry(digest.instance).or_default().insert(peer, digest.digest);
        while self.peers.len() > MAX_DIGESTS {
            self.peers.pop_first();
        }
        self.has_news = true;
        known != Some(digest.digest)
    }

    /// Records the digest of a local cut if peers have cut at the same instance. After a hand-off in an idle cluster,
    /// no marker may follow for a long time.
    pub(super) fn note_local_digest(&mut self, digest: StateDigest) {
        if self.peers.contains_key(&digest.instance) {
            self.note_own(digest);
        }
    }

    fn note_own(&mut self, digest: StateDigest) {
        self.own.insert(digest.instance, digest.digest);
        while self.own.len() > MAX_DIGESTS {
            self.own.pop_first();
        }
        self.has_news = true;
    }
}

impl Node {
    /// Records and broadcasts the digest of a cut that all replicas take.
    pub(super) fn broadcast_digest(&mut self, digest: StateDigest) {
        self.digests.note_own(digest);
        let peers: Vec<ReplicaId> = self.sessions.keys().copied().collect();
        for peer in peers {
            self.send(peer, Channel::Control, &PeerMessage::Digest(digest));
        }
    }

    /// Handles a peer's digest. A differing one is answered with the local digest, which the peer may lack. Only new
    /// digests are answered, so two replicas do not reply to each other forever.
    pub(super) fn on_peer_digest(&mut self, peer: ReplicaId, digest: StateDigest) {
        let (is_new, instance) = (self.digests.note_peer(peer, digest), digest.instance);
        if let Some(own) = self.digests.own.get(&instance).copied().filter(|own| is_new && *own != digest.digest) {
            self.send(peer, Channel::Control, &PeerMessage::Digest(StateDigest { instance, digest: own }));
        }
    }

    /// Sends the last digest to a newly connected peer, which may have been offline at that cut.
    pub(super) fn send_last_digest(&mut self, peer: ReplicaId) {
        if let Some((&instance, &digest)) = self.digests.own.last_key_value() {
            self.send(peer, Channel::Control, &PeerMessage::Digest(StateDigest { instance, digest }));
        }
    }

    /// Checks that states are equal at the same instance (S3). Stops this node if a quorum has a different digest.
    pub(super) fn compare_digests(&mut self) -> Result<(), Fault> {
        if !std::mem::take(&mut self.digests.has_news) {
            return Ok(());
        }
        let configuration = self.protocol.configuration();
        let StateDigests { own, peers, told, ended, .. } = &mut self.digests;
        told.retain(|(instance, ..)| own.contains_key(instance));
        // Skip earlier configurations: a minority of a larger one could pass for a quorum of this one.
        for (instance, own) in own.range(configuration.start()..) {
            let Some(peers) = peers.get_mut(instance) else { continue };
            let voters = ended.as_ref().filter(|(_, at)| at == instance).map_or(configuration, |(before, _)| before);
            let majority = voters.majority();
            peers.retain(|peer, _| voters.has_member(*peer));
            let mut votes: BTreeMap<u64, usize> = BTreeMap::from([(*own, 1)]);
            peers.values().for_each(|digest| *votes.entry(*digest).or_default() += 1);
            let right = votes.iter().find(|(_, count)| **count >= majority).map(|(digest, _)| *digest);
            if let Some(right) = right.filter(|right| right != own) {
                let why = format!(
                    "this replica's state differs from that of a majority at instance {instance} (local {own:016x}, \
                     majority {right:016x}); stopping to avoid wrong answers. Restart it with an empty data directory \
                     to fetch the state from its peers, and keep this directory for diagnosis"
                );
                return Err(mark_diverged(&self.engine, why));
            }
            for (peer, digest) in peers.iter().filter(|(_, digest)| *digest != own) {
                if !told.insert((*instance, *peer, right.is_some())) {
                    continue;
                }
                match right {
                    Some(_) => {
                        tracing::error!(%peer, %instance, "S3: the peer's state differs from that of a majority")
                    }
                    None => tracing::error!(
                        %peer,
                        %instance,
                        own = format!("{own:016x}"),
                        theirs = format!("{digest:016x}"),
                        "S3: the local state differs from the peer's, and no state has a majority yet; if this \
                         persists, stop the replicas, run `skink verify` on each data directory, then restore a backup \
                         or restart the faulty replica with an empty directory"
                    ),
                }
            }
        }
        Ok(())
    }
}
