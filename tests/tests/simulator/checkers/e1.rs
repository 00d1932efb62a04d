//! E1: the outcome equals that of executing all commands sequentially in revision order, as the model does.

use crate::reference::Reference;
use skink_engine::command::Reply;
use skink_engine::testing::model::agree;

pub fn check_replies(reference: &Reference, batch: u64, replies: &[Reply]) -> Result<(), String> {
    let Some(executed) = reference.executed(batch) else {
        return Err(format!("E1: batch {batch} was answered but not executed"));
    };
    let expected = &executed.replies;
    let is_right =
        expected.len() == replies.len() && expected.iter().zip(replies).all(|(one, other)| agree(one, other));
    if is_right {
        return Ok(());
    }
    Err(format!("E1: batch {batch} at {} returned {replies:?}, expected {expected:?}", executed.instance))
}
