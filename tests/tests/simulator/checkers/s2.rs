//! S2: a segment is exactly at its stated instance: it reflects every command up to it, and none after.

use crate::reference::{Reference, UNEXPIRED, entry_digest};
use skink_engine::command::{Command, DatabaseCommand, Range, RangeQuery, Reply};
use skink_engine::engine::{Engine, Store};
use skink_engine::error::Fault;
use skink_engine::key::Space;
use skink_engine::position::Instance;
use skink_engine::testing::strategies::databases;

/// Computes the state's digest by reading every key and delivery.
pub fn digest(engine: &Engine) -> Result<Result<u64, String>, Fault> {
    digest_of(engine.store(), |command| engine.store().execute(command, UNEXPIRED))
}

/// Computes the digest of the state that `read` shows.
pub fn digest_of(
    store: &Store,
    read: impl Fn(&Command) -> Result<Reply, Fault> + Copy,
) -> Result<Result<u64, String>, Fault> {
    let mut sum = 0_u64;
    // Keys in any other database are wrong, and must show in the digest.
    let spaces = Space::databases().chain([Space::DELIVERIES]);
    for database in spaces.filter(|space| databases().contains(space) || store.key_count_in(*space) > 0) {
        let all = DatabaseCommand::ReadRange(RangeQuery::new(Range::all(), u32::MAX));
        let reply = read(&Command::new(database, all))?;
        let Reply::Entries { entries, is_truncated: false } = reply else { return Ok(Err(format!("S2: {reply:?}"))) };
        for entry in &entries {
            sum = sum.wrapping_add(entry_digest(database, entry, read)?);
        }
    }
    Ok(Ok(sum))
}

/// Compares the state of a replica that has executed exactly up to `instance` with the model.
pub fn check(
    at: usize,
    engine: &Engine,
    instance: Instance,
    reference: &Reference,
) -> Result<Result<(), String>, Fault> {
    let found = if reference.is_of_shard() { Ok(crate::shards::log::digest(engine)?) } else { digest(engine)? };
    let found = match found {
        Ok(found) => found,
        Err(what) => return Ok(Err(what)),
    };
    let expected = reference.digest(instance);
    if expected == Some(found) {
        return Ok(Ok(()));
    }
    Ok(Err(format!("S2: {at} at {instance} has state digest {found:016x}, expected {expected:016x?}")))
}
