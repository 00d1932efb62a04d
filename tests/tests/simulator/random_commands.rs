//! Random commands of every kind on a few keys that are created, deleted and expired. They are not recorded in the
//! history; instead the model checks their replies, the resulting states, and the log positions that can explain each
//! read. Several databases have keys with the same names.

use crate::computing_commands;
use crate::random::Random;
use bytes::Bytes;
use skink_engine::command::family::keyspace::{ExpiryRule, Property};
use skink_engine::command::{
    Command, Condition, DatabaseCommand, Expiry, KeyspaceCommand, Order, Precondition, Put, PutMode, Range, RangeQuery,
    StringCommand, Transaction, Unmet,
};
use skink_engine::key::{KeyBuf, Space};
use skink_engine::testing::model::Model;
use skink_engine::testing::strategies::{databases, version_10};

pub const PREFIX: &str = "assorted/";
const KEYS: u64 = 6;

/// A command generator. Conditions are taken from `known`, as if the client had just read those values.
pub struct RandomCommands<'a> {
    random: &'a mut Random,
    known: &'a Model,
    /// Makes written values unique.
    number: u64,
    /// The database of the command being generated.
    database: Space,
}

impl<'a> RandomCommands<'a> {
    pub fn new(random: &'a mut Random, known: &'a Model, number: u64) -> Self {
        RandomCommands { random, known, number, database: Space::DEFAULT }
    }

    pub fn command(&mut self) -> Command {
        match self.random.below(100) {
            0..35 => self.in_any_database(Self::read),
            35..40 => self.in_any_database(Self::wide_read),
            40..80 => self.in_any_database(Self::write),
            _ => self.transaction(),
        }
    }

    fn any_database(&mut self) -> Space {
        databases()[[0, 0, 1, 1, 2][self.random.below(5) as usize]]
    }

    fn in_any_database(&mut self, generate: fn(&mut Self) -> Command) -> Command {
        self.database = self.any_database();
        let command = Command::new(self.database, generate(self).action);
        if self.number.is_multiple_of(3) {
            version_10::relative(command, (self.number / 3 * 7919) as u32)
        } else {
            command
        }
    }

    fn key(&mut self) -> Bytes {
        format!("{PREFIX}{}", self.random.below(KEYS)).into()
    }

    fn keys(&mut self) -> Vec<Bytes> {
        (0..self.random.between(2, 4)).map(|_| self.key()).collect()
    }

    fn value(&self) -> Bytes {
        self.number.to_string().into()
    }

    fn expiry(&mut self) -> Expiry {
        match self.random.below(10) {
            0..4 => Expiry::Never,
            4 => Expiry::Keep,
            5..8 => Expiry::InMs(self.random.between(1, 60) as i64 - 5),
            _ => Expiry::InMs(self.random.between(1, 3000) as i64),
        }
    }

    fn read(&mut self) -> Command {
        if self.random.percent(25) {
            let keys = [self.key(), self.key()];
            return computing_commands::read(self.random, keys);
        }
        match self.random.below(11) {
            10 => Command::from(KeyspaceCommand::Inspect { key: self.key(), property: Property::Size }),
            0..5 => Command::from(StringCommand::Read { key: self.key() }),
            5..7 => Command::from(StringCommand::ReadMany { keys: self.keys() }),
            7 => Command::from(KeyspaceCommand::Exists { keys: self.keys() }),
            8 => Command::from(StringCommand::Length { key: self.key() }),
            _ => Command::from(StringCommand::ReadPart { key: self.key(), start: 1, end: -1 }),
        }
    }

    fn query(&mut self, max_limit: u64) -> RangeQuery {
        let order = if self.random.percent(50) { Order::Ascending } else { Order::Descending };
        RangeQuery {
            order,
            ..RangeQuery::new(Range::prefix(PREFIX.as_bytes()), self.random.between(1, max_limit) as u32)
        }
    }

    fn wide_read(&mut self) -> Command {
        let query = self.query(2 * KEYS);
        match self.random.below(5) {
            4 => Command::from(DatabaseCommand::RandomKey { seed: self.random.below(u64::MAX) }),
            0 => Command::from(DatabaseCommand::Count),
            1 => Command::from(DatabaseCommand::CountRange(query)),
            _ => Command::from(DatabaseCommand::ReadRange(query)),
        }
    }

