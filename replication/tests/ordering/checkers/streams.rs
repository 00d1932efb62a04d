//! Checks a leader's messages to one follower within one session and ballot. No sync retracts entries sent before it,
//! undecided entries stay within the limit (both rule 10), and unrequested syncs do not repeat (rule 8).

use skink_replication::paxos::{Ballot, Envelope, Message};
use std::collections::BTreeMap;

/// Syncs allowed without a Prepare in their session: one for a promise from the previous session, and one for its
/// repetition.
const UNPREPARED_SYNCS: u64 = 2;

#[derive(Debug, Default)]
struct Stream {
    /// The last instance sent; unknown before the first sync.
    end: Option<u64>,
    prepares: u64,
    syncs: u64,
}

/// The streams, keyed by sender, session, configuration and ballot.
#[derive(Debug, Default)]
pub struct Streams(BTreeMap<(usize, u64, u32, Ballot), Stream>);

impl Streams {
    /// Checks a message from a replica that may have up to `room` undecided entries.
    pub fn sent(&mut self, from: usize, envelope: &Envelope, room: u64) -> Result<(), String> {
        let key = |ballot: &Ballot| (from, envelope.session.get(), envelope.configuration, *ballot);
        match &envelope.message {
            Message::Prepare { ballot, .. } => self.0.entry(key(ballot)).or_default().prepares += 1,
            Message::AcceptSync { ballot, sync, .. } => {
                let stream = self.0.entry(key(ballot)).or_default();
                let end = sync.start().get() + sync.entries.len() as u64;
                if let Some(sent) = stream.end.replace(end).filter(|sent| *sent > end) {
                    return Err(format!("HOLE: a sync ends at {end}, behind entries up to {sent}"));
                }
                stream.syncs += 1;
                if stream.syncs > stream.prepares + UNPREPARED_SYNCS {
                    return Err(format!("RESYNC: {} syncs for {} Prepares", stream.syncs, stream.prepares));
                }
            }
            Message::AcceptDecide { ballot, decided, entries, .. } => {
                let Some(end) = self.0.get_mut(&key(ballot)).and_then(|stream| stream.end.as_mut()) else {
                    return Ok(());
                };
                *end += entries.len() as u64;
                if *end > decided.get() + room {
                    return Err(format!("FLOOD: {end} is proposed while {decided} is decided"));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
