//! Decodes a stream: its nodes, its counters, and its consumer groups.
//!
//! A node is the id of its first entry (16 bytes, big-endian) and a listpack:
//!
//! ```text
//! header   live entries, deleted entries, number of shared fields, those fields, 0
//! entry    flags, the two differences to the node's id, the values or else a number of pairs and those, number of items
//! ```
//!
//! Two things of Redis 8 have no counterpart in Skink. The ids that `XADD IDMP` remembers are dropped. An entry that
//! `XNACK` has released becomes pending for the consumer with the empty name, from which `XAUTOCLAIM` takes it.

use super::RdbError::{self, Corrupt};
use super::listpack::Listpack;
use super::value::{Decoder, STREAM_2, STREAM_4, STREAM_5};
use super::{EntryId, Piece};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Read;

/// The flags of an entry.
const IS_DELETED: i64 = 1;
const HAS_SHARED_FIELDS: i64 = 2;
/// The most fields of an entry. No request can add more.
const MAX_FIELDS: i64 = 1 << 20;
/// Redis keeps counters as signed integers.
const MAX_COUNTER: u64 = i64::MAX as u64;

/// The entries so far.
#[derive(Default)]
struct Seen {
    count: u64,
    last_id: EntryId,
}

fn id_of(bytes: [u8; 16]) -> EntryId {
    let number = u128::from_be_bytes(bytes);
    ((number >> 64) as u64, number as u64)
}

pub(super) fn read<R: Read, E: From<RdbError>>(decoder: &mut Decoder<'_, '_, R, E>, kind: u8) -> Result<(), E> {
    let mut seen = Seen::default();
    for _ in 0..decoder.input.len()? {
        let (id, node) = (decoder.string()?, decoder.string()?);
        if decoder.obstacle.is_none() {
            let id = id.try_into().map_err(|_| Corrupt("a stream's node has an invalid id"))?;
            read_node(decoder, id_of(id), Listpack::new(&node)?, &mut seen)?;
        }
    }
    let input = &mut *decoder.input;
    let (len, last_id, _first_id) = (input.len()?, input.id()?, input.id()?);
    let (max_deleted_id, entries_added) = (input.id()?, input.len()?);
    let is_consistent = len == seen.count && last_id >= seen.last_id && (len..=MAX_COUNTER).contains(&entries_added);
    if !is_consistent && decoder.obstacle.is_none() {
        return Err(Corrupt("a stream's counters contradict its entries").into());
    }
    decoder.emit(Piece::Counters { last_id, max_deleted_id, entries_added })?;
    (0..decoder.input.len()?).try_for_each(|_| read_group(decoder, kind))?;
    if kind >= STREAM_4 {
        let input = &mut *decoder.input;
        let _settings = (input.len()?, input.len()?);
        for _producer in 0..input.len()? {
            input.string()?;
            (0..input.len()?).try_for_each(|_| input.string().and_then(|_| input.id()).map(drop))?;
        }
        let _statistics = (input.len()?, input.len()?);
    }
    Ok(())
}

fn read_node<R: Read, E: From<RdbError>>(
    decoder: &mut Decoder<'_, '_, R, E>,
    base: EntryId,
    mut items: Listpack<'_>,
    seen: &mut Seen,
) -> Result<(), E> {
    fn texts<'a>(items: &mut Listpack<'a>, per_field: i64) -> Result<Vec<Cow<'a, [u8]>>, RdbError> {
        match items.integer()? {
            fields @ 0..=MAX_FIELDS => (0..fields * per_field).map(|_| items.text()).collect(),
            _ => Err(Corrupt("a stream entry has too many fields")),
        }
    }
    let (_live, _deleted, shared, _end) = (items.integer()?, items.integer()?, texts(&mut items, 1)?, items.integer()?);
    while !items.is_empty() {
        let flags = items.integer()?;
        let id = (base.0.wrapping_add_signed(items.integer()?), base.1.wrapping_add_signed(items.integer()?));
        let own = match flags & HAS_SHARED_FIELDS {
            0 => texts(&mut items, 2)?,
            _ => shared.iter().map(|_| items.text()).collect::<Result<_, _>>()?,
        };
        items.integer()?;
        if flags & IS_DELETED != 0 {
            continue;
        }
        if id <= seen.last_id || own.is_empty() {
            return Err(Corrupt("a stream entry is out of order, or has no fields").into());
        }
        *seen = Seen { count: seen.count + 1, last_id: id };
        let fields: Vec<&[u8]> = match flags & HAS_SHARED_FIELDS {
            0 => own.iter().map(|text| &**text).collect(),
            _ => shared.iter().zip(&own).flat_map(|(field, value)| [&**field, &**value]).collect(),
        };
        decoder.emit(Piece::Entry(id, &fields))?;
    }
    Ok(())
}

/// Reads a group. It lists its pending entries first, and each consumer then names its own.
fn read_group<R: Read, E: From<RdbError>>(decoder: &mut Decoder<'_, '_, R, E>, kind: u8) -> Result<(), E> {
    let (name, last_id, entries_read) = (decoder.string()?, decoder.input.id()?, decoder.input.len()?);
    decoder.emit(Piece::Group {
        name: &name,
        last_id,
        entries_read: Some(entries_read).filter(|it| *it <= MAX_COUNTER),
    })?;
    let mut unassigned = BTreeMap::new();
    for _ in 0..decoder.input.len()? {
        let (id, delivered_at_ms) = (id_of(decoder.input.array()?), decoder.input.time()?.unwrap_or(0));
        unassigned.insert(id, (delivered_at_ms, decoder.input.len()?.min(MAX_COUNTER)));
    }
    let mut assign = |decoder: &mut Decoder<'_, '_, R, E>| {
        let id = id_of(decoder.input.array()?);
        match unassigned.remove(&id).filter(|_| id != (0, 0)) {
            Some((delivered_at_ms, deliveries)) => decoder.emit(Piece::Pending { id, delivered_at_ms, deliveries }),
            None => Err(Corrupt("a consumer has an entry that is not pending in its group").into()),
        }
    };
    for _ in 0..decoder.input.len()? {
        let (name, seen_at_ms) = (decoder.string()?, decoder.input.time()?.unwrap_or(0));
        let active_at_ms = if kind == STREAM_2 { Some(seen_at_ms) } else { decoder.input.time()? };
        decoder.emit(Piece::Consumer { name: &name, seen_at_ms, active_at_ms })?;
        (0..decoder.input.len()?).try_for_each(|_| assign(decoder))?;
    }
    if kind == STREAM_5
        && let released @ 1.. = decoder.input.len()?
    {
        decoder.emit(Piece::Consumer { name: b"", seen_at_ms: 0, active_at_ms: None })?;
        (0..released).try_for_each(|_| assign(decoder))?;
    }
    if unassigned.is_empty() { Ok(()) } else { Err(Corrupt("a pending entry has no consumer").into()) }
}
