//! The state behind the Redis Cluster protocol: which shard serves each slot, and where its clients should connect.
//!
//! ```text
//! this cluster's slots and state --------------------.
//!                                                    +--> a slot's owner --> MOVED, and the replies to CLUSTER
//! shard map --> a poller per other shard --> Remote -'
//! ```
//!
//! | Slot | Owner | A request gets |
//! | --- | --- | --- |
//! | Not this cluster's | The shard in the map | `MOVED` |
//! | This cluster's before it was replaced, once polls show that the shard in the map serves it | That shard | `MOVED` |
//! | This cluster's otherwise | This cluster | Its reply, or `CLUSTERDOWN` unless the cluster is active |
//!
//! If polls show that another shard serves slots for which this cluster is active, one of the two has the wrong data.
//! Neither can tell which, so this cluster refuses those slots (P1).

mod fetcher;
pub(crate) mod files;
pub(crate) mod link;
mod poller;
mod remote;
mod reply;
mod report;

use super::failover::cut_off_refusal;
use super::topology::{RedisRole, Topology};
use crate::activity::pubsub::Broker;
use crate::activity::pubsub::backlog::Start;
use crate::config::{Shard, ShardMap, Sharding};
use crate::proxy::errors::refusal_text;
use crate::redis::ClusterQuery;
use crate::resp::Frame;
use crate::util::hot_reload::HotReloaded;
use crate::util::log_limiter::LogLimiter;
use fetcher::Fetcher;
use files::ShardFiles;
use parking_lot::RwLock;
use poller::{POLL_INTERVAL, PollOutcome, Poller};
use remote::{Contact, Remote};
use reply::Listing;
use report::{Member, Report};
use skink_engine::command::ShardState;
use skink_engine::key::slot::{Slot, SlotRange, SlotSet};
use skink_replication::runtime::Replica;
use skink_replication::types::address::Endpoint;
use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use thiserror::Error;
use tokio::task::JoinSet;

/// Why this server does not serve a slot. It is displayed as the error reply.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum Redirect {
    /// Another shard serves it.
    #[error("MOVED {0} {host}:{port}", host = .1.host, port = .1.port)]
    Moved(Slot, Endpoint),
    /// No shard is known to serve it.
    #[error("CLUSTERDOWN Hash slot not served")]
    Down,
    /// Both this cluster and another shard are active for it.
    #[error("CLUSTERDOWN Another shard serves this slot too; see the alarm shard_overlap in `skink status`")]
    Contested,
}

/// What an operator should know about the other shards.
pub(crate) struct Problems {
    /// Why the map is not the one in its file, or is out of date.
    pub(crate) map: Option<String>,
    /// The name of each other shard that clients are sent to or will be, and why polling it or fetching its
    /// messages fails, if it does.
    pub(crate) polls: Vec<(String, Option<String>)>,
}

/// The map in use, divided into this cluster's entry and the others.
#[derive(Default)]
struct Entries {
    own: Option<Shard>,
    remotes: Vec<Remote>,
    /// Why fetching a shard's messages fails, by its name.
    fetch_errors: BTreeMap<String, String>,
}

/// What this server knows about all shards.
pub(crate) struct Shards {
    pub(crate) files: ShardFiles,
    replica: Arc<Replica>,
    name: Option<String>,
    own: Option<SlotSet>,
    entries: RwLock<Entries>,
    /// Whether any remote supersedes this cluster. It lets [`Shards::check`] skip the lock.
    is_superseded: AtomicBool,
}

impl Shards {
    pub(crate) fn new(sharding: &Sharding, files: ShardFiles, replica: Arc<Replica>) -> Shards {
        let (name, map) = (sharding.name(), files.map.as_ref().map(HotReloaded::get));
        let own = replica.engine().slots().copied();
        let (entries, is_superseded) = Default::default();
        let shards = Shards { files, replica, name: name.map(String::from), own, entries, is_superseded };
        map.iter().for_each(|map| shards.install(map));
        shards
    }

    /// Returns this shard's slots, or `None` if the cluster is not a shard and only announces all slots.
    pub(crate) fn own_slots(&self) -> Option<&SlotSet> {
        self.own.as_ref()
    }

    /// Returns this cluster's part in a split, as far as this replica has executed the log.
    pub(crate) fn state(&self) -> ShardState {
        self.replica.engine().store().shard_state()
    }

