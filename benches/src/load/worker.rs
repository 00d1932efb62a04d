//! The load generator for the Redis protocol: one thread that drives all connections with epoll.
//!
//! ```text
//!  connected --> batch sent --> all replies received --> next batch
//!      ^             |
//!      +-- next server <-- pause <-- connection lost, transient error or timeout (with OnError::Retry)
//! ```

use super::connection::Connection;
use super::{Control, Keys, Load, LoadError, OnError, Outcome, Wait, Writes};
use crate::workload::{Picker, Random, Workload};
use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Size of a socket read, which holds four pipelines of 16 values of 1 KiB.
const CHUNK_BYTES: usize = 64 << 10;
/// How long epoll sleeps at most, so that an ended or stalled run is noticed.
const TICK: Duration = Duration::from_millis(50);
/// How long a disconnected or refused client waits before it retries.
const RETRY_PAUSE: Duration = Duration::from_millis(5);
/// How late a batch may be before the client skips batches.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// Codes of transient errors: the server is not the leader, has no leader, is not ready, or is overloaded.
const TRANSIENT_ERRORS: [&str; 7] =
    ["READONLY", "TRYAGAIN", "CLUSTERDOWN", "LOADING", "MASTERDOWN", "NOREPLICAS", "UNCERTAIN"];

pub(super) struct Worker<'a> {
    load: &'a Load,
    workload: &'a Workload,
    epoll: OwnedFd,
    clients: Vec<Client>,
    /// Retry times and clients. The pause is constant, so the queue is sorted.
    retries: VecDeque<(Instant, usize)>,
    /// Clients whose next batch is not yet due.
    paced: BinaryHeap<Reverse<(Instant, usize)>>,
    /// The time of the last check for overdue replies.
    last_timeout_check: Instant,
    picker: Picker,
    random: Random,
    remaining: Option<u64>,
    next_version: u64,
    version_step: u64,
    /// The latest settings from [`Control`].
    is_unlimited: bool,
    has_switched: bool,
}

/// One closed-loop client.
struct Client {
    /// Index of its server.
    at: usize,
    /// None while it waits for a retry.
    connection: Option<Connection>,
    /// When the client's next batch is due, if the load has a rate.
    due: Option<Instant>,
}

impl<'a> Worker<'a> {
    /// Opens all connections.
    pub fn connect(load: &'a Load, workload: &'a Workload) -> Result<Self, LoadError> {
        let epoll = epoll::create(CreateFlags::CLOEXEC).map_err(io::Error::from)?;
        let client = |slot| Client { at: slot % load.addresses.len(), connection: None, due: None };
        let clients = (0..load.connections).map(client).collect();
        let mut worker = Self {
            load,
            workload,
            epoll,
            clients,
            retries: VecDeque::new(),
            paced: BinaryHeap::new(),
            last_timeout_check: Instant::now(),
            picker: load.picker(workload),
            random: Random::new(0x7265_6164),
            remaining: load.count,
            next_version: load.first_version,
            is_unlimited: false,
            has_switched: false,
            // Keys that are written once all get the same version.
            version_step: u64::from(load.keys != Keys::EachOnce),
        };
        for slot in 0..worker.clients.len() {
            worker.connect_client(slot)?;
        }
        Ok(worker)
    }

    fn connect_client(&mut self, slot: usize) -> io::Result<()> {
        let client = &mut self.clients[slot];
        let address: SocketAddr = self.load.addresses[client.at];
        let connection = Connection::connect(address, self.workload.value_bytes(), self.load.timeout)?;
        epoll::add(&self.epoll, connection.stream(), EventData::new_u64(slot as u64), EventFlags::IN)?;
        client.connection = Some(connection);
        Ok(())
    }

