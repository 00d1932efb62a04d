//! A connection's output buffer, the error replies for failed commands, and the limits on unread replies.

use super::calls::Lookups;
use crate::config::sizes::{MAX_OUTPUT, OUTPUT_BUDGET, OUTPUT_HARD_LIMIT};
use crate::net::socket::Socket;
use crate::proxy::errors::{refusal_text, report_fault, write_error_text};
use crate::redis::Shape;
use crate::resp::{ProtocolVersion, ReplyWriter};
use bytes::BytesMut;
use skink_engine::command::{Access, CommandError, Reply};
use skink_engine::env::memory::{self, Purpose};
use skink_engine::error::Fault;
use skink_replication::batch::WriteError;
use skink_replication::runtime::Replica;
use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// A buffer larger than this is freed when it is empty.
const SMALL_OUTPUT: usize = 64 << 10;

/// Replacing a reply of up to this many bytes by an error would save no memory.
const SHORT_REPLY: usize = 256;

/// The error that replaces a large read reply.
const OUT_OF_REPLY_MEMORY: &str =
    "ERR out of reply memory: other clients have not read their large replies yet; try again later";
/// The error that replaces the large reply of a command that may have written.
const REPLY_LOST: &str = "UNCERTAIN the write was executed, but its reply was dropped: too much memory is held by \
    large replies that clients have not read yet";

/// The reply memory of one IO thread's connections.
#[derive(Default)]
pub(crate) struct OutputBudget {
    used: Cell<usize>,
    /// Connections that wait for `used` to fall.
    waiters: RefCell<Vec<Waker>>,
}

/// Whether the next reply belongs to a blocking command.
enum Mode {
    Plain,
    /// With the latest reply that is meant for its waiter.
    Blocking(Option<Reply>),
}

/// Encoded replies that have not been sent yet.
pub(crate) struct Output {
    buffer: BytesMut,
    /// The bytes that have left the buffer.
    sent_len: u64,
    version: ProtocolVersion,
    budget: Rc<OutputBudget>,
    /// Bytes charged to `budget`.
    charged: usize,
    /// Whether there was no room when the connection last yielded.
    was_full: bool,
    /// The lookups behind the reply that is being written.
    lookups: Lookups,
    mode: Mode,
}

impl Output {
    pub(crate) fn new(budget: Rc<OutputBudget>) -> Output {
        Output {
            buffer: BytesMut::new(),
            sent_len: 0,
            version: ProtocolVersion::default(),
            budget,
            charged: 0,
            was_full: false,
            lookups: Lookups::default(),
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

    /// Returns whether the reply at offset `start` is an error.
    pub(crate) fn is_error_at(&self, start: usize) -> bool {
        self.buffer.get(start) == Some(&b'-')
    }

    /// Withdraws the reply at offset `len`.
    pub(crate) fn truncate(&mut self, len: usize) {
        self.buffer.truncate(len);
        self.lookups = Lookups::default();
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

    pub(crate) fn encode(&mut self, reply: Reply, shape: &Shape) {
        if let Mode::Blocking(withheld) = &mut self.mode
            && shape.withholds(&reply)
        {
            *withheld = Some(reply);
            return;
        }
        self.lookups.count_reply(&reply);
        shape.present(reply).write(&mut self.writer());
    }

    /// Writes the reply to a local read, which bypassed the replicated log.
    pub(crate) fn write_read(&mut self, replica: &Replica, result: Result<Reply, Fault>, shape: &Shape) {
        let start = self.len();
        let result = result.map(|reply| self.encode(reply, shape));
        self.finish_read(replica, start, result.err());
    }

    /// Completes a local read that either failed or has written its reply at offset `start`.
    pub(crate) fn finish_read(&mut self, replica: &Replica, start: usize, fault: Option<Fault>) {
        if let Some(fault) = fault {
            self.writer().error(report_fault(replica, &fault));
        }
        self.enforce_hard_limit(start, Access::Read);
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
            Reply::Failed(CommandError::ReplyLost) => output.writer().error(reply_lost(access)),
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
        match result {
            Ok(reply) => write(self, reply),
            Err(error) if access == Access::Write => self.writer().error(write_error_text(&error)),
            Err(error) => self.writer().error(refusal_text(&error.for_read())),
        }
        self.enforce_hard_limit(start, access);
    }

    /// Returns whether there is memory for a message of `more` bytes.
    pub(crate) fn can_hold(&self, more: usize) -> bool {
        self.is_within_hard_limit(more) && memory::claim(Purpose::Request, more).is_ok()
    }

    /// Returns whether the output stays within the hard limit with `more` bytes.
    fn is_within_hard_limit(&self, more: usize) -> bool {
        let (len, others) = (self.len() + more, self.charged_to_others());
        len <= MAX_OUTPUT || others == 0 || others + len <= OUTPUT_HARD_LIMIT
    }

    /// Replaces the reply at offset `start` with an error if it exceeds the memory limit.
    fn enforce_hard_limit(&mut self, start: usize, access: Access) {
        let len = self.len() - start;
        if len <= SHORT_REPLY {
            return;
        }
        let purpose = if access == Access::Write { Purpose::WriteReply } else { Purpose::Request };
        if len > MAX_OUTPUT && !self.is_within_hard_limit(0)
            || memory::claim_growth(purpose, start, self.len()).is_err()
        {
            self.discard(start);
            self.writer().error(reply_lost(access));
        }
    }

    /// Sends as much as possible. Returns `Ready` if there was progress.
    pub(crate) fn poll_send(&mut self, cx: &mut Context<'_>, socket: &mut Socket) -> Poll<io::Result<()>> {
        let end = self.end();
        let polled = socket.poll_send(cx, &mut self.buffer);
        self.sent_len = end - self.len() as u64;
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
        self.budget.used.get() - self.charged
    }

    /// Returns whether the connection's or the thread's budget allows more unread replies. A waiter may always
    /// finish, or a client that does not read would hold up the waiters behind it.
    pub(crate) fn has_capacity(&self) -> bool {
        self.len() < MAX_OUTPUT
            || self.is_blocking()
            || self.charged_to_others() + self.len().max(self.charged) < OUTPUT_BUDGET
    }

    /// Call before yielding, so that [`Output::take_regained_capacity`] detects memory that is freed in the meantime.
    pub(crate) fn note_if_full(&mut self) {
        self.was_full = !self.has_capacity();
    }

    /// If there is no room, arranges a wake-up for when another connection frees reply memory.
    pub(crate) fn wake_when_freed(&mut self, cx: &Context<'_>) {
        self.note_if_full();
        if self.was_full {
            self.budget.waiters.borrow_mut().push(cx.waker().clone());
        }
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
        self.budget.used.set(self.charged_to_others() + charge);
        if charge < std::mem::replace(&mut self.charged, charge) {
            self.budget.waiters.take().into_iter().for_each(Waker::wake);
        }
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
