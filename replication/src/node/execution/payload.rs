//! Loads the commands of a batch, given its header, from memory or from the WAL.

use super::super::Node;
use crate::batch::{self, LocalCommand};
use crate::header::Header;
use bytes::Bytes;
use skink_engine::error::Fault;
use skink_engine::position::{Instance, LogPosition};
use skink_engine::wal::{self, BodyReader};

impl Node {
    /// Returns the commands of a batch, or `None` if its payload has not arrived yet or is corrupt in the WAL.
    pub(in crate::node) fn read_commands(
        &mut self,
        instance: Instance,
        header: &Header,
        payload: Option<LogPosition>,
        reader: &mut BodyReader<'_>,
    ) -> Result<Option<Vec<LocalCommand>>, Fault> {
        let payload = payload.filter(|_| !self.payloads.is_damaged(&header.id));
        match self.commands_at(header, payload, reader) {
            Err(fault @ Fault::Corrupt { .. }) if !self.protocol.is_standalone() => {
                self.payload_damaged(header.id, Some(instance), &fault);
                Ok(None)
            }
            result => result,
        }
    }

    fn commands_at(
        &self,
        header: &Header,
        payload: Option<LogPosition>,
        reader: &mut BodyReader<'_>,
    ) -> Result<Option<Vec<LocalCommand>>, Fault> {
        let position = payload.or_else(|| self.protocol.payload(&header.id));
        let bytes = match (self.payloads.get(&header.id), position) {
            (Some(bytes), _) => bytes.clone(),
            // A second copy, not yet written, of a payload whose first copy precedes a cut.
            (None, Some(position)) if !self.log.is_written(position) => return Ok(None),
            (None, Some(position)) => Bytes::from(reader.read(position)?),
            (None, None) => return Ok(None),
        };
        let damaged = |what: String| match position {
            Some(position) => wal::damaged(self.engine.log_files(), position, what),
            None => Fault::Refused(format!("invalid payload from another replica: {what}")),
        };
        batch::commands(header, &bytes).map(Some).map_err(damaged)
    }
}
