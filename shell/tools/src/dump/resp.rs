//! Writes records as the Redis commands that create them, which is the input of `redis-cli --pipe`.

use super::{Rebuild, Record, Value, owned};
use crate::client::encode;
use skink_commands::key::Space;
use std::io::{self, Write};

/// What the commands so far mean for the next ones.
#[derive(Default)]
pub struct Commands {
    selected: Option<Space>,
    rebuild: Rebuild,
}

impl Commands {
    /// Writes the commands of a record. They replace an existing key.
    pub fn write(&mut self, output: &mut impl Write, record: &Record) -> io::Result<()> {
        let key = &record.key;
        let expiry = record.expires_at_ms.map(|at_ms| at_ms.to_string().into_bytes());
        let mut send = |words: &[&[u8]]| output.write_all(&encode(words));
        if let Some(database) = record.database
            && self.selected.replace(database) != Some(database)
        {
            send(&[b"SELECT", database.to_string().as_bytes()])?;
        }
        let part = match (&record.value, &expiry) {
            (Value::String(value), None) => return send(&[b"SET", key, value]),
            (Value::String(value), Some(at_ms)) => return send(&[b"SET", key, value, b"PXAT", at_ms]),
            (Value::Library(source), _) => return send(&[b"FUNCTION", b"LOAD", b"REPLACE", source]),
            (Value::Part(part), _) => part,
        };
        if part.number == 1 {
            self.rebuild = Rebuild::for_redis();
            send(&[b"DEL", key])?;
        }
        let mut requests = self.rebuild.add(key, part.value_type, &part.elements).map_err(io::Error::other)?;
        if part.is_last {
            requests.extend(expiry.map(|at_ms| owned(&[b"PEXPIREAT", key, &at_ms])));
        }
        requests.iter().try_for_each(|request| send(&request.iter().map(Vec::as_slice).collect::<Vec<_>>()))
    }
}
