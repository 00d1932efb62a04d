//! Publish and subscribe: takes messages from the replica to the connections that subscribe to them.
//!
//! ```text
//! replica thread --notice--> inbox ----routing, on an IO thread----> Registry --> a queue for each subscriber
//!                                                                       ^                  |
//!                                                        connection: Subscriptions <-------'
//! ```
//!
//! The replica thread only appends to the inbox, so subscribers and their patterns cannot delay it. Every queue is
//! bounded, and a subscriber that would miss a message is disconnected instead. A *gap* stands for missed messages.
//!
//! A shard also keeps a [backlog] of its messages. The servers of other shards [fetch](exchange) from it for their own
//! subscribers. This backlog is unrelated to that of the log.
//!
//! `Broker` also counts the receivers of a `PUBLISH`, for which each replica reports a *census* of its subscriptions.
//! A *survey* asks the other replicas about their subscriptions, to answer `PUBSUB`. Both travel outside the log.

pub(crate) mod backlog;
pub(crate) mod exchange;
mod horizon;
pub(crate) mod interest;
pub(crate) mod registry;
pub(crate) mod remote;
pub(crate) mod subscriptions;
pub(crate) mod survey;
#[cfg(test)]
mod tests;

pub(crate) use survey::MAX_NOTE_BYTES;

use super::cache::CacheUse;
use super::health::{Health, HealthReports};
use super::reports::Reports;
use crate::redis::{Shape, SubscriptionKind};
use backlog::Backlog;
use bytes::Bytes;
use horizon::HorizonTracker;
use parking_lot::Mutex;
use registry::{Loss, PubSubLimits, Registry};
use remote::{Census, Remote};
use skink_engine::command::{Command, MAX_CHANNEL_LEN, MAX_WORK, Message};
use skink_engine::engine::Published;
use skink_engine::env::memory::MemoryBudget;
use skink_engine::position::Instance;
use skink_replication::runtime::{Notice, Replica};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use subscriptions::Subscriptions;
use survey::Surveys;
use thiserror::Error;
use tokio::sync::{Notify, oneshot};

const LIMITS: PubSubLimits =
    PubSubLimits { subscriptions: 1 << 18, name_len: MAX_CHANNEL_LEN, queue_bytes: 32 << 20, total_bytes: 256 << 20 };
/// The bytes in the inbox beyond which this replica's publishers wait. With keyspace notifications, all writes do.
const BUSY_INBOX_BYTES: usize = 1 << 20;
/// The bytes in the inbox beyond which messages become a gap. Those of one instance do not count, so that no single
/// request disconnects every subscriber.
const MAX_INBOX_BYTES: usize = 128 << 20;
/// The bytes of recent messages that a shard keeps for the others, before they are scaled to the memory budget.
const MAX_BACKLOG_BYTES: usize = 64 << 20;
/// How long routing runs before the connections of its thread have a turn.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// Matching the messages of a command would take more than [`MAX_WORK`].
#[derive(Debug, Error)]
#[error(
    "the transaction has too many messages to match with all patterns, so it had no effect; publish fewer at a time"
)]
pub(crate) struct TooManyMessages;

enum Event {
    Message(Instance, Message),
    /// Messages up to the first instance may be missing, so earlier subscribers are disconnected. The second instance
    /// is the same bound for the messages of `PUBLISH` alone, without keyspace notifications. It is for the backlog.
    Gap(Instance, Instance),
    /// Dropped once the earlier events are handled.
    Marker(oneshot::Sender<()>),
}

impl Event {
    fn size(&self) -> usize {
        match self {
            Event::Message(_, message) => message.size(),
            Event::Gap(..) | Event::Marker(_) => 0,
        }
    }
}

#[derive(Default)]
struct Inbox {
    events: VecDeque<Event>,
    bytes: usize,
    /// The latest instance, and the bytes of its messages.
    latest: (Instance, usize),
    /// An upper bound on the bytes that any one instance has in `events`. The limit of the inbox is raised by this.
    largest: usize,
}

impl Inbox {
    fn push(&mut self, event: Event) {
        if let Event::Message(instance, _) = event {
            if self.bytes > MemoryBudget::of_process().scale(MAX_INBOX_BYTES) + self.largest {
                // Every subscriber must go, so routing the inbox would only delay that.
                self.events.retain(|event| matches!(event, Event::Marker(_)));
                self.bytes = 0;
                self.largest = 0;
                return self.events.push_front(Event::Gap(instance, instance));
            }
            let earlier = if self.latest.0 == instance { self.latest.1 } else { 0 };
            self.latest = (instance, earlier + event.size());
            self.largest = self.largest.max(self.latest.1);
        }
        self.bytes += event.size();
        self.events.push_back(event);
    }

