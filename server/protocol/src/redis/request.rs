//! Parsed client requests: commands on keys, scripts, and all that a connection handles itself. A request's *row* is
//! its entry in the command table.

use super::rules::{ON_KEYS, SCRIPT_CALL, WaitsFor};
use super::{
    AclRequest, ClientFilter, ClusterQuery, CommandSpec, PointRequest, PubSubRequest, ScriptRequest, Shape,
    SlotRequest, SnapshotRequest, TrackingRequest,
};
use crate::resp::{Frame, ProtocolVersion};
use bytes::Bytes;
use skink_commands::cluster::ReplicaId;
use skink_commands::command::{Command, Plan};
use skink_commands::key::slot::Slot;
use skink_commands::key::{SegmentId, Space};
use std::fmt;

/// A parsed request. Its command is a [`Command`] as parsed, and then a [`Plan`].
#[derive(Debug, Clone, PartialEq)]
pub enum Request<C = Command> {
    /// A command on the state.
    Execute {
        /// The command.
        command: C,
        /// How its reply is presented.
        shape: Shape,
    },
    /// A request about scripts.
    Script {
        /// The database that a script starts in.
        database: Space,
        /// The request.
        request: ScriptRequest,
    },
    /// A request about the connection or the server, with the ordering that its row states.
    Connection(ConnectionRequest, WaitsFor),
}

impl Request {
    /// Plans the request's command for a connection that uses `database`, in a cluster that hashes keys with `seed`.
    #[inline(always)]
    pub fn planned(self, database: Space, seed: u64) -> Request<Plan> {
        match self {
            Request::Execute { mut command, shape } => {
                command.database = database;
                Request::Execute { command: Plan::new(command, seed), shape }
            }
            Request::Script { request, .. } => Request::Script { database, request },
            Request::Connection(request, waits_for) => Request::Connection(request, waits_for),
        }
    }
}

impl<C> Request<C> {
    /// Returns the earlier requests that must be answered before this one starts.
    #[inline]
    pub fn waits_for(&self) -> WaitsFor {
        match self {
            Request::Execute { shape: Shape::Blocking(_), .. } => WaitsFor::Everything,
            Request::Execute { .. } => ON_KEYS.waits_for,
            Request::Script { .. } => SCRIPT_CALL.waits_for,
            Request::Connection(_, waits_for) => *waits_for,
        }
    }
}

/// A request that the connection handles itself instead of passing it to the engine.
#[derive(Debug, Clone, PartialEq)]
pub enum ConnectionRequest {
    /// A request that a transaction can contain.
    Local(LocalRequest),
    /// A request that acts on the server.
    Admin(AdminRequest),
    /// `EXPORT`.
    Export(ExportRequest),
    /// `HELLO`.
    Hello(Box<Hello>),
    /// `QUIT`: answer with OK and close.
    Quit,
    /// `RESET`: reset the connection, including its protocol version; answer with the status `RESET`.
    Reset,
    /// `CLIENT KILL` with filters: answer with the number of connections closed.
    ClientKill(Box<ClientFilter>),
    /// `CLIENT KILL` with only an address: answer with OK, or an error if there is no such client.
    ClientKillAddress(Bytes),
    /// `CLIENT UNBLOCK`: answer with 1 if the client was waiting in a blocking command, and otherwise with 0.
    ClientUnblock {
        /// The client's ID.
        id: u64,
        /// Whether it gets an error instead of the reply to a timeout.
        with_error: bool,
    },
    /// `CLIENT STALE-READS`: whether this connection's reads may be served from the possibly stale local state.
    ClientStaleReads(bool),
    /// `CLIENT REPLY`.
    ClientReply(ReplyMode),
    /// `CLIENT TRACKING` or `CLIENT CACHING`.
    Tracking(TrackingRequest),
    /// `MONITOR`.
    Monitor,
    /// `MULTI`.
    Multi,
    /// `EXEC`.
    Exec,
    /// `DISCARD`.
    Discard,
    /// `WATCH` these keys.
    Watch(Vec<Bytes>),
    /// `UNWATCH`.
    Unwatch,
    /// `STATEMENT`.
    Statement {
        /// The statement's text.
        text: Bytes,
        /// The form of the results.
        reply: StatementReply,
    },
    /// `STATEMENT NEXT`: the next page of the connection's cursor.
    CursorNext,
    /// `STATEMENT SNAPSHOT`, `SCAN` and `CALL`.
    Snapshot(SnapshotRequest),
    /// `BACKUP`.
    Backup(BackupRequest),
    /// `RESTOREPOINT`.
    Point(Box<PointRequest>),
    /// No client sends this. It stands in for a request that must wait until its slot may be served, and then passes
    /// that to the gate again.
    Resume,
}

