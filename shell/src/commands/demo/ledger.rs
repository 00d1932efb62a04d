//! A client's record of its keys: for each, the last acknowledged write and possibly one in flight.
//!
//! Every value contains its key and a unique write number, so a read identifies the write it sees. After a crash, a key
//! must hold either its last acknowledged write or the one in flight, which may have been executed without a reply.
//!
//! On failover a client resends the same write. After it is acknowledged, an earlier attempt may still be in flight and
//! could legitimately overwrite a later write. The client therefore *retires* the key and never writes it again.

use std::fmt;

/// Length of a value, in bytes.
pub const VALUE_LEN: usize = 1024;

/// One client's record of its writes.
#[derive(Debug)]
pub struct Ledger {
    entries: Vec<Entry>,
    /// Number of the last write.
    last: u64,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    key: u32,
    /// Number of the last acknowledged write, 0 for none.
    acknowledged: u64,
    /// Number of the last write that was sent, 0 for none.
    sent: u64,
    /// Set if an earlier attempt of a write may still be in flight, so that the key must not be written again.
    is_retired: bool,
}

/// A key with the wrong value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    key: String,
    acknowledged: u64,
    found: Found,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Found {
    Nothing,
    Write(u64),
    /// A value that was never written to this key.
    Foreign,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Loss { key, acknowledged, .. } = self;
        match &self.found {
            Found::Nothing => write!(f, "{key} is missing, but write {acknowledged} was acknowledged"),
            Found::Write(found) => write!(f, "{key} holds write {found}, but write {acknowledged} was acknowledged"),
            Found::Foreign => write!(f, "{key} holds a value that was never written to it"),
        }
    }
}

impl Ledger {
    /// Creates a ledger for keys that have not been written yet.
    pub fn new(keys: impl Iterator<Item = u32>) -> Ledger {
        Ledger {
            entries: keys.map(|key| Entry { key, acknowledged: 0, sent: 0, is_retired: false }).collect(),
            last: 0,
        }
    }

    /// Returns the number of keys.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the name of the key at `index`.
    pub fn key_name(&self, index: usize) -> String {
        key_name(self.entries[index].key)
    }

    /// Records a new write to a key as in flight, and returns its value.
    pub fn send(&mut self, index: usize) -> Vec<u8> {
        self.last += 1;
        self.entries[index].sent = self.last;
        value(self.entries[index].key, self.last)
    }

    /// Records that the key's in-flight write was acknowledged.
    pub fn acknowledge(&mut self, index: usize) {
        self.entries[index].acknowledged = self.entries[index].sent;
    }

    /// Retires a key whose write was acknowledged while an earlier attempt may still be in flight.
    pub fn retire(&mut self, index: usize) {
        self.entries[index].is_retired = true;
    }

    /// Returns the indices of the keys that are not retired.
    pub fn writable(&self) -> Vec<usize> {
        (0..self.len()).filter(|index| !self.entries[*index].is_retired).collect()
    }

    /// Returns the indices of the keys to which a write was sent.
    pub fn written(&self) -> Vec<usize> {
        (0..self.len()).filter(|index| self.entries[*index].sent > 0).collect()
    }

    /// Checks a value read from the server, and returns its write number (0 for a missing key).
    ///
    /// # Errors
    /// Fails unless the value is the last acknowledged write or the one in flight.
    pub fn judge(&self, index: usize, held: Option<&[u8]>) -> Result<u64, Loss> {
        let Entry { key, acknowledged, sent, .. } = self.entries[index];
        let found = match held.map(|held| (number(held), held)) {
            None => Found::Nothing,
            Some((Some(number), held)) if held == value(key, number) => Found::Write(number),
            Some(_) => Found::Foreign,
        };
        let number = match found {
            Found::Nothing => Some(0),
            Found::Write(number) => Some(number),
            Found::Foreign => None,
        };
        number.filter(|number| *number == acknowledged || *number == sent).ok_or_else(|| Loss {
            key: self.key_name(index),
            acknowledged,
            found,
        })
    }

    /// Records that a read saw write `number`, which later reads must also see.
    pub fn settle(&mut self, index: usize, number: u64) {
        let entry = &mut self.entries[index];
        entry.acknowledged = number;
        entry.sent = number;
    }
}

/// Returns the name of the key with this number.
pub fn key_name(key: u32) -> String {
    format!("demo:{key:08}")
}

/// Builds the value `key:number:`, padded with pseudo-random bytes seeded by both.
fn value(key: u32, number: u64) -> Vec<u8> {
    let mut value = format!("{key}:{number}:").into_bytes();
    let mut state = (u64::from(key) << 40) ^ number;
    while value.len() < VALUE_LEN {
        // SplitMix64.
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        value.extend_from_slice(&(mixed ^ (mixed >> 31)).to_le_bytes());
    }
    value.truncate(VALUE_LEN);
    value
}

/// Parses the write number from a value.
fn number(value: &[u8]) -> Option<u64> {
    std::str::from_utf8(value.split(|byte| *byte == b':').nth(1)?).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::{Ledger, VALUE_LEN, value};

    #[test]
    fn key_holds_acknowledged_or_in_flight_write() {
        let mut ledger = Ledger::new([7].into_iter());
        assert_eq!(ledger.judge(0, None), Ok(0));
        let first = ledger.send(0);
        assert_eq!((ledger.judge(0, None), ledger.judge(0, Some(&first))), (Ok(0), Ok(1)));
        ledger.acknowledge(0);
        assert!(ledger.judge(0, None).unwrap_err().to_string().contains("demo:00000007 is missing"));
        let second = ledger.send(0);
        ledger.acknowledge(0);
        let third = ledger.send(0);
        assert!(ledger.judge(0, Some(&first)).unwrap_err().to_string().contains("holds write 1"));
        assert_eq!((ledger.judge(0, Some(&second)), ledger.judge(0, Some(&third))), (Ok(2), Ok(3)));
    }

    #[test]
    fn observed_write_must_persist() {
        let mut ledger = Ledger::new([7].into_iter());
        let (first, second) = (ledger.send(0), ledger.send(0));
        ledger.settle(0, 2);
        assert!(ledger.judge(0, Some(&first)).is_err());
        assert_eq!(ledger.judge(0, Some(&second)), Ok(2));
    }

    #[test]
    fn retired_key_is_not_writable() {
        let mut ledger = Ledger::new([7, 8].into_iter());
        let value = ledger.send(0);
        ledger.acknowledge(0);
        ledger.retire(0);
        assert_eq!(ledger.writable(), [1]);
        assert_eq!((ledger.judge(0, Some(&value)), ledger.written()), (Ok(1), vec![0]));
    }

    #[test]
    fn corrupt_value_is_detected() {
        let mut ledger = Ledger::new([7].into_iter());
        let mut sent = ledger.send(0);
        sent[VALUE_LEN - 1] ^= 1;
        for held in [sent.as_slice(), b"", b"7:1:", &value(8, 1)] {
            assert!(ledger.judge(0, Some(held)).unwrap_err().to_string().contains("never written"));
        }
    }
}
