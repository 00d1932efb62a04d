//! Groups: consecutive commands of a batch that share their open trees, and write each record only once.
//!
//! Each command is evaluated on the effects of those before it. The last effect on each record is then applied with its
//! own revision, under the locks of all affected segments. The state, including its tombstones, is that of executing
//! the commands singly (E1), and a group takes effect completely or not at all (E3).

use super::execute::effect_len;
use super::{Store, view_of};
use crate::command::{
    Action, Command, Context, Effect, Footprint, KeyspaceCommand, OpenTrees, Order, Outcome, Range, Reply, Settings,
    Stored, View, Walk, evaluate_on_trees, evaluate_with_work,
};
use crate::error::Fault;
use crate::key::{Key, Space};
use crate::position::Revision;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

/// A group ends with the command that brings its records and replies to this many bytes.
const MAX_LEN: u64 = 1 << 20;
const PREFETCH_COUNT: usize = 16;

/// The effects to apply, without those that a later put has replaced.
struct Changes<'s> {
    store: &'s Store,
    effects: Vec<Effect>,
    revisions: Vec<Revision>,
    /// The hash of each changed key, and the position of its last effect.
    index: HashTable<(u64, usize)>,
    /// The bytes that the effects take in their segments.
    len: u64,
}

fn changes_key(effect: &Effect, key: Key<'_>) -> bool {
    effect.key().is_some_and(|changed| changed.as_key() == key)
}

impl Changes<'_> {
    /// Returns a key's version, or `None` if the group has not changed the key.
    fn get(&self, key: Key<'_>) -> Option<Option<Stored<'_>>> {
        let &(_, at) = self.index.find(self.store.hash(key).get(), |(_, at)| changes_key(&self.effects[*at], key))?;
        let Effect::Put { value_type, ref value, expires_at_ms, .. } = self.effects[at] else { return Some(None) };
        Some(Some(Stored { value_type, value, revision: self.revisions[at], expires_at_ms }))
    }

    /// A deletion does not replace a put, because deleting an absent record leaves no tombstone. A replica may have
    /// executed only the put, and needs the tombstone in a hand-off.
    fn add(&mut self, effect: Effect, revision: Revision) {
        let key = effect.key().expect("a group has no flush").as_key();
        let hash = self.store.hash(key).get();
        self.len += effect_len(&effect);
        match self.index.entry(hash, |(_, at)| changes_key(&self.effects[*at], key), |(hash, _)| *hash) {
            Entry::Occupied(entry) if matches!(effect, Effect::Put { .. }) => {
                let &(_, at) = entry.get();
                self.len -= effect_len(&self.effects[at]);
                self.effects[at] = effect;
                self.revisions[at] = revision;
            }
            entry => {
                entry.insert((hash, self.effects.len()));
                self.effects.push(effect);
                self.revisions.push(revision);
            }
        }
    }

    fn evaluate(&self, command: &Command, context: Context, trees: &mut OpenTrees) -> Result<(Outcome, u64), Fault> {
        let view = GroupView { changes: self, base: &view_of(self.store, command) };
        let Some((outcome, work)) = command.drafted(context) else {
            return evaluate_on_trees(command, &view, context, Some(trees));
        };
        let drafted = (outcome.clone(), work);
        debug_assert_eq!(evaluate_with_work(command, &view, context)?, drafted, "L2: the draft's outcome is right");
        Ok(drafted)
    }
}

/// One command's view of the state and the group's changes.
struct GroupView<'a> {
    changes: &'a Changes<'a>,
    base: &'a dyn View,
}

