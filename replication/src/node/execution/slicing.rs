//! A replay of the own log leaves out commands that are [dead](crate::slice).
//!
//! ```text
//! executed | ............. a slice ............. | a marker, or what came since the start
//!            <-- 1. read from its end, piece by piece: what is dead? Nothing is executed in order
//!            --> 2. executed, with a command that does nothing in the place of each dead one
//! ```
//!
//! In the second step the state is that of no instance, as with execution ahead: there is no cut (R3), and every read sees at least the
//! slice's end. There, the state is that of executing everything (E1).

use super::super::Node;
use super::super::burst::Burst;
use crate::batch::LocalCommand;
use crate::header::{Content, Digests, Header, KeyDigests};
use crate::identity::Verdict;
use crate::paxos::DeliveredContent;
use crate::read_ahead::OldBatch;
use crate::slice::{self, Slicer};
use skink_engine::command::Command;
use skink_engine::error::Fault;
use skink_engine::evaluate::Context;
use skink_engine::log::BodyReader;
use skink_engine::position::{Instance, LogPosition};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Batches of a slice, at most: their headers are looked at in one turn.
const MAX_BATCHES: usize = 1 << 15;
/// Bytes of the log in a piece, about. A piece is read from its start, as the system reads ahead in that direction.
const PIECE_LEN: u64 = 4 << 20;
/// Keys in a piece, about.
const PIECE_KEYS: usize = 4096;
/// Bytes of commands of a piece beyond which the search ends: compressed ones can be many.
const MAX_PIECE_BYTES: usize = 64 << 20;
/// Commands after which the search ends if most of them are not blind: next to nothing is dead then.
const PROBE: u64 = 4096;

/// A batch of a slice.
struct Old {
    instance: Instance,
    header: Arc<Header>,
    position: LogPosition,
    time_ms: u64,
    /// Whether it is the last one of its piece.
    ends_piece: bool,
}

impl Old {
    fn keys(&self) -> Option<&KeyDigests> {
        match &self.header.content {
            Content::Commands { digests: Digests::Keys(keys), .. } => Some(keys),
            _ => None,
        }
    }
}

/// For each batch that has dead commands, which of them are.
type Dead = BTreeMap<Instance, Box<[bool]>>;

/// The first step.
struct Search {
    /// In the order in which they are read.
    batches: Vec<Old>,
    /// How many of them were asked for, and were read.
    asked: usize,
    read: usize,
    /// The commands of those that were read last, up to the end of their piece, and their bytes.
    piece: Vec<Vec<LocalCommand>>,
    piece_bytes: usize,
    slicer: Slicer,
    dead: Dead,
    /// Commands that were looked at, and how many of them are blind.
    commands: u64,
    blind: u64,
    /// Bytes of those that are live.
    live_bytes: u64,
}

impl Search {
    fn new(mut batches: Vec<Old>, slicer: Slicer) -> Search {
        batches.reverse();
        let mut rest = &mut batches[..];
        while let Some(newest) = rest.first().map(|old| old.position) {
            let mut keys = 0;
            let is_within = |old: &&Old| {
                let had_room = keys < PIECE_KEYS;
                keys += old.keys().map_or(1, KeyDigests::len);
                had_room && newest.get().abs_diff(old.position.get()) < PIECE_LEN
            };
            let len = rest.iter().take_while(is_within).count();
            let (piece, older) = rest.split_at_mut(len);
            piece[0].ends_piece = true;
            piece.reverse();
            rest = older;
        }
        let (piece, dead) = (Vec::new(), Dead::new());
        Search { batches, asked: 0, read: 0, piece, piece_bytes: 0, slicer, dead, commands: 0, blind: 0, live_bytes: 0 }
    }

    fn is_over(&self) -> bool {
        let is_in_vain = self.commands >= PROBE && 2 * self.blind < self.commands;
        self.read == self.batches.len() || is_in_vain || self.piece_bytes > MAX_PIECE_BYTES
    }

    /// Bytes that executing the slice may take on the disk, about: what is live, or was not looked at, and its copies by compaction.
    fn room(&self) -> u64 {
        let payload_len = |old: &Old| old.header.payload_len();
        2 * (self.live_bytes + self.batches[self.read - self.piece.len()..].iter().map(payload_len).sum::<u64>())
    }

