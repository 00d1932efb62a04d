//! Reads the source's tiny keys with `DUMP`, whose *payload* has the type, the elements and their expiries at once.
//!
//! This is only a shortcut. Any key that it cannot read, for whatever reason, is left to the ordinary commands of
//! [`Keyspace`](super::keyspace::Keyspace), which also explain what is wrong with it.

use crate::dump::{Part, Value, payload};
use skink_commands::command::rdb::{Limits, Payload, Piece, RdbError};
use skink_commands::key::ValueType;

/// A key is dumped if `MEMORY USAGE` estimates at most this many bytes. The payloads of a whole scan page are held.
pub const MAX_USAGE: u64 = 4 << 10;
/// That estimate is from a sample of the elements, so the decoder has limits of its own.
const LIMITS: Limits = Limits { max_string_len: 1 << 20, max_expanded_len: 1 << 20 };

/// Passes the elements of a payload to `visit`, and returns its type. Returns `None` for a stream, and for what the
/// decoder refuses.
fn read(payload: &[u8], mut visit: impl FnMut(Piece<'_>)) -> Option<ValueType> {
    let mut begun = None;
    let obstacle = Payload::verify(payload)?.read_value::<RdbError>(LIMITS, &mut |piece| {
        match piece {
            Piece::Begin(value_type) => begun = Some(value_type),
            Piece::Work(_) => {}
            piece => visit(piece),
        }
        Ok(())
    });
    begun.filter(|value_type| *value_type != ValueType::Stream && matches!(obstacle, Ok(None)))
}

/// Returns a payload's type, its number of elements, and their bytes.
pub fn measure(payload: &[u8]) -> Option<(ValueType, u64, u64)> {
    let (mut count, mut bytes) = (0, 0);
    let value_type = read(payload, |piece| {
        count += 1;
        bytes += match piece {
            Piece::Element(string) | Piece::Member(string, _) => string.len() as u64,
            Piece::Field { name, value, .. } => (name.len() + value.len()) as u64,
            _ => 0,
        };
    })?;
    Some((value_type, count, bytes))
}

/// Returns a payload's value. `expiry` converts the time at which a field expires, or drops it with 0.
pub fn decode(payload: &[u8], expiry: impl Fn(u64) -> u64) -> Option<Value> {
    let mut elements = Vec::new();
    let value_type = read(payload, |mut piece| {
        if let Piece::Field { expires_at_ms: at_ms @ 1.., .. } = &mut piece {
            *at_ms = expiry(*at_ms);
        }
        elements.extend(payload::element(piece));
    })?;
    Some(match value_type {
        ValueType::String => Value::String(elements.pop()?.pop()?),
        _ => Value::Part(Part { value_type, number: 1, is_last: true, elements }),
    })
}
