//! Finds the names of a library's queues, without visiting its jobs.

use super::MAX_QUEUES;
use super::libraries::{Discovery, Template, key_of};
use super::reader::Reader;
use bytes::Bytes;
use skink_engine::command::Range;
use skink_engine::error::Fault;
use skink_engine::key::ValueType;
use std::collections::BTreeSet;
use std::ops::Bound;

/// A longer name is not taken for a queue's.
const MAX_NAME_LEN: usize = 512;
/// The most colons in the name of a queue with its prefix.
const MAX_COLONS: usize = 4;
/// The keys that a skip scan examines after each seek. A seek visits every segment, and costs more than they do.
const PAGE_KEYS: usize = 256;
/// The pages without a queue after which a skip scan gives up.
const MAX_EMPTY_PAGES: usize = 256;

/// The queues of one library in one database.
#[derive(Default)]
pub(super) struct Names {
    /// The search ends once there are more than [`MAX_QUEUES`].
    pub(super) found: BTreeSet<Vec<u8>>,
    /// Whether it has given up on some keys.
    pub(super) is_incomplete: bool,
}

impl Names {
    pub(super) fn find(reader: &mut Reader<'_>, discovery: &Discovery) -> Result<Names, Fault> {
        let mut names = Names::default();
        match *discovery {
            Discovery::Marker { hash, field, usual } => {
                names.skip_scan(reader, Range::all(), (hash, field), usual)?;
                if names.is_incomplete {
                    for prefix in usual {
                        names.skip_scan(reader, Range::prefix(prefix.as_bytes()), (hash, field), usual)?;
                    }
                }
            }
            Discovery::Registry { set, prefix } => {
                let members = reader.members(set.as_bytes(), MAX_QUEUES + 1)?;
                names.is_incomplete = members.len() > MAX_QUEUES;
                names.extend(members.iter().filter_map(|member| member.strip_prefix(prefix.as_bytes())));
            }
            Discovery::Bindings { prefix, separator, internal } => {
                let sets = reader.keys(&Range::prefix(prefix.as_bytes()), MAX_QUEUES + 1)?;
                names.is_incomplete = sets.len() > MAX_QUEUES;
                for set in sets.iter().filter(|set| !internal.iter().any(|word| after_last(set, word).is_some())) {
                    let members = reader.members(set, MAX_QUEUES + 1)?;
                    names.is_incomplete |= members.len() > MAX_QUEUES;
                    names.extend(members.iter().filter_map(|member| after_last(member, separator)));
                }
            }
        }
        Ok(names)
    }

    fn extend<'a>(&mut self, names: impl Iterator<Item = &'a [u8]>) {
        for name in names.filter(|name| name.len() <= MAX_NAME_LEN) {
            if self.found.len() <= MAX_QUEUES {
                self.found.insert(name.to_vec());
            }
        }
    }

    /// Reads pages of keys in order, asks for each key whether it is in a queue, and [skips](next_start) between pages.
    fn skip_scan(
        &mut self,
        reader: &mut Reader<'_>,
        mut range: Range,
        marker: (Template, &str),
        usual: &[&str],
    ) -> Result<(), Fault> {
        let mut empty_pages = 0;
        while empty_pages < MAX_EMPTY_PAGES {
            let page = reader.keys(&range, PAGE_KEYS)?;
            let queues = page.iter().map(|key| self.queue_of(reader, key, marker)).collect::<Result<Vec<_>, _>>()?;
            if page.len() < PAGE_KEYS || self.found.len() > MAX_QUEUES {
                return Ok(());
            }
            empty_pages += usize::from(queues.iter().all(Option::is_none));
            range.start = next_start(&page, &queues, usual);
        }
        self.is_incomplete = true;
        Ok(())
    }

    /// Returns the queue that a key belongs to, and notes it.
    fn queue_of<'k>(
        &mut self,
        reader: &mut Reader<'_>,
        key: &'k Bytes,
        (hash, field): (Template, &str),
    ) -> Result<Option<&'k [u8]>, Fault> {
        let colons = memchr::memchr_iter(b':', &key[..key.len().min(MAX_NAME_LEN)]);
        for name in colons.skip(1).take(MAX_COLONS).map(|colon| &key[..colon]) {
            let hash = key_of(hash, name);
            if self.found.contains(name)
                || reader.size(&hash, ValueType::Hash)? > Some(0)
                    && !reader.call(&[b"HGET", &hash, field.as_bytes()])?.is_empty()
            {
                self.extend([name].into_iter());
                return Ok(Some(name));
            }
        }
        Ok(None)
    }
}

/// Returns where to continue after a page, given the queue of each key. It skips the rest of the last key's queue. If
/// the page has no queue, it skips the prefix that all its keys share, unless that is a `usual` one.
fn next_start(page: &[Bytes], queues: &[Option<&[u8]>], usual: &[&str]) -> Bound<Bytes> {
    let last = page.len() - 1;
    let skipped = if queues.iter().all(Option::is_none) {
        shared_name(&page[0], &page[last]).filter(|name| !usual.iter().any(|it| it.as_bytes() == key_of("*:", name)))
    } else {
        queues[last]
    };
    // A semicolon follows a colon in the order of keys.
    skipped.map_or(Bound::Excluded(page[last].clone()), |name| Bound::Included(key_of("*;", name).into()))
}

/// Returns what two keys have in common before a colon.
fn shared_name<'a>(first: &[u8], last: &'a [u8]) -> Option<&'a [u8]> {
    let shared = &last[..first.iter().zip(last).take_while(|(a, b)| a == b).count()];
    memchr::memrchr(b':', shared).map(|colon| &shared[..colon])
}

fn after_last<'a>(text: &'a [u8], word: &str) -> Option<&'a [u8]> {
    memchr::memmem::rfind(text, word.as_bytes()).map(|at| &text[at + word.len()..])
}

#[cfg(test)]
mod tests {
    use super::{Bound, Bytes, next_start};

    #[test]
    fn jobs_and_unrelated_prefixes_are_skipped() {
        let next = |keys: [&'static str; 2], queues| next_start(&keys.map(Bytes::from), queues, &["bull:"]);
        let mail = Some(&b"bull:mail"[..]);
        let (ends_in_queue, begins_in_queue) = ([None, mail], [mail, None]);
        assert_eq!(next(["a", "bull:mail:7"], &ends_in_queue), Bound::Included("bull:mail;".into()));
        assert_eq!(next(["bull:mail:7", "bull:x"], &begins_in_queue), Bound::Excluded("bull:x".into()));
        assert_eq!(next(["app:user:10:a", "app:user:19:a"], &[None; 2]), Bound::Included("app:user;".into()));
        assert_eq!(next(["bull:a", "bull:b"], &[None; 2]), Bound::Excluded("bull:b".into()));
        assert_eq!(next(["a1", "a2"], &[None; 2]), Bound::Excluded("a2".into()));
    }
}
