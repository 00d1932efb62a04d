//! Runs the script calls of a round on the leader's script thread.
//!
//! `run_round` passes each call to `run_call`, which decodes it, checks its watched keys, runs its steps on the draft
//! and encodes its answer. A *step* is a script, a command, or a subcommand of `SCRIPT` or `FUNCTION`.

use super::call::{self, Accesses, Answer, Body, Call, Report, Step};
use super::functions::{Catalog, Functions};
use super::host::{Environment, Execution, ReadKeys, ScriptHost};
use super::lua::{self, Abort, Script, Sha, Vm};
use crate::activity::scripts::ScriptStatistics;
use crate::auth::user::User;
use crate::context::ServerContext;
use crate::discovery::slot_check::Slots;
use crate::proxy::mass_changes::deletion_by;
use crate::redis::{RequestError, ScriptName, ScriptRequest};
use crate::resp::{Frame, ProtocolVersion, ReplyWriter};
use crate::util::hex;
use bytes::{Bytes, BytesMut};
use skink_engine::command::{Access, Command, DatabaseCommand, Flush, Reply, Transaction, WriteKind};
use skink_engine::engine::Draft;
use skink_engine::env::memory::{self, Purpose};
use skink_engine::key::Space;
use skink_replication::batch::Refusal;
use skink_replication::batch::round::{CurrentScript, Ending, Round, reply_too_long};
use skink_replication::constants::sizes::MAX_CALL_LEN;
use skink_replication::types::metrics::rounded_micros;
use std::collections::{BTreeSet, HashMap};
use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// The parsed permissions of callers are forgotten when there are this many.
const MAX_USERS: usize = 1024;
/// The bytes that are allocated for a reply at first.
const USUAL_REPLY_LEN: usize = 512;

pub(crate) const NOT_BUSY: &str = "NOTBUSY No scripts in execution right now.";

/// Lets the server's replica run scripts whenever it leads.
pub(crate) fn attach(server: &Arc<ServerContext>) {
    let weak = Arc::downgrade(server);
    let statistics = Arc::clone(&server.scripts);
    server.replica.set_interpreter(lua::STACK_SIZE, move || {
        let environment = Environment::new(weak.clone());
        let (users, statistics) = (HashMap::new(), Arc::clone(&statistics));
        let mut interpreter = Interpreter { environment, users, statistics, catalog: Catalog::default() };
        let mut vm = None;
        Box::new(move |round| interpreter.run_round(round, &mut vm))
    });
}

struct Interpreter {
    environment: Environment,
    /// By their rules; `None` if those are invalid.
    users: HashMap<Bytes, Option<User>>,
    statistics: Arc<ScriptStatistics>,
    catalog: Catalog,
}

impl Interpreter {
    /// Runs the calls of a round. `idle_vm` keeps the VM between calls; it is `None` at first, and after a panic.
    fn run_round(&mut self, round: &mut Round, idle_vm: &mut Option<Vm>) {
        let is_cancelled = Arc::clone(round.cancel_flag());
        self.environment.begin_round(Arc::clone(&is_cancelled));
        let current_script = round.current_script();
        let statistics = Arc::clone(&self.statistics);
        round.observe_aborts(Box::new(move |sha, is_interrupted| statistics.count_abort(sha, is_interrupted)));
        while forget_discarded_calls(round, idle_vm.as_ref()).run_next(|call, draft| {
            // A call changes nothing but the draft and the VM, and a panic discards both.
            let run = AssertUnwindSafe(|| {
                let mut vm = idle_vm
                    .take()
                    .map_or_else(Vm::new, Ok)
                    .map_err(|error| no_effect(format!("ERR cannot start the Lua VM: {error}")))?;
                vm.set_cancel_flag(Arc::clone(&is_cancelled));
                let ending = self.run_call(&mut vm, call, draft, &current_script);
                *idle_vm = Some(vm);
                ending
            });
            let ending = catch_unwind(run).unwrap_or_else(|_| Err(no_effect("internal error; see the leader's log")));
            ending.unwrap_or_else(Ending::Refuse)
        }) {}
        if let Ok(server) = self.environment.server() {
            server.lua_memory.store(idle_vm.as_ref().map_or(0, Vm::used_memory) as u64, Ordering::Relaxed);
        }
    }

