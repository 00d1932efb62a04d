//! Simulated clients. Each sends one request at a time to its current replica, and picks a replica at random after a
//! timeout or a refusal.

use crate::batches::Fate;
use crate::checkers;
use crate::history::{Call, Ending};
use crate::injected_bugs::InjectedBug;
use crate::operations::{Request, mostly_overwriting, outcome_of, random_request, with_flushes};
use crate::plan::{MS, Plan};
use crate::process::{PROXIES, QUEUE_PROXY};
use crate::shards::workload::is_not_served;
use crate::world::{Next, Told, World};
use skink_engine::command::{Reply, WriteKind};
use skink_replication::batch::{BatchOutcome, LocalBatch, Refusal, WriteError};
use skink_replication::node::ReadView;
use std::collections::BTreeMap;

/// Maximum number of in-flight batches per proxy.
const MAX_IN_FLIGHT: usize = 4;

#[derive(Debug)]
struct Client {
    /// The replica that it is connected to.
    home: usize,
    proxy: u16,
    /// The operation that it is waiting for.
    waits_for: Option<u64>,
}

/// A pending client operation.
#[derive(Debug)]
pub struct Operation {
    pub client: usize,
    pub request: Request,
    pub invoked: u64,
    at: usize,
    batch: Option<u64>,
}

/// An operation that its client has given up on.
#[derive(Debug)]
pub struct Abandoned {
    pub call: Call,
    pub object: String,
    /// The batch that carries it. A proxy still submits an operation after its client has given up.
    pub batch: Option<u64>,
}

/// All clients and their operations.
pub struct Clients {
    clients: Vec<Client>,
    last: u64,
    pub operations: BTreeMap<u64, Operation>,
    /// Abandoned operations, which may have been executed.
    abandoned: BTreeMap<u64, Abandoned>,
    pub last_question: u64,
    /// The pending read batches: the machine, its `life`, and the operations not yet released.
    pub questions: BTreeMap<u64, (usize, u64, Vec<Option<u64>>)>,
    pub answered: u64,
    /// Reads that were released separately from the rest of their read batch.
    pub passed_early: u64,
    /// Reads that went through the replicated log because a key had expired only by the local clock.
    pub doubts: u64,
    /// Reads that went through the replicated log because they lacked nodes.
    pub read_misses: u64,
    pub have_stopped: bool,
}

impl Clients {
    pub fn new(plan: &Plan) -> Clients {
        let client = |number: usize| Client {
            home: number % plan.members,
            proxy: (number / plan.members) as u16 % PROXIES + 1,
            waits_for: None,
        };
        Clients {
            clients: (0..plan.clients).map(client).collect(),
            // Operation numbers make values unique, also between shards.
            last: plan.shard.map_or(0, |shard| shard as u64 * 10_000_000),
            operations: BTreeMap::new(),
            abandoned: BTreeMap::new(),
            last_question: 0,
            questions: BTreeMap::new(),
            answered: 0,
            passed_early: 0,
            doubts: 0,
            read_misses: 0,
            have_stopped: false,
        }
    }

    /// Returns an unused operation number.
    pub fn next_operation(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    pub fn proxy_of(&self, client: usize) -> u16 {
        self.clients[client].proxy
    }

    pub fn are_idle(&self) -> bool {
        self.operations.is_empty()
    }

    /// Removes and returns the abandoned operations, by number.
    pub fn take_abandoned(&mut self) -> BTreeMap<u64, Abandoned> {
        std::mem::take(&mut self.abandoned)
    }
}

impl World {
    /// Issues a new request if the client is idle.
    pub fn client_acts(&mut self, number: usize) -> Result<(), String> {
        let client = &self.clients.clients[number];
        if self.clients.have_stopped || client.waits_for.is_some() {
            return Ok(());
        }
        let at = if self.plan.has_lasting_faults { number } else { client.home };
        if self.machines[at].process.is_none() {
            self.goes_elsewhere(number);
            return Ok(());
        }
        let operation = self.clients.next_operation();
        let request = if self.plan.shard.is_some() { self.shard_request(operation) } else { self.request(operation) };
        // A stale leader's own clients soon wait for a write, so half of all clients send their reads there.
        let at = self.stale_leader().filter(|_| number.is_multiple_of(2) && request.read().is_some()).unwrap_or(at);
        if self.admit(at, operation, &request).is_err() {
            self.goes_elsewhere(number);
            return Ok(());
        }
        self.client_sends(number, at, operation, request)
    }

