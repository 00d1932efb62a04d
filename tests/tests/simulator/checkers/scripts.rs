//! L2 and L3: a script call sees and writes what it would if it ran at its position in the log. It takes effect exactly
//! once if it is acknowledged, never if it is refused, and otherwise at most once.
//!
//! A call with writes is found in the log by its tag, whatever its guard says. Any other is checked at the revision of
//! its draft. Either position must follow everything that was decided when the call was submitted, and the calls that
//! its client has sent before it.
//!
//! A round that only reads has no batch, so the log may go on at an earlier time than the round's. Its calls are
//! checked at their own time, and must not have seen an expiry that the next batch does not.

use crate::disk_log::Slot;
use crate::oracle::Oracle;
use crate::reference::Reference;
use bytes::Bytes;
use skink_engine::command::{Action, Command, Context, KeyspaceCommand, Reply, StringCommand};
use skink_engine::position::{Instance, Revision};
use skink_replication::paxos::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// The key to which a run with writes finally writes its number.
pub const TAG: &str = "run";

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Fate {
    /// No outcome, or an uncertain one.
    Open,
    /// The client has the reply of this run.
    Acknowledged(usize),
    Refused,
    /// It has no outcome, because it has not run. Its client would send it again.
    Returned,
}

#[derive(Debug)]
pub struct Call {
    /// The last decided instance when it was submitted.
    pub after: Instance,
    /// The previous call of its client, if that was unanswered.
    pub follows: Option<usize>,
    pub fate: Fate,
}

/// What an instruction did. A stored script's source is its one-byte ID.
#[derive(Debug, Clone)]
pub enum Observation {
    Reply(Command, Reply),
    Stored(u8),
    Loaded(u8, Option<Bytes>),
    RemovedScripts,
    Discarded,
}

/// One of the times that a call ran on a draft.
#[derive(Debug)]
pub struct Run {
    pub call: usize,
    pub revision: Revision,
    /// The time of its round.
    pub now_ms: u64,
    pub has_writes: bool,
    pub seen: Vec<Observation>,
}

/// All calls and runs, by number.
#[derive(Debug, Default)]
pub struct Calls {
    pub calls: Vec<Call>,
    pub runs: Vec<Run>,
}

#[derive(Clone)]
struct State<O> {
    model: O,
    scripts: BTreeSet<u8>,
}

fn run_of(command: &Command) -> Option<usize> {
    let Action::String(StringCommand::Put(put)) = &command.parts().last()?.action else { return None };
    std::str::from_utf8(&put.value).ok().filter(|_| put.key == TAG)?.parse().ok()
}

impl Calls {
    /// Checks all calls against the log. `model` and `context` are those of the initial state.
    pub fn check(&self, reference: &Reference, model: impl Oracle, mut context: Context) -> Result<(), String> {
        let is_read =
            |&(number, run): &(usize, &Run)| !run.has_writes && self.calls[run.call].fate == Fate::Acknowledged(number);
        let mut reads: Vec<_> = self.runs.iter().enumerate().filter(is_read).collect();
        reads.sort_by_key(|(number, run)| std::cmp::Reverse((run.revision, *number)));
        let (mut state, mut placed) = (State { model, scripts: BTreeSet::new() }, BTreeMap::new());
        let instances = (1..=reference.last().get()).filter_map(Instance::new);
        let headers = instances.filter(|it| matches!(reference.slot(*it), Some(Slot::Entry(Entry::Header(_)))));
        for (instance, step) in headers.zip(reference.steps()) {
            context.now_ms = step.time_ms;
            for write in step.writes.iter().map(Some).chain([None]) {
                let is_due = |at: Revision| at.instance() <= instance && write.is_none_or(|write| at <= write.1);
                while let Some((number, _)) = reads.pop_if(|(_, run)| is_due(run.revision)) {
                    self.place_read(number, &state, context, &mut placed)?;
                }
                let Some((command, revision)) = write else { continue };
                context.revision = *revision;
                let before = run_of(command).map(|number| (number, state.clone()));
                let has_applied = state.model.execute(command, context) != Reply::Aborted;
                let Some((number, before)) = before.filter(|_| has_applied) else { continue };
                let expected = self.place(number, before, context, &mut placed)?;
                let [one, other] =
                    [&expected, &state].map(|it| it.model.entries().iter().filter(|(key, _)| key.space.is_database()));
                if !one.eq(other) {
                    return Err(format!("SCRIPTS: {command:?} lacks the effects of {:?}", self.runs[number]));
                }
                state.scripts = expected.scripts;
            }
        }
        while let Some((number, _)) = reads.pop_if(|(_, run)| run.revision.instance() <= reference.last().next()) {
            self.place_read(number, &state, context, &mut placed)?;
        }
        self.calls.iter().enumerate().try_for_each(|(number, call)| match (call.fate, placed.get(&number)) {
            (Fate::Open, _) | (Fate::Refused | Fate::Returned, None) => Ok(()),
            (Fate::Acknowledged(told), Some(run)) if told == *run => Ok(()),
            (fate, run) => Err(format!("SCRIPTS: call {number} is {fate:?}, but the log has its run {run:?}")),
        })
    }