/// A request that involves no keys, leaves the server unchanged, and is answered with one value.
#[derive(Debug, Clone, PartialEq)]
pub enum LocalRequest {
    /// A request that does not involve the connection either.
    Query(ServerQuery),
    /// `AUTH`.
    Auth(Credentials),
    /// `ACL`.
    Acl(AclRequest),
    /// `SUBSCRIBE`, its relatives, and `PUBSUB`.
    PubSub(PubSubRequest),
    /// `SELECT`.
    Select(Space),
    /// `CLIENT SETINFO`.
    ClientSetInfo {
        /// The attribute to set.
        attribute: ClientAttribute,
        /// Its value.
        value: Bytes,
    },
    /// `CLIENT SETNAME`; an empty name removes it.
    ClientSetName(Bytes),
    /// `CLIENT GETNAME`.
    ClientGetName,
    /// `CLIENT ID`.
    ClientId,
    /// `CLIENT INFO`.
    ClientInfo,
    /// `CLIENT LIST`.
    ClientList(Box<ClientFilter>),
    /// `CLIENT GETREDIR`.
    ClientGetRedirect,
    /// `CLIENT TRACKINGINFO`.
    ClientTrackingInfo,
}

/// A request whose reply depends only on the server.
#[derive(Debug, Clone, PartialEq)]
pub enum ServerQuery {
    /// A request that has no effect and this reply, such as `ECHO` or `READONLY`.
    Constant(Frame),
    /// `PING`: `PONG` as a status, or the argument as a string.
    Ping(Option<Bytes>),
    /// `COMMAND`: [`command_info::reply`](super::command_info::reply) answers it.
    Command(CommandQuery),
    /// `HELP` of this command: [`command_info::help`](super::command_info::help) answers it.
    Help(&'static CommandSpec),
    /// `CONFIG GET` of settings that match one of these globs: a map.
    ConfigGet(Vec<Bytes>),
    /// `INFO` with these sections; an empty list means the default ones.
    Info(Vec<Bytes>),
    /// `LASTSAVE`: the time of the last checkpoint in seconds since 1970.
    LastSave,
    /// `ROLE`: this replica's role, in Redis terms.
    Role,
    /// `TIME`: seconds and microseconds, as an array of two strings.
    Time,
    /// `SLOWLOG GET` with a number of entries; `None` means all.
    SlowLogGet(Option<usize>),
    /// `SLOWLOG LEN`.
    SlowLogLen,
    /// `SCRIPT SHOW` with a digest in hexadecimal.
    ScriptShow(Bytes),
    /// A subcommand of `CLUSTER` about the shards.
    Cluster(ClusterQuery),
    /// `CLUSTER KEYSLOT` of a key in this slot.
    KeySlot(Slot),
    /// `ASKING`, which has no effect: no slot is ever half moved.
    Asking,
}

/// A request that acts on the server or waits for it, and leaves the connection unchanged.
#[derive(Debug, Clone, PartialEq)]
pub enum AdminRequest {
    /// `ACL LOAD`.
    AclLoad,
    /// `ACL LOG RESET`.
    AclResetLog,
    /// `CONFIG SET` with these names and values.
    ConfigSet(Vec<(Bytes, Bytes)>),
    /// `CONFIG RESETSTAT`.
    ConfigResetStat,
    /// `CHECKPOINT` or `SAVE`: take one now, answer with OK when it is durable.
    Checkpoint,
    /// `CHECKPOINT HOLD`: take a checkpoint, keep it for at most this long, and answer with its folder.
    Hold(std::time::Duration),
    /// `CHECKPOINT RELEASE`: end all holds, answer with OK.
    Release,
    /// `COMPACT`: free this replica's dead space, and answer with the size of its segments before and after.
    Compact,
    /// `REPLICA ADD`, with the peer address: answer with OK when the change is in force here.
    AddReplica(ReplicaId, String),
    /// `REPLICA REMOVE`, likewise.
    RemoveReplica(ReplicaId),
    /// `UPGRADE FINALIZE`: answer with OK when this replica has the newest cluster version.
    FinalizeUpgrade,
    /// A subcommand of `CLUSTER` that changes which shard owns slots.
    Slots(SlotRequest),
    /// `BGSAVE`: begin a checkpoint, answer with the status `Background saving started`.
    BackgroundSave,
    /// `WAIT` or `WAITAOF`: wait for earlier writes to be replicated; answer with the number of other replicas known to
    /// have them.
    Wait {
        /// The number of replicas to wait for.
        replicas: i64,
        /// The timeout in milliseconds; 0 means no limit.
        timeout_ms: u64,
        /// Whether the reply is an array that starts with 1, for the local disk.
        counts_local: bool,
    },
    /// `CLUSTER MESSAGES`, with the encoded fetch of another shard's server.
    FetchMessages(Bytes),
    /// `SLOWLOG RESET`.
    SlowLogReset,
}

/// A subcommand of `EXPORT`.
#[derive(Debug, Clone, PartialEq)]
pub enum ExportRequest {
    /// `STATEMENT CLOSE` or `EXPORT END`.
    End,
    /// `EXPORT BEGIN`: pin a cut for this connection, and answer with the key count of each database.
    Begin {
        /// Whether rows also have the expiries of fields, and the groups of streams.
        has_details: bool,
    },
    /// `EXPORT NEXT`: answer with a database's next [rows](Shape::Rows) after this key, or from the start.
    Next(Space, Option<Bytes>),
    /// `EXPORT READ`: evaluate a read-only command on the pinned cut.
    Read(Box<Command>),
    /// `EXPORT READ db TIME`: answer with the time of the pinned cut.
    Time,
    /// `EXPORT DELIVERIES`: answer with the number of open deliveries in the pinned cut.
    Deliveries,
    /// `EXPORT DELIVERIES after`: answer with the next open deliveries whose id is greater.
    DeliveriesAfter(Bytes),
    /// `EXPORT FUNCTIONS`: answer with the source of each function library in the pinned cut.
    Libraries,
}

impl From<LocalRequest> for ConnectionRequest {
    fn from(request: LocalRequest) -> ConnectionRequest {
        ConnectionRequest::Local(request)
    }
}

impl From<ServerQuery> for ConnectionRequest {
    fn from(request: ServerQuery) -> ConnectionRequest {
        ConnectionRequest::Local(LocalRequest::Query(request))
    }
}

impl From<AdminRequest> for ConnectionRequest {
    fn from(request: AdminRequest) -> ConnectionRequest {
        ConnectionRequest::Admin(request)
    }
}

impl From<ExportRequest> for ConnectionRequest {
    fn from(request: ExportRequest) -> ConnectionRequest {
        ConnectionRequest::Export(request)
    }
}

/// How `STATEMENT` returns its results.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatementReply {
    /// As the equivalent Redis commands do.
    Plain,
    /// `ROWS`: reads return rows of key, value, revision and expiry.
    Rows,
    /// `CURSOR`: a range read returns `OK`, and `STATEMENT NEXT` returns its rows in pages.
    Cursor,
    /// `REVISION`: a write of one key returns that key's new revision, or null if it is gone.
    Revision,
}

