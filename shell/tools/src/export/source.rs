//! The pinned states that an export reads: one of each shard, or of the cluster if it is not sharded.

use super::ExportError;
use crate::client::all_shards::{self, Answer, Link, ShardError, take_snapshot};
use crate::client::info::Info;
use crate::client::merge::MAX_IDLE;
use crate::client::shards::Coverage;
use crate::client::{ClientError, Collection, Connector, ErrorCode, ReadAhead, Reply, deployment};
use crate::dump::pages::{self, PageError};
use crate::dump::{Part, Record, Value};
use skink_commands::key::slot::SlotSet;
use skink_commands::key::{Space, ValueType};
use skink_protocol::library::library_name;
use std::cell::RefCell;
use std::time::Instant;

/// A key as `EXPORT NEXT` returns it.
pub struct Row {
    pub key: Vec<u8>,
    pub value: Stored,
    pub revision: u64,
    pub expires_at_ms: Option<u64>,
}

/// What a row has of a value.
#[derive(Clone)]
pub enum Stored {
    String(Vec<u8>),
    /// With the expiries of a hash's fields, or all of a stream, unless those details are null.
    Collection(Collection, Reply),
}

/// The connections that hold the states. A shard is named by its index.
pub struct Source {
    /// Each shard has answered with an upper bound on the keys of each database.
    shards: Vec<Answer<Vec<u64>>>,
    read_ahead: Vec<ReadAhead>,
    /// When all shards last got a request.
    refreshed: Instant,
}

impl Source {
    /// Pins a state of every shard, or only of the one with this name.
    pub fn pin(connector: &Connector, only: Option<&str>) -> Result<Source, ExportError> {
        if only.is_none() && connector.past().is_some() {
            // Slots may have moved since, and only a snapshot tells those of a restore point.
            all_shards::ask(connector, None, &mut |link| Ok((take_snapshot(&mut link.client)?, ())))?;
        }
        Ok(Source::of(match only {
            None => all_shards::ask(connector, None, &mut |link| link.with_slots(begin))?,
            Some(name) => vec![pin_one(connector, name)?],
        }))
    }

    /// Pins a state of each of these shards, whichever slots they have.
    pub fn pin_each(shards: &[Connector]) -> Result<Source, ExportError> {
        let pin = |shard| all_shards::ask_one(shard, None, &mut |link| Ok((SlotSet::default(), begin(link)?)));
        Ok(Source::of(shards.iter().map(pin).collect::<Result<_, _>>()?))
    }

    fn of(shards: Vec<Answer<Vec<u64>>>) -> Source {
        let read_ahead = shards.iter().map(|_| ReadAhead::default()).collect();
        Source { shards, read_ahead, refreshed: Instant::now() }
    }

    pub fn shard_count(&self) -> usize {
        self.shards.len()
    }

    pub fn address(&self, shard: usize) -> &str {
        self.shards[shard].link.client.address()
    }

    /// Returns an upper bound on the keys of a database.
    pub fn key_count(&self, database: Space) -> u64 {
        let counts = self.shards.iter().filter_map(|shard| shard.value.get(usize::from(database.get())));
        counts.copied().fold(0, u64::saturating_add)
    }

    /// Returns each function library once.
    pub fn libraries(&mut self) -> Result<Vec<Record>, ExportError> {
        let mut libraries: Vec<Record> = Vec::new();
        for shard in 0..self.shards.len() {
            let sources = self.request(shard, &[b"FUNCTIONS"])?;
            for source in sources.items().ok_or(ExportError::Unexpected)? {
                let Reply::Bulk(source) = source else { return Err(ExportError::Unexpected) };
                let key: Vec<u8> = library_name(source).map_err(|_| ExportError::Unexpected)?.into();
                let library =
                    Record { database: None, key, value: Value::Library(source.clone()), expires_at_ms: None };
                match libraries.iter().find(|other| other.key == library.key) {
                    None => libraries.push(library),
                    Some(other) if *other == library => {}
                    Some(_) => return Err(ExportError::Libraries(library.key.escape_ascii().to_string())),
                }
            }
        }
        Ok(libraries)
    }

    /// Returns a shard's next keys after a key, or none at the end of the database.
    pub fn page(&mut self, shard: usize, database: Space, after: Option<&[u8]>) -> Result<Vec<Row>, ExportError> {
        let number = database.to_string();
        let arguments = Vec::from_iter([b"NEXT".as_slice(), number.as_bytes()].into_iter().chain(after));
        let Reply::Array(rows) = self.request(shard, &arguments)? else { return Err(ExportError::Unexpected) };
        if let Some([Reply::Bulk(last), ..]) = rows.last().and_then(Reply::items) {
            let next = [b"EXPORT".as_slice(), b"NEXT", number.as_bytes(), last];
            self.read_ahead[shard]
                .announce(&mut self.shards[shard].link.client, &next)
                .map_err(ExportError::Interrupted)?;
        }
        rows.into_iter().map(|row| decode_row(row).ok_or(ExportError::Unexpected)).collect()
    }

