//! Checks the elements of a collection, and turns them into the Redis commands that build it under an unused key.
//!
//! Only an entry that exists can be made pending. A stream therefore lists its entries and pending entries together, in
//! the order of their ids, and a placeholder stands in for a deleted entry until all groups have claimed it.

use super::Element;
use skink_commands::command::family::hash::MAX_FIELD_EXPIRY_MS;
use skink_commands::key::{ElementShape, TypeInfo, ValueType};
use std::collections::HashSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::str::FromStr;

/// The name and arguments of a command.
pub type Request = Vec<Vec<u8>>;
/// The milliseconds and the sequence number of a stream entry.
pub type StreamId = (u64, u64);

/// Copies the words of a command or an element.
pub fn owned(words: &[&[u8]]) -> Vec<Vec<u8>> {
    words.iter().map(|word| word.to_vec()).collect()
}

/// Parses an id such as `1700000000000-0`.
pub fn parse_id(text: &[u8]) -> Option<StreamId> {
    let (ms, sequence) = std::str::from_utf8(text).ok()?.split_once('-')?;
    Some((integer(ms.as_bytes())?, integer(sequence.as_bytes())?))
}

/// Parses an integer without a plus or leading zeros.
pub(super) fn integer<T: FromStr + ToString>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok().filter(|number: &T| number.to_string().as_bytes() == text)
}

/// Returns the expiry of a hash's element in milliseconds since the Unix epoch, if it has a valid one.
pub fn field_expiry(element: &Element) -> Option<u64> {
    integer(element.get(2)?).filter(|at_ms| (1..=MAX_FIELD_EXPIRY_MS).contains(at_ms))
}

/// Parses the score of a sorted set's element.
pub fn score(text: &[u8]) -> Option<f64> {
    std::str::from_utf8(text).ok()?.parse().ok().filter(|score: &f64| !score.is_nan())
}

/// What the elements so far mean for the next ones. Only streams have any such state.
#[derive(Default)]
pub struct Rebuild {
    /// The hashes of the groups' names.
    groups: HashSet<u64>,
    entries: u64,
    last_entry: StreamId,
    /// The id of the latest entry or placeholder.
    last_added: StreamId,
    placeholder: Option<Vec<u8>>,
    has_ended: bool,
    /// For Redis 8, which limits a group's counter to the entries added so far: the commands that set those at the end.
    counters: Option<Vec<Request>>,
}

impl Rebuild {
    /// Starts a collection for a server that may be Redis.
    pub fn for_redis() -> Rebuild {
        Rebuild { counters: Some(Vec::new()), ..Rebuild::default() }
    }

    /// Returns the commands that add the next elements. It is a single command, unless they are parts of a stream or
    /// fields that expire.
    ///
    /// # Errors
    /// Says which element is invalid, and why.
    pub fn add(&mut self, key: &[u8], value_type: ValueType, elements: &[Element]) -> Result<Vec<Request>, String> {
        let TypeInfo { element: shape, add_command, .. } = *value_type.info();
        let mut several = self.accept(key, value_type, elements)?;
        if shape == ElementShape::Entry {
            return Ok(several);
        }
        let mut single = owned(&[add_command.as_bytes(), key]);
        for element in elements {
            match (shape, element.as_slice()) {
                (ElementShape::Field, [field, value, at_ms]) => {
                    single.extend([field.clone(), value.clone()]);
                    several.push(owned(&[b"HPEXPIREAT", key, at_ms, b"FIELDS", b"1", field]));
                }
                (ElementShape::ScoredMember, [member, text]) => {
                    single.extend([format!("{:?}", score(text).expect("it was accepted")).into(), member.clone()]);
                }
                _ => single.extend_from_slice(element),
            }
        }
        several.insert(0, single);
        Ok(several)
    }

    /// Checks the next elements, in place of [`Rebuild::add`].
    ///
    /// # Errors
    /// Says which element is invalid, and why.
    pub fn check(&mut self, value_type: ValueType, elements: &[Element]) -> Result<(), String> {
        self.accept(b"", value_type, elements).map(drop)
    }

