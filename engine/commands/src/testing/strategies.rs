//! Proptest strategies that generate commands, with one module per family.
//!
//! The key space is small, so that commands conflict. Other inputs are concentrated at boundaries: revisions in use,
//! times near the current one, values at the length limit, extreme integers, and text that is almost a number.

mod bitmap;
mod collection;
mod database;
mod delivery;
mod dump;
mod geo;
mod hash;
mod hyperloglog;
mod keyspace;
mod list;
mod row;
mod set;
mod sort;
mod sorted_set;
mod stream;
mod string;
mod transaction;
pub mod version_10;

pub use database::{order, pattern, range};
pub use row::row_command;

use super::state::{Record, Records};
use crate::command::family::sorted_set::SortedSetOperation;
use crate::command::family::stream::{Reader, SEEN_PRECISION_MS};
use crate::command::{
    Action, Command, Condition, Context, Expiry, MAX_KEY_LEN, Publish, SortedSetCommand, StreamCommand, Transaction,
    Unmet,
};
use crate::key::{KeyBuf, Space, ValueType};
use crate::position::Revision;
use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::{BoxedStrategy, Just, Strategy, any, prop_oneof};
use proptest::sample::select;
use proptest::strategy::Union;
use std::ops::RangeInclusive;

/// The value length limit in most histories; the rest use half of it. It is small so that commands reach it.
pub const MAX_VALUE_LEN: usize = 24;

/// The time of a history's first command, in milliseconds.
pub const START_MS: u64 = 1_000;

/// One command of a history, with its execution context.
#[derive(Debug, Clone)]
pub struct Step {
    /// The command.
    pub command: Command,
    /// The command's revision and time, and the value length limit.
    pub context: Context,
}

/// Generates a sequence of commands. The time between two commands varies from 0 to 2 s. Only histories
/// have deliveries, rows, evictions, and the commands of `newer_relative` and `version_10`.
pub fn history(len: RangeInclusive<usize>) -> impl Strategy<Value = Vec<Step>> {
    // Half of the histories favor one collection type, so that its collections grow and its commands meet.
    let families = collection_commands().into_iter().chain([delivery::command(), row_command()]);
    let families = families.map(|family| prop_oneof![2 => family.clone(), 1 => family.prop_map(newer_relative)]);
    let favoring = families.map(|family| prop_oneof![5 => family, 1 => command()].boxed());
    prop_oneof![
        3 => history_of(command(), len.clone()),
        1 => string_history(len.clone()),
        4 => Union::new(favoring.map(|it| history_of(it, len.clone()))),
    ]
}

/// Generates a history on strings that favors changes to their parts, so that many of them are chunked.
pub fn string_history(len: RangeInclusive<usize>) -> impl Strategy<Value = Vec<Step>> {
    let single = prop_oneof![
        8 => in_database(string::edit()),
        3 => in_database(string::write()),
        4 => in_database(string::read()),
        3 => in_database(keyspace::write()),
        2 => in_database(keyspace::read()),
        3 => in_database(bitmap::write()),
        3 => in_database(bitmap::read()),
        1 => in_database(database::read()),
    ];
    let single = single.boxed();
    let together = (vec(single.clone(), 2..5), any::<bool>()).prop_map(|(commands, all_or_nothing)| {
        Transaction { preconditions: Vec::new(), commands, all_or_nothing }.into()
    });
    history_of(prop_oneof![8 => single, 1 => together].boxed(), len)
}

/// Replaces a command by a similar one that no other strategy generates, if there is one.
fn newer_relative(command: Command) -> Command {
    let action = match command.action {
        Action::SortedSet(SortedSetCommand::One { key, operation: SortedSetOperation::Rank { member, order } }) => {
            SortedSetCommand::One { key, operation: SortedSetOperation::RankWithScore { member, order } }.into()
        }
        Action::Stream(StreamCommand::Read { keys, reader: Some(reader), .. }) => {
            let Reader { group, consumer, acknowledges } = *reader;
            match acknowledges {
                true => StreamCommand::SeeConsumer { keys, group, consumer }.into(),
                false => StreamCommand::MissingConsumers { keys, group, consumer }.into(),
            }
        }
        action => action,
    };
    Command { action, ..command }
}

