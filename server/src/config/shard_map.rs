//! The shard map: one TOML file that gives the slots and the servers of all shards.
//!
//! ```toml
//! [shards.a]
//! slots = "0-8191"
//! servers = ["10.0.0.1:7379", "10.0.0.2:7379", "10.0.0.3:7379"]
//!
//! [shards.b]
//! slots = "8192-16383"
//! servers = ["10.0.1.1:7379", "10.0.1.2:7379", "10.0.1.3:7379"]
//! ```
//!
//! The map only routes. The slots that a cluster serves are part of its own state.

use super::address::PeerAddress;
use crate::util::InvalidSetting;
use crate::util::hot_reload::FileContents;
use serde::Deserialize;
use skink_engine::engine::ShardEntry;
use skink_engine::key::slot::{Slot, SlotRange, SlotSet};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use thiserror::Error;

/// Maximum file size, in bytes.
const MAX_FILE_LEN: u64 = 1 << 20;
/// Every server keeps a connection to each other shard.
pub(crate) const MAX_SHARDS: usize = 128;
/// The most members that a cluster can have.
const MAX_SERVERS: usize = 15;
/// Maximum length of a shard's name, in bytes.
const MAX_NAME_LEN: usize = 64;

/// One shard of a map.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a shard's slots and servers")]
pub struct Shard {
    /// Its name: letters, digits, dashes and underscores.
    #[serde(skip)]
    pub name: String,
    /// Its slots.
    pub slots: SlotSet,
    /// The client addresses of its replicas; at least one.
    pub servers: Vec<PeerAddress>,
    /// Whether its data comes from a split, so that it must not be founded empty.
    #[serde(default)]
    pub from_split: bool,
}

/// Shards that own every slot exactly once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardMap {
    /// In the order of their first slots.
    shards: Vec<Shard>,
}

/// A shard map is unreadable or invalid.
#[derive(Debug, Error)]
#[error("cannot use the shard map {path}: {problem}")]
pub struct ShardMapError {
    path: PathBuf,
    problem: String,
}

impl ShardMap {
    /// Reads a map through `contents`.
    ///
    /// # Errors
    /// The file is unreadable or malformed, a slot has no shard or several, or a server is listed twice.
    pub fn read(path: &Path, contents: &mut FileContents) -> Result<ShardMap, ShardMapError> {
        let error = |problem| ShardMapError { path: path.to_path_buf(), problem };
        let bytes = contents.read(path, MAX_FILE_LEN).map_err(|source| error(source.to_string()))?;
        ShardMap::parse(&String::from_utf8_lossy(bytes)).map_err(|problem| error(problem.0))
    }

    /// Returns the shards, in the order of their first slots.
    pub fn shards(&self) -> &[Shard] {
        &self.shards
    }

    /// Returns the shard with this name.
    pub fn named(&self, name: &str) -> Option<&Shard> {
        self.shards.iter().find(|shard| shard.name == name)
    }

    /// Returns the shard that owns a slot.
    pub fn owner(&self, slot: Slot) -> &Shard {
        let owner = self.shards.iter().find(|shard| shard.slots.contains(slot));
        owner.unwrap_or_else(|| unreachable!("a map has no gaps"))
    }

    fn parse(text: &str) -> Result<ShardMap, InvalidSetting> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct File {
            shards: BTreeMap<String, Shard>,
        }
        let file: File = toml::from_str(text).map_err(|error| {
            let start = error.span().map_or(0, |span| span.start);
            let line = 1 + text.bytes().take(start).filter(|byte| *byte == b'\n').count();
            format!("line {line}: {}", error.message())
        })?;
        if file.shards.len() > MAX_SHARDS {
            return Err(format!("it has more than {MAX_SHARDS} shards").into());
        }
        let mut shards: Vec<Shard> = file.shards.into_iter().map(|(name, shard)| Shard { name, ..shard }).collect();
        shards.sort_by_key(|shard| shard.slots.iter().next());
        shards.iter().try_for_each(Shard::check)?;
        check_slots(&shards)?;
        check_servers(&shards)?;
        Ok(ShardMap { shards })
    }
}

