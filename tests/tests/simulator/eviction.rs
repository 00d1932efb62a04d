//! Eviction. The keys of the random commands are a cache with room for a few of them, while certain notifications are
//! on. Each replica runs the real evictor. Its proposals may be lost or late, and the model checks what they do.

use crate::process::Input;
use crate::random_commands::PREFIX;
use crate::world::World;
use skink_engine::command::cache::{Cache, CacheDeclaration, CachePattern};
use skink_engine::command::{Action, Command, EventClass, KeyspaceCommand, Notifications};
use skink_engine::error::Fault;
use skink_engine::eviction::{Evictor, RecentReads};
use skink_engine::key::Key;
use std::sync::Arc;

fn is_protected(key: Key<'_>) -> bool {
    key.name.ends_with(b"/0")
}

/// Returns the declaration that goes with these flags.
pub fn declaration(flags: Notifications) -> Command {
    let patterns = vec![CachePattern { database: None, glob: format!("{PREFIX}*").into() }];
    let limit = if flags.include(EventClass::New) { 100 } else { 300 };
    CacheDeclaration {
        replica: 1,
        cache: flags.include(EventClass::Expired).then(|| Arc::new(Cache { patterns, limit })),
    }
    .into()
}

impl World {
    pub fn evict(&mut self, at: usize) -> Result<(), Fault> {
        let Some(process) = &mut self.machines[at].process else { return Ok(()) };
        let (store, earlier) = (process.engine.store(), process.evictor.take());
        let is_complete = !store.is_adopting() && store.installed_count() == store.segment_count();
        let Some(cache) = store.settings().cache.current().cloned().filter(|_| is_complete) else { return Ok(()) };
        let mut evictor = earlier.filter(|it| *it.cache() == cache).unwrap_or_else(|| Evictor::new(store, cache));
        evictor.update(store, &is_protected)?;
        let evictions = evictor.choose(store, &RecentReads::new(0), &is_protected)?;
        process.evictor = Some(evictor);
        for Command { database, action, .. } in &evictions {
            let Action::Keyspace(KeyspaceCommand::Evict { key, .. }) = action else { panic!("{action:?}") };
            assert!(key.starts_with(PREFIX.as_bytes()) && !is_protected(Key::new(*database, key)), "{key:?}");
        }
        if !evictions.is_empty() {
            self.input(at, Input::Reap(evictions));
        }
        Ok(())
    }
}
