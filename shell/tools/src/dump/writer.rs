//! Writes records with their checksums.

use super::resp::Commands;
use super::row::{Checksum, EMPTY, LAST, Row};
use super::{Format, Record, csv, json};
use std::io::{self, Write};

/// Writes a file. Until [`Writer::finish`] succeeds, a reader rejects the output as truncated.
pub struct Writer<W> {
    output: W,
    format: Format,
    checksum: Checksum,
    /// The latest row, held back until it is known whether it is the last.
    held: Option<Row>,
    commands: Commands,
}

impl<W: Write> Writer<W> {
    /// Starts a file. `output` should be buffered.
    ///
    /// # Errors
    /// Fails if `output` does.
    pub fn new(mut output: W, format: Format) -> io::Result<Writer<W>> {
        if format == Format::Csv {
            csv::write_header(&mut output)?;
        }
        Ok(Writer { output, format, checksum: Checksum::default(), held: None, commands: Commands::default() })
    }

    /// Adds a record.
    ///
    /// # Errors
    /// Fails if the output does.
    pub fn add(&mut self, record: Record) -> io::Result<()> {
        if self.format == Format::Resp {
            return self.commands.write(&mut self.output, &record);
        }
        let checksum = self.checksum.add(&record);
        self.held.replace(Row { checksum, ..Row::encode(record, self.format) }).map_or(Ok(()), |row| self.write(&row))
    }

    /// Marks the file as complete, and flushes the output.
    ///
    /// # Errors
    /// Fails if the output does.
    pub fn finish(mut self) -> io::Result<()> {
        let last = match self.held.take() {
            Some(row) => Row { checksum: format!("{LAST}{}", row.checksum), ..row },
            None => Row { checksum: EMPTY.into(), ..Row::default() },
        };
        self.write(&last)?;
        self.output.flush()
    }

    fn write(&mut self, row: &Row) -> io::Result<()> {
        match self.format {
            Format::Jsonl => json::write(&mut self.output, row),
            Format::Csv => csv::write(&mut self.output, row),
            Format::Resp => Ok(()),
            Format::Rdb => unreachable!("`RdbWriter` writes those"),
        }
    }
}
