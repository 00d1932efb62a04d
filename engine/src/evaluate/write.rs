//! Evaluates the write commands that list their keys.

use super::{Effect, Effects, Evaluation, Outcome, Stored, View};
use crate::command::{CommandError, Condition, Expiry, ExpiryRule, Float, Put, PutMode, Reply, Unmet, work};
use crate::error::Fault;
use crate::key::{Key, KeyBuf, Space, ValueType};
use bytes::Bytes;
use smallvec::smallvec;

impl<V: View> Evaluation<'_, V> {
    pub(super) fn put(&self, put: &Put) -> Result<Outcome, Fault> {
        if put.is_blind() && put.expiry == Expiry::Never {
            // Skip the lookup: the current version is irrelevant, and verifying it would cost as much as the write.
            let effect = Effect::Put {
                key: KeyBuf::new(Space::DEFAULT, put.key.clone()),
                value_type: ValueType::String,
                value: put.value.clone(),
                expires_at_ms: 0,
            };
            return Ok(Outcome { reply: Reply::Written(self.context.revision), effects: smallvec![effect] });
        }
        let stored = self.visible(&put.key)?;
        let unmet = match (put.mode, &stored) {
            (PutMode::Create, Some(_)) => Some(CommandError::KeyExists),
            (PutMode::Update, None) => Some(CommandError::KeyMissing),
            _ => unmet_condition(put.condition.as_ref(), stored.as_ref()),
        };
        let previous = || stored.map_or(Reply::Missing, |stored| Reply::Value(stored.to_versioned()));
        if let Some(error) = unmet {
            return Ok(match (put.return_previous, put.unmet) {
                (true, Unmet::Missing) => Outcome::read(previous()),
                (false, Unmet::Missing) => Outcome::read(Reply::Missing),
                (_, Unmet::Fail) => Outcome::fail(error),
            });
        }
        let reply = if put.return_previous { previous() } else { Reply::Written(self.context.revision) };
        Ok(match self.expiry(put.expiry, stored) {
            Err(error) => Outcome::fail(error),
            Ok(ExpiresAt::Passed) => Outcome {
                reply,
                effects: stored
                    .map(|_| Effect::Delete { key: KeyBuf::new(Space::DEFAULT, put.key.clone()) })
                    .into_iter()
                    .collect(),
            },
            Ok(ExpiresAt::At(expires_at_ms)) => Outcome {
                reply,
                effects: smallvec![Effect::Put {
                    key: KeyBuf::new(Space::DEFAULT, put.key.clone()),
                    value_type: ValueType::String,
                    value: put.value.clone(),
                    expires_at_ms
                }],
            },
        })
    }

    pub(super) fn put_many(&self, entries: &[(Bytes, Bytes)], only_if_none_exists: bool) -> Result<Outcome, Fault> {
        if only_if_none_exists {
            for (key, _) in entries {
                if self.visible(key)?.is_some() {
                    return Ok(Outcome::read(Reply::Integer(0)));
                }
            }
        }
        let mut effects = Effects::with_capacity(entries.len());
        let mut seen = hashbrown::HashSet::with_capacity_and_hasher(entries.len(), std::hash::RandomState::new());
        for (key, value) in entries.iter().rev() {
            if seen.insert(key) {
                effects.push(Effect::Put {
                    key: KeyBuf::new(Space::DEFAULT, key.clone()),
                    value_type: ValueType::String,
                    value: value.clone(),
                    expires_at_ms: 0,
                });
            }
        }
        effects.reverse();
        Ok(Outcome { reply: Reply::Integer(1), effects })
    }

    pub(super) fn delete(&self, key: &Bytes, condition: Option<&Condition>) -> Result<Outcome, Fault> {
        let stored = self.visible(key)?;
        Ok(match unmet_condition(condition, stored.as_ref()) {
            Some(error) => Outcome::fail(error),
            None => Outcome {
                reply: Reply::Integer(i64::from(stored.is_some())),
                effects: stored
                    .map(|_| Effect::Delete { key: KeyBuf::new(Space::DEFAULT, key.clone()) })
                    .into_iter()
                    .collect(),
            },
        })
    }

    pub(super) fn delete_many(&self, keys: &[Bytes], which: impl Fn(&Stored<'_>) -> bool) -> Result<Outcome, Fault> {
        let mut effects = Effects::new();
        let mut seen = hashbrown::HashSet::with_hasher(std::hash::RandomState::new());
        for key in keys {
            if self.view.stored(Key::new(Space::DEFAULT, key))?.is_some_and(|stored| which(&stored))
                && (keys.len() == 1 || seen.insert(key))
            {
                effects.push(Effect::Delete { key: KeyBuf::new(Space::DEFAULT, key.clone()) });
            }
        }
        Ok(Outcome { reply: Reply::Integer(effects.len() as i64), effects })
    }

    pub(super) fn write_part(&self, key: &Bytes, offset: u64, bytes: &Bytes) -> Result<Outcome, Fault> {
        let stored = self.visible(key)?;
        let present = stored.map_or(&[][..], |stored| stored.value);
        if bytes.is_empty() {
            return Ok(Outcome::read(Reply::Integer(present.len() as i64)));
        }
        let len = offset.saturating_add(bytes.len() as u64).max(present.len() as u64);
        Ok(self.changed_value(key, stored, len, || {
            // `changed_value` has checked `len` against the limit, so these casts cannot truncate.
            let mut value = present.to_vec();
            value.resize(len as usize, 0);
            let start = offset as usize;
            value[start..start + bytes.len()].copy_from_slice(bytes);
            value
        }))
    }

    pub(super) fn append(&self, key: &Bytes, bytes: &Bytes) -> Result<Outcome, Fault> {
        let stored = self.visible(key)?;
        let present = stored.map_or(&[][..], |stored| stored.value);
        let len = present.len() as u64 + bytes.len() as u64;
        Ok(self.changed_value(key, stored, len, || [present, bytes].concat()))
    }

    pub(super) fn increment(&self, key: &Bytes, by: i64) -> Result<Outcome, Fault> {
        let stored = self.visible(key)?;
        let present = match stored {
            None => 0,
            Some(stored) => match parse_integer(stored.value) {
                Some(number) => number,
                None => return Ok(Outcome::fail(CommandError::NotAnInteger)),
            },
        };
        let Some(sum) = present.checked_add(by) else {
            return Ok(Outcome::fail(CommandError::IntegerOverflow));
        };
        let value = sum.to_string().into_bytes();
        let outcome = self.changed_value(key, stored, value.len() as u64, || value);
        Ok(if outcome.reply.is_failure() { outcome } else { Outcome { reply: Reply::Integer(sum), ..outcome } })
    }

    pub(super) fn increment_float(&self, key: &Bytes, by: Float) -> Result<Outcome, Fault> {
        let stored = self.visible(key)?;
        let text = stored.map_or(&b"0"[..], |stored| stored.value);
        if let Err(error) = self.budget.spend(work::of_float(text.len())) {
            return Ok(Outcome::fail(error));
        }
        let sum = match Float::parse(text).map(|present| present.get() + by.get()) {
            None => return Ok(Outcome::fail(CommandError::NotAFloat)),
            Some(sum) if !sum.is_finite() => return Ok(Outcome::fail(CommandError::FloatOverflow)),
            Some(sum) => Bytes::from(Float::new(sum).to_string()),
        };
        let outcome = self.changed_value(key, stored, sum.len() as u64, || sum.to_vec());
        Ok(if outcome.reply.is_failure() { outcome } else { Outcome { reply: Reply::Bytes(sum), ..outcome } })
    }

    /// Writes a value of `len` bytes derived from the current one, keeping the key's expiry.
    fn changed_value(
        &self,
        key: &Bytes,
        stored: Option<Stored<'_>>,
        len: u64,
        value: impl FnOnce() -> Vec<u8>,
    ) -> Outcome {
        let max = self.context.max_value_len;
        if len > max as u64 {
            return Outcome::fail(CommandError::ValueTooLong { len, max });
        }
        Outcome {
            reply: Reply::Integer(len as i64),
            effects: smallvec![Effect::Put {
                key: KeyBuf::new(Space::DEFAULT, key.clone()),
                value_type: ValueType::String,
                value: value().into(),
                expires_at_ms: stored.map_or(0, |stored| stored.expires_at_ms),
            }],
        }
    }

    pub(super) fn set_expiry(&self, key: &Bytes, expiry: Expiry, rule: ExpiryRule) -> Result<Outcome, Fault> {
        let Some(stored) = self.visible(key)? else {
            return Ok(Outcome::read(Reply::Integer(0)));
        };
        let new = match self.expiry(expiry, Some(stored)) {
            Err(error) => return Ok(Outcome::fail(error)),
            Ok(new) => new,
        };
        // No expiry ranks after every time, and a past time ranks before the expiry of any visible key.
        let rank = |expires_at_ms: u64| if expires_at_ms == 0 { u64::MAX } else { expires_at_ms };
        let new_rank = match new {
            ExpiresAt::Passed => 0,
            ExpiresAt::At(expires_at_ms) => rank(expires_at_ms),
        };
        let applies = match rule {
            ExpiryRule::Always => true,
            ExpiryRule::IfNone => stored.expires_at_ms == 0,
            ExpiryRule::IfSome => stored.expires_at_ms != 0,
            ExpiryRule::IfLater => new_rank > rank(stored.expires_at_ms),
            ExpiryRule::IfSomeAndEarlier => new_rank < stored.expires_at_ms,
            ExpiryRule::IfEarlier => new_rank < rank(stored.expires_at_ms),
        };
        let effect = match new {
            _ if !applies => None,
            ExpiresAt::Passed => Some(Effect::Delete { key: KeyBuf::new(Space::DEFAULT, key.clone()) }),
            ExpiresAt::At(0) if stored.expires_at_ms == 0 => None,
            ExpiresAt::At(expires_at_ms) => Some(Effect::Put {
                key: KeyBuf::new(Space::DEFAULT, key.clone()),
                value_type: ValueType::String,
                value: Bytes::copy_from_slice(stored.value),
                expires_at_ms,
            }),
        };
        Ok(Outcome { reply: Reply::Integer(i64::from(effect.is_some())), effects: effect.into_iter().collect() })
    }

    /// Resolves `expiry` to an absolute time.
    fn expiry(&self, expiry: Expiry, stored: Option<Stored<'_>>) -> Result<ExpiresAt, CommandError> {
        let at_ms = match expiry {
            Expiry::Never => return Ok(ExpiresAt::At(0)),
            Expiry::Keep => return Ok(ExpiresAt::At(stored.map_or(0, |stored| stored.expires_at_ms))),
            Expiry::AtMs(at_ms) => at_ms,
            Expiry::InMs(in_ms) => i64::try_from(self.context.now_ms)
                .ok()
                .and_then(|now_ms| now_ms.checked_add(in_ms))
                .ok_or(CommandError::InvalidExpiry)?,
        };
        match u64::try_from(at_ms) {
            Ok(at_ms) if at_ms > self.context.now_ms => Ok(ExpiresAt::At(at_ms)),
            _ => Ok(ExpiresAt::Passed),
        }
    }
}

enum ExpiresAt {
    Passed,
    /// 0 for never.
    At(u64),
}

/// Returns an error if the key's visible version does not meet the condition.
fn unmet_condition(condition: Option<&Condition>, stored: Option<&Stored<'_>>) -> Option<CommandError> {
    let holds = match (condition, stored) {
        (None, _) => true,
        (Some(Condition::ValueIsNot(value)), _) => stored.is_none_or(|stored| stored.value != value),
        (Some(_), None) => false,
        (Some(Condition::ValueIs(value)), Some(stored)) => stored.value == value,
        (Some(Condition::RevisionIs(revision)), Some(stored)) => stored.revision == *revision,
    };
    (!holds).then(|| CommandError::ConditionFailed { revision: stored.map(|stored| stored.revision) })
}

/// Parses a decimal 64-bit integer as Redis does: an optional minus, no plus, no spaces and no leading zeros.
pub(super) fn parse_integer(text: &[u8]) -> Option<i64> {
    // `i64::MIN` has 20 characters. Reject longer values early, since they may be megabytes long.
    if text.len() > 20 {
        return None;
    }
    let number: i64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    // The round trip rejects "+1", "-0" and "007".
    (number.to_string().as_bytes() == text).then_some(number)
}
