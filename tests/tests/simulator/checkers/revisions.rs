//! The revisions that clients see of a key never go back, and each stands for one value, even if the key moves.

use super::reads::Read;
use bytes::Bytes;
use skink_engine::command::{Action, Reply, StringCommand, Versioned};
use std::collections::BTreeMap;

pub fn check(reads: &[Read]) -> Result<(), String> {
    let mut by_key: BTreeMap<&Bytes, Vec<(&Read, &Versioned)>> = BTreeMap::new();
    for read in reads {
        if let (Action::String(StringCommand::Read { key }), Reply::Value(version)) =
            (&read.command.action, &read.reply)
        {
            by_key.entry(key).or_default().push((read, version));
        }
    }
    for (key, versions) in by_key {
        let pairs = versions.iter().flat_map(|one| versions.iter().map(move |other| (one, other)));
        for ((earlier, old), (later, new)) in pairs {
            let goes_back = earlier.returned < later.invoked && new.revision < old.revision;
            if goes_back || new.revision == old.revision && new != old {
                return Err(format!("REVISIONS: {key:?} was {old:?}, and then {new:?}"));
            }
        }
    }
    Ok(())
}
