//! Per-IO-thread limits on the memory held by large incomplete requests and large unread replies.

use super::Connection;
use crate::resp::ReplyWriter;
use bytes::BytesMut;
use std::task::Waker;

/// Bytes of unread replies at which the server stops reading from a client, unless the shared budget has capacity.
pub(super) const MAX_OUTPUT: usize = 1 << 20;
/// Budget in bytes for outputs above `MAX_OUTPUT`, shared by an IO thread's connections. Many clients send a whole
/// pipeline before reading any reply, and would deadlock if the server stopped reading.
const MAX_LONG_OUTPUT: usize = 128 << 20;
/// Hard limit on the same bytes, including a newly produced large reply. Beyond it that reply becomes an error, because
/// other clients may never read theirs.
const MAX_UNREAD: usize = 4 * MAX_LONG_OUTPUT;
/// Bytes to reserve in the input buffer for one socket read.
const READ_LEN: usize = 16 << 10;
/// Buffers larger than this are freed when empty.
pub(super) const KEEP_BUFFER: usize = 64 << 10;
/// Budget in bytes for input buffers and session state above `KEEP_BUFFER`, shared by an IO thread's connections.
/// Requests beyond it are rejected rather than delayed, because the holders may never finish sending.
const MAX_LONG_INPUT: usize = 256 << 20;

/// The error for a request that exceeds the input budget.
pub(super) const NO_ROOM: &str =
    "ERR out of request memory: other clients hold large requests or transactions; try again later";
/// The error that replaces a large read reply.
pub(super) const NOT_READ: &str =
    "ERR out of reply memory: other clients have not read their large replies yet; try again later";
/// The error that replaces the large reply of a command that may have written.
pub(super) const REPLY_LOST: &str = "UNCERTAIN the write was executed, but its reply was dropped: too much memory is held by large replies that clients have not read yet";

impl Connection {
    /// Reserves input capacity for the next socket read. Returns `false` if the thread's budget is exhausted.
    pub(super) fn make_room_for_input(&mut self) -> bool {
        let room = self.decoder.room(&self.input, READ_LEN);
        // The capacity may be twice this, but the excess is untouched memory.
        self.input_memory = self.input_memory.max(self.input.len() + room);
        if !self.count_held() {
            return false;
        }
        // In-flight commands share the input allocation, so always reserving `READ_LEN` would allocate for each one.
        if room > READ_LEN || self.input.capacity() - self.input.len() < READ_LEN / 4 {
            self.input.reserve(room);
        }
        true
    }

    /// Charges the connection's request memory to the thread's budget. Returns whether it fits.
    pub(super) fn count_held(&mut self) -> bool {
        let held = self.input_memory + self.decoder.held() + self.session.bytes() + self.script_bytes;
        // Unauthenticated clients have small limits of their own and must not consume the shared budget.
        self.count_input(if self.session.is_known { held } else { 0 })
    }

    /// Detaches the remaining input from a large request's buffer, so that the buffer is freed with the request.
    pub(super) fn shrink_input(&mut self) {
        if self.input_memory > KEEP_BUFFER && self.input.len() <= KEEP_BUFFER {
            self.input = BytesMut::from(&self.input[..]);
            self.input_memory = 0;
        }
    }

    /// Charges `bytes` to the thread's input budget if they exceed `KEEP_BUFFER`. Returns whether they fit.
    pub(super) fn count_input(&mut self, bytes: usize) -> bool {
        let long = if bytes > KEEP_BUFFER { bytes } else { 0 };
        let all = self.context.long_input.get() - self.long_input + long;
        // A sole user may exceed the budget, because the maximum value size can be larger than it.
        if long > self.long_input && all > MAX_LONG_INPUT && all > long {
            return false;
        }
        self.context.long_input.set(all);
        self.long_input = long;
        true
    }

    /// Returns whether the connection's or the thread's budget allows more unread replies.
    pub(super) fn has_room_for_replies(&self) -> bool {
        let len = self.output.len();
        let others = self.context.long_output.get() - self.long_output;
        len < MAX_OUTPUT || others + len.max(self.long_output) < MAX_LONG_OUTPUT
    }

    /// Replaces the reply that starts at offset `before` with `error` if it exceeds the memory limit.
    pub(super) fn bound_reply(&mut self, before: usize, error: &str) {
        let others = self.context.long_output.get() - self.long_output;
        let is_long = self.output.len() > before + MAX_OUTPUT;
        if is_long && others > 0 && others + self.output.len() > MAX_UNREAD {
            // Copy, so that the reply's memory is freed.
            self.output = BytesMut::from(&self.output[..before]);
            ReplyWriter::new(&mut self.output, self.version).error(error);
        }
    }

    /// Charges an output above `MAX_OUTPUT` to the thread's budget. Bytes already sent still count, because they share
    /// the allocation.
    pub(super) fn count_output(&mut self) {
        let len = self.output.len();
        let long = if len > MAX_OUTPUT { len.max(self.long_output) } else { 0 };
        if long == self.long_output {
            return;
        }
        if long == 0 {
            self.output = BytesMut::from(&self.output[..]);
        }
        let others = self.context.long_output.get() - self.long_output;
        self.context.long_output.set(others + long);
        if long < std::mem::replace(&mut self.long_output, long) {
            self.context.without_room.take().into_iter().for_each(Waker::wake);
        }
    }
}
