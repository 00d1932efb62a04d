//! E2: execution is deterministic. A replica that re-executes an instance reaches the same state.

use skink_engine::position::Instance;

pub fn check_again(at: usize, instance: Instance, before: &[u64], now: &[u64]) -> Result<(), String> {
    if before == now {
        return Ok(());
    }
    Err(format!("E2: {at} re-executed {instance} and got segment digests {now:x?} instead of {before:x?}"))
}
