//! The model's commands on keys of any type.

use super::string::integer;
use super::{Checked, Execution, UNSPECIFIED, fail};
use crate::command::family::keyspace::{ExpiryRule, Property, TimeForm};
use crate::command::{Expiry, KeyspaceCommand, Reply, Unmet};
use crate::key::{KeyBuf, ValueType, record_len};
use crate::testing::state::Record;
use bytes::Bytes;

pub(super) fn names(command: &KeyspaceCommand) -> Vec<&Bytes> {
    match command {
        KeyspaceCommand::Delete { keys }
        | KeyspaceCommand::Sweep { keys }
        | KeyspaceCommand::Purge { keys }
        | KeyspaceCommand::Exists { keys } => keys.iter().collect(),
        KeyspaceCommand::DeleteIf { key, .. }
        | KeyspaceCommand::Evict { key, .. }
        | KeyspaceCommand::TimeToLive { key, .. }
        | KeyspaceCommand::SetExpiry { key, .. }
        | KeyspaceCommand::Inspect { key, .. } => vec![key],
        KeyspaceCommand::Rename { source, destination, .. } | KeyspaceCommand::Copy { source, destination, .. } => {
            vec![source, destination]
        }
        KeyspaceCommand::Read { keys, .. } => keys.iter().collect(),
        KeyspaceCommand::Move { key, .. } => vec![key, key],
        KeyspaceCommand::Reap { .. } => vec![],
    }
}

