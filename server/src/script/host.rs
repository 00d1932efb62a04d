//! Runs the commands of one call on the round's draft, with the checks that a connection would make.

use super::lua::{Abort, Host};
use crate::activity::feed::Feed;
use crate::auth::denials::Denial;
use crate::auth::needs::Needs;
use crate::auth::user::User;
use crate::context::ServerContext;
use crate::discovery::slot_check::{Reach, Slots, Verdict, Violation};
use crate::history::{Event, Kind};
use crate::observability::queries;
use crate::proxy::errors::{check_clock, report_condition};
use crate::redis::{
    self, AdminRequest, CommandSpec, ConnectionRequest, Flags, LocalRequest, PubSubRequest, Question, Request,
    RequestError, Shape,
};
use crate::resp::{Arguments, Frame};
use bytes::Bytes;
use skink_engine::command::family::database::FLUSH_ADVICE;
use skink_engine::command::family::keyspace::Property;
use skink_engine::command::family::sort::Lookup;
use skink_engine::command::{Access, Action, Command, CommandError, Flush, KeyspaceCommand, Reply};
use skink_engine::engine::{Draft, DraftError};
use skink_engine::key::Space;
use skink_engine::key::slot::Slot;
use skink_replication::paxos::ReplicaId;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Redis also refuses a value with more bytes, with an error that a script can catch.
const REDIS_MAX_VALUE_LEN: u64 = 512 << 20;
/// How often a command that waits for other replicas checks whether its round is cancelled.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// What the calls of one script thread share.
pub(super) struct Environment {
    /// Weak, because a stuck script must not keep the data directory open.
    server: Weak<ServerContext>,
    feed: Arc<Feed>,
    pub(super) checks_slots: bool,
    is_cancelled: Arc<AtomicBool>,
}

impl Environment {
    pub(super) fn new(server: Weak<ServerContext>) -> Environment {
        let feed = server.upgrade().map(|server| Arc::clone(&server.feed)).unwrap_or_default();
        let checks_slots = server.upgrade().is_some_and(|server| server.slot_check.is_some());
        Environment { server, feed, checks_slots, is_cancelled: Arc::default() }
    }

    pub(super) fn begin_round(&mut self, is_cancelled: Arc<AtomicBool>) {
        self.is_cancelled = is_cancelled;
    }

    /// Returns the server, unless the round is over.
    pub(super) fn server(&self) -> Result<Arc<ServerContext>, Abort> {
        match self.server.upgrade() {
            Some(server) if !self.is_cancelled.load(Ordering::SeqCst) => Ok(server),
            _ => Err(Abort::Unavailable("TRYAGAIN the script was cancelled, and had no effect".into())),
        }
    }
}

/// The execution of one call.
pub(super) struct Execution<'a> {
    pub(super) environment: &'a Environment,
    pub(super) draft: &'a mut Draft,
    /// `None` has all permissions.
    pub(super) user: Option<&'a User>,
    pub(super) denial: Option<Denial>,
    /// The slots that the call has declared or touched, if the server checks slots.
    pub(super) slots: Option<Slots>,
    /// The first command of a script that a shard would refuse.
    pub(super) tolerated: Option<(Violation, String)>,
    /// The peers for which `PUBSUB` no longer waits.
    pub(super) silent_peers: BTreeSet<ReplicaId>,
}

