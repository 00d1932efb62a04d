//! The event loop: runs a whole cluster in one thread under a virtual clock.

use crate::batches::Batches;
use crate::checkers::Checkers;
use crate::clients::Clients;
use crate::clock::WallClock;
use crate::history::History;
use crate::lasting_faults::Progress;
use crate::machine::Machine;
use crate::network::{Channel, Network};
use crate::plan::{MS, Plan};
use crate::queues::{self, Queues};
use crate::random::RandomStreams;
use crate::reference::Reference;
use crate::rollbacks::Snapshot;
use crate::scripts::{self, Scripts};
use crate::shards::host::Promise;
use crate::shards::workload::Redirects;
use crate::small_disks::SpaceEvents;
use crate::trace_hash::TraceHash;
use crate::upgrade::Upgrade;
use bytes::Bytes;
use skink_engine::engine::PinnedCut;
use skink_engine::position::LogPosition;
use skink_replication::batch::round::CallOutcome;
use skink_replication::batch::{BatchOutcome, Refusal};
use skink_replication::node::{ReadView, ReadyReads};
use skink_replication::types::header::BatchId;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::fmt::Write as _;
use std::sync::mpsc::{Receiver, Sender, channel};

/// A scheduled event. An event with a `life` is dropped if the machine's process has ended since.
#[derive(Debug, Clone)]
pub enum Next {
    Tick { at: usize, life: u64 },
    Wake { at: usize, life: u64 },
    Resume { at: usize, life: u64 },
    Written { at: usize, life: u64, start: LogPosition },
    Background { at: usize, life: u64 },
    Maintain { at: usize, life: u64 },
    Connect(usize, usize),
    Connected { at: usize, life: u64, peer: usize, session: u64 },
    Ended { at: usize, life: u64, peer: usize, session: u64 },
    Silence { a: usize, b: usize, session: u64 },
    Arrive { from: usize, to: usize, channel: Channel },
    Stray { from: usize, to: usize, session: u64, bytes: Bytes },
    Start(usize),
    Stop { at: usize, life: u64 },
    Room(usize),
    Client(usize),
    Script(scripts::Event),
    Queue(queues::Event),
    Look { at: usize, life: u64 },
    Part { at: usize, life: u64 },
    Change,
    Upgrade,
    SetNotifications,
    RestorePoints,
    Operate,
    Read { at: usize, life: u64, operation: u64, view: ReadView },
    Timeout { operation: u64 },
    Fault,
    LoseSyncs,
    ChooseDamage,
    RollBack,
    Damage { at: usize, life: u64 },
    IsolateLeader,
}

/// A result that a node delivered through a reply callback.
pub enum Told {
    Batch {
        number: u64,
        outcome: BatchOutcome,
    },
    Calls {
        /// The number of the first call of the submission.
        first: usize,
        outcomes: Vec<CallOutcome>,
    },
    Reads {
        question: u64,
        passes: ReadyReads,
        result: Result<ReadView, Refusal>,
    },
    /// The barrier before a cut for a move has passed.
    Pin {
        at: usize,
        life: u64,
        promise: Promise<PinnedCut>,
    },
    /// A replica's removal was acknowledged.
    Removed(usize),
    /// The outcome of a request to finalize the upgrade.
    Finalization {
        /// Whether a member ran the old release when the replica took the request.
        must_refuse: bool,
        outcome: BatchOutcome,
    },
}

pub struct World {
    pub plan: Plan,
    pub random: RandomStreams,
    /// The virtual time in microseconds.
    pub now: u64,
    clock: WallClock,
    count: u64,
    agenda: BinaryHeap<Reverse<(u64, u64)>>,
    nexts: BTreeMap<u64, Next>,
    pub machines: Vec<Machine>,
    pub network: Network,
    pub reference: Reference,
    pub batches: Batches,
    pub clients: Clients,
    pub redirects: Redirects,
    pub scripts: Scripts,
    /// The keyspace notifications that all replicas have released.
    pub events: usize,
    pub queues: Queues,
    pub history: History,
    pub checkers: Checkers,
    pub progress: Progress,
    /// Every payload that has been sent.
    pub payloads: BTreeMap<BatchId, Bytes>,
    pub teller: Sender<Told>,
    told: Receiver<Told>,
    pub has_faults: bool,
    /// The leader that was partitioned from its peers, and the time at which that partition ends.
    pub isolated_leader: Option<(usize, u64)>,
    /// Number of Prepare messages sent.
    pub unrest: u64,
    /// The time of the last disk replacement or requested membership change.
    pub last_loss: Option<u64>,
    /// Number of times a disk lost synced writes.
    pub sync_losses: u64,
    pub snapshot: Option<Snapshot>,
    /// Files that merges have saved in the archives.
    pub merged_spans: usize,
    /// Parts of segments that replicas have sent from their checkpoints, for a repair.
    pub copied_parts: u64,
    /// Number of graceful shutdowns.
    pub stops: u64,
    pub upgrade: Upgrade,
    pub space_events: SpaceEvents,
    pub trace: Option<String>,
    pub hash: TraceHash,
}

