//! The client workload: generates commands and their history actions, and interprets the replies.

use crate::checkers::messages;
use crate::history::{Action, Outcome};
use crate::random::Random;
use crate::random_commands::RandomCommands;
use bytes::Bytes;
use skink_engine::command::{
    Command, CommandError, DatabaseCommand, KeyspaceCommand, MAX_KEY_LEN, Precondition, Put, PutMode, Range,
    RangeQuery, Reply, StringCommand, Transaction, WriteKind,
};
use skink_engine::engine::Store;
use skink_engine::key::Space;
use skink_engine::position::Revision;
use skink_engine::testing::model::Model;
use skink_engine::testing::plan;
use skink_engine::testing::strategies::databases;
use skink_replication::batch::LocalCommand;

/// Number of accounts used by transfers.
pub const ACCOUNTS: usize = 4;
/// The history records longer values by their prefix and length only.
const LONG: usize = 256;

/// A command of a request, before a replica has planned it.
#[derive(Debug, Clone)]
pub struct ClientCommand {
    pub command: Command,
    /// `false` for a read that only its own replica executes.
    pub is_ordered: bool,
}

impl ClientCommand {
    pub fn ordered(command: Command) -> ClientCommand {
        ClientCommand { command, is_ordered: true }
    }

    pub fn planned(&self, store: &Store) -> LocalCommand {
        LocalCommand { plan: store.plan(self.command.clone()), is_ordered: self.is_ordered, stopwatch: None }
    }
}

/// A client request.
#[derive(Debug, Clone)]
pub struct Request {
    /// The object and action, if the request is recorded in the history.
    pub tracked: Option<(String, Action)>,
    pub commands: Vec<ClientCommand>,
}

impl Request {
    /// Returns the command if the request is a single read that can bypass the replicated log.
    pub fn read(&self) -> Option<&Command> {
        match &self.commands[..] {
            [one] if one.is_ordered && one.command.is_read_only() => Some(&one.command),
            _ => None,
        }
    }

    /// Returns the kind of its write that needs most disk space.
    pub fn write_kind(&self) -> WriteKind {
        self.commands.iter().map(|local| plan(&local.command).write_kind()).max().unwrap_or_default()
    }
}

fn ordered(command: Command) -> ClientCommand {
    ClientCommand::ordered(command)
}

fn put(key: &str, value: Bytes) -> Command {
    Command::from(Put::new(PutMode::Upsert, key.to_owned(), value))
}

fn account(number: usize) -> Bytes {
    Bytes::from(format!("account/{number}"))
}

fn shown(value: &Bytes) -> Bytes {
    if value.len() <= LONG {
        return value.clone();
    }
    let mut shown = value[..32].to_vec();
    shown.extend_from_slice(value.len().to_string().as_bytes());
    shown.into()
}

/// Generates a random request. `number` makes written values unique; conditions are taken from `known`.
pub fn random_request(random: &mut Random, known: &Model, number: u64) -> Request {
    match random.below(100) {
        0..40 => on_value(random, number),
        40..46 => on_long_value(random, number),
        46..70 => on_accounts(random, number),
        70 => on_everything(),
        _ => {
            let command = RandomCommands::new(random, known, number).command();
            Request { tracked: None, commands: vec![ordered(messages::mixed_in(command, number))] }
        }
    }
}

/// Like `random_request`, with an occasional flush. Nothing is recorded, because per-object histories cannot explain a
/// flush.
pub fn with_flushes(random: &mut Random, known: &Model, number: u64) -> Request {
    let flush = |database| Command::new(database, DatabaseCommand::Flush);
    let command = match random.below(450) {
        0 | 1 => DatabaseCommand::FlushAll.into(),
        2 => flush(Space::DEFAULT),
        // The last flush finds the other databases empty, so it removes its keys at once.
        3 => Transaction { preconditions: Vec::new(), commands: databases().map(flush).into(), all_or_nothing: true }
            .into(),
        _ => return Request { tracked: None, ..random_request(random, known, number) },
    };
    Request { tracked: None, commands: vec![ordered(command)] }
}

