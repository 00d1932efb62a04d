//! The *cache*: the keys that may be evicted, and the limit on their size.
//!
//! Each replica *declares* the cache that it was started with. The declarations are a replicated setting, and the one
//! that has changed last is in effect. So a new leader evicts the same keys as the old one, a restart with unchanged
//! options changes nothing, and eviction ends when no replica asks for it any more.

use super::pattern::{Matcher, Pattern};
use super::range::Range;
use crate::key::{Key, Space};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// Names some keys of the cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachePattern {
    /// Their database, or `None` for all.
    pub database: Option<Space>,
    /// A [`Pattern::Glob`].
    pub glob: Bytes,
}

impl fmt::Display for CachePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.database.iter().try_for_each(|database| write!(f, "db{}=", database.get()))?;
        f.write_str(&String::from_utf8_lossy(&self.glob))
    }
}

/// The keys that may be evicted, and their limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cache {
    /// A key must match one of them.
    pub patterns: Vec<CachePattern>,
    /// The most bytes of those keys, as `MEMORY USAGE` counts them.
    pub limit: u64,
}

impl Cache {
    /// Compiles the patterns.
    pub fn keys(&self) -> CacheKeys {
        CacheKeys(self.patterns.iter().map(|it| (it.database, Pattern::Glob(it.glob.clone()).matcher())).collect())
    }

    /// Returns ranges that contain all its keys, and do not overlap.
    pub fn ranges(&self) -> Vec<(Space, Range)> {
        let mut prefixes = Vec::new();
        for CachePattern { database, glob } in &self.patterns {
            let databases = Space::databases().filter(|each| database.is_none_or(|only| only == *each));
            prefixes.extend(databases.map(|each| (each, Pattern::Glob(glob.clone()).literal_prefix())));
        }
        prefixes.sort();
        prefixes.dedup_by(|longer, shorter| longer.0 == shorter.0 && longer.1.starts_with(&shorter.1));
        prefixes.into_iter().map(|(database, prefix)| (database, Range::prefix(&prefix))).collect()
    }
}

/// The compiled patterns of a [`Cache`].
#[derive(Default)]
pub struct CacheKeys(Vec<(Option<Space>, Matcher)>);

impl CacheKeys {
    /// Returns whether a key of a database matches.
    pub fn contains(&self, key: Key<'_>) -> bool {
        self.0.iter().any(|(database, glob)| database.is_none_or(|it| it == key.space) && glob.matches(key.name))
    }
}

/// What one replica declares.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheDeclaration {
    /// The replica's number.
    pub replica: u8,
    /// `None` withdraws its declaration.
    pub cache: Option<Arc<Cache>>,
}

/// The cache of each replica that has one, in the order of their changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheDeclarations(Vec<(u8, Arc<Cache>)>);

impl CacheDeclarations {
    /// Returns the cache that is in effect.
    pub fn current(&self) -> Option<&Arc<Cache>> {
        self.0.last().map(|(_, cache)| cache)
    }

    /// Returns what a replica has declared.
    pub fn of(&self, replica: u8) -> Option<&Arc<Cache>> {
        self.0.iter().find(|(number, _)| *number == replica).map(|(_, cache)| cache)
    }

    /// Returns the numbers of the replicas that have declared a cache.
    pub fn replicas(&self) -> impl Iterator<Item = u8> {
        self.0.iter().map(|(number, _)| *number)
    }

    pub(super) fn add(&mut self, CacheDeclaration { replica, cache }: &CacheDeclaration) {
        if self.of(*replica) != cache.as_ref() {
            self.0.retain(|(number, _)| number != replica);
            self.0.extend(cache.clone().map(|cache| (*replica, cache)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Cache, CacheDeclaration, CacheDeclarations, CachePattern};
    use crate::command::Range;
    use crate::key::Space;
    use std::sync::Arc;

    #[test]
    fn latest_change_is_in_effect_until_all_are_withdrawn() {
        let mut all = CacheDeclarations::default();
        let mut declare = |replica, limit: Option<u64>| {
            let cache = limit.map(|limit| Arc::new(Cache { patterns: Vec::new(), limit }));
            all.add(&CacheDeclaration { replica, cache });
            all.current().map(|cache| cache.limit)
        };
        assert_eq!([declare(1, Some(10)), declare(2, Some(20)), declare(3, None)], [Some(10), Some(20), Some(20)]);
        assert_eq!(declare(1, Some(10)), Some(20), "a repetition is no change");
        assert_eq!([declare(2, None), declare(1, None)], [Some(10), None]);
    }

    #[test]
    fn ranges_do_not_overlap() {
        let [one, two] = [1, 2].map(|number| Space::database(number).unwrap());
        let patterns = [(one, "ab*"), (one, "a*"), (one, "b?"), (two, "ab*"), (one, "a[xy]")];
        let patterns = patterns.map(|(database, glob)| CachePattern { database: Some(database), glob: glob.into() });
        let expected = [(one, Range::prefix(b"a")), (one, Range::prefix(b"b")), (two, Range::prefix(b"ab"))];
        assert_eq!(Cache { patterns: patterns.into(), limit: 1 }.ranges(), expected);
    }
}
