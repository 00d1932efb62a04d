//! Digests of the state, which must be the same on all replicas at the same instance (S3).
//!
//! ```text
//! a cut at a marker --> digest --> all: does a majority have another one? stop, and never start on this directory again
//! ```
//!
//! Who was away at a cut, or gets there late, is told too: the last digest goes to whoever comes, and one that differs is
//! answered with one's own. After a start the last digest is that of the checkpoint.

use super::divergence::mark_diverged;
use super::message::{PeerMessage, StateDigest};
use super::{Channel, Node};
use crate::paxos::{Configuration, ReplicaId};
use skink_engine::error::Fault;
use skink_engine::manifest::Manifest;
use skink_engine::position::Instance;
use std::collections::{BTreeMap, BTreeSet};

/// Digests that are kept to be compared.
const MAX_DIGESTS: usize = 16;

/// The last digests of all.
#[derive(Default)]
pub(super) struct StateDigests {
    own: BTreeMap<Instance, u64>,
    peers: BTreeMap<Instance, BTreeMap<ReplicaId, u64>>,
    has_news: bool,
    /// The members before the last stop sign, and its instance. The cut there is theirs: one that comes in has only a copy.
    ended: Option<(Configuration, Instance)>,
    /// Where and from whose digests the own one differs, and whether it was that of a majority when it was said.
    told: BTreeSet<(Instance, ReplicaId, bool)>,
}

impl StateDigests {
    /// At a start from this checkpoint.
    pub(super) fn at(manifest: &Manifest) -> StateDigests {
        let own = (manifest.instance > Instance::ZERO).then(|| (manifest.instance, manifest.digest()));
        StateDigests { own: own.into_iter().collect(), ..StateDigests::default() }
    }

    /// A stop sign is executed.
    pub(super) fn note_end(&mut self, configuration: Configuration, at: Instance) {
        self.ended = Some((configuration, at));
    }

    /// Whether a peer was a member before the last stop sign.
    pub(super) fn has_cut_with(&self, peer: ReplicaId) -> bool {
        self.ended.as_ref().is_some_and(|(configuration, _)| configuration.has_member(peer))
    }

    /// Whether the latest comparison found a difference, and no majority for either state.
    pub(super) fn is_disputed(&self) -> bool {
        let latest = self.own.keys().rev().find(|instance| self.peers.contains_key(instance));
        let reported = |settled| self.told.iter().any(|(at, _, it)| Some(at) == latest && *it == settled);
        reported(false) && !reported(true)
    }

    /// Whether it was not known.
    fn note_peer(&mut self, peer: ReplicaId, digest: StateDigest) -> bool {
        let known = self.peers.entry(digest.instance).or_default().insert(peer, digest.digest);
        while self.peers.len() > MAX_DIGESTS {
            self.peers.pop_first();
        }
        self.has_news = true;
        known != Some(digest.digest)
    }

    /// Of a cut of this replica alone. Where the others have cut there, too, no marker may follow for long: it was handed their state, and nobody writes.
    pub(super) fn note_alone(&mut self, digest: StateDigest) {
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
    /// Of a cut that all make.
    pub(super) fn tell_digest(&mut self, digest: StateDigest) {
        self.digests.note_own(digest);
        let peers: Vec<ReplicaId> = self.sessions.keys().copied().collect();
        for peer in peers {
            self.send(peer, Channel::Control, &PeerMessage::Digest(digest));
        }
    }

    /// A peer's digest came. One that differs is answered: the peer may not have the own one. As only what is new is, two that
    /// differ don't answer each other for ever.
    pub(super) fn digest_heard(&mut self, peer: ReplicaId, digest: StateDigest) {
        let (is_new, instance) = (self.digests.note_peer(peer, digest), digest.instance);
        if let Some(own) = self.digests.own.get(&instance).copied().filter(|own| is_new && *own != digest.digest) {
            self.send(peer, Channel::Control, &PeerMessage::Digest(StateDigest { instance, digest: own }));
        }
    }

    /// A peer is there: at the last cut it may have been away.
    pub(super) fn send_last_digest(&mut self, peer: ReplicaId) {
        if let Some((&instance, &digest)) = self.digests.own.last_key_value() {
            self.send(peer, Channel::Control, &PeerMessage::Digest(StateDigest { instance, digest }));
        }
    }

    /// S3: states are equal at the same instance. Where a majority has another one than this node, it stops.
    pub(super) fn compare_digests(&mut self) -> Result<(), Fault> {
        if !std::mem::take(&mut self.digests.has_news) {
            return Ok(());
        }
        let configuration = self.protocol.configuration();
        let StateDigests { own, peers, told, ended, .. } = &mut self.digests;
        told.retain(|(instance, ..)| own.contains_key(instance));
        // What other members said, who were more, may be a majority of these.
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
                    "this replica's state differs from that of a majority at instance {instance} ({own:016x}, theirs is \
                     {right:016x}): it stops so that it gives no wrong answers; start it with an empty data directory to \
                     get the state from the others, and keep this one to find out why"
                );
                return Err(mark_diverged(&self.engine, why));
            }
            for (peer, digest) in peers.iter().filter(|(_, digest)| *digest != own) {
                if !told.insert((*instance, *peer, right.is_some())) {
                    continue;
                }
                match right {
                    Some(_) => {
                        tracing::error!(%peer, %instance, "S3: the replica's state differs from that of a majority")
                    }
                    None => tracing::error!(
                        %peer,
                        %instance,
                        own = format!("{own:016x}"),
                        theirs = format!("{digest:016x}"),
                        "S3: the state here differs from the replica's, and as yet none is that of a majority; if that stays \
                         so, stop the replicas, run `skink verify` on each data directory, and restore a backup, or start \
                         the one that is wrong with an empty directory"
                    ),
                }
            }
        }
        Ok(())
    }
}
