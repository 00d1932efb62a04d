//! A connection's input buffer and request decoder, and the limit on the memory of requests.

use super::backlog::Backlog;
use crate::config::sizes::SMALL_INPUT;
use crate::connection::thread::budget::Budget;
use crate::net::socket::Socket;
use crate::resp::{Arguments, ProtocolError, RequestDecoder, RequestLimits, first_arguments};
use bytes::BytesMut;
use skink_engine::command::Access;
use skink_engine::engine::Store;
use skink_engine::env::memory::{self, Purpose};
use skink_engine::key::{Key, Space};
use smallvec::SmallVec;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

/// Bytes to reserve in the buffer for one socket read.
const READ_LEN: usize = 16 << 10;
/// The most requests whose keys are prefetched at once.
const PREFETCHED: usize = 16;
/// Approximate overhead of a queued command or a watched key, in bytes.
pub(crate) const ENTRY_OVERHEAD: usize = 256;

/// The error for a request that exceeds the budget.
pub(crate) const OUT_OF_REQUEST_MEMORY: &str =
    "ERR out of request memory: other requests, transactions or replies hold too much of it; try again later";

/// Bytes received from a client and not yet decoded.
pub(crate) struct Input {
    decoder: RequestDecoder,
    buffer: BytesMut,
    /// The input that follows `buffer`. It is not charged to `budget`.
    backlog: Backlog,
    /// Upper bound on the bytes of the allocation behind `buffer`. Even a short remainder keeps all of it alive.
    allocated: usize,
    budget: Rc<Budget>,
    /// Bytes charged to `budget`.
    charged: usize,
    /// The next requests whose keys have been prefetched.
    prefetched: usize,
}

impl Input {
    pub(crate) fn new(budget: Rc<Budget>, limits: RequestLimits) -> Input {
        let (buffer, backlog) = Default::default();
        Input { decoder: RequestDecoder::new(limits), buffer, backlog, allocated: 0, budget, charged: 0, prefetched: 0 }
    }

    pub(crate) fn backlog_mut(&mut self) -> &mut Backlog {
        &mut self.backlog
    }

    pub(crate) fn set_limits(&mut self, limits: RequestLimits) {
        self.decoder.set_limits(limits);
    }

    /// Returns the bytes received that belong to no started request.
    pub(crate) fn buffered(&self) -> usize {
        self.buffer.len() + self.decoder.held() + self.backlog.len()
    }

    /// Takes the next request from the buffer. Returns `None` if it is still incomplete.
    pub(crate) fn next_request(&mut self) -> Result<Option<Arguments>, ProtocolError> {
        let request = self.decoder.decode(&mut self.buffer);
        if matches!(request, Ok(Some(_))) && self.allocated > SMALL_INPUT && self.buffer.len() <= SMALL_INPUT {
            // Detach the remaining input from a large request's buffer, so that the buffer is freed with the request.
            self.buffer = BytesMut::from(&self.buffer[..]);
            self.allocated = 0;
        }
        request
    }

    /// Prefetches the keys of the buffered requests, so that their cache misses and disk reads overlap. Call this after
    /// a local read, because more are likely to follow.
    #[inline]
    pub(crate) fn prefetch(&mut self, store: &Store, database: Space) {
        self.prefetched = self.prefetched.saturating_sub(1);
        if self.prefetched == 0 && !self.buffer.is_empty() && store.exceeds_cpu_caches() {
            let names = first_arguments(&self.buffer).take(PREFETCHED).inspect(|_| self.prefetched += 1);
            let keys =
                names.filter(|name| !name.is_empty()).map(|name| (store.hash(Key::new(database, name)), Access::Read));
            store.prefetch_keys(&keys.collect::<SmallVec<_, PREFETCHED>>());
        }
    }

    /// Reserves capacity for the next socket read, unless [`Input::charge`] fails. Returns whether it did.
    pub(crate) fn reserve(&mut self, retained: Option<usize>) -> bool {
        let room = self.decoder.room(&self.buffer, READ_LEN);
        // The capacity may be twice this, but the excess is untouched memory.
        self.allocated = self.allocated.max(self.buffer.len() + room);
        if !self.charge(retained) {
            return false;
        }
        // In-flight commands share the allocation, so always reserving `READ_LEN` would allocate for each one.
        if room > READ_LEN || self.buffer.capacity() - self.buffer.len() < READ_LEN / 4 {
            self.buffer.reserve(room);
        }
        true
    }

    /// Reads from the backlog, or else from the socket, into [reserved](Input::reserve) capacity. Returns the number of
    /// bytes, which is 0 at the end of the stream.
    pub(crate) fn poll_read(&mut self, cx: &mut Context<'_>, socket: &mut Socket) -> Poll<io::Result<usize>> {
        if self.backlog.len() > 0 {
            // Like a socket, a long backlog must let other connections run.
            ready!(tokio::task::coop::poll_proceed(cx)).made_progress();
            return Poll::Ready(Ok(self.backlog.take(&mut self.buffer)));
        }
        tokio_util::io::poll_read_buf(Pin::new(socket), cx, &mut self.buffer)
    }

    /// Charges the input and `retained` other bytes to the thread's budget; `None` charges nothing at all. Returns
    /// whether they fit.
    pub(crate) fn charge(&mut self, retained: Option<usize>) -> bool {
        let bytes = retained.map_or(0, |retained| self.allocated + self.decoder.held() + retained);
        let charge = if bytes > SMALL_INPUT { bytes } else { 0 };
        let total = self.budget.used() - self.charged + charge;
        // A sole user may exceed the budget, because the maximum value size can be larger than it.
        if charge > self.charged && total > self.budget.limit() && total > charge {
            return false;
        }
        if memory::claim_growth(Purpose::Request, self.charged, charge).is_err() {
            return false;
        }
        self.budget.set_used(total);
        self.charged = charge;
        true
    }
}

impl Drop for Input {
    fn drop(&mut self) {
        self.charge(None);
    }
}