    /// Runs one call. It commits, or its writes are discarded and it gets an error reply (`Abort::Unavailable`), or it
    /// is refused without a reply (`Abort::Rejected`, or `Err`).
    fn run_call(
        &mut self,
        vm: &mut Vm,
        call: &Bytes,
        draft: &mut Draft,
        current_script: &CurrentScript,
    ) -> Result<Ending, Refusal> {
        let began = Instant::now();
        let Call { rules, version, watched, body, report } =
            call::decode(call).map_err(|error| no_effect(format!("invalid call: {error}")))?;
        if self.users.len() >= MAX_USERS {
            self.users.clear();
        }
        let user = match rules {
            Some(rules) => {
                let parsed = self.users.entry(rules).or_insert_with_key(|rules| User::with_rules(rules));
                Some(parsed.as_ref().ok_or_else(|| no_effect("the leader cannot parse the caller's rules"))?)
            }
            None => None,
        };
        let execution = Execution {
            environment: &self.environment,
            draft,
            user,
            denial: None,
            slots: if self.environment.checks_slots { body.slots() } else { Slots::None },
            tolerated: None,
            silent_peers: BTreeSet::new(),
            payload_work: 0,
            read_keys: (report == Report::WritesAndReads).then(ReadKeys::default),
        };
        let mut run = CallRun {
            vm,
            current_script,
            statistics: &self.statistics,
            catalog: &mut self.catalog,
            execution,
            version,
            reply: BytesMut::with_capacity(USUAL_REPLY_LEN),
            has_watched_key_changed: false,
        };
        let check = Transaction { preconditions: watched, commands: Vec::new(), all_or_nothing: false };
        let is_exec = matches!(body, Body::Exec(_));
        let is_aborted = match run.body(&check.into(), body) {
            Ok(()) => false,
            // The caller's replica reports a refusal.
            Err(Abort::Rejected(reason)) => return Ok(Ending::Refuse(Refusal::Rejected(reason))),
            Err(Abort::Unavailable(error)) => {
                run.reply.clear();
                run.write(&Frame::error(error));
                true
            }
        };
        let CallRun { reply, has_watched_key_changed, execution, .. } = run;
        let Execution { denial, tolerated, draft, read_keys, .. } = execution;
        let reply = call::compress_reply(reply.freeze()).map_err(no_effect)?;
        let run_us = Some(rounded_micros(began.elapsed()));
        let is_commit = is_exec && !is_aborted && !has_watched_key_changed;
        let accesses = (report != Report::Nothing && !is_aborted).then(|| {
            let written_at = draft.has_writes().then(|| draft.context().revision);
            Box::new(Accesses { written_at, read: read_keys.unwrap_or_default().into_names() })
        });
        let mut answer =
            Answer { reply, has_watched_key_changed, is_commit, denial, flush: None, run_us, tolerated, accesses };
        if is_aborted {
            return Ok(Ending::Discard(answer.encode()));
        }
        answer.flush = draft.flush().map(|flush| (flush_command(flush), draft.context().revision));
        if let Some(change) = answer.flush.as_ref().and_then(|(flush, _)| deletion_by(flush))
            && self.environment.server().is_ok_and(|server| !server.mass_changes.admit_script(change))
        {
            return Ok(Ending::Postpone);
        }
        Ok(Ending::Commit(answer.encode()))
    }
}

/// Resets the variables of libraries if they may have the changes of a call that has had no effect (L5).
fn forget_discarded_calls<'r>(round: &'r mut Round, vm: Option<&Vm>) -> &'r mut Round {
    vm.filter(|_| round.take_discard_flag()).into_iter().for_each(Vm::unload_libraries);
    round
}

fn no_effect(why: impl Display) -> Refusal {
    Refusal::Rejected(format!("the script had no effect: {why}"))
}

