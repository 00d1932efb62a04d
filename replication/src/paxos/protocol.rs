//! The protocol state machine: events in, effects out.
//!
//! ```text
//! Tick, Received, Durable, Proposed, ... -> Protocol -> Append, Send, Deliver, Ask, ...
//!                                             |  receive gate -> OmniPaxos -> send gate
//!                                             |                   |
//!                                             |              ordering state -> frame of the cycle
//! ```
//!
//! Everything between two calls of [`Protocol::take_effects`] forms one cycle. The runtime performs the effects in
//! order and reports back with events. The same events always produce the same effects.
//!
//! This file has the state, the dispatch of events, the tick, and *delivery*, which passes decided entries on for
//! execution. The other steps are `impl Protocol` blocks in the neighboring files. The *object* is the instance of the
//! `omnipaxos` crate, which implements Paxos itself. The numbered rules are in `docs/internals/consensus.md`.
//!
//! The *receive gate* holds a message until this replica can process it, and the *send gate* until the state that it
//! reports is durable. *Seeding* lets a replica that has lost its disk vote again, once its barrier is decided.

use super::admission::Role;
use super::configuration::{Ballot, Configuration, ReplicaId};
use super::entry::Entry;
use super::event::{Delivered, DeliveredContent, Effect, Event, Leadership};
use super::fetch::Fetch;
use super::high_water::HighWaterMarks;
use super::liveness::{Liveness, Ticks};
use super::message::Message;
use super::object::{self, Object};
use super::read_index::Reads;
use super::rules::{Rule, Rules};
use super::seeding::Seeding;
use super::send_gate::Gate;
use super::sessions::Sessions;
use super::state::{DurableState, LogState};
use super::storage::LogHandle;
use super::transition::Candidacy;
use crate::types::header::{BatchId, Header};
use skink_engine::position::Instance;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Protocol settings.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Timeouts.
    pub ticks: Ticks,
    /// When an AcceptDecide or a Decide may be sent.
    pub gate: Gate,
    /// Number of entries retained below the local checkpoint for slightly lagging replicas.
    pub kept_entries: usize,
    /// Maximum total keys in those entries. A lagging replica writes them all as one frame, which must fit in a WAL
    /// file.
    pub kept_keys: usize,
    /// Maximum bytes of entries in a sync, unless more are undecided (rule 1). A replica that retains more should take
    /// a checkpoint soon.
    pub max_sync_bytes: usize,
    /// Maximum number of accepted but undecided entries (rule 10).
    pub max_undecided: usize,
    /// Maximum total payload bytes of undecided entries.
    pub max_undecided_bytes: u64,
    /// Maximum encoded bytes of undecided entries, and of the entries accepted in one cycle (one frame). At the limit,
    /// a leader rejects proposals and a follower defers the next message to the next cycle. A single larger entry or
    /// message is admitted on its own.
    pub max_cycle_bytes: u64,
    /// Maximum entries queued per session and direction. Beyond this the session is restarted, and a sync replaces
    /// them.
    pub max_held: usize,
    /// The enabled rules.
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

/// How a replica joins its configuration at startup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// With its existing data, or as a founding member.
    Known {
        /// The incarnation of its data directory.
        incarnation: u64,
    },
    /// Without the data that it had, or may have had, before (rule 14).
    Lost {
        /// The incarnation of its new data directory, higher than any earlier one.
        incarnation: u64,
    },
}