/// Generates a request for a workload of mostly overwrites and reads.
pub fn mostly_overwriting(random: &mut Random, known: &Model, number: u64) -> Request {
    let (object, action, command) = match random.below(100) {
        0..5 => return random_request(random, known, number),
        5..25 => {
            let numbers = [0; 2].map(|_| random.below(ACCOUNTS as u64) as usize);
            let entries = numbers.map(|it| (account(it), number.to_string().into())).into();
            let command = Command::from(StringCommand::PutMany { entries, only_if_none_exists: false });
            ("accounts".to_owned(), Action::SetBalances(numbers, number as i64), command)
        }
        25..35 => (
            "accounts".to_owned(),
            Action::GetAll,
            Command::from(StringCommand::ReadMany { keys: (0..ACCOUNTS).map(account).collect() }),
        ),
        35..55 => {
            let object = format!("key/{}", random.below(24));
            (object.clone(), Action::Get, Command::from(StringCommand::Read { key: object.into() }))
        }
        // Writes of two keys, of which some fail, are overwritten in the same batch, or both; and reads of one key.
        55..80 => {
            let (is_read, mut key) = (random.percent(50), || Bytes::from(format!("pair/{}", random.below(6))));
            let commands = match is_read {
                true => vec![StringCommand::Read { key: key() }],
                false => (0..2)
                    .map(|turn| {
                        let other =
                            if (number + turn).is_multiple_of(16) { vec![0; MAX_KEY_LEN + 1].into() } else { key() };
                        let entries = [key(), other].map(|key| (key, format!("{number}.{turn}").into())).into();
                        StringCommand::PutMany { entries, only_if_none_exists: false }
                    })
                    .collect(),
            };
            return Request { tracked: None, commands: commands.into_iter().map(|it| ordered(it.into())).collect() };
        }
        _ => {
            let (object, value) = (format!("key/{}", random.below(24)), Bytes::from(number.to_string()));
            (object.clone(), Action::Set(value.clone()), put(&object, value))
        }
    };
    Request { tracked: Some((object, action)), commands: vec![ordered(command)] }
}

fn on_value(random: &mut Random, number: u64) -> Request {
    let object = format!("key/{}", random.below(8));
    let key = Bytes::from(object.clone());
    let value = Bytes::from(format!("v{number}."));
    let (action, commands) = match random.below(100) {
        0..45 => (Action::Get, vec![ordered(Command::from(StringCommand::Read { key }))]),
        45..60 => (Action::Set(value.clone()), vec![ordered(put(&object, value))]),
        60..65 => {
            let read = ClientCommand { command: Command::from(StringCommand::Read { key }), is_ordered: false };
            (Action::SetAndGet(value.clone()), vec![ordered(put(&object, value)), read])
        }
        65..80 => {
            (Action::Append(value.clone()), vec![ordered(Command::from(StringCommand::Append { key, bytes: value }))])
        }
        80..90 => (Action::Add(1), vec![ordered(Command::from(StringCommand::Increment { key, by: 1 }))]),
        _ => (Action::Delete, vec![ordered(Command::from(KeyspaceCommand::Delete { keys: vec![key] }))]),
    };
    Request { tracked: Some((object, action)), commands }
}

fn on_long_value(random: &mut Random, number: u64) -> Request {
    let object = format!("long/{}", random.below(6));
    if random.percent(40) {
        let command = Command::from(StringCommand::Read { key: Bytes::from(object.clone()) });
        return Request { tracked: Some((object, Action::Get)), commands: vec![ordered(command)] };
    }
    let len = random.between(300, 24 << 10) as usize;
    let mut value = format!("{number:032}").into_bytes();
    // Fill with incompressible bytes.
    let mut noise = Random::new(number);
    while value.len() < len {
        value.extend_from_slice(&noise.below(1 << 48).to_le_bytes()[..6]);
    }
    let value = Bytes::from(value);
    let action = Action::Set(shown(&value));
    Request { tracked: Some((object.clone(), action)), commands: vec![ordered(put(&object, value))] }
}