    /// Checks the next elements. For a stream, that yields its commands.
    fn accept(&mut self, key: &[u8], value_type: ValueType, elements: &[Element]) -> Result<Vec<Request>, String> {
        let (shape, mut requests) = (value_type.info().element, Vec::new());
        let invalid = elements.iter().position(|element| match (shape, element.as_slice()) {
            (ElementShape::Value | ElementShape::Member, [_]) | (ElementShape::Field, [_, _]) => false,
            (ElementShape::Field, [_, _, _]) => field_expiry(element).is_none(),
            (ElementShape::ScoredMember, [_, text]) => score(text).is_none(),
            (ElementShape::Entry, _) => self.add_to_stream(key, element, &mut requests).is_none(),
            _ => true,
        });
        let Some(index) = invalid else { return Ok(requests) };
        let expected = match shape {
            ElementShape::Value | ElementShape::Member => "a string",
            ElementShape::Field => "a field, a value and optionally an expiry in milliseconds since 1970",
            ElementShape::ScoredMember => "a member and a score",
            ElementShape::Entry => "a valid part of a stream, in the order of an export",
        };
        Err(format!("element {} of the {} must be {expected}", index + 1, value_type.name()))
    }

    /// Returns whether the collection may end here.
    pub(super) fn is_complete(&self, value_type: ValueType) -> bool {
        value_type.info().element != ElementShape::Entry || self.has_ended
    }

    /// Appends the commands for one element of a stream, whose first word is its kind: `group`, `consumer`, `entry`,
    /// `pending` or `end`. Returns `None` if it is invalid or out of order.
    fn add_to_stream(&mut self, key: &[u8], element: &Element, out: &mut Vec<Request>) -> Option<()> {
        let hash = |name: &[u8]| BuildHasherDefault::<DefaultHasher>::new().hash_one(name);
        let at_least = |min: i64, text: &[u8]| integer(text).filter(|number: &i64| *number >= min);
        let words: Vec<&[u8]> = element.iter().map(Vec::as_slice).collect();
        let request = match words[..] {
            _ if self.has_ended => return None,
            [b"group", name, id, read] if self.groups.insert(hash(name)) => {
                parse_id(id).and(at_least(-1, read))?;
                if let Some(counters) = &mut self.counters {
                    counters.push(owned(&[b"XGROUP", b"SETID", key, name, id, b"ENTRIESREAD", read]));
                }
                owned(&[b"XGROUP", b"CREATE", key, name, id, b"MKSTREAM", b"ENTRIESREAD", read])
            }
            [b"consumer", group, name] if self.groups.contains(&hash(group)) => {
                owned(&[b"XGROUP", b"CREATECONSUMER", key, group, name])
            }
            [b"entry", id, _, _, ..] if words.len().is_multiple_of(2) => {
                self.last_added = parse_id(id).filter(|id| *id > self.last_added)?;
                out.extend(self.remove_placeholder(key));
                self.entries += 1;
                self.last_entry = self.last_added;
                owned(&[&[b"XADD", key], &words[1..]].concat())
            }
            [b"pending", id, group, consumer, time, count] if self.groups.contains(&hash(group)) => {
                at_least(0, time).and(at_least(0, count))?;
                let parsed = parse_id(id).filter(|id| *id >= self.last_added.max((0, 1)))?;
                if parsed > self.last_added {
                    out.extend(self.remove_placeholder(key));
                    out.push(owned(&[b"XADD", key, id, b"", b""]));
                    self.last_added = parsed;
                    self.placeholder = Some(id.to_vec());
                }
                let options: [&[u8]; 6] = [b"TIME", time, b"RETRYCOUNT", count, b"FORCE", b"JUSTID"];
                owned(&[[b"XCLAIM", key, group, consumer, b"0", id], options].concat())
            }
            [b"end", id, added, deleted] if parse_id(id)? >= self.last_entry => {
                at_least(self.entries as i64, added)?;
                out.extend(self.remove_placeholder(key));
                // The stream may not exist yet. This creates it without an entry.
                if self.last_added == (0, 0) {
                    out.push(owned(&[b"XADD", key, b"MAXLEN", b"0", b"0-1", b"", b""]));
                }
                self.has_ended = true;
                // The last id can be below the highest deleted one, but only after a command of its own.
                let highest = if parse_id(deleted)? > parse_id(id)? { deleted } else { id };
                out.push(owned(&[b"XSETID", key, highest, b"ENTRIESADDED", added, b"MAXDELETEDID", deleted]));
                owned(&[b"XSETID", key, id])
            }
            _ => return None,
        };
        out.push(request);
        out.extend(self.counters.take_if(|_| self.has_ended).into_iter().flatten());
        Some(())
    }

    /// `XSETID` cannot reset the highest deleted id to 0-0, so what may have been trimmed is trimmed again.
    fn remove_placeholder(&mut self, key: &[u8]) -> Option<Request> {
        let id = self.placeholder.take()?;
        Some(if self.entries == 0 { owned(&[b"XTRIM", key, b"MAXLEN", b"0"]) } else { owned(&[b"XDEL", key, &id]) })
    }
}