    /// Returns whether this server may accept requests for a slot. An active cluster that accepts them takes no lock.
    pub(crate) fn check(&self, slot: Slot) -> Result<(), Redirect> {
        if self.state() != ShardState::Active || !self.announced_slots().contains(slot) {
            return Err(self.redirect(slot));
        }
        let is_rival = |remote: &Remote| remote.supersedes() && remote.shard.slots.contains(slot);
        if self.is_superseded.load(Ordering::Relaxed) && self.entries.read().remotes.iter().any(is_rival) {
            return Err(Redirect::Contested);
        }
        Ok(())
    }

    /// Returns whether [`Shards::check`] is sure to redirect none of this cluster's slots.
    pub(crate) fn keeps_all_slots(&self) -> bool {
        !matches!(self.state(), ShardState::Replaced(_))
    }

    /// Returns the answer to a request for a slot that this server does not serve.
    pub(crate) fn redirect(&self, slot: Slot) -> Redirect {
        let entries = self.entries.read();
        // A map that gives this shard's name the wrong slots would send clients back here.
        let is_other = |it: &&Remote| it.state().is_some() || self.name.as_ref() != Some(&it.shard.name);
        let owner = self.owner(&entries, slot).map(|index| &entries.remotes[index]).filter(is_other);
        owner.map_or(Redirect::Down, |owner| Redirect::Moved(slot, owner.primary()))
    }

    fn announced_slots(&self) -> &SlotSet {
        self.own_slots().unwrap_or(&SlotSet::ALL)
    }

    /// Returns the index of the remote that owns a slot, if one does.
    fn owner(&self, entries: &Entries, slot: Slot) -> Option<usize> {
        let index = entries.remotes.iter().position(|remote| remote.shard.slots.contains(slot))?;
        let is_own = self.announced_slots().contains(slot);
        let has_moved = matches!(self.state(), ShardState::Replaced(_)) && entries.remotes[index].supersedes();
        (!is_own || has_moved).then_some(index)
    }

    /// Returns the reply to a subcommand of `CLUSTER`. `local_ip` is the address at which the client reached this
    /// machine.
    pub(crate) fn answer(&self, query: ClusterQuery, local_ip: Option<IpAddr>) -> Frame {
        let topology = Topology::of(&self.replica);
        let (serving, myself) = (topology.serving(), topology.own().get());
        let is_serving = !serving.is_empty();
        let members = serving.into_iter().map(|(id, address)| Member { replica: id.get(), address: address.clone() });
        let mut members: Vec<_> = members.collect();
        // Clients expect `CLUSTER NODES` to have the answering node, even if it does not serve.
        if !is_serving || query == ClusterQuery::Nodes && members.iter().all(|member| member.replica != myself) {
            members.extend(topology.own_address().map(|it| Member { replica: myself, address: it.clone() }));
        }
        let listings = |members| self.listings(members, myself, local_ip);
        match query {
            ClusterQuery::MyId => Frame::bulk(self.own_listing(members).id(myself)),
            ClusterQuery::Info => reply::info(&listings(members), is_serving),
            _ if !is_serving => Frame::error(refusal_text(&cut_off_refusal())),
            ClusterQuery::Slots => reply::slots(&listings(members)),
            ClusterQuery::Shards => reply::shards(&listings(members)),
            ClusterQuery::Nodes => reply::nodes(&listings(members)),
            ClusterQuery::MyShard => {
                let name = self.name.clone().filter(|_| self.own.is_some());
                Frame::bulk(Report { name, slots: *self.announced_slots(), state: self.state(), members }.encode())
            }
        }
    }

    fn own_listing(&self, members: Vec<Member>) -> Listing {
        Listing::new(self.name.as_deref().unwrap_or_default(), self.announced_slots(), members)
    }

