//! Redelivery loses no job: every pushed element is received, queued or held in a delivery, and none is held in the
//! end. A lost job never reappears, so it is enough to check the end of a run.

use crate::clients::INACTIVE;
use crate::process::QUEUE_PROXY;
use crate::queues::QUEUES;
use crate::reference::UNEXPIRED;
use crate::world::World;
use bytes::Bytes;
use skink_engine::command::family::delivery::RETURNED;
use skink_engine::command::family::list::{ListOperation, Side};
use skink_engine::command::{Action, DeliveryCommand, ListCommand, Reply};
use skink_engine::key::Space;
use skink_engine::testing::model::Model;
use std::collections::BTreeSet;

/// What a run did with jobs.
#[derive(Debug, Clone, Copy, Default)]
pub struct Jobs {
    pub taken: u64,
    pub returned: u64,
    /// See [`crate::queues::Queues::dropped_after_incident`].
    pub dropped_after_incident: u64,
}

/// Returns the job in a pop's reply.
pub fn job_of(reply: &Reply) -> Option<Bytes> {
    let Reply::Array(parts) = reply else { return None };
    let [_, Reply::Bytes(job)] = &parts[..] else { return None };
    Some(job.clone())
}

/// Returns the jobs in all queues.
pub fn queued(model: &Model) -> Vec<Bytes> {
    let mut model = Model::from(model.entries().clone());
    let pop = ListCommand::PopFirst { keys: QUEUES.map(Bytes::from).into(), side: Side::Right, count: None }.into();
    std::iter::from_fn(|| job_of(&model.execute(&pop, UNEXPIRED))).collect()
}

/// Returns the number of open deliveries.
pub fn held(model: &Model) -> usize {
    model.visible(Space::DELIVERIES, 0).count()
}

/// Checks the end of a run.
pub fn check(world: &World) -> Result<Jobs, String> {
    let model = world.reference.model();
    if held(model) > 0 {
        return Err(format!("STUCK: {} deliveries are neither confirmed nor returned", held(model)));
    }
    let mut jobs = Jobs { dropped_after_incident: world.queues.dropped_after_incident, ..Jobs::default() };
    let (mut pushed, mut accounted) = (BTreeSet::new(), world.queues.received.clone());
    accounted.extend(queued(model));
    for (number, batch) in world.batches.iter().filter(|(_, batch)| batch.proxy == QUEUE_PROXY) {
        let Some(executed) = world.reference.executed(number) else { continue };
        for (local, reply) in batch.commands.iter().zip(&executed.replies).filter(|(_, reply)| **reply != INACTIVE) {
            match (&local.command.action, job_of(reply)) {
                (Action::List(ListCommand::One { operation: ListOperation::Push { elements, .. }, .. }), _) => {
                    pushed.extend(elements.iter().cloned());
                }
                (Action::Delivery(DeliveryCommand::Take { .. }), Some(_)) => jobs.taken += 1,
                (Action::Delivery(DeliveryCommand::Return { .. }), _) => jobs.returned += u64::from(*reply == RETURNED),
                _ => {}
            }
        }
    }
    match pushed.difference(&accounted).next() {
        Some(job) => Err(format!("JOBS: {job:?} was pushed, but is neither received nor queued")),
        None => Ok(jobs),
    }
}