    pub fn run(mut self, control: &Control) -> Result<Outcome, LoadError> {
        let start = Instant::now();
        let deadline = self.load.duration.map(|duration| start + duration);
        let ended = |now: Instant| deadline.is_some_and(|deadline| now >= deadline) || control.is_stopped();
        let mut outcome = Outcome::new(start);
        if let Some(interval) = self.load.interval() {
            // Stagger the clients.
            let count = self.clients.len().max(1) as u32;
            for (slot, client) in self.clients.iter_mut().enumerate() {
                client.due = Some(start + interval * slot as u32 / count);
            }
        }
        // Clients that have requests in flight or will retry.
        let mut busy = 0usize;
        for slot in 0..self.clients.len() {
            busy += usize::from(self.send_or_retry(slot, &mut outcome)?);
        }
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut events: Vec<Event> = Vec::with_capacity(self.clients.len().max(1));
        let mut last_reply = Instant::now();
        while busy > 0 {
            self.is_unlimited = control.is_unlimited.load(Ordering::Relaxed);
            self.has_switched = control.has_switched.load(Ordering::Relaxed);
            events.clear();
            match epoll::wait(&self.epoll, spare_capacity(&mut events), Some(&self.sleep())) {
                Ok(_) => {}
                Err(error) if io::Error::from(error).kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(io::Error::from(error).into()),
            }
            if events.is_empty() && last_reply.elapsed() > self.load.timeout {
                return Err(LoadError::Stalled(self.load.timeout));
            }
            for event in &events {
                let (flags, data) = (event.flags, event.data);
                let slot = data.u64() as usize;
                let continues = match self.step(slot, flags, &mut chunk, &mut outcome, &mut last_reply, control) {
                    Ok(false) => true,
                    Ok(true) if ended(last_reply) => false,
                    Ok(true) => self.send_or_retry(slot, &mut outcome)?,
                    Err(error) => self.lost(slot, error, &mut outcome).map(|()| true)?,
                };
                if !continues {
                    // Close the connection, so that a finished client produces no more events.
                    self.clients[slot].connection = None;
                    busy -= 1;
                }
            }
            self.check_timeouts(&mut outcome)?;
            busy -= self.retry(ended(Instant::now()), &mut outcome)?;
            busy -= self.send_due(ended(Instant::now()), &mut outcome)?;
        }
        outcome.elapsed = last_reply.saturating_duration_since(start);
        Ok(outcome)
    }

    /// How long to wait for events.
    fn sleep(&self) -> Timespec {
        let until_retry = self.retries.front().map(|(at, _)| at.saturating_duration_since(Instant::now()));
        let until_due = self.paced.peek().map(|Reverse((at, _))| at.saturating_duration_since(Instant::now()));
        let sleep = until_retry.into_iter().chain(until_due).fold(TICK, Duration::min);
        Timespec { tv_sec: 0, tv_nsec: i64::from(sleep.subsec_nanos()) }
    }

    /// Disconnects clients whose replies are overdue. Checks once per tick, which is precise enough.
    fn check_timeouts(&mut self, outcome: &mut Outcome) -> Result<(), LoadError> {
        let Some(limit) = self.load.request_timeout.filter(|_| self.load.on_error == OnError::Retry) else {
            return Ok(());
        };
        if self.last_timeout_check.elapsed() < TICK {
            return Ok(());
        }
        self.last_timeout_check = Instant::now();
        for slot in 0..self.clients.len() {
            let connection = self.clients[slot].connection.as_ref();
            if connection.is_some_and(|it| !it.is_idle() && it.batch_sent().elapsed() > limit) {
                self.lost(slot, io::Error::from(ErrorKind::TimedOut).into(), outcome)?;
            }
        }
        Ok(())
    }

    /// Reconnects clients whose pause is over to their next server, or ends all of them. Returns how many ended.
    fn retry(&mut self, ended: bool, outcome: &mut Outcome) -> Result<usize, LoadError> {
        if ended {
            return Ok(self.retries.drain(..).count());
        }
        let mut finished = 0;
        let now = Instant::now();
        while let Some((_, slot)) = self.retries.pop_front_if(|(at, _)| *at <= now) {
            self.clients[slot].at = (self.clients[slot].at + 1) % self.load.addresses.len();
            match self.connect_client(slot) {
                Ok(()) => finished += usize::from(!self.send_or_retry(slot, outcome)?),
                Err(error) => self.lost(slot, error.into(), outcome)?,
            }
        }
        Ok(finished)
    }

    /// Sends the batches that are due, or ends all waiting clients. Returns how many ended.
    fn send_due(&mut self, ended: bool, outcome: &mut Outcome) -> Result<usize, LoadError> {
        let mut finished = 0;
        while let Some(Reverse((at, _))) = self.paced.peek() {
            if !ended && *at > Instant::now() {
                break;
            }
            let Some(Reverse((_, slot))) = self.paced.pop() else { break };
            if ended {
                self.clients[slot].connection = None;
                finished += 1;
                continue;
            }
            finished += usize::from(!self.send_or_retry(slot, outcome)?);
        }
        Ok(finished)
    }

    /// Returns when a client's next batch is due, as `Err` if that is in the future. A client that falls far behind
    /// skips batches.
    fn next_due(&mut self, slot: usize) -> Result<Option<Instant>, Instant> {
        let (Some(interval), Some(due)) = (self.load.interval(), self.clients[slot].due) else { return Ok(None) };
        let now = Instant::now();
        let due = if self.is_unlimited { now } else { due };
        if due > now {
            return Err(due);
        }
        let due = due.max(now.checked_sub(MAX_DELAY).unwrap_or(now));
        self.clients[slot].due = Some(due + interval);
        Ok(Some(due))
    }

