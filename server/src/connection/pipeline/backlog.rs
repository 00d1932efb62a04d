//! The requests that are read from a client ahead of their execution.
//!
//! The server normally reads a request only when it can start it. It reads further if the client waits in a blocking
//! command, to notice when it leaves, or if the client does not take its replies, to avoid a
//! [deadlock](super::deadlock). The memory budget bounds the backlog together with the connection's unread replies.

use crate::net::socket::Socket;
use bytes::{Buf, BytesMut};
use skink_engine::env::memory::{self, Purpose};
use std::collections::VecDeque;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};

/// The bytes of a chunk, and the most in one read.
const CHUNK_LEN: usize = 16 << 10;

/// The outcome of reading ahead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadAhead {
    /// The backlog has grown.
    Buffered,
    /// The client has sent everything, and closed its side of the connection.
    Ended,
    /// The client has sent more, but there is no memory for it.
    Full,
}

/// Undecoded input. It is kept in chunks, so that memory is freed as requests start.
#[derive(Default)]
pub(crate) struct Backlog {
    chunks: VecDeque<BytesMut>,
    len: usize,
}

impl Backlog {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Reads once from the socket, if there is memory beside `unread` bytes of replies.
    pub(crate) fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        socket: &mut Socket,
        unread: usize,
    ) -> Poll<io::Result<ReadAhead>> {
        let held = self.len + unread;
        if memory::claim_growth(Purpose::Backlog, held, held + CHUNK_LEN).is_err() {
            let outcome = |has_input| if has_input { ReadAhead::Full } else { ReadAhead::Ended };
            return socket.poll_has_input(cx).map_ok(outcome);
        }
        let mut room = [MaybeUninit::uninit(); CHUNK_LEN];
        let mut read = ReadBuf::uninit(&mut room);
        ready!(Pin::new(socket).poll_read(cx, &mut read))?;
        if read.filled().is_empty() {
            return Poll::Ready(Ok(ReadAhead::Ended));
        }
        self.push(read.filled());
        Poll::Ready(Ok(ReadAhead::Buffered))
    }

    fn push(&mut self, bytes: &[u8]) {
        self.len += bytes.len();
        match self.chunks.back_mut() {
            Some(last) if last.len() + bytes.len() <= CHUNK_LEN => last.extend_from_slice(bytes),
            _ => self.chunks.push_back(bytes.into()),
        }
    }

    /// Moves the oldest bytes to the spare capacity of `buffer`, and returns their number.
    pub(super) fn take(&mut self, buffer: &mut BytesMut) -> usize {
        let Some(chunk) = self.chunks.front_mut() else { return 0 };
        let len = chunk.len().min(buffer.capacity() - buffer.len());
        buffer.extend_from_slice(&chunk[..len]);
        chunk.advance(len);
        self.chunks.pop_front_if(|chunk| chunk.is_empty());
        self.len -= len;
        if self.len == 0 {
            self.chunks = VecDeque::new();
        }
        len
    }
}

#[cfg(test)]
mod tests {
    use super::{Backlog, CHUNK_LEN};
    use bytes::BytesMut;

    #[test]
    fn bytes_come_out_in_order_and_short_reads_share_chunks() {
        let input: Vec<u8> = (0..3 * CHUNK_LEN).map(|at| (at % 251) as u8).collect();
        let (mut backlog, mut output) = (Backlog::default(), Vec::new());
        input.chunks(4).for_each(|read| backlog.push(read));
        assert_eq!((backlog.len(), backlog.chunks.len()), (input.len(), 3));
        while backlog.len() > 0 {
            let mut buffer = BytesMut::with_capacity(5000);
            assert_eq!((backlog.take(&mut buffer), buffer.capacity()), (buffer.len(), 5000));
            output.extend_from_slice(&buffer);
        }
        assert_eq!((output, backlog.chunks.capacity()), (input, 0));
    }
}
