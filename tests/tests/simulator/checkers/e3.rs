//! E3: a command that the state already reflects is not executed or answered again. Execution never moves backwards,
//! and a batch is answered once, by the process that executed it.

use crate::batches::Batch;
use skink_engine::position::Instance;

/// Checks that a proxy receives a batch's outcome only once.
pub fn check_told(number: u64, batch: &Batch) -> Result<(), String> {
    if batch.is_told {
        return Err(format!("E3: batch {number} is answered twice"));
    }
    Ok(())
}

/// Checks that the replica answering `instance` executed it: the instance must be after its snapshot index `came_with`
/// and at most `last`.
pub fn check_executed(instance: Instance, came_with: Instance, last: Instance) -> Result<(), String> {
    if came_with < instance && instance <= last {
        return Ok(());
    }
    Err(format!("E3: {instance} was answered by a replica that executed only ({came_with}, {last}]"))
}

/// Checks that a replica's executed instance does not decrease.
pub fn check_forward(at: usize, before: Instance, now: Instance) -> Result<(), String> {
    if before <= now {
        return Ok(());
    }
    Err(format!("E3: {at} moved back from executed instance {before} to {now}"))
}

#[test]
fn detects_regression_and_answer_without_execution() {
    let [one, two, three, four] = [1, 2, 3, 4].map(|number| Instance::new(number).unwrap());
    assert!(check_forward(0, two, two).is_ok() && check_forward(0, two, one).is_err());
    assert_eq!([one, two, three, four].map(|it| check_executed(it, one, three).is_ok()), [false, true, true, false]);
}
