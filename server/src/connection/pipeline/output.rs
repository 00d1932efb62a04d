//! A connection's output buffer, the error replies for failed commands, and the limits on unread replies.
//!
//! Two limits apply. A large buffer is *charged* to a budget that the connections of an IO thread share, and
//! `has_capacity` stops further requests when that is used up. A long reply also *claims* memory of the process, and is
//! replaced with an error if it is large and there is none.
//!
//! A `Shape` says how a reply is presented. While a reply is written, the buffer notes its `Ending` and its *lookups*,
//! the hits and misses for the statistics. A *waiter* is a blocking command such as `BLPOP`. It runs as *attempts*, in
//! its non-blocking form, and *probes*, reads that tell it when to try. Its client sees only the final reply.

use super::calls::Lookups;
use crate::activity::clients::Client;
use crate::config::sizes::MAX_OUTPUT;
use crate::connection::thread::ThreadContext;
use crate::net::socket::Socket;
use crate::proxy::errors::{refusal_text, report_fault, write_error_text};
use crate::redis::Shape;
use crate::resp::{ProtocolVersion, ReplyWriter};
use bytes::{Bytes, BytesMut};
use skink_engine::command::{Access, CommandError, Reply};
use skink_engine::env::memory::{self, CLAIM_STEP, OutOfMemory, Purpose, SMALL_BUFFER};
use skink_engine::error::Fault;
use skink_replication::batch::{Refusal, WriteError};
use skink_replication::runtime::Replica;
use std::fmt::Display;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

/// A buffer larger than this is freed when it is empty.
const SMALL_OUTPUT: usize = 64 << 10;

/// A reply of up to this many bytes claims no memory.
const SHORT_REPLY: usize = 256;

/// The error that replaces a large read reply.
const OUT_OF_REPLY_MEMORY: &str = "ERR out of reply memory: large requests or unread replies hold too much of it; try \
    again later, read less at a time, or give the server more memory";
/// The error that replaces the large reply of a command that may have written.
const REPLY_LOST: &str = "UNCERTAIN the write was executed, but its reply was dropped: too much memory is held by \
    large replies that clients have not read yet";

/// How many unread replies a connection may have. It is reset whenever the client accepts some.
#[derive(Clone, Copy)]
enum Room {
    /// This many bytes, or more within the thread's budget.
    UpTo(usize),
    /// No more, because memory is short.
    Exhausted,
}

/// Whether the next reply belongs to a blocking command.
enum Mode {
    Plain,
    /// With the reply to its latest probe or attempt, if that was *withheld* from the client because it took nothing.
    Blocking(Option<Reply>),
}

/// How the request of a reply has ended, as far as its connection acts on that.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Ending {
    #[default]
    Other,
    /// It is a transaction that has committed.
    Committed,
    /// It had no effect, because it exceeds a limit, the disk or the memory.
    TooLarge,
    /// An error has replaced its reply, for which there was no memory.
    ReplyLost,
}

/// Encoded replies that have not been sent yet.
pub(crate) struct Output {
    buffer: BytesMut,
    /// The bytes that have left the buffer.
    sent_len: u64,
    version: ProtocolVersion,
    context: Rc<ThreadContext>,
    client: Arc<Client>,
    /// Bytes charged to the thread's budget.
    charged: usize,
    room: Room,
    /// Whether there was no room when the connection last yielded.
    was_full: bool,
    /// The lookups behind the reply that is being written.
    lookups: Lookups,
    /// How the request of that reply has ended.
    ending: Ending,
    mode: Mode,
}

