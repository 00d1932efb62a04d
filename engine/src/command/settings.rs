//! The part of the replicated state that is not a record.
//!
//! It travels in manifests and in a donor's offer of a cut. A record would be erased by a flush, and could arrive in a
//! hand-off after the records that depend on it. The commands that change it conflict with all others.

use super::{Action, AtomicVersion, ClusterVersion, Notifications, ShardState};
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
    /// Whether the cluster serves its slots. It is always active at cluster version 7.
    #[serde(skip)]
    pub shard_state: ShardState,
}

impl Settings {
    /// Returns the settings of a new cluster at this version.
    pub fn at(version: ClusterVersion) -> Settings {
        Settings { version, notifications: Notifications::default(), shard_state: ShardState::Active }
    }

    /// Returns the settings after an action.
    pub fn after(self, action: &Action) -> Settings {
        match *action {
            Action::Finalize(version) => Settings { version: self.version.max(version), ..self },
            Action::SetNotifications(notifications) => Settings { notifications, ..self },
            _ => self,
        }
    }
}

/// Settings that threads share. They change only while no command is in flight.
pub(crate) struct AtomicSettings {
    version: AtomicVersion,
    notifications: AtomicU16,
    /// Lets the commands of an active cluster skip the lock.
    is_active: AtomicBool,
    shard_state: Mutex<ShardState>,
}

impl AtomicSettings {
    pub(crate) fn new(Settings { version, notifications, shard_state }: Settings) -> AtomicSettings {
        AtomicSettings {
            version: AtomicVersion::new(version),
            notifications: AtomicU16::new(notifications.0),
            is_active: AtomicBool::new(shard_state == ShardState::Active),
            shard_state: Mutex::new(shard_state),
        }
    }

    #[inline]
    pub(crate) fn get(&self) -> Settings {
        Settings {
            version: self.version.get(),
            notifications: Notifications(self.notifications.load(Ordering::Acquire)),
            shard_state: if self.is_active.load(Ordering::Acquire) {
                ShardState::Active
            } else {
                *self.shard_state.lock()
            },
        }
    }

    pub(crate) fn set(&self, settings: Settings) {
        self.version.set(settings.version);
        self.notifications.store(settings.notifications.0, Ordering::Release);
        *self.shard_state.lock() = settings.shard_state;
        self.is_active.store(settings.shard_state == ShardState::Active, Ordering::Release);
    }
}
