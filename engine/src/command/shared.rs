//! Decoding without copies: bytes of a command can be a part of the payload that it was decoded from.

use bytes::Bytes;
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer};
use std::cell::RefCell;
use std::fmt;

thread_local! {
    /// What is being decoded, as serde has no way to hand it to fields.
    static PAYLOAD: RefCell<Bytes> = const { RefCell::new(Bytes::new()) };
}

/// Lets what `decode` decodes from this payload share its memory, so that the payload stays as long as any of it.
pub fn share<T>(payload: &Bytes, decode: impl FnOnce() -> T) -> T {
    struct Forget;
    impl Drop for Forget {
        fn drop(&mut self) {
            PAYLOAD.set(Bytes::new());
        }
    }
    PAYLOAD.set(payload.clone());
    let _forget = Forget;
    decode()
}

/// Decodes bytes: a part of the payload that is [shared](share), where there is one that they are from, else a copy.
///
/// # Errors
/// Those of the deserializer.
pub fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    deserializer.deserialize_bytes(BytesVisitor)
}

/// Decodes keys with values in the same way.
pub(super) fn entries<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<(Bytes, Bytes)>, D::Error> {
    #[derive(Deserialize)]
    struct Part(#[serde(deserialize_with = "bytes")] Bytes);
    let entries = Vec::<(Part, Part)>::deserialize(deserializer)?;
    Ok(entries.into_iter().map(|(key, value)| (key.0, value.0)).collect())
}

struct BytesVisitor;

impl<'de> Visitor<'de> for BytesVisitor {
    type Value = Bytes;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("bytes")
    }

    fn visit_borrowed_bytes<E: Error>(self, bytes: &'de [u8]) -> Result<Bytes, E> {
        Ok(PAYLOAD.with_borrow(|payload| {
            let (whole, part) = (payload.as_ptr_range(), bytes.as_ptr_range());
            let is_inside = whole.start <= part.start && part.end <= whole.end;
            if is_inside { payload.slice_ref(bytes) } else { Bytes::copy_from_slice(bytes) }
        }))
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Bytes, E> {
        Ok(Bytes::copy_from_slice(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::share;
    use crate::command::Command;
    use bytes::Bytes;

    #[test]
    fn a_value_is_a_part_of_its_payload_while_that_is_decoded_and_a_copy_else() {
        let command = Command::PutMany { entries: vec![("key".into(), "value".into())], only_if_none_exists: false };
        let payload = Bytes::from(postcard::to_allocvec(&command).unwrap());
        let decode = |bytes: &[u8]| postcard::from_bytes::<Command>(bytes).unwrap();
        let is_shared = |decoded: &Command| match decoded {
            Command::PutMany { entries, .. } => payload.as_ptr_range().contains(&entries[0].1.as_ptr()),
            _ => false,
        };
        let shared = share(&payload, || decode(&payload));
        assert!(is_shared(&shared) && shared == command);
        let copy = Bytes::copy_from_slice(&payload);
        let elsewhere = share(&payload, || decode(&copy));
        assert!(!is_shared(&elsewhere) && elsewhere == command);
        assert!(!is_shared(&decode(&payload)), "nothing is left behind");
    }
}
