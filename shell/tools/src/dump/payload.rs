//! Converts between the elements of a whole collection and its *payload*, which `DUMP` returns and `RESTORE` takes.
//! Streams are not converted: a payload has more than their elements, such as the idle times of consumers.

use super::rebuild::{field_expiry, score};
use super::{Element, owned};
use crate::client::Reply;
use skink_commands::command::family::hash::MAX_FIELD_EXPIRY_MS;
use skink_commands::command::rdb::{Encoder, Encoding, Piece};
use skink_commands::key::ValueType;
use std::collections::HashSet;

/// Up to this many elements, comparing all pairs is faster than hashing.
const FEW_ELEMENTS: usize = 16;

/// Returns the payload of checked elements. There is none for a stream, or if a member or field is repeated.
pub fn encode(value_type: ValueType, elements: &[Element]) -> Option<Vec<u8>> {
    let encoding = encoding(value_type, earliest_expiry(value_type, elements));
    let mut encoder = Encoder::begin(encoding.filter(|_| !has_repetition(value_type, elements))?);
    encoder.number(elements.len() as u64);
    append(&mut encoder, value_type, elements).map(|()| encoder.finish())
}

/// Returns the earliest expiry of a hash's fields, if any expires.
pub fn earliest_expiry(value_type: ValueType, elements: &[Element]) -> Option<u64> {
    elements.iter().take_while(|_| value_type == ValueType::Hash).filter_map(field_expiry).min()
}

/// Returns the encoding of a collection other than a stream.
pub(super) fn encoding(value_type: ValueType, earliest_ms: Option<u64>) -> Option<Encoding> {
    match value_type {
        ValueType::List => Some(Encoding::List),
        ValueType::Set => Some(Encoding::Set),
        ValueType::SortedSet => Some(Encoding::SortedSet),
        ValueType::Hash => Some(Encoding::Hash { earliest_ms: earliest_ms.unwrap_or(0) }),
        _ => None,
    }
}

/// Appends elements of such a collection. Returns `None` if one is invalid.
pub(super) fn append(encoder: &mut Encoder, value_type: ValueType, elements: &[Element]) -> Option<()> {
    for element in elements {
        match (value_type, element.as_slice()) {
            (ValueType::Hash, [name, value, ..]) => encoder.field(name, value, field_expiry(element).unwrap_or(0)),
            (ValueType::SortedSet, [member, text]) => {
                encoder.string(member);
                encoder.score(score(text)?);
            }
            (_, [only]) => encoder.string(only),
            _ => return None,
        }
    }
    Some(())
}

/// Returns the element that a piece of a payload or an RDB file is, unless it belongs to a stream. A score has the same
/// text as one from a reply.
pub fn element(piece: Piece<'_>) -> Option<Element> {
    match piece {
        Piece::Element(bytes) => Some(owned(&[bytes])),
        Piece::Member(member, score) => Some(vec![member.to_vec(), Reply::Double(score).to_string().into()]),
        Piece::Field { name, value, expires_at_ms: 0 } => Some(owned(&[name, value])),
        Piece::Field { name, value, expires_at_ms } => {
            Some(owned(&[name, value, expires_at_ms.min(MAX_FIELD_EXPIRY_MS).to_string().as_bytes()]))
        }
        _ => None,
    }
}

/// Returns whether a member or field occurs twice.
pub fn has_repetition(value_type: ValueType, elements: &[Element]) -> bool {
    let names = || elements.iter().map(|element| element.first());
    match value_type {
        ValueType::List | ValueType::Stream => false,
        _ if elements.len() > FEW_ELEMENTS => names().collect::<HashSet<_>>().len() < elements.len(),
        _ => names().enumerate().any(|(index, name)| names().take(index).any(|earlier| earlier == name)),
    }
}
