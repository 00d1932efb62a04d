//! `CONFIG SET`: the settings that can change while the server runs. A change is local and lasts until the process
//! exits, except for the keyspace notifications, which are replicated.

use crate::activity::slow_log;
use crate::context::ServerContext;
use crate::redis::{RequestError, invalid, quote};
use crate::util::InvalidSetting;
use bytes::Bytes;
use parking_lot::Mutex;
use skink_engine::command::Notifications;
use std::ops::RangeInclusive;
use tracing::level_filters::LevelFilter;

/// The name of the replicated setting.
pub(crate) const NOTIFICATIONS: &str = "notify-keyspace-events";

/// A setting that can change.
struct Setting {
    name: &'static str,
    /// Returns the value, or `None` if this server lacks the setting.
    get: fn(&ServerContext) -> Option<String>,
    /// Checks a value. The error says what is allowed.
    prepare: fn(&ServerContext, &str) -> Result<Change, InvalidSetting>,
}

/// A change that has been checked.
enum Change {
    /// It affects only this replica, and cannot fail.
    Local(Box<dyn FnOnce(&ServerContext)>),
    Notifications(Notifications),
}

fn local(change: impl FnOnce(&ServerContext) + 'static) -> Change {
    Change::Local(Box::new(change))
}

static SETTINGS: [Setting; 6] = [
    Setting {
        name: "loglevel",
        get: |server| server.config.log_control.as_ref().map(|log| log.level()),
        prepare: |_, value| {
            let level = log_level(value)?;
            Ok(local(move |server| server.config.log_control.iter().for_each(|log| log.set_level(level))))
        },
    },
    Setting {
        name: "maxclients",
        get: |server| Some(server.admission.limit().to_string()),
        prepare: |server, value| {
            let limit = integer(value, 1..=server.connection_capacity.try_into().unwrap_or(i64::MAX))
                .map_err(|error| format!("{error}; the maximum depends on the open file limit"))?;
            Ok(local(move |server| server.admissions().for_each(|port| port.set_limit(limit as usize))))
        },
    },
    Setting {
        name: NOTIFICATIONS,
        get: |server| Some(server.replica.engine().store().settings().notifications.to_string()),
        prepare: |_, value| value.parse().map(Change::Notifications).map_err(|error| InvalidSetting(error.to_string())),
    },
    Setting {
        name: "slowlog-log-slower-than",
        get: |server| Some(server.slow_log.threshold_us().to_string()),
        prepare: |_, value| {
            let threshold_us = integer(value, -1..=i64::MAX)?;
            Ok(local(move |server| server.slow_log.set_threshold_us(threshold_us)))
        },
    },
    Setting {
        name: "slowlog-max-len",
        get: |server| Some(server.slow_log.max_len().to_string()),
        prepare: |_, value| {
            let max_len = integer(value, 0..=slow_log::MAX_LEN as i64)?;
            Ok(local(move |server| server.slow_log.set_max_len(max_len as usize)))
        },
    },
    Setting {
        name: "timeout",
        get: |server| Some(server.clients.idle_timeout_seconds().to_string()),
        prepare: |_, value| {
            let seconds = integer(value, 0..=i32::MAX.into())?;
            Ok(local(move |server| server.clients.set_idle_timeout_seconds(seconds as u64)))
        },
    },
];

fn integer(value: &str, range: RangeInclusive<i64>) -> Result<i64, InvalidSetting> {
    let number = value.parse().ok().filter(|number| range.contains(number));
    number.ok_or_else(|| format!("the value must be an integer from {} to {}", range.start(), range.end()).into())
}

/// Parses the name of a level in Skink or in Redis.
fn log_level(value: &str) -> Result<LevelFilter, InvalidSetting> {
    match value.to_ascii_lowercase().as_str() {
        "off" | "nothing" => Ok(LevelFilter::OFF),
        "error" => Ok(LevelFilter::ERROR),
        "warn" | "warning" => Ok(LevelFilter::WARN),
        "info" | "notice" => Ok(LevelFilter::INFO),
        "debug" | "verbose" => Ok(LevelFilter::DEBUG),
        "trace" => Ok(LevelFilter::TRACE),
        _ => Err("the value must be off, error, warn, info, debug or trace".into()),
    }
}

/// Returns the names and values of the settings that can change.
pub(crate) fn settings(server: &ServerContext) -> impl Iterator<Item = (&'static str, String)> {
    SETTINGS.iter().filter_map(|setting| Some((setting.name, (setting.get)(server)?)))
}

