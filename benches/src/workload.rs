//! The workload: numbered keys, incompressible values that can be checked, and pickers of key numbers.
//!
//! Everything derives from one seed, so that every contender sees the same keys and two runs with the same seed
//! see the same sequence. A key is the bijective scramble of its number: keys are unique, and are not loaded in
//! key order, which would favour trees.
//!
//! | offset in the value | bytes | content |
//! | --- | --- | --- |
//! | 0 | 8 | number of the key, little endian |
//! | 8 | 8 | version: which write of the key this is, chosen by the writer |
//! | 16 | rest | a window of the pool, random by default, whose start derives from number and version |

use std::ops::Range;

/// Length of every key in bytes.
pub const KEY_BYTES: usize = 8;
/// Length of the header at the start of every value; no value is shorter.
pub const VALUE_HEADER_BYTES: usize = 16;
/// Size of the pool of random bytes that values are cut from. It is several times the window of fast compressors, but
/// fits in a core's L2 cache, so that making a value costs only a copy.
const POOL_BYTES: usize = 1 << 20;
/// Size of a pool in which even the values of a batch of a megabyte rarely overlap.
const LARGE_POOL_BYTES: usize = 16 << 20;

/// SplitMix64, which is random enough to pick keys and far cheaper than a request.
#[derive(Debug, Clone)]
pub struct Random {
    state: u64,
}

impl Random {
    /// A generator whose sequence is fixed by `seed`.
    pub fn new(seed: u64) -> Self {
        Self { state: seed }
    }

    /// The next number, uniform over all of `u64`.
    pub fn next_u64(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        scramble(self.state)
    }

    /// A number below `bound`, uniform up to a bias of `bound / 2^64`.
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u64
    }

    /// A number in `[0, 1)`.
    pub fn unit(&mut self) -> f64 {
        (self.next_u64() >> 11) as f64 / (1u64 << 53) as f64
    }
}

