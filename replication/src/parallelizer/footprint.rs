//! The read/write sets of a batch's commands, in flat arrays that are reused without allocating.

use super::table::Waits;
use skink_engine::command::{Access, Footprint, Plan};

/// One key access by a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Touch {
    /// The low 32 bits of the key's hash.
    pub digest: u32,
    /// Whether the key is read or written.
    pub access: Access,
}

/// The read/write set of each command in a batch.
#[derive(Debug, Clone, Default)]
pub struct Footprints {
    touches: Vec<Touch>,
    /// For each access, the position of its command.
    places: Vec<u32>,
    /// Positions of the global commands, which list no accesses.
    everything: Vec<u32>,
    commands: u32,
    /// The dependencies computed by a `Finder`.
    pub(super) waits: Waits,
}

impl Footprints {
    /// Computes the read/write sets of these commands.
    pub fn of<'p>(plans: impl IntoIterator<Item = &'p Plan>) -> Footprints {
        let mut footprints = Footprints::default();
        plans.into_iter().for_each(|plan| footprints.push(plan));
        footprints
    }

    /// Removes all commands, keeping the allocations.
    pub fn clear(&mut self) {
        self.touches.clear();
        self.places.clear();
        self.everything.clear();
        self.commands = 0;
        self.waits.clear();
    }

    /// Adds a command.
    pub fn push(&mut self, plan: &Plan) {
        match plan.footprint() {
            Footprint::Keys => {
                self.push_keys(plan.hashes().map(|(hash, access)| Touch { digest: hash.digest(), access }))
            }
            Footprint::Everything => self.push_everything(),
        }
    }

    /// Adds a command with the given accesses.
    pub fn push_keys(&mut self, touches: impl IntoIterator<Item = Touch>) {
        let begin = self.touches.len();
        self.touches.extend(touches);
        self.end_command(begin, false);
    }

    /// Adds a global command, which may access any key.
    pub fn push_everything(&mut self) {
        self.end_command(self.touches.len(), true);
    }

    /// Finishes the command whose accesses start at `begin`, keeping each digest once with its strongest access.
    fn end_command(&mut self, begin: usize, is_everything: bool) {
        if is_everything {
            self.touches.truncate(begin);
            self.everything.push(self.commands);
        } else if self.touches.len() > begin + 1 {
            // Sort writes first among equal digests, so that deduplication keeps the strongest access.
            self.touches[begin..].sort_unstable_by(|left, right| right.cmp(left));
            let mut kept = begin;
            for next in begin + 1..self.touches.len() {
                if self.touches[next].digest != self.touches[kept].digest {
                    kept += 1;
                    self.touches[kept] = self.touches[next];
                }
            }
            self.touches.truncate(kept + 1);
        }
        self.places.resize(self.touches.len(), self.commands);
        self.commands += 1;
    }

    /// Returns the number of commands.
    pub fn len(&self) -> usize {
        self.commands as usize
    }

    /// Returns whether there are no commands.
    pub fn is_empty(&self) -> bool {
        self.commands == 0
    }

    /// Iterates over the commands in order, yielding each one's deduplicated accesses, or `None` for a global command.
    pub fn commands(&self) -> impl Iterator<Item = Option<&[Touch]>> {
        let mut begin = 0;
        let mut everything = self.everything.iter().peekable();
        (0..self.commands).map(move |command| {
            let count = self.places[begin..].iter().take_while(|place| **place == command).count();
            let touches = &self.touches[begin..begin + count];
            begin += count;
            everything.next_if_eq(&&command).is_none().then_some(touches)
        })
    }

    /// Returns the accesses of all commands, in command order.
    pub fn touches(&self) -> &[Touch] {
        &self.touches
    }

    /// Iterates over all accesses, each with the position of its command.
    pub fn touches_with_places(&self) -> impl Iterator<Item = (Touch, u32)> {
        self.touches.iter().copied().zip(self.places.iter().copied())
    }

    /// Returns the positions of the global commands.
    pub fn everything(&self) -> &[u32] {
        &self.everything
    }
}

#[cfg(test)]
mod tests {
    use super::{Footprints, Touch};
    use skink_engine::command::{Access, Command, DatabaseCommand, Put, PutMode, StringCommand, Transaction};
    use skink_engine::key::{Key, KeyHash};
    use skink_engine::testing::{SEED, plan};

    #[test]
    fn each_digest_appears_once_with_strongest_access() {
        let hash = |key: Key<'_>| KeyHash::of(key, SEED);
        let read = |key: &'static str| Command::from(StringCommand::Read { key: key.into() });
        let write = |key: &'static str| Command::from(Put::new(PutMode::Upsert, key, "1"));
        let transaction =
            |commands| Command::from(Transaction { preconditions: Vec::new(), commands, all_or_nothing: true });
        let commands = [
            write("a"),
            transaction(vec![read("a"), read("b"), write("a"), read("a"), read("b")]),
            Command::from(DatabaseCommand::FlushAll),
            transaction(vec![read("a"), Command::from(DatabaseCommand::Count)]),
            transaction(Vec::new()),
            read("b"),
        ]
        .each_ref()
        .map(plan);
        let touch = |key: &str, access| Touch { digest: hash(key.into()).digest(), access };
        let mut both = vec![touch("a", Access::Write), touch("b", Access::Read)];
        both.sort_unstable_by(|left, right| right.cmp(left));
        let expected = [
            Some(vec![touch("a", Access::Write)]),
            Some(both),
            None,
            None,
            Some(Vec::new()),
            Some(vec![touch("b", Access::Read)]),
        ];
        let mut footprints = Footprints::of(&commands);
        assert!(footprints.commands().eq(expected.iter().map(Option::as_deref)));
        assert!(footprints.everything() == [2, 3] && footprints.len() == 6);
        footprints.clear();
        footprints.push(&commands[0]);
        assert!(
            footprints.commands().eq(expected[..1].iter().map(Option::as_deref)) && footprints.everything().is_empty()
        );
    }
}
