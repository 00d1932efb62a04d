//! Tests of subscriptions and their limits, without sockets.

use super::registry::{Loss, PubSubLimits, Registry};
use super::subscriptions::Subscriptions;
use super::survey::Note;
use super::{Event, Inbox, LIMITS, MAX_INBOX_BYTES};
use crate::activity::reports::Report;
use crate::redis::Question;
use crate::redis::SubscriptionKind::{self, Channel, Pattern, Shard};
use crate::resp::Frame;
use parking_lot::Mutex;
use skink_engine::command::{Message, Publish};
use skink_engine::position::Instance;
use std::sync::Arc;
use std::task::Waker;

struct Port(Arc<Mutex<Registry>>);

fn at(number: u64) -> Instance {
    Instance::new(number).unwrap()
}

fn message(channel: &'static str, len: usize) -> Publish {
    Publish { channel: channel.into(), message: vec![0; len].into(), is_sharded: false }
}

impl Port {
    /// Returns a connection that has subscribed at the instance `id`.
    fn subscriber(&self, id: u64, kind: SubscriptionKind, name: &'static str) -> Subscriptions {
        let mut subscriptions = Subscriptions::new(Arc::clone(&self.0), id);
        assert!(matches!(subscriptions.add(kind, &[name.into()], at(id)), Frame::Pushes(_)));
        subscriptions.commit();
        subscriptions
    }

    fn publish(&self, instance: u64, channel: &'static str, len: usize) {
        self.0.lock().publish(at(instance), message(channel, len));
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        assert!(std::thread::panicking() || self.0.lock().is_empty(), "closed connections hold no memory");
    }
}

/// Takes the queued messages, and returns their lengths.
fn take(subscriptions: &Subscriptions) -> Result<Vec<usize>, Loss> {
    Ok(subscriptions.take(usize::MAX, Waker::noop())?.iter().map(|it| it.message.message.len()).collect())
}

#[test]
fn subscribers_get_later_matching_messages_or_are_lost() {
    let port = Port(Registry::shared(LIMITS));
    let all = [port.subscriber(1, Shard, "a"), port.subscriber(2, Pattern, "[ab]"), port.subscriber(3, Channel, "a")];
    for (number, channel) in [(2, "a"), (3, "a"), (4, "b"), (5, "a"), (6, "c")] {
        port.publish(number, channel, number as usize);
    }
    port.0.lock().publish(at(7), Publish { is_sharded: true, ..message("a", 7) });
    assert_eq!(all.each_ref().map(take), [Ok(vec![7]), Ok(vec![3, 4, 5]), Ok(vec![5])]);
    let late = port.subscriber(9, Channel, "a");
    port.0.lock().disconnect_before(at(9), Loss::Gap);
    port.publish(10, "a", 10);
    assert_eq!([take(&all[2]), take(&late)], [Err(Loss::Gap), Ok(vec![10])]);
}

#[test]
fn provisional_changes_miss_nothing_in_either_outcome() {
    for (settle, expected) in [(Subscriptions::commit as fn(&mut _), 2), (Subscriptions::roll_back, 1)] {
        let port = Port(Registry::shared(LIMITS));
        let mut subscriber = port.subscriber(1, Channel, "old");
        subscriber.add(Channel, &["new".into()], at(1));
        subscriber.remove(Channel, Vec::new());
        subscriber.add(Channel, &["new".into()], at(1));
        port.publish(2, "old", 1);
        port.publish(2, "new", 2);
        assert_eq!(take(&subscriber), Ok(vec![]));
        settle(&mut subscriber);
        assert_eq!((take(&subscriber), subscriber.counts()), (Ok(vec![expected]), [1, 0, 0]));
    }
}

#[test]
fn only_the_slowest_subscriber_is_lost_at_either_limit() {
    for limits in [PubSubLimits { queue_bytes: 35_000, ..LIMITS }, PubSubLimits { total_bytes: 35_000, ..LIMITS }] {
        let port = Port(Registry::shared(limits));
        let [mut slow, others @ ..] = [1, 2, 3, 4, 5, 6].map(|id| port.subscriber(id, Channel, "a"));
        for _ in 0..4 {
            (0..3).for_each(|_| port.publish(9, "a", 10_000));
            others.iter().for_each(|it| assert_eq!(take(it), Ok(vec![10_000; 3])));
        }
        slow.add(Channel, &["b".into()], at(9));
        assert_eq!(take(&slow), Err(Loss::Slow));
    }
}