impl ServerQuery {
    /// Returns the reply if it is the same for every client at any time.
    pub fn constant_reply(&self) -> Option<Frame> {
        match self {
            ServerQuery::Ping(text) => Some(text.clone().map_or(Frame::simple("PONG"), Frame::Bulk)),
            ServerQuery::Constant(reply) => Some(reply.clone()),
            _ => None,
        }
    }
}

/// A subcommand of `BACKUP`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupRequest {
    /// `ORIGIN`: answer with an id of the cluster, which every restore changes.
    Origin,
    /// `BEGIN`: take a checkpoint, pin it for this connection, and answer with its manifest file.
    Begin,
    /// `HASH`: answer with one string that holds a hash for each block of the range.
    Hash(FileRange),
    /// `READ`: answer with the bytes of the range, at most one block.
    Read(FileRange),
    /// `ARCHIVE`: answer with the list of the archive's parts.
    Archive,
    /// `OPEN`: later ranges refer to the part with this index; answer with its manifest file, if it is a base.
    Open(usize),
    /// `END`: the client has the whole backup; unpin the checkpoint and answer with OK.
    End,
    /// `RELEASE`: like `END`, but the backup does not count yet.
    Release,
    /// `DONE`: a backup that was released, on any connection, counts from now.
    Done,
}

