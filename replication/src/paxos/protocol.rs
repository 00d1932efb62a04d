//! The machine: events in, effects out.
//!
//! ```text
//! Tick, Received, Durable, Proposed, ... -> Protocol -> Append, Send, Deliver, Ask, ...
//!                                             |  receive gate -> object -> departure gate
//!                                             |                   |
//!                                             |              ordering state -> frame of the cycle
//! ```
//!
//! What gathers between two calls of [`Protocol::take_effects`] is one cycle. The runtime does the effects in their
//! order and reports back; a call with the same events gives the same effects.

use super::admission::Role;
use super::configuration::{Ballot, Configuration, ReplicaId};
use super::departure::Gate;
use super::entry::Entry;
use super::event::{Delivered, DeliveredContent, Effect, Event, Leadership};
use super::fetch::Fetch;
use super::liveness::{Liveness, Ticks};
use super::message::Message;
use super::object::{self, Object};
use super::read_index::Reads;
use super::rules::{Rule, Rules};
use super::seeding::Seeding;
use super::sessions::Sessions;
use super::state::{DurableState, LogState};
use super::storage::LogHandle;
use super::succession::Candidacy;
use super::vouched::Vouched;
use crate::header::BatchId;
use skink_engine::position::Instance;
use std::collections::BTreeMap;
use std::sync::Arc;

/// How it shall behave.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Times.
    pub ticks: Ticks,
    /// When an AcceptDecide or a Decide may leave.
    pub gate: Gate,
    /// Entries below the own checkpoint that are kept for replicas that are a little behind.
    pub kept_entries: usize,
    /// Most keys of these. Who lacks them gets them at once, and writes them as one frame, which must fit a file of its log.
    pub kept_keys: usize,
    /// Most bytes of entries in a sync, unless more are undecided (rule 1). Who keeps more is to take a checkpoint soon.
    pub max_sync_bytes: usize,
    /// Most entries that are accepted and not decided (rule 10).
    pub max_undecided: usize,
    /// Most bytes of their payloads.
    pub max_undecided_bytes: u64,
    /// Most bytes of entries that are not decided, and of those that one cycle accepts, which are one frame: a leader gives no more
    /// a place, and a follower leaves the next message to the next cycle. One entry or message that is longer goes alone.
    pub max_cycle_bytes: u64,
    /// Most entries that a session holds in one direction; beyond that it ends, and a sync takes their place.
    pub max_held: usize,
    /// Which rules hold.
    pub rules: Rules,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            ticks: Ticks::default(),
            gate: Gate::default(),
            kept_entries: 1024,
            kept_keys: usize::MAX,
            max_sync_bytes: usize::MAX,
            max_undecided: 1024,
            max_undecided_bytes: 64 << 20,
            max_cycle_bytes: u64::MAX,
            max_held: 1 << 18,
            rules: Rules::default(),
        }
    }
}

/// How a replica comes to its configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// With its disk, or as a member from the beginning.
    Known {
        /// What its disk is known by.
        incarnation: u64,
    },
    /// Without the disk that it once had, or may have had (rule 14).
    Lost {
        /// What its new disk is to be known by: more than any before.
        incarnation: u64,
    },
}

