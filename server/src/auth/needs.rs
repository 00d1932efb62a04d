//! What a request or statement needs permission for.
//!
//! Keys are taken from the description of the command that will execute, not from the arguments, so a parser cannot
//! reach a key that is not checked. For any other request, the flags in the command table state what it needs.

use crate::redis::{
    AdminRequest, CommandSpec, ConnectionRequest, Flags, KeySelection, LocalRequest, PointRequest, PubSubRequest,
    Request, ScriptRequest, SnapshotRequest, SubscriptionKind, table,
};
use crate::statement::{Search, ShowTopic, Statement, StatementKind};
use bytes::Bytes;
use skink_engine::command::{
    self, Access, Action, Command, Expiry, Footprint, KeyspaceCommand, Pattern, Plan, Range, RangeQuery, RowCommand,
    RowOperation, Usage,
};
use smallvec::SmallVec;

/// The commands that are equivalent to `READ WHERE`.
const READ_WHERE: &[&str] = &["scan", "get"];

/// The access to keys that a request needs, or that a pattern grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyAccess {
    pub(super) read: bool,
    pub(super) write: bool,
}

impl KeyAccess {
    pub(super) const READ: KeyAccess = KeyAccess { read: true, write: false };
    pub(super) const READ_WRITE: KeyAccess = KeyAccess { read: true, write: true };

    pub(super) fn includes(self, other: KeyAccess) -> bool {
        (self.read || !other.read) && (self.write || !other.write)
    }
}

/// [`Usage::Inspect`] needs neither in particular: as in Redis, either permission grants it.
impl From<Usage> for KeyAccess {
    fn from(usage: Usage) -> KeyAccess {
        KeyAccess { read: usage.reveals(), write: usage.access() == Access::Write }
    }
}

