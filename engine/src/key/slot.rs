//! Hash slots, by which the keys are divided between shards. Source: the Redis Cluster specification, "Key distribution
//! model" and "Hash tags". Slots are unrelated to segments.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use thiserror::Error;

/// The most ranges that one shard's slots may consist of.
const MAX_RANGES: usize = 16;

/// A hash slot, from 0 to 16383.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u16", into = "u16")]
pub struct Slot(u16);

impl TryFrom<u16> for Slot {
    type Error = InvalidSlots;

    fn try_from(number: u16) -> Result<Slot, InvalidSlots> {
        Slot::new(number).ok_or_else(|| InvalidSlots::Range(number.to_string()))
    }
}

impl From<Slot> for u16 {
    fn from(slot: Slot) -> u16 {
        slot.0
    }
}

impl Slot {
    /// The number of slots.
    pub const COUNT: u16 = 16_384;

    /// Returns the slot with this number, if there is one.
    pub fn new(number: u16) -> Option<Slot> {
        (number < Slot::COUNT).then_some(Slot(number))
    }

    /// Returns the slot of a key or a sharded channel. If the name has a hash tag, only the tag is hashed.
    pub fn of(name: &[u8]) -> Slot {
        Slot(crc16::State::<crc16::XMODEM>::calculate(hash_tag(name).unwrap_or(name)) % Slot::COUNT)
    }

    /// Returns all slots, in ascending order.
    pub fn all() -> impl Iterator<Item = Slot> {
        (0..Slot::COUNT).map(Slot)
    }

    /// Returns the slot's number.
    pub fn get(self) -> u16 {
        self.0
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Returns the bytes between the first `{` and the next `}`, unless there are none.
pub fn hash_tag(name: &[u8]) -> Option<&[u8]> {
    let rest = &name[name.iter().position(|byte| *byte == b'{')? + 1..];
    let len = rest.iter().position(|byte| *byte == b'}')?;
    (len > 0).then(|| &rest[..len])
}

/// Consecutive slots, including both ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotRange {
    /// The lowest slot.
    pub first: Slot,
    /// The highest slot.
    pub last: Slot,
}

impl SlotRange {
    /// Returns the longest ranges that the slots form. They must be in ascending order.
    pub fn covering(slots: impl IntoIterator<Item = Slot>) -> Vec<SlotRange> {
        let mut ranges: Vec<SlotRange> = Vec::new();
        for slot in slots {
            match ranges.last_mut() {
                Some(range) if range.last.0 + 1 == slot.0 => range.last = slot,
                _ => ranges.push(SlotRange { first: slot, last: slot }),
            }
        }
        ranges
    }
}

impl fmt::Display for SlotRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last { self.first.fmt(f) } else { write!(f, "{}-{}", self.first, self.last) }
    }
}

/// The slots of one shard: 1 to 16 ranges. It is written and serialized as text, such as `0-4095,5000`.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SlotSet {
    /// In ascending order, with gaps between them. The unused ones are [`UNUSED`], so equal sets compare equal.
    ranges: [SlotRange; MAX_RANGES],
    len: u8,
}

const UNUSED: SlotRange = SlotRange { first: Slot(0), last: Slot(0) };

/// Why a text is not a [`SlotSet`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum InvalidSlots {
    /// An element of the list is malformed or out of bounds.
    #[error("`{0:.40}` is not a slot from 0 to 16383 or a range of slots, such as 0-8191")]
    Range(String),
    /// Two ranges overlap.
    #[error("slot {0} is listed twice")]
    Repeated(Slot),
    /// The slots are too scattered.
    #[error("a shard's slots may form at most {MAX_RANGES} ranges; give it longer ranges")]
    TooManyRanges,
}

impl SlotSet {
    /// All slots.
    pub const ALL: SlotSet = {
        let mut ranges = [UNUSED; MAX_RANGES];
        ranges[0].last = Slot(Slot::COUNT - 1);
        SlotSet { ranges, len: 1 }
    };

    /// Returns the ranges, in ascending order.
    pub fn ranges(&self) -> &[SlotRange] {
        &self.ranges[..usize::from(self.len)]
    }