    /// Takes the commands of the next batch; how many bytes they are.
    fn add(&mut self, commands: Vec<LocalCommand>, max_value_len: usize) -> usize {
        let bytes = commands.iter().map(|local| local.command.size()).sum();
        self.piece_bytes += bytes;
        self.piece.push(commands);
        self.read += 1;
        if self.batches[self.read - 1].ends_piece {
            for (old, commands) in self.batches[..self.read].iter().rev().zip(self.piece.drain(..).rev()) {
                let mut dead = vec![false; commands.len()];
                for (index, LocalCommand { command, .. }) in commands.iter().enumerate().rev() {
                    let revision = old.instance.revision(index as u16);
                    dead[index] =
                        !self.slicer.is_live(command, Context { revision, now_ms: old.time_ms, max_value_len });
                    self.live_bytes += if dead[index] { 0 } else { command.size() as u64 };
                    self.blind += u64::from(command.is_blind());
                }
                self.commands += commands.len() as u64;
                if dead.contains(&true) {
                    self.dead.insert(old.instance, dead.into());
                }
            }
            self.piece_bytes = 0;
        }
        bytes
    }
}

/// Where slicing stands.
#[derive(Default)]
pub(in crate::node) struct Slicing {
    /// Up to here it is settled what belongs to a slice.
    looked: Instance,
    search: Option<Search>,
    /// The last instance of the slice that is being executed, or was.
    end: Instance,
    dead: Dead,
    /// Commands that were found dead since the start.
    found: u64,
}

impl Slicing {
    pub(in crate::node) fn end(&self) -> Instance {
        self.end
    }

    pub(in crate::node) fn found(&self) -> u64 {
        self.found
    }

    /// Whether the payload of a batch is not needed.
    pub(super) fn is_all_dead(&self, instance: Instance) -> bool {
        self.dead.get(&instance).is_some_and(|dead| !dead.contains(&false))
    }

    /// What is executed in the place of a batch whose payload is not needed, as a whole.
    pub(in crate::node) fn in_place_of_all(&self, instance: Instance) -> Option<Vec<LocalCommand>> {
        self.is_all_dead(instance).then(|| vec![nothing()])
    }

    /// The same, command by command.
    pub(in crate::node) fn in_place_of_each(&self, instance: Instance) -> Option<Vec<LocalCommand>> {
        let dead = self.dead.get(&instance).filter(|_| self.is_all_dead(instance))?;
        Some(vec![nothing(); dead.len()])
    }

    /// The commands of a batch as they are executed. The others keep their places, of which their revisions are made.
    pub(in crate::node) fn live(&self, instance: Instance, mut commands: Vec<LocalCommand>) -> Vec<LocalCommand> {
        let dead = self.dead.get(&instance).into_iter().flatten();
        commands.iter_mut().zip(dead).filter(|(_, is_dead)| **is_dead).for_each(|(local, _)| *local = nothing());
        commands
    }
}

fn nothing() -> LocalCommand {
    LocalCommand { command: Command::Exists { keys: Vec::new() }, is_ordered: true }
}

impl super::Execution {
    /// Another state takes the place of this one, or of what it lacks.
    pub(super) fn stop_slicing(&mut self) {
        if let (Some(_), Some(ahead)) = (&self.slicing.search, &mut self.ahead) {
            ahead.end();
        }
        self.slicing = Slicing { found: self.slicing.found, ..Slicing::default() };
    }

    pub(super) fn is_searching(&self) -> bool {
        self.slicing.search.is_some()
    }
}

