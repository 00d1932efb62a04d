//! Range reads, scans and partial value reads.

use super::{Evaluation, Outcome, View, Walk};
use crate::command::{Entry, Pattern, RangeQuery, Reply, Versioned};
use crate::error::Fault;
use crate::key::Space;
use bytes::Bytes;

/// A range read stops after this many bytes of keys and values, which bounds the size of its reply.
const MAX_RANGE_REPLY_BYTES: usize = 32 << 20;

impl<V: View> Evaluation<'_, V> {
    pub(super) fn read_range(&self, query: &RangeQuery) -> Result<(Vec<Entry>, Option<Bytes>), Fault> {
        let limit = query.effective_limit();
        let (mut entries, mut bytes, mut next) = (Vec::new(), 0_usize, None);
        if limit == 0 {
            return Ok((entries, next));
        }
        let matcher = query.pattern.as_ref().map(Pattern::matcher);
        let takes = |key: &[u8]| matcher.as_ref().is_none_or(|matcher| matcher.matches(key));
        self.view.walk(Space::DEFAULT, &query.narrowed(), query.order, &mut |key, stored| {
            if !stored.is_visible_at(self.context.now_ms) || !takes(key) {
                return Walk::On;
            }
            // This matching entry does not fit, so there is a next page.
            if entries.len() == limit || bytes >= MAX_RANGE_REPLY_BYTES {
                next = entries.last().map(|entry: &Entry| entry.key.clone());
                return Walk::Stop;
            }
            let version = Versioned {
                value: if query.with_values { Bytes::copy_from_slice(stored.value) } else { Bytes::new() },
                revision: stored.revision,
                expires_at_ms: stored.expires_at_ms,
            };
            bytes += key.len() + version.value.len();
            entries.push(Entry { key: Bytes::copy_from_slice(key), version });
            Walk::On
        })?;
        Ok((entries, next))
    }

    pub(super) fn scan(&self, cursor: u64, limit: u32, pattern: Option<&Pattern>) -> Result<Outcome, Fault> {
        let mut keys = Vec::new();
        let limit = limit.clamp(1, crate::command::MAX_RANGE_LIMIT) as usize;
        let matcher = pattern.map(Pattern::matcher);
        let cursor = self.view.scan(Space::DEFAULT, cursor, limit, &mut |key, stored| {
            if stored.is_visible_at(self.context.now_ms) && matcher.as_ref().is_none_or(|matcher| matcher.matches(key))
            {
                keys.push(Bytes::copy_from_slice(key));
            }
        })?;
        Ok(Outcome::read(Reply::Scanned { keys, cursor }))
    }
}

/// Returns bytes `start..=end` of a value, with the index semantics of Redis' `GETRANGE`.
pub(super) fn part_of(value: &[u8], start: i64, end: i64) -> &[u8] {
    let len = value.len() as i64;
    let from_start = |position: i64| if position < 0 { position.saturating_add(len) } else { position };
    if start < 0 && end < 0 && start > end {
        return &[];
    }
    let start = from_start(start).max(0);
    let end = from_start(end).max(0).min(len - 1);
    if start > end { &[] } else { &value[start as usize..=end as usize] }
}
