//! `.tables`: groups keys by their prefixes, in one pass over the keys in order and in bounded memory.
//!
//! A prefix ends with a colon. It goes no further than the first part that looks like an id, or that has too many
//! different values. Each key is counted once, under its longest prefix that is listed.

use super::key_scan::KeyRow;
use crate::repl::render::{Cell, Grid};
use skink_protocol::statement::Literal;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The most parts in a prefix.
const MAX_DEPTH: usize = 3;
/// If a prefix has more groups below it, they become one.
const MAX_CHILDREN: usize = 50;
/// The most groups in the result. The smallest ones are listed together, as `'%'`.
const MAX_GROUPS: usize = 200;

/// Keys that one pattern stands for.
#[derive(Default)]
struct Group {
    /// A prefix, or the key of a group that has only that.
    name: Vec<u8>,
    is_one_key: bool,
    /// The number of keys and their bytes, by type.
    totals: BTreeMap<&'static str, (u64, u64)>,
}

impl Group {
    fn add(&mut self, type_name: &'static str, (keys, bytes): (u64, u64)) {
        let totals = self.totals.entry(type_name).or_default();
        *totals = (totals.0 + keys, totals.1.saturating_add(bytes));
    }

    fn absorb(&mut self, others: impl IntoIterator<Item = Group>) {
        others.into_iter().flat_map(|other| other.totals).for_each(|(type_name, totals)| self.add(type_name, totals));
    }

    /// Returns the table that has the group's keys of a type.
    fn table(&self, type_name: &str) -> String {
        // An underscore is a wildcard that also matches itself, so it needs no escape.
        let escaped =
            self.name.iter().flat_map(|byte| b"%\\".contains(byte).then_some(b'\\').into_iter().chain([*byte]));
        let pattern = Vec::from_iter(escaped.chain((!self.is_one_key).then_some(b'%')));
        match type_name {
            "string" | "hash" => Literal(&pattern).to_string(),
            _ => format!("{type_name}({})", Literal(&pattern)),
        }
    }
}

/// A prefix of the latest key.
#[derive(Default)]
struct Open {
    own: Group,
    /// The finished groups below it, or `None` once there have been too many.
    children: Option<Vec<Group>>,
}

/// The groups of the keys so far.
#[derive(Default)]
pub struct Prefixes {
    /// From the shortest to the longest.
    open: Vec<Open>,
    finished: Vec<Group>,
    /// The smallest groups, merged into one.
    rest: Group,
}

impl Prefixes {
    /// Counts a key, which must be greater than the last one.
    pub fn add(&mut self, row: &KeyRow) {
        while self.open.last().is_some_and(|open| !row.key.starts_with(&open.own.name)) {
            self.close();
        }
        let mut len = 0;
        for (depth, part) in row.key.split_inclusive(|byte| *byte == b':').take(MAX_DEPTH).enumerate() {
            len += part.len();
            if !part.ends_with(b":") || depth > 0 && is_id(part) {
                break;
            } else if depth == self.open.len() {
                let own = Group { name: row.key[..len].into(), ..Group::default() };
                self.open.push(Open { own, children: Some(Vec::new()) });
            }
        }
        let (type_name, totals) = (row.value_type.name(), (1, row.bytes));
        match self.open.last_mut() {
            Some(open) => open.own.add(type_name, totals),
            None => {
                self.finish([Group { name: row.key.clone(), is_one_key: true, totals: [(type_name, totals)].into() }])
            }
        }
    }

    /// Ends the longest open prefix.
    fn close(&mut self) {
        let Some(Open { own, children }) = self.open.pop() else { return };
        let groups = [own].into_iter().chain(children.into_iter().flatten()).filter(|it| !it.totals.is_empty());
        match self.open.last_mut() {
            None => self.finish(groups),
            Some(Open { own, children: None }) => own.absorb(groups),
            Some(Open { own, children }) => {
                children.get_or_insert_default().extend(groups);
                own.absorb(children.take_if(|children| children.len() > MAX_CHILDREN).into_iter().flatten());
            }
        }
    }

    fn finish(&mut self, groups: impl IntoIterator<Item = Group>) {
        self.finished.extend(groups);
        if self.finished.len() > 2 * MAX_GROUPS {
            self.keep_largest();
        }
    }

    fn keep_largest(&mut self) {
        self.finished.sort_by_cached_key(|group| Reverse(group.totals.values().fold((0, 0), |a, b| a.max(*b))));
        self.rest.absorb(self.finished.drain(self.finished.len().min(MAX_GROUPS)..));
    }

    /// Returns one row for each group and type.
    pub fn into_grid(mut self) -> Grid {
        while !self.open.is_empty() {
            self.close();
        }
        self.keep_largest();
        self.finished.sort_by(|a, b| a.name.cmp(&b.name));
        let mut rows = Vec::new();
        for group in self.finished.iter().chain([&self.rest]) {
            for (type_name, (keys, bytes)) in &group.totals {
                let names = [group.table(type_name), type_name.to_string()].map(Cell::Text);
                rows.push(names.into_iter().chain([keys, bytes].map(|it| Cell::Integer(*it as i64))).collect());
            }
        }
        Grid { columns: ["table", "type", "keys", "bytes"].map(String::from).into(), rows, counted: true }
    }
}

/// Returns whether a part of a key is more likely an id than a name: it starts with a digit, or is long and has one.
fn is_id(part: &[u8]) -> bool {
    part.first().is_some_and(u8::is_ascii_digit) || part.len() > 16 && part.iter().any(u8::is_ascii_digit)
}

#[cfg(test)]
mod tests {
    use super::{Cell, KeyRow, MAX_GROUPS, Prefixes};
    use skink_commands::key::ValueType;

    fn grouped(keys: impl Iterator<Item = String>) -> Vec<String> {
        let (mut keys, mut prefixes) = (Vec::from_iter(keys), Prefixes::default());
        keys.sort();
        for key in keys {
            let value_type = if key.ends_with("wait") { ValueType::List } else { ValueType::Hash };
            let (elements, expires_at_ms, contents) = (None, None, Vec::new());
            prefixes.add(&KeyRow {
                is_whole_hash: false,
                key: key.into(),
                value_type,
                bytes: 2,
                elements,
                revision: 0,
                expires_at_ms,
                contents,
            });
        }
        let line = |row: Vec<Cell>| Vec::from_iter(row.iter().map(|cell| cell.to_text(0))).join(" ");
        prefixes.into_grid().rows.into_iter().map(line).collect()
    }

    #[test]
    fn ids_and_many_names_end_a_prefix() {
        let many =
            (0..100).flat_map(|n| [format!("bull:mail:{n}"), format!("bull:mail:{n}:logs"), format!("by:n{n}:x")]);
        let keys = many.chain(["bull:mail:wait", "bull:sms:1", "100%", "bull"].map(String::from));
        let expected = [
            r"'100\%' hash 1 2",
            "'bull' hash 1 2",
            "'bull:mail:%' hash 200 400",
            "list('bull:mail:%') list 1 2",
            "'bull:sms:%' hash 1 2",
            "'by:%' hash 100 200",
        ];
        assert_eq!(grouped(keys), expected);
    }

    #[test]
    fn smallest_groups_are_listed_together() {
        let rows = grouped((0..1000).map(|n| format!("k{n}")).chain(["z:1".into(), "z:2".into()]));
        assert_eq!(rows[MAX_GROUPS - 1..], ["'z:%' hash 2 4", "'%' hash 801 1602"]);
    }
}
