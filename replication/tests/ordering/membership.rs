//! Membership changes (rule 15). Each replica enters the next configuration some time after the stop sign is decided.
//!
//! It gets the state at the stop sign for free. Transferring that state, and refusing changes that would leave no
//! quorum, are duties of the node. Runs with random changes therefore check safety but not liveness.

use crate::disk::{Checkpoint, replica};
use crate::replica::Replica;
use crate::world::{Next, World};
use skink_replication::paxos::{
    Ballot, Configuration, Delivered, DeliveredContent, Event, MembershipChange, SessionNumber,
};

impl World {
    /// Returns the newest decided configuration.
    pub fn configuration(&self) -> &Configuration {
        self.configurations.last().unwrap()
    }

    /// Returns the members of that configuration.
    pub fn members(&self) -> Vec<usize> {
        (0..self.plan.members).filter(|at| self.configuration().has_member(replica(*at))).collect()
    }

    /// Takes a random step: a replica enters its next configuration, loses its disk, or is added or removed.
    pub fn vary_members(&mut self) -> Result<(), String> {
        self.plan_in(10, Next::VaryMembers);
        let at = self.random.damage.below(self.plan.members as u64) as usize;
        match self.random.damage.below(100) {
            0..=3 if self.is_settled() => self.add_or_remove(at),
            4..=5 if self.has_faults && self.may_lose_disk(at) => self.replace_disk(at),
            _ => self.enter_next(at),
        }
    }

    /// Returns whether all members vote in the newest configuration, and none has accepted a stop sign.
    pub fn is_settled(&self) -> bool {
        self.members().iter().all(|at| {
            let protocol = self.replicas[*at].running.as_ref().map(|running| &running.protocol);
            protocol.is_some_and(|it| {
                !it.is_silent() && it.configuration() == self.configuration() && it.stop_sign().is_none()
            })
        })
    }

    /// Proposes to remove a member, or to add another replica.
    pub fn add_or_remove(&mut self, at: usize) -> Result<(), String> {
        let change = match self.members().contains(&at) {
            true => MembershipChange::Remove { replica: replica(at) },
            false => MembershipChange::Add { replica: replica(at), address: "host:1".into() },
        };
        match (self.replicas.iter().position(Replica::leads), change.stop_sign(self.configuration())) {
            (Some(leader), Ok(next)) => self.event(leader, Event::Reconfigured { next }),
            _ => Ok(()),
        }
    }

    /// Records the next configuration if a replica has executed everything before a decided stop sign.
    pub fn note_stop_sign(&mut self, at: usize) -> Result<(), String> {
        let front = self.replicas[at].running.as_ref().and_then(|running| running.delivered.front());
        let Some(Delivered { instance, content: DeliveredContent::StopSign(stop_sign), .. }) = front else {
            return Ok(());
        };
        let next = Configuration::after(stop_sign, *instance).unwrap();
        if next.id() > self.configuration().id() && instance.get() == self.agreement.len() as u64 + 1 {
            self.agreement.stop_sign();
            self.configurations.push(next);
        } else if !self.configurations.contains(&next) {
            return Err(format!("DIVERGENCE at {instance}: {stop_sign:?}"));
        }
        Ok(())
    }

    /// Returns the state with which a configuration begins, unless it is the first.
    pub fn initial_state(&self, configuration: &Configuration) -> Option<Checkpoint> {
        let instance = configuration.start();
        let digest = self.agreement.digest(instance)?;
        Some(Checkpoint { configuration: configuration.id(), instance, digest, promise: Ballot::NONE })
    }

    /// Moves a running replica to its next configuration, if that is decided. Its sessions and its reads carry over.
    pub fn enter_next(&mut self, at: usize) -> Result<(), String> {
        let next = self.configurations.get(self.replicas[at].configuration.id() as usize);
        let Some(next) = next.filter(|_| self.replicas[at].running.is_some()).cloned() else { return Ok(()) };
        let (checkpoint, options) = (self.initial_state(&next).unwrap(), self.options());
        let previous = std::mem::replace(&mut self.replicas[at].configuration, next);
        if !previous.has_member(replica(at)) && self.replicas[at].configuration.has_member(replica(at)) {
            // A removal raises the incarnation, and the new disk must be above that.
            self.replicas[at].incarnation += 1;
            return self.replace_disk(at);
        }
        self.replicas[at].switch_configuration(checkpoint, options);
        for peer in 0..self.plan.members {
            if let Some(session) = self.network.session(at, peer).map(SessionNumber::new) {
                let incarnation = self.replicas[peer].incarnation;
                self.event(at, Event::Connected { peer: replica(peer), session, incarnation })?;
            }
        }
        self.reads.waiting(at).into_iter().try_for_each(|read| self.event(at, Event::ReadArrived { read }))
    }
}
