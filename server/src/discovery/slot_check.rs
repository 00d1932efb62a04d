//! Decides whether a shard serves a request (C2): its keys and sharded channels must all be in one slot of this shard.
//!
//! The keys are those that the request [needs permission](Needs) for, so no command can reach a key that is not
//! checked. A request with invalid arguments has no effect anywhere. As in Valkey, it is still redirected by the key
//! positions in the command table. Ranges, counts and flushes name no key, and cover this shard.
//!
//! A cluster that only announces all slots tolerates what a shard would refuse, and counts it.

use super::shards::{Redirect, Shards};
use crate::activity::pubsub::Broker;
use crate::auth::needs::Needs;
use crate::redis::{self, CommandSpec, ConnectionRequest, LocalRequest, PubSubRequest, Request, SubscriptionKind};
use crate::statement::Statement;
use crate::util::log_limiter::LogLimiter;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skink_engine::command::family::sort::Lookup;
use skink_engine::command::{Action, Command, KeyspaceCommand, Plan};
use skink_engine::key::Space;
use skink_engine::key::slot::{Slot, hash_tag};
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use thiserror::Error;

/// The slots of some keys or sharded channels.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Slots {
    #[default]
    None,
    One(Slot),
    /// The first two.
    Several(Slot, Slot),
}

impl Slots {
    pub(crate) fn of(names: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Slots {
        names.into_iter().map(|name| Slots::One(Slot::of(name.as_ref()))).fold(Slots::None, Slots::and)
    }

    /// Returns the slots of the arguments that the command table lists as keys.
    pub(crate) fn of_arguments(spec: &CommandSpec, arguments: &[Bytes]) -> Slots {
        Slots::of(redis::listed_keys(spec, arguments))
    }

    pub(crate) fn and(self, later: Slots) -> Slots {
        match (self, later) {
            (Slots::None, _) => later,
            (Slots::One(first), Slots::One(other) | Slots::Several(other, _) | Slots::Several(_, other))
                if other != first =>
            {
                Slots::Several(first, other)
            }
            _ => self,
        }
    }

    pub(crate) fn first(self) -> Option<Slot> {
        match self {
            Slots::None => None,
            Slots::One(slot) | Slots::Several(slot, _) => Some(slot),
        }
    }
}

/// Why no shard serves a request. It is displayed as the error reply. Its encoding is part of the peer protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error, Serialize, Deserialize)]
#[error("{} {}", if *self == Violation::CrossSlot { "CROSSSLOT" } else { "ERR" }, self.reason())]
pub(crate) enum Violation {
    CrossSlot,
    OtherDatabase,
    SortBy,
    SortGet,
}

impl Violation {
    /// Returns the reply without its error code.
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::CrossSlot => "Keys in request don't hash to the same slot",
            Self::OtherDatabase => "DB index is out of range",
            Self::SortBy => {
                "BY option of SORT denied in Cluster mode when keys formed by the pattern may be in different slots."
            }
            Self::SortGet => {
                "GET option of SORT denied in Cluster mode when keys formed by the pattern may be in different slots."
            }
        }
    }
}

/// What a request touches.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Reach {
    pub(crate) slots: Slots,
    /// What it touches outside these slots.
    violation: Option<Violation>,
}

impl From<Slots> for Reach {
    fn from(slots: Slots) -> Reach {
        Reach { slots, violation: None }
    }
}

impl Reach {
    /// Returns the reach of a request, without that of its statements, its queued commands or its script's commands.
    pub(crate) fn of_request(spec: &CommandSpec, request: &Request<Plan>) -> Reach {
        let named = Reach::from(Slots::of(Needs::of_request(spec, request).named_keys()));
        named.and(match request {
            // A snapshot has the slots that the shard owned when it was taken, and checks its reads against those.
            Request::Connection(ConnectionRequest::Snapshot(_), _) => return Reach::default(),
            // The keys of a change may be of any slots.
            Request::Connection(ConnectionRequest::Point(_), _) => return Reach::default(),
            Request::Execute { command, .. } => Reach::besides_keys(command.command()),
            Request::Script { database, .. } => Reach::of_database(*database),
            Request::Connection(ConnectionRequest::Local(LocalRequest::Select(database)), _) => {
                Reach::of_database(*database)
            }
            Request::Connection(
                ConnectionRequest::Local(LocalRequest::PubSub(
                    PubSubRequest::Subscribe(SubscriptionKind::Shard, names)
                    | PubSubRequest::Unsubscribe(SubscriptionKind::Shard, names),
                )),
                _,
            ) => Slots::of(names).into(),
            Request::Connection(..) => Reach::default(),
        })
    }

    pub(crate) fn of_statement(statement: &Statement) -> Reach {
        match statement {
            Statement::Command { command, .. } => Reach::of_command(command),
            Statement::Search { search, .. } => Reach::of_database(search.database),
            Statement::Explain(inner) => Reach::of_statement(inner),
            _ => Reach::default(),
        }
    }

    pub(crate) fn of_command(command: &Command) -> Reach {
        Reach::from(Slots::of(Needs::default().and_keys_of(command).named_keys())).and(Reach::besides_keys(command))
    }

    pub(crate) fn and(self, later: Reach) -> Reach {
        Reach { slots: self.slots.and(later.slots), violation: self.violation.or(later.violation) }
    }

    /// Returns the same reach with other slots.
    pub(crate) fn in_slots(self, slots: Slots) -> Reach {
        Reach { slots, ..self }
    }

