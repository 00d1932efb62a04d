//! Size estimates for commands and replies. Servers use them to bound the data in flight.

use super::{BitCommand, Command, Condition, Entry, Field, Float, Pattern, Reply, Versioned};
use bytes::Bytes;

impl Command {
    /// Returns an upper bound on the command's encoded size in the WAL, including its key digests. Used for limits and
    /// batch sizing.
    ///
    /// A length or number takes up to 10 bytes, a tag 1 and a digest 6. The constants added to the key and value
    /// lengths are sums of these, rounded up.
    pub fn size(&self) -> usize {
        let keys_len = |keys: &[Bytes]| keys.iter().map(|key| key.len() + 12).sum::<usize>();
        let condition_len = |condition: &Option<Condition>| match condition {
            Some(Condition::ValueIs(value) | Condition::ValueIsNot(value)) => value.len() + 16,
            Some(Condition::RevisionIs(_)) => 16,
            None => 0,
        };
        32 + match self {
            Command::Put(put) => put.key.len() + put.value.len() + condition_len(&put.condition),
            Command::Delete { key, condition } => key.len() + condition_len(condition),
            Command::PutMany { entries, .. } => entries.iter().map(|(key, value)| key.len() + value.len() + 16).sum(),
            Command::Append { key, bytes } | Command::WritePart { key, bytes, .. } => key.len() + bytes.len(),
            Command::Increment { key, .. }
            | Command::IncrementFloat { key, .. }
            | Command::SetExpiry { key, .. }
            | Command::Read { key }
            | Command::Describe { key }
            | Command::Length { key }
            | Command::TimeToLive { key }
            | Command::ReadPart { key, .. } => key.len(),
            Command::DeleteMany { keys }
            | Command::Sweep { keys }
            | Command::ReadMany { keys }
            | Command::Exists { keys } => keys_len(keys),
            Command::ReadRange(query) | Command::CountRange(query) | Command::DeleteRange(query) => query.size(),
            Command::Scan { pattern, .. } => pattern.as_ref().map_or(0, Pattern::len),
            Command::Count | Command::Flush | Command::RandomKey { .. } => 0,
            Command::Rename { source, destination, .. } | Command::Copy { source, destination, .. } => {
                source.len() + destination.len()
            }
            Command::Bits(command) => command.size(),
            Command::Subsequence(query) => keys_len(&query.keys),
            Command::Transaction(transaction) => {
                transaction.preconditions.iter().map(|precondition| precondition.key.len() + 24).sum::<usize>()
                    + transaction.commands.iter().map(Command::size).sum::<usize>()
            }
        }
    }

    /// Calls `visit` with each key whose value may be returned in the reply, once per occurrence.
    pub fn answered_keys<'a>(&'a self, visit: &mut dyn FnMut(&'a Bytes)) {
        match self {
            Command::Read { key } | Command::ReadPart { key, .. } => visit(key),
            Command::ReadMany { keys } => keys.iter().for_each(visit),
            Command::Put(put) if put.return_previous => visit(&put.key),
            Command::Transaction(transaction) => {
                transaction.commands.iter().for_each(|command| command.answered_keys(visit));
            }
            _ => {}
        }
    }

    /// Returns the key whose whole value the command rewrites without carrying it. Returns `None` for a transaction.
    pub fn rewritten_key(&self) -> Option<&Bytes> {
        match self {
            Command::WritePart { key, .. } | Command::Append { key, .. } | Command::SetExpiry { key, .. } => Some(key),
            Command::Rename { source, .. } | Command::Copy { source, .. } => Some(source),
            Command::Bits(command) => command.written_key(),
            _ => None,
        }
    }

    /// Estimates the value bytes that the command writes without carrying them. `len_of` returns a key's current value
    /// length.
    pub fn rewritten_len(&self, len_of: &impl Fn(&[u8]) -> usize) -> u64 {
        match self {
            Command::Transaction(transaction) => {
                transaction.commands.iter().map(|command| command.rewritten_len(len_of)).fold(0, u64::saturating_add)
            }
            Command::WritePart { key, offset, .. } => (len_of(key) as u64).max(*offset),
            Command::Bits(command) => command.written_len(len_of),
            _ => self.rewritten_key().map_or(0, |key| len_of(key) as u64),
        }
    }

    /// Returns whether the command iterates over keys that it does not list. Returns `false` for a transaction.
    pub fn is_over_ranges(&self) -> bool {
        matches!(
            self,
            Command::ReadRange(_)
                | Command::CountRange(_)
                | Command::DeleteRange(_)
                | Command::Scan { .. }
                | Command::RandomKey { .. }
        )
    }