    fn pop(&mut self) -> Option<Event> {
        let event = self.events.pop_front()?;
        self.bytes -= event.size();
        self.largest = self.largest.min(self.bytes);
        Some(event)
    }
}

/// The subscriptions of the data port, and the messages on their way to them.
pub(crate) struct Broker {
    registry: Arc<Mutex<Registry>>,
    /// The subscriptions at the other replicas of this cluster, which the reply to `PUBLISH` counts too.
    remote: Mutex<Remote>,
    inbox: Mutex<Inbox>,
    /// Follows the size of the inbox, so that writes need not lock it.
    is_busy: AtomicBool,
    has_events: Notify,
    surveys: Surveys,
    /// `None` unless the server speaks the Redis Cluster protocol.
    backlog: Option<Mutex<Backlog>>,
    has_backlog_grown: Notify,
    has_subscribed: Notify,
    /// Tells whether this replica is recent enough for a subscription to begin without a read barrier.
    pub(crate) horizon: HorizonTracker,
    /// What each replica last reported of its disk, memory and load, in a *note*: a message outside the log.
    pub(crate) reports: Reports,
    /// The use of the cache, which includes the reads that other replicas report in notes.
    pub(crate) cache: CacheUse,
}

impl Broker {
    /// Creates the broker that listens to `replica`.
    pub(crate) fn attach(replica: &Replica, keeps_backlog: bool) -> Arc<Broker> {
        let limits = PubSubLimits { total_bytes: MemoryBudget::of_process().scale(LIMITS.total_bytes), ..LIMITS };
        let (registry, surveys) = (Registry::shared(limits), Surveys::new());
        let (remote, inbox, is_busy, has_events, has_backlog_grown, has_subscribed, horizon) = Default::default();
        let (store, replayed) = (replica.engine().store(), replica.status().own().map(|own| own.durable));
        let backlog = keeps_backlog.then(|| {
            let max_bytes = MemoryBudget::of_process().scale(MAX_BACKLOG_BYTES);
            Mutex::new(Backlog::new(
                replica.engine().format().shape.cluster,
                max_bytes,
                Instance::ZERO,
                replayed.unwrap_or_default(),
            ))
        });
        let broker = Arc::new(Broker {
            registry,
            remote,
            inbox,
            is_busy,
            has_events,
            surveys,
            backlog,
            has_backlog_grown,
            has_subscribed,
            horizon,
            reports: Reports::default(),
            cache: CacheUse::default(),
        });
        let (listener, weak_store) = (Arc::clone(&broker), Arc::downgrade(store));
        replica.listen(move |notice| match notice {
            Notice::Note(peer, bytes) => listener.surveys.receive(peer, bytes),
            Notice::Published(Published { gap, messages }) => {
                let gap =
                    gap.map(|gap| Event::Gap(gap, weak_store.upgrade().map_or(gap, |it| gap.min(it.last_message()))));
                let messages = messages.into_iter().map(|(instance, message)| Event::Message(instance, message));
                listener.push(gap.into_iter().chain(messages));
            }
        });
        // The messages so far have had no listener.
        broker.change_backlog(|backlog| backlog.lose(store.last_message(), Instant::now()));
        broker
    }

    fn change_backlog(&self, change: impl FnOnce(&mut Backlog)) {
        if let Some(backlog) = &self.backlog {
            change(&mut backlog.lock());
            self.has_backlog_grown.notify_waiters();
        }
    }

    fn push(&self, events: impl IntoIterator<Item = Event>) {
        self.change_inbox(|inbox| events.into_iter().for_each(|event| inbox.push(event)));
        self.has_events.notify_one();
    }

    fn change_inbox<T>(&self, change: impl FnOnce(&mut Inbox) -> T) -> T {
        let mut inbox = self.inbox.lock();
        let result = change(&mut inbox);
        self.is_busy.store(inbox.bytes > BUSY_INBOX_BYTES, Ordering::Relaxed);
        result
    }

    /// Returns the empty subscriptions of the connection with this ID.
    pub(crate) fn subscriptions(&self, id: u64) -> Subscriptions {
        Subscriptions::new(Arc::clone(&self.registry), id)
    }

