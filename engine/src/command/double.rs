//! Doubles, such as scores and coordinates, and their text in Redis 7.0.

use rustc_apfloat::{Float as _, Round, ieee};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// A 64-bit float in a command. Two are equal if their bits are.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Double(pub f64);

impl PartialEq for Double {
    fn eq(&self, other: &Double) -> bool {
        self.0.to_bits() == other.0.to_bits()
    }
}

impl Eq for Double {}

impl Double {
    /// Parses a decimal or hexadecimal number, or an infinity. Returns `None` for any other text, and for a number that
    /// overflows or underflows to zero.
    pub fn parse(text: &[u8]) -> Option<Double> {
        Double::parse_saturating(text).filter(|number| number.is_in_range(text))
    }

    /// Like [`Double::parse`], but rounds a number that is out of range to zero or an infinity.
    pub fn parse_saturating(text: &[u8]) -> Option<Double> {
        let hexadecimal = || {
            let literal = super::float::Literal::split(text).filter(|literal| literal.is_hexadecimal)?;
            let text = format!("{}p{}", literal.digits, literal.exponent.unwrap_or(0));
            let magnitude = ieee::Double::from_str_r(&text, Round::NearestTiesToEven).ok()?.value;
            Some(f64::from_bits(if literal.is_negative { -magnitude } else { magnitude }.to_bits() as u64))
        };
        std::str::from_utf8(text).ok()?.parse().ok().or_else(hexadecimal).filter(|it| !it.is_nan()).map(Double)
    }

    /// Returns the part of a text that counts where Redis reads it as a C string: what follows any leading whitespace,
    /// up to the first NUL byte. An empty string is zero.
    pub fn lenient(text: &[u8]) -> &[u8] {
        text.split(|byte| *byte == 0).next().filter(|text| !text.is_empty()).unwrap_or(b"0").trim_ascii_start()
    }

    /// Returns `false` if the number is zero or infinite although its text has significant digits.
    fn is_in_range(self, text: &[u8]) -> bool {
        self.0 != 0.0 && self.0.is_finite() || {
            let (radix, exponent) = if text.iter().any(|it| b"xX".contains(it)) { (16, b"pP") } else { (10, b"eE") };
            let mut digits = text.iter().take_while(|byte| !exponent.contains(byte));
            digits.all(|byte| char::from(*byte).to_digit(radix).unwrap_or(0) == 0)
        }
    }

    /// Returns the text that C prints for `%.17g`: 17 significant digits without trailing zeros, and with an exponent
    /// only below 0.0001 and from 1e17.
    pub fn text(self) -> SmallVec<[u8; 32]> {
        let (magnitude, mut buffer) = (self.0.abs(), itoa::Buffer::new());
        let mut text = SmallVec::from_slice(if self.0.is_sign_negative() && !self.0.is_nan() { b"-" } else { b"" });
        let mut write = |part: &str| text.extend_from_slice(part.as_bytes());
        if magnitude < 1e17 && magnitude as u64 as f64 == magnitude {
            write(buffer.format(magnitude as u64));
        } else if (1e-4..1e17).contains(&magnitude) {
            // The number is `significand >> shift`. It has up to 20 decimals, so the product has at most 53 + 67 bits.
            let bits = magnitude.to_bits();
            let (significand, shift) = (u128::from(bits % (1 << 52) + (1 << 52)), 1075 - (bits >> 52));
            let decimals = 20 - ((significand * 10_000) >> shift).ilog10();
            let scaled = significand * 10_u128.pow(decimals);
            let digits = buffer.format(super::float::shift_rounding(scaled, shift as u32) as u64);
            let (whole, fraction) = digits.split_at(digits.len().saturating_sub(decimals as usize));
            write(if whole.is_empty() { "0" } else { whole });
            write(&".000"[..=decimals as usize - fraction.len()]);
            write(fraction.trim_end_matches('0'));
        } else if let Some((digits, exponent)) = format!("{magnitude:.16e}").split_once('e') {
            write(digits.trim_end_matches('0').trim_end_matches('.'));
            let (sign, exponent) = exponent.strip_prefix('-').map_or(("e+", exponent), |exponent| ("e-", exponent));
            [sign, if exponent.len() == 1 { "0" } else { "" }, exponent].into_iter().for_each(write);
        } else {
            write(if magnitude.is_nan() { "nan" } else { "inf" });
        }
        text
    }

    /// Returns the most [work](super::MAX_WORK) of formatting it. An exponent can require long arithmetic.
    pub(super) fn work_to_show(self) -> u64 {
        if !self.0.is_finite() || self.0 == 0.0 || (1e-4..1e17).contains(&self.0.abs()) { 64 } else { 4096 }
    }
}

#[cfg(test)]
mod tests {
    use super::Double;
    use proptest::prelude::{any, prop_oneof, proptest};

    #[test]
    fn texts_match_redis() {
        for (text, shown) in [
            ("-0", "-0"),
            ("+.50", "0.5"),
            ("0.1", "0.10000000000000001"),
            ("1E-4", "0.0001"),
            ("1e-5", "1.0000000000000001e-05"),
            ("4e-324", "4.9406564584124654e-324"),
            ("1125899906842624.25", "1125899906842624.2"),
            ("99999999999999984", "99999999999999984"),
            ("1e17", "1e+17"),
            ("0e999", "0"),
            ("-0x1e", "-30"),
            ("0X.8p-1", "0.25"),
            ("-Infinity", "-inf"),
        ] {
            assert_eq!(Double::parse(text.as_bytes()).expect(text).text().escape_ascii().to_string(), shown);
        }
        for text in ["", " 1", "1 ", "1e", "0x", "nan", "1e309", "1e-400", "0xep-9999", "--1", "1\0"] {
            assert_eq!(Double::parse(text.as_bytes()), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn text_has_17_digits_and_round_trips(number in prop_oneof![any::<f64>(), 0.0..0.002, -9.0..9.0, 0.0..1e16]) {
            let text = Double(number).text().escape_ascii().to_string();
            let digits = |it: &str| it.split('e').next().unwrap().replace(['-', '.'], "").trim_matches('0').to_owned();
            assert_eq!(digits(&text), digits(&format!("{number:.16e}")));
            assert_eq!(Double::parse(text.as_bytes()), Some(Double(number)));
        }
    }
}
