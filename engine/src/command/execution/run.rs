//! A run: consecutive commands on one collection, which change its tree in place and encode each node only once.
//!
//! Each command numbers its nodes, gives them its revision and pays for them as always, but leaves them *pending* in
//! the tree. Its other effects go to a write set. The run then commits as a whole, each record with its own revision,
//! so the state is that of executing the commands singly (E1).
//!
//! A run is only an attempt. It rejects a command that fails or does anything but change that tree. If that loses
//! pending nodes, the run is dropped, which leaves no trace (E3), and its commands are evaluated again.

use super::evaluate_locally;
use super::write_set::WriteSet;
use crate::command::description::Footprint;
use crate::command::evaluation::tree::OpenTrees;
use crate::command::evaluation::view::View;
use crate::command::evaluation::{Context, Effect, Outcome};
use crate::command::notification::Message;
use crate::command::plan::Plan;
use crate::command::reply::Reply;
use crate::key::Key;
use crate::position::Revision;

/// A run ends with the command that brings its replies and the growth of its tree to this many bytes.
const MAX_LEN: usize = 1 << 20;

impl Plan {
    /// Returns the key of a command on a single collection. Consecutive ones with the same key can form a run.
    #[inline]
    pub(crate) fn run_key(&self) -> Option<Key<'_>> {
        let command = self.command();
        let is_on_one = command.reaches_nodes() && !command.is_transaction() && self.key_count() == 1;
        (is_on_one && self.footprint() == Footprint::Keys).then(|| self.keys().next()).flatten().map(|it| it.key)
    }
}

/// What a run has done with a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Added {
    /// It is part of the run.
    Yes,
    /// It is the last part of the run.
    Last,
    /// It must execute alone. The run can be finished without it.
    No,
    /// It must execute alone, and the run must be evaluated again without it.
    Spoiled,
}

/// A run that is being evaluated.
pub(crate) struct Run {
    first: Revision,
    trees: OpenTrees,
    writes: WriteSet,
    /// The bytes of the replies, and the memory of the tree, at which the run ends.
    max_len: usize,
    reply_len: usize,
    output: RunOutput,
}

/// What a run produces.
#[derive(Default)]
pub(crate) struct RunOutput {
    pub(crate) replies: Vec<Reply>,
    /// At most one per key.
    pub(crate) effects: Vec<Effect>,
    /// One for each effect.
    pub(crate) revisions: Vec<Revision>,
    pub(crate) messages: Vec<(Vec<Message>, Revision)>,
    /// In units of [work](crate::command::MAX_WORK).
    pub(crate) work: u64,
}

impl Run {
    /// Begins a run at the revision `first`. `trees` may have the collection's resident tree.
    pub(crate) fn new(mut trees: OpenTrees, first: Revision) -> Run {
        trees.pending_since = Some(first);
        let (writes, output) = Default::default();
        Run { first, max_len: trees.memory() + MAX_LEN, trees, writes, reply_len: 0, output }
    }

    /// Returns the number of its commands.
    pub(crate) fn len(&self) -> usize {
        self.output.replies.len()
    }

    /// Evaluates the next command on `base` and the run's changes.
    pub(crate) fn add(&mut self, plan: &Plan, base: &dyn View, context: Context) -> Added {
        let rejected = if self.trees.pending_tree.is_some() { Added::Spoiled } else { Added::No };
        let mut overlay = std::mem::take(&mut self.writes).over(base, context.revision);
        let evaluated = evaluate_locally(plan, &overlay, context, Some(&mut self.trees));
        // Deleting a record that was never stored would leave no tombstone, which a hand-off needs.
        let is_storable = |effect: &Effect| match effect {
            Effect::Delete { key } => base.contains(key.as_key()).unwrap_or(false),
            Effect::Put { .. } => true,
            Effect::Flush => false,
        };
        let accepted = evaluated.ok().filter(|(outcome, _)| {
            self.trees.holds_pending_nodes() && !outcome.reply.is_failure() && outcome.effects.iter().all(is_storable)
        });
        let Some((Outcome { reply, effects, messages }, work)) = accepted else {
            self.writes = overlay.into_writes();
            self.trees = OpenTrees::default();
            return rejected;
        };
        if overlay.apply(effects).is_err() {
            return Added::Spoiled;
        }
        self.writes = overlay.into_writes();
        self.writes.end_revision();
        self.reply_len += reply.size();
        self.output.replies.push(reply);
        self.output.work += work;
        if !messages.is_empty() {
            self.output.messages.push((messages, context.revision));
        }
        let is_full = self.reply_len + self.trees.memory() >= self.max_len;
        if is_full || self.trees.is_empty() { Added::Last } else { Added::Yes }
    }

    /// Returns the output, and the tree that is current once that is committed. Returns `None` if the tree lacks a
    /// pending node.
    pub(crate) fn finish(self) -> Option<(RunOutput, OpenTrees)> {
        let Run { first, trees, writes, mut output, .. } = self;
        let mut add = |effect, revision| {
            output.effects.push(effect);
            output.revisions.push(revision);
        };
        writes.for_each_change(&mut add);
        trees.encode_pending(first, &mut add)?;
        Some((output, trees))
    }
}
