//! Decodes collections in replies.

use super::Reply;
use skink_commands::key::{ElementShape, ValueType};

/// What a row of a statement or an export has in place of a string value.
#[derive(Clone)]
pub struct Collection {
    /// The type.
    pub value_type: ValueType,
    /// The number of elements.
    pub size: u64,
    /// The first [elements](elements_of), if the reply has any.
    pub elements: Option<Vec<Vec<Vec<u8>>>>,
}

impl Collection {
    /// Decodes `[type, size]` or `[type, size, elements]`.
    pub fn of(reply: Reply) -> Option<Collection> {
        let mut items = reply.into_items()?.into_iter();
        let (Reply::Status(name), Reply::Integer(size @ 0..)) = (items.next()?, items.next()?) else { return None };
        let value_type = ValueType::from_name(&name).filter(|it| *it != ValueType::String)?;
        let elements = items.next().and_then(|reply| elements_of(value_type, reply));
        Some(Collection { value_type, size: size.unsigned_abs(), elements })
    }
}

/// Returns the strings of each element in a reply such as that of `HGETALL`, `ZRANGE WITHSCORES` or `XRANGE`.
pub fn elements_of(value_type: ValueType, reply: Reply) -> Option<Vec<Vec<Vec<u8>>>> {
    let shape = value_type.info().element;
    let pair = |pair| if let (Reply::Bulk(name), Reply::Bulk(value)) = pair { Some(vec![name, value]) } else { None };
    let reply = match reply {
        _ if shape == ElementShape::Entry => return reply.into_items()?.into_iter().map(strings).collect(),
        // Most collections are small hashes.
        Reply::Map(pairs) if value_type == ValueType::Hash => return pairs.into_iter().map(pair).collect(),
        other => other,
    };
    let width = shape.columns().len();
    let mut strings = strings(reply).filter(|all| all.len().is_multiple_of(width))?.into_iter();
    Some((0..strings.len() / width).map(|_| strings.by_ref().take(width).collect()).collect())
}

/// Flattens a reply.
fn strings(reply: Reply) -> Option<Vec<Vec<u8>>> {
    fn add(reply: Reply, to: &mut Vec<Vec<u8>>) -> Option<()> {
        match reply {
            Reply::Bulk(bytes) => to.push(bytes),
            Reply::Double(_) => to.push(reply.to_string().into()),
            Reply::Map(pairs) => pairs.into_iter().try_for_each(|(key, value)| add(key, to).and(add(value, to)))?,
            other => other.into_items()?.into_iter().try_for_each(|item| add(item, to))?,
        }
        Some(())
    }
    let mut strings = Vec::new();
    add(reply, &mut strings).map(|()| strings)
}
