//! The 16,384 registers of a HyperLogLog, in the format that Redis uses.
//!
//! | offset | bytes | field |
//! | --- | --- | --- |
//! | 0 | 4 | `HYLL` |
//! | 4 | 4 | 0 for dense or 1 for sparse; three unused bytes |
//! | 8 | 8 | a cached count, little-endian; negative if there is none, as in all that Skink writes |
//! | 16 | | dense: 6 bits per register, from the lowest bit on; sparse: runs of equal registers |
//!
//! A run is `00nnnnnn` or `01nnnnnn nnnnnnnn` for n + 1 zeros, or `1vvvvvnn` for n + 1 times the value v + 1.

use crate::command::reply::CommandError;
use parking_lot::Mutex;
use std::borrow::Cow;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;
use xxhash_rust::xxh3::xxh3_128_with_seed;

const INDEX_BITS: u32 = 14;
const REGISTERS: usize = 1 << INDEX_BITS;
/// The highest value that an element can give a register.
const MAX_VALUE: usize = 65 - INDEX_BITS as usize;
const HEADER_LEN: usize = 16;
const DENSE_LEN: usize = REGISTERS * 6 / 8;
/// The longest valid string, in bytes: a long run for each register.
pub(super) const MAX_LEN: usize = HEADER_LEN + 2 * REGISTERS;
/// The longest sparse string that is written, in bytes.
const MAX_SPARSE_LEN: usize = 3000;
const MAX_SPARSE_VALUE: u8 = 32;

/// The counts of this many dense sketches are remembered.
const KNOWN_COUNTS: usize = 4096;

/// An index and a value.
type Register = (u16, u8);

/// Returns the index of an element's register, and the value that the element raises it to.
pub fn register_of(element: &[u8]) -> (u16, u8) {
    let hash = murmur_64a(element, 0xadc8_3b19);
    ((hash % REGISTERS as u64) as u16, ((hash >> INDEX_BITS).trailing_zeros() as u8 + 1).min(MAX_VALUE as u8))
}

fn murmur_64a(bytes: &[u8], seed: u64) -> u64 {
    let multiply = |number: u64| number.wrapping_mul(0xc6a4_a793_5bd1_e995);
    let fold = |number: u64| number ^ number >> 47;
    let (words, rest) = bytes.as_chunks();
    let words = words.iter().map(|word| multiply(fold(multiply(u64::from_le_bytes(*word)))));
    let rest = rest.iter().rev().map(|byte| u64::from(*byte)).reduce(|word, byte| word << 8 | byte);
    let hash = words.chain(rest).fold(seed ^ multiply(bytes.len() as u64), |hash, word| multiply(hash ^ word));
    fold(multiply(fold(hash)))
}

/// A string with a valid header.
#[derive(Clone, Copy)]
pub(super) struct Encoded<'a> {
    is_dense: bool,
    cache: i64,
    body: &'a [u8],
}

impl<'a> Encoded<'a> {
    pub(super) fn new(value: &'a [u8]) -> Result<Encoded<'a>, CommandError> {
        match value.split_first_chunk::<HEADER_LEN>() {
            Some((&[b'H', b'Y', b'L', b'L', form, _, _, _, ref cache @ ..], body))
                if form == 1 || form == 0 && body.len() == DENSE_LEN =>
            {
                Ok(Encoded { is_dense: form == 0, cache: i64::from_le_bytes(*cache), body })
            }
            _ => Err(CommandError::NotAHyperLogLog),
        }
    }

    pub(super) fn cached_count(self) -> Option<i64> {
        (self.cache >= 0).then_some(self.cache)
    }

    /// Returns the work of decoding it and encoding it again.
    pub(super) fn work(self) -> u64 {
        (if self.is_dense { DENSE_LEN / 4 } else { 24 * self.body.len().min(MAX_LEN) }) as u64
    }

    pub(super) fn decode(mut self) -> Result<Sketch<'a>, CommandError> {
        if self.is_dense {
            return Ok(Sketch::Dense(self.body.into()));
        }
        let (mut registers, mut index) = (Vec::new(), 0_u16);
        let mut next = || self.body.split_off_first().copied().ok_or(CommandError::CorruptHyperLogLog);
        while usize::from(index) < REGISTERS {
            index += 1 + match next()? {
                run @ ..0x40 => run.into(),
                run @ 0x40..0x80 => u16::from_be_bytes([run & 0x3f, next()?]),
                run => {
                    let more = u16::from(run & 3);
                    registers.extend((index..=index + more).map(|index| (index, (run >> 2 & 0x1f) + 1)));
                    more
                }
            };
        }
        let is_exact = usize::from(index) == REGISTERS && self.body.is_empty();
        is_exact.then_some(Sketch::Sparse(registers)).ok_or(CommandError::CorruptHyperLogLog)
    }
}

