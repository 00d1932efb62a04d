//! The part of the replicated state that is not a record.
//!
//! It travels in manifests and in a donor's offer of a cut. A record would be erased by a flush, and could arrive in a
//! hand-off after the records that depend on it. The commands that change it conflict with all others.

use super::notification::Notifications;
use super::shard_state::{EndedSplits, ShardState};
use crate::version::{AtomicVersion, ClusterVersion};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};

/// The replicated settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The cluster version.
    pub version: ClusterVersion,
    /// The keyspace notifications to publish.
    pub notifications: Notifications,
    /// Whether the cluster serves its slots.
    pub shard_state: ShardState,
    /// The splits for which the cluster refuses to retire.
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

    /// Returns the part that evaluation depends on.
    pub fn for_evaluation(self) -> EvaluationSettings {
        EvaluationSettings { version: self.version, notifications: self.notifications }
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
