//! Executing commands: lock what a command touches, evaluate it, make room, apply its effects.

use super::Engine;
use super::view::Locked;
use crate::command::{Command, Footprint, Reply};
use crate::error::Fault;
use crate::evaluate::{Context, Effect, Effects, ReadTime, Stored, evaluate, read_beside};
use crate::key::SegmentId;
use crate::position::{Instance, Revision};
use crate::segment::{Content, Installed, record_len};
use smallvec::SmallVec;
use std::cell::RefCell;
use std::sync::atomic::Ordering;

impl Engine {
    /// Executes a command: wholly, or, where it answers with a fault, not at all.
    ///
    /// Commands that touch the same keys must be executed in the order of their revisions (E1); others may run at
    /// the same time. For an exception see [`Engine::note_ahead`].
    ///
    /// # Errors
    /// A full disk: try again when there is room. Damage or a failed disk: the state must not be used further for
    /// writes.
    pub fn execute(&self, command: &Command, context: Context) -> Result<Reply, Fault> {
        if matches!(command, Command::Count) {
            return Ok(Reply::Integer(i64::try_from(self.key_count()).unwrap_or(i64::MAX)));
        }
        let mut locked = self.lock_for(command)?;
        let mut outcome = evaluate(command, &locked, context)?;
        if context.revision.instance().get() < self.ahead.load(Ordering::Relaxed) && command.is_blind() {
            outcome.effects = without_older(outcome.effects, &locked, context.revision)?;
        }
        if !outcome.effects.is_empty() {
            self.apply(&mut locked, &outcome.effects, context.revision)?;
        }
        Ok(outcome.reply)
    }

    /// Executes a command that only reads, beside the order; `None` if it met a version that is [in doubt](ReadTime::doubts).
    ///
    /// # Errors
    /// Damage, or a failed disk.
    ///
    /// # Panics
    /// If the command writes.
    pub fn read_beside(&self, command: &Command, time: ReadTime) -> Result<Option<Reply>, Fault> {
        read_beside(command, &self.lock_for(command)?, time, self.format().shape.max_value_len as usize)
    }

    /// Something of this instance is about to be executed ahead of order. [Blind](Command::is_blind) commands of earlier instances may follow it on the
    /// same keys: they leave newer versions as they are (Thomas' write rule).
    pub fn note_ahead(&self, instance: Instance) {
        self.ahead.fetch_max(instance.get(), Ordering::Relaxed);
    }

    /// Reads one key without copying: `f` gets its version as of `now_ms`.
    ///
    /// # Errors
    /// Damage, or a failed disk.
    #[inline]
    pub fn read<T>(&self, key: &[u8], now_ms: u64, f: impl FnOnce(Option<Stored<'_>>) -> T) -> Result<T, Fault> {
        let hash = self.hash(key);
        let guard = self.lock_segment(hash.segment(self.place.segments).index())?;
        let stored = guard.installed().stored(hash, key)?;
        Ok(f(stored.filter(|stored| stored.is_visible_at(now_ms))))
    }

    /// Bytes of a key's value, expired or not, which is not read; 0 where there is none, or it is damaged. Where somebody has its
    /// segment for long, the most that it can be.
    pub fn value_len(&self, key: &[u8]) -> usize {
        let hash = self.hash(key);
        let segment = &self.segments[hash.segment(self.place.segments).index()];
        let Ok(guard) = segment.lock_soon(&self.place) else { return 0 };
        let Some(guard) = guard else { return self.format().shape.max_value_len as usize };
        guard.installed().newest(hash, key).ok().flatten().map_or(0, |record| record.head.value_len as usize)
    }

    /// The revision of a key's version, expired or removed ones too; `None` where there is none, or it can't be told.
    pub fn revision_of(&self, key: &[u8]) -> Option<Revision> {
        let hash = self.hash(key);
        let guard = self.lock_segment(hash.segment(self.place.segments).index()).ok()?;
        Some(guard.installed().newest(hash, key).ok()??.head.revision)
    }

    fn lock_for(&self, command: &Command) -> Result<Locked<'_>, Fault> {
        let mut needed: SmallVec<[SegmentId; 4]> = SmallVec::new();
        let mut last = None;
        let footprint = command.footprint(&mut |key, _| {
            let hash = self.hash(key);
            last = Some(hash);
            needed.push(hash.segment(self.place.segments));
        });
        let mut guards = SmallVec::new();
        match footprint {
            Footprint::Keys => {
                needed.sort_unstable();
                needed.dedup();
                if let (&[id], Some(hash)) = (needed.as_slice(), last) {
                    let guard = self.lock_segment(id.index())?;
                    // It comes while the command is looked at.
                    if let Some(slot) = guard.installed().slot_of(hash) {
                        slot.ask();
                    }
                    guards.push(guard);
                } else {
                    for id in needed {
                        guards.push(self.lock_segment(id.index())?);
                    }
                }
            }
            Footprint::Everything => {
                let needs_key_order = needs_key_order(command);
                for index in 0..self.segments.len() {
                    let mut guard = self.lock_segment(index)?;
                    if needs_key_order {
                        guard.installed_mut().sort()?;
                    }
                    guards.push(guard);
                }
            }
        }
        Ok(Locked { guards, seed: self.place.seed, segments: self.place.segments, checked: RefCell::default() })
    }

