//! Floating-point numbers as strings hold them.
//!
//! Redis computes with C's `long double`, which has 80 bits on x86-64. This module gives the same results with integer
//! arithmetic, so they do not depend on the platform or a locale (invariant E2).

use rustc_apfloat::ieee::{Double, X87DoubleExtended as Extended};
use rustc_apfloat::{Float as _, FloatConvert, Round, Status};
use std::fmt;

/// An x87 80-bit float. Two are equal if their bits are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Float {
    significand: u64,
    sign_and_exponent: u16,
}

impl Float {
    /// The longest text that can be a number, in bytes, as in Redis.
    pub(super) const MAX_TEXT_LEN: usize = 5119;

    /// Parses a decimal or hexadecimal (`0x1.8p3`) number with an optional sign and exponent, or `inf` or `infinity`,
    /// in either case. Returns `None` for any other text, and for a number that overflows or underflows to zero.
    pub fn parse(text: &[u8]) -> Option<Float> {
        let Literal { is_negative, is_hexadecimal, digits, exponent } = Literal::split(text)?;
        let magnitude =
            if exponent.is_none() && ["inf", "infinity"].iter().any(|name| digits.eq_ignore_ascii_case(name)) {
                Extended::INFINITY
            } else {
                let parse = |text: &str| Extended::from_str_r(text, Round::NearestTiesToEven).ok();
                let parsed = match exponent {
                    _ if is_hexadecimal => parse(&format!("{digits}p{}", exponent.unwrap_or(0))),
                    Some(exponent) => parse(&format!("{digits}e{exponent}")),
                    None => parse(digits),
                }?;
                if !parsed.value.is_finite() || parsed.value.is_zero() && parsed.status != Status::OK {
                    return None;
                }
                parsed.value
            };
        Some(Float::pack(if is_negative { -magnitude } else { magnitude }))
    }

    /// Returns whether the number is not infinite.
    pub fn is_finite(self) -> bool {
        self.unpack().is_finite()
    }

    /// Returns the sum, rounded to the nearest number with ties to even, or `None` if it is not finite.
    pub fn checked_add(self, other: Float) -> Option<Float> {
        let finite = |number: Extended| number.is_finite().then_some(number);
        finite((finite(self.unpack())? + finite(other.unpack())?).value).map(Float::pack)
    }

    /// Returns the highest finite number.
    pub fn largest() -> Float {
        Float::pack(Extended::largest())
    }

    /// Returns the number with the opposite sign.
    pub fn negated(self) -> Float {
        Float::pack(-self.unpack())
    }

    /// Returns whether the number is greater than another.
    pub fn exceeds(self, other: Float) -> bool {
        self.unpack() > other.unpack()
    }

    /// Returns the [work](crate::command::MAX_WORK) of parsing this text. Rounding a number near the midpoint of two
    /// floats takes time quadratic in its length, and the exponent decides how large a power of ten must be computed.
    pub(super) fn work_to_parse(text: &[u8]) -> u64 {
        if text.len() > Float::MAX_TEXT_LEN {
            return 0;
        }
        let exponent = Literal::split(text).and_then(|literal| literal.exponent).unwrap_or(0);
        let exponent = u64::from(exponent.unsigned_abs());
        3072 + Float::work_of_digits(text.len()) + 8 * exponent
    }

    /// Returns the part of that work that follows from the text's length in bytes.
    pub(super) fn work_of_digits(len: usize) -> u64 {
        let len = len.min(Float::MAX_TEXT_LEN) as u64;
        2 * len.saturating_sub(32) * (len + 512)
    }

    /// Returns the [work](crate::command::MAX_WORK) of formatting the number, which is quadratic in its length.
    pub(super) fn work_to_show(self) -> u64 {
        let bits = u64::try_from(self.exponent()).unwrap_or(0);
        512 + bits * (bits + 1024) / 256
    }

    fn pack(number: Extended) -> Float {
        let bits = number.to_bits();
        Float { significand: bits as u64, sign_and_exponent: (bits >> 64) as u16 }
    }

    fn unpack(self) -> Extended {
        Extended::from_bits(u128::from(self.sign_and_exponent) << 64 | u128::from(self.significand))
    }

    /// Returns the power of two that scales the significand, read as an integer. The bias is 16,383.
    fn exponent(self) -> i32 {
        i32::from(self.sign_and_exponent & 0x7fff).max(1) - 16_383 - 63
    }
}

impl From<f64> for Float {
    fn from(number: f64) -> Float {
        Float::pack(Double::from_bits(number.to_bits().into()).convert(&mut false).value)
    }
}

/// Writes the number rounded to 17 decimals, without an exponent or trailing zeros, and zero without a sign.
impl fmt::Display for Float {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        const SCALE: u128 = 10u128.pow(17);
        let number = self.unpack();
        let sign = if number.is_negative() { "-" } else { "" };
        if !number.is_finite() {
            return write!(formatter, "{sign}{}", if number.is_nan() { "nan" } else { "inf" });
        }
        if let Ok(shift) = u32::try_from(self.exponent()) {
            formatter.write_str(sign)?;
            return write_shifted(formatter, self.significand, shift);
        }
        // The product has at most 64 + 57 bits, so a shift by 127 gives zero, as any longer one would.
        let scaled = u128::from(self.significand) * SCALE;
        let rounded = shift_rounding(scaled, self.exponent().unsigned_abs().min(127));
        if rounded == 0 {
            return formatter.write_str("0");
        }
        let text = format!("{sign}{}.{:017}", rounded / SCALE, rounded % SCALE);
        formatter.write_str(text.trim_end_matches('0').trim_end_matches('.'))
    }
}

