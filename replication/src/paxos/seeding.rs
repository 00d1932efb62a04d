//! Lost disks (rule 14; O4): a replica that has forgotten its votes takes no part until they can't matter.
//!
//! ```text
//! lost replica: silent ---- SeedRequest ----> leader: takes a new ballot, proposes a barrier
//!                                             majority without the lost one: decides it
//!               promises that ballot <- Seed - leader
//! ```
//!
//! Whatever the lost disk had voted for is then in the log of a majority without it, in a ballot that is at least the
//! one it promises now. It has no accepted round, so that its log counts least; entries come with the next sync.
//!
//! But among five, that majority can leave out a candidate with a higher ballot, to which the lost disk has promised. Any
//! majority of that candidate has a member with the barrier in its log, or one that has lost that log since, and has a disk that is new
//! to the candidate. In the first case the promise is void; in the second, the candidate asks all again, with a new ballot.

use super::configuration::{Ballot, ReplicaId};
use super::entry::{Barrier, Entry};
use super::event::Effect;
use super::message::{Message, Sync};
use super::object::{self, Object};
use super::protocol::Protocol;
use super::rules::Rule;
use super::sessions::SessionNumber;
use crate::formation::FOUNDERS_INCARNATION;
use std::collections::{BTreeMap, BTreeSet};

/// A barrier on its way.
#[derive(Debug)]
struct Asked {
    incarnation: u64,
    /// The ballot that was taken for it.
    ballot: Ballot,
    /// The ballot in which it was proposed last.
    proposed: Option<Ballot>,
}

/// What a candidate knows of the disks that promise, in one ballot.
#[derive(Debug)]
struct Promises {
    ballot: Ballot,
    /// The incarnations whose promises the object counts.
    counted: BTreeMap<ReplicaId, u64>,
    /// The highest incarnations that barriers in the promised logs name.
    barriers: BTreeMap<ReplicaId, u64>,
    /// Whose logs have one against the candidate's own disk.
    against_own: BTreeSet<ReplicaId>,
}

impl Promises {
    fn new(ballot: Ballot) -> Promises {
        Promises { ballot, counted: BTreeMap::new(), barriers: BTreeMap::new(), against_own: BTreeSet::new() }
    }
}

/// Who waits for a barrier.
#[derive(Debug)]
pub(super) struct Seeding {
    /// This replica does, to come back with this incarnation.
    awaits: Option<u64>,
    age: u64,
    asked: BTreeMap<ReplicaId, Asked>,
    promises: Promises,
}

impl Seeding {
    pub(super) fn new(awaits: Option<u64>) -> Seeding {
        Seeding { awaits, age: 0, asked: BTreeMap::new(), promises: Promises::new(Ballot::NONE) }
    }
}

impl Protocol {
    /// Whether this replica is silent: sessions say so of it.
    pub fn is_silent(&self) -> bool {
        self.seeding.awaits.is_some()
    }

    /// Whether a session with a peer may go on: its disk is not one that came back from before a barrier.
    pub(super) fn is_admitted(&mut self, peer: ReplicaId, session: SessionNumber, incarnation: u64) -> bool {
        let known = self.log.lock().incarnation(peer);
        match known.filter(|known| *known > incarnation && self.options.rules.hold(Rule::Barrier)) {
            Some(known) => {
                self.effects.push(Effect::RefusePeer { peer, known });
                self.sessions.close(peer, session);
                false
            }
            None => !self.ends_before_barrier(peer),
        }
    }

    /// Who leads ends the session with a peer if the log has a barrier for a later disk of it, which others may know to be decided. Whether it did.
    pub(super) fn ends_before_barrier(&mut self, peer: ReplicaId) -> bool {
        let Some(incarnation) = self.sessions.get(peer).map(|session| session.incarnation) else { return false };
        let is_later =
            |entry: &Entry| matches!(entry, Entry::Barrier(it) if it.replica == peer && it.incarnation > incarnation);
        let is_old = self.role.leads && self.log.lock().entries_from(self.delivered).any(is_later);
        if is_old {
            self.restart_session(peer, "a later disk of it has asked for a vote");
        }
        is_old
    }

    /// A peer speaks as one who has a vote. A replica that lost its disk does not before it is seeded: so this disk is
    /// the one that counts, even if the barrier was not delivered here yet. Only what comes in a session says so: a late
    /// heartbeat may be one of the old disk's.
    pub(super) fn hear(&mut self, peer: ReplicaId) {
        let Some(incarnation) = self.sessions.get(peer).map(|session| session.incarnation) else { return };
        let known = self.log.lock().incarnation(peer);
        if known >= Some(incarnation) {
            return;
        }
        self.log.lock().set_incarnation(peer, incarnation);
        // The disk before it may have been the one that knew of a barrier.
        let is_new = incarnation > FOUNDERS_INCARNATION && self.options.rules.hold(Rule::VoidPromise);
        if is_new && self.role.leads && !self.role.accepts {
            self.with_object(Object::try_become_leader);
        }
    }

    pub(super) fn session_opened(&mut self, peer: ReplicaId) {
        if let Some(incarnation) = self.seeding.awaits {
            self.say_aside(peer, Message::SeedRequest { incarnation });
        }
    }

    pub(super) fn tick_seeding(&mut self) {
        let Some(incarnation) = self.seeding.awaits else { return };
        self.seeding.age += 1;
        if self.seeding.age.is_multiple_of(self.options.ticks.retry) {
            for peer in self.sessions.peers() {
                self.say_aside(peer, Message::SeedRequest { incarnation });
            }
        }
    }

    // ---- at a candidate ----