/// Keys that a request can reach.
#[derive(Debug)]
pub(super) enum Keys<'a> {
    One(&'a [u8]),
    /// Those in the range that match the pattern.
    Some(Range, Option<&'a Pattern>),
    All,
}

impl<'a> Keys<'a> {
    fn of_query(query: &'a RangeQuery) -> Keys<'a> {
        Keys::Some(query.narrowed(), query.pattern.as_ref())
    }
}

/// Commands, keys and channels that one selector of a user must allow together.
#[derive(Debug, Default)]
pub(crate) struct Needs<'a> {
    /// Names from the command table.
    pub(super) commands: SmallVec<&'static str, 2>,
    pub(super) keys: SmallVec<(Keys<'a>, KeyAccess), 2>,
    pub(super) channels: Vec<(SubscriptionKind, &'a [u8])>,
}

impl<'a> Needs<'a> {
    /// Needs these commands, given by their names in the command table, and no keys.
    pub(crate) fn commands(names: &[&'static str]) -> Needs<'a> {
        Needs { commands: names.into(), ..Needs::default() }
    }

    /// Needs access to these channels or patterns too.
    pub(crate) fn and_channels(mut self, kind: SubscriptionKind, names: impl IntoIterator<Item = &'a Bytes>) -> Self {
        self.channels.extend(names.into_iter().map(|name| (kind, &name[..])));
        self
    }

    /// Needs read access to all keys, and no command.
    pub(crate) fn read_all_keys() -> Needs<'a> {
        Needs::default().and_read_all_keys()
    }

    /// Needs read access to one key, and no command.
    pub(crate) fn read_key(name: &'a [u8]) -> Needs<'a> {
        Needs { keys: [(Keys::One(name), KeyAccess::READ)].into(), ..Needs::default() }
    }

    /// Returns the needs of a command without regard to its arguments.
    pub(crate) fn of_spec(spec: &CommandSpec) -> Needs<'a> {
        if spec.flags.has(Flags::NO_AUTH) || spec.flags.has(Flags::ANY_USER) {
            Needs::default()
        } else {
            Needs::commands(&[spec.name])
        }
    }

    /// Returns the needs of a request. Those of `STATEMENT` exclude its statements; see [`Needs::of_statement`].
    pub(crate) fn of_request(spec: &CommandSpec, request: &'a Request<Plan>) -> Needs<'a> {
        let mut needs = Needs::of_spec(spec);
        let request = match request {
            Request::Execute { command, .. } => return needs.and_keys_of_plan(command),
            // As in Redis, the declared keys are checked now. The leader checks each command that the script runs.
            Request::Script { request: ScriptRequest::Run { keys, access, .. }, .. } => {
                let access = KeyAccess { read: true, write: *access == Access::Write };
                needs.keys.extend(keys.iter().map(|key| (Keys::One(key), access)));
                return needs;
            }
            Request::Script { .. } => return needs,
            Request::Connection(request, _) => request,
        };
        match request {
            ConnectionRequest::Watch(keys) => {
                needs.keys.extend(keys.iter().map(|key| (Keys::One(key), Usage::Inspect.into())));
                needs
            }
            ConnectionRequest::Local(LocalRequest::PubSub(PubSubRequest::Subscribe(kind, names))) => {
                needs.and_channels(*kind, names)
            }
            ConnectionRequest::Snapshot(request) => needs.and_snapshot(request),
            ConnectionRequest::Point(request) if let PointRequest::Record(_, changed) = &**request => {
                needs.keys.extend(changed.keys.iter().map(|(_, key, _)| (Keys::One(key), Usage::Delete.into())));
                needs
            }
            // Only a user with all channels may subscribe to this pattern.
            ConnectionRequest::Admin(AdminRequest::FetchMessages(_)) => {
                needs.channels.push((SubscriptionKind::Pattern, b"*"));
                needs
            }
            _ if spec.flags.has(Flags::REVEALS_ALL) => needs.and_read_all_keys(),
            _ => needs,
        }
    }

    /// Returns the needs of the commands that are equivalent to a statement. All of them must be met.
    pub(crate) fn of_statement(statement: &'a Statement) -> Vec<Needs<'a>> {
        vec![match statement {
            Statement::Command { command, kind, is_stale: _ } => return Needs::of_kind(kind, command),
            Statement::Search { search, .. } => Needs::of_search(search),
            Statement::Explain(inner) => return Needs::of_statement(inner),
            Statement::Show(
                ShowTopic::Status
                | ShowTopic::Replicas
                | ShowTopic::Alarms
                | ShowTopic::Segments
                | ShowTopic::Restorable
                | ShowTopic::Checkpoints
                | ShowTopic::Recovery,
            ) => Needs::commands(&["info"]),
            // Both show other clients' names and addresses.
            Statement::Show(ShowTopic::History { .. }) => Needs::commands(&["acl|log"]),
            Statement::Show(ShowTopic::Config) => Needs::commands(&["config|get"]),
            Statement::Show(ShowTopic::SlowLog) => Needs::commands(&["slowlog|get"]).and_read_all_keys(),
            Statement::Show(ShowTopic::Scripts) => Needs::commands(&["script|show"]).and_read_all_keys(),
            Statement::Show(ShowTopic::Queues) => {
                Needs::commands(&["scan", "sscan", "llen", "lindex", "zrange", "hget"]).and_read_all_keys()
            }
            // Any user who may read a key may read its past. What else the rows reveal is left out for those who may
            // not.
            Statement::Show(ShowTopic::RestorePoints) => Needs::default(),
            Statement::CreatePoint(_) => Needs::commands(&["restorepoint|create"]),
            Statement::ErasePoints => Needs::commands(&["restorepoint|erase"]),
            Statement::Checkpoint => Needs::commands(&["checkpoint"]),
            Statement::Hold(_) => Needs::commands(&["checkpoint|hold"]).and_read_all_keys(),
            Statement::Release => Needs::commands(&["checkpoint|release"]),
            Statement::Compact => Needs::commands(&["compact"]),
            Statement::Backup { .. } => Needs::commands(&["checkpoint", "backup|begin"]).and_read_all_keys(),
            // These do nothing by themselves. A complete transaction is a command.
            Statement::Begin | Statement::Commit | Statement::Rollback => Needs::default(),
        }]
    }

    /// Returns the keys that are needed by name.
    pub(crate) fn named_keys(&self) -> impl Iterator<Item = &'a [u8]> {
        self.keys.iter().filter_map(|(keys, _)| if let Keys::One(name) = keys { Some(*name) } else { None })
    }

    /// Returns whether the event history records any of the commands.
    pub(crate) fn is_audited(&self) -> bool {
        let specs = table::with_subcommands();
        specs.filter(|spec| spec.is_audited()).any(|spec| self.commands.contains(&spec.name))
    }

    /// Returns the needs of reading another page of a cursor.
    pub(crate) fn of_cursor(query: &'a RangeQuery) -> Needs<'a> {
        let mut needs = Needs::commands(READ_WHERE);
        needs.keys.push((Keys::of_query(query), KeyAccess::READ));
        needs
    }

    /// Adds the needs of a request on a snapshot. Each is checked by itself, because the user may change in between.
    fn and_snapshot(mut self, request: &'a SnapshotRequest) -> Needs<'a> {
        match request {
            SnapshotRequest::Begin => self.commands.push("scan"),
            SnapshotRequest::Read { name, command } => {
                self.commands.push(name);
                return self.and_keys_of(command);
            }
            SnapshotRequest::Scan(scan) => {
                self.commands.extend(
                    READ_WHERE.iter().copied().chain(scan.contents.types.iter().map(|it| it.info().permission)),
                );
                match &scan.keys {
                    KeySelection::Range(query) | KeySelection::Unsorted { query, .. } => {
                        self.keys.push((Keys::of_query(query), KeyAccess::READ))
                    }
                    KeySelection::Named(keys) => {
                        self.keys.extend(keys.iter().map(|it| (Keys::One(it), KeyAccess::READ)))
                    }
                }
            }
        }
        self
    }

    /// Returns the needs of a search, and of each page of its cursor. Even a count reveals what the fields hold.
    pub(crate) fn of_search(search: &'a Search) -> Needs<'a> {
        let mut needs = Needs::commands(&["scan", "hget"]);
        needs.keys.push((Keys::of_query(&search.keys), KeyAccess::READ));
        needs
    }

    fn of_kind(kind: &StatementKind, command: &'a Command) -> Vec<Needs<'a>> {
        let names: &[&str] = match kind {
            _ if let Action::Row(row) = &command.action => match &row.operation {
                RowOperation::Set { expiry: Expiry::InMs(_) | Expiry::AtMs(_), .. } => &["hset", "expire"],
                RowOperation::Set { expiry: Expiry::Never, .. } if *kind != StatementKind::Create => {
                    &["hset", "persist"]
                }
                RowOperation::Set { .. } => &["hset"],
                RowOperation::Delete { .. } => &["hdel"],
                RowOperation::Get { fields } if fields.len() == 1 => &["hget"],
                RowOperation::Get { .. } => &["hmget"],
                RowOperation::Elements { .. } => &["get"],
            },
            StatementKind::Create | StatementKind::Update | StatementKind::Upsert => &["set"],
            StatementKind::Expire => match command.parts().first().map(|it| &it.action) {
                Some(Action::Keyspace(KeyspaceCommand::SetExpiry { expiry: Expiry::Never, .. })) => &["persist"],
                _ => &["expire"],
            },
            StatementKind::Read => &["get"],
            StatementKind::ReadMany => &["mget"],
            StatementKind::ReadWhere => READ_WHERE,
            StatementKind::Count if !command.is_over_ranges() => &["dbsize"],
            StatementKind::Count => &["scan"],
            // One such statement can empty a database, so it is as dangerous as `FLUSHDB`.
            StatementKind::Delete if command.is_over_ranges() => &["scan", "del", "flushdb"],
            StatementKind::Delete => &["del"],
            StatementKind::Increment => &["incrby"],
            StatementKind::Transaction(kinds) => {
                assert_eq!(kinds.len(), command.parts().len(), "every command has a kind");
                let inner = kinds.iter().zip(command.parts()).flat_map(|(kind, it)| Needs::of_kind(kind, it));
                return [Needs::commands(&["multi"]), Needs::commands(&["exec"])].into_iter().chain(inner).collect();
            }
        };
        let mut needs = Needs::commands(names);
        if let Action::Row(RowCommand { operation: RowOperation::Set { increments, .. }, .. }) = &command.action
            && !increments.is_empty()
        {
            needs.commands.push("hincrby");
        }
        // Like any condition, a precondition reveals something about its key.
        needs.keys.extend(command.preconditions().iter().map(|it| (Keys::One(&it.key.name), KeyAccess::READ)));
        vec![needs.and_keys_of(command)]
    }

    pub(crate) fn and_read_all_keys(mut self) -> Needs<'a> {
        self.keys.push((Keys::All, KeyAccess::READ));
        self
    }

    /// Like [`Needs::and_keys_of`], but takes the keys from the plan if it names all of them.
    fn and_keys_of_plan(mut self, plan: &'a Plan) -> Needs<'a> {
        if plan.footprint() == Footprint::Everything || plan.keys().any(|it| !it.key.space.is_database()) {
            return self.and_keys_of(plan.command());
        }
        self.keys.extend(plan.keys().map(|it| (Keys::One(it.key.name), it.usage.into())));
        self.and_channels(SubscriptionKind::Channel, plan.command().messages().map(|message| &message.channel))
    }

    /// Adds the keys that a command can reach.
    pub(crate) fn and_keys_of(mut self, command: &'a Command) -> Needs<'a> {
        for description in command.descriptions() {
            description.named_keys(command.database, |key, usage| self.keys.push((Keys::One(key.name), usage.into())));
            let unnamed = match description.keys {
                command::Keys::Listed(_) | command::Keys::Entries(_) | command::Keys::Transfer { .. } => continue,
                command::Keys::Orphans(_) | command::Keys::Delivery { .. } => Keys::All,
                command::Keys::Range(query) => Keys::of_query(query),
                command::Keys::Scan(pattern) => {
                    Keys::Some(Range::prefix(&pattern.map(Pattern::literal_prefix).unwrap_or_default()), pattern)
                }
                command::Keys::Indirect { .. } | command::Keys::Database | command::Keys::All => Keys::All,
            };
            self.keys.push((unnamed, description.usage.into()));
        }
        self.and_channels(SubscriptionKind::Channel, command.messages().map(|message| &message.channel))
    }
}
