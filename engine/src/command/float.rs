//! Floating-point numbers as commands carry them and as values hold them.
//!
//! Parsing and addition are correctly rounded, and formatting gives the shortest digits that parse to the same number.
//! None of them depends on the platform or a locale (invariant E2).

use serde::{Deserialize, Serialize};
use std::fmt;

/// An IEEE 754 double. Two are equal if their bits are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Float(u64);

impl Float {
    /// The longest text that can be a number, in bytes, as in Redis.
    const MAX_TEXT_LEN: usize = 5119;
    /// The longest text that a number is formatted as, in bytes: a sign, a zero, a point and 324 decimals.
    pub(super) const MAX_SHOWN_LEN: usize = 327;

    /// Wraps a number.
    pub fn new(number: f64) -> Float {
        Float(number.to_bits())
    }

    /// Returns the number.
    pub fn get(self) -> f64 {
        f64::from_bits(self.0)
    }

    /// Parses a decimal number with an optional sign and exponent, or `inf` or `infinity`. Returns `None` for any other
    /// text, and for digits that are too large for a double.
    pub fn parse(text: &[u8]) -> Option<Float> {
        if text.len() > Float::MAX_TEXT_LEN {
            return None;
        }
        let number: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
        let is_valid = number.is_finite() || number.is_infinite() && !text.iter().any(u8::is_ascii_digit);
        is_valid.then(|| Float::new(number))
    }
}

/// Writes the number without an exponent, and zero without a sign.
impl fmt::Display for Float {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The sum of -0 and 0 is 0.
        write!(formatter, "{}", self.get() + 0.0)
    }
}

#[cfg(test)]
mod tests {
    use super::Float;

    /// The text becomes state, so a toolchain that formats differently needs a new `COMMANDS_VERSION`.
    #[test]
    fn text_is_stable() {
        let shown = |text: &str| Float::parse(text.as_bytes()).map(|number| number.to_string());
        for (text, expected) in [
            ("+1.50", "1.5"),
            (".5", "0.5"),
            ("5.", "5"),
            ("-0", "0"),
            ("1e-400", "0"),
            ("1E-7", "0.0000001"),
            ("1e23", "100000000000000000000000"),
            ("9007199254740993", "9007199254740992"),
            ("0.3000000000000000444", "0.30000000000000004"),
            ("-Infinity", "-inf"),
        ] {
            assert_eq!(shown(text).as_deref(), Some(expected));
        }
        assert_eq!(shown("5e-324"), Some(format!("0.{}5", "0".repeat(323))));
        assert_eq!(shown(&"0".repeat(5119)).as_deref(), Some("0"));
        for text in ["", " 1", "1 ", "1e", ".", "nan", "1e400", "0x10", "1_0", "1\0", &"0".repeat(5120)] {
            assert_eq!(shown(text), None, "{text}");
        }
    }
}
