//! The runtime around a node. Like the thread of a clustered replica, it feeds inputs to the node and performs its
//! outputs.
//!
//! ```text
//! queued inputs, tick -> node -> each step of the node's cycle -> WAL writes, send, answer
//! ```

use crate::eviction;
use crate::injected_bugs::InjectedBug;
use crate::machine::{Machine, StartError};
use crate::network::Channel;
use crate::plan::{MS, TICK, index};
use crate::process::{Input, Job, Phase};
use crate::world::{Next, Told, World};
use bytes::Bytes;
use skink_engine::command::Action;
use skink_engine::engine::CheckpointInfo;
use skink_engine::error::Fault;
use skink_engine::version::ClusterVersion;
use skink_replication::batch::WriteError;
use skink_replication::batch::round::Owner;
use skink_replication::node::{Channel as NodeChannel, Output, Step};
use skink_replication::paxos::{Leadership, MembershipChange, Rules};
use skink_replication::types::alarm::Alarm;
use std::collections::VecDeque;
use std::time::Duration;

/// Maximum checkpoint bytes in flight to a peer.
const DONATION_BACKLOG: usize = 128 << 10;

/// Time without a cycle after which the node is notified of a stall.
const STALL_THRESHOLD: u64 = 25 * TICK;

impl World {
    pub fn start(&mut self, at: usize) -> Result<(), String> {
        if self.machines[at].process.is_some() || self.machines[at].seat.is_none() {
            return Ok(());
        }
        self.choose_release(at)?;
        self.before_start(at);
        match self.machines[at].start(&self.plan) {
            Ok(()) => {}
            Err(StartError::Wrong(what)) => return Err(what),
            Err(StartError::Fault(fault)) => return self.failed(at, &fault),
        }
        let life = self.machines[at].life;
        self.note(|| format!("{at} starts, life {life}"));
        let phase = self.random.timing.below(TICK);
        self.plan_in(phase, Next::Tick { at, life });
        self.plan_in(20 * MS, Next::Maintain { at, life });
        for peer in (0..self.machines.len()).filter(|peer| *peer != at) {
            let delay = self.random.network.between(MS, 10 * MS);
            self.plan_in(delay, Next::Connect(at.min(peer), at.max(peer)));
        }
        if self.plan.spares > 0 {
            self.plan_in(200 * MS, Next::Look { at, life });
        }
        if self.plan.disk_size.is_some()
            && let Err(fault) = self.machines[at].ensure_label(&self.plan)
        {
            return self.failed(at, &fault);
        }
        self.after_start(at)
    }

    pub fn tick(&mut self, at: usize) -> Result<(), String> {
        let life = self.machines[at].life;
        self.plan_in(TICK, Next::Tick { at, life });
        if let Some(process) = &mut self.machines[at].process {
            process.is_tick_due = true;
        }
        self.wake(at);
        Ok(())
    }

    /// Schedules a cycle soon, unless the node's thread is busy.
    pub fn wake(&mut self, at: usize) {
        let (life, paused_until) = (self.machines[at].life, self.machines[at].paused_until);
        let Some(process) = &mut self.machines[at].process else { return };
        if process.phase == Phase::Ready && !process.is_wake_planned {
            process.is_wake_planned = true;
            let delay = self.random.timing.between(5, 150).max(paused_until.saturating_sub(self.now));
            self.plan_in(delay, Next::Wake { at, life });
        }
    }

    /// Passes the queued inputs to the node and starts a cycle.
    pub fn begin_cycle(&mut self, at: usize) -> Result<(), String> {
        let Some(process) = &mut self.machines[at].process else { return Ok(()) };
        process.is_wake_planned = false;
        if process.phase == Phase::Writing {
            return Ok(());
        }
        if let Err(fault) = self.gather(at) {
            return self.failed(at, &fault);
        }
        // A standalone server has answered the reads already.
        self.hear_all()?;
        self.run_steps(at, Step::Begin)
    }

    /// Runs the node's cycle from `first` on. It is interrupted if it must wait for a WAL write.
    pub fn run_steps(&mut self, at: usize, first: Step) -> Result<(), String> {
        let (life, mut next) = (self.machines[at].life, Some(first));
        while let Some(step) = next.filter(|_| self.machines[at].life == life) {
            match if step == Step::Write { self.start_writes(at) } else { Ok(true) } {
                Ok(true) => {}
                Ok(false) => return Ok(()),
                Err(fault) => return self.failed(at, &fault),
            }
            let (Some(process), network) = (&mut self.machines[at].process, &self.network) else { return Ok(()) };
            let link_capacity =
                |peer| DONATION_BACKLOG.saturating_sub(network.backlog(at, index(peer), Channel::Payload));
            next = match process.node.run(step, &link_capacity) {
                Ok(next) => next,
                Err(fault) => return self.failed(at, &fault),
            };
            if let Some(admission) = &process.admission {
                admission.control.set_executed(process.node.settled());
            }
            if matches!(step, Step::AnswerDecided | Step::End)
                && let Err(fault) = self.look_at_state(at)?
            {
                return self.failed(at, &fault);
            }
            self.perform(at)?;
        }
        if self.machines[at].life == life {
            self.plan_next_cycle(at, life);
        }
        Ok(())
    }