impl Output {
    pub(crate) fn new(context: Rc<ThreadContext>, client: Arc<Client>) -> Output {
        Output {
            buffer: BytesMut::new(),
            sent_len: 0,
            version: ProtocolVersion::default(),
            context,
            client,
            charged: 0,
            room: Room::UpTo(MAX_OUTPUT),
            was_full: false,
            lookups: Lookups::default(),
            ending: Ending::Other,
            mode: Mode::Plain,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the bytes of all replies so far, including those that have been sent.
    pub(crate) fn end(&self) -> u64 {
        self.sent_len + self.len() as u64
    }

    /// Returns how the request of the reply that is being written has ended.
    pub(crate) fn ending(&self) -> Ending {
        self.ending
    }

    pub(crate) fn set_ending(&mut self, ending: Ending) {
        self.ending = ending;
    }

    /// Withdraws the reply at offset `len`.
    pub(crate) fn truncate(&mut self, len: usize) {
        self.buffer.truncate(len);
        (self.lookups, self.ending) = Default::default();
        self.take_withheld();
    }

    /// Drops the reply at offset `start`, and frees its memory if it is most of a large buffer.
    #[cold]
    pub(crate) fn discard(&mut self, start: usize) {
        if self.len() > SMALL_OUTPUT.max(2 * start) {
            self.buffer = BytesMut::from(&self.buffer[..start]);
        } else {
            self.buffer.truncate(start);
        }
    }

    /// Starts to [withhold](Shape::withholds) replies for a waiter.
    pub(crate) fn begin_blocking(&mut self) {
        self.mode = Mode::Blocking(None);
    }

    pub(crate) fn end_blocking(&mut self) {
        self.mode = Mode::Plain;
    }

    pub(crate) fn is_blocking(&self) -> bool {
        matches!(self.mode, Mode::Blocking(_))
    }

    pub(crate) fn take_withheld(&mut self) -> Option<Reply> {
        if let Mode::Blocking(withheld) = &mut self.mode { withheld.take() } else { None }
    }

    /// Returns the bytes written at offset `start` and after it, and the lookups behind them.
    pub(crate) fn take_written(&mut self, start: usize) -> (&[u8], Lookups) {
        self.ending = Ending::Other;
        (self.buffer.get(start..).unwrap_or_default(), std::mem::take(&mut self.lookups))
    }

    /// Writes the value of a key, or nil.
    pub(crate) fn write_value(&mut self, value: Option<&[u8]>) {
        self.lookups.count(value.is_some());
        self.writer().optional_bulk(value);
    }

    pub(crate) fn version(&self) -> ProtocolVersion {
        self.version
    }

    pub(crate) fn set_version(&mut self, version: ProtocolVersion) {
        self.version = version;
    }

    pub(crate) fn writer(&mut self) -> ReplyWriter<'_> {
        ReplyWriter::new(&mut self.buffer, self.version)
    }

    pub(crate) fn write_encoded(&mut self, reply: &[u8]) {
        self.buffer.extend_from_slice(reply);
    }

    /// Logs the error for a request that has met a size limit or a lack of memory.
    #[cold]
    pub(crate) fn log_refusal(&self, error: impl Display) {
        if self.context.server.refusal_limiter.may_log() {
            tracing::warn!(client = %self.client.address(), "request exceeded a limit: {error}");
        }
    }

    fn refuse(&mut self, error: &str) {
        self.log_refusal(error);
        self.ending = Ending::ReplyLost;
        self.writer().error(error);
    }

    fn encode(&mut self, reply: Reply, shape: &Shape) {
        if let Mode::Blocking(withheld) = &mut self.mode
            && shape.withholds(&reply)
        {
            *withheld = Some(reply);
            return;
        }
        match &reply {
            // Most writes have this reply, which is the same in any shape.
            Reply::Written(_) => return self.writer().ok(),
            Reply::Transaction(_) => self.ending = Ending::Committed,
            Reply::Failed(CommandError::NotServed(slot)) => {
                let error = self.context.server.not_served(*slot);
                return self.writer().error(error);
            }
            Reply::Failed(error) => {
                if reply.is_too_long() || matches!(error, CommandError::OutOfMemory(_)) {
                    self.log_refusal(error);
                }
                if error.is_limit() || matches!(error, CommandError::OverReservation { .. }) {
                    self.ending = Ending::TooLarge;
                }
            }
            _ => {}
        }
        self.lookups.count_reply(&reply);
        shape.present(reply).write(&mut self.writer());
    }

    /// Writes the reply to a local read if there is memory for it. [`Output::finish_read`] must follow.
    pub(crate) fn encode_read(&mut self, reply: Reply, shape: &Shape) {
        if self.make_room(reply.data_len()) {
            self.encode(reply, shape);
        }
    }

    /// Writes the encoded parts of a page of a scan, if there is memory for them.
    pub(crate) fn write_page(&mut self, parts: &[Bytes]) {
        let start = self.len();
        if self.make_room(parts.iter().map(Bytes::len).sum()) {
            parts.iter().for_each(|part| self.write_encoded(part));
        }
        self.claim_reply(start, Access::Read);
    }

    /// Returns whether there is memory for a read's reply of `len` bytes, and otherwise writes an error in its place.
    #[inline]
    fn make_room(&mut self, len: usize) -> bool {
        let start = self.len();
        if len > MAX_OUTPUT && self.grow_by(len).is_err() {
            self.discard(start);
            self.refuse(OUT_OF_REPLY_MEMORY);
            return false;
        }
        self.buffer.truncate(start);
        true
    }

    /// Appends `len` zeros. Each step is touched as soon as it is claimed, because the claims of other threads see only
    /// the memory that is resident.
    #[cold]
    fn grow_by(&mut self, len: usize) -> Result<(), OutOfMemory> {
        memory::claim(Purpose::Request, len)?;
        let end = self.len() + len;
        self.buffer.reserve(len);
        while self.len() < end {
            let next = end.min(self.len() + CLAIM_STEP);
            memory::claim_growth(Purpose::Request, self.len(), next)?;
            self.buffer.resize(next, 0);
        }
        Ok(())
    }

    /// Writes the reply to a local read, which bypassed the replicated log.
    pub(crate) fn write_read(&mut self, replica: &Replica, result: Result<Reply, Fault>, shape: &Shape) {
        let start = self.len();
        let result = result.map(|reply| self.encode_read(reply, shape));
        self.finish_read(replica, start, result.err());
    }

    /// Completes a local read that either failed or has written its reply at offset `start`.
    pub(crate) fn finish_read(&mut self, replica: &Replica, start: usize, fault: Option<Fault>) {
        if let Some(fault) = fault {
            self.writer().error(report_fault(replica, &fault));
        }
        self.claim_reply(start, Access::Read);
    }

    /// Writes the reply to a command that went through the replicated log.
    pub(crate) fn write_logged(
        &mut self,
        replica: &Replica,
        result: Result<Reply, WriteError>,
        shape: &Shape,
        access: Access,
    ) {
        self.write_outcome(result, access, |output, reply| match reply {
            Reply::Failed(CommandError::Corrupt(found)) => {
                output.writer().error(report_fault(replica, &Fault::corrupt(&found.path, found.offset, found.what)))
            }
            Reply::Failed(CommandError::ReplyLost) => output.refuse(reply_lost(access)),
            reply => output.encode(reply, shape),
        });
    }

    /// Writes a reply within the memory limit, or the error for a request that has none.
    pub(crate) fn write_outcome<T>(
        &mut self,
        result: Result<T, WriteError>,
        access: Access,
        write: impl FnOnce(&mut Output, T),
    ) {
        let start = self.len();
        if let Err(WriteError::Refused(Refusal::DiskFull(_) | Refusal::Rejected(_))) = result {
            self.ending = Ending::TooLarge;
        }
        match result {
            Ok(reply) => write(self, reply),
            Err(error) if access == Access::Write => self.writer().error(write_error_text(&error)),
            Err(error) => self.writer().error(refusal_text(&error.for_read())),
        }
        self.claim_reply(start, access);
    }

    /// Returns whether there is memory for a message of `more` bytes.
    pub(crate) fn can_hold(&self, more: usize) -> bool {
        memory::claim(Purpose::Request, more).is_ok()
    }

    /// Claims the memory of the reply at offset `start`. If there is none, a large reply is replaced with an error, and
    /// a small one makes later requests wait until the client reads.
    fn claim_reply(&mut self, start: usize, access: Access) {
        let len = self.len() - start;
        let purpose = if access == Access::Write { Purpose::WriteReply } else { Purpose::Request };
        if len <= SHORT_REPLY || memory::claim_growth(purpose, start, self.len()).is_ok() {
            return;
        }
        if len <= SMALL_BUFFER {
            self.room = Room::Exhausted;
        } else {
            self.discard(start);
            self.refuse(reply_lost(access));
        }
    }

    /// Sends as much as possible. Returns `Ready` if there was progress.
    pub(crate) fn poll_send(&mut self, cx: &mut Context<'_>, socket: &mut Socket) -> Poll<io::Result<()>> {
        let end = self.end();
        let polled = socket.poll_send(cx, &mut self.buffer);
        self.sent_len = end - self.len() as u64;
        if polled.is_ready() {
            self.room = Room::UpTo(MAX_OUTPUT);
        }
        polled
    }

    /// Frees the buffer if it is large and empty.
    pub(crate) fn shrink(&mut self) {
        if self.buffer.is_empty() && self.buffer.capacity() > SMALL_OUTPUT {
            self.buffer = BytesMut::new();
            self.update_charge();
        }
    }

    fn charged_to_others(&self) -> usize {
        self.context.output_budget.used() - self.charged
    }

    /// Returns whether the connection's or the thread's budget allows more unread replies. A waiter may always
    /// finish, or a client that does not read would hold up the waiters behind it.
    pub(crate) fn has_capacity(&self) -> bool {
        let is_in_budget =
            || self.charged_to_others() + self.len().max(self.charged) < self.context.output_budget.limit();
        matches!(self.room, Room::UpTo(len) if self.len() < len || is_in_budget()) || self.is_blocking()
    }

    /// Lets the output grow to `len` bytes, until the client accepts some of it.
    pub(crate) fn allow(&mut self, len: usize) {
        self.room = Room::UpTo(len.max(MAX_OUTPUT));
    }

    /// Call before yielding, so that [`Output::take_regained_capacity`] detects memory that is freed in the meantime.
    pub(crate) fn note_if_full(&mut self) {
        self.was_full = !self.has_capacity();
    }

    /// Returns whether there is room now but was none when the connection yielded.
    pub(crate) fn take_regained_capacity(&mut self) -> bool {
        std::mem::take(&mut self.was_full) && self.has_capacity()
    }

    /// Charges an output above `MAX_OUTPUT` to the thread's budget. Bytes already sent still count, because they share
    /// the allocation.
    pub(crate) fn update_charge(&mut self) {
        let charge = if self.len() > MAX_OUTPUT { self.len().max(self.charged) } else { 0 };
        if charge == self.charged {
            return;
        }
        if charge == 0 {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        self.context.output_budget.set_used(self.charged_to_others() + charge);
        self.charged = charge;
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        self.buffer.clear();
        self.update_charge();
    }
}

fn reply_lost(access: Access) -> &'static str {
    if access == Access::Write { REPLY_LOST } else { OUT_OF_REPLY_MEMORY }
}
