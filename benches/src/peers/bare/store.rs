//! What a member does with batches: it logs them, and may execute them.

use super::kept::Kept;
use super::table::Table;
use std::io;

/// A log, and perhaps a state.
pub(super) trait Store {
    /// Adds bytes to the next write.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;
    /// Begins the write, where that is worth it and something else can be done meanwhile; whether it did.
    fn begin_write(&mut self) -> io::Result<bool> {
        Ok(false)
    }
    /// Makes durable what was appended.
    fn write(&mut self) -> io::Result<()>;
    /// Whether there is anything to execute requests on.
    fn has_state(&self) -> bool;
    /// Executes the whole requests at the start of `input`, and takes them out of it.
    fn execute(&mut self, input: &mut Vec<u8>) -> io::Result<()>;
}

/// One file, and a table or nothing.
pub(super) struct Least {
    pub(super) kept: Kept,
    pub(super) table: Option<Table>,
}

impl Store for Least {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.kept.append(bytes);
        Ok(())
    }

    fn write(&mut self) -> io::Result<()> {
        self.kept.write()
    }

    fn has_state(&self) -> bool {
        self.table.is_some()
    }

    fn execute(&mut self, input: &mut Vec<u8>) -> io::Result<()> {
        self.table.iter_mut().for_each(|table| table.execute(input));
        Ok(())
    }
}
