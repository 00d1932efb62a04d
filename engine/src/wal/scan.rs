//! WAL scanning: follows the frame heads, and distinguishes the writes that a crash has interrupted from corruption.
//!
//! A write *proves* the part of the WAL that was durable when it was submitted. So do the *WAL index*, which is a
//! separate record of past writes, and the *watermark*, which is a durable position in another file.
//!
//! ```text
//!                  proven |     unproven      | hole |  dropped
//! ... | write 1 | write 2 | write 3 | write 4 |      | write 6 |      write 6 proves 1 and 2
//! ```
//!
//! The WAL ends at the first write that is torn or missing, unless that write is proven, which makes it corruption.
//! Nothing from there on was ever reported durable, so all of it is dropped. Unproven writes before it are verified
//! completely, because any of them may be torn as well. All scans run `follow_writes`, which reads one write after
//! another, and ends with `finish`.
//!
//! The WAL may be written while it is being read (`skink verify`). Data that a later write proves durable is therefore
//! read again before it is reported as corrupt, since it may have been written in the meantime.

use super::file::{LogFileHeader, LogFiles};
use super::flaw::Flaw;
use super::frame::{FrameHead, FrameKind};
use super::index::WalIndex;
use super::reader::{OpenFile, damaged};
use crate::env::BLOCK;
use crate::error::Fault;
use crate::position::LogPosition;
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::Ordering;

/// A frame that a scan found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// Start position.
    pub position: LogPosition,
    /// Frame type.
    pub kind: FrameKind,
    /// Body length in bytes.
    pub body_len: u32,
    /// The verified body of a [`FrameKind::Ordering`] frame; empty for other frames.
    pub body: Bytes,
}

impl Frame {
    fn new(head: &FrameHead, body: Bytes) -> Frame {
        Frame { position: head.position, kind: head.kind, body_len: head.body_len, body }
    }
}

/// The result of a WAL scan.
#[derive(Clone)]
pub struct LogScan {
    /// Position at which the scan started.
    pub start: LogPosition,
    /// Payload and ordering frames from the start position on.
    pub frames: Vec<Frame>,
    /// Position of the next write.
    pub end: LogPosition,
    /// The position below which the writes that the scan has seen prove the WAL durable.
    pub proven: LogPosition,
    /// Lower bound on the bytes discarded after `end`; 0 if the WAL ends cleanly.
    pub torn: u64,
    /// The start of the last write that is dropped because it follows a hole.
    pub last_dropped: Option<LogPosition>,
    /// Whether the previous process shut down gracefully and nothing was written since.
    pub(super) is_clean_end: bool,
    /// The last writes, if nothing proves that they were durable. They are in one file.
    pub(super) unproven: Option<Range<LogPosition>>,
    /// The start and the header of the file that holds `end`. With `None`, a writer takes a new file.
    pub(super) last_file: Option<(LogPosition, LogFileHeader)>,
}

/// Scans the WAL from `from`, which must be the start of a write. With `was_clean`, the caller knows that the WAL ended
/// there. The scan then searches past the end only for what a process writes first (a one-block
/// [`LogWriter::seal`](super::LogWriter::seal), then the first real write) instead of searching the whole file.
///
/// # Errors
/// Corruption (which is never truncated away), a missing file, or disk errors.
pub fn scan(files: &LogFiles, from: LogPosition, was_clean: bool) -> Result<LogScan, Fault> {
    scan_with(files, from, was_clean, &WalIndex::default())
}

/// Like [`scan`], but takes durable writes from the WAL index without reading the WAL. Their payload frames are
/// omitted, and corruption in them is detected only when they are read.
///
/// # Errors
/// As [`scan`].
pub fn scan_with(files: &LogFiles, from: LogPosition, was_clean: bool, wal_index: &WalIndex) -> Result<LogScan, Fault> {
    scan_until(files, from, None, was_clean, wal_index)
}

/// Like [`scan_with`], but stops at `until`, the start of a write that is known to exist.
pub(super) fn scan_until(
    files: &LogFiles,
    start: LogPosition,
    until: Option<LogPosition>,
    was_clean: bool,
    wal_index: &WalIndex,
) -> Result<LogScan, Fault> {
    let mut scan = LogScan::empty(files, start);
    walk(files, &mut scan, until, was_clean, wal_index)?;
    Ok(scan)
}

/// Like [`scan_with`], for disaster recovery: after a fault it also returns the intact frames before it.
pub fn salvage(files: &LogFiles, from: LogPosition, wal_index: &WalIndex) -> (LogScan, Result<(), Fault>) {
    let mut scan = LogScan::empty(files, from);
    let result = walk(files, &mut scan, None, false, wal_index);
    if result.is_err() {
        // The start of a truncated file may be intact. The first fault already says what is wrong.
        let mut longer = LogScan::empty(files, from);
        let _ = follow_writes(files, &mut longer, None, false, wal_index, LogFiles::open_existing);
        if longer.frames.len() > scan.frames.len() {
            scan = LogScan { torn: 0, ..longer };
        }
    }
    (scan, result)
}