    fn apply(&self, locked: &mut Locked<'_>, effects: &Effects, revision: Revision) -> Result<(), Fault> {
        let mut rest = &effects[..];
        // The one fault that can happen is met before anything changes.
        match effects.as_slice() {
            [Effect::Flush, after @ ..] => {
                let room = room_for(locked, after);
                self.flush(locked, &room)?;
                self.begins_at(revision.instance());
                rest = after;
            }
            [one @ (Effect::Put { key, .. } | Effect::Delete { key })] => {
                let hash = locked.hash(key);
                locked.guard_mut(hash).installed_mut().reserve(effect_len(one))?;
            }
            many => {
                let sums = room_for(locked, many);
                for (guard, sum) in locked.guards.iter_mut().zip(sums).filter(|(_, sum)| *sum > 0) {
                    guard.installed_mut().reserve(sum)?;
                }
            }
        }
        for effect in rest {
            let (key, content) = match effect {
                Effect::Put { key, value, expires_at_ms } => {
                    (key, Content { value: Some(value), revision, expires_at_ms: *expires_at_ms })
                }
                Effect::Delete { key } => (key, Content { value: None, revision, expires_at_ms: 0 }),
                Effect::Flush => unreachable!("a flush comes first"),
            };
            let hash = locked.hash(key);
            locked.guard_mut(hash).append(hash, key, &content)?;
        }
        Ok(())
    }

    /// Empties every segment: each goes on with a new generation, whose file is made by its first write.
    fn flush(&self, locked: &mut Locked<'_>, room_for_rest: &[u64]) -> Result<(), Fault> {
        let no_cut = self.layout.lock();
        let generation = self.new_generation()?;
        let mut new: Vec<Installed> = Vec::with_capacity(locked.guards.len());
        for (guard, &len) in locked.guards.iter().zip(room_for_rest) {
            let mut installed = Installed::empty(&self.place, guard.id(), generation);
            // What follows in the same transaction must not fail either.
            let room = if len > 0 { installed.reserve(len) } else { Ok(()) };
            new.push(installed);
            if let Err(fault) = room {
                // Files of a refused flush would make a full disk fuller.
                for begun in &new {
                    let path = self.place.segment_path(begun.id(), begun.generation());
                    crate::files::remove_gently(self.environment.disk.as_ref(), &path)?;
                }
                return Err(fault);
            }
        }
        let (mut replaced, mut unnamed) = (Vec::with_capacity(locked.guards.len()), Vec::new());
        for (guard, new) in locked.guards.iter_mut().zip(new) {
            let (old, length) = (guard.installed().generation(), guard.installed().length());
            let is_pinned = self.pins.need(guard.id().index(), old);
            let is_named = guard.frozen() > 0 && old.0 < self.first_unnamed.load(Ordering::Relaxed);
            replaced.push(guard.replace(new, is_pinned));
            let (file, image) = (self.place.segment_path(guard.id(), old), self.place.image_path(guard.id(), old));
            if is_named {
                let mut garbage = self.garbage.lock();
                garbage.push(file, length);
                garbage.push(image, 0);
            } else if length > 0 {
                unnamed.extend([file, image]);
            }
        }
        drop(no_cut);
        // What is mapped is not removed in steps.
        drop(replaced);
        self.flushed.lock().extend(unnamed);
        Ok(())
    }
}

/// To sort the keys that came since the images were made reads all of them.
fn needs_key_order(command: &Command) -> bool {
    match command {
        Command::Transaction(transaction) => transaction.commands.iter().any(needs_key_order),
        _ => matches!(command, Command::ReadRange(_) | Command::CountRange(_)),
    }
}

/// The effects of a command, but for puts of keys that have a newer version.
fn without_older(effects: Effects, locked: &Locked<'_>, revision: Revision) -> Result<Effects, Fault> {
    let mut left = Effects::new();
    for effect in effects {
        if let Effect::Put { key, .. } = &effect {
            let hash = locked.hash(key);
            if locked.guard(hash).installed().newest(hash, key)?.is_some_and(|it| it.head.revision > revision) {
                continue;
            }
        }
        left.push(effect);
    }
    Ok(left)
}

fn effect_len(effect: &Effect) -> u64 {
    match effect {
        Effect::Put { key, value, .. } => record_len(key.len(), value.len()),
        Effect::Delete { key } => record_len(key.len(), 0),
        Effect::Flush => 0,
    }
}

/// Bytes that effects append to each of the locked segments: reserving is not cumulative.
fn room_for(locked: &Locked<'_>, effects: &[Effect]) -> Vec<u64> {
    let mut sums = vec![0_u64; locked.guards.len()];
    for effect in effects {
        let (Effect::Put { key, .. } | Effect::Delete { key }) = effect else { continue };
        let id = locked.guard(locked.hash(key)).id();
        if let Ok(position) = locked.guards.binary_search_by_key(&id, |guard| guard.id()) {
            sums[position] += effect_len(effect);
        }
    }
    sums
}