impl Execution<'_> {
    /// Uses the draft. Only a fault in a round that is still current is real: any other may come from a torn state.
    pub(super) fn on_draft<T>(&mut self, with: impl FnOnce(&mut Draft) -> Result<T, DraftError>) -> Result<T, Abort> {
        with(self.draft).or_else(|error| match error {
            DraftError::OverLimit(text) => Err(Abort::Rejected(text)),
            DraftError::Fault(fault) => Err(match report_condition(&self.environment.server()?.replica, &fault) {
                Some(reply) => Abort::Unavailable(reply),
                None => Abort::Rejected(fault.to_string()),
            }),
        })
    }

    /// Executes a command that the user may send. A blocking command does not wait.
    pub(super) fn execute(&mut self, command: &Command) -> Result<Frame, Abort> {
        let server = self.environment.server()?;
        let mut shape = Shape::Plain;
        server.replica.engine().check_version(command).map_err(|error| Abort::Rejected(error.to_string()))?;
        check_clock(&server.replica, command.sets_expiry()).map_err(Abort::Unavailable)?;
        if command.message().is_some() {
            server.broker.count_receivers(command, &mut shape).map_err(|error| Abort::Rejected(error.to_string()))?;
        }
        let reply = self.on_draft(|draft| draft.evaluate(command)).map_err(|abort| match abort {
            Abort::Rejected(text)
                if matches!(command.flush(), Some(Flush::Database(_))) && !text.ends_with(FLUSH_ADVICE) =>
            {
                Abort::Rejected(format!("{text}; {FLUSH_ADVICE}"))
            }
            abort => abort,
        })?;
        match reply {
            reply @ Reply::Failed(CommandError::ValueTooLong { len, .. }) if len > REDIS_MAX_VALUE_LEN => {
                Ok(shape.present(reply))
            }
            // Redis would execute this command, so the caller does not expect to end halfway.
            Reply::Failed(error) if error.is_limit() => Err(over_limit(&error)),
            reply => Ok(shape.present(reply)),
        }
    }

    /// Aborts the call if a script's command leaves the call's slot or this shard (P2). The script must not catch that,
    /// because it would end with half of its effects.
    fn check_slots(&mut self, spec: &CommandSpec, request: &Request) -> Result<(), Abort> {
        let Some(before) = self.slots else { return Ok(()) };
        let server = self.environment.server()?;
        let Some(check) = &server.slot_check else { return Ok(()) };
        let reach = Reach::of_request(spec, request);
        let slots = before.and(reach.slots);
        self.slots = Some(slots);
        // The slots that the call already had have been judged.
        let error = match (check.judge(reach.in_slots(if slots == before { Slots::None } else { slots })), slots) {
            (Verdict::Accept, _) => return Ok(()),
            (Verdict::Tolerate(violation), _) => {
                self.tolerated.get_or_insert_with(|| (violation, format!("{} in a script", spec.name)));
                return Ok(());
            }
            (Verdict::Redirect(redirect), _) => redirect.to_string(),
            (Verdict::Refuse(_), Slots::Several(own, other)) => {
                let needs = Needs::of_request(spec, request);
                let key = needs.named_keys().find(|key| Slot::of(key) == other);
                let name = key.map_or("a channel".into(), |key| format!("the key '{}'", redis::quote(key)));
                format!(
                    "CROSSSLOT the script runs in slot {own} and uses {name} in slot {other}, so it had no effect; \
                     give all of its keys the same hash tag"
                )
            }
            (Verdict::Refuse(violation), _) => format!("{violation} (in a script, which had no effect)"),
        };
        Err(Abort::Unavailable(error))
    }

    fn authorize(&self, spec: &CommandSpec, request: &Result<Request, RequestError>) -> Result<(), Denial> {
        let Some(user) = self.user else { return Ok(()) };
        user.check(&request.as_ref().map_or(Needs::of_spec(spec), |request| Needs::of_request(spec, request)))
    }
}

/// What one script sees of the server.
pub(super) struct ScriptHost<'a, 'e> {
    pub(super) execution: &'a mut Execution<'e>,
    /// `SELECT` lasts until the end of the script.
    pub(super) database: Space,
    pub(super) access: Access,
}

impl ScriptHost<'_, '_> {
    fn execute(&mut self, mut action: Action) -> Result<Frame, Abort> {
        // In a script, Redis sorts a set even if it is asked not to.
        if let Action::Sort(sort) = &mut action
            && sort.by == Lookup::Nothing
            && let query = (KeyspaceCommand::Inspect { key: sort.key.clone(), property: Property::Type })
            && self.execute(query.into())? == Frame::simple("set")
        {
            sort.by = Lookup::Element;
            sort.is_alphabetic = true;
        }
        self.execution.execute(&Command::new(self.database, action))
    }

    fn answer(&mut self, request: ConnectionRequest) -> Result<Frame, Abort> {
        Ok(match request {
            ConnectionRequest::Local(LocalRequest::Select(database)) => {
                self.database = database;
                Frame::OK
            }
            ConnectionRequest::Local(LocalRequest::Query(query)) => {
                queries::answer(&*self.execution.environment.server()?, query, None)
            }
            ConnectionRequest::Local(LocalRequest::PubSub(PubSubRequest::Ask(question))) => self.survey(question)?,
            ConnectionRequest::Admin(AdminRequest::Wait { .. }) => {
                Frame::Integer(queries::peers_in_quorum(&self.execution.environment.server()?.replica))
            }
            ConnectionRequest::Admin(AdminRequest::SlowLogReset) => {
                let server = self.execution.environment.server()?;
                server.history.record(Event::new(Kind::Command, "SLOWLOG RESET in a script"));
                server.slow_log.clear();
                Frame::OK
            }
            _ => Frame::error(NOT_ALLOWED),
        })
    }