/// Like [`salvage`], for the WAL that this process is writing: stops at its last durable write.
pub fn salvage_live(files: &LogFiles, from: LogPosition) -> (LogScan, Result<(), Fault>) {
    let until = LogPosition::new(files.durable.load(Ordering::Acquire));
    let mut scan = LogScan::empty(files, from);
    let result = walk(files, &mut scan, Some(until), false, &files.index_from(from));
    (scan, result)
}

impl LogScan {
    fn empty(files: &LogFiles, start: LogPosition) -> LogScan {
        // A cut may refer to the end of a file, which is also the position of the next file's header.
        let end = if files.first_of(start) == start { start.plus(BLOCK as u64) } else { start };
        LogScan {
            start,
            frames: Vec::new(),
            end,
            proven: LogPosition::ZERO,
            torn: 0,
            last_dropped: None,
            is_clean_end: false,
            unproven: None,
            last_file: None,
        }
    }

    /// Removes the frames from `position` on.
    fn truncate(&mut self, position: LogPosition) {
        self.frames.truncate(self.frames.partition_point(|frame| frame.position < position));
    }
}

/// Fills an empty scan. Unless it stops at `until`, it must reach the watermark.
fn walk(
    files: &LogFiles,
    scan: &mut LogScan,
    until: Option<LogPosition>,
    was_clean: bool,
    wal_index: &WalIndex,
) -> Result<(), Fault> {
    // Read it first: both may advance during the scan.
    let watermark = until.is_none().then(|| files.watermark());
    follow_writes(files, scan, until, was_clean, wal_index, LogFiles::open_whole)?;
    match watermark.filter(|frame| *frame >= scan.end) {
        Some(frame) => {
            let what = format!("the WAL ends here, but its watermark proves that position {frame} was durable");
            Err(damaged(files, scan.end, what))
        }
        None => Ok(()),
    }
}

/// A write whose heads and ordering frames are valid, and that nothing has proven so far.
struct Unproven {
    range: Range<LogPosition>,
    /// The heads of its payloads, whose bodies have not been read.
    payloads: Vec<FrameHead>,
}

/// Adds writes to a scan until the WAL ends or the scan reaches `until`.
fn follow_writes(
    files: &LogFiles,
    scan: &mut LogScan,
    until: Option<LogPosition>,
    was_clean: bool,
    wal_index: &WalIndex,
    open_file: fn(&LogFiles, LogPosition) -> Result<OpenFile, Fault>,
) -> Result<(), Fault> {
    let from = scan.end;
    let mut open = open_file(files, files.first_of(from))?;
    let mut unproven: VecDeque<Unproven> = VecDeque::new();
    while Some(scan.end) != until {
        let (start, file_end) = (scan.end, open.first.plus(files.options.file_len));
        // A write that the WAL index knows to be durable is taken from there, without reading the WAL.
        let is_end = if let Some(noted) = wal_index.durable(start, open.header.epoch).filter(|it| it.end <= file_end) {
            let ordering = noted.frames.iter().filter(|(head, _)| head.kind == FrameKind::Ordering);
            scan.frames.extend(ordering.map(|(head, body)| Frame::new(head, body.clone())));
            (scan.end, scan.proven) = (noted.end, noted.end);
            noted.frames.iter().any(|(head, _)| head.kind == FrameKind::End)
        } else {
            let is_clean = was_clean && start == from;
            let Some((last, payloads)) = read_write(files, scan, &open, is_clean, wal_index)? else {
                return finish(files, scan, &open, unproven);
            };
            scan.end = LogPosition::new(last.position.plus(last.len()).get().next_multiple_of(BLOCK as u64));
            unproven.push_back(Unproven { range: start..scan.end, payloads });
            last.kind == FrameKind::End
        };
        if is_end || scan.end == file_end {
            // The next file is created before this one's end frame is written, which waits for all earlier writes.
            open = open_file(files, file_end)?;
            (scan.end, scan.proven) = (file_end.plus(BLOCK as u64), scan.proven.max(start));
            unproven.iter_mut().for_each(|write| write.payloads.clear());
        }
        while unproven.pop_front_if(|write| write.range.start < scan.proven).is_some() {}
    }
    Ok(())
}