/// SplitMix64's finalizer: a bijection of `u64`.
fn scramble(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

fn random_bytes(seed: u64, bytes: usize) -> Vec<u8> {
    let mut random = Random::new(seed ^ 0x706f_6f6c);
    (0..bytes.div_ceil(8)).flat_map(|_| random.next_u64().to_le_bytes()).take(bytes).collect()
}

/// Keys and values of one run.
#[derive(Debug, Clone)]
pub struct Workload {
    keys: u64,
    value_bytes: usize,
    seed: u64,
    pool: Vec<u8>,
}

impl Workload {
    /// `keys` keys with values of `value_bytes` bytes.
    ///
    /// # Panics
    /// If there are no keys, or values are shorter than [`VALUE_HEADER_BYTES`].
    pub fn new(keys: u64, value_bytes: usize, seed: u64) -> Self {
        assert!(keys > 0, "a workload has at least one key");
        assert!(value_bytes >= VALUE_HEADER_BYTES, "values hold a header of {VALUE_HEADER_BYTES} bytes");
        Self { keys, value_bytes, seed, pool: random_bytes(seed, POOL_BYTES + value_bytes) }
    }

    /// Cuts the values from a larger pool, so that large batches do not compress either.
    pub fn with_large_pool(self) -> Self {
        let bytes = (self.live_bytes() as usize).clamp(POOL_BYTES, LARGE_POOL_BYTES);
        Self { pool: random_bytes(self.seed, bytes + self.value_bytes), ..self }
    }

    /// Cuts the values from repetitive JSON.
    pub fn with_compressible_values(self) -> Self {
        let record = |id| format!(r#"{{"id":{id},"status":"active","plan":"standard","tags":["a","b"]}},"#);
        let records: String = (0..10).map(record).collect();
        Self { pool: records.repeat(self.pool.len().div_ceil(records.len())).into_bytes(), ..self }
    }

    /// Returns the same workload with only its first `keys` keys, and at least one.
    pub fn first(&self, keys: u64) -> Self {
        Self { keys: keys.clamp(1, self.keys), ..self.clone() }
    }

    /// Returns the number of keys, which are numbered `0..keys`.
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// Length of every value in bytes.
    pub fn value_bytes(&self) -> usize {
        self.value_bytes
    }

    /// Returns the total size of the keys and values, in bytes.
    pub fn live_bytes(&self) -> u64 {
        self.keys * (KEY_BYTES + self.value_bytes) as u64
    }

    /// Maps a key number into the lower or upper half of the key numbers.
    pub fn in_half(&self, number: u64, is_upper: bool) -> u64 {
        number / 2 + if is_upper { self.keys / 2 } else { 0 }
    }

    /// The key with this number.
    pub fn key(&self, number: u64) -> [u8; KEY_BYTES] {
        scramble(number ^ self.seed).to_be_bytes()
    }

    fn body(&self, number: u64, version: u64) -> &[u8] {
        let start = scramble(number.rotate_left(32) ^ version) as usize % (self.pool.len() - self.value_bytes);
        &self.pool[start..start + self.value_bytes - VALUE_HEADER_BYTES]
    }

    /// Appends the value that write `version` gives to key `number`.
    pub fn append_value(&self, number: u64, version: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(&number.to_le_bytes());
        out.extend_from_slice(&version.to_le_bytes());
        out.extend_from_slice(self.body(number, version));
    }

    /// Returns the arguments of a command, from a template of words. `#` becomes `number`, `?` a random number below
    /// 2^40 that depends only on `version`, and the word `VALUE` the value for both.
    pub fn expand(&self, template: &str, number: u64, version: u64) -> Vec<Vec<u8>> {
        let text = template.replace('#', &number.to_string()).replace('?', &(scramble(version) >> 24).to_string());
        let argument = |word: &str| {
            let mut bytes = Vec::new();
            match word {
                "VALUE" => self.append_value(number, version, &mut bytes),
                word => bytes.extend_from_slice(word.as_bytes()),
            }
            bytes
        };
        text.split_ascii_whitespace().map(argument).collect()
    }

    /// Returns the version in `value`, if it is an intact value of key `number`.
    pub fn check_value(&self, number: u64, value: &[u8]) -> Option<u64> {
        let version = self.check_header(number, value)?;
        (value.get(VALUE_HEADER_BYTES..)? == self.body(number, version)).then_some(version)
    }

    /// Returns the version after checking only the length and header, which is cheap enough for every measured read.
    pub fn check_header(&self, number: u64, value: &[u8]) -> Option<u64> {
        let (stored, rest) = value.split_first_chunk::<8>()?;
        let (version, _) = rest.split_first_chunk::<8>()?;
        (value.len() == self.value_bytes && u64::from_le_bytes(*stored) == number)
            .then_some(u64::from_le_bytes(*version))
    }
}

/// A sequence of key numbers.
#[derive(Debug, Clone)]
pub enum Picker {
    /// Each number of the range once, in order.
    Sequence(Range<u64>),
    /// An endless uniform sequence below the bound.
    Uniform(Random, u64),
}

impl Picker {
    /// Creates a uniform picker over the keys of `workload`. Different streams give different sequences.
    pub fn uniform(workload: &Workload, stream: u64) -> Self {
        let seed = scramble(workload.seed.wrapping_add(stream.wrapping_mul(0x5851_f42d_4c95_7f2d)));
        Self::Uniform(Random::new(seed), workload.keys)
    }

    /// Returns the next key number, or `None` at the end of a sequence.
    pub fn next_number(&mut self) -> Option<u64> {
        match self {
            Self::Sequence(range) => range.next(),
            Self::Uniform(random, keys) => Some(random.below(*keys)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn keys_are_unique_and_the_same_for_the_same_seed() {
        let workload = Workload::new(10_000, 64, 7);
        let keys: HashSet<_> = (0..10_000).map(|number| workload.key(number)).collect();
        assert_eq!(keys.len(), 10_000);
        assert_eq!(Workload::new(5, 64, 7).key(3), workload.key(3));
        assert_ne!(Workload::new(5, 64, 8).key(3), workload.key(3));
    }

    #[test]
    fn values_are_checked_in_every_byte() {
        let workload = Workload::new(10, 1024, 1);
        let mut value = Vec::new();
        workload.append_value(4, 77, &mut value);
        assert_eq!(value.len(), 1024);
        assert_eq!(workload.check_value(4, &value), Some(77));
        assert_eq!(workload.check_value(5, &value), None);
        assert_eq!(workload.check_value(4, &value[..1023]), None);
        for position in [0, 8, 16, 500, 1023] {
            let mut altered = value.clone();
            altered[position] ^= 1;
            assert_eq!(workload.check_value(4, &altered), None, "byte {position}");
        }
    }

    #[test]
    fn versions_differ_in_their_bodies() {
        let workload = Workload::new(10, 1024, 1);
        assert_ne!(workload.body(3, 1), workload.body(3, 2));
        assert_ne!(workload.body(3, 1), workload.body(4, 1));
    }

    #[test]
    fn values_use_all_byte_values_about_equally() {
        let workload = Workload::new(1000, 1024, 1);
        let mut all = Vec::new();
        (0..1000).for_each(|number| workload.append_value(number, 0, &mut all));
        let mut counts = [0f64; 256];
        all.iter().for_each(|byte| counts[usize::from(*byte)] += 1.0);
        let entropy: f64 = counts.iter().map(|count| count / all.len() as f64).map(|share| -share * share.log2()).sum();
        assert!(entropy > 7.9, "{entropy} bits per byte");
    }

    #[test]
    fn uniform_picks_every_key_and_repeats_with_its_seed() {
        let workload = Workload::new(100, 64, 3);
        let take = |stream| {
            let mut picker = Picker::uniform(&workload, stream);
            (0..5000).map(|_| picker.next_number().unwrap()).collect::<Vec<_>>()
        };
        assert_eq!(take(1), take(1));
        assert_ne!(take(1), take(2));
        assert_eq!(take(1).into_iter().collect::<HashSet<_>>().len(), 100);
    }
}
