//! Members as the thread of a replica sees them: whom to talk to, what to tell others, whom to ask who they are.
//!
//! ```text
//! the node goes over -> new members are talked to at once, those who went for a moment longer: they must hear of it
//! nobody leads       -> others are asked which members there are; a replica without a vote goes over by that alone,
//!                       and one that has a vote talks to them, too: it needs a checkpoint of theirs
//! one has no session -> it is asked, and so hears who the members are
//! ```

use super::cluster::Runner;
use super::joining::Company;
use super::probe::Probe;
use super::{Job, Replica};
use crate::batch::{Refusal, WriteError};
use crate::formation::{Announcement, Label};
use crate::node::ChangeReply;
use crate::paxos::{ChangeError, Configuration, MembershipChange, ReplicaId};
use skink_engine::error::Fault;
use skink_engine::label;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long those who are no members any more are talked to.
const FAREWELL: Duration = Duration::from_secs(1);
/// How often others are asked which members there are, where nobody leads or they have no session.
const ASK_STEP: Duration = Duration::from_secs(1);

/// What is known of the members.
pub(super) struct Roster {
    announcement: Announcement,
    label: Label,
    /// The latest members that others have told of, of which this replica is one.
    told: Option<Configuration>,
    /// Until when those who went are talked to; whom to talk to is looked at then.
    farewell: Option<Instant>,
    asked: Instant,
    /// An addition that waits for the check of its new replica.
    addition: Option<(Probe, MembershipChange, ChangeReply)>,
}

impl Roster {
    pub(super) fn new(company: Company) -> Roster {
        let Company { announcement, label, .. } = company;
        Roster { announcement, label, told: None, farewell: None, asked: Instant::now(), addition: None }
    }
}

impl Replica {
    /// Changes the members; `reply` is called when that is in force here, or with why it is not.
    pub fn change_members(&self, change: MembershipChange, reply: ChangeReply) {
        if !self.is_among_others() {
            return reply(Err(WriteError::rejected(
                "a single replica has no members: a cluster begins with --replica and --cluster",
            )));
        }
        if let Err(Job::ChangeMembers(_, reply)) = self.shared.push(Job::ChangeMembers(change, reply)) {
            reply(Err(Refusal::ShuttingDown.into()));
        }
    }
}

impl Runner {
    /// How this replica reaches the members: where it was told, and by the hint of whoever added them elsewhere.
    fn addresses(&self) -> BTreeMap<ReplicaId, String> {
        self.addresses_of(self.node.configuration())
    }

    fn addresses_of(&self, configuration: &Configuration) -> BTreeMap<ReplicaId, String> {
        let address = |member: ReplicaId| {
            let told = self.told_address(member).map(String::as_str);
            told.or_else(|| configuration.address(member)).unwrap_or_default().to_owned()
        };
        configuration.members().iter().map(|member| (*member, address(*member))).collect()
    }

    /// The same of members that this replica has yet to go over to: those that it knows may all be gone.
    fn later_addresses(&self, roster: &Roster) -> BTreeMap<ReplicaId, String> {
        let later = roster.told.as_ref().filter(|told| told.id() > self.node.configuration().id());
        later.map(|later| self.addresses_of(later)).unwrap_or_default()
    }

    /// Where the settings have a replica.
    fn told_address(&self, replica: ReplicaId) -> Option<&String> {
        self.shared.options.cluster.as_ref()?.peers.get(&replica)
    }

    /// A replica that comes in is one of those that a majority is counted of at once, so a slip of the pen must not make one that nobody can start.
    pub(super) fn change_members(&mut self, change: MembershipChange, reply: ChangeReply) {
        if let MembershipChange::Add { replica, address } = &change
            && let Some((taken, _)) =
                self.addresses().iter().find(|(other, known)| *other != replica && *known == address)
        {
            return reply(Err(WriteError::rejected(format!(
                "{address} is the address of replica {taken}: name the one where replica {replica} listens"
            ))));
        }
        if let MembershipChange::Add { replica, address } = &change
            && let Some(told) = self.told_address(*replica).filter(|told| *told != address)
        {
            return reply(Err(WriteError::rejected(format!(
                "this replica was started with {replica}={told} in --cluster, and would look for replica {replica} there: start the \
                 replicas again with the new address, one after the other, or give the new one a number that is not in their lists"
            ))));
        }
        let (MembershipChange::Add { replica, address }, Some(roster), Some(cluster)) =
            (&change, &mut self.roster, &self.shared.options.cluster)
        else {
            return self.node.change_members(change, reply);
        };
        if let Some(objection) = self.node.objection_to(&change) {
            return reply(Err(objection));
        }
        if roster.addition.is_some() {
            return reply(Err(WriteError::rejected(ChangeError::UnderWay)));
        }
        let own = roster.announcement.clone();
        match Probe::start(self.shared.engine.environment(), cluster, own, *replica, address) {
            Ok(probe) => roster.addition = Some((probe, change, reply)),
            Err(reason) => reply(Err(WriteError::rejected(reason))),
        }
    }