impl Node {
    /// Looks for dead commands among the next old ones, as far as one turn goes; whether execution in order waits for that.
    pub(super) fn slice(&mut self, reader: &mut BodyReader<'_>) -> Result<bool, Fault> {
        if self.executed() >= self.execution.slicing.end {
            self.execution.slicing.dead.clear();
        }
        let Some(mut search) = self.execution.slicing.search.take().or_else(|| self.begin_search()) else {
            return Ok(false);
        };
        self.is_stirred = true;
        if !self.search(&mut search, reader)? {
            self.execution.slicing.search = Some(search);
            return Ok(true);
        }
        self.end_read_ahead();
        // Who reads several keys just now must find the state of an instance. And no checkpoint can make room before the slice's end.
        if !search.dead.is_empty() && !self.execution.early.is_seen() && self.engine.has_room_for(search.room()) {
            let dead = search.dead.values().flatten().filter(|is_dead| **is_dead).count() as u64;
            let slicing = &mut self.execution.slicing;
            (slicing.end, slicing.dead) = (slicing.looked, search.dead);
            slicing.found += dead;
            tracing::info!(of = search.commands, dead, "old commands that were written over are left out");
            // A dead command must not be executed behind one that was left out.
            self.unload_beyond(0);
        }
        Ok(false)
    }

    fn begin_search(&mut self) -> Option<Search> {
        let execution = &self.execution;
        let is_due = self.executed() >= execution.slicing.looked && self.executed() < self.old && execution.goes_on();
        if !is_due || !self.options.recovery.slices() || execution.is_within_a_batch() || !self.is_behind() {
            return None;
        }
        let (last, batches) = self.next_slice();
        self.execution.slicing.looked = last;
        let keys = batches.iter().filter_map(Old::keys);
        if batches.len() <= self.options.early_lag || !slice::repeat(keys, self.options.slice_repeats) {
            return None;
        }
        self.end_read_ahead();
        Some(Search::new(batches, Slicer::new(self.engine.format().shape.seed)))
    }

    /// The next batches, as far as they are in the log, nobody waits for their replies, and no cut is among them; and the last instance of that.
    fn next_slice(&self) -> (Instance, Vec<Old>) {
        let (mut ahead, mut batches) = (self.execution.progress.clone(), Vec::new());
        let last = self.old.min(self.protocol.deliverable());
        for next in self.execution.delivered.iter().take(MAX_BATCHES).take_while(|next| next.instance <= last) {
            let DeliveredContent::Header { header, payload } = &next.content else { break };
            let Some(position) = payload.filter(|position| self.log.is_written(*position)) else { break };
            if self.batches.get(&header.id).is_some() {
                break;
            }
            // O3: a batch that comes twice writes once.
            if let (time_ms, Verdict::Execute) = ahead.deliver(next.instance, header) {
                let (instance, header) = (next.instance, Arc::clone(header));
                batches.push(Old { instance, header, position, time_ms, ends_piece: false });
            }
        }
        (ahead.instance, batches)
    }

    /// Goes on with a search; whether it is over. What it has found holds, wherever it ends.
    fn search(&mut self, search: &mut Search, reader: &mut BodyReader<'_>) -> Result<bool, Fault> {
        if let Some(ahead) = self.execution.ahead.as_mut().filter(|ahead| ahead.has_room()) {
            let next = search.batches.iter().zip(1..).skip(search.asked.max(search.read)).take(ahead.room());
            let wanted: Vec<OldBatch> = next
                .map(|(old, number)| OldBatch { number, header: Arc::clone(&old.header), position: old.position })
                .collect();
            if let Some(last) = wanted.last().map(|last| last.number) {
                search.asked = last as usize;
                ahead.ask(last, wanted);
            }
        }
        let max_value_len = self.engine.format().shape.max_value_len as usize;
        let mut burst = Burst::default();
        while !search.is_over() && !burst.is_over() {
            let old = &search.batches[search.read];
            let commands = match self.execution.ahead.as_mut().and_then(|ahead| ahead.take(search.read as u64 + 1)) {
                Some(commands) => commands,
                None => match self.commands_at(&old.header, Some(old.position), reader) {
                    Ok(Some(commands)) => commands,
                    // Execution meets the same, and knows what to do.
                    Ok(None) | Err(Fault::Corrupt { .. }) => return Ok(true),
                    Err(fault) => return Err(fault),
                },
            };
            burst.add(1, commands.len() as u64, search.add(commands, max_value_len));
        }
        Ok(search.is_over())
    }

    fn end_read_ahead(&mut self) {
        if let Some(ahead) = &mut self.execution.ahead {
            ahead.end();
        }
    }
}