    /// Lists this cluster, which has these members, and the other shards that own slots.
    fn listings(&self, mut members: Vec<Member>, myself: u8, local_ip: Option<IpAddr>) -> Vec<Listing> {
        let entries = self.entries.read();
        for member in members.iter_mut().filter(|member| member.has_wildcard()) {
            match (&entries.own, local_ip) {
                // The other shards name this address too.
                (Some(own), _) => member.address = own.servers[0].endpoint(),
                (None, Some(ip)) => member.address.host = ip.to_string(),
                (None, None) => {}
            }
        }
        let mut own = self.own_listing(members);
        own.myself = Some(myself);
        let mut others = Vec::from_iter(entries.remotes.iter().map(|remote| {
            let mut listing = Listing::new(&remote.shard.name, &remote.shard.slots, remote.members());
            listing.is_unreachable = matches!(remote.contact, Contact::Lost(_));
            listing
        }));
        // The owner can change only where a range of some shard begins or ends.
        let sets = entries.remotes.iter().map(|remote| &remote.shard.slots).chain([self.announced_slots()]);
        let edges = sets.flat_map(SlotSet::ranges).flat_map(|range| [range.first.get(), range.last.get() + 1]);
        let mut edges: Vec<u16> = edges.collect();
        edges.sort_unstable();
        edges.dedup();
        for (first, last) in edges.windows(2).filter_map(|pair| Slot::new(pair[0]).zip(Slot::new(pair[1] - 1))) {
            let ranges = &mut self.owner(&entries, first).map_or(&mut own, |index| &mut others[index]).ranges;
            match ranges.last_mut() {
                Some(range) if range.last.get() + 1 == first.get() => range.last = last,
                _ => ranges.push(SlotRange { first, last }),
            }
        }
        others.retain(|listing| !listing.ranges.is_empty());
        others.push(own);
        // Every server lists the shards in the same order.
        others.sort_by_key(|listing| listing.ranges.first().map(|range| range.first));
        others
    }

    /// Returns whether clients are sent to a remote, or wait for it. Otherwise it is a part of a split that has not
    /// begun, and need not exist yet.
    fn needs(&self, remote: &Remote) -> bool {
        self.state() != ShardState::Active || !self.announced_slots().includes(&remote.shard.slots)
    }

    /// Returns what is wrong with the map and the polls.
    pub(crate) fn problems(&self) -> Problems {
        let entries = self.entries.read();
        let Entries { remotes, fetch_errors, .. } = &*entries;
        let replaced = remotes.iter().find(|remote| matches!(remote.state(), Some(ShardState::Replaced(_))));
        let outdated = || replaced.map(|it| format!("shard {} has been split: install the new map", it.shard.name));
        let poll = |remote: &Remote| match &remote.contact {
            Contact::Lost(error) => (remote.shard.name.clone(), Some(error.clone())),
            Contact::Awaited | Contact::Established => {
                (remote.shard.name.clone(), fetch_errors.get(&remote.shard.name).cloned())
            }
        };
        Problems {
            map: self.files.map.as_ref().and_then(HotReloaded::error).or_else(outdated),
            polls: remotes.iter().filter(|remote| self.needs(remote)).map(poll).collect(),
        }
    }

    /// Describes a shard that has taken over slots for which this cluster is active too, if there is one.
    pub(crate) fn overlap(&self) -> Option<String> {
        let entries = self.entries.read();
        let rival = entries.remotes.iter().find(|remote| remote.supersedes() && self.state() == ShardState::Active)?;
        let Shard { name, slots, .. } = &rival.shard;
        Some(format!("shard {name} serves slots {slots}, of which this cluster has some too; this server refuses them"))
    }

