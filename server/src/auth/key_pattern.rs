//! Key patterns such as `~app:*` and `%R~shared:*`.
//!
//! A range or scan is allowed only if it cannot reach a key outside the pattern. Filtering its reply instead would
//! reveal other keys through limits and counts, and would make a partial result look complete.

use super::needs::{KeyAccess, Keys};
use bytes::Bytes;
use skink_engine::command::{Matcher, Pattern, Range};
use std::ops::Bound;

/// A glob and the access that it grants.
#[derive(Debug)]
pub(super) struct KeyPattern {
    pub(super) glob: Bytes,
    pub(super) access: KeyAccess,
    matcher: Matcher,
    /// The range of the matching keys, if the glob is a literal prefix followed by `*`.
    range: Option<Range>,
}

impl KeyPattern {
    pub(super) fn new(glob: &[u8], access: KeyAccess) -> KeyPattern {
        let glob = Bytes::copy_from_slice(glob);
        let pattern = Pattern::Glob(glob.clone());
        let prefix = pattern.literal_prefix();
        // The prefix was parsed from the start of the glob, so skip it again with its escapes.
        let mut rest = &glob[..];
        for _ in &prefix {
            rest = match rest {
                [b'\\', _, rest @ ..] | [_, rest @ ..] => rest,
                [] => rest,
            };
        }
        let range = (!rest.is_empty() && rest.iter().all(|byte| *byte == b'*')).then(|| Range::prefix(&prefix));
        KeyPattern { matcher: pattern.matcher(), range, glob, access }
    }

    /// Returns whether the pattern grants this access to every one of the keys.
    pub(super) fn grants(&self, keys: &Keys<'_>, access: KeyAccess) -> bool {
        self.access.includes(access) && self.covers(keys)
    }

    fn covers(&self, keys: &Keys<'_>) -> bool {
        match keys {
            Keys::One(key) => self.matcher.matches(key),
            Keys::All => self.range.as_ref().is_some_and(|own| own.end == Bound::Unbounded && own.contains(b"")),
            Keys::Some(_, Some(Pattern::Glob(glob))) if *glob == self.glob => true,
            Keys::Some(Range { start: Bound::Included(first), end: Bound::Included(last) }, _) if first == last => {
                self.matcher.matches(first)
            }
            Keys::Some(range, _) => {
                // Bound the start, since the range of the empty prefix starts at the empty key.
                let range = range.clone().intersect(Range::prefix(b""));
                self.range.clone().is_some_and(|own| own.intersect(range.clone()) == range)
            }
        }
    }

    /// Returns the pattern as a rule of an ACL file.
    pub(super) fn rule(&self) -> Vec<u8> {
        let sign: &[u8] = match (self.access.read, self.access.write) {
            (true, true) => b"~",
            (true, false) => b"%R~",
            (false, _) => b"%W~",
        };
        [sign, &self.glob].concat()
    }
}
