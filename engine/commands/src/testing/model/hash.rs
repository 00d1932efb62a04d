//! The model's hashes: fields, values and expiry times in the order of insertion. Replies match only for small hashes.
//!
//! An expired field stays, hidden, until it is set again or swept.

use super::collection::{choose, scan_showing, strings};
use super::keyspace::rule_applies;
use super::string::integer;
use super::{Checked, Execution, fail};
use crate::command::family::collection::member_hash;
use crate::command::family::hash::{HashOperation as Op, Parts};
use crate::command::family::keyspace::{ExpiryRule, TimeForm};
use crate::command::{CommandError, Expiry, Float, Form, HashCommand, Item, PutMode, Reply, Sequence};
use crate::key::ValueType;
use crate::testing::state::Record;
use bytes::Bytes;

/// Each field's name, value and expiry time, which is 0 for none.
type Hash = Vec<(Bytes, Bytes, u64)>;
type Pairs = Vec<(Bytes, Bytes)>;

fn is_live(expires_at_ms: u64, now_ms: u64) -> bool {
    expires_at_ms == 0 || expires_at_ms > now_ms
}

fn fields_of(record: &Record) -> Hash {
    match record.value_type {
        ValueType::Hash => postcard::from_bytes::<(u64, Hash)>(&record.value).expect("the model wrote it").1,
        _ => Hash::new(),
    }
}

/// Returns the number of a record's fields that have expired, which is 0 unless it is a hash.
pub(super) fn expired_fields(record: &Record, now_ms: u64) -> u64 {
    // Comparisons of whole states read at time 0, and need not decode anything.
    let fields = if now_ms == 0 { Hash::new() } else { fields_of(record) };
    fields.iter().filter(|(.., at_ms)| !is_live(*at_ms, now_ms)).count() as u64
}

/// Returns the read that shows the expiry time of each field of a hash.
pub(super) fn read_expiries(key: Bytes, record: &Record) -> HashCommand {
    let fields = fields_of(record).into_iter().map(|(name, ..)| name).collect();
    HashCommand { key, operation: Op::TimeToLive { fields, form: TimeForm::AtMs } }
}

fn values(values: &[Option<Bytes>]) -> Reply {
    Sequence::of(Form::Array, values.iter().map(|value| value.as_deref().map_or(Item::Null, Item::Bytes))).into()
}

fn integers(numbers: impl IntoIterator<Item = i64>) -> Reply {
    Sequence::of(Form::Array, numbers.into_iter().map(Item::Integer)).into()
}