fn flush_command(flush: Flush) -> Command {
    match flush {
        Flush::Database(database) => Command::new(database, DatabaseCommand::Flush),
        Flush::All => DatabaseCommand::FlushAll.into(),
    }
}

/// A call in progress.
struct CallRun<'a> {
    vm: &'a mut Vm,
    current_script: &'a CurrentScript,
    statistics: &'a ScriptStatistics,
    catalog: &'a mut Catalog,
    execution: Execution<'a>,
    version: ProtocolVersion,
    reply: BytesMut,
    has_watched_key_changed: bool,
}

impl<'a> CallRun<'a> {
    fn functions(&mut self) -> Functions<'_, 'a> {
        let CallRun { vm, current_script, catalog, execution, .. } = self;
        Functions { vm, current_script, catalog, execution }
    }

    fn write(&mut self, frame: &Frame) {
        frame.write(&mut ReplyWriter::new(&mut self.reply, self.version));
    }

    /// `check` is an empty transaction that aborts if a watched key has changed.
    fn body(&mut self, check: &Command, body: Body) -> Result<(), Abort> {
        self.has_watched_key_changed = !check.preconditions().is_empty()
            && !matches!(self.execution.on_draft(|draft| draft.evaluate(check))?, Reply::Transaction(_));
        match body {
            Body::One(step) => self.step(step),
            Body::Exec(_) if self.has_watched_key_changed => {
                self.write(&Frame::NullArray);
                Ok(())
            }
            Body::Exec(steps) => {
                ReplyWriter::new(&mut self.reply, self.version).array(steps.len());
                steps.into_iter().try_for_each(|step| self.step(step))
            }
        }
    }

    fn step(&mut self, step: Step) -> Result<(), Abort> {
        let earlier_len = self.reply.len();
        match step {
            Step::Script(database, request) => self.script(database, &request)?,
            Step::Command(command) => {
                self.current_script.set(None);
                let (server, plan) = (self.execution.environment.server()?, self.execution.draft.plan(command));
                self.execution.execute(server, plan).map(|reply| self.write(&reply))?
            }
            Step::Answered(reply) => self.reply.extend_from_slice(&reply),
        }
        // The answer is a copy of the reply, or its compressed form.
        memory::claim_growth(Purpose::Request, earlier_len, self.reply.len().min(MAX_CALL_LEN))
            .map_err(|error| Abort::Rejected(error.to_string()))?;
        if self.reply.len() <= MAX_CALL_LEN {
            return Ok(());
        }
        let max_len = self.execution.draft.memory().scale(call::MAX_LONG_REPLY_LEN);
        if self.reply.len() > max_len { Err(Abort::Rejected(reply_too_long(max_len).to_string())) } else { Ok(()) }
    }

    /// Runs a script or a function, or a subcommand of `SCRIPT` or `FUNCTION`, and writes its reply.
    fn script(&mut self, database: Space, request: &ScriptRequest) -> Result<(), Abort> {
        // Ends a long transaction of scripts once the round is cancelled.
        self.execution.environment.server()?;
        if let ScriptRequest::Run { script: ScriptName::Source(source), .. } | ScriptRequest::Load(source) = request
            && let Err(error) = lua::check_source_len(source)
        {
            // Unlike the compiler's other errors, this is a limit (L5).
            self.current_script.set(Some(lua::sha1(source)));
            return Err(Abort::Rejected(error.without_code()));
        }
        let reply = match request {
            ScriptRequest::Run { script: name, keys, arguments, access } => match self.find(name)? {
                Ok(script) if *access == Access::Read && script.has_shebang && !script.is_read_only => {
                    Frame::error("ERR Can not execute a script with write flag using *_ro command.")
                }
                Ok(script) => {
                    self.current_script.set(Some(script.sha));
                    self.vm.set_memory_limit(self.execution.draft.memory());
                    let access = if script.is_read_only { Access::Read } else { *access };
                    let mut host = ScriptHost {
                        execution: &mut self.execution,
                        database,
                        access,
                        may_cross_slots: script.may_cross_slots,
                    };
                    let mut writer = ReplyWriter::new(&mut self.reply, self.version);
                    let source = match (name, &script.callee) {
                        (ScriptName::Source(source), _) => source,
                        (_, Some(callee)) => callee.label.as_bytes(),
                        _ => &[],
                    };
                    let mut run = self.statistics.begin(script.sha, source);
                    let result = self.vm.run(&script, keys, arguments, &mut host, &mut writer);
                    run.is_interrupted = self.execution.environment.server().is_err();
                    return result;
                }
                Err(error) => Frame::error(error.to_string()),
            },
            ScriptRequest::Load(source) => self.load(source)?,
            ScriptRequest::Exists(digests) => {
                let mut replies = Vec::new();
                for digest in digests {
                    replies.push(Frame::Integer(self.stored(digest)?.is_some().into()));
                }
                Frame::Array(replies)
            }
            ScriptRequest::Flush => {
                self.execution.on_draft(Draft::remove_scripts)?;
                self.statistics.reset();
                Frame::OK
            }
            ScriptRequest::Function(request) => self.functions().answer(request)?,
            // This request has waited for its turn, so any script that was running has ended.
            ScriptRequest::Kill => Frame::error(NOT_BUSY),
        };
        self.write(&reply);
        Ok(())
    }