    /// The members have changed, or this replica has just started.
    pub(super) fn members_changed(&mut self, configuration: &Configuration) {
        let Some(roster) = &mut self.roster else { return };
        self.shared.statistics.is_removed.store(self.node.is_removed(), Ordering::Relaxed);
        roster.announcement.configuration = Some(configuration.clone());
        self.transport.set_discovery(roster.announcement.encode());
        roster.farewell = Some(Instant::now() + FAREWELL);
        // What was said to those who went is still on its way.
        let mut addresses = self.transport.peers();
        addresses.extend(self.addresses());
        let own = self.shared.options.cluster.as_ref().map(|cluster| cluster.own);
        for (member, _) in self.addresses().iter().filter(|(it, address)| address.is_empty() && Some(**it) != own) {
            tracing::error!(
                "replica {member} is a member, and its address is not known here: start this one with {member}=HOST:PORT in --cluster"
            );
        }
        self.transport.set_peers(addresses);
    }

    /// Looks at the time.
    pub(super) fn tick_roster(&mut self) {
        let now = Instant::now();
        let Some(mut roster) = self.roster.take() else { return };
        if let Some((probe, change, reply)) = roster.addition.take_if(|(probe, ..)| probe.is_finished()) {
            match probe.verdict() {
                Ok(()) => self.node.change_members(change, reply),
                Err(reason) => {
                    tracing::warn!("{reason}");
                    reply(Err(WriteError::rejected(reason)));
                }
            }
        }
        if roster.farewell.take_if(|until| now >= *until).is_some() {
            let awaited = self.node.awaited();
            let mut addresses = self.later_addresses(&roster);
            addresses.extend(self.addresses());
            addresses.retain(|peer, _| !self.node.is_removed() || awaited.contains(peer));
            self.transport.set_peers(addresses);
            // After a start it knows only later whether it can be of help.
            roster.farewell = self.node.is_removed().then(|| now + FAREWELL);
        }
        let incarnations = self.node.known_incarnations();
        if roster.announcement.incarnations != incarnations {
            roster.announcement.incarnations = incarnations;
            self.transport.set_discovery(roster.announcement.encode());
        }
        if now.saturating_duration_since(roster.asked) >= ASK_STEP {
            let peers = self.node.whom_to_ask();
            if !peers.is_empty() {
                roster.asked = now;
            }
            for peer in peers {
                self.transport.discover(peer);
            }
        }
        self.roster = Some(roster);
    }

    /// Another replica told about itself.
    pub(super) fn discovered(&mut self, peer: ReplicaId, blob: &[u8]) -> Result<(), Fault> {
        let (Ok(announcement), Some(roster)) = (Announcement::decode(blob), &mut self.roster) else { return Ok(()) };
        let is_same = announcement.founding.is_some() && announcement.founding == roster.announcement.founding;
        let Some(configuration) = announcement.configuration.filter(|_| is_same) else { return Ok(()) };
        if self.node.discovered(peer, &configuration) {
            // The next start must not go back to what is over: it would find frames of members that it doesn't know.
            roster.label.joined = Some(configuration.clone());
            let engine = &self.shared.engine;
            label::write(engine.environment(), engine.directory().root(), &roster.label.encode())?;
            self.node.join(configuration);
        } else if configuration.has_member(roster.label.own)
            && configuration.id() > roster.told.as_ref().unwrap_or(self.node.configuration()).id()
        {
            roster.told = Some(configuration);
            roster.farewell.get_or_insert_with(Instant::now);
        }
        Ok(())
    }
}