fn on_accounts(random: &mut Random, number: u64) -> Request {
    let object = "accounts".to_owned();
    if random.percent(40) {
        let commands = vec![ordered(match number % 4 {
            0 => Command::from(DatabaseCommand::ReadRange(RangeQuery::new(Range::prefix(b"account/"), 100))),
            _ => Command::from(StringCommand::ReadMany { keys: (0..ACCOUNTS).map(account).collect() }),
        })];
        return Request { tracked: Some((object, Action::GetAll)), commands };
    }
    let from = random.below(ACCOUNTS as u64) as usize;
    let to = (from + 1 + random.below(ACCOUNTS as u64 - 1) as usize) % ACCOUNTS;
    let amount = random.between(1, 9) as i64;
    let mut commands = vec![
        Command::from(StringCommand::Increment { key: account(from), by: -amount }),
        Command::from(StringCommand::Increment { key: account(to), by: amount }),
    ];
    let action = if random.percent(10) {
        // This key does not exist, so the transaction fails at its last command.
        commands.push(Command::from(Put::new(PutMode::Update, "account/none", "")));
        Action::FailToTransfer
    } else {
        Action::Transfer { from, to, amount }
    };
    let transaction = Transaction { preconditions: Vec::new(), commands, all_or_nothing: true };
    Request { tracked: Some((object, action)), commands: vec![ordered(Command::from(transaction))] }
}

/// Generates a transaction that conflicts with every command in flight but has no effect, because its precondition
/// fails.
fn on_everything() -> Request {
    let preconditions = vec![Precondition { key: "account/none".into(), revision: Some(Revision::ZERO) }];
    let transaction =
        Transaction { preconditions, commands: vec![Command::from(DatabaseCommand::FlushAll)], all_or_nothing: true };
    Request { tracked: None, commands: vec![ordered(Command::from(transaction))] }
}

/// Converts the replies to a request into its outcome in the history.
pub fn outcome_of(action: &Action, replies: &[Reply]) -> Result<Outcome, String> {
    let outcome = match (action, replies) {
        (Action::Set(_) | Action::SetBalances(..), [Reply::Written(_)]) => Some(Outcome::Done),
        (Action::Get, [value]) | (Action::SetAndGet(_), [Reply::Written(_), value]) => {
            value_of(value).map(Outcome::Value)
        }
        (Action::Append(_) | Action::Add(_) | Action::Delete, [Reply::Integer(number)]) => {
            Some(Outcome::Integer(*number))
        }
        (Action::Add(_), [Reply::Failed(CommandError::NotAnInteger)]) => Some(Outcome::NotAnInteger),
        (Action::FailToTransfer, [Reply::RolledBack { .. }]) => Some(Outcome::RolledBack),
        (Action::Transfer { .. }, [Reply::Transaction(sums)]) => {
            let integer = |reply: &Reply| match reply {
                Reply::Integer(number) => Some(*number),
                _ => None,
            };
            sums.iter().map(integer).collect::<Option<Vec<i64>>>().map(Outcome::Integers)
        }
        (Action::GetAll, [Reply::Array(values)]) => {
            values.iter().map(balance).collect::<Option<Vec<i64>>>().map(Outcome::Integers)
        }
        (Action::GetAll, [Reply::Entries { entries, is_truncated: false }]) => {
            let value = |key: Bytes| entries.iter().find(|entry| entry.key == key).map(|entry| entry.version.clone());
            let balances =
                (0..ACCOUNTS).map(|number| balance(&value(account(number)).map_or(Reply::Missing, Reply::Value)));
            balances.collect::<Option<Vec<i64>>>().map(Outcome::Integers)
        }
        _ => None,
    };
    outcome.ok_or_else(|| format!("REPLY: {action:?} is answered with {replies:?}"))
}

fn value_of(reply: &Reply) -> Option<Option<Bytes>> {
    match reply {
        Reply::Missing => Some(None),
        Reply::Value(version) => Some(Some(shown(&version.value))),
        _ => None,
    }
}

fn balance(reply: &Reply) -> Option<i64> {
    value_of(reply)?.map_or(Some(0), |value| std::str::from_utf8(&value).ok()?.parse().ok())
}
