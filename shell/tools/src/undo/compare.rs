//! Compares a restore point with the present, for the keys of a [`Scope`].

use super::UndoError;
use super::cursor::{Cursor, Version, are_equal};
use super::scope::{Coverage, Scope};
use crate::export::source::Source;
use crate::import::is_staging_key;
use skink_commands::key::Space;

/// A key that differs between the two states.
pub struct Difference {
    pub database: Space,
    pub key: Vec<u8>,
    /// What the point has, unless that has expired by now.
    pub past: Option<Version>,
    /// The revision that it has now, unless it is missing.
    pub revision: Option<u64>,
    /// Whether a later write explains the difference, rather than the changes that are undone.
    pub is_later: bool,
    /// Whether the user has asked for it.
    pub is_wanted: bool,
    /// The index of its job queue.
    pub queue: Option<usize>,
}

/// Receives a difference, and the cursor that can read its old value.
pub type Visit<'a> = &'a mut dyn FnMut(Difference, &mut Cursor<'_>) -> Result<(), UndoError>;

/// Visits the differences in key order. Outside job queues, it leaves out the keys that the changes do not cover.
pub fn walk(
    scope: &Scope,
    past: &mut Source,
    present: &mut Source,
    now_ms: u64,
    visit: Visit<'_>,
) -> Result<(), UndoError> {
    for database in scope.databases() {
        let (mut past, mut present) = (Cursor::new(past, database), Cursor::new(present, database));
        // The ranges may overlap, and the cursors never go back.
        for (first, range) in scope.ranges(database) {
            while let Some(key) = past.seek(&first)?.into_iter().chain(present.seek(&first)?).min()
                && range.ends_at_or_after(key)
            {
                let key = key.to_vec();
                let old = past.take(&key).filter(|old| old.row.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms));
                let (new, queue) = (present.take(&key), scope.queue_of(database, &key));
                let (coverage, revision) = (scope.coverage(database, &key), new.as_ref().map(|new| new.row.revision));
                // A key that is new since a deletion is none of its business.
                let is_covered = coverage != Coverage::Untouched && (old.is_some() || coverage != Coverage::Deleted);
                let is_wanted = is_covered && scope.filter.selects(&key);
                let is_same = match (&old, &new) {
                    // An interrupted undo may have left a staging key.
                    _ if !is_wanted && queue.is_none() || is_staging_key(&key) => true,
                    (Some(old), Some(new)) => are_equal((&mut past, old), (&mut present, new))?,
                    (old, new) => old.is_none() && new.is_none(),
                };
                let is_later = match coverage {
                    Coverage::Untouched => true,
                    Coverage::Deleted => revision.is_some(),
                    Coverage::Recorded(recorded) if revision.is_none() => !recorded.may_be_missing,
                    Coverage::Recorded(recorded) => revision != recorded.revision,
                };
                if !is_same {
                    visit(Difference { database, key, past: old, revision, is_later, is_wanted, queue }, &mut past)?;
                }
            }
        }
    }
    Ok(())
}
