//! O2: anything that a peer will rely on is durable on the sender's disk before it is sent, and stays durable.

use crate::disk_log::{DiskLog, Round};
use skink_engine::position::LogPosition;
use skink_replication::paxos::{Envelope, Message};

/// Checks an outgoing message against the sender's durable WAL.
pub fn check_sent(envelope: &Envelope, log: &DiskLog) -> Result<(), String> {
    let of = envelope.configuration;
    match &envelope.message {
        Message::Prepare { ballot, .. } | Message::Promise { ballot, .. } | Message::AcceptSync { ballot, .. }
            if log.raised() < (of, *ballot) =>
        {
            return Err(format!("O2: {ballot} was promised, but the disk has {:?}", log.promise));
        }
        Message::Accepted { ballot, accepted } => {
            // Entries accepted in a lower round may have been overwritten since.
            let is_there = log.last().max(log.floor()).max(log.base) >= *accepted || log.accepted_round > (of, *ballot);
            if log.accepted_round < (of, *ballot) || !is_there {
                return Err(format!("O2: {accepted} was accepted in {ballot}, but the disk has {}", log.last()));
            }
        }
        // The leader has counted its own vote.
        Message::AcceptDecide { decided, .. } | Message::Decide { decided, .. }
            if log.last().max(log.floor()).max(log.base) < *decided =>
        {
            return Err(format!("O2: {decided} was announced as decided, but the disk has {}", log.last()));
        }
        _ => {}
    }
    Ok(())
}

/// Checks that a restart finds the promise that was durable before.
pub fn check_promise_kept(promise: Round, log: &DiskLog) -> Result<(), String> {
    if log.raised() < promise {
        return Err(format!("O2: {promise:?} was promised, but the restart found {:?}", log.raised()));
    }
    Ok(())
}

/// Checks that a restart finds the WAL up to the position that was durable before.
pub fn check_end_kept(end: LogPosition, found: LogPosition) -> Result<(), String> {
    if found < end {
        return Err(format!("O2: the WAL was durable up to {end}, but ends at {found} after the restart"));
    }
    Ok(())
}