    /// Returns the number of names that have subscribers at this replica.
    pub(crate) fn name_count(&self, kind: SubscriptionKind) -> usize {
        self.registry.lock().names(kind).len()
    }

    pub(crate) fn wake_subscribers(&self) {
        self.registry.lock().wake_all();
    }

    /// Returns this replica's subscriptions, for a peer's [`Broker::set_remote`].
    pub(crate) fn census(&self) -> Census {
        remote::census(&self.registry.lock())
    }

    /// Replaces the subscriptions at other replicas that [`Broker::count_receivers`] counts.
    pub(crate) fn set_remote(&self, census: Census) {
        let remote = Remote::new(census);
        *self.remote.lock() = remote;
    }

    /// Returns whether messages arrive faster than they are routed.
    pub(crate) fn is_busy(&self) -> bool {
        self.is_busy.load(Ordering::Relaxed)
    }

    /// Completes when the messages that the replica has released so far are in their subscribers' queues. A short
    /// inbox is routed at once, so that other connections do not overtake the caller's next request.
    pub(crate) async fn routed(&self) {
        if !self.is_busy() && self.route_slice() {
            return;
        }
        let (marker, handled) = oneshot::channel();
        self.push([Event::Marker(marker)]);
        let _ = handled.await;
    }

    /// Puts the number of known subscribers of each of the command's messages into the shape of its reply. Returns the
    /// units of [work](MAX_WORK) that this took at most.
    pub(crate) fn count_receivers(&self, command: &Command, shape: &mut Shape) -> Result<u64, TooManyMessages> {
        let registry = self.registry.lock();
        let work: u64 = command.messages().map(|message| registry.matching_work(message)).sum();
        if work > MAX_WORK {
            return Err(TooManyMessages);
        }
        // The patterns at other replicas must not make a command fail here.
        let remote = self.remote.lock();
        let total_work = work + command.messages().map(|message| remote.matching_work(message)).sum::<u64>();
        let remote = (total_work <= MAX_WORK).then_some(&*remote);
        for (shape, part) in shape.of_parts().zip(command.parts()) {
            if let Some(message) = part.message() {
                *shape = Shape::Receivers(registry.receivers(message) + remote.map_or(0, |it| it.receivers(message)));
            }
        }
        Ok(total_work.min(MAX_WORK))
    }

    /// Routes messages and answers the questions of peers, until the event loop ends. `answer` turns the bytes of a
    /// peer's [`Broker::inquire`] into those of the answer.
    pub(crate) async fn run(&self, replica: &Replica, reports: HealthReports, answer: impl Fn(&[u8]) -> Bytes) {
        let outages = self.disconnect_when_cut_off(reports.clone());
        tokio::join!(self.route(), self.handle_notes(replica, answer), outages, self.horizon.run(replica, reports));
    }

    async fn route(&self) {
        loop {
            if self.route_slice() { self.has_events.notified().await } else { tokio::task::yield_now().await }
        }
    }

    /// Handles events for one time slice. Returns whether none are left.
    fn route_slice(&self) -> bool {
        let began = Instant::now();
        loop {
            // Several threads may route. Taking each event under this lock keeps them in order.
            let mut registry = self.registry.lock();
            let Some(event) = self.change_inbox(Inbox::pop) else { return true };
            match &event {
                Event::Message(instance, Message::Publish(message)) if !message.is_sharded => {
                    self.change_backlog(|backlog| backlog.push(*instance, message, Instant::now()));
                }
                Event::Gap(_, instance) => self.change_backlog(|backlog| backlog.lose(*instance, Instant::now())),
                Event::Message(..) | Event::Marker(_) => {}
            }
            match event {
                Event::Message(..) if !registry.has_subscribers() => {}
                Event::Message(instance, Message::Publish(message)) => registry.publish(instance, message),
                Event::Message(instance, Message::Event(event)) => {
                    event.into_messages().for_each(|message| registry.publish(instance, message));
                }
                Event::Gap(instance, _) => registry.disconnect_before(instance, Loss::Gap),
                Event::Marker(marker) => drop(marker),
            }
            if began.elapsed() >= TIME_SLICE {
                return self.inbox.lock().events.is_empty();
            }
        }
    }

    async fn disconnect_when_cut_off(&self, mut reports: HealthReports) {
        while let Some(health) = reports.next().await {
            if health == Health::CutOff {
                self.registry.lock().disconnect_before(Instance::MAX, Loss::CutOff);
            }
        }
    }
}
