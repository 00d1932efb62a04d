//! Reads, handled as in the server: batched, executed locally once the node releases them, or sent through the
//! replicated log if a key's expiry is in doubt or a node is missing.

use crate::checkers::reads::Read;
use crate::injected_bugs::InjectedBug;
use crate::plan::MS;
use crate::world::{Next, Told, World};
use skink_engine::command::ReadTime;
use skink_engine::error::Fault;
use skink_replication::batch::Refusal;
use skink_replication::node::{ReadBatch, ReadSet, ReadView, ReadyReads};
use std::sync::Arc;

impl World {
    pub fn hand_in_reads(&mut self, at: usize, proxy: u16) {
        let Some(process) = &mut self.machines[at].process else { return };
        let reads = std::mem::take(&mut process.proxy(proxy).reads);
        if reads.is_empty() {
            return;
        }
        self.clients.last_question += 1;
        let question = self.clients.last_question;
        let engine = &process.engine;
        let touches = reads.iter().map(|(_, command)| ReadSet::of(&engine.store().plan(command.clone()))).collect();
        let teller = self.teller.clone();
        let tell = Arc::new(move |passes, result| drop(teller.send(Told::Reads { question, passes, result })));
        process.is_current |= process.node.is_current_standalone();
        if process.is_current {
            // A standalone server skips the read barrier.
            tell(ReadyReads::Rest, Ok(ReadView::Later));
        } else {
            process.node.when_current(ReadBatch { read_sets: touches, allows_stale: false, callback: tell });
        }
        let operations = reads.into_iter().map(|(operation, _)| Some(operation)).collect();
        self.clients.questions.insert(question, (at, self.machines[at].life, operations));
    }

    /// Handles reads that the node has released or refused.
    pub fn reads_told(
        &mut self,
        question: u64,
        passes: ReadyReads,
        result: Result<ReadView, Refusal>,
    ) -> Result<(), String> {
        self.hash.add((question, result.is_ok()));
        self.note(|| format!("{passes:?} of reads {question} are {result:?}"));
        let Some((at, life, operations)) = self.clients.questions.get_mut(&question) else { return Ok(()) };
        let (at, life) = (*at, *life);
        let told: Vec<u64> = match passes {
            ReadyReads::Rest => operations.iter_mut().filter_map(Option::take).collect(),
            ReadyReads::Some(numbers) => {
                let mut told = Vec::new();
                for number in numbers {
                    let operation = operations.get_mut(number).and_then(Option::take);
                    told.push(operation.ok_or_else(|| format!("READS {number} of {question} was released twice"))?);
                }
                self.clients.passed_early += told.len() as u64;
                told
            }
        };
        if operations.iter().all(Option::is_none) {
            self.clients.questions.remove(&question);
        }
        if life != self.machines[at].life {
            return Ok(());
        }
        for operation in told {
            match &result {
                Err(_) => self.refused(operation),
                Ok(view) if !view.is_immediate() && self.random.timing.percent(self.plan.late_reads_percent) => {
                    let delay = self.random.timing.between(0, 3 * MS);
                    self.plan_in(delay, Next::Read { at, life, operation, view: view.clone() });
                }
                Ok(view) => self.read(at, operation, view)?,
            }
        }
        Ok(())
    }

    /// Executes a read on the local state.
    pub fn read(&mut self, at: usize, operation: u64, view: &ReadView) -> Result<(), String> {
        let view = if self.plan.bug == Some(InjectedBug::ReadsIgnorePendingWrite) { &ReadView::Now } else { view };
        let is_corrupt = self.machines[at].is_corrupt;
        let asked =
            self.clients.operations.get(&operation).and_then(|it| Some((it.request.read()?.clone(), it.invoked)));
        let (Some((command, invoked)), Some(process)) = (asked, &mut self.machines[at].process) else { return Ok(()) };
        let uses_local_clock = self.plan.bug == Some(InjectedBug::ReadsUseLocalClock);
        let system_ms = process.engine.environment().clock.now_ms();
        let clock_ms = process.node.cluster_time_ms().filter(|_| !uses_local_clock).unwrap_or(system_ms);
        let settled_ms = process.settled_ms;
        let now_ms = clock_ms.max(settled_ms).max(process.node.read_time_ms());
        let time = if uses_local_clock { ReadTime::at(now_ms) } else { ReadTime { now_ms, settled_ms } };
        match view.read_local(&process.engine, &process.engine.store().plan(command.clone()), time) {
            Ok(Some(reply)) => {
                let returned = self.history.stamp();
                self.checkers.heard.reads.push(Read { command, reply: reply.clone(), invoked, returned });
                return self.answered(operation, &[reply]);
            }
            Ok(None) => {
                self.clients.doubts += 1;
                self.read_in_order(at, operation);
            }
            Err(Fault::Missing(_)) => {
                self.clients.read_misses += 1;
                self.read_in_order(at, operation);
            }
            // The replica keeps running until a peer can help.
            Err(fault @ Fault::Corrupt { .. }) if is_corrupt => {
                process.node.on_corruption(fault);
                self.refused(operation);
            }
            Err(fault) => return self.failed(at, &fault),
        }
        Ok(())
    }

    fn read_in_order(&mut self, at: usize, number: u64) {
        let Some(operation) = self.clients.operations.get_mut(&number) else { return };
        operation.request.commands.iter_mut().for_each(|local| local.is_ordered = false);
        let (client, request) = (operation.client, operation.request.clone());
        self.queue(at, self.clients.proxy_of(client), number, &request);
        self.wake(at);
    }
}
