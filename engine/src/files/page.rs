//! The format of header pages (the first 4 KiB of Skink's large files) and of small files.
//!
//! | offset | bytes | field |
//! | --- | --- | --- |
//! | 0 | 8 | magic, which identifies the kind of file |
//! | 8 | 4 | format version |
//! | 12 | 4 | length of the body |
//! | 16 | | body: the postcard-encoded fields |
//! | 16 + length | 4 | CRC-32 of all preceding bytes |
//!
//! Integers are little-endian. A page is padded with zeros to 4 KiB; a small file ends after the CRC.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Length of a header page, in bytes.
pub const PAGE_LEN: usize = 4096;
const BODY: usize = 16;

/// The format version of all file kinds that are not versioned separately.
pub const FORMAT_VERSION: u32 = 1;

/// Encodes a small file.
///
/// # Panics
/// Panics if the fields cannot be encoded, which is impossible for Skink's types.
pub fn encode<T: Serialize>(magic: &[u8; 8], fields: &T) -> Vec<u8> {
    encode_version(magic, FORMAT_VERSION, fields)
}

/// Encodes a small file with an explicit format version.
///
/// # Panics
/// See [`encode`].
pub fn encode_version<T: Serialize>(magic: &[u8; 8], version: u32, fields: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(PAGE_LEN);
    bytes.extend_from_slice(magic);
    bytes.extend_from_slice(&version.to_le_bytes());
    bytes.extend_from_slice(&[0; 4]);
    let Ok(mut bytes) = postcard::to_extend(fields, bytes) else { panic!("encoding plain data cannot fail") };
    let len = u32::try_from(bytes.len() - BODY).unwrap_or(u32::MAX);
    bytes[12..16].copy_from_slice(&len.to_le_bytes());
    let crc = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes
}

/// Encodes a header page, padded to [`PAGE_LEN`].
///
/// # Panics
/// Panics if the fields do not fit in a page.
pub fn encode_page<T: Serialize>(magic: &[u8; 8], fields: &T) -> Vec<u8> {
    pad(encode(magic, fields))
}

/// Pads an encoded header to [`PAGE_LEN`].
///
/// # Panics
/// Panics if it is longer.
pub fn pad(mut bytes: Vec<u8>) -> Vec<u8> {
    assert!(bytes.len() <= PAGE_LEN, "a header must fit in a page");
    bytes.resize(PAGE_LEN, 0);
    bytes
}

/// Decodes a small file or a header page.
///
/// # Errors
/// Returns a human-readable description of the problem.
pub fn decode<T: DeserializeOwned>(magic: &[u8; 8], bytes: &[u8]) -> Result<T, String> {
    decode_version(magic, FORMAT_VERSION, bytes).map(|(fields, _)| fields)
}

/// Like [`decode`], with an explicit format version. Also returns the bytes after the checksum.
pub fn decode_version<'b, T: DeserializeOwned>(
    magic: &[u8; 8],
    version: u32,
    bytes: &'b [u8],
) -> Result<(T, &'b [u8]), String> {
    // Check the version after the checksum, so that a flipped bit is not mistaken for another version.
    let (found, body, padding) = open(magic, bytes)?;
    if found != version {
        return Err(format!(
            "it has format version {found}, this program reads version {version}: use the program that wrote it"
        ));
    }
    let fields = postcard::from_bytes(body).map_err(|error| format!("its header cannot be decoded: {error}"))?;
    Ok((fields, padding))
}

/// Verifies the magic and the checksum, and returns the format version, the body and the bytes after the checksum.
fn open<'b>(magic: &[u8; 8], bytes: &'b [u8]) -> Result<(u32, &'b [u8], &'b [u8]), String> {
    let name = String::from_utf8_lossy(magic);
    let word = |at: usize| bytes.get(at..at + 4).and_then(|word| word.try_into().ok()).map(u32::from_le_bytes);
    if bytes.get(..8) != Some(&magic[..]) {
        return Err(format!("it does not start with {name:?}: not a file of this kind, or overwritten"));
    }
    let (Some(version), Some(len)) = (word(8), word(12)) else {
        return Err("its header is truncated".into());
    };
    let end = BODY + len as usize;
    let body = bytes.get(BODY..end).ok_or("its header is truncated, or its length field is damaged")?;
    if word(end) != Some(crc32fast::hash(&bytes[..end])) {
        return Err("the checksum of its header does not match".into());
    }
    Ok((version, body, &bytes[end + 4..]))
}

/// Returns the format version of a small file or a header page, if it is intact.
pub fn version_of(magic: &[u8; 8], bytes: &[u8]) -> Option<u32> {
    open(magic, bytes).ok().map(|(version, ..)| version)
}

#[cfg(test)]
mod tests {
    use super::{PAGE_LEN, decode, decode_version, encode, encode_page, encode_version, version_of};

    #[test]
    fn page_round_trips_and_detects_corruption() {
        let page = encode_page(b"SKINKTST", &(7_u64, "name".to_string()));
        assert_eq!(page.len(), PAGE_LEN);
        assert_eq!(decode(b"SKINKTST", &page), Ok((7_u64, "name".to_string())));
        assert!(decode::<(u64, String)>(b"SKINKALT", &page).is_err());
        let small = encode(b"SKINKTST", &(7_u64, "name".to_string()));
        for bit in 0..small.len() * 8 {
            let mut damaged = small.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(decode::<(u64, String)>(b"SKINKTST", &damaged).is_err(), "bit {bit}");
        }
        for len in 0..small.len() {
            assert!(decode::<(u64, String)>(b"SKINKTST", &small[..len]).is_err());
        }
    }

    #[test]
    fn error_names_unsupported_version() {
        let mut page = encode(b"SKINKTST", &1_u8);
        page[8] = 2;
        let end = page.len() - 4;
        let crc = crc32fast::hash(&page[..end]);
        page[end..].copy_from_slice(&crc.to_le_bytes());
        assert!(decode::<u8>(b"SKINKTST", &page).unwrap_err().contains("version 2, this program reads version 1:"));
    }

    #[test]
    fn file_kinds_can_have_own_versions() {
        let page = encode_version(b"SKINKTST", 2, &7_u8);
        assert_eq!(decode_version(b"SKINKTST", 2, &page), Ok((7_u8, &[][..])));
        let refusal = decode_version::<u8>(b"SKINKTST", 3, &page).unwrap_err();
        assert!(refusal.contains("version 2, this program reads version 3:"), "{refusal}");
        assert_eq!(version_of(b"SKINKTST", &page), Some(2));
        assert_eq!(version_of(b"SKINKTST", &page[..page.len() - 1]), None, "a corrupt page's version is not trusted");
    }
}
