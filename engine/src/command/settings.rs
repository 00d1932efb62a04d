//! The part of the replicated state that is not a record.
//!
//! It travels in manifests and in a donor's offer of a cut. A record would be erased by a flush, and could arrive in a
//! hand-off after the records that depend on it. The commands that change it conflict with all others.

use super::{Action, AtomicVersion, ClusterVersion, CommandError, EndedSplits, Notifications, ShardState};
use parking_lot::Mutex;
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};

/// The replicated settings. They are encoded in the order of their fields, of which version 7 has only the first two.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// The cluster version.
    pub version: ClusterVersion,
    /// The keyspace notifications to publish.
    pub notifications: Notifications,
    /// Whether the cluster serves its slots. It is always active at cluster version 7.
    pub shard_state: ShardState,
    /// The splits for which the cluster refuses to retire. There are none at cluster version 7.
    pub ended_splits: EndedSplits,
}

/// The settings that the evaluation of a command depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EvaluationSettings {
    /// The cluster version.
    pub version: ClusterVersion,
    /// The keyspace notifications to publish.
    pub notifications: Notifications,
}

impl Settings {
    /// Returns the settings of a new cluster at this version.
    pub fn at(version: ClusterVersion) -> Settings {
        Settings {
            version,
            notifications: Notifications::default(),
            shard_state: ShardState::Active,
            ended_splits: EndedSplits::default(),
        }
    }

    /// Returns the settings after an action.
    ///
    /// # Errors
    /// The action is a step of a split that these settings do not allow.
    pub fn after(self, action: &Action) -> Result<Settings, CommandError> {
        Ok(match *action {
            Action::Finalize(version) => Settings { version: self.version.max(version), ..self },
            Action::SetNotifications(notifications) => Settings { notifications, ..self },
            Action::ChangeShard(change) => {
                let (shard_state, ended_splits) = change.apply(self.shard_state, self.ended_splits)?;
                Settings { shard_state, ended_splits, ..self }
            }
            _ => self,
        })
    }

    /// Returns whether the cluster has ever taken part in a split.
    pub fn has_seen_split(self) -> bool {
        self.shard_state != ShardState::Active || self.ended_splits != EndedSplits::default()
    }

    /// Returns the part that evaluation depends on.
    pub fn for_evaluation(self) -> EvaluationSettings {
        EvaluationSettings { version: self.version, notifications: self.notifications }
    }
}

impl Action {
    /// Returns whether the action is on the [`Settings`] instead of records.
    #[inline]
    pub fn is_on_settings(&self) -> bool {
        matches!(self, Action::Finalize(_) | Action::SetNotifications(_) | Action::ChangeShard(_))
    }
}

impl Serialize for Settings {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Settings { version, notifications, shard_state, ended_splits } = self;
        match version {
            ClusterVersion::V7 => (version, notifications).serialize(serializer),
            ClusterVersion::V8 => (version, notifications, shard_state, ended_splits).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Settings {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Settings, D::Error> {
        deserializer.deserialize_tuple(4, Fields)
    }
}

/// Decodes the fields that the version in the first one has.
struct Fields;

impl<'de> Visitor<'de> for Fields {
    type Value = Settings;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("settings")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Settings, A::Error> {
        let truncated = || A::Error::custom("truncated settings");
        let mut settings = Settings::at(fields.next_element()?.ok_or_else(truncated)?);
        settings.notifications = fields.next_element()?.ok_or_else(truncated)?;
        if settings.version >= ClusterVersion::V8 {
            settings.shard_state = fields.next_element()?.ok_or_else(truncated)?;
            settings.ended_splits = fields.next_element()?.ok_or_else(truncated)?;
        }
        Ok(settings)
    }
}

/// Settings that threads share. They change only while no command is in flight. What every command needs is also kept
/// outside of the lock.
pub(crate) struct AtomicSettings {
    all: Mutex<Settings>,
    version: AtomicVersion,
    notifications: AtomicU16,
    is_active: AtomicBool,
}

impl AtomicSettings {
    pub(crate) fn new(settings: Settings) -> AtomicSettings {
        AtomicSettings {
            all: Mutex::new(settings),
            version: AtomicVersion::new(settings.version),
            notifications: AtomicU16::new(settings.notifications.0),
            is_active: AtomicBool::new(settings.shard_state == ShardState::Active),
        }
    }

    pub(crate) fn get(&self) -> Settings {
        *self.all.lock()
    }

    #[inline]
    pub(crate) fn for_evaluation(&self) -> EvaluationSettings {
        let notifications = Notifications(self.notifications.load(Ordering::Acquire));
        EvaluationSettings { version: self.version.get(), notifications }
    }

    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    /// Stores the settings, and returns the previous ones.
    pub(crate) fn replace(&self, settings: Settings) -> Settings {
        let mut all = self.all.lock();
        self.version.set(settings.version);
        self.notifications.store(settings.notifications.0, Ordering::Release);
        self.is_active.store(settings.shard_state == ShardState::Active, Ordering::Release);
        std::mem::replace(&mut all, settings)
    }
}
