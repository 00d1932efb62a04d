//! Unsigned LEB128 numbers, and byte strings that are prefixed with their length in that form.

use std::ops::Range;

/// The most bytes that a number takes.
pub(in crate::command) const MAX_LEN: usize = 10;

/// Encodes a number into the start of `out`, which must be long enough, and returns that part.
#[inline(always)]
pub(in crate::command) fn encode(mut number: u64, out: &mut [u8]) -> &[u8] {
    let mut at = 0;
    while number >= 0x80 {
        out[at] = number as u8 | 0x80;
        (number, at) = (number >> 7, at + 1);
    }
    out[at] = number as u8;
    &out[..=at]
}

#[inline]
pub(in crate::command) fn put(out: &mut impl Extend<u8>, mut number: u64) {
    while number >= 0x80 {
        out.extend([number as u8 | 0x80]);
        number >>= 7;
    }
    out.extend([number as u8]);
}

#[inline]
pub(in crate::command) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Returns the bytes that a number takes.
#[inline]
pub(in crate::command) fn len(number: u64) -> usize {
    if number < 0x80 { 1 } else { number.ilog2() as usize / 7 + 1 }
}

/// Returns the bytes that a byte string takes with its length.
#[inline]
pub(in crate::command) fn len_with_prefix(bytes: &[u8]) -> usize {
    len(bytes.len() as u64) + bytes.len()
}

/// Writes a byte string with its length to the start of `out`, which must be long enough. Returns the rest of `out`.
#[inline(always)]
pub(in crate::command) fn write_bytes<'o>(out: &'o mut [u8], bytes: &[u8]) -> &'o mut [u8] {
    let prefix_len = encode(bytes.len() as u64, out).len();
    let (copy, rest) = out[prefix_len..].split_at_mut(bytes.len());
    copy.copy_from_slice(bytes);
    rest
}

/// Removes a number from the start of `input`. Returns `None` if it is incomplete or too long.
#[inline(always)]
pub(in crate::command) fn take(input: &mut &[u8]) -> Option<u64> {
    let (mut number, mut shift) = (0, 0);
    loop {
        let byte = *input.split_off_first()?;
        number |= u64::from(byte & 0x7f).checked_shl(shift)?;
        if byte < 0x80 {
            return Some(number);
        }
        shift += 7;
    }
}

#[inline(always)]
pub(in crate::command) fn take_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take(input)?;
    input.split_off(..len as usize)
}

/// Returns the range of the byte string whose length is at `offset`. The range may end beyond `input`.
#[inline(always)]
pub(in crate::command) fn bytes_at(input: &[u8], offset: usize) -> Option<Range<usize>> {
    let first = *input.get(offset)?;
    if first < 0x80 {
        return Some(offset + 1..offset + 1 + usize::from(first));
    }
    let mut rest = &input[offset..];
    let len = take_bytes(&mut rest)?.len();
    let end = input.len() - rest.len();
    Some(end - len..end)
}