    fn request(&mut self, operation: u64) -> Request {
        let choose = match (self.plan.overwrites, self.plan.flushes) {
            _ if self.plan.upgrades && self.has_faults && operation % 64 == 7 => crate::upgrade::new_command,
            _ if self.plan.disk_size.is_some() => crate::small_disks::request,
            _ if self.plan.collections && self.random.workload.percent(75) => crate::collections::request,
            (true, _) => mostly_overwriting,
            (_, true) => with_flushes,
            _ => random_request,
        };
        choose(&mut self.random.workload, self.reference.model(), operation)
    }

    /// Sends a client's request, which has been admitted, to a replica.
    pub fn client_sends(&mut self, number: usize, at: usize, operation: u64, request: Request) -> Result<(), String> {
        let proxy = self.clients.proxy_of(number);
        let invoked = self.history.stamp();
        self.note(|| format!("client {number} asks {at} as {operation}: {:?}", request.tracked));
        self.queue(at, proxy, operation, &request);
        let patience = self.random.timing.between(200, 2500) * MS;
        self.plan_in(patience, Next::Timeout { operation });
        self.clients.clients[number].waits_for = Some(operation);
        let operation_of = Operation { client: number, request, invoked, at, batch: None };
        self.clients.operations.insert(operation, operation_of);
        if self.plan.bug == Some(InjectedBug::ReadsDoNotWait)
            && self.clients.operations[&operation].request.read().is_some()
        {
            return self.read(at, operation, &ReadView::Now);
        }
        self.wake(at);
        Ok(())
    }

    pub fn queue(&mut self, at: usize, proxy: u16, operation: u64, request: &Request) {
        let Some(process) = &mut self.machines[at].process else { return };
        let proxy = process.proxy(proxy);
        match request.read() {
            // With this injected bug, the caller executes the read immediately.
            Some(_) if self.plan.bug == Some(InjectedBug::ReadsDoNotWait) => {}
            Some(command) => proxy.reads.push((operation, command.clone())),
            None => proxy.writes.push_back((operation, request.commands.clone())),
        }
    }

    /// Submits the queued requests of all proxies on a machine.
    pub fn hand_in(&mut self, at: usize) {
        for proxy in 1..=PROXIES {
            self.hand_in_reads(at, proxy);
            self.hand_in_writes(at, proxy);
        }
        if self.plan.queues {
            self.hand_in_writes(at, QUEUE_PROXY);
        }
    }