    /// Handles one event. Returns true if the client's batch is complete.
    fn step(
        &mut self,
        slot: usize,
        flags: EventFlags,
        chunk: &mut [u8],
        outcome: &mut Outcome,
        last_reply: &mut Instant,
        control: &Control,
    ) -> Result<bool, LoadError> {
        let Some(connection) = &mut self.clients[slot].connection else { return Ok(false) };
        if flags.contains(EventFlags::OUT) && connection.continue_sending()? {
            watch(&self.epoll, connection, slot, EventFlags::IN)?;
        }
        if !flags.intersects(EventFlags::IN | EventFlags::HUP | EventFlags::ERR) {
            return Ok(false);
        }
        let progress = connection.receive(self.workload, chunk)?;
        if progress.closed {
            return Err(io::Error::from(ErrorKind::UnexpectedEof).into());
        }
        if progress.replies == 0 {
            return Ok(false);
        }
        let now = Instant::now();
        *last_reply = now;
        control.add_answered(progress.replies);
        outcome.record(connection.batch_sent(), now, progress.replies, progress.missing);
        if self.load.rate.is_some() {
            let (at, latency) = (now - outcome.start, now - connection.batch_sent());
            outcome.samples.push((at, latency, progress.replies));
        }
        Ok(connection.is_idle())
    }

    /// Sends the next batch of a client. Returns false if nothing is left to send.
    fn start_batch(&mut self, slot: usize) -> io::Result<bool> {
        let due = match self.next_due(slot) {
            Ok(due) => due,
            Err(at) => {
                self.paced.push(Reverse((at, slot)));
                return Ok(true);
            }
        };
        let Some(connection) = &mut self.clients[slot].connection else { return Ok(false) };
        let mut grouped = Vec::new();
        for _ in 0..self.load.pipeline {
            if self.remaining == Some(0) {
                break;
            }
            let Some(number) = self.picker.next_number() else { break };
            let number = match self.load.keys {
                Keys::Halves(dependency) => {
                    self.workload.in_half(number, self.has_switched && self.random.unit() >= dependency)
                }
                _ => number,
            };
            self.remaining = self.remaining.map(|remaining| remaining - 1);
            let reads = self.load.read_share >= 1.0
                || (self.load.read_share > 0.0 && self.random.unit() < self.load.read_share);
            if reads {
                connection.append_get(self.workload, number);
                continue;
            }
            match self.load.writes {
                Writes::Set => connection.append_set(self.workload, number, self.next_version, self.load.wait),
                Writes::Template(text) => connection.append_template(self.workload, text, number, self.next_version),
                Writes::MultiSet | Writes::Delete => grouped.push((number, self.next_version)),
            }
            self.next_version += self.version_step;
        }
        match self.load.writes {
            Writes::MultiSet if !grouped.is_empty() => connection.append_multi_set(self.workload, &grouped),
            Writes::Delete if !grouped.is_empty() => connection.append_delete(self.workload, &grouped),
            _ => {}
        }
        if self.load.wait == Wait::AfterBatch {
            connection.append_wait();
        }
        if connection.is_idle() {
            return Ok(false);
        }
        if !connection.send_batch(due)? {
            watch(&self.epoll, connection, slot, EventFlags::IN | EventFlags::OUT)?;
        }
        Ok(true)
    }

    /// Handles a failed connection or a refused request: schedules a retry, or fails the run.
    fn lost(&mut self, slot: usize, error: LoadError, outcome: &mut Outcome) -> Result<(), LoadError> {
        let is_transient = match &error {
            LoadError::Io(_) => true,
            LoadError::Refused(text) => TRANSIENT_ERRORS.iter().any(|code| text.starts_with(code)),
            _ => false,
        };
        if !is_transient || self.load.on_error == OnError::Fail {
            return Err(error);
        }
        outcome.lost += 1;
        // Closing the connection removes it from epoll and discards any replies in flight.
        self.clients[slot].connection = None;
        self.paced.retain(|Reverse((_, waiting))| *waiting != slot);
        self.retries.push_back((Instant::now() + RETRY_PAUSE, slot));
        Ok(())
    }

    /// Sends a client's next batch, or schedules a retry. Returns false if the client has finished.
    fn send_or_retry(&mut self, slot: usize, outcome: &mut Outcome) -> Result<bool, LoadError> {
        self.start_batch(slot).or_else(|error| self.lost(slot, error.into(), outcome).map(|()| true))
    }
}

fn watch(epoll: &OwnedFd, connection: &Connection, slot: usize, flags: EventFlags) -> io::Result<()> {
    Ok(epoll::modify(epoll, connection.stream(), EventData::new_u64(slot as u64), flags)?)
}
