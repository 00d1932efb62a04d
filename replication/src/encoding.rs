//! Plain data as postcard, behind bytes that are there.

use postcard::ser_flavors::Flavor;
use serde::Serialize;

/// Appends slices as a whole: `postcard::to_extend` goes through their bytes one by one.
struct Appending(Vec<u8>);

impl Flavor for Appending {
    type Output = Vec<u8>;

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        // Most numbers are one byte, for which a call to copy them takes many times as long.
        match bytes {
            [byte] => self.0.push(*byte),
            _ => self.0.extend_from_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> postcard::Result<Vec<u8>> {
        Ok(self.0)
    }
}

/// The bytes, and behind them the value.
pub(crate) fn extend<T: Serialize>(bytes: Vec<u8>, value: &T) -> Vec<u8> {
    match postcard::serialize_with_flavor(value, Appending(bytes)) {
        Ok(bytes) => bytes,
        Err(error) => unreachable!("plain data can be encoded: {error}"),
    }
}
