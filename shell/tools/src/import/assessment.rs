//! The report with which an import starts: whether what the source holds and does will work on Skink.

use super::cache_advice::CacheAdvice;
use super::filter::Tally;
use super::gaps::Gap;
use super::keyspace::KeyInfo;
use super::warnings::{MAX_LISTED, list, warn};
use crate::arguments::Risk;
use crate::client::ErrorCode;
use crate::client::info::{CHANGES, Info};
use crate::dump::describe_key;
use crate::terminal::{progress, report};
use skink_commands::key::ValueType;
use skink_protocol::redis::table;
use std::collections::{BTreeMap, BTreeSet};

/// Replicas, Sentinels, monitoring tools and administrators send these commands, but applications do not.
const OPERATIONAL: &str =
    "acl bgrewriteaof cluster commandlog config failover latency memory module psync replconf replicaof slaveof sync";

/// What has been found, over all shards of the source.
#[derive(Default)]
pub struct Assessment {
    /// `None` if a server has no statistics.
    unsupported_commands: Option<BTreeSet<String>>,
    eviction_policies: BTreeSet<String>,
    /// The sum of `maxmemory`.
    max_memory: u64,
    destination_has_cache: bool,
    cache: CacheAdvice,
    skipped_databases: BTreeMap<u32, u64>,
    keys: Tally,
    uncopyable_keys: u64,
    /// The first of those, each with its reason.
    examples: Vec<String>,
    /// Whether the source's user may not read one of those.
    has_forbidden_key: bool,
    gaps: Vec<Gap>,
}

impl Assessment {
    /// Examines each server's `INFO all`.
    pub fn of_servers(infos: &[Info], destination_has_cache: bool, is_copied: impl Fn(u32) -> bool) -> Assessment {
        let commands = infos.iter().flat_map(Info::commands);
        let has_statistics = infos.iter().all(|info| info.commands().next().is_some());
        let mut skipped_databases = BTreeMap::<u32, u64>::new();
        for (database, keys) in infos.iter().flat_map(Info::sizes).filter(|(database, _)| !is_copied(*database)) {
            let total = skipped_databases.entry(database).or_default();
            *total = total.saturating_add(keys);
        }
        Assessment {
            unsupported_commands: has_statistics
                .then(|| commands.filter(|it| is_unsupported(it)).map(display).collect()),
            eviction_policies: infos.iter().flat_map(|info| info.text("maxmemory_policy")).map(String::from).collect(),
            skipped_databases,
            max_memory: infos.iter().map(|info| info.number("maxmemory")).fold(0, u64::saturating_add),
            destination_has_cache,
            gaps: infos.iter().filter(|_| !destination_has_cache).filter_map(eviction_gap).collect(),
            ..Assessment::default()
        }
    }

    /// Examines keys that are to be copied, and counts those that are not.
    pub fn add_keys(&mut self, database: u32, infos: &[KeyInfo], excluded: usize) {
        self.keys.selected += infos.len() as u64;
        self.keys.excluded += excluded as u64;
        for (info, shape) in infos.iter().filter_map(|info| Some((info, info.shape.as_ref().ok()?))) {
            if shape.value_type == ValueType::String {
                self.cache.add_string(database, &info.key, shape.bytes);
            }
        }
        for (info, reason) in infos.iter().filter_map(|info| Some((info, info.shape.as_ref().err()?))) {
            self.uncopyable_keys += 1;
            if ErrorCode::of(reason) == ErrorCode::NoPerm && !std::mem::replace(&mut self.has_forbidden_key, true) {
                let remedy =
                    "give the source's user the rules `~* +@read`, or choose the keys with --match or --exclude";
                self.gaps.push(Gap::unacceptable(describe_key(database.into(), &info.key, reason), remedy));
            }
            if self.examples.len() < MAX_LISTED {
                self.examples.push(describe_key(database.into(), &info.key, reason));
            }
        }
    }

    /// Examines the number of keys that a whole scan of a database has returned, between two readings of `INFO`.
    pub fn add_scan(&mut self, database: u32, scanned: u64, before: &Info, after: &Info) {
        // A scan may miss the keys that expire, and those that are written meanwhile.
        let lasting = after.total("keys", Some(database)).saturating_sub(after.total("expires", Some(database)));
        if scanned < lasting && [CHANGES, "rdb_saves"].iter().all(|name| before.text(name) == after.text(name)) {
            let problem =
                format!("the source shows only {} of database {database}, which has more", progress::keys(scanned));
            self.gaps.push(Gap::new(Risk::MissingKeys, problem, "connect as a user who may read all keys"));
        }
    }