    /// Returns the slots, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Slot> {
        self.ranges().iter().flat_map(|range| (range.first.0..=range.last.0).map(Slot))
    }

    /// Returns whether the set has this slot.
    pub fn contains(&self, slot: Slot) -> bool {
        self.ranges().iter().any(|range| range.first <= slot && slot <= range.last)
    }

    /// Returns whether the set has all slots of `other`.
    pub fn includes(&self, other: &SlotSet) -> bool {
        other.iter().all(|slot| self.contains(slot))
    }

    /// Returns whether the sets have a slot in common.
    pub fn overlaps(&self, other: &SlotSet) -> bool {
        self.ranges().iter().any(|a| other.ranges().iter().any(|b| a.first <= b.last && b.first <= a.last))
    }
}

impl FromStr for SlotSet {
    type Err = InvalidSlots;

    fn from_str(text: &str) -> Result<SlotSet, InvalidSlots> {
        let slot = |number: &str| Slot::new(number.trim().parse().ok()?);
        let mut is_listed = vec![false; Slot::COUNT.into()];
        for element in text.split(',') {
            let (first, last) = element.split_once('-').unwrap_or((element, element));
            let range = slot(first).zip(slot(last)).filter(|(first, last)| first <= last);
            let (first, last) = range.ok_or_else(|| InvalidSlots::Range(element.trim().into()))?;
            for number in first.0..=last.0 {
                if std::mem::replace(&mut is_listed[usize::from(number)], true) {
                    return Err(InvalidSlots::Repeated(Slot(number)));
                }
            }
        }
        let listed = SlotRange::covering(Slot::all().filter(|slot| is_listed[usize::from(slot.0)]));
        let mut ranges = [UNUSED; MAX_RANGES];
        ranges.get_mut(..listed.len()).ok_or(InvalidSlots::TooManyRanges)?.copy_from_slice(&listed);
        Ok(SlotSet { ranges, len: listed.len() as u8 })
    }
}

impl TryFrom<String> for SlotSet {
    type Error = InvalidSlots;

    fn try_from(text: String) -> Result<SlotSet, InvalidSlots> {
        text.parse()
    }
}

impl From<SlotSet> for String {
    fn from(slots: SlotSet) -> String {
        slots.to_string()
    }
}

impl fmt::Display for SlotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ranges: Vec<String> = self.ranges().iter().map(ToString::to_string).collect();
        f.pad(&ranges.join(","))
    }
}

impl fmt::Debug for SlotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SlotSet({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::{InvalidSlots, Slot, SlotSet};

    fn set(text: &str) -> SlotSet {
        text.parse().unwrap()
    }

    #[test]
    fn only_the_first_nonempty_tag_is_hashed() {
        assert_eq!(Slot::of(b"123456789"), Slot(0x31c3));
        for (name, hashed) in [("{a}b", "a"), ("x{a}{b}", "a"), ("x{{a}}", "{a"), ("}{a}", "a")] {
            assert_eq!(Slot::of(name.as_bytes()), Slot::of(hashed.as_bytes()), "{name}");
        }
        for name in ["x{}{a}", "x{a", "a}"] {
            assert_ne!(Slot::of(name.as_bytes()), Slot::of(b"a"), "{name}");
        }
    }

    #[test]
    fn sets_are_normalized() {
        assert_eq!(set("9, 3-5,0 - 2").to_string(), "0-5,9");
        assert_eq!(set("8192-16383,0-8191"), SlotSet::ALL);
        assert!(set("0-5,9").includes(&set("2,9")) && !set("0-5,9").includes(&set("5-6")));
        assert!(set("0-5,9").overlaps(&set("7-9")) && !set("0-5,9").overlaps(&set("6-8,10")));
    }

    #[test]
    fn invalid_sets_are_rejected() {
        for text in ["", "16384", "5-4", "-1", "1-", "a", "1-2-3"] {
            assert_eq!(text.parse::<SlotSet>(), Err(InvalidSlots::Range(text.into())));
        }
        assert_eq!("0-5,5-9".parse::<SlotSet>(), Err(InvalidSlots::Repeated(Slot(5))));
        let scattered = |count: u16| (0..count).map(|it| (2 * it).to_string()).collect::<Vec<_>>().join(",");
        assert_eq!(set(&scattered(16)).ranges().len(), 16);
        assert_eq!(scattered(17).parse::<SlotSet>(), Err(InvalidSlots::TooManyRanges));
    }
}
