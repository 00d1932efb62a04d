//! Commands that treat a key as a whole: renaming, copying, describing and picking one.

use super::write::parse_integer;
use super::{Effect, Evaluation, Outcome, View};
use crate::command::{CommandError, Description, MAX_EXAMINED_KEYS, Reply};
use crate::error::Fault;
use crate::key::{Key, KeyBuf, KeyHash, Space, ValueType};
use bytes::Bytes;
use smallvec::smallvec;

/// A random key is chosen among this many neighbors. The first key after a random cursor would favor the keys that
/// follow wide gaps.
const SAMPLE_LEN: usize = 16;

pub(super) fn rename<V: View>(
    evaluation: &Evaluation<'_, V>,
    source: &Bytes,
    destination: &Bytes,
    replace: bool,
) -> Result<Outcome, Fault> {
    if evaluation.visible(source)?.is_none() {
        return Ok(Outcome::fail(CommandError::NoSuchKey));
    }
    let mut outcome = copy(evaluation, source, destination, replace)?;
    if !outcome.effects.is_empty() {
        outcome.effects.push(Effect::Delete { key: KeyBuf::new(Space::DEFAULT, source.clone()) });
    }
    Ok(outcome)
}

pub(super) fn copy<V: View>(
    evaluation: &Evaluation<'_, V>,
    source: &Bytes,
    destination: &Bytes,
    replace: bool,
) -> Result<Outcome, Fault> {
    let may_write = source != destination && (replace || evaluation.visible(destination)?.is_none());
    Ok(match evaluation.visible(source)? {
        Some(stored) if may_write => {
            let (key, value) = (destination.clone(), Bytes::copy_from_slice(stored.value));
            let effect = Effect::Put {
                key: KeyBuf::new(Space::DEFAULT, key),
                value_type: ValueType::String,
                value,
                expires_at_ms: stored.expires_at_ms,
            };
            Outcome { reply: Reply::Integer(1), effects: smallvec![effect] }
        }
        _ => Outcome::read(Reply::Integer(0)),
    })
}

pub(super) fn describe<V: View>(evaluation: &Evaluation<'_, V>, key: &Bytes) -> Result<Outcome, Fault> {
    Ok(Outcome::read(evaluation.visible(key)?.map_or(Reply::Missing, |stored| {
        let is_integer = parse_integer(stored.value).is_some();
        Reply::Described(Description { key_len: key.len(), value_len: stored.value.len(), is_integer })
    })))
}

/// Scans from a random cursor, wrapping around once, and picks the visible key with the lowest seeded hash.
pub(super) fn random_key<V: View>(evaluation: &Evaluation<'_, V>, seed: u64) -> Result<Outcome, Fault> {
    let Evaluation { view, context, .. } = evaluation;
    let start = view.random_cursor(seed);
    let (mut cursor, mut has_wrapped, mut examined) = (start, start == 0, 0);
    let mut best: Option<(KeyHash, Bytes)> = None;
    // An empty state may still hold many tombstones, which a scan would have to pass.
    let mut is_complete = view.count(Space::DEFAULT)? == 0;
    while !is_complete && examined < if best.is_some() { SAMPLE_LEN } else { MAX_EXAMINED_KEYS } {
        // A step has a fixed cost, so steps double while they find only expired keys.
        let limit = examined.max(SAMPLE_LEN).min(MAX_EXAMINED_KEYS - examined);
        cursor = view.scan(Space::DEFAULT, cursor, limit, &mut |key, stored| {
            examined += 1;
            let rank = KeyHash::of(Key::new(Space::DEFAULT, key), seed);
            if stored.is_visible_at(context.now_ms) && best.as_ref().is_none_or(|(lowest, _)| rank < *lowest) {
                best = Some((rank, Bytes::copy_from_slice(key)));
            }
        })?;
        is_complete = has_wrapped && (cursor == 0 || (1..=cursor).contains(&start));
        has_wrapped |= cursor == 0;
    }
    let cursor = u64::from(best.is_none() && !is_complete);
    Ok(Outcome::read(Reply::Scanned { keys: best.into_iter().map(|(_, key)| key).collect(), cursor }))
}
