//! Payload compression. Whole batches are compressed, and only when they shrink enough.
//!
//! The zstd contexts are reused, because creating one takes longer than compressing a small payload.

use skink_engine::command::Command;
use std::cell::RefCell;
use std::io::{self, BufWriter, Write};
use zstd::bulk::{Compressor, Decompressor};

/// Payloads shorter than this, in bytes, are not compressed. That would take a fifteenth of the work of a short write.
const MIN_LEN: usize = 64 << 10;
/// Maximum number of payloads skipped after one that did not shrink.
const MAX_SKIP: u32 = 64;
/// This level only looks for repetitions. Coding the other bytes too would take as long as all the rest of a write.
const BATCH_LEVEL: i32 = -1;
/// The level for commands that may not fit into a batch otherwise.
const LEVEL: i32 = 1;

/// Compresses payloads, with exponential backoff after incompressible ones.
#[derive(Default)]
pub(crate) struct Compression {
    skip_next: u32,
    skip: u32,
    compressor: Option<Compressor<'static>>,
}

impl std::fmt::Debug for Compression {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Compression").field("skip", &self.skip).finish_non_exhaustive()
    }
}

thread_local! {
    static DECOMPRESSOR: RefCell<Option<Decompressor<'static>>> = const { RefCell::new(None) };
}

impl Compression {
    /// Returns the compressed payload if compression saves at least an eighth.
    pub(crate) fn compress(&mut self, payload: &[u8]) -> Option<Vec<u8>> {
        if payload.len() < MIN_LEN {
            return None;
        }
        if self.skip > 0 {
            self.skip -= 1;
            return None;
        }
        if self.compressor.is_none() {
            self.compressor = Compressor::new(BATCH_LEVEL).ok();
        }
        match self.compressor.as_mut()?.compress(payload) {
            Ok(compressed) if compressed.len() < payload.len() / 8 * 7 => {
                self.skip_next = 0;
                Some(compressed)
            }
            _ => {
                self.skip_next = (self.skip_next * 2).clamp(1, MAX_SKIP);
                self.skip = self.skip_next;
                None
            }
        }
    }
}

/// A buffer that refuses to grow beyond a length.
struct Bounded {
    bytes: Vec<u8>,
    max_len: usize,
}

impl Write for Bounded {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.bytes.len() + bytes.len() > self.max_len {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.bytes.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Passes postcard's output to a writer, so that the plain encoding is never in memory as a whole.
struct Writing<W>(W);

impl<W: Write> postcard::ser_flavors::Flavor for Writing<W> {
    type Output = W;
    type PushError = io::Error;
    type FinalizeError = io::Error;

    fn try_push(&mut self, byte: u8) -> io::Result<()> {
        self.0.write_all(&[byte])
    }

    fn try_extend(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    fn finalize(mut self) -> io::Result<W> {
        self.0.flush().map(|()| self.0)
    }
}

/// Appends the compressed encoding of `commands` to `prefix`. Fails as soon as the result exceeds `max_len` bytes.
pub(crate) fn compress_bounded(prefix: Vec<u8>, commands: &[&Command], max_len: usize) -> io::Result<Vec<u8>> {
    let encoder = zstd::Encoder::new(Bounded { bytes: prefix, max_len }, LEVEL)?;
    let writer =
        postcard::serialize_with_flavor(commands, Writing(BufWriter::new(encoder))).map_err(io::Error::other)?;
    Ok(writer.into_inner()?.finish()?.bytes)
}

/// Decompresses a payload of known length, allocating at most `len` bytes.
pub(crate) fn decompress(compressed: &[u8], len: usize) -> io::Result<Vec<u8>> {
    let payload = DECOMPRESSOR.with_borrow_mut(|kept| {
        let decompressor = match kept {
            Some(decompressor) => decompressor,
            None => kept.insert(Decompressor::new()?),
        };
        decompressor.decompress(compressed, len)
    })?;
    if payload.len() == len {
        Ok(payload)
    } else {
        Err(io::Error::other(format!("got {} bytes, expected {len}", payload.len())))
    }
}

#[cfg(test)]
mod tests {
    use super::{Compression, MIN_LEN, decompress};

    #[test]
    fn compresses_text_and_backs_off_on_noise() {
        let text = b"the same words over and over ".repeat(3000);
        let compressed = Compression::default().compress(&text).unwrap();
        assert!(compressed.len() < text.len() / 10);
        assert_eq!(decompress(&compressed, text.len()).unwrap(), text);
        assert!(decompress(&compressed, text.len() - 1).is_err());
        assert!(decompress(b"garbage", 100).is_err());
        assert_eq!(Compression::default().compress(&text[..MIN_LEN - 1]), None);
        let mut state = 1_u64;
        let noise: Vec<u8> = (0..MIN_LEN)
            .map(|_| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (state >> 56) as u8
            })
            .collect();
        let mut compression = Compression::default();
        assert!((0..300).all(|_| compression.compress(&noise).is_none()));
        assert!(compression.skip_next == 64);
        assert!((0..65).any(|_| compression.compress(&text).is_some()), "compression is retried periodically");
    }
}
