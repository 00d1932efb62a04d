//! Linearizable reads: a read's index is at least the highest instance executed on any replica when the read arrived.
//!
//! A missing confirmation rarely makes a read stale, so the messages are checked too: a leader releases an index only
//! if a quorum has named its current ballot since the read arrived, in a round or in the request for that read.

use skink_engine::position::Instance;
use skink_replication::paxos::{Ballot, Envelope, Message, Protocol, ReadId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug)]
struct Read {
    at: usize,
    executed: usize,
    /// The configurations and ballots that its requests named.
    named: BTreeSet<(u32, Ballot)>,
    is_released: bool,
}

#[derive(Debug, Default)]
pub struct Reads {
    next: u64,
    arrived: BTreeMap<ReadId, Read>,
    /// By configuration, ballot and follower: the last read that had arrived when the follower last confirmed a round.
    confirmed: BTreeMap<(u32, Ballot), BTreeMap<usize, u64>>,
    pub answered: u64,
    /// The number of reads that had a quorum only with their request.
    pub without_round: u64,
    /// Whether only a stale index is an error.
    pub allows_unconfirmed: bool,
}

impl Reads {
    /// Registers a read that arrives at a replica after `executed` entries have been executed.
    pub fn arrive(&mut self, at: usize, executed: usize) -> ReadId {
        self.next += 1;
        let read = ReadId::new(self.next);
        self.arrived.insert(read, Read { at, executed, named: BTreeSet::new(), is_released: false });
        read
    }

    /// Returns the unanswered reads of a replica.
    pub fn waiting(&self, at: usize) -> Vec<ReadId> {
        self.arrived.iter().filter(|(_, read)| read.at == at).map(|(id, _)| *id).collect()
    }

    /// Checks a message that replica `from` sends.
    pub fn sent(&mut self, from: usize, sender: &Protocol, envelope: &Envelope) -> Result<(), String> {
        match envelope.message {
            Message::Confirm { ballot, .. } => {
                self.confirmed.entry((envelope.configuration, ballot)).or_default().insert(from, self.next);
            }
            Message::ReadRequest { .. } if sender.is_silent() || !sender.is_member() => {
                return Err(format!("VOTE: {from} names a ballot although it does not vote"));
            }
            Message::ReadRequest { read, ballot } => {
                if let Some(read) = self.arrived.get_mut(&read) {
                    read.named.insert((envelope.configuration, ballot));
                }
            }
            Message::ReadAnswer { read, .. } => self.release(read, sender)?,
            _ => {}
        }
        Ok(())
    }

    fn release(&mut self, id: ReadId, leader: &Protocol) -> Result<(), String> {
        let Some(read) = self.arrived.get_mut(&id) else { return Ok(()) };
        let (ballot, majority) = ((leader.configuration().id(), leader.promise()), leader.configuration().majority());
        let followers = self.confirmed.entry(ballot).or_default().values().filter(|last| **last >= id.get()).count();
        let has_round = 1 + followers >= majority;
        read.is_released = true;
        self.without_round += u64::from(!has_round);
        match has_round || majority == 2 && read.named.contains(&ballot) || self.allows_unconfirmed {
            true => Ok(()),
            false => Err(format!("UNCONFIRMED: {id:?} is released after {followers} confirmations of {ballot:?}")),
        }
    }

    /// Checks the index that a read gets from its replica's `protocol`.
    pub fn answer(&mut self, id: ReadId, index: Instance, protocol: &Protocol) -> Result<(), String> {
        if let Some(read) = self.arrived.get_mut(&id).filter(|read| !read.is_released) {
            // No leader has answered a request for it, so it needs a round.
            read.named.clear();
            self.release(id, protocol)?;
        }
        let Read { executed, .. } = self.arrived.remove(&id).ok_or_else(|| format!("READ {id:?} answered twice"))?;
        self.answered += 1;
        if (index.get() as usize) < executed {
            return Err(format!("STALE: a read gets index {index}, {executed} were executed when it arrived"));
        }
        Ok(())
    }
}