impl World {
    pub fn new(plan: Plan) -> World {
        let clock = WallClock::default();
        let (teller, told) = channel();
        let mut world = World {
            plan,
            random: RandomStreams::new(plan.seed),
            now: 0,
            count: 0,
            agenda: BinaryHeap::new(),
            nexts: BTreeMap::new(),
            machines: (0..plan.members + plan.spares).map(|index| Machine::new(index, &plan, clock.beside())).collect(),
            clock,
            network: Network::new(plan.members + plan.spares),
            reference: Reference::new(&plan),
            batches: Batches::default(),
            clients: Clients::new(&plan),
            redirects: Redirects::default(),
            scripts: Scripts::default(),
            events: 0,
            queues: Queues::default(),
            history: History::default(),
            checkers: Checkers::default(),
            progress: Progress::default(),
            payloads: BTreeMap::new(),
            teller,
            told,
            has_faults: true,
            isolated_leader: None,
            unrest: 0,
            last_loss: None,
            sync_losses: 0,
            snapshot: None,
            merged_spans: 0,
            copied_parts: 0,
            stops: 0,
            upgrade: Upgrade::default(),
            space_events: SpaceEvents::default(),
            trace: None,
            hash: TraceHash::default(),
        };
        for at in 0..plan.members {
            world.plan_in(at as u64, Next::Start(at));
        }
        for client in 0..plan.clients {
            world.plan_in(20 * MS + client as u64, Next::Client(client));
        }
        world.plan_in(300 * MS, Next::Fault);
        if plan.scripts {
            let clients = if plan.has_lasting_faults { plan.members } else { scripts::CLIENTS };
            (0..clients).for_each(|client| world.plan_calls(client));
        }
        if plan.queues {
            world.plan_queues();
        }
        if plan.loses_syncs {
            world.plan_in(400 * MS, Next::LoseSyncs);
        }
        if plan.damages_votes {
            world.plan_in(400 * MS, Next::ChooseDamage);
        }
        if plan.rolls_back {
            world.plan_in(200 * MS, Next::RollBack);
        }
        if plan.isolates_leader {
            let delay = world.random.faults.between(500, 3500) * MS;
            world.plan_in(delay, Next::IsolateLeader);
        }
        if plan.upgrades {
            world.plan_in(plan.seed % 19 * 150 * MS, Next::Upgrade);
        }
        if plan.notifications {
            world.plan_in(100 * MS, Next::SetNotifications);
        }
        if plan.disk_size.is_some() {
            world.plan_in(100 * MS, Next::RestorePoints);
        }
        if plan.spares > 0 {
            world.plan_in(300 * MS, Next::Change);
            world.plan_in(300 * MS, Next::Operate);
        }
        world
    }

    pub fn plan_in(&mut self, after: u64, next: Next) {
        self.count += 1;
        self.agenda.push(Reverse((self.now + after, self.count)));
        self.nexts.insert(self.count, next);
    }