    pub fn add_expiring_set(&mut self, database: u32, key: &[u8]) {
        let problem = describe_key(database.into(), key, "the set has members that expire, which Skink lacks");
        self.gaps.push(Gap::new(
            Risk::LostExpiries,
            problem,
            "make each such set a hash, or leave it out with --exclude",
        ));
    }

    pub fn into_gaps(self) -> impl Iterator<Item = Gap> {
        self.gaps.into_iter().chain(self.keys.gap())
    }

    /// Prints a line or a warning on each topic.
    pub fn print(&self) {
        let ok = |text: &str| report::note(&format!("ok: {text}"));
        match &self.unsupported_commands {
            None => warn("the source refuses INFO commandstats, so its commands are not checked against Skink's"),
            Some(unsupported) if unsupported.is_empty() => {
                ok("Skink has all commands that the source's clients have used")
            }
            Some(unsupported) => warn(&format!(
                "the source's clients have used commands that Skink lacks: {}; see docs/reference/differences.md",
                list(unsupported.iter().cloned())
            )),
        }
        match self.eviction_policies.iter().find(|policy| *policy != "noeviction") {
            Some(_) if self.destination_has_cache => ok("the source evicts keys, and Skink evicts those of --cache"),
            Some(policy) => warn(&format!(
                "the source has the eviction policy {policy:.30}, but Skink evicts only the keys that --cache names, so \
                 others may fill its disks. If these keys may be lost, start Skink with {}",
                self.cache.options(self.max_memory)
            )),
            None if self.eviction_policies.is_empty() => {}
            None => ok("the source evicts no keys, like Skink by default"),
        }
        let skipped =
            self.skipped_databases.iter().map(|(number, keys)| format!("{number} ({})", progress::keys(*keys)));
        match list(skipped).as_str() {
            "" => ok("no database that has keys is skipped"),
            skipped => warn(&format!(
                "these databases of the source are skipped: {skipped}; a URL without a number copies databases 0 to 15"
            )),
        }
        match self.uncopyable_keys {
            0 => ok(&format!("{} to copy, with no oversized key or string", progress::keys(self.keys.selected))),
            count => warn(&format!(
                "{} of the source cannot be copied; change or delete them, or skip them with --exclude PATTERN:\n  {}",
                progress::keys(count),
                self.examples.join("\n  ")
            )),
        }
        if self.keys.excluded > 0 {
            warn(&format!("--match and --exclude leave out {}", progress::keys(self.keys.excluded)));
        }
    }
}

/// Only a server that evicts keys without an expiry shows that its applications count on that. Other keys end anyway.
fn eviction_gap(info: &Info) -> Option<Gap> {
    let policy = info.text("maxmemory_policy").filter(|it| it.starts_with("allkeys-"))?;
    (info.number("evicted_keys") > 0).then(|| {
        Gap::new(
            Risk::DifferentSettings,
            format!("the source has evicted keys under the policy {policy:.30}, and Skink has no --cache"),
            "start Skink with --cache and --cache-limit, or make your applications give cache entries an expiry",
        )
    })
}

/// Returns whether an application that sends a command would fail on Skink. The name is like `set` or `client|list`.
fn is_unsupported(name: &str) -> bool {
    let parent = name.split('|').next().unwrap_or(name);
    let has_subcommands =
        || table::with_subcommands().any(|it| it.name.split_once('|').is_some_and(|it| it.0 == parent));
    let is_known = table::with_subcommands().any(|it| it.name == name || it.name == parent && !has_subcommands());
    !is_known && !OPERATIONAL.split(' ').any(|it| it == parent)
}

fn display(command: &str) -> String {
    format!("{:.50}", command.to_uppercase().replace('|', " "))
}

#[cfg(test)]
mod tests {
    use super::is_unsupported;

    #[test]
    fn subcommands_are_checked_one_by_one() {
        assert!(["json.set", "migrate", "client|nonsense"].into_iter().all(is_unsupported));
        assert!(
            !["set", "client|list", "xgroup|create", "object|encoding", "psync", "memory|doctor"]
                .into_iter()
                .any(is_unsupported)
        );
    }
}