/// A range of a segment file in a pinned checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileRange {
    /// The segment.
    pub segment: SegmentId,
    /// The offset of the first byte.
    pub offset: u64,
    /// The length in bytes.
    pub len: u64,
}

/// The arguments of `HELLO`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Hello {
    /// The protocol version to switch to; `None` keeps the current one.
    pub version: Option<ProtocolVersion>,
    /// `AUTH`.
    pub auth: Option<Credentials>,
    /// `SETNAME`.
    pub name: Option<Bytes>,
}

/// A client's credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The user; `None` for `AUTH` with a password alone, which means `default`.
    pub user: Option<Bytes>,
    /// The password.
    pub password: Password,
}

/// A password, redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(Bytes);

impl Password {
    /// Wraps a password.
    pub fn new(password: Bytes) -> Password {
        Password(password)
    }

    /// Returns the password's bytes, for comparison.
    pub fn reveal(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(…)")
    }
}

/// An attribute of the client library.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAttribute {
    /// `LIB-NAME`.
    LibraryName,
    /// `LIB-VER`.
    LibraryVersion,
}

/// A query about the supported commands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandQuery {
    /// `COMMAND`: all commands, in the format of [`CommandQuery::Info`].
    All,
    /// `COMMAND COUNT`.
    Count,
    /// `COMMAND LIST`.
    List(Option<CommandFilter>),
    /// `COMMAND GETKEYS` or `COMMAND GETKEYSANDFLAGS`.
    Keys {
        /// The command to examine, including its name.
        arguments: Vec<Bytes>,
        /// Whether each key comes with its access flags.
        with_flags: bool,
    },
    /// `COMMAND INFO` for these names, or for all commands if the list is empty.
    Info(Vec<Bytes>),
    /// `COMMAND DOCS` for these names, or for all commands if the list is empty.
    Docs(Vec<Bytes>),
}

/// The filter of `COMMAND LIST FILTERBY`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandFilter {
    /// The commands of a module, of which there are none.
    Module,
    /// The commands of an ACL category, named without `@`.
    Category(Bytes),
    /// The commands whose name matches a glob.
    Pattern(Bytes),
}

/// Which of a connection's requests get a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyMode {
    /// All.
    On,
    /// None.
    Off,
    /// All but the next.
    Skip,
}
