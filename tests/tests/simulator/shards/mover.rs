//! Runs the real code of [moves] in a simulated process. The futures belong to the process, and so end with it.

use super::host::{Order, Promise, SimulatedHost, Status, until};
use super::links::Message;
use crate::process::Input;
use crate::world::{Told, World};
use skink_engine::command::Reply;
use skink_engine::engine::PinnedCut;
use skink_replication::batch::{Refusal, WriteError};
use skink_replication::moves::{self, Advance, Host, MoveError, MoveOptions};
use skink_replication::node::{ReadBatch, ReadSet, ReadyReads};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Waker};
use std::time::Duration;

/// The longest pause between two looks at the state of the shards, and the pause after a failed step.
const IDLE_INTERVAL: Duration = Duration::from_millis(40);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A process's part in moves.
pub struct Mover {
    pub host: Rc<SimulatedHost>,
    tasks: Vec<Pin<Box<dyn Future<Output = ()>>>>,
    /// The writes in flight, by operation.
    writes: Vec<(u64, Promise<()>)>,
}

impl Mover {
    fn new(host: SimulatedHost) -> Mover {
        let mut mover = Mover { host: Rc::new(host), tasks: Vec::new(), writes: Vec::new() };
        mover.spawn(take_steps);
        mover
    }

    pub fn spawn<F: Future<Output = ()> + 'static>(&mut self, task: impl FnOnce(Rc<SimulatedHost>) -> F) {
        self.tasks.push(Box::pin(task(Rc::clone(&self.host))));
    }

    /// Returns whether no request of an operator or of the other shard is running.
    pub fn is_idle(&self) -> bool {
        self.tasks.len() == 1
    }
}

/// The task that each server runs.
async fn take_steps(host: Rc<SimulatedHost>) {
    let steps = || host.engine().store().ownership().steps;
    loop {
        let before = steps();
        let pause = match moves::advance(&*host).await {
            Ok(Advance::Stepped) => Duration::ZERO,
            Ok(Advance::Idle) => IDLE_INTERVAL,
            Err(error) => {
                host.order(Order::Note(format!("cannot advance: {error}")));
                RETRY_INTERVAL
            }
        };
        let end = host.elapsed() + pause;
        until(|| (host.elapsed() >= end || steps() != before).then_some(())).await;
    }
}

fn result_of(outcome: Result<Reply, WriteError>) -> Result<(), MoveError> {
    match outcome {
        Ok(Reply::Failed(error) | Reply::RolledBack { error, .. }) => Err(error.into()),
        Ok(Reply::Aborted) => Err(MoveError("the transaction was aborted".into())),
        Ok(_) => Ok(()),
        Err(error) => Err(MoveError(error.to_string())),
    }
}

impl World {
    /// Returns the mover of a running process.
    pub fn mover(&mut self, at: usize) -> Option<&mut Mover> {
        self.machines[at].process.as_mut()?.mover.as_mut()
    }

    /// Polls a process's futures and performs their orders. Returns its messages to the other shard.
    pub fn poll_mover(&mut self, at: usize, options: MoveOptions) -> Vec<Message> {
        let machine = &mut self.machines[at];
        let (Some(process), Some(shard)) = (&mut machine.process, self.plan.shard) else { return Vec::new() };
        if machine.paused_until > self.now {
            return Vec::new();
        }
        let new = || Mover::new(SimulatedHost::new(shard, Arc::clone(&process.engine), options));
        let mover = process.mover.get_or_insert_with(new);
        let (status, clock_ms) = (process.node.status(), process.engine.environment().clock.now_ms());
        mover.host.status.set(Status {
            elapsed: Duration::from_micros(self.now),
            time_ms: clock_ms.max(process.settled_ms).max(process.node.read_time_ms()),
            leads: status.leader == Some(status.own),
        });
        mover.writes.retain(|(operation, promise)| {
            self.queues.outcomes.remove(operation).map(|outcome| promise.fulfill(result_of(outcome))).is_none()
        });
        mover.tasks.retain_mut(|task| task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        let orders = mover.host.orders.take();
        orders.into_iter().filter_map(|order| self.perform_order(at, order)).collect()
    }

    fn perform_order(&mut self, at: usize, order: Order) -> Option<Message> {
        match order {
            Order::Barrier(promise) => {
                self.after_barrier(at, ReadSet::Keys(Default::default()), move |result| promise.fulfill(result));
            }
            Order::Pin(promise) => {
                let (teller, life) = (self.teller.clone(), self.machines[at].life);
                self.after_barrier(at, ReadSet::Everything, move |result| match result {
                    Ok(()) => drop(teller.send(Told::Pin { at, life, promise: promise.clone() })),
                    Err(error) => promise.fulfill(Err(error)),
                });
            }
            Order::Write(command, promise) => {
                let operation = self.submit_for_queue(at, command);
                self.mover(at)?.writes.push((operation, promise));
            }
            Order::Call(request, promise) => return Some(Message::Request(request, promise)),
            Order::Respond(result, promise) => return Some(Message::Response(result, promise)),
            Order::Note(text) => self.note(|| format!("{at} {text}")),
        }
        None
    }

    /// Calls `tell` once, when a read barrier has passed or failed.
    fn after_barrier(
        &mut self,
        at: usize,
        read_set: ReadSet,
        tell: impl Fn(Result<(), MoveError>) + Send + Sync + 'static,
    ) {
        let is_told = AtomicBool::new(false);
        let callback = Arc::new(move |ready, result: Result<_, Refusal>| {
            if ready != ReadyReads::Some(Vec::new()) && !is_told.swap(true, Ordering::Relaxed) {
                tell(result.map(drop).map_err(|refusal| MoveError(refusal.to_string())));
            }
        });
        self.input(at, Input::Barrier(ReadBatch { read_sets: vec![read_set], allows_stale: false, callback }));
    }

    /// Pins the state that a barrier has just released, before anything else executes.
    pub fn pin_told(&mut self, at: usize, life: u64, promise: &Promise<PinnedCut>) {
        let machine = &self.machines[at];
        if let Some(process) = machine.process.as_ref().filter(|_| machine.life == life) {
            promise.fulfill(Ok(process.engine.store().pin(process.node.settled(), process.settled_ms)));
        }
    }
}