    /// Passes on the value of a row: a string as it is, and a collection in parts.
    pub fn read_value(
        &mut self,
        (shard, database): (usize, Space),
        key: &[u8],
        value: Stored,
        write: &mut dyn FnMut(Value) -> Result<(), ExportError>,
    ) -> Result<(), ExportError> {
        let (mut collection, details) = match value {
            Stored::String(string) => return write(Value::String(string)),
            Stored::Collection(collection, details) => (collection, details),
        };
        if collection.value_type.is_opaque() {
            let (key, name) = (key.escape_ascii(), collection.value_type.name());
            return Err(ExportError::Refused(format!("the key \"{key}\" is a {name}, which only a backup can hold")));
        }
        let lacks_expiries = details == Reply::Null;
        match (&mut collection.elements, details) {
            (Some(fields), Reply::Array(times)) if !times.is_empty() => {
                pages::add_field_expiries(fields, Reply::Array(times), 0)?;
            }
            (elements, stream @ Reply::Map(_)) => {
                collection.size = elements.insert(pages::whole_stream(&stream, 0)?).len() as u64;
            }
            _ => {}
        }
        let database = database.to_string();
        let prefix: &[&[u8]] = &[b"READ", database.as_bytes()];
        // Reading a page and reading the expiries of its fields take turns on the connection.
        let this = RefCell::new(self);
        let source = |read: &[&[u8]]| match this.borrow_mut().send(shard, &[prefix, read].concat())? {
            Reply::Error(text) => Err(PageError::Refused(format!("{text} (key \"{}\")", key.escape_ascii()))),
            reply => Ok(reply),
        };
        pages::read(&mut &source, key, collection, 0, &mut |mut value| {
            if lacks_expiries && let Value::Part(Part { value_type: ValueType::Hash, elements, .. }) = &mut value {
                let reply = source(&pages::field_expiry_request(key, &elements.len().to_string(), elements))?;
                pages::add_field_expiries(elements, reply, 0)?;
            }
            write(value)
        })
    }

    /// Releases the states. They also end with their connections, so a failure does not matter.
    pub fn end(mut self) {
        (0..self.shards.len()).for_each(|shard| drop(self.send(shard, &[b"END"])));
    }

    /// Sends a subcommand of `EXPORT`.
    pub fn request(&mut self, shard: usize, arguments: &[&[u8]]) -> Result<Reply, ExportError> {
        match self.send(shard, arguments).map_err(ExportError::Interrupted)? {
            Reply::Error(text) => Err(ExportError::Refused(text)),
            reply => Ok(reply),
        }
    }

    fn send(&mut self, shard: usize, arguments: &[&[u8]]) -> Result<Reply, ClientError> {
        // The other shards would drop their states during one shard's long collection.
        if self.refreshed.elapsed() > MAX_IDLE {
            for (shard, read_ahead) in self.shards.iter_mut().zip(&mut self.read_ahead) {
                read_ahead.request(&mut shard.link.client, &[b"EXPORT", b"READ", b"0", b"TIME"])?;
            }
            self.refreshed = Instant::now();
        }
        self.read_ahead[shard]
            .request(&mut self.shards[shard].link.client, &[&[b"EXPORT".as_slice()], arguments].concat())
    }
}

fn pin_one(connector: &Connector, name: &str) -> Result<Answer<Vec<u64>>, ExportError> {
    let shards = all_shards::ask_one(connector, None, &mut |link| {
        let info = Info::of(&link.request(&[b"INFO", b"cluster"])?).ok_or(ShardError::Unexpected)?;
        Ok((SlotSet::default(), deployment::list(connector, link.client.address(), &info)))
    })?;
    let Some(shard) = shards.value.iter().find(|shard| shard.name == name) else {
        let names = Vec::from_iter(shards.value.iter().map(|shard| shard.name.as_str())).join(", ");
        return Err(if names.is_empty() {
            ExportError::NoShards
        } else {
            ExportError::NoSuchShard(name.into(), names)
        });
    };
    let pinned = all_shards::ask_one(&shard.connector, None, &mut |link| match Coverage::ask(&mut link.client)? {
        Coverage::Shard(other) if other.name != name => {
            Err(ShardError::Refused(format!("{} belongs to {other}; correct the shard map", link.client.address())))
        }
        _ => Ok((shard.slots.clone(), begin(link)?)),
    });
    Ok(pinned.map_err(|error| error.at(Some(name)))?)
}

/// Pins a state, and returns an upper bound on the keys of each database.
fn begin(link: &mut Link) -> Result<Vec<u64>, ShardError> {
    let count = |count: &Reply| if let Reply::Integer(count @ 0..) = count { Some(count.unsigned_abs()) } else { None };
    let reply = match link.request(&[b"EXPORT", b"BEGIN", b"DETAILS"]) {
        // Release 0.6.0 lacks the option.
        Err(ShardError::Refused(text)) if ErrorCode::of(&text) == ErrorCode::Generic => {
            link.request(&[b"EXPORT", b"BEGIN"])
        }
        reply => reply,
    };
    let reply = reply.map_err(|error| match error {
        ShardError::Refused(text) if ErrorCode::of(&text) == ErrorCode::TryAgain => ShardError::Busy(text),
        error => error,
    })?;
    let counts = reply.items().filter(|counts| counts.len() <= Space::databases().count());
    counts.and_then(|counts| counts.iter().map(count).collect()).ok_or(ShardError::Unexpected)
}

fn decode_row(row: Reply) -> Option<Row> {
    let Reply::Array(mut fields) = row else { return None };
    let details = if fields.len() == 5 { fields.pop()? } else { Reply::Null };
    let Ok([Reply::Bulk(key), value, revision, expiry]) = <[Reply; 4]>::try_from(fields) else {
        return None;
    };
    let expires_at_ms = match expiry {
        Reply::Null => None,
        Reply::Integer(at_ms @ 1..) => Some(at_ms.unsigned_abs()),
        _ => return None,
    };
    let value = match value {
        Reply::Bulk(string) => Stored::String(string),
        other => Stored::Collection(Collection::of(other)?, details),
    };
    Some(Row { key, value, revision: revision.number()?, expires_at_ms })
}
