//! A simulated process: its node, its engine, and the state of the threads around them.

use crate::checkers::caches::Cache;
use crate::deliveries::Deliveries;
use crate::operations::ClientCommand;
use crate::shards::mover::Mover;
use crate::small_disks::AdmissionState;
use bytes::Bytes;
use skink_engine::command::restore_point::PointNote;
use skink_engine::command::{Command, Notifications};
use skink_engine::engine::{CheckedIncoming, CheckpointInfo, Cut, Engine, ExpiryCursor, Incoming, OrphanCursor};
use skink_engine::error::Fault;
use skink_engine::eviction::Evictor;
use skink_engine::position::{Instance, LogPosition};
use skink_engine::wal::{CompletedWrite, PendingWrite, WatermarkWriter};
use skink_replication::batch::BatchEncoder;
use skink_replication::batch::round::{Caller, SubmissionReply};
use skink_replication::node::{Node, ReadBatch};
use skink_replication::paxos::{Configuration, MembershipChange, ReplicaId, SessionNumber};
use skink_replication::runtime::CheckpointReply;
use skink_replication::types::wire::WireVersion;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Number of proxies per process for ordinary clients, numbered from 1.
pub const PROXIES: u16 = 3;
/// The further proxy for job queues and moves.
pub const QUEUE_PROXY: u16 = PROXIES + 1;

/// An input queued for the node's next cycle.
pub enum Input {
    Connected {
        peer: ReplicaId,
        session: SessionNumber,
        incarnation: u64,
        version: WireVersion,
    },
    Disconnected {
        peer: ReplicaId,
        session: SessionNumber,
    },
    Received {
        peer: ReplicaId,
        session: SessionNumber,
        bytes: Bytes,
    },
    Heartbeat {
        peer: ReplicaId,
        bytes: Bytes,
        version: WireVersion,
    },
    CheckpointDone(Option<CheckpointInfo>),
    IncomingChecked(Result<Box<CheckedIncoming>, Fault>),
    Sweep(Vec<Command>),
    Reap(Vec<Command>),
    Change(MembershipChange),
    Calls(Vec<Bytes>, Caller, SubmissionReply),
    CloseCalls,
    Barrier(ReadBatch),
    Finalize,
    SetNotifications(Notifications),
    /// Send this note, or else take a restore point.
    RestorePoint(Option<PointNote>),
    /// A peer reported its configuration.
    Discovered {
        peer: ReplicaId,
        configuration: Configuration,
    },
}

/// A job for the background thread.
pub enum Job {
    Checkpoint { cut: Box<Cut>, replies: Vec<CheckpointReply> },
    CheckIncoming(Box<Incoming>),
}

/// The state of the node's thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Waiting for work.
    Ready,
    /// Waiting for a WAL write, between the start and the end of a cycle.
    Writing,
}

/// A proxy's queue of client requests that have not been submitted yet.
#[derive(Default)]
pub struct Proxy {
    pub writes: VecDeque<(u64, Vec<ClientCommand>)>,
    pub reads: Vec<(u64, Command)>,
    /// Number of submitted batches without an outcome.
    pub in_flight: usize,
}

pub struct Process {
    pub engine: Arc<Engine>,
    pub node: Node,
    pub watermark: WatermarkWriter,
    pub phase: Phase,
    /// The WAL writes in flight, by their positions, with the times at which they began.
    pub writes: BTreeMap<LogPosition, (PendingWrite, u64)>,
    /// The writes that the node has not heard of yet, with their durations.
    pub completed: Vec<(CompletedWrite, Duration)>,
    /// No write of this process, and none that its start has found, reaches beyond this position.
    pub written_end: LogPosition,
    /// When the node's thread is next woken to start a write.
    pub resumes_at: u64,
    pub inputs: Vec<Input>,
    pub is_tick_due: bool,
    pub is_wake_planned: bool,
    pub sessions: BTreeMap<ReplicaId, SessionNumber>,
    pub proxies: Vec<Proxy>,
    pub deliveries: Deliveries,
    /// Only the processes of shards take part in moves.
    pub mover: Option<Mover>,
    pub encoder: BatchEncoder,
    /// Only runs with small disks admit writes by their size.
    pub admission: Option<AdmissionState>,
    pub jobs: VecDeque<Job>,
    /// The cursor for the next scan for expired keys.
    pub sweep_cursor: ExpiryCursor,
    pub evictor: Option<Evictor>,
    pub cache: Cache,
    pub orphan_cursor: OrphanCursor,
    /// Earlier commands of the reaper, which it will propose late or again.
    pub late_reaps: Vec<Command>,
    /// The snapshot index: the last instance received as part of a whole state, at startup or from a donor.
    pub came_with: Instance,
    /// The last instance that was seen to be executed.
    pub executed: Instance,
    /// The last instance whose messages the node has released.
    pub released: Instance,
    /// Whether reads can skip the read barrier.
    pub is_current: bool,
    /// The node's latest lower bound on the time of all commands still to be executed.
    pub settled_ms: u64,
    /// Whether the background thread has requested a checkpoint to free disk space.
    pub wants_space: bool,
    /// Whether a shutdown for a repair has begun.
    pub is_restarting: bool,
    /// When the node's thread last drained its inputs.
    pub gathered_at: Option<u64>,
}

impl Process {
    pub fn new(engine: Arc<Engine>, node: Node, deliveries: Deliveries) -> Process {
        Process {
            settled_ms: node.settled_time_ms().unwrap_or_default(),
            released: node.executed(),
            gathered_at: None,
            wants_space: false,
            is_restarting: false,
            watermark: WatermarkWriter::new(Arc::clone(engine.log_files())),
            engine,
            node,
            phase: Phase::Ready,
            writes: BTreeMap::new(),
            completed: Vec::new(),
            written_end: LogPosition::ZERO,
            resumes_at: 0,
            inputs: Vec::new(),
            is_tick_due: false,
            is_wake_planned: false,
            sessions: BTreeMap::new(),
            proxies: (0..QUEUE_PROXY).map(|_| Proxy::default()).collect(),
            deliveries,
            mover: None,
            encoder: BatchEncoder::default(),
            admission: None,
            jobs: VecDeque::new(),
            sweep_cursor: ExpiryCursor::default(),
            evictor: None,
            cache: Cache::default(),
            orphan_cursor: OrphanCursor::default(),
            late_reaps: Vec::new(),
            came_with: Instance::ZERO,
            executed: Instance::ZERO,
            is_current: false,
        }
    }

    /// Returns the proxy with this number.
    pub fn proxy(&mut self, number: u16) -> &mut Proxy {
        &mut self.proxies[usize::from(number) - 1]
    }

    /// Returns whether the node has pending work.
    pub fn has_work(&self) -> bool {
        let has_clients = |proxy: &Proxy| !proxy.writes.is_empty() || !proxy.reads.is_empty();
        // The proxy for job queues is often full, and would keep the node spinning. It waits for the next cycle.
        let proxies = &self.proxies[..usize::from(PROXIES)];
        self.node.has_work()
            || !self.inputs.is_empty()
            || !self.completed.is_empty()
            || self.is_tick_due
            || proxies.iter().any(has_clients)
    }
}