    /// Like `place`, for a run without writes. `next` has the time at which the log goes on.
    fn place_read<O: Oracle>(
        &self,
        number: usize,
        state: &State<O>,
        next: Context,
        placed: &mut BTreeMap<usize, usize>,
    ) -> Result<(), String> {
        let Run { revision, now_ms, seen, .. } = &self.runs[number];
        let (own, mut probes) = (Context { revision: *revision, now_ms: *now_ms, ..next }, Vec::new());
        for observation in seen.iter().filter(|_| next.now_ms < own.now_ms) {
            let Observation::Reply(command, _) = observation else { continue };
            command.footprint(&mut |key, _| {
                let exists = KeyspaceCommand::Exists { keys: vec![Bytes::copy_from_slice(key.name)] };
                probes.extend(key.space.is_database().then(|| Command::new(key.space, exists)));
            });
        }
        let mut model = state.model.clone();
        if let Some(probe) = probes.iter().find(|probe| model.execute(probe, next) != model.execute(probe, own)) {
            return Err(format!("SCRIPTS: run {number} has seen an expiry before the log has: {probe:?}"));
        }
        self.place(number, state.clone(), own, placed).map(drop)
    }

    /// Repeats a run on the model, records it as that of its call, and returns the resulting state.
    fn place<O: Oracle>(
        &self,
        number: usize,
        mut state: State<O>,
        context: Context,
        placed: &mut BTreeMap<usize, usize>,
    ) -> Result<State<O>, String> {
        let Run { call, seen, .. } = &self.runs[number];
        let wrong = |what: &str| Err(format!("SCRIPTS: run {number} of call {call} at {} {what}", context.revision));
        if placed.insert(*call, number).is_some() {
            return wrong("is its second");
        }
        if context.revision.instance() <= self.calls[*call].after {
            return wrong("precedes the call");
        }
        if let Some(previous) = self.calls[*call].follows
            && matches!(self.calls[previous].fate, Fate::Returned | Fate::Acknowledged(_))
            && !placed.contains_key(&previous)
        {
            return wrong(&format!("overtakes call {previous}"));
        }
        let (start, mut commands) = (state.model.clone(), Vec::new());
        for observation in seen {
            match observation {
                Observation::Reply(command, reply) => {
                    commands.push(command.clone());
                    let expected = state.model.execute_in_call(&start, &commands, context);
                    if !O::agrees(&expected, reply) {
                        return wrong(&format!("got {reply:?} instead of {expected:?} for {command:?}"));
                    }
                }
                Observation::Loaded(id, source) if *source != state.scripts.get(id).map(|id| vec![*id].into()) => {
                    return wrong(&format!("got {source:?} for script {id}"));
                }
                Observation::Stored(id) => _ = state.scripts.insert(*id),
                Observation::RemovedScripts => state.scripts.clear(),
                Observation::Loaded(..) | Observation::Discarded => {}
            }
        }
        Ok(state)
    }
}
