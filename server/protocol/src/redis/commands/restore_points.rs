//! `RESTOREPOINT`: reads the past, and lets tools take restore points and record what they change.
//!
//! Only `CREATE` and `ERASE` need a permission of their own. The others need those for the keys that they concern.

use super::execute;
use crate::redis::arguments::ArgumentReader;
use crate::redis::error::invalid;
use crate::redis::key_specs::READS_SECOND;
use crate::redis::rules::AFTER_ALL;
use crate::redis::table::{CommandSpec, Flags, Release, Requested, Row};
use crate::redis::{ConnectionRequest, RequestError};
use crate::statement::point_name;
use bytes::Bytes;
use skink_commands::command::family::keyspace::Property;
use skink_commands::command::restore_point::{Cause, ChangedKeys};
use skink_commands::command::{KeyspaceCommand, MAX_KEY_LEN};
use skink_commands::position::{Instance, Revision};

/// No key follows this many bytes in one `RESTOREPOINT RECORD`. Each key counts 16 more than it has.
pub const MAX_RECORDED_LEN: usize = 128 << 10;

/// A subcommand of `RESTOREPOINT`.
#[derive(Debug, Clone, PartialEq)]
pub enum PointRequest {
    /// `CREATE`: take a point with this name, and answer with its number.
    Create(String),
    /// `ERASE`: remove all points of the cluster.
    Erase,
    /// `READ`: the connection reads the point of the shard with this name, or of any shard. Without any, it returns to
    /// the present.
    Read(Vec<(Option<Bytes>, Instance)>),
    /// `BEGIN`: a change is about to start. It may share a point that includes this revision. Answer with the numbers
    /// of the point and the change, or with the reason why there is no point.
    Begin(Cause, Revision),
    /// `RECORD`: a change after this point has written some keys.
    Record(Instance, ChangedKeys),
    /// `CHANGES`: answer with the encoded changes after the connection's point.
    Changes,
    /// `KEYS`: answer with the first encoded part of a change's keys that has at least this number.
    Keys(Revision, u32),
    /// `QUEUES`: answer with the keys of each job queue.
    Queues,
    /// `ROOM`: answer with the bytes that may be written before the connection's point has to make way. Without a
    /// point, fail if this replica takes none.
    Room,
}

impl From<PointRequest> for ConnectionRequest {
    fn from(request: PointRequest) -> ConnectionRequest {
        ConnectionRequest::Point(Box::new(request))
    }
}

const fn row(usage: &'static str, arity: i32, flags: Flags) -> Row {
    Row { since: Release::V0_7, group: "server", usage, arity, flags }
}

const ANY: Flags = Flags::ANY_USER;
const EXPORT: Flags = ANY.and(Flags::REVEALS_ALL);

pub(super) static COMMANDS: &[CommandSpec] =
    &[row("restorepoint", -2, Flags::ADMIN).container("Takes, reads and erases restore points.", SUBCOMMANDS)];

const SUBCOMMANDS: &[CommandSpec] = &[
    row("restorepoint|create name", 3, Flags::ADMIN).runs(AFTER_ALL, "Takes a restore point.", |mut reader| {
        Ok(PointRequest::Create(point_name(&reader.required()?).map_err(invalid)?).into())
    }),
    row("restorepoint|erase", 2, Flags::ADMIN)
        .runs(AFTER_ALL, "Removes all restore points.", |_| Ok(PointRequest::Erase.into())),
    row("restorepoint|read <point|NOW|SHARDS shard point [shard point ...]>", -3, ANY).runs(
        AFTER_ALL,
        "Makes this connection read a restore point, or the present again.",
        read,
    ),
    row("restorepoint|begin <UPDATE|DELETE|IMPORT|UNDO> [revision]", -3, ANY).runs(
        AFTER_ALL,
        "Takes a restore point before a tool changes many keys.",
        begin,
    ),
    row("restorepoint|record point change part <MORE|LAST> [db key revision [db key revision ...]]", -6, ANY).runs(
        AFTER_ALL,
        "Records the keys that such a change has written.",
        record,
    ),
    row("restorepoint|revision key", 3, ANY.and(Flags::READ_ONLY)).on_keys(
        READS_SECOND,
        "Returns the revision of a key.",
        |mut reader| execute(KeyspaceCommand::Inspect { key: reader.required()?, property: Property::Revision }),
    ),
    row("restorepoint|changes", 2, EXPORT)
        .runs(AFTER_ALL, "Returns the changes after the point that is read.", |_| Ok(PointRequest::Changes.into())),
    row("restorepoint|keys change part", 4, EXPORT).runs(AFTER_ALL, "Returns keys of such a change.", |mut reader| {
        Ok(PointRequest::Keys(revision(&mut reader)?, part(&mut reader)?).into())
    }),
    row("restorepoint|queues", 2, EXPORT)
        .runs(AFTER_ALL, "Returns which keys belong to each job queue.", |_| Ok(PointRequest::Queues.into())),
    row("restorepoint|room", 2, EXPORT).runs(
        AFTER_ALL,
        "Returns the disk space that is left beside that point.",
        |_| Ok(PointRequest::Room.into()),
    ),
    row("restorepoint|help", 2, Flags::LOADING).help(),
];

fn point(reader: &mut ArgumentReader) -> Result<Instance, RequestError> {
    u64::try_from(reader.integer()?).ok().and_then(Instance::new).ok_or(RequestError::NotAnInteger)
}

fn revision(reader: &mut ArgumentReader) -> Result<Revision, RequestError> {
    u64::try_from(reader.integer()?).map(Revision::from_raw).map_err(|_| RequestError::NotAnInteger)
}

fn part(reader: &mut ArgumentReader) -> Result<u32, RequestError> {
    u32::try_from(reader.integer()?).map_err(|_| RequestError::NotAnInteger)
}

fn read(mut reader: ArgumentReader) -> Requested {
    let mut points = Vec::new();
    if reader.take_keyword("SHARDS") {
        while points.is_empty() || reader.len() > 0 {
            points.push((Some(reader.required()?), point(&mut reader)?));
        }
    } else if !reader.take_keyword("NOW") {
        points.push((None, point(&mut reader)?));
    }
    reader.end().map(|()| PointRequest::Read(points).into())
}

fn begin(mut reader: ArgumentReader) -> Requested {
    let causes =
        [("UPDATE", Cause::Update), ("DELETE", Cause::Delete), ("IMPORT", Cause::Import), ("UNDO", Cause::Undo)];
    let cause = reader.one_of(&causes)?;
    let after = if reader.len() > 0 { revision(&mut reader)? } else { Instance::MAX.revision(0) };
    reader.end().map(|()| PointRequest::Begin(cause, after).into())
}

fn record(mut reader: ArgumentReader) -> Requested {
    let (point, change, part) = (point(&mut reader)?, revision(&mut reader)?, part(&mut reader)?);
    let (is_last, mut keys, mut len) = (reader.one_of(&[("MORE", false), ("LAST", true)])?, Vec::new(), 0);
    while reader.len() > 0 {
        let (database, key, revision) = (reader.database()?, reader.required()?, revision(&mut reader)?);
        if len > MAX_RECORDED_LEN || key.len() > MAX_KEY_LEN {
            return Err(invalid(format!("one request records at most {MAX_RECORDED_LEN} bytes of keys")));
        }
        len += key.len() + 16;
        keys.push((database, key, Some(revision).filter(|it| *it != Revision::ZERO)));
    }
    Ok(PointRequest::Record(point, ChangedKeys { change, part, is_last, keys }).into())
}
