//! C2 of moves: a request that touches a slot that is not served has no effect.
//!
//! This file checks that a shard refuses exactly those commands. The model of [C4](super::c4) never gets them, so any
//! effect shows there, in a later reply, a read or a copy.

use super::c1::Owners;
use crate::shards::groups::Group;
use crate::shards::log::Applied;
use crate::shards::workload::is_not_served;
use skink_engine::command::{Action, DeliveryCommand, KeyspaceCommand};

pub fn check(shard: usize, Applied { command, reply, .. }: &Applied, owners: &Owners) -> Result<(), String> {
    // Pages and the reaper work on foreign slots, and deliveries return to frozen ones.
    let is_exempt = matches!(
        command.action,
        Action::Migrate(_)
            | Action::Keyspace(KeyspaceCommand::Reap { .. })
            | Action::Delivery(DeliveryCommand::Return { .. })
    );
    let serves = |group| owners.owner(group) == Some(shard) && (command.is_read_only() || !owners.is_frozen(group));
    let must_serve = is_exempt || Group::touched_by(command).into_iter().all(serves);
    if must_serve != is_not_served(reply) {
        return Ok(());
    }
    Err(format!("C2: shard {shard} answers {reply:?} to {command:?}"))
}
