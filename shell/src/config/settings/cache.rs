//! The settings `--cache` and `--cache-limit`.

use serde::Deserialize;
use skink_engine::command::cache::{Cache, CachePattern};
use skink_engine::key::Space;
use skink_server::{InvalidPattern, QueuePattern};
use std::str::FromStr;
use thiserror::Error;

const MAX_PATTERNS: usize = 32;
const MIN_LIMIT: u64 = 1 << 20;

/// A size in bytes. As in Redis, `mb` and `gb` are powers of 1024.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct CacheLimit(u64);

/// An error in the settings of the cache.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CacheError {
    #[error("expected a size of at least 1mb, such as 500mb or 20gb")]
    Limit,
    #[error("--cache needs --cache-limit SIZE, the most that its keys may take")]
    NoLimit,
    #[error("--cache-limit needs --cache PATTERN, which names the keys that may be evicted")]
    NoPattern,
    #[error("--cache takes at most {MAX_PATTERNS} patterns")]
    TooMany,
    #[error("the --cache pattern `{0:.100}` names no database: use db0= to db15=")]
    Database(String),
    #[error("the --cache pattern `{0:.100}` is invalid: {1}")]
    Pattern(String, InvalidPattern),
}

impl FromStr for CacheLimit {
    type Err = CacheError;

    fn from_str(text: &str) -> Result<CacheLimit, CacheError> {
        let bytes = parse_size::Config::new().with_binary().parse_size(text).ok();
        bytes.filter(|bytes| (MIN_LIMIT..1 << 62).contains(bytes)).map(CacheLimit).ok_or(CacheError::Limit)
    }
}

impl TryFrom<String> for CacheLimit {
    type Error = CacheError;

    fn try_from(text: String) -> Result<CacheLimit, CacheError> {
        text.parse()
    }
}

/// Parses `PATTERN` or `dbN=PATTERN`.
fn pattern(text: &str) -> Result<CachePattern, CacheError> {
    let numbered = text.strip_prefix("db").and_then(|rest| rest.split_once('='));
    let (database, glob) = match numbered.and_then(|(number, glob)| Some((number.parse().ok()?, glob))) {
        Some((number, glob)) => (Some(Space::database(number).ok_or_else(|| CacheError::Database(text.into()))?), glob),
        None => (None, text),
    };
    glob.parse::<QueuePattern>().map_err(|error| CacheError::Pattern(text.into(), error))?;
    Ok(CachePattern { database, glob: glob.to_owned().into() })
}

/// Returns the cache that the two settings describe, if any.
pub(super) fn check(patterns: &[String], limit: Option<CacheLimit>) -> Result<Option<Cache>, CacheError> {
    match (patterns.len(), limit) {
        (0, None) => Ok(None),
        (0, Some(_)) => Err(CacheError::NoPattern),
        (_, None) => Err(CacheError::NoLimit),
        (1..=MAX_PATTERNS, Some(CacheLimit(limit))) => {
            Ok(Some(Cache { patterns: patterns.iter().map(|text| pattern(text)).collect::<Result<_, _>>()?, limit }))
        }
        _ => Err(CacheError::TooMany),
    }
}

#[cfg(test)]
mod tests {
    use super::{CacheError, CacheLimit, check, pattern};

    #[test]
    fn sizes_and_patterns_are_checked() {
        let sizes = ["2gb", "1.5 MiB", "1048576", "500", "-1mb", "much"].map(|text| text.parse().ok());
        assert_eq!(sizes, [Some(2 << 30), Some(3 << 19), Some(1 << 20), None, None, None].map(|it| it.map(CacheLimit)));
        let database = |text| pattern(text).map(|it| it.database.map(|it| it.get())).ok();
        assert_eq!(["db3=*", ":1:*", "dbx=*"].map(database), [Some(Some(3)), Some(None), Some(None)]);
        assert_eq!(["db16=*", "db1=", "a["].map(database), [None; 3]);
        assert_eq!(check(&["a*".into()], None), Err(CacheError::NoLimit));
        assert_eq!(check(&[], Some(CacheLimit(1))), Err(CacheError::NoPattern));
    }
}
