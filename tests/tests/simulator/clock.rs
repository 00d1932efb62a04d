//! A machine's wall clock: the virtual time plus a skew that can jump.

use skink_engine::env::Clock;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

/// The start of virtual time, in milliseconds since the Unix epoch.
pub const START_MS: u64 = 1_700_000_000_000;

/// A clock that its machine reads and the simulator sets.
#[derive(Debug, Clone, Default)]
pub struct WallClock {
    /// Virtual microseconds, which all machines share.
    now_us: Arc<AtomicU64>,
    /// This machine's skew from the virtual time.
    ahead_ms: Arc<AtomicI64>,
}

impl WallClock {
    /// Returns a clock for another machine, sharing the same virtual time.
    pub fn beside(&self) -> WallClock {
        WallClock { now_us: Arc::clone(&self.now_us), ..WallClock::default() }
    }

    /// Sets the virtual time.
    pub fn set_us(&self, now_us: u64) {
        self.now_us.store(now_us, Ordering::Relaxed);
    }

    /// Sets this machine's skew; negative values put it behind.
    pub fn jump(&self, ahead_ms: i64) {
        self.ahead_ms.store(ahead_ms, Ordering::Relaxed);
    }
}

impl Clock for WallClock {
    fn now_ms(&self) -> u64 {
        let now_ms = START_MS + self.now_us.load(Ordering::Relaxed) / 1000;
        now_ms.saturating_add_signed(self.ahead_ms.load(Ordering::Relaxed))
    }

    fn elapsed(&self) -> Duration {
        Duration::from_micros(self.now_us.load(Ordering::Relaxed))
    }
}
