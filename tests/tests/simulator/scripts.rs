//! Clients that call scripts, and the threads that run their rounds. A script is a short list of instructions.
//!
//! A call's bytes are its number, and a reply's are the number of its [`Run`]. These clients never time out, so a call
//! that gets no answer fails the simulation.

use crate::checkers::reads::Read;
use crate::checkers::scripts::{Call, Fate, Observation, Run, TAG};
use crate::plan::MS;
use crate::process::Input;
use crate::random_commands::RandomCommands;
use crate::world::{Next, Told, World};
use bytes::{Buf, Bytes};
use skink_engine::command::{Command, DatabaseCommand, Put, PutMode, Reply, StringCommand};
use skink_engine::engine::{Draft, DraftError};
use skink_replication::batch::round::{CallOutcome, Caller, Client, Ending, Round};
use skink_replication::batch::{Refusal, WriteError};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

pub const CLIENTS: usize = 3;

#[derive(Debug, Clone)]
pub enum Event {
    Submit {
        client: usize,
    },
    /// Sends another submission, if the last one is still unanswered.
    Follow {
        client: usize,
    },
    RunCall {
        at: usize,
        life: u64,
        round: u64,
    },
    Close {
        at: usize,
        life: u64,
    },
}

#[derive(Clone)]
pub enum Instruction {
    /// Evaluates a command, and skips the next instruction if its key is missing.
    Evaluate(Command),
    Store(u8),
    Load(u8),
    RemoveScripts,
    Discard,
}

/// Calls that a client waits for.
struct PendingCalls {
    client: usize,
    at: usize,
    calls: Range<usize>,
    invoked: u64,
    follows_previous: bool,
}

#[derive(Default)]
pub struct Scripts {
    /// The instructions of each call.
    programs: Vec<Vec<Instruction>>,
    /// By the number of their first call.
    pending: BTreeMap<usize, PendingCalls>,
    /// For each client, its identity and the number of its last call.
    clients: BTreeMap<usize, Arc<Client>>,
    last_calls: BTreeMap<usize, usize>,
    rounds: BTreeMap<u64, Box<Round>>,
    last_round: u64,
    /// Whether the event loop is running inside a call.
    is_stalling: bool,
    pub acknowledged: u64,
}

impl Scripts {
    pub fn are_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns the last unanswered submission of a client.
    fn last_of(&self, client: usize) -> Option<&PendingCalls> {
        self.pending.values().rfind(|pending| pending.client == client)
    }
}

/// Encodes a number, sometimes with enough padding to need the payload channel.
fn encode(number: usize) -> Bytes {
    let padding = vec![0; if number % 200 == 50 { 70 << 10 } else { 0 }];
    [&(number as u64).to_be_bytes()[..], &padding].concat().into()
}