/// The protocol side of a replica.
pub struct Protocol {
    pub(super) own: ReplicaId,
    pub(super) configuration: Arc<Configuration>,
    pub(super) options: Options,
    pub(super) log: LogHandle,
    /// None while the replica is silent (rule 14).
    pub(super) object: Option<Object>,
    pub(super) role: Role,
    /// The promise that the object began with. One that was given to this replica itself makes it no leader any more.
    begun_with: Ballot,
    pub(super) sessions: Sessions,
    pub(super) reads: Reads,
    pub(super) fetch: Fetch,
    pub(super) liveness: Liveness,
    pub(super) seeding: Seeding,
    pub(super) vouched: Vouched,
    /// The last round in which each peer's heartbeat counted: one that is repeated counts once.
    pub(super) heard: BTreeMap<ReplicaId, u32>,
    /// The present round of heartbeats.
    pub(super) round: u32,
    /// Length of the newest own checkpoint.
    pub(super) checkpoint: usize,
    /// The promise of the last checkpoint that was installed.
    pub(super) installed_promise: Ballot,
    /// Up to here everything was delivered.
    pub(super) delivered: usize,
    /// Whether that may be more than is durable here.
    pub(super) learns_ahead: bool,
    /// Delivered headers whose payload isn't here.
    pub(super) incomplete: BTreeMap<Instance, BatchId>,
    /// Those of them that are asked for first, in this order; some may be here.
    pub(super) preferred: Vec<(Instance, BatchId)>,
    /// Payloads up to here are not needed.
    pub(super) skipped: Instance,
    pub(super) effects: Vec<Effect>,
    leadership: Leadership,
    pub(super) is_pump_due: bool,
    pub(super) candidacy: Candidacy,
}

impl Protocol {
    /// A replica, with what its log and its checkpoint say. Nothing is sent before sessions are open.
    pub fn start(own: ReplicaId, start: Start, mut state: DurableState, options: Options) -> Protocol {
        let earlier = state.take_earlier();
        let configuration = Arc::new(state.configuration.clone());
        let checkpoint = state.checkpoint;
        let (incarnation, is_lost) = match start {
            Start::Known { incarnation } => (incarnation, false),
            // Who has entries of members before had its vote there, and has promised nothing to these yet.
            Start::Lost { incarnation } => (incarnation, state.promise == Ballot::NONE && earlier.is_empty()),
        };
        let log =
            LogHandle::new(LogState::new(state, options.rules), Arc::clone(&configuration), options.max_sync_bytes);
        let is_member = configuration.has_member(own);
        if is_member {
            log.lock().note_incarnation(own, incarnation);
        }
        let is_silent = is_member && is_lost && options.rules.hold(Rule::Barrier);
        let mut protocol = Protocol {
            own,
            configuration,
            options,
            log,
            object: None,
            role: Role { promise: Ballot::NONE, leads: false, accepts: false },
            begun_with: Ballot::NONE,
            sessions: Sessions::default(),
            reads: Reads::default(),
            fetch: Fetch::default(),
            liveness: Liveness::default(),
            seeding: Seeding::new(is_silent.then_some(incarnation)),
            vouched: Vouched::default(),
            heard: BTreeMap::new(),
            round: 0,
            checkpoint,
            installed_promise: Ballot::NONE,
            delivered: checkpoint,
            learns_ahead: false,
            incomplete: BTreeMap::new(),
            preferred: Vec::new(),
            skipped: Instance::ZERO,
            effects: Vec::new(),
            leadership: Leadership::Unknown,
            is_pump_due: false,
            candidacy: Candidacy::default(),
        };
        if !earlier.is_empty() {
            let incomplete = earlier.iter().filter_map(|entry| Some((entry.instance, entry.lacks_payload()?)));
            protocol.incomplete.extend(incomplete);
            protocol.effects.push(Effect::Deliver(earlier));
        }
        if !is_silent {
            protocol.rebuild();
        }
        protocol
    }

