//! O2: what a peer will rely on is on the sender's disk when it leaves, and stays there.

use crate::disk_log::{DiskLog, Round};
use skink_engine::position::LogPosition;
use skink_replication::paxos::{Envelope, Message};

/// A message leaves.
pub fn check_sent(envelope: &Envelope, log: &DiskLog) -> Result<(), String> {
    let of = envelope.configuration;
    match &envelope.message {
        Message::Prepare { ballot, .. } | Message::Promise { ballot, .. } | Message::AcceptSync { ballot, .. }
            if log.raised() < (of, *ballot) =>
        {
            return Err(format!("O2: {ballot} is promised, on disk is {:?}", log.promise));
        }
        Message::Accepted { ballot, accepted } => {
            // What was accepted in a lower round may have been overwritten by now.
            let is_there = log.last().max(log.floor()).max(log.base) >= *accepted || log.accepted_round > (of, *ballot);
            if log.accepted_round < (of, *ballot) || !is_there {
                return Err(format!("O2: {accepted} is accepted in {ballot}, on disk is {}", log.last()));
            }
        }
        // The leader has counted its own vote.
        Message::AcceptDecide { decided, .. } | Message::Decide { decided, .. }
            if log.last().max(log.floor()).max(log.base) < *decided =>
        {
            return Err(format!("O2: {decided} is said to be decided, on disk is {}", log.last()));
        }
        _ => {}
    }
    Ok(())
}

/// A start finds what had been durable: a promise, and a log up to a position.
pub fn check_kept((promise, end): (Round, LogPosition), log: &DiskLog) -> Result<(), String> {
    if log.raised() < promise {
        return Err(format!("O2: {promise:?} was promised, a start finds {:?}", log.raised()));
    }
    if log.end() < end {
        return Err(format!("O2: the log was durable up to {end}, a start finds it up to {}", log.end()));
    }
    Ok(())
}
