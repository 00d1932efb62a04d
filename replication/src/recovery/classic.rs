//! Classic recovery (paper, section III.C), the baseline: install the whole checkpoint, then replay the log in order.
//!
//! It adds nothing to normal execution. A request waits until everything ordered before it is executed.

use crate::core::options::RecoveryMode;
use skink_engine::engine::Engine;
use skink_engine::error::Fault;
use std::time::Duration;

/// Installs all segments before the replica starts, in the modes that do so. Returns the time taken.
pub(crate) fn install_all_segments(engine: &Engine, mode: RecoveryMode) -> Result<Option<Duration>, Fault> {
    if !mode.installs_first() {
        return Ok(None);
    }
    let clock = &engine.environment().clock;
    let began = clock.elapsed();
    engine.store().install_all()?;
    let took = clock.elapsed() - began;
    tracing::info!(segments = engine.store().segment_count(), ms = took.as_millis() as u64, "all segments installed");
    Ok(Some(took))
}