    /// Takes note of what happened.
    pub fn handle(&mut self, event: Event) {
        match event {
            Event::Tick => self.tick(),
            Event::Connected { peer, session, incarnation } => self.connected(peer, session, incarnation),
            Event::Disconnected { peer, session } => {
                self.collect();
                self.sessions.close(peer, session);
                if self.sessions.get(peer).is_none() {
                    self.liveness.part(peer);
                }
            }
            Event::Received { peer, envelope } => self.received(peer, envelope),
            Event::HeartbeatReceived { peer, heartbeat } => self.heartbeat_received(peer, heartbeat),
            Event::Asked { peer, request } => self.asked(peer, request),
            Event::Proposed { header } => self.proposed(header),
            Event::PayloadStored { id, position } => {
                self.log.lock().add_payload(id, position);
                self.is_pump_due = true;
            }
            Event::PayloadLost { id, needed } => {
                self.log.lock().lose_payload(&id);
                self.incomplete.extend(needed.map(|instance| (instance, id)));
            }
            Event::Durable { cycle } => {
                self.log.lock().advance_durable(cycle);
                if self.is_alone() {
                    self.decide_alone();
                }
            }
            Event::ReadArrived { read } => self.read_arrived(read),
            Event::Cut { log_position } => self.log.lock().set_read_from(log_position),
            Event::CheckpointTaken { instance } => self.checkpoint_taken(instance),
            Event::CheckpointInstalled { checkpoint } => self.checkpoint_installed(checkpoint),
            Event::LogDropped { before } => self.log.lock().forget_payloads(before),
            Event::Reconfigured { next } => self.reconfigured(&next),
        }
    }

