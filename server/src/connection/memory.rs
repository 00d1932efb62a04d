//! What connections may hold: long requests that are not complete, and long replies that are not read, are bounded for each IO thread.

use super::Connection;
use crate::resp::ReplyWriter;
use bytes::BytesMut;
use std::task::Waker;

/// Bytes of replies that the client has not read after which it is not read from, unless there is room for long ones.
pub(super) const MAX_OUTPUT: usize = 1 << 20;
/// Bytes of outputs longer than that, of all connections of an IO thread: many clients send a whole pipeline before they read the
/// first reply, and would wait for ever if nobody read on.
const MAX_LONG_OUTPUT: usize = 128 << 20;
/// The same with a long reply that has just been read: who asks for one gets an error if others, who may never read theirs, have all that.
const MAX_UNREAD: usize = 4 * MAX_LONG_OUTPUT;
/// Room in the input buffer for one read, in bytes.
const READ_LEN: usize = 16 << 10;
/// Buffers larger than this are given back when they are empty.
pub(super) const KEEP_BUFFER: usize = 64 << 10;
/// Bytes of buffers larger than that, and of what sessions remember, of all connections of an IO thread: who needs more is refused, as whoever
/// has them may never send the rest.
const MAX_LONG_INPUT: usize = 256 << 20;

/// To a request for which that is not enough.
pub(super) const NO_ROOM: &str =
    "ERR other clients take all memory for long requests and transactions; try again later";
/// In place of the long reply to a read.
pub(super) const NOT_READ: &str =
    "ERR other clients take all memory for long replies, and have not read them yet; try again later";
/// The same, where the command may have written.
pub(super) const REPLY_LOST: &str = "UNCERTAIN the write was executed, but its reply was dropped: too much memory is held by large replies that clients have not read yet";

impl Connection {
    /// Makes room for the next read from the socket, unless the thread's bound is reached.
    pub(super) fn make_room_for_input(&mut self) -> bool {
        let room = self.decoder.room(&self.input, READ_LEN);
        // The buffer may have twice as much, of which nothing is touched yet.
        self.input_memory = self.input_memory.max(self.input.len() + room);
        if !self.count_held() {
            return false;
        }
        // Commands that are under way keep the buffer that they came in: to ask for all of that room would take a new one for each.
        if room > READ_LEN || self.input.capacity() - self.input.len() < READ_LEN / 4 {
            self.input.reserve(room);
        }
        true
    }

    /// Counts what the connection holds of requests; whether that is within bounds.
    pub(super) fn count_held(&mut self) -> bool {
        let held = self.input_memory + self.decoder.held() + self.session.bytes() + self.script_bytes;
        // Strangers have short limits of their own, and must not take what others need.
        self.count_input(if self.session.is_known { held } else { 0 })
    }

    /// Behind a request: if it was a long one, its memory goes with it.
    pub(super) fn shrink_input(&mut self) {
        if self.input_memory > KEEP_BUFFER && self.input.len() <= KEEP_BUFFER {
            self.input = BytesMut::from(&self.input[..]);
            self.input_memory = 0;
        }
    }

    /// Counts a buffer of so many bytes, if that is more than usual; whether all such ones of the thread are within bounds.
    pub(super) fn count_input(&mut self, bytes: usize) -> bool {
        let long = if bytes > KEEP_BUFFER { bytes } else { 0 };
        let all = self.context.long_input.get() - self.long_input + long;
        // The longest value that is allowed may be longer than all of that.
        if long > self.long_input && all > MAX_LONG_INPUT && all > long {
            return false;
        }
        self.context.long_input.set(all);
        self.long_input = long;
        true
    }

    /// Whether the client, or the thread, may have more replies that wait to be read.
    pub(super) fn has_room_for_replies(&self) -> bool {
        let len = self.output.len();
        let others = self.context.long_output.get() - self.long_output;
        len < MAX_OUTPUT || others + len.max(self.long_output) < MAX_LONG_OUTPUT
    }

    /// Looks at the reply that begins there in the output: without room for it, this error takes its place.
    pub(super) fn bound_reply(&mut self, before: usize, error: &str) {
        let others = self.context.long_output.get() - self.long_output;
        let is_long = self.output.len() > before + MAX_OUTPUT;
        if is_long && others > 0 && others + self.output.len() > MAX_UNREAD {
            // Its memory goes, too.
            self.output = BytesMut::from(&self.output[..before]);
            ReplyWriter::new(&mut self.output, self.version).error(error);
        }
    }

    /// Counts the output, if it is longer than each connection may have: with what has gone out, as its memory is there as long as it is.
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
