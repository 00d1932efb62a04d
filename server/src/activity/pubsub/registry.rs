//! Who subscribes to what on one port, and the messages that each subscriber has yet to take. There is no IO here.
//!
//! A subscription gets the messages of the instances after the one at which it began. A subscriber that cannot have
//! one of them is lost: it gets no more, and its connection must close. Another shard's messages have no instance here, so
//! their time decides instead.

use super::interest::Interest;
use crate::redis::{RequestError, SubscriptionKind as Kind, invalid};
use bytes::Bytes;
use parking_lot::Mutex;
use skink_engine::command::{Matcher, Pattern, Publish};
use skink_engine::position::Instance;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::Waker;
use std::time::Instant;
use thiserror::Error;

/// The bytes charged for a subscription, besides its name.
const SUBSCRIPTION_BYTES: usize = 512;
/// The bytes charged for a distinct pattern, which its matcher can reach. This also bounds the work for one message.
const PATTERN_BYTES: usize = 16 << 10;
/// A pattern counts once for every so many of its bytes.
const PATTERN_LEN: usize = 256;
/// The most bytes that one message counts toward its subscriber's limit. A few long ones in a row arrive faster than
/// anyone can read them.
const MAX_MESSAGE_WEIGHT: usize = 1 << 20;
/// The bytes charged for an entry in a queue. The message itself is shared, and charged once.
const ENTRY_BYTES: usize = 64;

/// The limits of a port.
#[derive(Clone, Copy)]
pub(crate) struct PubSubLimits {
    /// The subscriptions of one connection.
    pub(crate) subscriptions: usize,
    /// The bytes of a channel or pattern.
    pub(crate) name_len: usize,
    /// The weight of queued messages, in bytes, beyond which a subscriber gets no further one.
    pub(crate) queue_bytes: usize,
    /// The bytes of all subscriptions, and separately those of all queued messages.
    pub(crate) total_bytes: usize,
}

/// Why a subscriber is disconnected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum Loss {
    #[error("unread messages take too much memory")]
    Slow,
    #[error("this replica skipped messages to catch up")]
    Gap,
    #[error("messages of another shard are no longer available")]
    ShardGap,
    #[error("this replica cannot follow the cluster")]
    CutOff,
    #[error("its user may no longer access one of its channels")]
    Denied,
}

/// A message for one subscription, with the pattern that it has matched, if any.
pub(crate) struct MatchedMessage<M = Publish> {
    pub(super) pattern: Option<Bytes>,
    pub(super) message: M,
}

/// When a subscription began.
#[derive(Clone, Copy)]
struct Since {
    instance: Instance,
    time: Instant,
}

/// A name that has subscribers.
struct Topic {
    /// Present for a pattern.
    matcher: Option<Box<Matcher>>,
    /// By connection ID.
    subscribers: BTreeMap<u64, Since>,
}

#[derive(Default)]
struct Subscriber {
    /// The instance of its first subscription.
    since: Instance,
    subscriptions: usize,
    queue: VecDeque<MatchedMessage<Arc<Publish>>>,
    /// The size of the messages in `queue`, and the same with each capped at [`MAX_MESSAGE_WEIGHT`].
    bytes: usize,
    weight: usize,
    loss: Option<Loss>,
    waker: Option<Waker>,
}

/// These methods keep `total`, the memory of all queues, up to date.
impl Subscriber {
    fn push(&mut self, matched: MatchedMessage<Arc<Publish>>, total: &mut usize) {
        self.bytes += matched.message.size();
        self.weight += matched.message.size().min(MAX_MESSAGE_WEIGHT);
        *total += ENTRY_BYTES;
        self.queue.push_back(matched);
        self.waker.take().into_iter().for_each(Waker::wake);
    }

    fn release(
        &mut self,
        MatchedMessage { pattern, message }: MatchedMessage<Arc<Publish>>,
        total: &mut usize,
    ) -> MatchedMessage {
        self.bytes -= message.size();
        self.weight -= message.size().min(MAX_MESSAGE_WEIGHT);
        *total -= ENTRY_BYTES + if Arc::strong_count(&message) == 1 { message.size() } else { 0 };
        MatchedMessage { pattern, message: Arc::unwrap_or_clone(message) }
    }

    fn discard(&mut self, is_unwanted: impl Fn(&MatchedMessage<Arc<Publish>>) -> bool, total: &mut usize) {
        for matched in std::mem::take(&mut self.queue) {
            if is_unwanted(&matched) { drop(self.release(matched, total)) } else { self.queue.push_back(matched) }
        }
    }