    /// Ends the cycle: what must be done now.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        if std::mem::take(&mut self.is_pump_due) {
            self.pump();
        }
        self.deliver();
        self.seed();
        self.answer_reads();
        self.collect();
        self.close_cycle();
        self.release();
        self.ask();
        self.note_leadership();
        std::mem::take(&mut self.effects)
    }

    /// The last instance that is decided, as far as this replica knows.
    pub fn decided(&self) -> Instance {
        self.configuration.instance(self.log.lock().decided())
    }

    /// The last instance that is accepted here.
    pub fn accepted(&self) -> Instance {
        self.configuration.instance(self.log.lock().len())
    }

    /// The ballot that this replica takes part in.
    pub fn promise(&self) -> Ballot {
        self.role.promise
    }

    /// The ballot in which the log was last synchronized with a leader's.
    pub fn accepted_round(&self) -> Ballot {
        self.log.lock().accepted_round()
    }

    /// The fingerprint of the entry at this instance, if the log still holds it.
    pub fn fingerprint(&self, instance: Instance) -> Option<u32> {
        let position = self.configuration.len_at(instance)?.checked_sub(1)?;
        self.log.lock().entry(position).map(|(entry, _)| entry.fingerprint())
    }

    /// Batches that have a place in the log behind this instance, decided or not, in their order.
    pub fn ids_after(&self, instance: Instance) -> Vec<BatchId> {
        let state = self.log.lock();
        let from = self.configuration.len_at(instance).unwrap_or(0);
        let headers = state.entries_from(from).filter_map(|entry| match entry {
            Entry::Header(header) => Some(header.id),
            Entry::Barrier(_) => None,
        });
        headers.collect()
    }

    /// Whether its log is in line with a leader's, or it is that leader.
    pub fn accepts(&self) -> bool {
        self.role.accepts
    }

    /// Who leads.
    pub fn leadership(&self) -> Leadership {
        match self.role {
            Role { leads: true, accepts: true, .. } => Leadership::Leads,
            Role { leads: true, accepts: false, .. } => Leadership::Prepares,
            Role { .. } => self.leader().map_or(Leadership::Unknown, Leadership::Follows),
        }
    }

    /// The configuration.
    pub fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    // ---- the object ----

    /// A new object over the ordering state, as after a crash.
    pub(super) fn rebuild(&mut self) {
        if !self.is_member() {
            return;
        }
        if self.is_alone() {
            return self.lead_alone();
        }
        let Ticks { election, resend, .. } = self.options.ticks;
        self.object = Some(object::build(self.own, &self.configuration, election, resend, self.log.clone()));
        self.begun_with = self.log.lock().promise();
        self.heard.clear();
        self.observe();
    }

    /// Calls the object, and sees what became of it.
    pub(super) fn with_object(&mut self, call: impl FnOnce(&mut Object)) {
        if let Some(object) = &mut self.object {
            call(object);
            self.observe();
        }
    }

    fn observe(&mut self) {
        let Some(object) = &self.object else { return };
        let promise = Ballot::from_object(object.get_promise());
        let leads = promise.replica() == Some(self.own) && promise != self.begun_with;
        let accepts = object.get_current_leader().is_some_and(|(_, accepts)| accepts);
        self.role = Role { promise, leads, accepts };
        let accepted = self.configuration.instance(object.get_accepted_idx());
        self.reads.observe((leads && accepts).then_some(promise), accepted);
    }

    fn note_leadership(&mut self) {
        let leadership = self.leadership();
        if leadership != self.leadership {
            self.leadership = leadership;
            self.effects.push(Effect::LeadershipChanged(leadership));
            self.repeat_reads();
        }
    }

    // ---- time ----

    fn tick(&mut self) {
        let (ticks, rules) = (self.options.ticks, self.options.rules);
        let is_majority = self.sessions.peers().len() + 1 >= self.configuration.majority();
        let pace = self.liveness.pace(self.role, is_majority, &ticks);
        self.with_object(|object| (0..pace).for_each(|_| object.tick()));
        self.fetch.tick();
        let due = self.liveness.tick(self.role, self.log.lock().durability(), &ticks);
        if due.ask_again && rules.hold(Rule::AskAgain) {
            for peer in self.sessions.peers() {
                self.with_object(|object| object.reconnected(peer.pid()));
            }
        }
        if let Some(rival) = due.outbid.filter(|_| self.candidacy == Candidacy::Stands) {
            self.outbid(rival);
        }
        if due.probe && rules.hold(Rule::Probe) {
            self.probe();
        }
        self.tick_reads();
        self.tick_seeding();
    }

    // ---- what is decided ----

    fn deliver(&mut self) {
        let state = self.log.lock();
        let last = if self.learns_ahead { state.decided() } else { state.deliverable() };
        let (mut delivered, mut incomplete) = (Vec::new(), Vec::new());
        while self.delivered < state.deliverable() || self.is_next_learned(&state) {
            let instance = self.configuration.instance(self.delivered + 1);
            let (content, cycle) = match (state.entry(self.delivered), state.stop_sign()) {
                (Some((Entry::Header(header), cycle)), _) => {
                    let id = state.entry(self.delivered).and_then(|(entry, _)| entry.payload());
                    let payload = id.and_then(|id| state.payload(&id));
                    if let (Some(id), None) = (id, payload)
                        && instance > self.skipped
                    {
                        incomplete.reserve(last.saturating_sub(self.delivered));
                        incomplete.push((instance, id));
                    }
                    (DeliveredContent::Header { header: Arc::clone(header), payload }, cycle)
                }
                (Some((Entry::Barrier(barrier), cycle)), _) => (DeliveredContent::Barrier(*barrier), cycle),
                (None, Some(stop_sign)) => {
                    (DeliveredContent::StopSign(Box::new(stop_sign.clone())), state.durability().durable().cycle)
                }
                (None, None) => panic!("instance {instance} is decided and not in the log"),
            };
            // All that was missed comes at once.
            delivered.reserve(last.saturating_sub(self.delivered));
            self.delivered += 1;
            delivered.push(Delivered { instance, cycle, content });
        }
        drop(state);
        // All that was missed comes at once, and a tree is built faster than it is added to.
        match incomplete.len() > self.incomplete.len() {
            true => self.incomplete.append(&mut incomplete.into_iter().collect()),
            false => self.incomplete.extend(incomplete),
        }
        for entry in &delivered {
            if let DeliveredContent::Barrier(barrier) = entry.content {
                self.barrier_delivered(barrier);
            }
        }
        if !delivered.is_empty() {
            self.effects.push(Effect::Deliver(delivered));
        }
    }

    /// Says something that goes through the departure gate.
    pub(super) fn say(&mut self, peer: ReplicaId, message: Message) {
        let needs = self.log.lock().present_cycle();
        self.say_after(peer, message, needs);
    }
}
