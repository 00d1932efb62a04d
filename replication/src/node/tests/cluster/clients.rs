//! Helpers for client requests (writes, reads, membership changes) and for disk faults.

use super::{Answer, Cluster, Told, id};
use crate::batch::{BatchOutcome, LocalBatch, LocalCommand, WriteError};
use crate::node::{FastForward, ReadBatch, ReadSet, ReadView, ReadyReads};
use crate::paxos::MembershipChange;
use crate::types::header::Header;
use bytes::Bytes;
use skink_engine::command::{Command, Put, PutMode};
use skink_engine::directory::catalog::Catalog;
use skink_engine::env::Disk;
use skink_engine::env::sim::Faults;
use skink_engine::error::Fault;
use skink_engine::key::Key;
use skink_engine::position::LogPosition;
use skink_engine::wal::{MAX_FRAME_OVERHEAD, damaged};
use std::path::Path;
use std::sync::Arc;

impl Cluster {
    /// Submits a blind write at a replica.
    pub(in crate::node::tests) fn write(&mut self, number: u8, key: &str) -> Answer<BatchOutcome> {
        self.execute(number, Command::from(Put::new(PutMode::Upsert, key.to_owned(), key.to_owned())))
    }

    /// Submits a write that returns the previous value, and so conflicts with all other commands on its key.
    pub(in crate::node::tests) fn update(&mut self, number: u8, key: &str) -> Answer<BatchOutcome> {
        let put = Put { return_previous: true, ..Put::new(PutMode::Upsert, key.to_owned(), key.to_owned()) };
        self.execute(number, Command::from(put))
    }

    /// Submits a command at a replica.
    pub(in crate::node::tests) fn execute(&mut self, number: u8, command: Command) -> Answer<BatchOutcome> {
        self.submit(number, vec![command])
    }

    /// Submits a batch at a replica. All of its commands are ordered.
    pub(in crate::node::tests) fn submit(&mut self, number: u8, commands: Vec<Command>) -> Answer<BatchOutcome> {
        self.submit_ordering(number, commands, |_| true)
    }

    /// Like [`Cluster::submit`], but only this replica executes the reads.
    pub(in crate::node::tests) fn submit_with_local_reads(
        &mut self,
        number: u8,
        commands: Vec<Command>,
    ) -> Answer<BatchOutcome> {
        self.submit_ordering(number, commands, |command| !command.is_read_only())
    }

    fn submit_ordering(
        &mut self,
        number: u8,
        commands: Vec<Command>,
        is_ordered: fn(&Command) -> bool,
    ) -> Answer<BatchOutcome> {
        let node = self.node(number);
        let store = node.core.cx.engine.store();
        let local =
            |command| LocalCommand { is_ordered: is_ordered(&command), plan: store.plan(command), stopwatch: None };
        let commands: Vec<LocalCommand> = commands.into_iter().map(local).collect();
        let (content, payload) = crate::batch::BatchEncoder::default().encode(&commands);
        let answer: Answer<BatchOutcome> = Answer::default();
        let told = Arc::clone(&answer);
        let batch = LocalBatch { proxy: 1, commands, content, payload };
        node.submit(1, batch, Box::new(move |outcome| *told.lock() = Some(outcome)));
        self.take(id(number));
        answer
    }

    /// Executes a command at the leader and returns its batch, for [`Cluster::repeat`].
    pub(in crate::node::tests) fn execute_to_repeat(&mut self, leader: u8, command: Command) -> (Arc<Header>, Bytes) {
        let answer = self.execute(leader, command);
        let node = self.node(leader);
        let batch = node.core.ordering.batches.propose_all(node.core.cx.now).pop().unwrap();
        self.until("it is answered", |_| answer.lock().is_some());
        batch
    }

    /// Makes the leader propose a batch a second time.
    pub(in crate::node::tests) fn repeat(&mut self, leader: u8, (header, payload): (Arc<Header>, Bytes)) {
        let node = self.node(leader);
        node.core.ordering.payloads.insert(header.id, payload);
        assert!(node.core.ordering.store_payload(header.id).unwrap());
        node.core.ordering.paxos.try_propose(header).unwrap();
    }

    /// Writes a key and waits for success.
    pub(in crate::node::tests) fn put(&mut self, number: u8, key: &str) {
        let answer = self.write(number, key);
        self.until("a write is answered", |_| answer.lock().is_some());
        assert!(answer.lock().take().unwrap().is_ok(), "{key}");
    }

    /// Submits a read batch. The result collects the callbacks in order.
    pub(in crate::node::tests) fn ask(&mut self, number: u8, touches: Vec<ReadSet>) -> Told {
        let told = Told::default();
        let teller = Arc::clone(&told);
        let tell = Arc::new(move |passes, result: Result<ReadView, _>| teller.lock().push((passes, result.is_ok())));
        self.node(number).when_current(ReadBatch { read_sets: touches, allows_stale: false, callback: tell });
        self.take(id(number));
        told
    }