impl View for GroupView<'_> {
    fn settings(&self) -> Settings {
        self.base.settings()
    }

    fn note_expired(&self, key: Key<'_>) {
        self.base.note_expired(key);
    }

    fn stored(&self, key: Key<'_>) -> Result<Option<Stored<'_>>, Fault> {
        self.changes.get(key).map_or_else(|| self.base.stored(key), Ok)
    }

    fn fetch(&self, key: Key<'_>, visit: &mut dyn FnMut(Stored<'_>)) -> Result<(), Fault> {
        let Some(version) = self.changes.get(key) else { return self.base.fetch(key, visit) };
        version.into_iter().for_each(visit);
        Ok(())
    }

    fn walk(&self, _: Space, _: &Range, _: Order, _: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk) -> Result<(), Fault> {
        unreachable!("the commands of a group name their keys")
    }

    fn scan(&self, _: Space, _: u64, _: usize, _: &mut dyn FnMut(&[u8], Stored<'_>)) -> Result<u64, Fault> {
        unreachable!("the commands of a group name their keys")
    }

    fn count(&self, _: Space) -> Result<u64, Fault> {
        unreachable!("the commands of a group name their keys")
    }
}

impl Store {
    /// Executes the first of these consecutive commands together, and returns their replies. The outcome is that of
    /// [`Store::execute`], but a collection is read only once, and each changed record is written once.
    ///
    /// The group ends at about 1 MiB, or before a command that must execute alone, so it may be empty. Nothing that
    /// conflicts with any of the commands may run meanwhile. If the disk is full, the group has no effect.
    ///
    /// `measure` is called for each command in turn, and its result is held while that command is evaluated.
    pub fn execute_group<'c, T>(
        &self,
        mut commands: impl Iterator<Item = (&'c Command, Context)> + Clone,
        mut measure: impl FnMut() -> T,
    ) -> Result<Vec<Reply>, Fault> {
        let (effects, revisions, index) = Default::default();
        let mut changes = Changes { store: self, effects, revisions, index, len: 0 };
        let (mut trees, mut replies) = (OpenTrees::default(), Vec::new());
        let mut published = Vec::new();
        let (mut reply_len, mut collection_work) = (0, 0);
        while changes.len + reply_len < MAX_LEN
            && let Some((command, context)) = commands.next()
            && self.can_group(command, context)
        {
            if replies.len().is_multiple_of(PREFETCH_COUNT) {
                let next = commands.clone().take(PREFETCH_COUNT).map(|(command, _)| command);
                self.prefetch(next.filter(|command| !command.reaches_nodes()));
            }
            let _measurement = measure();
            // A fault is classified and reported when its command executes alone.
            let Ok((Outcome { reply, effects, messages }, work)) = changes.evaluate(command, context, &mut trees)
            else {
                break;
            };
            for effect in effects {
                changes.add(effect, context.revision);
            }
            if command.reaches_nodes() {
                collection_work += work;
            }
            if !messages.is_empty() {
                published.push((messages, context.revision));
            }
            reply_len += reply.size() as u64;
            replies.push(reply);
        }
        self.commit(&changes.effects, |at| changes.revisions[at], collection_work)?;
        for (messages, revision) in published {
            self.publish(messages, revision);
        }
        Ok(replies)
    }

    fn can_group(&self, command: &Command, context: Context) -> bool {
        self.is_in_order(context.revision)
            && command.footprint(&mut |_, _| ()) == Footprint::Keys
            && !matches!(command.action, Action::Keyspace(KeyspaceCommand::Sweep { .. }))
    }

    /// Counts the commands on collections that share a key with an earlier one, and so would gain from a group.
    pub fn repeated_collections<'c>(&self, commands: impl Iterator<Item = &'c Command>) -> usize {
        // The hash of each key, and the first command that names it.
        let (mut seen, mut count) = (HashTable::<(u64, usize)>::new(), 0);
        for (number, command) in commands.filter(|command| command.reaches_nodes()).enumerate() {
            let mut repeats = false;
            command.footprint(&mut |key, _| {
                let hash = self.hash(key).get();
                let entry = seen.entry(hash, |(other, _)| *other == hash, |(other, _)| *other);
                let &(_, first) = entry.or_insert((hash, number)).get();
                repeats |= first < number;
            });
            count += usize::from(repeats);
        }
        count
    }
}