    /// Blocks, for a limited time, until the shards that the map gives this cluster's slots to have been polled.
    /// Otherwise a cluster that was restored from before its split would accept writes after each start.
    pub(crate) fn wait_for_successors(&self) {
        let deadline = Instant::now() + 2 * link::OPEN_TIMEOUT;
        let is_awaited =
            |it: &Remote| it.contact == Contact::Awaited && it.shard.slots.overlaps(self.announced_slots());
        while self.entries.read().remotes.iter().any(is_awaited) && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL / 10);
        }
    }

    /// Follows the map, polls its other shards and fetches their messages. Runs until the event loop ends.
    pub(crate) async fn watch(self: Arc<Self>, broker: Arc<Broker>) {
        let Some(file) = &self.files.map else { return };
        let mut cursors = HashMap::<String, Rc<Cell<Option<Start>>>>::new();
        loop {
            let map = file.get();
            self.install(&map);
            // Dropping the set ends its tasks, which is before their indexes change.
            let mut pollers = JoinSet::new();
            cursors.retain(|name, _| map.named(name).is_some());
            for (index, remote) in self.entries.read().remotes.iter().enumerate() {
                let cursor = Rc::clone(cursors.entry(remote.shard.name.clone()).or_default());
                pollers.spawn_local(Arc::clone(&self).poll(index));
                pollers.spawn_local(Arc::clone(&self).fetch_messages(index, Arc::clone(&broker), cursor));
            }
            while Arc::ptr_eq(&file.get(), &map) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    fn install(&self, map: &ShardMap) {
        let is_own = |shard: &&Shard| self.name.as_ref() == Some(&shard.name) && self.own == Some(shard.slots);
        self.update(|entries| {
            let others = map.shards().iter().filter(|shard| !is_own(shard));
            let remotes = others.map(|shard| Remote::new(shard, &entries.remotes)).collect();
            *entries = Entries { own: map.shards().iter().find(is_own).cloned(), remotes, ..Entries::default() };
        });
    }

    fn update(&self, change: impl FnOnce(&mut Entries)) {
        let mut entries = self.entries.write();
        change(&mut entries);
        self.is_superseded.store(entries.remotes.iter().any(Remote::supersedes), Ordering::Relaxed);
    }

    /// Passes the messages of the remote with this index to the broker, while that has subscribers.
    async fn fetch_messages(self: Arc<Self>, index: usize, broker: Arc<Broker>, cursor: Rc<Cell<Option<Start>>>) {
        let (shard, limiter) = (self.entries.read().remotes[index].shard.name.clone(), LogLimiter::default());
        let (mut fetcher, mut has_failed) = (Fetcher::new(&self.files.connector, &broker, &shard, &cursor), false);
        while self.name.as_ref() != Some(&shard) {
            if has_failed && !broker.needs_fetches() {
                self.update(|entries| _ = entries.fetch_errors.remove(&shard));
            }
            fetcher.await_subscriber().await;
            let remote = self.entries.read().remotes[index].clone();
            // The polls find out when it is back, and retry a wrong password only rarely.
            if remote.contact != Contact::Established {
                tokio::time::sleep(POLL_INTERVAL / 4).await;
                continue;
            }
            let result = fetcher.fetch(remote.members().into_iter().map(|member| member.address).collect()).await;
            if std::mem::replace(&mut has_failed, result.is_err()) {
                self.update(|entries| _ = entries.fetch_errors.remove(&shard));
            }
            if let Err(error) = result {
                let error =
                    format!("cannot fetch the messages of shard {shard} for this server's subscribers: {error}");
                if limiter.may_log() {
                    tracing::warn!("{error}");
                }
                self.update(|entries| _ = entries.fetch_errors.insert(shard.clone(), error));
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns this cluster's name in the map, if it has one.
    pub(crate) fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Returns this server's role for Redis Cluster clients.
    pub(crate) fn role(&self) -> RedisRole {
        Topology::of(&self.replica).cluster_role()
    }

    /// Keeps the remote with this index up to date.
    async fn poll(self: Arc<Self>, index: usize) {
        let mut remote = self.entries.read().remotes[index].clone();
        let mut poller = Poller::new(&self.files.connector, remote.shard.servers[0].endpoint());
        let (shard, limiter) = (remote.shard.name.clone(), LogLimiter::default());
        loop {
            match poller.poll(&remote).await {
                PollOutcome::Unchanged => {}
                PollOutcome::Changed(report) => {
                    let (primary, state) = (&report.members[0].address, report.state);
                    let was_known = remote.contact == Contact::Established && remote.state() == Some(state);
                    if !was_known || remote.primary() != *primary {
                        tracing::info!(shard, %primary, state = state.name(), "status of another shard received");
                    }
                    remote.record(report, self.announced_slots());
                    self.update(|entries| entries.remotes[index] = remote.clone());
                }
                PollOutcome::Failed(error) => {
                    if limiter.may_log() && self.needs(&remote) {
                        tracing::warn!("cannot poll shard {shard}, so its last known primary stays in use: {error}");
                    }
                    // The operator ends an overlap by stopping the other shard and reloading the map.
                    if remote.contact == Contact::Awaited && self.state() == ShardState::Active {
                        remote.forget_overlap();
                    }
                    remote.contact = Contact::Lost(error);
                    self.update(|entries| entries.remotes[index] = remote.clone());
                }
            }
            tokio::time::sleep(poller.pause()).await;
        }
    }
}
