//! Reads a key of any type, with the first elements of a collection, through the commands of its family.

use super::collection::{Indexes, MemberScan};
use super::evaluation::{Evaluated, Evaluation};
use super::hash::{HashOperation, Parts};
use super::list::ListOperation;
use super::set::SetOperation;
use super::sorted_set::{Output, Page, Selection, SortedSetCommand};
use super::stream::{Interval, StreamCommand, StreamOperation};
use super::{Action, HashCommand, Head, ListCommand, Order, Reply, SetCommand, StringCommand};
use crate::key::ValueType;
use bytes::Bytes;

/// The most elements of a collection to read.
pub(super) const MAX_ELEMENTS: u64 = 1000;
/// Fewer are read if, at their average length, they would have more bytes than this.
const MAX_LEN: u64 = 4 << 20;

/// Replies as [`KeyspaceCommand::Read`](super::KeyspaceCommand::Read) does for one key.
pub(super) fn read(cx: &mut Evaluation<'_>, key: &Bytes, types: &[ValueType]) -> Evaluated {
    let Some((stored, head)) = cx.lookup(key)?.and_then(|it| Some((it, Head::of(it)?))) else {
        return StringCommand::Read { key: key.clone() }.evaluate(cx);
    };
    let (entry, key) = (Box::new(stored.to_entry(key, false)), key.clone());
    let count = (MAX_LEN.saturating_mul(head.elements) / head.data_len.max(1)).clamp(1, MAX_ELEMENTS);
    let (is_whole, first) = (count >= head.elements, Indexes { start: 0, stop: count as i64 - 1 });
    let scan = MemberScan { cursor: 0, limit: count as u32, pattern: None, error: None };
    let action: Action = match Some(stored.value_type).filter(|it| types.contains(it)) {
        None | Some(ValueType::String) => return Ok(Reply::Collection { entry, elements: None }),
        Some(ValueType::List) => ListCommand::One { key, operation: ListOperation::Range(first) }.into(),
        Some(ValueType::Set) if is_whole => SetCommand::One { key, operation: SetOperation::Members }.into(),
        Some(ValueType::Set) => SetCommand::One { key, operation: SetOperation::Scan(scan) }.into(),
        Some(ValueType::Hash) if is_whole => HashCommand { key, operation: HashOperation::GetAll(Parts::Both) }.into(),
        Some(ValueType::Hash) => HashCommand { key, operation: HashOperation::Scan(scan) }.into(),
        Some(ValueType::SortedSet) => {
            let (selection, output) = (Selection::Indexes(first), Output::WithScores);
            SortedSetCommand::Range { key, selection, order: Order::Ascending, page: Page::ALL, output }.into()
        }
        Some(ValueType::Stream) => {
            let operation = Box::new(StreamOperation::Range { ids: Interval::ALL, order: Order::Ascending, count });
            StreamCommand::One { key, operation }.into()
        }
    };
    let elements = match action.evaluate(cx)? {
        // A scan's cursor precedes its elements.
        Reply::Array(mut step) if matches!(stored.value_type, ValueType::Set | ValueType::Hash) => step.pop(),
        elements => Some(elements),
    };
    Ok(Reply::Collection { entry, elements: elements.map(Box::new) })
}
