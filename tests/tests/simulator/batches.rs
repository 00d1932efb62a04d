//! The batches that carry client commands. Each starts with a unique tag command, which identifies it wherever it
//! appears, regardless of its batch ID.

use crate::operations::ClientCommand;
use skink_engine::command::{Action, Command, Put, PutMode, StringCommand};
use std::collections::BTreeMap;

/// A batch's outcome, as reported to its proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// No outcome yet, or an uncertain one.
    Open,
    Answered,
    /// Refused: the batch has not executed and never will.
    Refused,
}

/// A submitted batch.
#[derive(Debug)]
pub struct Batch {
    pub commands: Vec<ClientCommand>,
    /// The operations in the batch, each with its number of commands.
    pub operations: Vec<(u64, usize)>,
    /// The machine that it was submitted to, and that machine's `life` at the time.
    pub at: usize,
    pub life: u64,
    pub proxy: u16,
    pub fate: Fate,
    /// Whether its proxy has received an outcome.
    pub is_told: bool,
}

/// All batches, by number.
#[derive(Debug, Default)]
pub struct Batches {
    last: u64,
    batches: BTreeMap<u64, Batch>,
}

const TAG: &[u8] = b"tag/";

/// Returns the tag command that identifies a batch.
fn tag(at: usize, proxy: u16, number: u64) -> ClientCommand {
    let key = format!("tag/{at}/{proxy}");
    ClientCommand::ordered(Command::from(Put::new(PutMode::Upsert, key, number.to_string())))
}

/// Returns the batch number in the tag of these commands.
pub fn batch_of(commands: &[Command]) -> Option<u64> {
    match &commands.first()?.action {
        Action::String(StringCommand::Put(put)) if put.key.starts_with(TAG) => {
            std::str::from_utf8(&put.value).ok()?.parse().ok()
        }
        _ => None,
    }
}

impl Batches {
    /// Returns the number of the last batch.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Creates a batch from these operations and returns its number.
    pub fn add(&mut self, at: usize, life: u64, proxy: u16, operations: Vec<(u64, Vec<ClientCommand>)>) -> u64 {
        self.last += 1;
        let mut commands = vec![tag(at, proxy, self.last)];
        let mut parts = Vec::new();
        for (operation, own) in operations {
            parts.push((operation, own.len()));
            commands.extend(own);
        }
        self.batches.insert(
            self.last,
            Batch { commands, operations: parts, at, life, proxy, fate: Fate::Open, is_told: false },
        );
        self.last
    }

    pub fn commands(&self, number: u64) -> Option<&[ClientCommand]> {
        self.batches.get(&number).map(|batch| &batch.commands[..])
    }

    /// Returns the position of an operation's first command in its batch.
    pub fn position(&self, number: u64, operation: u64) -> usize {
        let earlier = self.batches[&number].operations.iter().take_while(|(other, _)| *other != operation);
        1 + earlier.map(|(_, count)| count).sum::<usize>()
    }

    pub fn get_mut(&mut self, number: u64) -> Option<&mut Batch> {
        self.batches.get_mut(&number)
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, &Batch)> {
        self.batches.iter().map(|(number, batch)| (*number, batch))
    }
}
