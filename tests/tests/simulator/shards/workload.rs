//! The clients of a shard. They send the usual requests, as far as those stay within one [group](Group), whichever
//! shard has it. A client of the other shard repeats a request that is not served.

use super::groups::Group;
use crate::operations::{ClientCommand, Request, mostly_overwriting, random_request};
use crate::random::Random;
use crate::random_commands::{PREFIX, RandomCommands};
use crate::world::World;
use bytes::Bytes;
use skink_engine::command::family::hash::{HashOperation, Parts};
use skink_engine::command::{Command, CommandError, Expiry, HashCommand, Put, PutMode, Reply, StringCommand};
use skink_engine::testing::model::Model;
use skink_engine::testing::state::Records;
use std::collections::VecDeque;

/// The most requests that wait for a client.
const MAX_REDIRECTED: usize = 8;

/// The requests that pass between the shards' clients.
#[derive(Debug, Default)]
pub struct Redirects {
    /// Those that this shard has not served.
    pub outgoing: Vec<Request>,
    incoming: VecDeque<Request>,
}

impl Redirects {
    pub fn receive(&mut self, requests: Vec<Request>) {
        self.incoming.extend(requests);
        self.incoming.truncate(MAX_REDIRECTED);
    }
}

pub fn is_not_served(reply: &Reply) -> bool {
    matches!(reply, Reply::Failed(CommandError::NotServed(_)))
}

/// Generates a command for a script.
pub fn script_command(random: &mut Random, number: u64) -> Command {
    let known = Model::default();
    let mut commands = std::iter::repeat_with(|| RandomCommands::new(random, &known, number).command());
    commands.find(|command| Group::of_command(command) == Some(Group::ASSORTED)).unwrap()
}

/// Writes or reads a key or a field that expires within the time of a move.
fn on_expiring(random: &mut Random, number: u64) -> Request {
    let (expiry, value) = (Expiry::InMs(random.between(1, 200) as i64), Bytes::from(number.to_string()));
    let (key, field) = (Bytes::from(format!("{PREFIX}{}", random.below(6))), format!("field-{}", random.below(8)));
    let on_hash = |operation| Command::from(HashCommand { key: "h0".into(), operation });
    let command = match random.below(6) {
        0 | 1 => Put { expiry, ..Put::new(PutMode::Upsert, key, value) }.into(),
        2 => StringCommand::Read { key }.into(),
        3 => on_hash(HashOperation::GetAll(Parts::Both)),
        _ => {
            on_hash(HashOperation::SetExpiring { entries: vec![(field.into(), value)], expiry, mode: PutMode::Upsert })
        }
    };
    Request { tracked: None, commands: vec![ClientCommand::ordered(command)] }
}

/// Overwrites two keys blindly, or reads one. A recovering replica answers such a read from the unexecuted write.
fn on_pair(random: &mut Random, number: u64) -> Request {
    let [key, other] = [(); 2].map(|()| Bytes::from(format!("pair/{}", random.below(6))));
    let entries = [key.clone(), other].map(|key| (key, number.to_string().into())).into();
    let command = match random.percent(50) {
        true => StringCommand::Read { key },
        false => StringCommand::PutMany { entries, only_if_none_exists: false },
    };
    Request { tracked: None, commands: vec![ClientCommand::ordered(command.into())] }
}

impl World {
    /// Returns a client's next request.
    pub fn shard_request(&mut self, number: u64) -> Request {
        if self.random.workload.percent(50)
            && let Some(request) = self.redirects.incoming.pop_front()
        {
            return request;
        }
        if self.plan.overwrites && self.random.workload.percent(75) {
            return on_pair(&mut self.random.workload, 16 * number);
        }
        let (generate, known): (fn(&mut Random, &Model, u64) -> Request, _) = match self.random.workload.below(100) {
            0..25 => (crate::collections::request, self.known_collections()),
            25..55 => (mostly_overwriting, Model::default()),
            55..65 => return on_expiring(&mut self.random.workload, 16 * number),
            _ => (random_request, Model::default()),
        };
        loop {
            // The generators choose some kinds of request by their number.
            let number = 16 * number + self.random.workload.below(16);
            let request = generate(&mut self.random.workload, &known, number);
            let mut groups = request.commands.iter().map(|local| Group::of_command(&local.command));
            let first = groups.next().flatten().filter(|group| *group != Group::REST);
            if first.is_some() && groups.all(|group| group == first) {
                return request;
            }
        }
    }

    /// Returns the heads of the collections, from which their generator takes only the types.
    fn known_collections(&self) -> Model {
        let heads = self.reference.shard().state().entries().iter().filter(|(key, _)| key.name.len() == 2);
        heads.map(|(key, record)| (key.clone(), record.clone())).collect::<Records>().into()
    }
}
