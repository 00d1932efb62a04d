//! Client-side caches: a replica's change log names every key whose version changes, or says that all may have. A cache
//! that follows the log therefore keeps no stale value, through replays, hand-offs, repairs and replaced states.

use crate::world::World;
use bytes::Bytes;
use skink_engine::key::{Key, Space};
use skink_engine::position::Revision;
use std::collections::BTreeMap;

/// The most keys that are compared after each step.
const MAX_KEYS: usize = 8;

/// The cache of a client of one process.
#[derive(Default)]
pub struct Cache(BTreeMap<Bytes, Revision>);

/// Invalidates what the log names, checks the rest, and caches the changed keys again.
pub fn check(world: &mut World, at: usize) -> Result<(), String> {
    let Some(process) = &mut world.machines[at].process else { return Ok(()) };
    let (store, Cache(cache)) = (process.engine.store(), &mut process.cache);
    store.changes().set_logging(true);
    let log = store.changes().take_log();
    cache.retain(|name, _| !log.has_all_changed && log.changes.iter().all(|(changed, _)| changed != name));
    // A hand-off reports its changes at its end, and a read must not install a segment before its time.
    if store.is_adopting() || store.installed_key_count() < store.key_count() {
        return Ok(());
    }
    let revision_of = |name: &Bytes| store.revision_of(Key::new(Space::DEFAULT, name));
    if let Some((name, cached)) = cache.iter().find(|(name, cached)| revision_of(name).is_some_and(|it| it != **cached))
    {
        return Err(format!("CACHES: {at} has changed {name:?} since {cached:?}, but has not reported that"));
    }
    for (name, _) in log.changes.into_iter().take(MAX_KEYS - cache.len()) {
        cache.extend(revision_of(&name).map(|revision| (name, revision)));
    }
    Ok(())
}
