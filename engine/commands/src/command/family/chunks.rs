//! The bytes of a string in either of its forms: plain, in one record, or chunked, in a tree.
//!
//! A command that replaces a string writes it plain. A command that changes a part of a long string, or its expiry,
//! writes it as chunks once. Later such commands rewrite only the chunks that they change and the path to the
//! head. No reply tells the two forms apart.
//!
//! The tree is a list. All chunks but the last have the length that the head's metadata gives, so an offset leads to a
//! chunk's *rank*, its index in the list. Strings never shrink in place, so chunks are only replaced and appended.

use crate::command::encoding::varint;
use crate::command::evaluation::missing::TryEach;
use crate::command::evaluation::tree::{Head, OpenTree, Tree};
use crate::command::evaluation::view::{MAX_INTEGER_LEN, Stored, Walk, parse_integer};
use crate::command::evaluation::{Evaluated, Evaluation};
use crate::command::range::Order;
use crate::command::sizes::{chunk_len, min_chunked_len};
use crate::key::ValueType;
use crate::version::ClusterVersion;
use bytes::Bytes;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;

/// Returns the record of a string in either form. Fails if the key holds another type.
#[inline]
pub(super) fn string<'a>(cx: &Evaluation<'a>, key: &[u8]) -> Evaluated<Option<Stored<'a>>> {
    Ok(cx.lookup(key)?.map(Stored::of_string).transpose()?)
}

/// Returns a string's length in bytes. A missing key is an empty string.
#[inline]
pub(super) fn len_of(stored: Option<Stored<'_>>) -> usize {
    stored.map_or(0, Stored::value_len)
}

/// Returns all bytes of a string.
#[inline]
pub(super) fn read_all<'a>(
    cx: &mut Evaluation<'_>,
    key: &[u8],
    stored: Option<Stored<'a>>,
) -> Evaluated<Cow<'a, [u8]>> {
    read(cx, key, stored, 0..usize::MAX)
}

/// Returns the bytes of a string at those of these offsets that it has.
#[inline]
pub(super) fn read<'a>(
    cx: &mut Evaluation<'_>,
    key: &[u8],
    stored: Option<Stored<'a>>,
    offsets: Range<usize>,
) -> Evaluated<Cow<'a, [u8]>> {
    let Some(stored) = stored else { return Ok(Cow::Borrowed(&[])) };
    if stored.value_type == ValueType::ChunkedString {
        let mut bytes = Vec::with_capacity(clamped(offsets.clone(), stored.value_len()).len());
        for_each_part(cx, key, Some(stored), offsets, &mut |part| bytes.extend_from_slice(part))?;
        return Ok(bytes.into());
    }
    Ok(Cow::Borrowed(&stored.value[clamped(offsets, stored.value.len())]))
}

/// Like [`read`], but visits the bytes where they are, in consecutive parts.
pub(super) fn for_each_part(
    cx: &mut Evaluation<'_>,
    key: &[u8],
    stored: Option<Stored<'_>>,
    offsets: Range<usize>,
    visit: &mut dyn FnMut(&[u8]),
) -> Evaluated<()> {
    match stored {
        Some(stored) if stored.value_type == ValueType::ChunkedString => {
            cx.on_chunks(|cx| Chunks::open(cx, key, stored)?.for_each_part(cx, offsets, visit))
        }
        _ => read(cx, key, stored, offsets).map(|bytes| visit(&bytes)),
    }
}

/// Returns the value of a string that is a decimal 64-bit integer.
#[inline]
pub(super) fn read_integer(cx: &mut Evaluation<'_>, key: &[u8], stored: Stored<'_>) -> Evaluated<Option<i64>> {
    if stored.value_len() > MAX_INTEGER_LEN {
        return Ok(None);
    }
    Ok(parse_integer(&read_all(cx, key, Some(stored))?))
}

/// Writes a key's record of any type again with another expiry. A long plain string becomes chunked.
pub(super) fn put_expiry(
    cx: &mut Evaluation<'_>,
    key: &Bytes,
    stored: Stored<'_>,
    expires_at_ms: u64,
) -> Evaluated<()> {
    // If a client follows each `SET` with an `EXPIRE`, chunks would gain nothing, and leave a tree to free each time.
    // A batch may end between the two, or have other clients' commands between them.
    let is_just_written = cx.context.revision.get().saturating_sub(stored.revision.get()) <= 1;
    let is_first_expiry = stored.expires_at_ms == 0 && stored.revision.is_shortly_before(cx.context.revision);
    let stays_plain = is_just_written || is_first_expiry && cx.version() >= ClusterVersion::V10;
    if stored.value_type == ValueType::String && is_worth_chunking(cx, stored.value.len()) && !stays_plain {
        return put_chunked(cx, key, Cow::Borrowed(stored.value), expires_at_ms);
    }
    cx.put(key, stored.value_type, Bytes::copy_from_slice(stored.value), expires_at_ms)
}