#[test]
fn long_messages_count_in_full_only_toward_the_total() {
    let port = Port(Registry::shared(PubSubLimits { total_bytes: 85 << 20, ..LIMITS }));
    let subscriber = port.subscriber(1, Channel, "a");
    (0..5).for_each(|_| port.publish(2, "a", 16 << 20));
    (0..1000).for_each(|_| port.publish(2, "a", 10));
    assert_eq!(take(&subscriber).map(|lens| lens.len()), Ok(1005));
    (0..7).for_each(|_| port.publish(3, "a", 16 << 20));
    assert_eq!(take(&subscriber), Err(Loss::Slow));
}

#[test]
fn long_pattern_counts_as_many() {
    let port = Port(Registry::shared(PubSubLimits { total_bytes: 100_000, ..LIMITS }));
    let mut subscriber = port.subscriber(1, Pattern, "*");
    let work = || port.0.lock().matching_work(&message("a", 0));
    let for_one = work();
    assert!(matches!(subscriber.add(Pattern, &[vec![b'?'; 2048].into()], at(1)), Frame::Error(_)));
    assert!(matches!(subscriber.add(Pattern, &[vec![b'?'; 1024].into()], at(1)), Frame::Pushes(_)));
    assert_eq!(work(), 5 * for_one);
}

#[test]
fn subscriptions_beyond_a_limit_change_nothing() {
    let port = Port(Registry::shared(PubSubLimits { subscriptions: 3, name_len: 2, total_bytes: 40_000, ..LIMITS }));
    let mut all = [1, 2, 3, 4].map(|id| port.subscriber(id, Pattern, "*"));
    for (kind, names) in [(Channel, "a b c"), (Shard, "a long"), (Pattern, "a b")] {
        let names: Vec<_> = names.split(' ').map(Into::into).collect();
        assert!(matches!(all[0].add(kind, &names, at(1)), Frame::Error(_)));
        assert_eq!(all[0].counts(), [0, 1, 0]);
    }
}

#[test]
fn full_inbox_becomes_a_gap() {
    let mut inbox = Inbox::default();
    let long = message("a", MAX_INBOX_BYTES / 2);
    let push = |inbox: &mut Inbox, number| inbox.push(Event::Message(at(number), Message::Publish(long.clone())));
    [1, 1, 1, 1, 1, 2].into_iter().for_each(|number| push(&mut inbox, number));
    assert_eq!(std::iter::from_fn(|| inbox.pop()).count(), 6, "one instance causes no gap");
    (3..=6).for_each(|number| push(&mut inbox, number));
    assert!(matches!((inbox.pop(), inbox.pop(), inbox.bytes), (Some(Event::Gap(last, _)), None, 0) if last == at(6)));
}

#[test]
fn notes_keep_their_encoding() {
    let question = |question| Note::Question(7, question).encode();
    assert_eq!(question(Question::Names(Channel, Some("*".into())))[..], [0, 7, 0, 0, 1, 1, b'*']);
    assert_eq!(question(Question::Subscribers(Shard, vec!["a".into()]))[..], [0, 7, 1, 2, 1, 1, b'a']);
    assert_eq!(question(Question::PatternCount)[..], [0, 7, 2]);
    assert_eq!(Note::Answer(7, Some([("a".into(), 5)].into())).encode()[..], [1, 7, 1, 1, 1, b'a', 5]);
    assert_eq!(Note::Inquiry(7, "a".into()).encode()[..], [2, 7, 1, b'a']);
    assert_eq!(Note::Findings(7, "a".into()).encode()[..], [3, 7, 1, b'a']);
    let report = [6, 1, 2, 1, 3, 4, 5, 6, 7, 8, 1, 9];
    let Ok(Note::Report(Report { vitals, last_backup_ms })) = postcard::from_bytes(&report) else {
        panic!("no report")
    };
    assert_eq!((vitals.disk_bytes, vitals.cpu_percent, last_backup_ms), (Some(3), 8, Some(9)));
}
