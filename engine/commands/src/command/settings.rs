//! The part of the replicated state that is not a record.
//!
//! It travels in manifests and in a donor's offer of a cut. A record would be erased by a flush, and could arrive in a
//! hand-off after the records that depend on it. The commands that change it conflict with all others.

use super::cache::CacheDeclarations;
use super::notification::Notifications;
use super::ownership::Ownership;
use crate::position::Instance;
use crate::version::{AtomicVersion, ClusterVersion};
use parking_lot::RwLock;
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};

/// The replicated settings. Their encoding has only the fields of their version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The cluster version.
    pub version: ClusterVersion,
    /// The keyspace notifications to publish.
    pub notifications: Notifications,
    /// The cluster's slots.
    pub ownership: Arc<Ownership>,
    /// The restore points before this instance are erased. Since version 10.
    pub points_erased: Instance,
    /// The keys that may be evicted. Since version 10.
    pub cache: CacheDeclarations,
}

impl Serialize for Settings {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Settings { version, notifications, ownership, points_erased, cache } = self;
        match version {
            ClusterVersion::V9 => (version, notifications, ownership).serialize(serializer),
            _ => (version, notifications, ownership, points_erased, cache).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Settings {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Settings, D::Error> {
        deserializer.deserialize_tuple(5, SettingsVisitor)
    }
}

struct SettingsVisitor;

impl<'de> Visitor<'de> for SettingsVisitor {
    type Value = Settings;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the settings of a cluster version")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Settings, A::Error> {
        let missing = || A::Error::custom("a setting is missing");
        let mut settings = Settings::at(fields.next_element()?.ok_or_else(missing)?);
        settings.notifications = fields.next_element()?.ok_or_else(missing)?;
        settings.ownership = fields.next_element()?.ok_or_else(missing)?;
        if settings.version > ClusterVersion::V9 {
            settings.points_erased = fields.next_element()?.ok_or_else(missing)?;
            settings.cache = fields.next_element()?.ok_or_else(missing)?;
        }
        Ok(settings)
    }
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
        let (notifications, ownership, points_erased, cache) = Default::default();
        Settings { version, notifications, ownership, points_erased, cache }
    }

    /// Returns the ownership if the cluster is a shard.
    pub fn shard(&self) -> Option<Arc<Ownership>> {
        self.ownership.is_shard().then(|| Arc::clone(&self.ownership))
    }

    /// Returns the part that every evaluation depends on.
    pub fn for_evaluation(&self) -> EvaluationSettings {
        EvaluationSettings { version: self.version, notifications: self.notifications }
    }
}

/// Settings that threads share. They change only while no command is in flight. What every command needs is also kept
/// outside of the lock.
pub struct AtomicSettings {
    all: RwLock<Settings>,
    version: AtomicVersion,
    notifications: AtomicU16,
    is_shard: AtomicBool,
}

impl AtomicSettings {
    /// Begins with these settings.
    pub fn new(settings: Settings) -> AtomicSettings {
        AtomicSettings {
            version: AtomicVersion::new(settings.version),
            notifications: AtomicU16::new(settings.notifications.0),
            is_shard: AtomicBool::new(settings.ownership.is_shard()),
            all: RwLock::new(settings),
        }
    }

    /// Returns the current settings.
    pub fn get(&self) -> Settings {
        self.all.read().clone()
    }

    /// Returns those that a command's evaluation needs.
    #[inline]
    pub fn for_evaluation(&self) -> EvaluationSettings {
        let notifications = Notifications(self.notifications.load(Ordering::Acquire));
        EvaluationSettings { version: self.version.get(), notifications }
    }

    /// Passes the ownership to `visit` if the cluster is a shard.
    #[inline(always)]
    pub fn with_shard<T>(&self, visit: impl FnOnce(&Arc<Ownership>) -> T) -> Option<T> {
        self.is_shard.load(Ordering::Acquire).then(|| self.with_ownership(visit))
    }

    #[inline(never)]
    fn with_ownership<T>(&self, visit: impl FnOnce(&Arc<Ownership>) -> T) -> T {
        visit(&self.all.read().ownership)
    }

    /// Stores the settings, and returns the previous ones.
    pub fn replace(&self, settings: Settings) -> Settings {
        let mut all = self.all.write();
        self.version.set(settings.version);
        self.notifications.store(settings.notifications.0, Ordering::Release);
        self.is_shard.store(settings.ownership.is_shard(), Ordering::Release);
        std::mem::replace(&mut all, settings)
    }
}