    /// Answers `PUBSUB`. Blocks until the other replicas have answered or timed out, or the round is cancelled.
    fn survey(&mut self, question: Question) -> Result<Frame, Abort> {
        let server = self.execution.environment.server()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        runtime.expect("a runtime without IO or threads needs no system resources").block_on(async {
            let mut survey =
                pin!(server.broker.survey_in_round(&server.replica, question, &mut self.execution.silent_peers));
            loop {
                if let Ok(reply) = tokio::time::timeout(CANCEL_CHECK_INTERVAL, &mut survey).await {
                    return Ok(reply);
                }
                self.execution.environment.server()?;
            }
        })
    }
}

const NOT_ALLOWED: &str = "ERR This Redis command is not allowed from script";
const READ_ONLY: &str = "ERR Write commands are not allowed from read-only scripts.";
const WRONG_ARITY: &str = "ERR Wrong number of args calling Redis command from script";

impl Host for ScriptHost<'_, '_> {
    fn call(&mut self, arguments: Arguments) -> Result<Frame, Abort> {
        let spec = match redis::find(&arguments) {
            Ok(spec) => spec,
            Err(RequestError::WrongArity(_)) => return Ok(Frame::error(WRONG_ARITY)),
            Err(_) => return Ok(Frame::error("ERR Unknown Redis command called from script")),
        };
        let longest = arguments.iter().map(Bytes::len).max().unwrap_or(0);
        let feed = &self.execution.environment.feed;
        let monitored = feed.wants(spec).then(|| arguments.to_vec());
        let request = spec.parse(arguments);
        let max = self.execution.draft.context().max_value_len;
        if let Err(denial) = self.execution.authorize(spec, &request) {
            return Ok(denial_reply(self.execution.denial.insert(denial)));
        }
        if !spec.rules.in_scripts {
            return Ok(Frame::error(NOT_ALLOWED));
        }
        let writes = || matches!(&request, Ok(Request::Execute { command, .. }) if !command.is_read_only());
        if self.access == Access::Read && (spec.flags.has(Flags::WRITE) || writes()) {
            return Ok(Frame::error(READ_ONLY));
        }
        if let Ok(request) = &request {
            self.execution.check_slots(spec, request)?;
        }
        if let Some(arguments) = monitored {
            feed.push(self.database, "lua", spec, &arguments);
        }
        match request {
            Ok(Request::Execute { .. }) if longest > max => {
                Err(over_limit(&CommandError::ValueTooLong { len: longest as u64, max }))
            }
            Ok(Request::Execute { command, .. }) => self.execute(command.action),
            Ok(Request::Connection(request, _)) => self.answer(request),
            Ok(_) => Ok(Frame::error(NOT_ALLOWED)),
            Err(error) => Ok(Frame::error(error.to_string())),
        }
    }

    fn is_allowed(&self, arguments: Arguments) -> Result<bool, RequestError> {
        match redis::find(&arguments) {
            Ok(spec) => Ok(self.execution.authorize(spec, &spec.parse(arguments)).is_ok()),
            Err(RequestError::WrongArity(_)) => Err(redis::invalid("Wrong number of args for redis.acl_check_cmd()")),
            Err(_) => Err(redis::invalid("Invalid command passed to redis.acl_check_cmd()")),
        }
    }
}

/// Aborts a call in which a command has exceeded a limit, and says what to do unless the error does.
fn over_limit(error: &CommandError) -> Abort {
    let advice = match error {
        CommandError::KeyTooLong { .. } => "; use a shorter key",
        CommandError::ValueTooLong { .. } => "; split the value",
        CommandError::TooManyKeys { .. } => "; split the command",
        _ => "",
    };
    Abort::Rejected(format!("{error}{advice}"))
}

fn denial_reply(denial: &Denial) -> Frame {
    match denial {
        Denial::Range | Denial::AllKeys { .. } => Frame::error(denial.to_string()),
        _ => Frame::error(denial.to_string().replacen("NOPERM", "ERR ACL failure in script:", 1)),
    }
}
