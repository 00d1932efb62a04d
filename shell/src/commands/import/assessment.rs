//! The report with which an import starts: whether what the source holds and does will work on Skink.

use super::keyspace::KeyInfo;
use super::warnings::{MAX_LISTED, list, warn};
use super::writers::Info;
use crate::dump::describe_key;
use crate::terminal::{progress, report};
use skink_server::redis::table;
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
    skipped_databases: BTreeMap<u32, u64>,
    selected_keys: u64,
    excluded_keys: u64,
    uncopyable_keys: u64,
    /// The first of those, each with its reason.
    examples: Vec<String>,
}

impl Assessment {
    /// Examines each server's `INFO all`.
    pub fn of_servers(infos: &[Info], is_copied: impl Fn(u32) -> bool) -> Assessment {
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
            ..Assessment::default()
        }
    }

    /// Examines keys that are to be copied, and counts those that are not.
    pub fn add_keys(&mut self, database: u32, infos: &[KeyInfo], excluded: usize) {
        self.selected_keys += infos.len() as u64;
        self.excluded_keys += excluded as u64;
        for (info, reason) in infos.iter().filter_map(|info| Some((info, info.shape.as_ref().err()?))) {
            self.uncopyable_keys += 1;
            if self.examples.len() < MAX_LISTED {
                self.examples.push(describe_key(database.into(), &info.key, reason));
            }
        }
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
            Some(policy) => warn(&format!(
                "the source has the eviction policy {policy:.30}, but Skink never evicts keys; give cache entries an \
                 expiry, or they will fill its disks"
            )),
            None if self.eviction_policies.is_empty() => {}
            None => ok("the source evicts no keys, like Skink"),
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
            0 => ok(&format!("{} to copy, with no oversized key or string", progress::keys(self.selected_keys))),
            count => warn(&format!(
                "{} of the source cannot be copied; change or delete them, or skip them with --exclude PATTERN:\n  {}",
                progress::keys(count),
                self.examples.join("\n  ")
            )),
        }
        if self.selected_keys == 0 && self.excluded_keys > 0 {
            warn("--match and --exclude leave out every key; check their patterns");
        } else if self.excluded_keys > 0 {
            warn(&format!("--match and --exclude leave out {}", progress::keys(self.excluded_keys)));
        }
    }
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
