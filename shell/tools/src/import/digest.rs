//! Fingerprints of values, by which both sides of a copy are compared.

use super::keyspace::{KeyInfo, Keyspace, concerns_key};
use crate::dump::pages::PageError;
use crate::dump::{Value, field_expiry};
use skink_commands::key::{ElementShape, ValueType};
use std::hash::{BuildHasher, RandomState};

/// Fields that expire within this time are not compared, because they may expire between the reads of the two sides.
const FIELD_HORIZON_MS: u64 = 60_000;

/// A fingerprint of a value: sums of the keyed hashes of its elements. Their order matters only in a list.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
pub struct Digest {
    pub count: u64,
    pub value: u64,
    /// The sum for a stream's groups, consumers and pending entries. `value` is that for everything else.
    groups: u64,
    /// Fields that expire by this time are left out, in milliseconds since the Unix epoch.
    horizon_ms: u64,
}

impl Digest {
    /// Returns the digest that a comparison at this time starts from.
    pub fn at(now_ms: u64) -> Digest {
        Digest { horizon_ms: now_ms + FIELD_HORIZON_MS, ..Digest::default() }
    }

    /// Adds a key's whole value. The inner error concerns only this key.
    pub fn of_key(
        mut self,
        hasher: &RandomState,
        mut side: Keyspace<'_>,
        info: &KeyInfo,
    ) -> Result<Result<Digest, PageError>, PageError> {
        let read = side.read(info, &mut |value| {
            self = self.with(hasher, value);
            Ok(())
        });
        match read {
            Err(error) if !concerns_key(&error) => Err(error),
            read => Ok(read.map(|()| self)),
        }
    }

    /// Adds a string, or the next part of a collection.
    pub fn with(mut self, hasher: &RandomState, value: Value) -> Digest {
        let part = match value {
            Value::String(string) | Value::Library(string) => return Digest { value: hasher.hash_one(string), ..self },
            Value::Part(part) => part,
        };
        let shape = part.value_type.info().element;
        for mut element in part.elements {
            if part.value_type == ValueType::Hash && field_expiry(&element).is_some_and(|it| it <= self.horizon_ms) {
                continue;
            }
            match (shape, element.as_mut_slice()) {
                // Skink stores -0 as 0.
                (ElementShape::ScoredMember, [_, score]) if score == b"-0" => *score = b"0".into(),
                // A delivery time is computed from an idle time, so it varies with the latency.
                (ElementShape::Entry, [kind, _, _, _, time, _]) if kind == b"pending" => time.clear(),
                _ => {}
            }
            let sum = match (shape, element.first().map(Vec::as_slice)) {
                (ElementShape::Entry, Some(b"group" | b"consumer" | b"pending")) => &mut self.groups,
                _ => &mut self.value,
            };
            let position = (shape == ElementShape::Value).then_some(self.count);
            *sum = sum.wrapping_add(hasher.hash_one((position, element)));
            self.count += 1;
        }
        self
    }
}