/// The consensus state machine of one replica.
pub struct Protocol {
    pub(super) own: ReplicaId,
    pub(super) configuration: Arc<Configuration>,
    pub(super) options: Options,
    pub(super) log: LogHandle,
    /// `None` if this replica is standalone, is no member, or is silent because it has lost its disk (rule 14).
    pub(super) object: Option<Object>,
    pub(super) role: Role,
    /// The promise when the OmniPaxos instance was built. Even if that is this replica's own ballot, it no longer
    /// confers leadership.
    begun_with: Ballot,
    pub(super) sessions: Sessions,
    pub(super) reads: Reads,
    pub(super) fetch: Fetch,
    pub(super) liveness: Liveness,
    pub(super) seeding: Seeding,
    pub(super) high_water: HighWaterMarks,
    /// The last round in which each peer's heartbeat was counted, so that duplicates are ignored.
    pub(super) heard: BTreeMap<ReplicaId, u32>,
    /// The current heartbeat round.
    pub(super) round: u32,
    /// The peers that have replied in that round, and follow no ballot above this replica's promise.
    pub(super) supporters: BTreeSet<ReplicaId>,
    /// Log length covered by the newest local checkpoint.
    pub(super) checkpoint: usize,
    /// The promise of the last checkpoint that was installed.
    pub(super) installed_promise: Ballot,
    /// Length of the delivered log prefix.
    pub(super) delivered: usize,
    /// Whether delivery may run ahead of local durability.
    pub(super) learns_ahead: bool,
    /// Delivered headers whose payloads are missing locally.
    pub(super) incomplete: BTreeMap<Instance, BatchId>,
    /// Payloads up to this instance are not needed.
    pub(super) skipped: Instance,
    pub(super) effects: Vec<Effect>,
    /// The leadership that was last reported as an effect.
    leadership: Leadership,
    /// Whether the receive gate must look at its waiting messages again at the end of the cycle.
    pub(super) is_pump_due: bool,
    pub(super) candidacy: Candidacy,
}

