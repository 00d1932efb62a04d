//! Published messages and keyspace notifications: a replica releases those of the reference log, once and in order,
//! except in the gaps that it announces. It announces one only for state that comes from another replica, or for the
//! events of writes that it has executed out of order.

use crate::world::World;
use skink_engine::command::{Action, Command, Message, Publish, Reply, Transaction};
use skink_engine::position::Instance;
use skink_replication::paxos::Rules;

/// Adds messages to some of the transactions, and replaces some of the other commands with one.
pub fn mixed_in(command: Command, number: u64) -> Command {
    let message = |channel: &'static str| {
        Command::from(Publish { channel: channel.into(), message: number.to_string().into(), is_sharded: false })
    };
    match command.action {
        Action::Transaction(it) if number.is_multiple_of(2) => {
            Transaction { commands: [vec![message("first")], it.commands, vec![message("last")]].concat(), ..it }.into()
        }
        _ if number.is_multiple_of(8) => message("alone"),
        _ => command,
    }
}

/// Returns the messages of a command to which the model gives this reply.
pub fn published<'a>(command: &'a Command, reply: &Reply) -> impl Iterator<Item = Publish> + use<'a> {
    let has_committed = !reply.is_failure() && *reply != Reply::Aborted;
    command.messages().filter(move |_| has_committed).cloned()
}

/// Takes a replica's next messages and checks them. The reference log must cover what the replica has executed.
pub fn check(world: &mut World, at: usize) -> Result<(), String> {
    let Some(process) = &mut world.machines[at].process else { return Ok(()) };
    let (published, executed) = (process.node.take_published(), process.node.executed());
    let after = process.released.max(published.gap.unwrap_or_default());
    process.released = after.max(executed);
    // An injected bug is meant for another checker.
    if world.plan.bug.is_some() || world.plan.rules != Rules::default() {
        return Ok(());
    }
    if process.node.horizon() < process.released.max(process.node.last_out_of_order()) {
        return Err(format!("MESSAGES: a subscription at {at} would begin before what it has executed"));
    }
    let out_of_order = if world.plan.notifications { process.node.last_out_of_order() } else { Instance::ZERO };
    if published.gap.is_some_and(|gap| gap > process.came_with.max(out_of_order) && process.node.is_in_order()) {
        return Err(format!("MESSAGES: {at} announces a gap up to {after} without having skipped anything"));
    }
    let all = world.reference.messages();
    let [start, end] = [after, process.released].map(|last| all.partition_point(|(instance, _)| *instance <= last));
    if published.messages == all[start..end] {
        world.events += published.messages.iter().filter(|(_, message)| matches!(message, Message::Event(_))).count();
        return Ok(());
    }
    Err(format!("MESSAGES: from {after} to {executed}, {at} releases {published:?} instead of {:?}", &all[start..end]))
}