/// A HyperLogLog in memory. Once dense, it stays so.
pub(super) enum Sketch<'a> {
    /// The registers that are not zero, in ascending order.
    Sparse(Vec<Register>),
    /// The encoded registers, four in every three bytes. Only a change copies them.
    Dense(Cow<'a, [u8]>),
}

impl Sketch<'_> {
    pub(super) const EMPTY: Sketch<'static> = Sketch::Sparse(Vec::new());

    /// Raises a register to at least a value. Returns whether that changed it.
    #[inline]
    pub(super) fn raise(&mut self, (index, value): Register) -> bool {
        if matches!(self, Sketch::Sparse(registers) if value > MAX_SPARSE_VALUE || registers.len() > MAX_SPARSE_LEN) {
            self.make_dense();
        }
        match self {
            Sketch::Sparse(registers) => match registers.binary_search_by_key(&index, |register| register.0) {
                Ok(at) if registers[at].1 >= value => return false,
                Ok(at) => registers[at].1 = value,
                Err(at) => registers.insert(at, (index, value)),
            },
            Sketch::Dense(bytes) => {
                let (group, shift) = (usize::from(index / 4), index % 4 * 6);
                let bits = bits_of(bytes.as_chunks().0[group]);
                if bits >> shift & 0x3f >= value.into() {
                    return false;
                }
                let [raised @ .., _] = (bits & !(0x3f << shift) | u32::from(value) << shift).to_le_bytes();
                bytes.to_mut().as_chunks_mut().0[group] = raised;
            }
        }
        true
    }

    pub(super) fn merge(&mut self, other: Sketch<'_>) {
        match (&mut *self, other) {
            (Sketch::Dense(own), Sketch::Dense(other)) => {
                for (own, other) in own.to_mut().as_chunks_mut().0.iter_mut().zip(other.as_chunks().0) {
                    *own = higher_registers(*own, *other);
                }
            }
            (Sketch::Sparse(own), Sketch::Dense(other)) => {
                let own = Sketch::Sparse(std::mem::take(own));
                *self = Sketch::Dense(other.into_owned().into());
                self.merge(own);
            }
            (Sketch::Sparse(own), Sketch::Sparse(other)) if own.is_empty() => *own = other,
            (_, Sketch::Sparse(other)) => other.into_iter().for_each(|register| _ = self.raise(register)),
        }
    }

    #[cold]
    fn make_dense(&mut self) {
        self.merge(Sketch::Dense(vec![0; DENSE_LEN].into()));
    }

    pub(super) fn encode(mut self) -> Vec<u8> {
        let header = |form| [&b"HYLL"[..], &[form, 0, 0, 0], &i64::MIN.to_le_bytes()].concat();
        let registers = match &self {
            Sketch::Dense(bytes) => return [&header(0)[..], bytes].concat(),
            Sketch::Sparse(registers) => registers,
        };
        let put_zeros = |out: &mut Vec<u8>, count: u16| match count {
            0 => {}
            1..=0x40 => out.push(count as u8 - 1),
            _ => out.extend((0x4000 + count - 1).to_be_bytes()),
        };
        let (mut out, mut end) = (header(1), 0);
        for run in registers.chunk_by(|left, right| (left.0 + 1, left.1) == *right).flat_map(|run| run.chunks(4)) {
            let (index, value) = run[0];
            put_zeros(&mut out, index - end);
            out.push(0x80 | (value - 1) << 2 | (run.len() as u8 - 1));
            end = index + run.len() as u16;
        }
        put_zeros(&mut out, REGISTERS as u16 - end);
        if out.len() <= MAX_SPARSE_LEN {
            return out;
        }
        self.make_dense();
        self.encode()
    }

    /// Returns the estimated number of elements.
    pub(super) fn count(&self) -> i64 {
        match self {
            Sketch::Sparse(registers) => {
                let mut histogram = [0; 64];
                registers.iter().for_each(|(_, value)| histogram[usize::from(*value)] += 1);
                estimate(&histogram)
            }
            Sketch::Dense(bytes) => count_dense(bytes),
        }
    }
}