fn history_of(command: BoxedStrategy<Command>, len: RangeInclusive<usize>) -> impl Strategy<Value = Vec<Step>> {
    let advance_ms = prop_oneof![24 => Just(0_u64), 24 => 1..20_u64, 4 => 20..300_u64, 1 => Just(SEEN_PRECISION_MS)];
    // The smaller limit is shorter than the longest integer.
    let max_value_len = select(vec![MAX_VALUE_LEN, MAX_VALUE_LEN, MAX_VALUE_LEN / 2]);
    let command = (command, any::<u32>()).prop_map(|(command, choice)| match choice % 3 {
        0 => version_10::relative(command, choice / 3),
        _ => command,
    });
    (vec((advance_ms, command), len), max_value_len).prop_map(|(commands, max_value_len)| {
        let mut now_ms = START_MS;
        let steps = commands.into_iter().zip(1..).map(|((advance_ms, command), number)| {
            now_ms += advance_ms;
            let revision = Revision::from_raw(number);
            Step { command, context: Context { revision, now_ms, max_value_len } }
        });
        with_evictions(delivery::match_returns(steps.collect()))
    })
}

/// Turns some commands into evictions of the key that an earlier command has named, at that one's revision.
fn with_evictions(mut steps: Vec<Step>) -> Vec<Step> {
    for at in 1..steps.len() {
        let Step { command, context } = &steps[at - 1 - at / 2 % at.min(4)];
        let (mut first, revision) = (None, context.revision);
        command.footprint(&mut |key, _| _ = first.get_or_insert_with(|| key.to_buf()));
        let is_replaced = at % 9 == 8 && !matches!(steps[at].command.action, Action::Delivery(_));
        if let Some(KeyBuf { space, name: key }) = first.filter(|key| is_replaced && key.space.is_database()) {
            steps[at].command = Command::new(space, crate::command::KeyspaceCommand::Evict { key, revision });
        }
    }
    steps
}

/// Generates strings to start a history from.
pub fn records() -> impl Strategy<Value = Records> {
    let expires_at_ms = prop_oneof![2 => Just(0), 1 => START_MS - 100..START_MS + 900];
    let record = (value(), expires_at_ms)
        .prop_map(|(value, expires_at_ms)| Record { expires_at_ms, ..Record::new(ValueType::String, value) });
    let key = key_in_database().prop_filter("can be stored", |key| key.name.len() <= MAX_KEY_LEN);
    vec((key, record), 0..30).prop_map(Records::from_iter)
}

/// Generates any command, including transactions.
pub fn command() -> BoxedStrategy<Command> {
    prop_oneof![8 => single_command(), 2 => in_database(transaction::command())].boxed()
}

/// Generates a command that is not a transaction.
pub fn single_command() -> BoxedStrategy<Command> {
    // Favor writes: the resulting state is compared even without reads.
    prop_oneof![
        1 => in_database(publish()),
        9 => in_database(string::write()),
        3 => in_database(string::read()),
        6 => in_database(keyspace::write()),
        2 => in_database(keyspace::read()),
        2 => in_database(bitmap::write()),
        1 => in_database(dump::command()),
        2 => in_database(bitmap::read()),
        2 => in_database(hyperloglog::command()),
        1 => in_database(database::write()),
        4 => in_database(database::read()),
        8 => Union::new(collection_commands()),
    ]
    .boxed()
}

/// Returns a strategy for the commands of each collection type.
pub fn collection_commands() -> Vec<BoxedStrategy<Command>> {
    vec![
        in_database(hash::command()),
        in_database(list::command()),
        in_database(set::command()),
        in_database(sorted_set::command()),
        in_database(geo::command()),
        in_database(sort::command()),
        in_database(stream::command()),
    ]
}

fn in_database(action: impl Strategy<Value: Into<Action>> + 'static) -> BoxedStrategy<Command> {
    (database(), action).prop_map(|(database, action)| Command::new(database, action)).boxed()
}

/// Returns the databases that generated commands use: the first two and the last.
pub fn databases() -> [Space; 3] {
    [0, 1, 15].map(|number| Space::database(number).expect("there are 16 databases"))
}