    fn hand_in_writes(&mut self, at: usize, proxy: u16) {
        let life = self.machines[at].life;
        loop {
            let most = self.random.timing.between(1, 6) as usize;
            let Some(process) = &mut self.machines[at].process else { return };
            let queue = process.proxy(proxy);
            if queue.writes.is_empty() || queue.in_flight >= MAX_IN_FLIGHT {
                return;
            }
            let count = most.min(queue.writes.len());
            let mut operations: Vec<_> = queue.writes.drain(..count).collect();
            queue.in_flight += 1;
            let reservation =
                process.admission.as_mut().and_then(|it| it.take_for_batch(&process.engine, &mut operations));
            let max_written = reservation.as_ref().map(|reservation| reservation.max_written());
            let numbers: Vec<u64> = operations.iter().map(|(operation, _)| *operation).collect();
            let kind_of = |operation| self.clients.operations.get(operation).map(|it| it.request.write_kind());
            let kind = numbers.iter().map(|it| kind_of(it).unwrap_or(WriteKind::Add)).max().unwrap_or_default();
            let has_capacity =
                process.admission.is_some() || process.engine.disk_space().check_disk_space(kind).is_ok();
            let number = self.batches.add(at, life, proxy, operations);
            self.checkers.heard.handed_in.insert(number, self.history.stamp());
            for operation in numbers {
                if let Some(operation) = self.clients.operations.get_mut(&operation) {
                    operation.batch = Some(number);
                } else if let Some(abandoned) = self.clients.abandoned.get_mut(&operation) {
                    abandoned.batch = Some(number);
                }
            }
            let (teller, bug) = (self.teller.clone(), self.plan.bug);
            let reply: Box<dyn FnOnce(BatchOutcome) + Send> = Box::new(move |mut outcome: BatchOutcome| {
                if let Some(reservation) = reservation {
                    reservation.end(&outcome);
                }
                match (bug, &mut outcome) {
                    (Some(InjectedBug::RepliesAreReversed), Ok(replies)) => replies.reverse(),
                    (Some(InjectedBug::UncertainIsRefused), Err(error)) => *error = error.clone().for_read().into(),
                    (Some(InjectedBug::AnswersComeTwice), same) => {
                        _ = teller.send(Told::Batch { number, outcome: same.clone() })
                    }
                    _ => {}
                }
                drop(teller.send(Told::Batch { number, outcome }));
            });
            // The real free-space check is a few milliseconds stale, so let some batches through.
            if !has_capacity && !self.random.timing.percent(10) {
                reply(Err(Refusal::DiskFull("the disk is full".into()).into()));
                continue;
            }
            let Some(process) = &mut self.machines[at].process else { return };
            let commands = self.batches.commands(number).unwrap_or_default().iter();
            let commands: Vec<_> = commands.map(|command| command.planned(process.engine.store())).collect();
            let (mut content, payload) = process.encoder.encode(&commands);
            if let Some(max_written) = max_written {
                content.set_max_written(max_written);
            }
            let batch = LocalBatch { proxy: u32::from(proxy), commands, content, payload };
            let again = (bug == Some(InjectedBug::BatchesGetTwoIds)).then(|| LocalBatch {
                commands: batch.commands.clone(),
                content: batch.content.clone(),
                payload: batch.payload.clone(),
                ..batch
            });
            process.node.submit(proxy, batch, reply);
            if let Some(again) = again {
                process.node.submit(proxy, again, Box::new(drop));
            }
        }
    }

    /// Handles a batch's outcome at its proxy.
    pub fn batch_told(&mut self, number: u64, outcome: BatchOutcome) -> Result<(), String> {
        self.note(|| format!("batch {number} is {outcome:?}"));
        let Some(batch) = self.batches.get_mut(number) else { return Err(format!("batch {number} is unknown")) };
        checkers::e3::check_told(number, batch)?;
        batch.is_told = true;
        let at = batch.at;
        if batch.life != self.machines[at].life {
            return Ok(());
        }
        self.upgrade.note_outcome(&batch.commands, &outcome);
        let operations = batch.operations.clone();
        batch.fate = match &outcome {
            Ok(_) => Fate::Answered,
            Err(WriteError::Uncertain(_)) => Fate::Open,
            Err(WriteError::Refused(_)) => Fate::Refused,
        };
        let fate = batch.fate;
        self.hash.add((number, fate as u8));
        let proxy = batch.proxy;
        if let Some(process) = &mut self.machines[at].process {
            let proxy = process.proxy(proxy);
            proxy.in_flight = proxy.in_flight.saturating_sub(1);
            process.deliveries.refusals += u64::from(fate == Fate::Refused);
        }
        if proxy == QUEUE_PROXY {
            // Each of these operations has one command, and the first follows the tag.
            for ((operation, _), index) in operations.iter().zip(1..) {
                self.queues.outcomes.insert(*operation, outcome.clone().map(|mut replies| replies.swap_remove(index)));
            }
        }
        match outcome {
            Ok(replies) => {
                if self.reference.executed(number).is_none() {
                    self.look_ahead_for(at)?;
                }
                checkers::e1::check_replies(&self.reference, number, &replies)?;
                checkers::acknowledged::check(self, number)?;
                self.progress.writes.insert(at);
                self.checkers.heard.answered.insert(number, self.history.stamp());
                if let (Some(process), Some(known)) = (&self.machines[at].process, self.reference.executed(number)) {
                    let last = process.executed.max(process.node.last_out_of_order());
                    checkers::e3::check_executed(known.instance, process.came_with, last)?;
                }
                // The first reply belongs to the tag command.
                let mut rest = replies.get(1..).unwrap_or_default();
                for (operation, count) in operations {
                    let (own, after) = rest.split_at_checked(count).unwrap_or_default();
                    rest = after;
                    self.answered(operation, own)?;
                }
            }
            Err(_) => {
                for (operation, _) in operations {
                    match fate {
                        Fate::Refused => self.refused(operation),
                        _ => self.gives_up(operation),
                    }
                }
            }
        }
        self.wake(at);
        Ok(())
    }