    /// Returns an upper bound on the bytes by which the command can grow a value. `len_of` returns a key's current
    /// value length.
    pub fn growth(&self, len_of: &impl Fn(&[u8]) -> usize) -> u64 {
        match self {
            Command::Rename { source, .. } | Command::Copy { source, .. } => len_of(source) as u64,
            Command::WritePart { offset, bytes, .. } => offset.saturating_add(bytes.len() as u64),
            Command::Bits(BitCommand::Fields { fields, .. }) => Field::written_len(fields),
            Command::Bits(command) => command.written_len(len_of),
            Command::IncrementFloat { .. } => Float::MAX_SHOWN_LEN as u64,
            Command::Transaction(transaction) => {
                transaction.commands.iter().map(|command| command.growth(len_of)).fold(0, u64::saturating_add)
            }
            command if command.is_read_only() => 0,
            command => command.size() as u64,
        }
    }
}

impl Reply {
    /// Estimates the reply's size in memory, in bytes.
    pub fn size(&self) -> usize {
        let value_len = |version: &Option<Versioned>| version.as_ref().map_or(0, |version| version.value.len());
        let parts = match self {
            Reply::Value(version) => version.value.len(),
            Reply::Values(versions) => size_of_val(versions.as_slice()) + versions.iter().map(value_len).sum::<usize>(),
            Reply::Bytes(bytes) => bytes.len(),
            Reply::Integers(numbers) => size_of_val(numbers.as_slice()),
            Reply::Matches { matches, .. } => size_of_val(matches.as_slice()),
            Reply::Entries { entries, next } => {
                let entry_len = |entry: &Entry| size_of::<Entry>() + entry.key.len() + entry.version.value.len();
                entries.iter().map(entry_len).sum::<usize>() + next.as_ref().map_or(0, Bytes::len)
            }
            Reply::Scanned { keys, .. } => keys.iter().map(|key| size_of::<Bytes>() + key.len()).sum(),
            Reply::Transaction(replies) => replies.iter().map(Reply::size).sum(),
            _ => 0,
        };
        size_of::<Reply>() + parts
    }
}

#[cfg(test)]
mod tests {
    use crate::command::{Command, Put, PutMode, Reply, Transaction, Versioned};
    use crate::position::Revision;
    use bytes::Bytes;

    fn answered(command: &Command) -> Vec<Bytes> {
        let mut keys = Vec::new();
        command.answered_keys(&mut |key| keys.push(key.clone()));
        keys
    }

    #[test]
    fn counts_returned_keys_and_growth() {
        let many = Command::ReadMany { keys: vec!["a".into(), "b".into(), "a".into()] };
        assert_eq!(answered(&many), ["a", "b", "a"]);
        let put = Put::new(PutMode::Upsert, "k", vec![1; 1000]);
        assert!(answered(&Command::Put(put.clone())).is_empty());
        let swap = Command::Put(Put { return_previous: true, ..put });
        assert!((1000..1100).contains(&swap.growth(&|_| 0)));
        let long = Command::WritePart { key: "k".into(), offset: 1 << 20, bytes: "x".into() };
        assert_eq!(long.growth(&|_| 0), (1 << 20) + 1);
        assert_eq!([0, 1 << 21].map(|len| long.rewritten_len(&|_| len)), [1 << 20, 1 << 21]);
        assert_eq!(swap.rewritten_len(&|_| 5), 0);
        let copy = Command::Copy { source: "long".into(), destination: "k".into(), replace: true };
        assert_eq!([copy.growth(&<[u8]>::len), copy.rewritten_len(&<[u8]>::len)], [4, 4]);
        let endless = Command::WritePart { key: "k".into(), offset: u64::MAX, bytes: "x".into() };
        let commands = vec![many, swap, long, endless];
        let all = Command::Transaction(Transaction { preconditions: vec![], commands, all_or_nothing: true });
        assert_eq!(answered(&all), ["a", "b", "a", "k"]);
        assert_eq!(all.growth(&|_| 0), u64::MAX);
        assert_eq!(Command::Read { key: "k".into() }.growth(&|_| 0), 0);
    }
    #[test]
    fn reply_size_reflects_contents() {
        let versioned = Versioned { value: vec![1; 1000].into(), revision: Revision::ZERO, expires_at_ms: 0 };
        let value = Reply::Value(versioned.clone());
        assert!((1000..1200).contains(&value.size()));
        let values = Reply::Values(vec![Some(versioned.clone()), None, Some(versioned)]);
        assert!((2000..2500).contains(&values.size()));
        assert!((3000..4000).contains(&Reply::Transaction(vec![value, values, Reply::Missing]).size()));
        assert!((700..900).contains(&Reply::Bytes(vec![1; 700].into()).size()));
    }
}
