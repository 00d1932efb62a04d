//! What an undo would do: the sums of the differences, and which job queues it restores.

use super::compare::Difference;
use super::scope::Scope;
use crate::terminal::progress;
use skink_commands::key::Space;
use skink_protocol::statement::Literal;
use std::collections::BTreeMap;
use std::fmt::Write;

/// The most keys that a line of the preview names.
const MAX_NAMED: usize = 5;

/// Keys with the same fate.
#[derive(Default)]
pub struct Keys {
    pub count: u64,
    named: Vec<String>,
}

impl Keys {
    fn add(&mut self, Difference { database, key, .. }: &Difference) {
        self.count += 1;
        self.named.extend((self.named.len() < MAX_NAMED).then(|| name_of(*database, key)));
    }

    fn describe(&self, verb: &str, reason: &str, out: &mut String) {
        let more = if self.count > self.named.len() as u64 { ", ..." } else { "" };
        if self.count > 0 {
            let _ = writeln!(out, "  {verb} {} {reason}: {}{more}", progress::keys(self.count), self.named.join(", "));
        }
    }
}

/// Returns a key as a statement would name it, with its database unless that is the first.
pub fn name_of(database: Space, key: &[u8]) -> String {
    let place = if database == Space::DEFAULT { String::new() } else { format!(" in database {database}") };
    format!("{}{place}", Literal(key))
}

/// The differences within one job queue.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
pub struct QueuePlan {
    /// Whether the changes explain any of those that the user wants.
    pub is_affected: bool,
    pub keys: u64,
    /// The number of those that later writes explain.
    pub later: u64,
    /// The sum of their revisions, which changes while clients use the queue.
    revisions: u64,
}

#[derive(Default)]
pub struct Plan {
    missing: Keys,
    changed: Keys,
    created: Keys,
    pub later: Keys,
    /// By the index of the queue.
    pub queues: BTreeMap<usize, QueuePlan>,
}

impl Plan {
    pub fn add(&mut self, difference: &Difference) {
        if let Some(queue) = difference.queue {
            let queue = self.queues.entry(queue).or_default();
            // After a flush, a busy queue may have written all of its old keys again.
            queue.is_affected |= difference.is_wanted;
            queue.keys += 1;
            queue.later += u64::from(difference.is_later);
            queue.revisions = queue.revisions.wrapping_add(difference.revision.unwrap_or(0));
            return;
        }
        match (difference.is_later, &difference.past, difference.revision) {
            (true, ..) => &mut self.later,
            (false, Some(_), None) => &mut self.missing,
            (false, Some(_), Some(_)) => &mut self.changed,
            (false, None, _) => &mut self.created,
        }
        .add(difference);
    }

    /// Returns the queues that have been used since, and would otherwise be restored.
    pub fn used_queues(&self) -> impl Iterator<Item = usize> {
        self.queues.iter().filter(|(_, queue)| queue.is_affected && queue.later > 0).map(|(index, _)| *index)
    }

    /// Returns the number of keys to write or delete. `is_restored` tells that of a queue.
    pub fn total(&self, overwrites: bool, is_restored: impl Fn(usize) -> bool) -> u64 {
        let queues = self.queues.iter().filter(|(index, _)| is_restored(**index)).map(|(_, queue)| queue.keys);
        let later = if overwrites { self.later.count } else { 0 };
        self.missing.count + self.changed.count + self.created.count + later + queues.sum::<u64>()
    }

    /// Returns the lines of the preview.
    pub fn describe(&self, scope: &Scope, overwrites: bool, is_restored: impl Fn(usize) -> bool) -> String {
        let mut out = String::new();
        self.missing.describe("restore", "now missing", &mut out);
        self.changed.describe("revert", "that it changed", &mut out);
        self.created.describe("delete", "that it created", &mut out);
        self.later.describe(if overwrites { "overwrite" } else { "keep" }, "written since", &mut out);
        for (index, queue) in self.queues.iter().filter(|(_, queue)| queue.is_affected) {
            let (name, keys, later) =
                (scope.queue_name(*index), progress::keys(queue.keys), progress::keys(queue.later));
            let _ = match (queue.later > 0, is_restored(*index)) {
                (false, _) => writeln!(out, "  restore the job queue {name}: {keys}"),
                (true, true) => {
                    writeln!(out, "  replace the job queue {name}, and lose what was written since: {later}")
                }
                (true, false) => writeln!(out, "  leave out the job queue {name}, which has been used since: {later}"),
            };
        }
        out
    }
}