    /// Returns what a command touches besides the keys that it names.
    fn besides_keys(command: &Command) -> Reach {
        let of_part = |part: &Command| match &part.action {
            Action::Publish(message) if message.is_sharded => Slots::of([&message.channel]).into(),
            Action::Publish(_) => Reach::default(),
            Action::Sort(sort) if leaves_slot(&sort.by, &sort.key) => Reach::violating(Violation::SortBy),
            Action::Sort(sort) if sort.get.iter().any(|get| leaves_slot(get, &sort.key)) => {
                Reach::violating(Violation::SortGet)
            }
            Action::Keyspace(
                KeyspaceCommand::Copy { database: Some(other), .. } | KeyspaceCommand::Move { database: other, .. },
            ) if *other != part.database => Reach::violating(Violation::OtherDatabase),
            _ => Reach::of_database(part.database),
        };
        command.parts().iter().map(of_part).fold(Reach::default(), Reach::and)
    }

    fn of_database(database: Space) -> Reach {
        if database == Space::DEFAULT { Reach::default() } else { Reach::violating(Violation::OtherDatabase) }
    }

    fn violating(violation: Violation) -> Reach {
        Reach { slots: Slots::None, violation: Some(violation) }
    }
}

/// Returns whether a pattern of `SORT` can form a key in another slot than `key`'s.
fn leaves_slot(lookup: &Lookup, key: &[u8]) -> bool {
    matches!(lookup, Lookup::Key { prefix, .. } if hash_tag(prefix).is_none() || Slot::of(prefix) != Slot::of(key))
}

/// What happens to a request.
pub(crate) enum Verdict {
    Accept,
    /// It runs, but a shard would refuse it. Pass this to [`SlotCheck::count`].
    Tolerate(Violation),
    Redirect(Redirect),
    Refuse(Violation),
}

/// The tolerated requests of one kind.
#[derive(Default)]
struct Tolerated {
    count: AtomicU64,
    limiter: LogLimiter,
}

/// The check of a server that speaks the Redis Cluster protocol.
pub(crate) struct SlotCheck {
    shards: Arc<Shards>,
    cross_slot: Tolerated,
    other_database: Tolerated,
}

impl SlotCheck {
    pub(crate) fn new(shards: Arc<Shards>) -> SlotCheck {
        let (cross_slot, other_database) = Default::default();
        SlotCheck { shards, cross_slot, other_database }
    }

    pub(crate) fn is_shard(&self) -> bool {
        self.shards.ownership().is_shard()
    }

    pub(crate) fn judge(&self, Reach { slots, violation }: Reach) -> Verdict {
        let crossing = matches!(slots, Slots::Several(..)).then_some(Violation::CrossSlot);
        let own = self.shards.ownership();
        if crossing.is_some() && own.is_shard() {
            return Verdict::Refuse(Violation::CrossSlot);
        }
        if let Some(Err(redirect)) = slots.first().map(|slot| self.shards.check(&own, slot)) {
            return Verdict::Redirect(redirect);
        }
        match crossing.or(violation) {
            None => Verdict::Accept,
            Some(violation) if own.is_shard() => Verdict::Refuse(violation),
            Some(violation) => Verdict::Tolerate(violation),
        }
    }

    /// See [`Shards::check_no_pause`].
    pub(crate) fn check_no_pause(&self) -> Result<(), Redirect> {
        self.shards.check_no_pause()
    }

    /// Counts a tolerated request, and logs a sample of each kind.
    pub(crate) fn count(&self, violation: Violation, command: &str, client: impl Display) {
        let (tolerated, problem) = match violation {
            Violation::CrossSlot | Violation::SortBy | Violation::SortGet => {
                (&self.cross_slot, "its keys are in several slots; give them one hash tag")
            }
            Violation::OtherDatabase => (&self.other_database, "a shard has only database 0"),
        };
        let count = tolerated.count.fetch_add(1, Ordering::Relaxed) + 1;
        if tolerated.limiter.may_log() {
            tracing::warn!(%command, %client, count, "a shard would refuse this request: {problem}");
        }
    }

    /// Returns the fields of `INFO` that count the tolerated requests. A shard has none.
    pub(crate) fn info(&self) -> impl Iterator<Item = (&'static str, String)> {
        let fields = [("would_refuse_cross_slot", &self.cross_slot), ("would_refuse_database", &self.other_database)];
        let fields = fields.into_iter().filter(|_| !self.is_shard());
        fields.map(|(name, tolerated)| (name, tolerated.count.load(Ordering::Relaxed).to_string()))
    }

    /// Returns those of a client's sharded channels that another shard now serves. `checked_at` has the steps of the
    /// ownership at the previous call for that client, and is updated.
    pub(crate) fn moved<'a>(&self, channels: impl Iterator<Item = &'a Bytes>, checked_at: &mut u64) -> Vec<Bytes> {
        let own = self.shards.ownership();
        if std::mem::replace(checked_at, own.steps) == own.steps {
            return Vec::new();
        }
        // Until the target owns a released slot, it would send the subscriber back.
        let is_moving = |slot| own.current_move().is_some_and(|moving| moving.slots.contains(slot));
        let has_moved = |slot| !own.owns(slot) && !is_moving(slot);
        channels.filter(|channel| has_moved(Slot::of(channel))).cloned().collect()
    }

    /// Wakes the subscribers after each step of a move, so that they look for [moved](SlotCheck::moved) channels. This
    /// never returns.
    pub(crate) async fn watch_channels(&self, broker: &Broker) {
        loop {
            let steps = self.shards.ownership().steps;
            if broker.name_count(SubscriptionKind::Shard) > 0 {
                broker.wake_subscribers();
            }
            self.shards.step_after(steps).await;
        }
    }
}
