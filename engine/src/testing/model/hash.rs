//! The model's hashes: fields and values in the order of insertion. Replies match only for small hashes.

use super::collection::{choose, scan, strings};
use super::string::integer;
use super::{Checked, Execution, fail};
use crate::command::family::hash::{HashOperation as Op, Parts};
use crate::command::{CommandError, Float, Form, HashCommand, Item, Reply, Sequence};
use crate::key::ValueType;
use bytes::Bytes;

type Hash = Vec<(Bytes, Bytes)>;

impl Execution<'_> {
    pub(super) fn hash(&mut self, HashCommand { key, operation }: &HashCommand) -> Checked {
        if let Op::IncrementFloat { by, .. } = operation
            && !Float::parse(by).ok_or(CommandError::NotAFloat)?.is_finite()
        {
            return fail("value is NaN or Infinity");
        }
        let hash: Hash = self.load(key, ValueType::Hash)?;
        let get = |field: &Bytes| hash.iter().find(|(other, _)| other == field).map(|(_, value)| &value[..]);
        let both = |form, hash: &Hash| strings(form, hash.iter().flat_map(|(field, value)| [field, value]));
        let fields = |hash: &Hash| strings(Form::Array, hash.iter().map(|(field, _)| field));
        Ok(match operation {
            Op::Set { entries, counts } => {
                let added =
                    entries.iter().map(|(field, value)| self.set_field(key, field, value)).sum::<Checked<_>>()?;
                if *counts { Reply::Integer(added) } else { Reply::Written(self.context.revision) }
            }
            Op::Create { field, .. } if get(field).is_some() => Reply::Integer(0),
            Op::Create { field, value } => Reply::Integer(self.set_field(key, field, value)?),
            Op::Delete { fields } => {
                let (deleted, kept): (Hash, Hash) = hash.into_iter().partition(|(field, _)| fields.contains(field));
                if !deleted.is_empty() {
                    self.save(key, ValueType::Hash, kept.len(), &kept);
                }
                Reply::Integer(deleted.len() as i64)
            }
            Op::Increment { field, by } => {
                let Some(old) = integer(get(field).unwrap_or(b"0")) else {
                    return fail("hash value is not an integer");
                };
                let sum = old.checked_add(*by).ok_or(CommandError::IntegerOverflow)?;
                self.set_field(key, field, &sum.to_string().into()).map(|_| Reply::Integer(sum))?
            }
            Op::IncrementFloat { field, by } => {
                let Some(old) = Float::parse(get(field).unwrap_or(b"0")) else {
                    return fail("hash value is not a float");
                };
                let sum = Float::parse(by).and_then(|by| old.checked_add(by)).ok_or(CommandError::FloatOverflow)?;
                let sum = Bytes::from(sum.to_string());
                self.set_field(key, field, &sum).map(|_| Reply::Bytes(sum))?
            }
            Op::Get { field } => get(field).map_or(Reply::Null, |value| Reply::Bytes(value.to_vec().into())),
            Op::GetMany { fields } => {
                Sequence::of(Form::Array, fields.iter().map(|field| get(field).map_or(Item::Null, Item::Bytes))).into()
            }
            Op::GetAll(Parts::Both) => both(Form::Map, &hash).into(),
            Op::GetAll(Parts::Fields) => fields(&hash).into(),
            Op::GetAll(Parts::Values) => strings(Form::Array, hash.iter().map(|(_, value)| value)).into(),
            Op::Exists { field } => Reply::Integer(get(field).is_some().into()),
            Op::ValueLength { field } => Reply::Integer(get(field).map_or(0, |value| value.len() as i64)),
            Op::Length => Reply::Integer(hash.len() as i64),
            Op::Random { sample, with_values: true } => sample.reply(both(Form::Pairs, &choose(&hash, *sample))),
            Op::Random { sample, with_values: false } => sample.reply(fields(&choose(&hash, *sample))),
            Op::Scan(step) => scan(&Vec::from_iter(hash.into_iter().map(|(field, value)| (field, Some(value)))), step)?,
        })
    }

    /// Returns the number of fields added.
    fn set_field(&mut self, key: &Bytes, field: &Bytes, value: &Bytes) -> Checked<i64> {
        let mut hash: Hash = self.load(key, ValueType::Hash)?;
        let position = hash.iter().position(|(other, _)| other == field);
        match position {
            Some(position) => hash[position].1 = value.clone(),
            None => hash.push((field.clone(), value.clone())),
        }
        self.save(key, ValueType::Hash, hash.len(), &hash);
        Ok(position.is_none().into())
    }
}
