//! The digests of a batch's keys, in memory as they are encoded: 4 bytes a key, little-endian, so that both ways are a copy at most.
//!
//! A replica that was away for a million commands gets as many of them before its first answer, and each is encoded for every
//! other replica and for every log.

use bytes::Bytes;
use serde::de::{Deserialize, Deserializer, Error};
use serde::{Serialize, Serializer};
use skink_engine::command::{Access, shared_bytes};
use std::fmt;

/// Digests as bytes, which may be a part of the message that they came in.
#[derive(Clone, PartialEq, Eq, Default)]
struct Encoded(Bytes);

impl Encoded {
    fn digests(&self) -> &[[u8; 4]] {
        self.0.as_chunks().0
    }
}

impl fmt::Debug for Encoded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.digests().iter().copied().map(u32::from_le_bytes)).finish()
    }
}

impl Serialize for Encoded {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Encoded {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Encoded, D::Error> {
        let bytes = shared_bytes(deserializer)?;
        match bytes.len() % 4 {
            0 => Ok(Encoded(bytes)),
            _ => Err(Error::invalid_length(bytes.len(), &"4 bytes for each digest")),
        }
    }
}

/// The keys that a batch touches, each once, by the low 32 bits of their hashes. They have numbers from 0: first those that it
/// writes, ascending, then those that it only reads, ascending.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, serde::Deserialize)]
#[serde(try_from = "Parts")]
pub struct KeyDigests {
    /// How many are written.
    written: u32,
    encoded: Encoded,
}

/// What is decoded, and not yet known to be in order.
#[derive(serde::Deserialize)]
struct Parts {
    written: u32,
    encoded: Encoded,
}

impl TryFrom<Parts> for KeyDigests {
    type Error = &'static str;

    fn try_from(Parts { written, encoded }: Parts) -> Result<KeyDigests, &'static str> {
        let is_ascending =
            |half: &[[u8; 4]]| half.is_sorted_by(|one, next| u32::from_le_bytes(*one) < u32::from_le_bytes(*next));
        match encoded.digests().split_at_checked(written as usize) {
            Some((written_ones, read)) if is_ascending(written_ones) && is_ascending(read) => {
                Ok(KeyDigests { written, encoded })
            }
            _ => Err("digests that are not in their order"),
        }
    }
}

impl KeyDigests {
    /// Those of these touches. Of several of one key the strongest counts.
    pub fn new(touches: impl IntoIterator<Item = (u32, Access)>) -> KeyDigests {
        let (mut written, mut read) = (Vec::new(), Vec::new());
        for (digest, access) in touches {
            match access {
                Access::Write => written.push(digest),
                Access::Read => read.push(digest),
            }
        }
        for half in [&mut written, &mut read] {
            half.sort_unstable();
            half.dedup();
        }
        read.retain(|digest| written.binary_search(digest).is_err());
        let digests = written.iter().chain(&read).map(|digest| digest.to_le_bytes()).collect::<Vec<_>>();
        KeyDigests { written: written.len() as u32, encoded: Encoded(digests.into_flattened().into()) }
    }

    /// How many they are.
    pub fn len(&self) -> usize {
        self.encoded.digests().len()
    }

    /// Whether the batch touches no key.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of a key, if the batch touches it.
    pub fn number(&self, digest: u32) -> Option<usize> {
        let (written, read) = self.encoded.digests().split_at(self.written as usize);
        let search = |half: &[[u8; 4]]| half.binary_search_by_key(&digest, |bytes| u32::from_le_bytes(*bytes)).ok();
        search(written).or_else(|| Some(written.len() + search(read)?))
    }

    /// The key of a number.
    pub fn get(&self, number: usize) -> Option<u32> {
        self.encoded.digests().get(number).copied().map(u32::from_le_bytes)
    }

    /// All of them, in the order of their numbers.
    pub fn iter(&self) -> impl Iterator<Item = u32> {
        self.encoded.digests().iter().copied().map(u32::from_le_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::{Access, KeyDigests};
    use proptest::collection::vec;
    use proptest::prelude::{any, prop_assert_eq, proptest};
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn each_key_is_there_once_with_its_strongest_access(touches: Vec<(u8, bool)>) {
            let touches = touches.into_iter().map(|(key, is_write)| (u32::from(key) << 20, is_write));
            let mut expected = BTreeMap::new();
            for (digest, is_write) in touches.clone() {
                *expected.entry(digest).or_insert(false) |= is_write;
            }
            let access = |is_write| if is_write { Access::Write } else { Access::Read };
            let keys = KeyDigests::new(touches.map(|(digest, is_write)| (digest, access(is_write))));
            let with = |wanted: bool| expected.iter().filter(move |(_, is_write)| **is_write == wanted).map(|(digest, _)| *digest);
            prop_assert_eq!(keys.iter().collect::<Vec<u32>>(), with(true).chain(with(false)).collect::<Vec<u32>>());
            for (number, digest) in keys.iter().enumerate() {
                prop_assert_eq!((keys.number(digest), keys.get(number)), (Some(number), Some(digest)));
                prop_assert_eq!(keys.number(digest + 1), None);
            }
            prop_assert_eq!((keys.len(), keys.get(keys.len())), (expected.len(), None));
            let bytes = postcard::to_stdvec(&keys).unwrap();
            prop_assert_eq!(postcard::from_bytes::<KeyDigests>(&bytes), Ok(keys));
        }

        #[test]
        fn what_is_decoded_is_in_its_order(digests in vec(any::<u32>(), 0..4), written in 0u32..4, extra in any::<bool>()) {
            let mut body: Vec<u8> = digests.iter().flat_map(|digest| digest.to_le_bytes()).collect();
            body.extend(extra.then_some(0));
            let encoded = postcard::to_stdvec(&(written, body)).unwrap();
            let is_right = digests.split_at_checked(written as usize).is_some_and(|(written, read)| {
                [written, read].iter().all(|half| half.is_sorted_by(|one, next| one < next))
            });
            prop_assert_eq!(postcard::from_bytes::<KeyDigests>(&encoded).is_ok(), is_right && !extra);
        }
    }
}