/// Counts dense registers, or returns the count that it has computed for the same bytes before. Hashing them takes a
/// tenth of the time. A revision would not identify them, because drafts and transactions reuse theirs.
fn count_dense(bytes: &[u8]) -> i64 {
    static KNOWN: Mutex<[(u128, i64); KNOWN_COUNTS]> = Mutex::new([(0, 0); KNOWN_COUNTS]);
    // A secret seed keeps clients from making two sketches collide.
    static SEED: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0));
    let hash = xxh3_128_with_seed(bytes, *SEED);
    let (at, mut histograms) = (hash as usize % KNOWN_COUNTS, [[0_u32; 64]; 4]);
    if let (known, count) = KNOWN.lock()[at]
        && known == hash
    {
        return count;
    }
    // Most registers have one of a few values. With one histogram, each increment would wait for the previous one.
    for bits in bytes.as_chunks().0.iter().copied().map(bits_of) {
        histograms.iter_mut().zip([0, 6, 12, 18]).for_each(|(it, shift)| it[(bits >> shift & 0x3f) as usize] += 1);
    }
    let count = estimate(&std::array::from_fn(|value| histograms.iter().map(|it| it[value]).sum()));
    KNOWN.lock()[at] = (hash, count);
    count
}

/// Returns the improved estimate of O. Ertl, *New cardinality estimation algorithms for HyperLogLog sketches* (2017),
/// given the number of registers with each value above 0. It needs only operations that IEEE 754 defines exactly, so it
/// is equal on all platforms (E2).
fn estimate(histogram: &[u32; 64]) -> i64 {
    let all = REGISTERS as f64;
    let zeros = all - f64::from(histogram[1..].iter().sum::<u32>());
    let saturated = all * tau(1.0 - f64::from(histogram[MAX_VALUE]) / all);
    let sum = histogram[1..MAX_VALUE].iter().rfold(saturated, |sum, count| (sum + f64::from(*count)) / 2.0);
    (std::f64::consts::LOG2_E / 2.0 * all * all / (sum + all * sigma(zeros / all))).round() as i64
}

/// Returns the higher of each pair of eight encoded registers.
#[inline(always)]
fn higher_registers(one: [u8; 6], other: [u8; 6]) -> [u8; 6] {
    // Every second register, which leaves a spare bit above each.
    const LANES: u64 = 0x03f_03f_03f_03f;
    const SPARE: u64 = 0x040_040_040_040;
    let [one, other] = [one, other].map(|[a, b, c, d, e, f]| u64::from_le_bytes([a, b, c, d, e, f, 0, 0]));
    let higher = |one: u64, other: u64| {
        // A spare bit survives the subtraction if the register of `one` is at least as high.
        let spare = ((one & LANES | SPARE) - (other & LANES)) & SPARE;
        let from_one = spare - (spare >> 6);
        one & from_one | other & (LANES ^ from_one)
    };
    let [bytes @ .., _, _] = (higher(one, other) | higher(one >> 6, other >> 6) << 6).to_le_bytes();
    bytes
}

fn bits_of([low, middle, high]: [u8; 3]) -> u32 {
    u32::from_le_bytes([low, middle, high, 0])
}

/// Returns x + Σ x^(2^k) 2^(k-1), for k from 1. Below 1, x is at most 1 - 2^-14, so later terms vanish.
fn sigma(x: f64) -> f64 {
    let terms = std::iter::successors(Some((x * x, 1.0)), |(power, weight)| Some((power * power, weight * 2.0)));
    if x < 1.0 { terms.take(24).fold(x, |sum, (power, weight)| sum + power * weight) } else { f64::INFINITY }
}