/// Adds the frames of the write at the end of a scan. Returns its last head and those of its payloads, or `None` if
/// the write is torn or missing. `is_clean` says that a process has stopped gracefully there.
fn read_write(
    files: &LogFiles,
    scan: &mut LogScan,
    open: &OpenFile,
    is_clean: bool,
    wal_index: &WalIndex,
) -> Result<Option<(FrameHead, Vec<FrameHead>)>, Fault> {
    let (start, mut position) = (scan.end, scan.end);
    let (mut nonce, mut payloads) = (None, Vec::new());
    // Set while a frame is read again, because the write at this position has proven it.
    let mut proof = None;
    loop {
        // A frame must continue this write, and come from the same process.
        let belongs = |head: &FrameHead| head.write_start == start && nonce.is_none_or(|nonce| head.nonce == nonce);
        let head = files.head_at(open, position)?.filter(belongs);
        scan.proven = head.map_or(scan.proven, |head| scan.proven.max(head.proves()));
        let frame = match head {
            Some(head) if head.kind == FrameKind::Ordering => files.body_of(open, &head)?.map(|body| (head, body)),
            Some(head) => Ok((head, Vec::new())),
            None => Err(damaged(files, position, "invalid WAL frame")),
        };
        let (head, body) = match (frame, proof.take()) {
            (Ok(frame), _) => frame,
            (Err(fault), Some(_)) if head.is_some() => return Err(fault),
            (Err(_), Some(later)) => {
                let what = format!("invalid WAL frame, and a later write at position {later} proves it was durable");
                return Err(damaged(files, position, what));
            }
            (Err(_), None) => {
                // Once a process has written something, corruption can be anywhere in that data.
                let has_begun = head.is_some() || position > start;
                let blocks = if is_clean && !has_begun { 2 } else { blocks_to_search(wal_index, position) };
                let later = later_writes(files, open, start, position, blocks)?;
                proof = later.last().filter(|head| is_proof(head, start)).map(|head| head.position);
                if proof.is_some() {
                    open.anew();
                    continue;
                }
                scan.is_clean_end = is_clean && !has_begun;
                scan.torn = position.since(start).max(has_begun.into());
                scan.proven = later.iter().map(FrameHead::proves).fold(scan.proven, Ord::max);
                scan.last_dropped = later.last().map(|head| head.position);
                return Ok(None);
            }
        };
        if head.kind.is_record() {
            scan.frames.push(Frame::new(&head, body.into()));
        }
        payloads.extend((head.kind == FrameKind::Payload).then_some(head));
        if head.is_last {
            return Ok(Some((head, payloads)));
        }
        (position, nonce) = (position.plus(head.len()), Some(head.nonce));
    }
}

/// Returns whether a later write proves the one at `start`.
fn is_proof(later: &FrameHead, start: LogPosition) -> bool {
    later.proves() > start && !Flaw::ProofIsIgnored.is_injected()
}

/// Returns how many blocks past `position` a later write can start.
fn blocks_to_search(wal_index: &WalIndex, position: LogPosition) -> u64 {
    wal_index.known_end(position).map_or(u64::MAX, |end| end.since(position) / BLOCK as u64 + 1)
}

/// Returns the first heads of the writes that start in the `blocks` blocks after `from`, which is in the write at
/// `start`. The search ends at the first that proves that write.
fn later_writes(
    files: &LogFiles,
    open: &OpenFile,
    start: LogPosition,
    from: LogPosition,
    blocks: u64,
) -> Result<Vec<FrameHead>, Fault> {
    let mut position = LogPosition::new(from.plus(1).get().next_multiple_of(BLOCK as u64));
    let file_end = open.first.plus(files.options.file_len);
    let search_end = LogPosition::new(position.get().saturating_add(blocks.saturating_mul(BLOCK as u64)));
    let mut later = Vec::new();
    while position < file_end.min(search_end) {
        if let Some(head) = files.write_at(open, position)? {
            later.push(head);
            if is_proof(&head, start) {
                return Ok(later);
            }
        }
        position = position.plus(BLOCK as u64);
    }
    if search_end > file_end {
        // The next file is prepared empty, so in later files check only for a first write. That overlaps no other.
        for first in files.list()?.into_iter().filter(|&first| first >= file_end) {
            let Some(next) = files.open_to_read(first)? else { continue };
            if let Some(head) = files.write_at(&next, first.plus(BLOCK as u64))?.filter(|it| is_proof(it, start)) {
                later.push(head);
                break;
            }
        }
    }
    Ok(later)
}

/// Ends a scan whose next write is torn or missing. It ends earlier if a payload of an unproven write is torn too.
fn finish(
    files: &LogFiles,
    scan: &mut LogScan,
    open: &OpenFile,
    mut unproven: VecDeque<Unproven>,
) -> Result<(), Fault> {
    unproven.retain(|write| write.range.start >= scan.proven);
    let seen_end = scan.end.plus(scan.torn);
    let last_start = if scan.torn > 0 { Some(scan.end) } else { unproven.back().map(|write| write.range.start) };
    for head in unproven.iter().flat_map(|write| &write.payloads) {
        if files.body_of(open, head)?.is_err() {
            scan.end = head.write_start;
            break;
        }
    }
    scan.truncate(scan.end);
    unproven.retain(|write| write.range.start < scan.end);
    scan.unproven = unproven.front().zip(unproven.back()).map(|(first, last)| first.range.start..last.range.end);
    scan.last_dropped = scan.last_dropped.or(last_start).filter(|start| *start > scan.end);
    scan.torn = scan.last_dropped.map_or(seen_end, |start| seen_end.max(start)).since(scan.end);
    scan.last_file = Some((open.first, open.header.clone()));
    Ok(())
}