    /// Whether a promise to this candidate counts. Those that the barriers in its log make void are taken back from the object.
    ///
    /// One in the candidate's own log has [ended the session](Protocol::ends_before_barrier).
    pub(super) fn counts_promise(&mut self, peer: ReplicaId, sync: Option<&Sync>) -> bool {
        let (ballot, promises) = (self.role.promise, &mut self.seeding.promises);
        if promises.ballot != ballot {
            *promises = Promises::new(ballot);
        }
        for entry in sync.iter().flat_map(|sync| &sync.entries) {
            if let Entry::Barrier(Barrier { replica, incarnation }) = *entry {
                let highest = promises.barriers.entry(replica).or_default();
                *highest = incarnation.max(*highest);
            }
        }
        // This disk may be such a one itself: it leads only with a majority that knows nothing of a later one.
        let own = self.log.lock().incarnation(self.own);
        let is_own =
            |entry: &Entry| matches!(entry, Entry::Barrier(it) if it.replica == self.own && Some(it.incarnation) > own);
        let knows_later = sync.is_some_and(|sync| sync.entries.iter().any(is_own));
        promises.against_own.extend(knows_later.then_some(peer));
        let Promises { counted, barriers, .. } = promises;
        let is_void = |replica: &ReplicaId, incarnation: &u64| barriers.get(replica) > Some(incarnation);
        let incarnation =
            self.sessions.get(peer).map(|session| session.incarnation).filter(|it| !knows_later && !is_void(&peer, it));
        counted.extend(incarnation.map(|incarnation| (peer, incarnation)));
        let void: Vec<ReplicaId> = counted.iter().filter(|(it, of)| is_void(it, of)).map(|(it, _)| *it).collect();
        counted.retain(|replica, _| !void.contains(replica));
        for replica in void {
            // The object forgets the promise of whoever asks for a Prepare, and sends it one.
            let request = object::to_object(Message::PrepareRequest { ballot }, replica, self.own, &self.configuration);
            self.with_object(|object| request.into_iter().for_each(|request| object.handle_incoming(request)));
        }
        incarnation.is_some()
    }

    /// Whether it is a candidate that can talk to somebody with a barrier against its own disk. Others must not wait for it to lead.
    pub(super) fn stands_in_vain(&self) -> bool {
        let Promises { ballot, against_own, .. } = &self.seeding.promises;
        let is_replaced = || against_own.iter().any(|peer| self.sessions.get(*peer).is_some());
        *ballot == self.role.promise && self.role.leads && !self.role.accepts && is_replaced()
    }

    // ---- at the leader ----

    pub(super) fn seed_requested(&mut self, peer: ReplicaId, incarnation: u64) {
        let is_sessions = self.sessions.get(peer).is_some_and(|session| session.incarnation == incarnation);
        if !is_sessions || !self.role.leads || !self.role.accepts {
            return;
        }
        let known = self.log.lock().incarnation(peer);
        if known == Some(incarnation) {
            // The barrier is decided. Every ballot since then was taken without the replica.
            return self.say_aside(peer, Message::Seed { incarnation, ballot: self.role.promise });
        }
        if known > Some(incarnation) {
            return;
        }
        if self.seeding.asked.get(&peer).is_some_and(|asked| asked.incarnation == incarnation) {
            return;
        }
        // What the old disk promised or accepted may be counted in the present ballot.
        self.with_object(Object::try_become_leader);
        self.seeding.asked.insert(peer, Asked { incarnation, ballot: self.role.promise, proposed: None });
    }

    /// Proposes the barriers that were asked for.
    pub(super) fn seed(&mut self) {
        if self.seeding.asked.is_empty() {
            return;
        }
        if !self.role.leads {
            // Whoever leads now is asked, too.
            return self.seeding.asked.clear();
        }
        // The disk before it has come back, and its vote must not decide this.
        let sessions = &self.sessions;
        self.seeding
            .asked
            .retain(|peer, asked| sessions.get(*peer).is_none_or(|it| it.incarnation == asked.incarnation));
        let ballot = self.role.promise;
        let is_due = |asked: &Asked| asked.ballot <= ballot && asked.proposed != Some(ballot);
        let due = self.seeding.asked.iter().filter(|(_, asked)| is_due(asked));
        let due: Vec<Barrier> =
            due.map(|(replica, asked)| Barrier { replica: *replica, incarnation: asked.incarnation }).collect();
        for barrier in due {
            let is_proposed = self.role.accepts && self.propose(Entry::Barrier(barrier)).is_ok();
            if let Some(asked) = self.seeding.asked.get_mut(&barrier.replica).filter(|_| is_proposed) {
                asked.proposed = Some(ballot);
            }
        }
    }

    /// A barrier is decided, and durable here.
    pub(super) fn barrier_delivered(&mut self, barrier: Barrier) {
        let Barrier { replica, incarnation } = barrier;
        if self.log.lock().incarnation(replica) >= Some(incarnation) {
            return;
        }
        self.log.lock().set_incarnation(replica, incarnation);
        self.seeding.asked.remove(&replica);
        if self.sessions.get(replica).is_some_and(|session| session.incarnation < incarnation) {
            self.restart_session(replica, "its disk is an old one");
        }
        if self.role.leads && self.role.accepts {
            self.seed_requested(replica, incarnation);
        }
    }

    // ---- at the replica that lost its disk ----

    pub(super) fn seeded(&mut self, incarnation: u64, ballot: Ballot) {
        if self.seeding.awaits != Some(incarnation) {
            return;
        }
        self.seeding.awaits = None;
        self.log.lock().set_promise(ballot);
        self.rebuild();
        // What was said to it before was not heard.
        for peer in self.sessions.peers() {
            self.with_object(|object| object.reconnected(peer.pid()));
        }
    }
}
