//! Proposes the options `--cache` and `--cache-limit` for a source that evicts keys.
//!
//! Only the operator knows which keys may be lost, so this names prefixes and never all keys. It considers strings, as
//! cache libraries store them, and leaves out the names that suggest sessions, locks or jobs.

use std::collections::BTreeMap;

const MAX_PREFIXES: usize = 1000;
const MAX_PREFIX_LEN: usize = 60;
const MAX_PROPOSED: usize = 3;
const LASTING_WORDS: &str = "sess lock mutex token count limit job queue task bull celery rq: resque sidekiq stat:";

/// The bytes of the strings that have each prefix in each database.
#[derive(Default)]
pub struct CacheAdvice(BTreeMap<(u32, String), u64>);

/// Returns a key up to the end of its first word, or of its word `cache`. It needs no escape in a pattern or a shell.
fn prefix_of(key: &[u8]) -> Option<&str> {
    let is_plain = |byte: &&u8| byte.is_ascii_alphanumeric() || b":/_-.{}".contains(byte);
    let text = str::from_utf8(&key[..key.iter().take(MAX_PREFIX_LEN).take_while(is_plain).count()]).ok()?;
    let ends = || text.match_indices([':', '/']).map(|(at, _)| &text[..=at]).filter(|prefix| prefix.len() > 1);
    ends().find(|prefix| is_named_cache(prefix)).or(ends().next())
}

fn is_named_cache(prefix: &str) -> bool {
    prefix.to_ascii_lowercase().contains("cache")
}

impl CacheAdvice {
    pub fn add_string(&mut self, database: u32, key: &[u8], bytes: u64) {
        let Some(prefix) = prefix_of(key).map(|prefix| (database, prefix.to_owned())) else { return };
        if self.0.len() < MAX_PREFIXES || self.0.contains_key(&prefix) {
            *self.0.entry(prefix).or_default() += key.len() as u64 + bytes;
        }
    }

    /// Returns the options. `max_memory` is the source's limit in bytes, or 0.
    pub fn options(&self, max_memory: u64) -> String {
        let may_be_lost =
            |prefix: &str| !LASTING_WORDS.split(' ').any(|word| prefix.to_ascii_lowercase().contains(word));
        let mut found = Vec::from_iter(self.0.iter().filter(|((_, prefix), _)| may_be_lost(prefix)));
        if found.iter().any(|((_, prefix), _)| is_named_cache(prefix)) {
            found.retain(|((_, prefix), _)| is_named_cache(prefix));
        }
        found.sort_by_key(|(_, bytes)| std::cmp::Reverse(**bytes));
        found.truncate(MAX_PROPOSED);
        let limit = max_memory.max(found.iter().map(|(_, bytes)| **bytes).sum());
        let patterns = Vec::from_iter(found.iter().map(|((database, prefix), _)| format!("db{database}={prefix}*")));
        let patterns = if patterns.is_empty() { "PREFIX*".into() } else { patterns.join(",") };
        format!("--cache '{patterns}' --cache-limit {}mb", limit.div_ceil(1 << 20).max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::CacheAdvice;

    fn options(keys: &[&str]) -> String {
        let mut advice = CacheAdvice::default();
        keys.iter().for_each(|key| advice.add_string(1, key.as_bytes(), 100));
        advice.options(5 << 20)
    }

    #[test]
    fn only_prefixes_are_proposed() {
        assert_eq!(options(&["app:cache:1", "app:user:1"]), "--cache 'db1=app:cache:*' --cache-limit 5mb");
        assert_eq!(options(&[":1:page", "views/a/b", "session:1"]), "--cache 'db1=views/*,db1=:1:*' --cache-limit 5mb");
        assert_eq!(options(&["plain", ":", "a'b:c", "*:x", "lock:1"]), "--cache 'PREFIX*' --cache-limit 5mb");
    }
}