/// Returns whether a change to a plain string of `len` bytes converts it. Only the keys of a database can own a tree.
fn is_worth_chunking(cx: &Evaluation<'_>, len: usize) -> bool {
    #[cfg(any(test, feature = "testing"))]
    if cx.version() >= ClusterVersion::Next {
        return false;
    }
    len >= min_chunked_len(cx.context.max_value_len) && cx.database.is_database()
}

fn put_chunked(cx: &mut Evaluation<'_>, key: &Bytes, value: Cow<'_, [u8]>, expires_at_ms: u64) -> Evaluated<()> {
    cx.check_value_len(value.len() as u64)?;
    cx.on_chunks(|cx| {
        let (chunk_len, mut metadata) = (chunk_len(cx.context.max_value_len), Vec::new());
        varint::put(&mut metadata, chunk_len as u64);
        let mut tree = Tree::replacing(cx, key, ValueType::ChunkedString)?;
        tree.set_metadata(&metadata);
        tree.set_expiry(expires_at_ms);
        value.chunks(chunk_len).try_for_each(|chunk| tree.push(cx, &[], chunk))?;
        drop(value);
        tree.save(cx)
    })
}

fn clamped(offsets: Range<usize>, len: usize) -> Range<usize> {
    let end = offsets.end.min(len);
    offsets.start.min(end)..end
}

/// One command's working copy of a string, for changes to parts of it. The key keeps its expiry.
pub(super) struct Editor<'a> {
    key: &'a Bytes,
    stored: Option<Stored<'a>>,
    len: usize,
    form: StringLayout<'a>,
    is_changed: bool,
}

enum StringLayout<'a> {
    Plain(Cow<'a, [u8]>),
    Chunked(Chunks<'a>),
}

impl<'a> Editor<'a> {
    /// Opens the version that [`string`] has returned, and pads it with zeros to at least `min_len` bytes.
    pub(super) fn open<'e: 'a>(
        cx: &mut Evaluation<'e>,
        key: &'a Bytes,
        stored: Option<Stored<'a>>,
        min_len: u64,
    ) -> Evaluated<Editor<'a>> {
        cx.check_value_len(min_len)?;
        let len = len_of(stored).max(min_len as usize);
        let form = match stored {
            Some(stored) if stored.value_type == ValueType::ChunkedString => {
                StringLayout::Chunked(cx.on_chunks(|cx| Chunks::open(cx, key, stored))?)
            }
            // Only a change copies the value.
            Some(stored) if stored.value.len() == len => StringLayout::Plain(Cow::Borrowed(stored.value)),
            _ => {
                let mut value = Vec::with_capacity(len);
                value.extend_from_slice(stored.map_or(&[], |stored| stored.value));
                value.resize(len, 0);
                StringLayout::Plain(Cow::Owned(value))
            }
        };
        Ok(Editor { key, stored, len, form, is_changed: len > len_of(stored) })
    }

    /// Copies the bytes from `offset` on into `zeros`. Those beyond the end of the string stay zeros.
    pub(super) fn get(&mut self, cx: &mut Evaluation<'_>, offset: usize, zeros: &mut [u8]) -> Evaluated<()> {
        match &mut self.form {
            StringLayout::Plain(value) => copy_from(value, offset, zeros),
            StringLayout::Chunked(chunks) => cx.on_chunks(|cx| chunks.get(cx, offset, zeros))?,
        }
        Ok(())
    }

    /// Overwrites bytes that the string has. This counts as a change even if they are the same, or none.
    pub(super) fn set(&mut self, cx: &mut Evaluation<'_>, offset: usize, bytes: &[u8]) -> Evaluated<()> {
        self.is_changed = true;
        match &mut self.form {
            StringLayout::Plain(value) => value.to_mut()[offset..][..bytes.len()].copy_from_slice(bytes),
            StringLayout::Chunked(chunks) => cx.on_chunks(|cx| chunks.set(cx, offset, bytes))?,
        }
        Ok(())
    }

    /// Writes what has changed. Returns whether anything has.
    pub(super) fn save(self, cx: &mut Evaluation<'_>) -> Evaluated<bool> {
        let expires_at_ms = self.stored.map_or(0, |stored| stored.expires_at_ms);
        match self.form {
            StringLayout::Chunked(chunks) if self.is_changed => cx.on_chunks(|cx| chunks.save(cx, self.len))?,
            StringLayout::Chunked(chunks) => chunks.tree.save(cx)?,
            StringLayout::Plain(_) if !self.is_changed => {}
            StringLayout::Plain(value) if is_worth_chunking(cx, len_of(self.stored)) => {
                put_chunked(cx, self.key, value, expires_at_ms)?;
            }
            StringLayout::Plain(value) => {
                cx.put(self.key, ValueType::String, value.into_owned().into(), expires_at_ms)?
            }
        }
        Ok(self.is_changed)
    }
}

/// Copies as many bytes from `offset` on as `source` has and `destination` takes.
fn copy_from(source: &[u8], offset: usize, destination: &mut [u8]) {
    let bytes = &source[clamped(offset..offset + destination.len(), source.len())];
    destination[..bytes.len()].copy_from_slice(bytes);
}

