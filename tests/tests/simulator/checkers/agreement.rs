//! Agreement: all replicas decide the same value for each instance.

use crate::disk_log::Slot;
use skink_engine::position::Instance;

pub fn check_same(instance: Instance, chosen: &Slot, slot: &Slot) -> Result<(), String> {
    if chosen == slot {
        return Ok(());
    }
    Err(format!("AGREEMENT: {instance} is {slot:?} here, {chosen:?} was chosen"))
}