    pub fn answered(&mut self, operation: u64, replies: &[Reply]) -> Result<(), String> {
        let Some(Operation { client, request, invoked, .. }) = self.clients.operations.remove(&operation) else {
            return Ok(());
        };
        self.note(|| format!("client {client} hears {replies:?}"));
        if replies.first().is_some_and(is_not_served) {
            self.redirects.outgoing.push(request);
            self.clients.clients[client].waits_for = None;
            let pause = self.random.timing.between(MS, 10 * MS);
            self.plan_in(pause, Next::Client(client));
            return Ok(());
        }
        self.clients.answered += 1;
        let is_write = request.read().is_none();
        if let Some((object, action)) = request.tracked {
            let outcome = outcome_of(&action, replies)?;
            let returned = self.history.stamp();
            self.history.add(&object, Call { action, invoked, returned, ending: Ending::Answered(outcome) });
        }
        self.clients.clients[client].waits_for = None;
        let thinks = if self.plan.has_lasting_faults && is_write {
            crate::lasting_faults::CLIENT_PAUSE
        } else if self.random.timing.percent(70) {
            self.random.timing.between(0, 2 * MS)
        } else {
            self.random.timing.between(0, 40 * MS)
        };
        self.plan_in(thinks, Next::Client(client));
        Ok(())
    }

    /// Handles a refusal: the operation was not executed, and the client picks a replica again.
    pub fn refused(&mut self, operation: u64) {
        if let Some(Operation { client, .. }) = self.clients.operations.remove(&operation) {
            self.goes_elsewhere(client);
        }
    }

    /// Abandons an operation. It may have been executed, or may still be.
    pub fn gives_up(&mut self, operation: u64) {
        if self.plan.bug == Some(InjectedBug::RetriesAreNewBatches) && self.tries_again(operation) {
            return;
        }
        let Some(Operation { client, request, invoked, batch, .. }) = self.clients.operations.remove(&operation) else {
            return;
        };
        self.note(|| format!("client {client} gives up {operation}"));
        let returned = self.history.stamp();
        if let Some((object, action)) = request.tracked {
            let call = Call { action, invoked, returned, ending: Ending::Unknown };
            self.clients.abandoned.insert(operation, Abandoned { call, object, batch });
        }
        self.goes_elsewhere(client);
    }

    fn tries_again(&mut self, operation: u64) -> bool {
        let Some(Operation { client, request, at, .. }) = self.clients.operations.get_mut(&operation) else {
            return false;
        };
        if request.read().is_some() || self.clients.have_stopped {
            return false;
        }
        *at = (*at + 1) % self.machines.len();
        let (at, client, request) = (*at, *client, request.clone());
        self.clients.clients[client].home = at;
        let proxy = self.clients.clients[client].proxy;
        self.queue(at, proxy, operation, &request);
        self.plan_in(500 * MS, Next::Timeout { operation });
        self.wake(at);
        true
    }

    fn goes_elsewhere(&mut self, client: usize) {
        let members = self.machines.len() as u64;
        self.clients.clients[client].home = self.random.timing.below(members) as usize;
        self.clients.clients[client].waits_for = None;
        let pause = self.random.timing.between(MS, 50 * MS);
        self.plan_in(pause, Next::Client(client));
    }

    /// Closes the client connections of a process that has ended.
    pub fn connections_closed(&mut self, at: usize) {
        let at_home = |it: &(&u64, &Operation)| it.1.at == at;
        let lost: Vec<u64> = self.clients.operations.iter().filter(at_home).map(|(operation, _)| *operation).collect();
        for operation in lost {
            self.gives_up(operation);
        }
    }
}