    /// Returns the reply to `SCRIPT LOAD`.
    fn load(&mut self, source: &Bytes) -> Result<Frame, Abort> {
        let _limit = self.current_script.limit_loading();
        let sha = match self.compile(source) {
            Ok((sha, _)) => sha,
            Err(error) => return Ok(Frame::error(error.to_string())),
        };
        // On a full disk, a client must still be able to load a stored script that deletes.
        if self.has_headroom()? || !self.execution.on_draft(|draft| draft.has_script(&sha))? {
            self.execution.on_draft(|draft| draft.pin_script(sha, source))?;
        }
        Ok(Frame::bulk(hex(&sha)))
    }

    /// Returns a compiled script, or the error reply. A new one is stored unless even the workers of job queues have
    /// run out of disk space: client libraries send a source only once.
    fn find(&mut self, name: &ScriptName) -> Result<Result<Script, RequestError>, Abort> {
        match name {
            ScriptName::Source(source) => {
                let compiled = self.compile(source);
                if self.has_headroom()?
                    && let Ok((sha, _)) = &compiled
                {
                    self.execution
                        .on_draft(|draft| draft.cache_script(*sha, source, |cached| self.vm.last_use(cached)))?;
                }
                Ok(compiled.map(|(_, script)| script))
            }
            ScriptName::Function(name) => self.functions().find(name),
            ScriptName::Digest(digest) => {
                // Only the state says what is loaded. The VM may remember a script that was flushed or never committed.
                let Some(sha) = self.stored(digest)? else { return Ok(Err(RequestError::NoScript)) };
                if let Some(script) = self.vm.cached(&sha) {
                    return Ok(Ok(script));
                }
                let source = self.execution.on_draft(|draft| draft.script(&sha))?;
                Ok(source.ok_or(RequestError::NoScript).and_then(|source| self.vm.compile(sha, &source)))
            }
        }
    }

    /// Returns whether the disks still have space for the writes that consume jobs, and so for storing a script.
    fn has_headroom(&self) -> Result<bool, Abort> {
        Ok(self.execution.environment.server()?.replica.admission().has_headroom(WriteKind::Consume))
    }

    fn compile(&mut self, source: &[u8]) -> Result<(Sha, Script), RequestError> {
        let sha = lua::sha1(source);
        match self.vm.cached(&sha) {
            Some(script) => Ok((sha, script)),
            None => Ok((sha, self.vm.compile(sha, source)?)),
        }
    }

    /// Parses a digest in hexadecimal. Returns `None` unless it is that of a stored script.
    fn stored(&mut self, digest: &[u8]) -> Result<Option<Sha>, Abort> {
        // Ends a long `SCRIPT EXISTS` once the round is cancelled.
        self.execution.environment.server()?;
        let Some(sha) = crate::util::parse_hex(digest) else { return Ok(None) };
        Ok(self.execution.on_draft(|draft| draft.has_script(&sha))?.then_some(sha))
    }
}
