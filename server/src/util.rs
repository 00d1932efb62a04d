//! Utilities that know nothing about the rest of the server.

pub(crate) mod hot_reload;
pub(crate) mod log_limiter;
pub(crate) mod signal;

/// Parses exactly `2 * N` hexadecimal digits.
pub(crate) fn parse_hex<const N: usize>(text: &[u8]) -> Option<[u8; N]> {
    let digit = |at: usize| char::from(text[at]).to_digit(16).unwrap_or(0) as u8;
    (text.len() == 2 * N && text.iter().all(u8::is_ascii_hexdigit))
        .then(|| std::array::from_fn(|at| digit(2 * at) << 4 | digit(2 * at + 1)))
}
