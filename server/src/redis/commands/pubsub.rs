//! Publishing, subscribing, and the questions of `PUBSUB`.

use super::execute;
use crate::redis::arguments::ArgumentReader;
use crate::redis::error::invalid;
use crate::redis::key_specs::NONE;
use crate::redis::table::Release::{self, V0_3};
use crate::redis::table::{CommandSpec, Flags, Parsed, Parser};
use crate::redis::{ConnectionRequest, Request, RequestError, command_info};
use SubscriptionKind::{Channel, Pattern, Shard};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skink_engine::command::Publish;

/// What a subscription names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SubscriptionKind {
    /// A channel of `PUBLISH`.
    Channel,
    /// A glob over those channels.
    Pattern,
    /// A channel of `SPUBLISH`.
    Shard,
}

impl SubscriptionKind {
    /// All kinds, in the order of their numbers.
    pub const ALL: [SubscriptionKind; 3] = [Channel, Pattern, Shard];

    /// Checks the length of a name. Matching a channel with a pattern can take the product of their lengths.
    fn check(self, name: &[u8]) -> Result<(), RequestError> {
        let (what, max) = if self == Pattern { ("pattern", 256) } else { ("channel", 1024) };
        if name.len() > max { Err(invalid(format!("the {what} must have at most {max} bytes"))) } else { Ok(()) }
    }
}

/// A request about subscriptions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PubSubRequest {
    /// Subscribe to these names, and confirm each.
    Subscribe(SubscriptionKind, Vec<Bytes>),
    /// End these subscriptions, or all of the kind if there are no names, and confirm each.
    Unsubscribe(SubscriptionKind, Vec<Bytes>),
    /// `PUBSUB`.
    Ask(Question),
}

/// A question about the subscriptions at all replicas. Its encoding is part of the peer protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// The names that have subscribers, and that match the glob if there is one.
    Names(SubscriptionKind, Option<Bytes>),
    /// The number of subscribers of each name.
    Subscribers(SubscriptionKind, Vec<Bytes>),
    /// The number of distinct patterns.
    PatternCount,
}

const SLOW: Flags = Flags::PUBSUB.and(Flags::LOADING);
const FAST: Flags = SLOW.and(Flags::FAST);

const fn spec(
    since: Release,
    usage: &'static str,
    arity: i32,
    flags: Flags,
    summary: &'static str,
    parser: Parser,
) -> CommandSpec {
    CommandSpec::new(since, usage, arity, flags, NONE, "pubsub", summary, parser)
}

pub(super) static COMMANDS: &[CommandSpec] = &[
    spec(V0_3, "publish channel message", 3, FAST, "Sends a message to subscribers at all replicas.", |it| {
        publish(it, false)
    }),
    spec(V0_3, "subscribe channel [channel ...]", -2, SLOW, "Subscribes to channels.", |it| subscribe(it, Channel)),
    spec(V0_3, "unsubscribe [channel ...]", -1, SLOW, "Ends subscriptions to channels.", |it| unsubscribe(it, Channel)),
    spec(V0_3, "psubscribe pattern [pattern ...]", -2, SLOW, "Subscribes to patterns.", |it| subscribe(it, Pattern)),
    spec(V0_3, "punsubscribe [pattern ...]", -1, SLOW, "Ends subscriptions to patterns.", |it| {
        unsubscribe(it, Pattern)
    }),
    spec(V0_3, "spublish channel message", 3, FAST, "Sends a message to a shard channel.", |it| publish(it, true)),
    spec(V0_3, "ssubscribe channel [channel ...]", -2, SLOW, "Subscribes to shard channels.", |it| {
        subscribe(it, Shard)
    }),
    spec(V0_3, "sunsubscribe [channel ...]", -1, SLOW, "Ends subscriptions to shard channels.", |it| {
        unsubscribe(it, Shard)
    }),
    spec(V0_3, "pubsub", -2, Flags::NONE, "Describes the subscriptions at all replicas.", |it| Err(it.wrong_arity()))
        .with_subcommands(QUESTIONS),
];

const QUESTIONS: &[CommandSpec] = &[
    spec(V0_3, "pubsub|channels [pattern]", -2, SLOW, "Lists the channels that have subscribers.", |it| {
        names(it, Channel, "channels")
    }),
    spec(V0_3, "pubsub|numsub [channel ...]", -2, SLOW, "Counts the subscribers of channels.", |it| {
        ask(Question::Subscribers(Channel, it.all()))
    }),
    spec(V0_3, "pubsub|numpat", 2, SLOW, "Counts the patterns that have subscribers.", |_| ask(Question::PatternCount)),
    spec(V0_3, "pubsub|shardchannels [pattern]", -2, SLOW, "Lists the shard channels that have subscribers.", |it| {
        names(it, Shard, "shardchannels")
    }),
    spec(V0_3, "pubsub|shardnumsub [channel ...]", -2, SLOW, "Counts the subscribers of shard channels.", |it| {
        ask(Question::Subscribers(Shard, it.all()))
    }),
    spec(V0_3, "pubsub|help", 2, Flags::LOADING, "Lists the subcommands.", command_info::help_request),
];

fn request(request: PubSubRequest) -> Parsed {
    Ok(Request::Connection(ConnectionRequest::PubSub(request)))
}

fn ask(question: Question) -> Parsed {
    request(PubSubRequest::Ask(question))
}

fn publish(mut reader: ArgumentReader, is_sharded: bool) -> Parsed {
    let (channel, message) = (reader.required()?, reader.required()?);
    Channel.check(&channel)?;
    execute(Publish { channel, message, is_sharded })
}

fn subscribe(reader: ArgumentReader, kind: SubscriptionKind) -> Parsed {
    let names = reader.all();
    names.iter().try_for_each(|name| kind.check(name))?;
    request(PubSubRequest::Subscribe(kind, names))
}

fn unsubscribe(reader: ArgumentReader, kind: SubscriptionKind) -> Parsed {
    request(PubSubRequest::Unsubscribe(kind, reader.all()))
}

fn names(mut reader: ArgumentReader, kind: SubscriptionKind, subcommand: &'static str) -> Parsed {
    let glob = reader.next();
    reader.end().map_err(|_| RequestError::SubcommandArity { subcommand, command: "PUBSUB" })?;
    glob.iter().try_for_each(|glob| Pattern.check(glob))?;
    ask(Question::Names(kind, glob))
}