    fn lose(&mut self, loss: Loss, total: &mut usize) {
        self.loss.get_or_insert(loss);
        self.discard(|_| true, total);
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}

/// The topics of each kind.
type Topics = [BTreeMap<Bytes, Topic>; 3];

/// The subscriptions of a port.
pub(crate) struct Registry {
    limits: PubSubLimits,
    topics: Topics,
    /// By connection ID.
    subscribers: BTreeMap<u64, Subscriber>,
    subscription_bytes: usize,
    /// The sum of [`pattern_units`] over all topics.
    pattern_units: usize,
    message_bytes: usize,
    pub(super) interest: Interest,
}

pub(super) fn kind_of(message: &Publish) -> Kind {
    if message.is_sharded { Kind::Shard } else { Kind::Channel }
}

/// Returns the topics that get a message, each with its name if it is a pattern.
fn matching<'a>(topics: &'a Topics, message: &'a Publish) -> impl Iterator<Item = (Option<&'a Bytes>, &'a Topic)> {
    let channel = topics[kind_of(message) as usize].get(&message.channel).map(|topic| (None, topic));
    let patterns = topics[Kind::Pattern as usize].iter().take_while(|_| !message.is_sharded);
    let patterns = patterns.filter(|(_, topic)| topic.matcher.as_ref().is_some_and(|it| it.matches(&message.channel)));
    channel.into_iter().chain(patterns.map(|(name, topic)| (Some(name), topic)))
}

/// Returns as how many short patterns a topic counts.
pub(super) fn pattern_units(kind: Kind, name: &[u8]) -> usize {
    if kind == Kind::Pattern { name.len().div_ceil(PATTERN_LEN).max(1) } else { 0 }
}

/// Returns the bytes charged for a subscription, which may be the only one to its name.
fn charge(kind: Kind, name: &[u8], is_only: bool) -> usize {
    SUBSCRIPTION_BYTES + 2 * name.len() + if is_only { pattern_units(kind, name) * PATTERN_BYTES } else { 0 }
}

impl Registry {
    pub(crate) fn shared(limits: PubSubLimits) -> Arc<Mutex<Registry>> {
        let (topics, subscribers) = Default::default();
        Arc::new(Mutex::new(Registry {
            limits,
            topics,
            subscribers,
            subscription_bytes: 0,
            pattern_units: 0,
            message_bytes: 0,
            interest: Interest::default(),
        }))
    }

    /// Adds all of the subscriptions or none. The error is the reply.
    pub(super) fn add(&mut self, id: u64, kind: Kind, names: &[Bytes], since: Instance) -> Result<(), RequestError> {
        let (topics, PubSubLimits { subscriptions, name_len, .. }) = (&mut self.topics[kind as usize], self.limits);
        let is_new = |name: &&Bytes| topics.get(*name).is_none_or(|topic| !topic.subscribers.contains_key(&id));
        let new: BTreeSet<&Bytes> = names.iter().filter(is_new).collect();
        let count = new.len() + self.subscribers.get(&id).map_or(0, |it| it.subscriptions);
        if count > subscriptions || new.iter().any(|name| name.len() > name_len) {
            return Err(invalid(format!(
                "a connection may subscribe to at most {subscriptions} channels and patterns, of at most \
                 {name_len} bytes each"
            )));
        }
        let bytes: usize = new.iter().map(|name| charge(kind, name, !topics.contains_key(*name))).sum();
        if self.subscription_bytes + bytes > self.limits.total_bytes {
            return Err(invalid("out of subscription memory: use fewer channels and patterns, or another replica"));
        }
        self.subscription_bytes += bytes;
        self.subscribers.entry(id).or_insert_with(|| Subscriber { since, ..Subscriber::default() }).subscriptions =
            count;
        let since = Since { instance: since, time: Instant::now() };
        for name in new {
            let topic = topics.entry(name.clone()).or_insert_with(|| Topic {
                matcher: (kind == Kind::Pattern).then(|| Box::new(Pattern::Glob(name.clone()).matcher())),
                subscribers: BTreeMap::new(),
            });
            if topic.subscribers.is_empty() {
                self.pattern_units += pattern_units(kind, name);
                self.interest.add(kind, name);
            }
            topic.subscribers.insert(id, since);
        }
        Ok(())
    }