impl Shard {
    /// Returns what founding or restoring this shard depends on.
    pub fn entry(&self) -> ShardEntry {
        ShardEntry { slots: self.slots, is_from_split: self.from_split }
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        let Shard { name, servers, .. } = self;
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        if !(1..=MAX_NAME_LEN).contains(&name.len()) || !name.bytes().all(is_allowed) {
            return Err(format!("a shard's name has 1 to {MAX_NAME_LEN} letters, digits, dashes or underscores").into());
        }
        if !(1..=MAX_SERVERS).contains(&servers.len()) {
            return Err(
                format!("shard {name} needs 1 to {MAX_SERVERS} servers: the client addresses of its replicas").into()
            );
        }
        match servers.iter().find(|server| server.is_unspecified()) {
            Some(server) => {
                Err(format!("{server} in shard {name} is a wildcard: give the address that clients use").into())
            }
            None => Ok(()),
        }
    }
}

fn check_slots(shards: &[Shard]) -> Result<(), InvalidSetting> {
    let mut owners: Vec<Option<&Shard>> = vec![None; Slot::COUNT.into()];
    for shard in shards {
        for slot in shard.slots.iter() {
            if let Some(other) = owners[usize::from(slot.get())].replace(shard) {
                return Err(format!("shards {} and {} both have slot {slot}", other.name, shard.name).into());
            }
        }
    }
    match SlotRange::covering(Slot::all().filter(|slot| owners[usize::from(slot.get())].is_none())).first() {
        Some(gap) => Err(format!("no shard has slots {gap}; each slot from 0 to 16383 needs one").into()),
        None => Ok(()),
    }
}

fn check_servers(shards: &[Shard]) -> Result<(), InvalidSetting> {
    let mut seen = BTreeMap::new();
    for shard in shards {
        for server in &shard.servers {
            if let Some(other) = seen.insert(server.to_string(), &shard.name) {
                return Err(format!("{server} is listed in shard {other} and again in shard {}", shard.name).into());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{InvalidSetting, ShardMap, Slot};

    fn map(second: &str) -> Result<ShardMap, InvalidSetting> {
        ShardMap::parse(&format!("[shards.b]\nslots = '0-99,200-16383'\nservers = ['b:1']\n{second}"))
    }

    #[test]
    fn every_slot_has_one_owner() {
        let map = map("[shards.a]\nslots = '100-199'\nservers = ['a:1', 'a:2']\nfrom_split = true").unwrap();
        let owners = [99, 100, 199, 200].map(|slot| map.owner(Slot::new(slot).unwrap()).name.as_str());
        assert_eq!(owners, ["b", "a", "a", "b"]);
        assert!(map.named("a").unwrap().from_split && !map.shards()[0].from_split);
    }

    #[test]
    fn errors_name_the_mistake() {
        for (second, expected) in [
            ("", "no shard has slots 100-199"),
            ("[shards.a]\nslots = '100-200'\nservers = ['a:1']", "shards b and a both have slot 200"),
            ("[shards.a]\nslots = '100-199'\nservers = ['B:1']", "b:1 is listed in shard b and again in shard a"),
            ("[shards.a]\nslots = '100-199'\nservers = []", "shard a needs 1 to 15 servers"),
            ("[shards.a]\nslots = '100-199'\nservers = ['0.0.0.0:1']", "is a wildcard"),
            ("[shards.a]\nslots = '100-199'\nservers = ['a']", "line 6: `a` has no port"),
            ("[shards.a]\nslots = '100-19999'\nservers = ['a:1']", "line 5: `100-19999` is not a slot"),
            ("[shards.a]\nslot = '100-199'", "line 5: unknown field `slot`"),
            ("[shards.'a b']\nslots = '100-199'\nservers = ['a:1']", "a shard's name has"),
        ] {
            let error = map(second).unwrap_err().0;
            assert!(error.contains(expected), "{error}");
        }
    }
}