/// Gives the local settings the values that [`settings`] returned before the server restarted itself.
pub(crate) fn restore(server: &ServerContext, values: &[(String, String)]) {
    for setting in &SETTINGS {
        if let Some((_, value)) = values.iter().find(|(name, _)| name == setting.name)
            && (setting.get)(server).as_ref() != Some(value)
            && let Ok(Change::Local(change)) = (setting.prepare)(server, value)
        {
            change(server);
        }
    }
}

/// Formats the pairs that are valid settings, each after a space. Others could hold anything, such as a password.
pub(crate) fn valid_pairs(server: &ServerContext, pairs: &[(Bytes, Bytes)]) -> String {
    let valid = SETTINGS.iter().filter_map(|setting| {
        let (_, value) = pairs.iter().find(|(name, _)| name.eq_ignore_ascii_case(setting.name.as_bytes()))?;
        let value = str::from_utf8(value).ok()?;
        Some(match (setting.prepare)(server, value).ok()? {
            Change::Local(_) => format!(" {} {value}", setting.name),
            Change::Notifications(flags) => format!(" {} '{flags}'", setting.name),
        })
    });
    valid.collect()
}

/// Tells how to change a setting that `CONFIG SET` cannot.
fn advice(name: &str) -> String {
    let flag = match name {
        "appendfsync" | "appendonly" | "save" => return "it cannot change: every write is durable".into(),
        "databases" => return "it cannot change: Skink lacks this feature of Redis".into(),
        "maxmemory" | "maxmemory-policy" => {
            return "it cannot change: to evict keys, restart with --cache and --cache-limit".into();
        }
        "segments" => return "it is fixed when the data directory is created, by --segments".into(),
        "log.file_bytes" => return "it is fixed when the data directory is created, by --log-file-mb".into(),
        "limits.max_value_bytes" | "proto-max-bulk-len" => {
            return "it is fixed when the data directory is created, by --max-value-mb".into();
        }
        "cluster.members" => return "use REPLICA ADD and REPLICA REMOVE".into(),
        "bind" | "port" => "listen",
        "checkpoint.interval_seconds" => "checkpoint-seconds",
        "checkpoint.log_bytes" => "checkpoint-log-mb",
        "dir" => "data",
        "recovery.mode" => "recovery",
        "recovery.rate_bytes" => "recovery-rate-mb",
        "requirepass" => "password-file",
        "retention_seconds" => "retention",
        name => name.trim_start_matches("cluster."),
    };
    format!("it cannot change while the server runs; restart with --{}", flag.replace(['_', '.'], "-"))
}

/// Checks the changes of a request. `known` lists all settings, fixed ones included.
///
/// # Errors
/// A setting is unknown, repeated or fixed, or its value is invalid.
pub(crate) fn check(
    server: &ServerContext,
    known: &[(&str, String)],
    pairs: &[(Bytes, Bytes)],
) -> Result<Changes, RequestError> {
    let mut changes: Vec<(&Setting, Change)> = Vec::new();
    for (name, value) in pairs {
        let Some((name, _)) = known.iter().find(|(known, _)| name.eq_ignore_ascii_case(known.as_bytes())) else {
            let name = quote(name);
            return Err(invalid(format!("Unknown option or number of arguments for CONFIG SET - '{name}'")));
        };
        let change = match SETTINGS.iter().find(|setting| setting.name == *name) {
            None => Err(InvalidSetting(advice(name))),
            Some(_) if changes.iter().any(|(earlier, _)| earlier.name == *name) => Err("duplicate parameter".into()),
            Some(setting) => (setting.prepare)(server, &String::from_utf8_lossy(value)).map(|change| (setting, change)),
        };
        let failure = |why| invalid(format!("CONFIG SET failed (possibly related to argument '{name}') - {why}"));
        changes.push(change.map_err(failure)?);
    }
    Ok(Changes(changes))
}

/// The checked changes of one request.
pub(crate) struct Changes(Vec<(&'static Setting, Change)>);

impl Changes {
    /// Returns the flags that the caller must replicate before it applies the rest.
    pub(crate) fn notifications(&self) -> Option<Notifications> {
        self.0.iter().find_map(|(_, change)| match change {
            Change::Notifications(flags) => Some(*flags),
            Change::Local(_) => None,
        })
    }

    /// Applies the local changes, and logs all of them with the client's address.
    pub(crate) fn apply(self, server: &ServerContext, client: &str) {
        /// Keeps concurrent requests from interleaving their changes.
        static APPLYING: Mutex<()> = Mutex::new(());
        let _applying = APPLYING.lock();
        for (setting, change) in self.0 {
            if let Change::Local(change) = change {
                change(server);
            }
            let value = (setting.get)(server).unwrap_or_default();
            tracing::info!(%client, setting = setting.name, %value, "setting changed");
        }
    }
}