/// Returns (1 - x - Σ (1 - x^(2^-k))² 2^-k) / 3, for k from 1. Later terms are below the precision.
fn tau(x: f64) -> f64 {
    let terms = std::iter::successors(Some((x.sqrt(), 0.5)), |(root, weight)| Some((root.sqrt(), weight / 2.0)));
    terms.take(32).fold(1.0 - x, |sum, (root, weight)| sum - (1.0 - root) * (1.0 - root) * weight) / 3.0
}

#[cfg(test)]
mod tests {
    use super::{DENSE_LEN, Encoded, HEADER_LEN, Sketch, register_of};
    use proptest::collection::vec;
    use proptest::prelude::{any, proptest};

    fn registers(sketch: &Sketch) -> Vec<(u16, u8)> {
        match sketch {
            Sketch::Sparse(registers) => registers.clone(),
            Sketch::Dense(bytes) => {
                let bit = |at: usize| bytes[at / 8] >> (at % 8) & 1;
                let value = |index: u16| (0..6).map(|at| bit(6 * usize::from(index) + at) << at).sum();
                (0..1 << 14).map(|index| (index, value(index))).filter(|(_, value)| *value > 0).collect()
            }
        }
    }

    #[test]
    fn estimate_is_close_in_both_forms() {
        for count in [0, 10, 1000, 2000, 50_000_i64] {
            let mut sketch = Sketch::EMPTY;
            (0..count).for_each(|element| _ = sketch.raise(register_of(element.to_string().as_bytes())));
            let value = sketch.encode();
            assert_eq!(value.len() == HEADER_LEN + DENSE_LEN, count > 1000);
            assert!((Encoded::new(&value).unwrap().decode().unwrap().count() - count).abs() <= count / 40);
        }
        assert_eq!(Sketch::Dense(vec![0xff; DENSE_LEN].into()).count(), i64::MAX);
    }

    #[test]
    fn union_equals_the_sketch_of_all_elements_and_is_counted_anew() {
        let sketch_of = |elements: std::ops::Range<u32>| {
            let mut sketch = Sketch::EMPTY;
            elements.for_each(|element| _ = sketch.raise(register_of(&element.to_le_bytes())));
            sketch.encode()
        };
        for (split, end) in [(0, 9000), (100, 200), (100, 9000), (8900, 9000), (9000, 30_000)] {
            let values = [0..split, split..end, 0..end].map(sketch_of);
            let [mut union, other, all] = values.each_ref().map(|it| Encoded::new(it).unwrap().decode().unwrap());
            let before = union.count();
            union.merge(other);
            assert_eq!(registers(&union), registers(&all));
            assert_eq!(union.count(), Sketch::Sparse(registers(&all)).count());
            assert!(union.count() > before);
        }
    }

    #[test]
    fn runs_beyond_the_last_register_are_refused() {
        for body in [&b"\x7f\xff".repeat(200_000)[..], b"\x7f\xfe\x83", b"\x7f\xfe\x7f\xff", b"\x7f\xfe", b"\x7f", b""]
        {
            assert!(Encoded { is_dense: false, cache: -1, body }.decode().is_err());
        }
    }

    proptest! {
        #[test]
        fn registers_round_trip(start in 0..16_300_u16, raised in vec((0..85_u16, 1..3_u8), 0..200), top in 1..52_u8) {
            let mut sketch = Sketch::EMPTY;
            raised.into_iter().chain([(0, top)]).for_each(|(index, value)| _ = sketch.raise((start + index, value)));
            assert_eq!(registers(&sketch), registers(&Encoded::new(&sketch.encode()).unwrap().decode().unwrap()));
        }

        #[test]
        fn garbage_causes_no_panic(body in vec(any::<u8>(), 0..12)) {
            let _ = Encoded { is_dense: false, cache: -1, body: &body }.decode().map(|it| (it.count(), it.encode()));
        }
    }
}