/// Splits offsets at the ends of chunks. Yields each part's rank, its offset in that chunk, and its place in the whole.
fn parts(offsets: Range<usize>, chunk_len: usize) -> impl Iterator<Item = (u64, usize, Range<usize>)> {
    let Range { start, end } = offsets;
    let ranks = if start < end { start / chunk_len..end.div_ceil(chunk_len) } else { 0..0 };
    ranks.map(move |rank| {
        let (from, to) = (start.max(rank * chunk_len), end.min((rank + 1) * chunk_len));
        (rank as u64, from % chunk_len, from - start..to - start)
    })
}

/// An open chunked string. Its methods run within [`Evaluation::on_chunks`], which has its own limit on work.
struct Chunks<'a> {
    tree: OpenTree<'a>,
    chunk_len: usize,
    /// The chunks to write by their ranks, padded to the full length. A command may change one of them many times.
    changed: BTreeMap<u64, Vec<u8>>,
}

impl<'a> Chunks<'a> {
    fn open(cx: &mut Evaluation<'a>, key: &[u8], stored: Stored<'_>) -> Evaluated<Chunks<'a>> {
        let tree = Tree::open(cx, key, ValueType::ChunkedString)?;
        let head = Head::of(stored).filter(|head| head.elements == tree.len());
        let chunk_len = head.and_then(|head| head.chunk_len()).ok_or_else(|| tree.malformed())?;
        Ok(Chunks { tree, chunk_len, changed: BTreeMap::new() })
    }

    fn for_each_part(
        mut self,
        cx: &mut Evaluation<'_>,
        offsets: Range<usize>,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Evaluated<()> {
        let offsets = clamped(offsets, self.tree.data_len() as usize);
        let ranks = (offsets.start / self.chunk_len) as u64..offsets.end.div_ceil(self.chunk_len) as u64;
        let (mut visited, mut parts) = (0, parts(offsets.clone(), self.chunk_len));
        self.tree.walk(cx, ranks, Order::Ascending, |_, _, chunk| {
            let part = parts.next().and_then(|(_, offset, part)| chunk.get(offset..offset + part.len()));
            Ok(part.inspect(|part| visited += part.len()).map(&mut *visit).map_or(Walk::Stop, |()| Walk::On))
        })?;
        if visited < offsets.len() {
            return Err(self.tree.malformed().into());
        }
        self.tree.save(cx)
    }

    fn get(&mut self, cx: &mut Evaluation<'_>, start: usize, zeros: &mut [u8]) -> Evaluated<()> {
        parts(start..start + zeros.len(), self.chunk_len).try_each(|(rank, offset, part)| {
            let chunk = match self.changed.get(&rank) {
                Some(chunk) => chunk,
                None => stored_chunk(cx, &mut self.tree, rank)?,
            };
            copy_from(chunk, offset, &mut zeros[part]);
            Ok(())
        })
    }

    fn set(&mut self, cx: &mut Evaluation<'_>, start: usize, bytes: &[u8]) -> Evaluated<()> {
        parts(start..start + bytes.len(), self.chunk_len).try_each(|(rank, offset, part)| {
            self.change(cx, rank)?[offset..][..part.len()].copy_from_slice(&bytes[part]);
            Ok(())
        })
    }

    /// Returns a chunk that saving will write.
    fn change(&mut self, cx: &mut Evaluation<'_>, rank: u64) -> Evaluated<&mut Vec<u8>> {
        Ok(match self.changed.entry(rank) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let mut chunk = vec![0; self.chunk_len];
                copy_from(stored_chunk(cx, &mut self.tree, rank)?, 0, &mut chunk);
                entry.insert(chunk)
            }
        })
    }

    /// Writes the head and the changed chunks, and extends the string to `len` bytes.
    fn save(mut self, cx: &mut Evaluation<'_>, len: usize) -> Evaluated<()> {
        let (old_len, chunk_len) = (self.tree.data_len() as usize, self.chunk_len);
        // A short last chunk grows too.
        if len > old_len && !old_len.is_multiple_of(chunk_len) {
            self.change(cx, self.tree.len() - 1)?;
        }
        let len_at = |rank: u64| chunk_len.min(len - rank as usize * chunk_len);
        let mut added = self.changed.split_off(&self.tree.len());
        for (rank, chunk) in self.changed {
            self.tree.replace_at(cx, rank, &chunk[..len_at(rank)])?;
        }
        for rank in self.tree.len()..len.div_ceil(chunk_len) as u64 {
            let chunk = added.remove(&rank).unwrap_or_else(|| vec![0; chunk_len]);
            self.tree.push(cx, &[], &chunk[..len_at(rank)])?;
        }
        self.tree.touch();
        self.tree.save(cx)
    }
}

/// Returns the chunk at a rank, which is empty beyond the end of the string.
fn stored_chunk<'t>(cx: &mut Evaluation<'_>, tree: &'t mut Tree, rank: u64) -> Evaluated<&'t [u8]> {
    Ok(if rank < tree.len() { tree.at(cx, rank)?.1 } else { &[] })
}