impl Execution<'_> {
    pub(super) fn keyspace(&mut self, command: &KeyspaceCommand) -> Checked {
        Ok(Reply::Integer(match command {
            KeyspaceCommand::Delete { keys } => keys.iter().map(|key| self.remove_visible(key)).sum(),
            KeyspaceCommand::DeleteIf { key, condition, unmet } => match self.unmet(key, condition)? {
                Some(error) if *unmet == Unmet::Fail => return Err(error),
                Some(_) => 0,
                None => self.remove_visible(key),
            },
            KeyspaceCommand::Sweep { keys } => {
                let sweep =
                    |key: &&Bytes| self.get(key).is_none() && self.model.entries.remove(&self.key(key)).is_some();
                keys.iter().filter(sweep).count() as i64
            }
            KeyspaceCommand::Purge { keys } => {
                keys.iter().filter_map(|key| self.model.entries.remove(&self.key(key))).count() as i64
            }
            KeyspaceCommand::Evict { key, revision } => match self.get(key) {
                Some(record) if record.revision == *revision => self.remove_visible(key),
                _ => 0,
            },
            KeyspaceCommand::Exists { keys } => keys.iter().filter_map(|key| self.get(key)).count() as i64,
            KeyspaceCommand::Read { keys, .. } => {
                let read = |key| match self.get(key) {
                    Some(record) if record.value_type == ValueType::String => Reply::Value(record.version()),
                    Some(_) => Reply::Status(UNSPECIFIED),
                    None => Reply::Missing,
                };
                return Ok(Reply::Array(keys.iter().map(read).collect()));
            }
            KeyspaceCommand::TimeToLive { key, form } => self.time_to_live(key, *form),
            KeyspaceCommand::SetExpiry { key, expiry, rule } => return self.set_expiry(key, *expiry, *rule),
            KeyspaceCommand::Rename { source, .. } if self.get(source).is_none() => return fail("no such key"),
            KeyspaceCommand::Rename { source, destination, replace } => {
                let is_copied = source != destination && self.copy(source, self.key(destination), *replace)?;
                let moved = if is_copied { self.remove_visible(source) } else { 0 };
                if *replace {
                    return Ok(Reply::Written(self.context.revision));
                }
                moved
            }
            KeyspaceCommand::Copy { source, destination, database, replace } => {
                let destination = KeyBuf::new(database.unwrap_or(self.database), destination.clone());
                self.copy(source, destination, *replace)?.into()
            }
            KeyspaceCommand::Move { key, database } => {
                if self.copy(key, KeyBuf::new(*database, key.clone()), false)? {
                    self.remove_visible(key)
                } else {
                    0
                }
            }
            KeyspaceCommand::Inspect { key, property } => return self.inspect(key, *property),
            KeyspaceCommand::Reap { .. } => return Ok(Reply::Null),
        }))
    }

    fn time_to_live(&self, key: &Bytes, form: TimeForm) -> i64 {
        let (from_ms, unit_ms) = match form {
            TimeForm::InSeconds => (self.context.now_ms, 1000),
            TimeForm::InMs => (self.context.now_ms, 1),
            TimeForm::AtSeconds => (0, 1000),
            TimeForm::AtMs => (0, 1),
        };
        match self.get(key).map(|record| record.expires_at_ms) {
            None => -2,
            Some(0) => -1,
            Some(at_ms) => ((at_ms - from_ms + unit_ms / 2) / unit_ms) as i64,
        }
    }

    /// Copies a record. Returns whether it did.
    fn copy(&mut self, source: &Bytes, destination: KeyBuf, replace: bool) -> Checked<bool> {
        let is_free = replace || self.model.get(destination.as_key(), self.context.now_ms).is_none();
        match self.get(source) {
            _ if self.key(source) == destination => fail("source and destination objects are the same"),
            Some(record) if is_free => self.store(destination, record).map(|()| true),
            _ => Ok(false),
        }
    }

    fn inspect(&self, key: &Bytes, property: Property) -> Checked {
        let Some(record) = self.get(key) else {
            return Ok(if property == Property::Type { Reply::Status("none") } else { Reply::Null });
        };
        Ok(match property {
            Property::Type => Reply::Status(record.value_type.name()),
            Property::Encoding | Property::Size if record.value_type != ValueType::String => Reply::Status(UNSPECIFIED),
            Property::Encoding if integer(&self.value(key)?).is_some() => Reply::Bytes("int".into()),
            Property::Encoding => Reply::Bytes(if record.value.len() < 45 { "embstr" } else { "raw" }.into()),
            Property::Revision => Reply::count(record.revision.get()),
            Property::References => Reply::Integer(1),
            Property::IdleTime => Reply::Integer(0),
            Property::Frequency => {
                fail("An LFU maxmemory policy is not selected, access frequency not tracked. Skink never evicts keys.")?
            }
            Property::Size => Reply::Integer(record_len(key.len(), record.value.len()) as i64),
        })
    }

    pub(super) fn set_expiry(&mut self, key: &Bytes, expiry: Expiry, rule: ExpiryRule) -> Checked {
        let Some(before) = self.get(key) else {
            return Ok(Reply::Integer(0));
        };
        let after = self.expires_at(expiry, Some(&before))?;
        let applies = rule_applies(rule, before.expires_at_ms, after);
        let never_to_never = after == Some(0) && before.expires_at_ms == 0;
        if !applies || never_to_never {
            return Ok(Reply::Integer(0));
        }
        match after {
            Some(expires_at_ms) => self.store(self.key(key), Record { expires_at_ms, ..before })?,
            None => {
                self.remove_visible(key);
            }
        }
        Ok(Reply::Integer(1))
    }
}

/// Returns whether a rule lets `after` replace the expiry time `before`.
pub(super) fn rule_applies(rule: ExpiryRule, before: u64, after: Option<u64>) -> bool {
    // No expiry ranks after every time, and an immediate expiry ranks before every time.
    let lateness = |expires_at_ms: u64| if expires_at_ms == 0 { u64::MAX } else { expires_at_ms };
    let new = after.map_or(0, lateness);
    match rule {
        ExpiryRule::Always => true,
        ExpiryRule::IfNone => before == 0,
        ExpiryRule::IfSome => before != 0,
        ExpiryRule::IfLater => new > lateness(before),
        ExpiryRule::IfSomeAndEarlier => before != 0 && new < lateness(before),
        ExpiryRule::IfEarlier => new < lateness(before),
    }
}
