//! Writes a whole RDB file, in bounded memory.
//!
//! The header precedes the values, so it always states version 11, the newest that both Redis and Valkey accept. Redis
//! knows the encoding of a hash with field expiries by its number alone. Valkey refuses it.

use super::encode::{Encoder, Encoding};
use super::file::{DATABASE, END, EXPIRY_MS};
use super::input::CHECKSUM;
use super::value::STREAM_3;
use crc::{Digest, Table};
use std::io::{self, Write};

/// A file in progress. Each method fails if the output does, which should be buffered.
pub struct FileWriter<W> {
    output: W,
    checksum: Digest<'static, u64, Table<16>>,
    database: Option<u8>,
}

#[allow(clippy::missing_errors_doc, reason = "all methods fail alike")]
impl<W: Write> FileWriter<W> {
    /// Starts a file.
    pub fn new(output: W) -> io::Result<FileWriter<W>> {
        let mut file = FileWriter { output, checksum: CHECKSUM.digest(), database: None };
        file.write(b"REDIS0011").map(|()| file)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.checksum.update(bytes);
        self.output.write_all(bytes)
    }

    /// Adds the source of a function library.
    pub fn library(&mut self, source: &[u8]) -> io::Result<()> {
        let mut encoder = Encoder::default();
        encoder.library(source);
        self.append(&mut encoder)
    }

    /// Begins a key. Returns the encoder of its value, which must be [appended](FileWriter::append) before the next.
    pub fn key(
        &mut self,
        (database, key): (u8, &[u8]),
        expires_at_ms: Option<u64>,
        encoding: Encoding,
    ) -> io::Result<Encoder> {
        if self.database.replace(database) != Some(database) {
            self.write(&[DATABASE, database])?;
        }
        if let Some(at_ms) = expires_at_ms {
            self.write(&[EXPIRY_MS]).and_then(|()| self.write(&at_ms.to_le_bytes()))?;
        }
        // The key comes between the number of the encoding and the rest of its start.
        let mut encoder = Encoder::begin(encoding);
        let start = Vec::from_iter(encoder.drain());
        self.write(if let Encoding::Stream = encoding { &[STREAM_3] } else { &start[..1] })?;
        encoder.string(key);
        self.append(&mut encoder)?;
        self.write(&start[1..]).map(|()| encoder)
    }

    /// Moves what has been encoded so far to the file.
    pub fn append(&mut self, encoder: &mut Encoder) -> io::Result<()> {
        self.write(encoder.drain().as_slice())
    }

    /// Ends the file with its checksum, and flushes the output.
    pub fn finish(mut self) -> io::Result<()> {
        self.write(&[END])?;
        self.output.write_all(&self.checksum.finalize().to_le_bytes())?;
        self.output.flush()
    }
}