    pub fn note(&mut self, what: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            let _ = writeln!(trace, "{} {}", self.now, what());
        }
    }

    /// The hash of the run so far, disks included.
    pub fn trace_hash(&mut self) -> u64 {
        self.machines.iter().for_each(|machine| self.hash.add(machine.disk.activity_hash()));
        self.hash.finish()
    }

    /// Returns the results delivered since the last call.
    pub fn take_told(&mut self) -> Vec<Told> {
        self.told.try_iter().collect()
    }

    /// Runs for `ms` milliseconds of virtual time.
    pub fn run_for(&mut self, ms: u64) -> Result<(), String> {
        self.run_until(self.now + ms * MS)
    }

    /// Runs until the virtual time `end`.
    pub fn run_until(&mut self, end: u64) -> Result<(), String> {
        while let Some(Reverse((at, count))) = self.agenda.peek().copied() {
            if at > end {
                break;
            }
            self.agenda.pop();
            self.now = at;
            self.clock.set_us(at);
            if let Some(next) = self.nexts.remove(&count) {
                self.note(|| format!("{next:?}"));
                self.hash.add((at, count));
                self.step(next)?;
            }
        }
        // A stalled script call runs this loop too, possibly beyond the end.
        self.now = self.now.max(end);
        Ok(())
    }

    /// Returns whether the process for which an event was scheduled is still running.
    fn is_alive(&self, at: usize, life: u64) -> bool {
        self.machines[at].life == life && self.machines[at].process.is_some()
    }

    fn step(&mut self, next: Next) -> Result<(), String> {
        match next {
            Next::Tick { at, life } if self.is_alive(at, life) => self.tick(at),
            Next::Wake { at, life } if self.is_alive(at, life) => self.begin_cycle(at),
            Next::Resume { at, life } if self.is_alive(at, life) => {
                self.wake(at);
                Ok(())
            }
            Next::Written { at, life, start } if self.is_alive(at, life) => self.complete_write(at, start),
            Next::Background { at, life } if self.is_alive(at, life) => self.background(at),
            Next::Maintain { at, life } if self.is_alive(at, life) => self.maintain(at),
            Next::Connected { at, life, peer, session } if self.is_alive(at, life) => {
                self.connected(at, peer, session);
                Ok(())
            }
            Next::Ended { at, life, peer, session } if self.is_alive(at, life) => {
                self.ended(at, peer, session);
                Ok(())
            }
            Next::Read { at, life, operation, view } if self.is_alive(at, life) => {
                let read = self.read(at, operation, &view);
                drop(view);
                read
            }
            Next::Look { at, life } if self.is_alive(at, life) => {
                self.plan_in(200 * MS, Next::Look { at, life });
                self.look_around(at);
                Ok(())
            }
            Next::Part { at, life } if self.is_alive(at, life) => {
                self.part(at);
                Ok(())
            }
            Next::Stop { at, life } if self.is_alive(at, life) => self.stop(at),
            Next::Damage { at, life } if self.is_alive(at, life) => self.damage(at),
            Next::Look { .. }
            | Next::Damage { .. }
            | Next::Stop { .. }
            | Next::Part { .. }
            | Next::Tick { .. }
            | Next::Wake { .. }
            | Next::Resume { .. }
            | Next::Written { .. }
            | Next::Background { .. }
            | Next::Maintain { .. }
            | Next::Connected { .. }
            | Next::Ended { .. }
            | Next::Read { .. } => Ok(()),
            Next::Connect(a, b) => {
                self.connect(a, b);
                Ok(())
            }
            Next::Silence { a, b, session } => {
                self.silence(a, b, session);
                Ok(())
            }
            Next::Arrive { from, to, channel } => {
                self.arrive(from, to, channel);
                Ok(())
            }
            Next::Stray { from, to, session, bytes } => {
                self.stray(from, to, session, bytes);
                Ok(())
            }
            Next::Start(at) => self.start(at),
            Next::Room(at) => {
                self.ensure_capacity(at);
                Ok(())
            }
            Next::Client(client) => self.client_acts(client),
            Next::Script(event) => self.script_event(event),
            Next::Queue(event) => self.queue_event(event),
            Next::Timeout { operation } => {
                self.gives_up(operation);
                Ok(())
            }
            Next::Change => {
                self.ask_for_change();
                Ok(())
            }
            Next::Upgrade => self.advance_upgrade(),
            Next::SetNotifications => {
                self.set_notifications();
                Ok(())
            }
            Next::RestorePoints => self.use_restore_points(),
            Next::Operate => self.operate(),
            Next::Fault => self.fault(),
            Next::IsolateLeader => {
                self.isolate_leader();
                Ok(())
            }
            Next::LoseSyncs => self.lose_syncs(),
            Next::ChooseDamage => self.choose_damage(),
            Next::RollBack => self.advance_rollback(),
        }
    }
}