impl World {
    pub fn script_event(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Submit { client } if !self.clients.have_stopped => self.submit_calls(client),
            Event::Follow { client } if !self.clients.have_stopped => {
                let at = self.scripts.last_of(client).map(|last| last.at);
                at.into_iter().for_each(|at| self.send_random_calls(client, at));
            }
            Event::RunCall { at, life, round } => return self.continue_round(at, life, round),
            Event::Close { at, life } if self.machines[at].life == life => self.input(at, Input::CloseCalls),
            Event::Submit { .. } | Event::Follow { .. } | Event::Close { .. } => {}
        }
        Ok(())
    }

    pub fn plan_calls(&mut self, client: usize) {
        let longest = if self.random.timing.percent(40) { 2 * MS } else { 120 * MS };
        let shortest = if self.plan.has_lasting_faults { crate::lasting_faults::CLIENT_PAUSE } else { 0 };
        let pause = shortest + self.random.timing.below(longest);
        self.plan_in(pause, Next::Script(Event::Submit { client }));
    }

    fn submit_calls(&mut self, client: usize) {
        let any = self.random.timing.below(self.machines.len() as u64) as usize;
        let at = self.stale_leader().filter(|_| client == 0).unwrap_or(any);
        let at = if self.plan.has_lasting_faults { client } else { at };
        if self.machines[at].process.is_none() {
            return self.plan_calls(client);
        }
        self.send_random_calls(client, at);
    }

    fn send_random_calls(&mut self, client: usize, at: usize) {
        let first = self.scripts.programs.len();
        let numbers = first..first + self.random.workload.between(1, 3) as usize;
        let mut program =
            |number| (0..self.random.workload.between(1, 4)).flat_map(|_| self.instructions(number)).collect();
        let programs = numbers.map(&mut program).collect();
        self.send_calls(client, at, programs);
        if self.random.timing.percent(30) {
            let pause = self.random.timing.below(3 * MS);
            self.plan_in(pause, Next::Script(Event::Follow { client }));
        }
    }

    /// Sends a submission with a call for each program, and returns the number of the first. It follows the client's
    /// unanswered submissions, which must be at the same replica.
    pub fn send_calls(&mut self, client: usize, at: usize, programs: Vec<Vec<Instruction>>) -> usize {
        let first = self.scripts.programs.len();
        let calls = first..first + programs.len();
        let mut follows = self.scripts.last_of(client).map(|_| self.scripts.last_calls[&client]);
        let client_state = Arc::downgrade(self.scripts.clients.entry(client).or_default());
        let caller = Caller { client: client_state, follows_previous: follows.is_some() };
        self.scripts.programs.extend(programs);
        self.scripts.last_calls.insert(client, calls.end - 1);
        for number in calls.clone() {
            let follows = follows.replace(number);
            self.checkers.scripts.calls.push(Call { after: self.reference.last(), follows, fate: Fate::Open });
        }
        self.note(|| format!("script client {client} sends calls {calls:?} to {at}"));
        let teller = self.teller.clone();
        let reply = Box::new(move |outcomes| drop(teller.send(Told::Calls { first, outcomes })));
        self.input(at, Input::Calls(calls.clone().map(encode).collect(), caller, reply));
        let (invoked, follows_previous) = (self.history.stamp(), self.checkers.scripts.calls[first].follows.is_some());
        self.scripts.pending.insert(first, PendingCalls { client, at, calls, invoked, follows_previous });
        first
    }

    fn instructions(&mut self, call: usize) -> Vec<Instruction> {
        let (random, known, number) = (&mut self.random.workload, self.reference.model(), call as u64 + 1_000_001);
        let command = match random.below(200) {
            _ if self.plan.shard.is_some() => crate::shards::workload::script_command(random, number),
            0..10 => return vec![Instruction::Store(random.below(6) as u8)],
            10..20 => return vec![Instruction::Load(random.below(6) as u8)],
            20 => return vec![Instruction::RemoveScripts],
            21..28 => return vec![Instruction::Discard],
            28 if self.plan.flushes => DatabaseCommand::FlushAll.into(),
            80.. if self.plan.collections => {
                crate::collections::request(random, known, number).commands.swap_remove(0).command
            }
            _ => crate::checkers::messages::mixed_in(RandomCommands::new(random, known, number).command(), number),
        };
        command.parts().iter().cloned().map(Instruction::Evaluate).collect()
    }

    pub fn calls_told(&mut self, first: usize, outcomes: &[CallOutcome]) -> Result<(), String> {
        let Some(pending) = self.scripts.pending.remove(&first) else { return Ok(()) };
        let PendingCalls { client, at, calls, invoked, follows_previous } = pending;
        if outcomes.len() > calls.len() || outcomes.is_empty() && !follows_previous {
            return Err(format!("SCRIPTS: calls {calls:?} have {} outcomes", outcomes.len()));
        }
        self.note(|| format!("calls {calls:?} end: {:.400}", format!("{outcomes:?}")));
        for (index, call) in calls.enumerate() {
            let fate = match outcomes.get(index) {
                Some(Ok(reply)) => Fate::Acknowledged(reply.clone().get_u64() as usize),
                Some(Err(WriteError::Uncertain(_))) => Fate::Open,
                Some(Err(WriteError::Refused(_))) => Fate::Refused,
                None => Fate::Returned,
            };
            self.checkers.scripts.calls[call].fate = fate;
            let Fate::Acknowledged(run) = fate else { continue };
            self.scripts.acknowledged += 1;
            self.progress.calls.insert(at);
            // A call ends by reading the tag. As a read of its client, that orders it with all other requests.
            if let Some(Observation::Reply(command, reply)) = self.checkers.scripts.runs[run].seen.last().cloned() {
                self.checkers.heard.reads.push(Read { command, reply, invoked, returned: self.history.stamp() });
            }
        }
        self.plan_calls_if_idle(client);
        Ok(())
    }

    fn plan_calls_if_idle(&mut self, client: usize) {
        if self.plan.scripts && self.scripts.last_of(client).is_none() {
            self.plan_calls(client);
        }
    }

    /// Abandons the calls at a process that has ended.
    pub fn abandon_calls(&mut self, at: usize) {
        let lost = self.scripts.pending.extract_if(.., |_, pending| pending.at == at);
        let clients: BTreeSet<usize> = lost.map(|(_, pending)| pending.client).collect();
        clients.into_iter().for_each(|client| self.plan_calls_if_idle(client));
    }

    /// Schedules the next call of a round: soon, perhaps after its deadline, or never.
    pub fn plan_round(&mut self, at: usize, round: Box<Round>) {
        self.scripts.last_round += 1;
        self.scripts.rounds.insert(self.scripts.last_round, round);
        let delay = match self.random.timing.below(300) {
            0 if self.has_faults => return,
            1..3 if self.has_faults => self.random.timing.below(200 * MS),
            3..20 if self.network.fixed_delay.is_none() => self.random.timing.below(6 * MS),
            _ => self.random.timing.below(200),
        };
        let (life, round) = (self.machines[at].life, self.scripts.last_round);
        self.plan_in(delay, Next::Script(Event::RunCall { at, life, round }));
    }

    fn continue_round(&mut self, at: usize, life: u64, round: u64) -> Result<(), String> {
        let (mut round, mut result) = (self.scripts.rounds.remove(&round).unwrap(), Ok(()));
        let has_run = self.machines[at].life == life
            && round.run_next(|call, draft| {
                result = self.stall();
                let ending = self.run_call(call.clone().get_u64() as usize, draft);
                ending.unwrap_or_else(|error| Ending::Refuse(Refusal::Rejected(error.to_string())))
            });
        // Other faults rarely depose a leader between a round and its commit.
        if !has_run && self.has_faults && self.random.damage.percent(2) {
            self.isolate(at, 500 * MS);
        }
        match has_run && self.machines[at].life == life {
            true => self.plan_round(at, round),
            false => self.wake(at),
        }
        result
    }

    /// Sometimes lets time pass inside a call, which may then find its round ended and the state changed.
    fn stall(&mut self) -> Result<(), String> {
        // One shard cannot run ahead of the other.
        let may_stall = self.has_faults && !self.scripts.is_stalling && self.plan.shard.is_none();
        if !may_stall || !self.random.timing.percent(2) {
            return Ok(());
        }
        self.scripts.is_stalling = true;
        let ms = 1 << self.random.timing.below(10);
        self.run_for(ms).map(|()| self.scripts.is_stalling = false)
    }

    fn run_call(&mut self, call: usize, draft: &mut Draft) -> Result<Ending, DraftError> {
        let evaluate = |draft: &mut Draft, it: Command| draft.evaluate(&it).map(|reply| Observation::Reply(it, reply));
        let (number, mut seen) = (self.checkers.scripts.runs.len(), Vec::new());
        if self.plan.large_calls && call.is_multiple_of(4) {
            // The limit is reached after one to five commands.
            draft.log_records_beyond(64 + call % 160);
        }
        let mut program = self.scripts.programs[call].iter().cloned();
        while let Some(instruction) = program.next() {
            seen.push(match instruction {
                Instruction::Evaluate(command) => evaluate(draft, command)?,
                Instruction::Store(id) => {
                    match call % 2 {
                        0 => draft.pin_script([id; 20], &vec![id].into())?,
                        _ => draft.cache_script([id; 20], &vec![id].into(), |_| 0)?,
                    }
                    Observation::Stored(id)
                }
                Instruction::Load(id) => Observation::Loaded(id, draft.script(&[id; 20])?),
                Instruction::RemoveScripts => draft.remove_scripts().map(|()| Observation::RemovedScripts)?,
                Instruction::Discard => Observation::Discarded,
            });
            match seen.last() {
                Some(Observation::Reply(_, Reply::Missing)) => _ = program.next(),
                Some(Observation::Discarded) => break,
                _ => {}
            }
        }
        let commits = !matches!(seen.last(), Some(Observation::Discarded));
        let has_writes = commits && draft.has_writes();
        if has_writes {
            seen.push(evaluate(draft, Put::new(PutMode::Upsert, TAG, number.to_string()).into())?);
            self.reference.note_run(number, &seen);
        }
        if commits {
            seen.push(evaluate(draft, StringCommand::Read { key: TAG.into() }.into())?);
        }
        self.note(|| format!("run {number} of call {call} in {:?}: {seen:?}", draft.context()));
        let (revision, now_ms) = (draft.context().revision, draft.context().now_ms);
        self.checkers.scripts.runs.push(Run { call, revision, now_ms, has_writes, seen });
        Ok(if commits { Ending::Commit(encode(number)) } else { Ending::Discard(encode(number)) })
    }
}
