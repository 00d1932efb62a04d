//! O2: any state that a peer will rely on is durable at the sender before the message is sent. Also, a replica with a
//! checkpoint from one ballot never votes in a lower one (rule 3).

use crate::disk::Disk;
use skink_replication::paxos::Message;

pub fn check_sent(message: &Message, disk: &Disk) -> Result<(), String> {
    let log = &disk.log;
    let covered = disk.checkpoint.map(|checkpoint| checkpoint.instance);
    if let Message::Promise { ballot, .. } | Message::Accepted { ballot, .. } = message
        && let Some(checkpoint) = disk.checkpoint.filter(|checkpoint| checkpoint.promise > *ballot)
    {
        return Err(format!("VOTE: for {ballot}, with a checkpoint from {}", checkpoint.promise));
    }
    match message {
        Message::Prepare { ballot, .. } | Message::Promise { ballot, .. } | Message::AcceptSync { ballot, .. } => {
            let raised = disk.checkpoint.map_or(log.promise, |checkpoint| checkpoint.promise.max(log.promise));
            if raised < *ballot {
                return Err(format!("O2: {ballot} is promised, on disk is {}", log.promise));
            }
        }
        Message::Accepted { ballot, accepted } => {
            // A higher round may since have overwritten the accepted entries.
            let end = log.end().max(covered.unwrap_or_default()).get() + u64::from(log.has_stop_sign);
            let is_there = end >= accepted.get() || log.accepted_round > *ballot;
            if log.accepted_round < *ballot || !is_there {
                return Err(format!("O2: {accepted} is accepted in {ballot}, on disk is {}", log.end()));
            }
        }
        _ => {}
    }
    Ok(())
}