    fn condition(&mut self, key: &Bytes) -> Option<Condition> {
        let version = self.known.entries().get(&KeyBuf::new(self.database, key.clone()))?;
        match self.random.below(6) {
            0 => Some(Condition::ValueIs(version.value.clone())),
            1 => Some(Condition::RevisionIs(version.revision)),
            2 => Some(Condition::ValueIsNot(version.value.clone())),
            _ => None,
        }
    }

    fn write(&mut self) -> Command {
        let (key, value) = (self.key(), self.value());
        if self.random.percent(15) {
            let (source, destination, replace) = (key, self.key(), self.random.percent(70));
            let database = self.any_database();
            return Command::from(match self.random.below(3) {
                0 => KeyspaceCommand::Rename { source, destination, replace },
                1 => KeyspaceCommand::Copy { source, destination, database: Some(database), replace },
                _ => KeyspaceCommand::Move { key: source, database },
            });
        }
        if self.random.percent(20) {
            let sources = self.keys();
            return computing_commands::write(self.random, key, sources);
        }
        match self.random.below(16) {
            0..4 => Command::from(Put { expiry: self.expiry(), ..Put::new(PutMode::Upsert, key, value) }),
            4..7 => {
                let mode = [PutMode::Create, PutMode::Update, PutMode::Upsert][self.random.below(3) as usize];
                let (condition, expiry) = (self.condition(&key), self.expiry());
                let unmet = if self.random.percent(50) { Unmet::Skip } else { Unmet::Fail };
                let return_previous = self.random.percent(30);
                Command::from(Put { key, value, mode, condition, expiry, return_previous, unmet })
            }
            7 | 8 => Command::from(StringCommand::PutMany {
                entries: self.keys().into_iter().map(|key| (key, value.clone())).collect(),
                only_if_none_exists: self.random.percent(40),
            }),
            9 => match self.condition(&key) {
                Some(condition) => Command::from(KeyspaceCommand::DeleteIf { key, condition, unmet: Unmet::Fail }),
                None => Command::from(StringCommand::ReadAndDelete { key }),
            },
            // This is rare, because no other batch can overtake it during a recovery.
            10 if self.random.percent(20) => Command::from(DatabaseCommand::DeleteRange(self.query(3))),
            // The keys that the history records are in database 0.
            10 if self.database != Space::DEFAULT && self.random.percent(15) => Command::from(DatabaseCommand::Flush),
            10 => Command::from(KeyspaceCommand::Delete { keys: self.keys() }),
            11 => Command::from(StringCommand::WritePart { key, offset: self.random.below(4), bytes: value }),
            12 => Command::from(StringCommand::Append { key, bytes: value }),
            13 => Command::from(StringCommand::Increment { key, by: 3 }),
            14 if self.random.percent(50) => Command::from(StringCommand::ReadAndExpire { key, expiry: self.expiry() }),
            _ => {
                let rules = [
                    ExpiryRule::Always,
                    ExpiryRule::IfNone,
                    ExpiryRule::IfSome,
                    ExpiryRule::IfLater,
                    ExpiryRule::IfSomeAndEarlier,
                ];
                let rule = rules[self.random.below(5) as usize];
                Command::from(KeyspaceCommand::SetExpiry {
                    key,
                    expiry: Expiry::InMs(self.random.between(1, 300) as i64 - 20),
                    rule,
                })
            }
        }
    }

    /// Generates a transaction. It may watch keys that it does not write, may read, and may be empty.
    fn transaction(&mut self) -> Command {
        let watch = |this: &mut Self| {
            let key = KeyBuf::new(this.any_database(), this.key());
            Precondition { revision: this.known.entries().get(&key).map(|version| version.revision), key }
        };
        let preconditions = (0..self.random.below(3)).map(|_| watch(self)).collect();
        let part = |this: &mut Self| match this.random.below(100) {
            0..30 => this.in_any_database(Self::read),
            30..33 => this.in_any_database(Self::wide_read),
            _ => this.in_any_database(Self::write),
        };
        let commands = (0..self.random.below(5)).map(|_| part(self)).collect();
        Command::from(Transaction { preconditions, commands, all_or_nothing: self.random.percent(50) })
    }
}