impl Protocol {
    /// Starts a replica from the state recovered from its WAL and checkpoint. Nothing is sent until sessions are open.
    pub fn start(own: ReplicaId, start: Start, mut state: DurableState, options: Options) -> Protocol {
        let earlier = state.take_earlier();
        let configuration = Arc::new(state.configuration.clone());
        let checkpoint = state.checkpoint;
        let (incarnation, is_lost) = match start {
            Start::Known { incarnation } => (incarnation, false),
            // A replica with entries from an earlier configuration was a voter there and has promised nothing in this
            // one yet.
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
            high_water: HighWaterMarks::default(),
            heard: BTreeMap::new(),
            round: 0,
            supporters: BTreeSet::new(),
            checkpoint,
            installed_promise: Ballot::NONE,
            delivered: checkpoint,
            learns_ahead: false,
            incomplete: BTreeMap::new(),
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

    /// Processes one event.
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
                if self.is_standalone() {
                    self.decide_standalone();
                } else if self.role.leads {
                    self.count_early_votes();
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

    /// Ends the current cycle and returns the effects to perform.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        // Pass OmniPaxos the messages that the receive gate now admits, for example because a payload was stored.
        if std::mem::take(&mut self.is_pump_due) {
            self.pump();
        }
        // Emit the decided entries. A leader also proposes the requested barriers, and answers the confirmed reads.
        self.deliver();
        self.seed();
        self.answer_reads();
        // Queue OmniPaxos's messages, emit the frame for the WAL, and send what the send gate allows.
        self.collect();
        self.close_cycle();
        self.release();
        // Request the missing payloads and checkpoints, and report any change of leadership.
        self.ask();
        self.note_leadership();
        std::mem::take(&mut self.effects)
    }

    /// Returns the last instance that this replica knows to be decided.
    pub fn decided(&self) -> Instance {
        self.configuration.instance(self.log.lock().decided())
    }

    /// Returns the last locally accepted instance.
    pub fn accepted(&self) -> Instance {
        self.configuration.instance(self.log.lock().len())
    }

    /// Returns the promised ballot.
    pub fn promise(&self) -> Ballot {
        self.role.promise
    }

    /// Returns the ballot in which the log was last synchronized with a leader's.
    pub fn accepted_round(&self) -> Ballot {
        self.log.lock().accepted_round()
    }

    /// Returns the fingerprint of the entry at `instance`, if the log still holds it.
    pub fn fingerprint(&self, instance: Instance) -> Option<u32> {
        let position = self.configuration.len_at(instance)?.checked_sub(1)?;
        let state = self.log.lock();
        match state.stop_sign() {
            Some(stop_sign) if position == state.entries_len() => {
                Some(crc32fast::hash(&crate::types::encoding::extend(Vec::new(), stop_sign)))
            }
            _ => state.entry(position).map(|(entry, _)| entry.fingerprint()),
        }
    }

    /// Returns the total [weight](crate::types::header::Header::weight) of the `count` entries after `instance`, or
    /// `None` if the log no longer holds them all.
    pub(crate) fn weight_after(&self, instance: Instance, count: usize) -> Option<usize> {
        let state = self.log.lock();
        let from = self.configuration.len_at(instance).filter(|from| *from >= state.base())?;
        let weight = |entry: &Entry| if let Entry::Header(header) = entry { header.weight() } else { 1 };
        Some(state.entries_from(from).take(count).map(weight).sum())
    }

    /// Returns the headers after `instance` in log order, whether decided or not.
    pub fn headers_after(&self, instance: Instance) -> Vec<Arc<Header>> {
        let state = self.log.lock();
        let from = self.configuration.len_at(instance).unwrap_or(0);
        let headers = state.entries_from(from).filter_map(|entry| match entry {
            Entry::Header(header) => Some(Arc::clone(header)),
            Entry::Barrier(_) => None,
        });
        headers.collect()
    }

    /// Returns whether this replica is in the accept phase, as leader or as a synchronized follower.
    pub fn accepts(&self) -> bool {
        self.role.accepts
    }

    /// Returns the current leadership state.
    pub fn leadership(&self) -> Leadership {
        match self.role {
            Role { leads: true, accepts: true, .. } => Leadership::Leads,
            Role { leads: true, accepts: false, .. } => Leadership::Prepares,
            Role { .. } => self.leader().map_or(Leadership::Unknown, Leadership::Follows),
        }
    }

    /// Returns the current configuration.
    pub fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    // ---- OmniPaxos ----

    /// Builds a new OmniPaxos instance over the current state, as after a crash.
    pub(super) fn rebuild(&mut self) {
        if !self.is_member() {
            return;
        }
        if self.is_standalone() {
            return self.lead_standalone();
        }
        let Ticks { election, resend, .. } = self.options.ticks;
        self.object = Some(object::build(self.own, &self.configuration, election, resend, self.log.clone()));
        self.begun_with = self.log.lock().promise();
        self.heard.clear();
        self.observe();
    }

    /// Calls OmniPaxos and then refreshes the cached role.
    pub(super) fn with_object(&mut self, call: impl FnOnce(&mut Object)) {
        if let Some(object) = &mut self.object {
            call(object);
            self.observe();
        }
    }

    /// Copies the current role from OmniPaxos.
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
        if let Some(rival) = due.preempt.filter(|_| self.candidacy == Candidacy::Stands) {
            self.preempt(rival);
        }
        if due.probe && rules.hold(Rule::Probe) {
            self.probe();
        }
        self.tick_reads();
        self.tick_seeding();
    }

    // ---- delivery ----

    /// Emits the newly decided entries in order, and notes those whose payloads must be fetched. An entry is
    /// `deliverable` once it is both decided and locally durable. With `learns_ahead`, it also delivers a
    /// decided batch that is not durable here yet (`is_next_learned`).
    fn deliver(&mut self) {
        let state = self.log.lock();
        // An upper bound on the loop below, which serves only to reserve capacity.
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
            // After catching up, all missed entries arrive at once.
            delivered.reserve(last.saturating_sub(self.delivered));
            self.delivered += 1;
            delivered.push(Delivered { instance, cycle, content });
        }
        drop(state);
        // For a large backlog, bulk-building the tree is faster than inserting one by one.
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

    /// Queues a message behind the send gate.
    pub(super) fn say(&mut self, peer: ReplicaId, message: Message) {
        let needs = self.log.lock().present_cycle();
        self.send_after(peer, message, needs);
    }
}