    fn plan_next_cycle(&mut self, at: usize, life: u64) {
        let Some(process) = &mut self.machines[at].process else { return };
        if process.has_work() {
            self.wake(at);
        } else if let Some(pause) = process.node.pause().map(|pause| pause.as_micros() as u64)
            && std::mem::replace(&mut process.resumes_at, self.now + pause) != self.now + pause
        {
            self.plan_in(pause, Next::Resume { at, life });
        }
    }

    fn gather(&mut self, at: usize) -> Result<(), Fault> {
        let outdated = self.outdated_replicas();
        let Machine { process: Some(process), configuration: known, .. } = &mut self.machines[at] else {
            return Ok(());
        };
        if process.gathered_at.replace(self.now).is_some_and(|before| self.now - before >= STALL_THRESHOLD) {
            process.node.on_thread_stall();
        }
        process.report_writes()?;
        let inputs = std::mem::take(&mut process.inputs);
        for input in inputs {
            let node = &mut process.node;
            match input {
                Input::Connected { peer, session, incarnation, version } => {
                    node.connected(peer, session, incarnation, version);
                }
                Input::Disconnected { peer, session } => node.disconnected(peer, session),
                Input::Received { peer, session, bytes } => node.received(peer, session, &bytes)?,
                Input::Heartbeat { peer, bytes, version } => node.heartbeat_received(peer, &bytes, version),
                Input::CheckpointDone(info) => {
                    process.wants_space = false;
                    node.checkpoint_done(info.as_ref());
                }
                Input::IncomingChecked(checked) => node.incoming_checked(checked)?,
                Input::Calls(calls, caller, reply) => node.submit_calls(Owner::default(), calls, Some(caller), reply),
                Input::CloseCalls => node.close_calls(),
                Input::Barrier(reads) => node.when_current(reads),
                Input::Finalize => {
                    let must_refuse = process.engine.decided_version() < ClusterVersion::Next
                        && outdated.iter().any(|replica| node.configuration().has_member(*replica));
                    let teller = self.teller.clone();
                    let tell = move |outcome| drop(teller.send(Told::Finalization { must_refuse, outcome }));
                    node.finalize_upgrade(Box::new(tell));
                }
                Input::SetNotifications(flags) => node
                    .propose_cleanup(vec![Action::SetNotifications(flags).into(), eviction::declaration(flags)], None),
                Input::RestorePoint(Some(note)) => node.note_point(note, Box::new(drop)),
                Input::RestorePoint(None) => node.take_point(Box::new(drop)),
                Input::Sweep(_) | Input::Reap(_)
                    if process.admission.as_ref().is_some_and(|it| !it.control.allows_cleanup()) => {}
                Input::Sweep(sweeps) => node.sweep(sweeps),
                Input::Reap(commands) => node.propose_cleanup(commands, None),
                Input::Change(change) => {
                    let (teller, whose) = (self.teller.clone(), index(change.replica()));
                    let is_removal = matches!(change, MembershipChange::Remove { .. });
                    let tell = move |result: Result<(), WriteError>| {
                        let result = result.map_err(|error| error.to_string());
                        if result.is_ok() && is_removal {
                            let _ = teller.send(Told::Removed(whose));
                        }
                    };
                    node.change_members(change, Box::new(tell));
                }
                Input::Discovered { peer, configuration } => {
                    if node.discovered(peer, &configuration) {
                        *known = Some(configuration.clone());
                        node.join(configuration);
                    }
                }
            }
        }
        self.hand_in(at);
        self.report_resources(at)?;
        let Some(process) = &mut self.machines[at].process else { return Ok(()) };
        if std::mem::take(&mut process.is_tick_due) {
            process.node.tick()?;
            process.node.report_alarms(process.node.corruption().map(|_| Alarm::Corruption).into_iter().collect());
            let is_restart_due = process.node.wants_restart() && !std::mem::replace(&mut process.is_restarting, true);
            if process.wants_space {
                process.node.free_space();
            }
            if process.node.is_stalled() {
                let peers: Vec<usize> = process.sessions.keys().map(|peer| index(*peer)).collect();
                peers.into_iter().for_each(|peer| self.refuse(at, peer));
            }
            if is_restart_due {
                self.begin_shutdown(at);
            }
        }
        Ok(())
    }

    /// Performs the node's outputs in order. The process may crash between any two of them.
    pub fn perform(&mut self, at: usize) -> Result<(), String> {
        let life = self.machines[at].life;
        let Some(process) = &mut self.machines[at].process else { return Ok(()) };
        let mut outputs = VecDeque::from(process.node.take_outputs());
        while let Some(output) = outputs.pop_front() {
            if self.has_faults && self.random.damage.below(40 * self.plan.calm_ms) == 0 {
                // Earlier outputs have been performed; the remaining ones are lost.
                drop((output, outputs));
                return self.crash_for_a_while(at);
            }
            self.perform_one(at, output)?;
            if self.machines[at].life != life {
                return Ok(());
            }
            self.hear_all()?;
        }
        Ok(())
    }