/// Returns `number >> shift`, rounded to the nearest integer. The shift must not be 0.
fn shift_rounding(number: u128, shift: u32) -> u128 {
    // Adding just under a half, or a half if the quotient is odd, rounds ties to even.
    (number + (1 << (shift - 1)) - 1 + (number >> shift & 1)) >> shift
}

/// Writes all decimal digits of `significand << shift`.
fn write_shifted(formatter: &mut fmt::Formatter<'_>, significand: u64, shift: u32) -> fmt::Result {
    const BASE: u64 = 1_000_000_000;
    // Groups of nine digits, least significant first.
    let mut groups = vec![significand % BASE, significand / BASE % BASE, significand / BASE / BASE];
    for done in (0..shift).step_by(32) {
        let mut carry = 0;
        for group in &mut groups {
            let sum = (*group << (shift - done).min(32)) + carry;
            (carry, *group) = (sum / BASE, sum % BASE);
        }
        while carry > 0 {
            groups.push(carry % BASE);
            carry /= BASE;
        }
    }
    write!(formatter, "{}", groups.pop().unwrap_or(0))?;
    groups.iter().rev().try_for_each(|group| write!(formatter, "{group:09}"))
}

/// The parts of a number's text. `rustc_apfloat` checks the digits, but its exponents differ from those of C's
/// `strtold`: it accepts `1e` and refuses `0x1`.
pub(super) struct Literal<'a> {
    pub(super) is_negative: bool,
    pub(super) is_hexadecimal: bool,
    /// Everything between the sign and the exponent.
    pub(super) digits: &'a str,
    pub(super) exponent: Option<i32>,
}

impl Literal<'_> {
    /// Larger exponents are reduced to this one, which no digits bring back into range: 4 * 5,119 + 16,446 is less.
    const MAX_EXPONENT: u32 = 40_000;

    pub(super) fn split(text: &[u8]) -> Option<Literal<'_>> {
        if text.len() > Float::MAX_TEXT_LEN {
            return None;
        }
        let (is_negative, text) = split_sign(std::str::from_utf8(text).ok()?)?;
        let is_hexadecimal = matches!(text.as_bytes(), [b'0', b'x' | b'X', ..]);
        let (digits, exponent) = match text.split_once(if is_hexadecimal { ['p', 'P'] } else { ['e', 'E'] }) {
            None => (text, None),
            Some((digits, exponent)) => {
                let (is_negative, exponent) = split_sign(exponent)?;
                let append = |sum: u32, digit: char| Some((sum * 10 + digit.to_digit(10)?).min(Self::MAX_EXPONENT));
                let magnitude = exponent.chars().try_fold(0, append)?.cast_signed();
                (digits, Some(if is_negative { -magnitude } else { magnitude }))
            }
        };
        Some(Literal { is_negative, is_hexadecimal, digits, exponent })
    }
}

/// Returns whether the text is negative and what follows its sign, or `None` if that is nothing or another sign.
fn split_sign(text: &str) -> Option<(bool, &str)> {
    let rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    (!rest.is_empty() && !rest.starts_with(['+', '-'])).then_some((text.starts_with('-'), rest))
}

#[cfg(test)]
mod tests {
    use super::Float;
    use crate::command::MAX_WORK;

    fn number(text: &str) -> Float {
        Float::parse(text.as_bytes()).expect(text)
    }

    /// The text becomes state, so any other result needs a new cluster version.
    #[test]
    fn sums_have_the_digits_of_redis() {
        for (first, second, expected) in [
            ("-0.1", "1e-5", "-0.09999"),
            ("0.1", "0.2", "0.3"),
            ("1000", "0.1", "1000.09999999999999998"),
            ("+.50", "5.", "5.5"),
            ("-0", "-1E-18", "0"),
            ("0e99999999999999999999", "2e-4951", "0"),
            ("0x1e", "-0X.8P1", "29"),
            ("0", "0x1p-18", "0.00000381469726562"),
            ("0", "0x3p-18", "0.00001144409179688"),
            ("18446744073709551615", "2", "18446744073709551616"),
            ("0", "-1e30", "-1000000000000000000024696061952"),
            (&"0".repeat(5119), "10", "10"),
        ] {
            let sum = number(first).checked_add(number(second)).map(|sum| sum.to_string());
            assert_eq!(sum.as_deref(), Some(expected), "{first} + {second}");
        }
    }

    #[test]
    fn malformed_and_out_of_range_texts_are_refused() {
        let texts = "| 1|1 |1e|1e+|.|+-1|nan|infe0|0x|0x1p|1_0|1\0|2e4932|1e-4951|1e-4952|0x1p-16446|0x1p-99999999999";
        for text in texts.split('|').chain(["0".repeat(5120).as_str()]) {
            assert_eq!(Float::parse(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn sums_are_finite() {
        let lowest = number("-0xffffffffffffffffp16320");
        assert_eq!(lowest.to_string().len(), 4934);
        for other in [lowest, number("+iNf"), number("-Infinity")] {
            assert_eq!(lowest.checked_add(other), None, "{other}");
        }
    }

    #[test]
    fn only_ordinary_numbers_fill_a_transaction() {
        let fits =
            |text: &str| 65_535 * (Float::work_to_parse(text.as_bytes()) + number(text).work_to_show()) <= MAX_WORK;
        assert!(fits("-1000000000.09999999997671694"));
        assert!(!fits("1e-4000") && !fits("0x1p16000") && !fits(&format!("0.{}", "1".repeat(100))));
    }
}
