//! The state behind the Redis Cluster protocol: which shard serves each slot, and where its clients should connect.

use crate::config::{Shard, ShardMap, ShardMapError, Sharding};
use crate::util::hot_reload::FileContents;
use skink_engine::engine::Engine;
use skink_engine::key::slot::{Slot, SlotSet};
use skink_replication::runtime::ShardOptions;
use skink_replication::types::address::Endpoint;
use thiserror::Error;

/// Why this server does not serve a slot. It is displayed as the error reply.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum Redirect {
    /// Another shard serves it.
    #[error("MOVED {0} {host}:{port}", host = .1.host, port = .1.port)]
    Moved(Slot, Endpoint),
    /// No shard is known to serve it.
    #[error("CLUSTERDOWN Hash slot not served")]
    Down,
}

/// What this server knows about all shards.
pub(crate) struct Shards {
    own: Option<SlotSet>,
    map: Option<ShardMap>,
}

impl Shards {
    pub(crate) fn open(sharding: &Sharding) -> Result<Shards, ShardMapError> {
        let map = sharding.map().map(|path| ShardMap::read(path, &mut FileContents::default())).transpose()?;
        Ok(Shards { own: None, map })
    }

    /// Returns the settings with which the replica of this shard starts.
    pub(crate) fn options(&self, name: &str) -> ShardOptions {
        ShardOptions { name: name.into(), entry: self.map.as_ref().and_then(|map| map.named(name)).map(Shard::entry) }
    }

    /// Takes this shard's slots from its state, once the replica has started.
    pub(crate) fn serving(self, engine: &Engine) -> Shards {
        Shards { own: engine.slots().copied(), ..self }
    }

    /// Returns this shard's slots, or `None` if the cluster is not a shard and only announces all slots.
    pub(crate) fn own_slots(&self) -> Option<&SlotSet> {
        self.own.as_ref()
    }

    /// Returns whether this server may accept requests for a slot.
    pub(crate) fn check(&self, slot: Slot) -> Result<(), Redirect> {
        if self.own_slots().is_none_or(|own| own.contains(slot)) { Ok(()) } else { Err(self.redirect(slot)) }
    }

    /// Returns the answer to a request for a slot that this server does not serve.
    pub(crate) fn redirect(&self, slot: Slot) -> Redirect {
        match self.map.as_ref().map(|map| map.owner(slot)).filter(|owner| Some(owner.slots) != self.own) {
            Some(owner) => Redirect::Moved(slot, owner.servers[0].endpoint()),
            None => Redirect::Down,
        }
    }
}