    fn perform_one(&mut self, at: usize, output: Output) -> Result<(), String> {
        match output {
            Output::Send { peer, session, channel, mut head, body } => {
                head.extend_from_slice(&body);
                let bytes = Bytes::from(head);
                self.look_at_message(at, peer, &bytes)?;
                let channel = match channel {
                    NodeChannel::Control => Channel::Control,
                    NodeChannel::Payload => Channel::Payload,
                };
                self.send(at, peer, session, channel, bytes);
            }
            Output::Heartbeat { peer, heartbeat } => {
                let session = self.machines[at].process.as_ref().and_then(|it| it.sessions.get(&peer).copied());
                if let Some(session) = session {
                    let bytes = heartbeat.encode(self.wire_version(at, index(peer))).into();
                    self.send(at, peer, session, Channel::Heartbeat, bytes);
                }
            }
            Output::RestartSession { peer, session, reason } => {
                self.note(|| format!("{at} restarts its session {session:?} with {peer}: {reason}"));
                if self.network.session(at, index(peer)) == Some(session.get()) {
                    self.cut(at, index(peer), 2 * MS);
                }
            }
            Output::Forgot { peer }
                if self.plan.rules == Rules::default() && !self.machines[index(peer)].has_forgotten =>
            {
                return Err(format!("O2: {at} reports that {peer} has lost durable state"));
            }
            // The peer may have been rebuilt, or have got a new disk, since it sent its report.
            Output::RolledBack { peer }
                if self.sync_losses == 0 && self.machines[index(peer)].rebuilds.rollbacks == 0 =>
            {
                return Err(format!("ROLLBACK: {at} refuses {peer}, which has lost nothing"));
            }
            Output::Forgot { .. } | Output::RolledBack { .. } | Output::Note(..) => {}
            Output::Resources(peer, resources) => {
                let admission = self.machines[at].process.as_ref().and_then(|process| process.admission.as_ref());
                admission.inspect(|admission| admission.control.on_report(peer, resources));
            }
            Output::Diverged { peer, instance } => {
                return Err(format!("AGREEMENT: {at} finds that the log of {peer} differs at {instance}"));
            }
            Output::RefusePeer { peer, known } => {
                self.note(|| format!("{at} refuses {peer}, known incarnation is {known}"));
                self.refuse(at, index(peer));
            }
            Output::Answer(reply, outcome) => reply(outcome),
            Output::AnswerCalls(reply, outcomes) => reply(outcomes),
            Output::RunRound(round) => self.plan_round(at, round),
            Output::ReleaseReads(tell, passes, result) => tell(passes, result),
            Output::Checkpoint { cut, replies, .. } => {
                self.note(|| format!("{at} cuts at {}", cut.instance));
                if self.plan.bug == Some(InjectedBug::CheckpointIsDoneEarly) {
                    let info = CheckpointInfo {
                        instance: cut.instance,
                        new_bytes: 0,
                        keys: 0,
                        digest: 0,
                        duration: Duration::ZERO,
                    };
                    self.input(at, Input::CheckpointDone(Some(info)));
                }
                self.push_job(at, Job::Checkpoint { cut, replies });
            }
            Output::RemoveIncoming(checked) => self.input(at, Input::IncomingChecked(Err(checked.discard()))),
            Output::CheckIncoming(incoming) => self.push_job(at, Job::CheckIncoming(incoming)),
            Output::LeadershipChanged(leadership) => {
                self.progress.elections += u64::from(leadership == Leadership::Leads);
                self.note(|| format!("{at}: {leadership:?}"));
            }
            Output::MembersChanged(_) | Output::AnswerChange(..) if self.plan.spares == 0 => {
                return Err("the membership changed without a request".into());
            }
            Output::MembersChanged(configuration) => {
                self.note(|| format!("{at} switches to {configuration:?}"));
                self.members_changed(at);
            }
            Output::AnswerChange(reply, result) => {
                self.note(|| format!("{at} has changed the members: {result:?}"));
                reply(result);
            }
        }
        Ok(())
    }

    /// Queues an input for the node.
    pub fn input(&mut self, at: usize, input: Input) {
        if let Some(process) = &mut self.machines[at].process {
            process.inputs.push(input);
            self.wake(at);
        }
    }

    fn hear_all(&mut self) -> Result<(), String> {
        self.take_told().into_iter().try_for_each(|told| self.hear(told))
    }

    fn hear(&mut self, told: Told) -> Result<(), String> {
        match told {
            Told::Batch { number, outcome } => self.batch_told(number, outcome),
            Told::Calls { first, outcomes } => self.calls_told(first, &outcomes),
            Told::Reads { question, passes, result } => self.reads_told(question, passes, result),
            Told::Pin { at, life, promise } => {
                self.pin_told(at, life, &promise);
                Ok(())
            }
            Told::Removed(whose) => self.removal_told(whose),
            Told::Finalization { must_refuse, outcome } => self.finalization_told(must_refuse, &outcome),
        }
    }
}