    /// Advances one machine's clock.
    pub(in crate::node::tests) fn advance_clock(&self, number: u8, ms: u64) {
        self.machines[&id(number)].clock.advance(ms);
    }

    /// Limits a machine's disk to `bytes` of free space.
    pub(in crate::node::tests) fn leave_free(&self, number: u8, bytes: u64) {
        let disk = &self.machines[&id(number)].disk;
        disk.set_faults(Faults::default());
        let used = Faults::default().capacity - disk.free_bytes(Path::new("/")).unwrap();
        disk.set_faults(Faults { capacity: used + bytes, ..Faults::default() });
    }

    /// Returns the read set of a single-key read.
    pub(in crate::node::tests) fn touches(&mut self, key: &str) -> ReadSet {
        self.touches_all(&[key])
    }

    /// Returns the read set of a multi-key read.
    pub(in crate::node::tests) fn touches_all(&mut self, keys: &[impl AsRef<[u8]>]) -> ReadSet {
        let engine = &self.node(1).core.cx.engine;
        ReadSet::keys(keys.iter().map(Key::from), |key| engine.store().hash(key))
    }

    /// Stores a fast-forward record on the disk of a stopped replica.
    pub(in crate::node::tests) fn put_fast_forward(&mut self, number: u8, fast_forward: &FastForward) {
        let environment = &self.machines[&id(number)].environment;
        let catalog = Catalog::open(environment, Path::new("/data/catalog")).unwrap();
        fast_forward.store(&catalog, LogPosition::ZERO).unwrap();
    }

    /// Corrupts the records in a replica's segment files.
    pub(in crate::node::tests) fn damage(&mut self, number: u8) {
        let disk = self.machines[&id(number)].disk.clone();
        let engine = Arc::clone(&self.node(number).core.cx.engine);
        for path in disk.paths().into_iter().filter(|path| path.starts_with("/data/segments")) {
            let length = engine.store().segment_cuts().iter().map(|cut| cut.length).max().unwrap_or_default();
            for offset in (4096..length).step_by(16) {
                let _ = disk.flip_bit(&path, offset, 3);
            }
        }
    }

    /// Corrupts all batches in a replica's WAL after its last checkpoint.
    pub(in crate::node::tests) fn damage_log(&mut self, number: u8) {
        let disk = self.machines[&id(number)].disk.clone();
        let node = self.node(number);
        let engine = Arc::clone(&node.core.cx.engine);
        let headers = node.core.ordering.paxos.headers_after(engine.checkpoints().last_checkpoint());
        let positions: Vec<LogPosition> =
            headers.iter().filter_map(|it| node.core.ordering.paxos.payload(&it.id)).collect();
        assert!(!positions.is_empty());
        for position in positions {
            let Fault::Corrupt { path, offset, .. } = damaged(engine.log_files(), position, "") else { continue };
            disk.flip_bit(&path, offset + MAX_FRAME_OVERHEAD as u64, 3).unwrap();
        }
    }

    /// Asserts that a replica's local state has these keys.
    pub(in crate::node::tests) fn has(&mut self, number: u8, keys: &[String]) {
        let node = self.node(number);
        for key in keys {
            let is_there =
                node.core.cx.engine.store().read(key.as_bytes().into(), 0, |stored| stored.is_some()).unwrap();
            assert!(is_there, "{key} at replica {number}");
        }
    }

    /// Asserts that a replica has these keys after a linearizable read barrier.
    pub(in crate::node::tests) fn is_there(&mut self, number: u8, keys: &[String]) {
        let told = self.ask(number, vec![ReadSet::Everything]);
        let is_answered = |told: &Told| told.lock().iter().any(|(passes, _)| *passes != ReadyReads::Some(Vec::new()));
        self.until("a read is answered", |_| is_answered(&told));
        assert!(told.lock().iter().all(|(_, is_passed)| *is_passed));
        self.has(number, keys);
    }

    pub(in crate::node::tests) fn begin_change(
        &mut self,
        number: u8,
        change: MembershipChange,
    ) -> Answer<Result<(), String>> {
        let answer: Answer<Result<(), String>> = Answer::default();
        let told = Arc::clone(&answer);
        self.node(number).change_members(
            change,
            Box::new(move |result: Result<(), WriteError>| {
                *told.lock() = Some(result.map_err(|error| error.to_string()))
            }),
        );
        self.take(id(number));
        answer
    }

    /// Requests a membership change and waits for the result.
    pub(in crate::node::tests) fn change(&mut self, number: u8, change: MembershipChange) -> Result<(), String> {
        let answer = self.begin_change(number, change);
        self.until("a change is answered", |_| answer.lock().is_some());
        answer.lock().take().unwrap()
    }
}