impl Execution<'_> {
    pub(super) fn hash(&mut self, HashCommand { key, operation }: &HashCommand) -> Checked {
        if let Op::IncrementFloat { by, .. } = operation
            && !Float::parse(by).ok_or(CommandError::NotAFloat)?.is_finite()
        {
            return fail("value is NaN or Infinity");
        }
        if let Op::Sweep { limit } = operation {
            return Ok(self.sweep_fields(key, *limit));
        }
        let hash = self.live_fields(key)?;
        let get = |field: &Bytes| hash.iter().find(|(other, _)| other == field).map(|(_, value)| value.clone());
        let both = |form, hash: &Pairs| strings(form, hash.iter().flat_map(|(field, value)| [field, value]));
        let fields = |hash: &Pairs| strings(Form::Array, hash.iter().map(|(field, _)| field));
        Ok(match operation {
            Op::Set { entries, counts } => {
                let added = entries.iter().map(|(field, value)| self.set_field(key, field, value, Some(0))).sum();
                if *counts { Reply::Integer(added) } else { Reply::Written(self.context.revision) }
            }
            Op::Create { field, .. } if get(field).is_some() => Reply::Integer(0),
            Op::Create { field, value } => Reply::Integer(self.set_field(key, field, value, Some(0))),
            Op::Delete { fields } => {
                Reply::Integer(fields.iter().filter_map(|field| self.take_field(key, field)).count() as i64)
            }
            Op::Take { fields } => values(&Vec::from_iter(fields.iter().map(|field| self.take_field(key, field)))),
            Op::Increment { field, by } => {
                let Some(old) = integer(&get(field).unwrap_or("0".into())) else {
                    return fail("hash value is not an integer");
                };
                let sum = old.checked_add(*by).ok_or(CommandError::IntegerOverflow)?;
                self.set_field(key, field, &sum.to_string().into(), None);
                Reply::Integer(sum)
            }
            Op::IncrementFloat { field, by } => {
                let Some(old) = Float::parse(&get(field).unwrap_or("0".into())) else {
                    return fail("hash value is not a float");
                };
                let sum = Float::parse(by).and_then(|by| old.checked_add(by)).ok_or(CommandError::FloatOverflow)?;
                let sum = Bytes::from(sum.to_string());
                self.set_field(key, field, &sum, None);
                Reply::Bytes(sum)
            }
            Op::Get { field } => get(field).map_or(Reply::Null, Reply::Bytes),
            Op::GetMany { fields } => values(&Vec::from_iter(fields.iter().map(get))),
            Op::GetAll(Parts::Both) => both(Form::Map, &hash).into(),
            Op::GetAll(Parts::Fields) => fields(&hash).into(),
            Op::GetAll(Parts::Values) => strings(Form::Array, hash.iter().map(|(_, value)| value)).into(),
            Op::Exists { field } => Reply::Integer(get(field).is_some().into()),
            Op::ValueLength { field } => Reply::Integer(get(field).map_or(0, |value| value.len() as i64)),
            Op::Length => Reply::Integer(hash.len() as i64),
            Op::Random { sample, with_values: true } => sample.reply(both(Form::Pairs, &choose(&hash, *sample))),
            Op::Random { sample, with_values: false } => sample.reply(fields(&choose(&hash, *sample))),
            Op::Scan(step) | Op::ScanFields(step) => {
                // A step examines expired fields too.
                let all = Vec::from_iter(self.stored_fields(key).into_iter().map(|it| (it.0, Some(it.1))));
                scan_showing(&all, step, |field, value| match get(&field) {
                    Some(_) => [field].into_iter().chain(value.filter(|_| matches!(operation, Op::Scan(_)))).collect(),
                    None => Vec::new(),
                })?
            }
            Op::SetExpiringIf { key_exists, .. } if *key_exists != self.get(key).is_some() => Reply::Integer(0),
            Op::SetExpiring { entries, expiry, mode } | Op::SetExpiringIf { entries, expiry, mode, .. } => {
                self.set_expiring(key, entries, *expiry, *mode)?
            }
            Op::SetExpiry { fields, expiry, rule } => {
                self.expires_at(*expiry, None)?;
                integers(Vec::from_iter(fields.iter().map(|field| self.expire_field(key, field, *expiry, *rule))))
            }
            Op::GetAndExpire { fields, expiry } => {
                self.expires_at(*expiry, None)?;
                values(&Vec::from_iter(fields.iter().map(|field| {
                    let value = self.field(key, field).map(|(value, _)| value);
                    self.expire_field(key, field, *expiry, ExpiryRule::Always);
                    value
                })))
            }
            Op::TimeToLive { fields, form } => integers(fields.iter().map(|it| self.field_time(key, it, *form))),
            Op::Sweep { .. } => unreachable!("a sweep ignores the type"),
        })
    }

    /// Returns the names and values of the fields that have not expired.
    pub(super) fn live_fields(&self, key: &Bytes) -> Checked<Pairs> {
        let hash = self.load::<Hash>(key, ValueType::Hash)?.into_iter();
        Ok(hash.filter(|(.., at_ms)| is_live(*at_ms, self.context.now_ms)).map(|it| (it.0, it.1)).collect())
    }

    fn stored_fields(&self, key: &Bytes) -> Hash {
        self.get(key).map(|record| fields_of(&record)).unwrap_or_default()
    }

    /// Returns the value and the expiry time of a live field.
    fn field(&self, key: &Bytes, field: &Bytes) -> Option<(Bytes, u64)> {
        let found = self.stored_fields(key).into_iter().find(|(other, ..)| other == field);
        found.map(|(_, value, at_ms)| (value, at_ms)).filter(|(_, at_ms)| is_live(*at_ms, self.context.now_ms))
    }

    fn save_fields(&mut self, key: &Bytes, hash: &Hash) {
        let is_gone = hash.iter().all(|(.., at_ms)| !is_live(*at_ms, self.context.now_ms));
        self.save(key, ValueType::Hash, if is_gone { 0 } else { hash.len() }, hash);
    }

    /// Sets a field and its expiry time, which `None` keeps. Returns the number of fields added.
    fn set_field(&mut self, key: &Bytes, field: &Bytes, value: &Bytes, at_ms: Option<u64>) -> i64 {
        let mut hash = self.stored_fields(key);
        hash.retain(|(other, _, at_ms)| other != field || is_live(*at_ms, self.context.now_ms));
        let position = hash.iter().position(|(other, ..)| other == field);
        match position {
            Some(position) => hash[position] = (field.clone(), value.clone(), at_ms.unwrap_or(hash[position].2)),
            None => hash.push((field.clone(), value.clone(), at_ms.unwrap_or(0))),
        }
        self.save_fields(key, &hash);
        position.is_none().into()
    }

    fn take_field(&mut self, key: &Bytes, field: &Bytes) -> Option<Bytes> {
        let (value, _) = self.field(key, field)?;
        let kept = self.stored_fields(key).into_iter().filter(|(other, ..)| other != field).collect();
        self.save_fields(key, &kept);
        Some(value)
    }

    fn field_expires_at(&self, expiry: Expiry) -> Checked<Option<u64>> {
        Ok(self.expires_at(expiry, None)?.map(|at_ms| at_ms.min(crate::command::family::hash::MAX_FIELD_EXPIRY_MS)))
    }

    fn set_expiring(&mut self, key: &Bytes, entries: &Pairs, expiry: Expiry, mode: PutMode) -> Checked {
        let at_ms = self.field_expires_at(expiry)?;
        let existing = entries.iter().filter_map(|(field, _)| self.field(key, field)).count();
        if mode == PutMode::Create && existing > 0 || mode == PutMode::Update && existing < entries.len() {
            return Ok(Reply::Integer(0));
        }
        self.save_fields(key, &self.stored_fields(key));
        for (field, value) in entries {
            match at_ms {
                Some(at_ms) => _ = self.set_field(key, field, value, (expiry != Expiry::Keep).then_some(at_ms)),
                None => _ = self.take_field(key, field),
            }
        }
        Ok(Reply::Integer(1))
    }

    /// Changes a field's expiry to a valid one, and returns the number that `HEXPIRE` replies with.
    fn expire_field(&mut self, key: &Bytes, field: &Bytes, expiry: Expiry, rule: ExpiryRule) -> i64 {
        let Some((value, before)) = self.field(key, field) else { return -2 };
        match if expiry == Expiry::Keep { Some(before) } else { self.field_expires_at(expiry).expect("it is valid") } {
            Some(0) if before == 0 => -1,
            after if !rule_applies(rule, before, after) => 0,
            Some(at_ms) => 1 + self.set_field(key, field, &value, Some(at_ms)),
            None => self.take_field(key, field).map_or(-2, |_| 2),
        }
    }

    fn field_time(&self, key: &Bytes, field: &Bytes, form: TimeForm) -> i64 {
        let (from_ms, unit_ms) = match form {
            TimeForm::InSeconds => (self.context.now_ms, 1000),
            TimeForm::InMs => (self.context.now_ms, 1),
            TimeForm::AtSeconds => (0, 1000),
            TimeForm::AtMs => (0, 1),
        };
        match self.field(key, field) {
            None => -2,
            Some((_, 0)) => -1,
            Some((_, at_ms)) => (at_ms - from_ms).div_ceil(unit_ms) as i64,
        }
    }

    fn sweep_fields(&mut self, key: &Bytes, limit: u32) -> Reply {
        let mut hash = self.stored_fields(key);
        let mut expired = Vec::from_iter(hash.iter().filter(|it| !is_live(it.2, self.context.now_ms)).cloned());
        expired.sort_by_key(|(field, _, at_ms)| (*at_ms, member_hash(field), field.clone()));
        expired.truncate(limit as usize);
        if !expired.is_empty() {
            hash.retain(|field| !expired.contains(field));
            self.save_fields(key, &hash);
        }
        Reply::Integer(expired.len() as i64)
    }
}