    /// Ends subscriptions, and drops the messages that are queued for them.
    pub(super) fn remove(&mut self, id: u64, names: impl Iterator<Item = (Kind, Bytes)>) {
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return };
        for (kind, name) in names {
            let topics = &mut self.topics[kind as usize];
            if let Some(topic) = topics.get_mut(&name)
                && topic.subscribers.remove(&id).is_some()
            {
                subscriber.subscriptions -= 1;
                self.subscription_bytes -= charge(kind, &name, topic.subscribers.is_empty());
                if topic.subscribers.is_empty() {
                    self.pattern_units -= pattern_units(kind, &name);
                    self.interest.remove(kind, &name);
                    topics.remove(&name);
                }
            }
        }
        let has_ended = |MatchedMessage { pattern, message }: &MatchedMessage<Arc<Publish>>| {
            let (kind, name) = pattern.as_ref().map_or((kind_of(message), &message.channel), |it| (Kind::Pattern, it));
            self.topics[kind as usize].get(name).is_none_or(|topic| !topic.subscribers.contains_key(&id))
        };
        subscriber.discard(has_ended, &mut self.message_bytes);
        if subscriber.subscriptions == 0 {
            self.subscribers.remove(&id);
        }
    }

    /// Queues a message once for each matching subscription that began before `instance`.
    pub(crate) fn publish(&mut self, instance: Instance, message: Publish) {
        self.queue(message, |since| since.instance < instance);
    }

    /// Like [`Registry::publish`], for a message that another shard has published at `time` or earlier.
    pub(super) fn publish_fetched(&mut self, time: Instant, message: Publish) {
        self.queue(message, |since| since.time <= time);
    }

    fn queue(&mut self, message: Publish, has_begun: impl Fn(&Since) -> bool) {
        let Registry { limits, topics, subscribers, message_bytes: total, .. } = self;
        while *total > limits.total_bytes
            && let Some(slowest) = subscribers.values_mut().max_by_key(|it| it.bytes)
        {
            slowest.lose(Loss::Slow, total);
        }
        let message = Arc::new(message);
        for (pattern, topic) in matching(topics, &message) {
            for (id, _) in topic.subscribers.iter().filter(|(_, since)| has_begun(since)) {
                match subscribers.get_mut(id).filter(|it| it.loss.is_none()) {
                    Some(it) if it.weight > limits.queue_bytes => it.lose(Loss::Slow, total),
                    Some(it) => {
                        it.push(MatchedMessage { pattern: pattern.cloned(), message: Arc::clone(&message) }, total)
                    }
                    None => {}
                }
            }
        }
        if Arc::strong_count(&message) > 1 {
            *total += message.size();
        }
    }

    /// Disconnects those that subscribed before `instance`.
    pub(super) fn disconnect_before(&mut self, instance: Instance, loss: Loss) {
        let affected = self.subscribers.values_mut().filter(|it| it.since < instance);
        affected.for_each(|it| it.lose(loss, &mut self.message_bytes));
    }

    /// Returns the subscriptions that other shards' messages can match.
    fn unsharded(topics: &Topics) -> impl Iterator<Item = (&u64, &Since)> {
        [Kind::Channel, Kind::Pattern]
            .into_iter()
            .flat_map(|kind| topics[kind as usize].values())
            .flat_map(|it| &it.subscribers)
    }

    /// Returns when the oldest subscription to a channel or pattern began.
    pub(super) fn first_subscription(&self) -> Option<Instant> {
        Registry::unsharded(&self.topics).map(|(_, since)| since.time).min()
    }

    /// Disconnects those that had subscribed to a channel or pattern by `time`.
    pub(super) fn disconnect_for_shard_gap(&mut self, time: Instant) {
        for (id, _) in Registry::unsharded(&self.topics).filter(|(_, since)| since.time <= time) {
            self.subscribers.get_mut(id).into_iter().for_each(|it| it.lose(Loss::ShardGap, &mut self.message_bytes));
        }
    }

    pub(super) fn wake_all(&mut self) {
        self.subscribers.values_mut().filter_map(|it| it.waker.take()).for_each(Waker::wake);
    }

    /// Takes a subscriber's next messages until they reach `bytes`. The next message or its loss wakes `waker`.
    pub(super) fn take(&mut self, id: u64, bytes: usize, waker: &Waker) -> Result<Vec<MatchedMessage>, Loss> {
        let mut taken = Vec::new();
        let Some(subscriber) = self.subscribers.get_mut(&id) else { return Ok(taken) };
        let left = subscriber.bytes.saturating_sub(bytes);
        while let Some(next) = subscriber.queue.pop_front_if(|_| subscriber.bytes > left) {
            taken.push(subscriber.release(next, &mut self.message_bytes));
        }
        if subscriber.queue.is_empty() {
            subscriber.queue.shrink_to(16);
        }
        subscriber.waker = Some(waker.clone());
        subscriber.loss.map_or(Ok(taken), Err)
    }

    /// Returns the number of subscriptions that match a message.
    pub(super) fn receivers(&self, message: &Publish) -> usize {
        matching(&self.topics, message).map(|(_, topic)| topic.subscribers.len()).sum()
    }

    pub(crate) fn has_subscribers(&self) -> bool {
        !self.subscribers.is_empty()
    }

    /// Estimates the most steps that matching a message with all patterns takes.
    pub(super) fn matching_work(&self, message: &Publish) -> u64 {
        (self.pattern_units * 8 * (message.channel.len() + 1)) as u64
    }

    /// Returns the names that have subscribers.
    pub(super) fn names(&self, kind: Kind) -> impl ExactSizeIterator<Item = &Bytes> {
        self.topics[kind as usize].keys()
    }

    pub(super) fn subscriber_count(&self, kind: Kind, name: &[u8]) -> usize {
        self.topics[kind as usize].get(name).map_or(0, |topic| topic.subscribers.len())
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.subscription_bytes + self.pattern_units + self.message_bytes + self.subscribers.len() == 0
            && self.interest.is_empty()
    }
}
