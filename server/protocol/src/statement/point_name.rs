//! The names of restore points.

/// The most bytes in the name of a point.
pub(super) const MAX_POINT_NAME_LEN: usize = 64;

/// Checks the name of a point, which must differ from the other ways of naming one.
///
/// # Errors
/// States the rule.
pub fn point_name(name: &[u8]) -> Result<String, &'static str> {
    let is_valid = name.len() <= MAX_POINT_NAME_LEN
        && name.first().is_some_and(u8::is_ascii_alphabetic)
        && name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(byte))
        && !name.eq_ignore_ascii_case(b"last")
        && !name.eq_ignore_ascii_case(b"now");
    is_valid.then(|| String::from_utf8_lossy(name).into()).ok_or(
        "the name of a restore point starts with a letter, has up to 64 letters, digits, hyphens, underscores and \
         dots, and is neither last nor now",
    )
}