/// Generates one of the [`databases`]. Most commands use the first, so it is sometimes the only one with keys.
pub fn database() -> impl Strategy<Value = Space> {
    select(vec![0, 0, 0, 0, 0, 0, 1, 1, 2]).prop_map(|index: usize| databases()[index])
}

fn key_in_database() -> impl Strategy<Value = KeyBuf> {
    (database(), key()).prop_map(|(database, name)| KeyBuf::new(database, name))
}

fn publish() -> impl Strategy<Value = Publish> {
    (key(), value(), any::<bool>()).prop_map(|(channel, message, is_sharded)| Publish { channel, message, is_sharded })
}

fn unmet() -> impl Strategy<Value = Unmet> {
    select(vec![Unmet::Skip, Unmet::Fail])
}

/// Generates one of about twenty keys, or rarely a key at or just above the length limit.
pub fn key() -> impl Strategy<Value = Bytes> {
    let usual = select(vec![&b""[..], b"a", b"aa", b"ab", b"b", b"ba", b"c", b"a*", b"a%", b"\xff", b"\xff\xff"]);
    prop_oneof![
        200 => usual.prop_map(Bytes::from_static),
        60 => select(collection::KEYS).prop_map(Bytes::from),
        1 => select(vec![MAX_KEY_LEN, MAX_KEY_LEN + 1])
            .prop_map(|len| Bytes::from(vec![b'k'; len])),
    ]
}

/// Generates a short list of keys, which may be empty or contain duplicates.
pub fn keys() -> impl Strategy<Value = Vec<Bytes>> {
    vec(key(), 0..6)
}

/// Generates a value: an integer, a malformed integer, a few random bytes, or bytes near the length limit.
pub fn value() -> impl Strategy<Value = Bytes> {
    let not_quite = select(vec![
        "",
        "-",
        "-0",
        "+1",
        "007",
        " 1",
        "1 ",
        "9223372036854775808",
        "-9223372036854775809",
        "abc",
        "1e2",
        "1e999",
        "-inf",
        "nan",
    ]);
    prop_oneof![
        3 => integer().prop_map(|number| Bytes::from(number.to_string())),
        2 => not_quite.prop_map(|text| Bytes::from_static(text.as_bytes())),
        3 => vec(any::<u8>(), 0..8).prop_map(Bytes::from),
        1 => vec(any::<u8>(), MAX_VALUE_LEN - 2..MAX_VALUE_LEN + 2).prop_map(Bytes::from),
    ]
}

/// Generates an integer, usually small or near the limits of `i64`.
pub fn integer() -> impl Strategy<Value = i64> {
    prop_oneof![
        6 => -20..20_i64,
        1 => (0..3_i64).prop_map(|from_end| i64::MAX - from_end),
        1 => (0..3_i64).prop_map(|from_end| i64::MIN + from_end),
        1 => any::<i64>(),
    ]
}

/// Generates a low revision, which a history is likely to have used.
pub fn revision() -> impl Strategy<Value = Revision> {
    (0..20_u64).prop_map(Revision::from_raw)
}

/// Generates a condition, which is rarely met unless it is negative.
pub fn condition() -> impl Strategy<Value = Condition> {
    prop_oneof![
        (0..5_i64).prop_map(|number| Condition::ValueIs(number.to_string().into())),
        value().prop_map(Condition::ValueIs),
        (0..5_i64).prop_map(|number| Condition::ValueIsNot(number.to_string().into())),
        revision().prop_map(Condition::RevisionIs),
    ]
}

/// Generates an expiry, usually near the times of a history.
pub fn expiry() -> impl Strategy<Value = Expiry> {
    let start = START_MS as i64;
    prop_oneof![
        4 => Just(Expiry::Never),
        2 => Just(Expiry::Keep),
        4 => (-3..300_i64).prop_map(Expiry::InMs),
        // Coarse, so that some are equal, and far enough ahead that some are still in the future late in a history.
        4 => (-1..15_i64).prop_map(move |hundreds| Expiry::AtMs(start + 100 * hundreds)),
        1 => select(vec![i64::MIN, -1, 0, i64::MAX]).prop_map(Expiry::InMs),
        1 => select(vec![i64::MIN, -1, 0, i64::MAX]).prop_map(Expiry::AtMs),
    ]
}
