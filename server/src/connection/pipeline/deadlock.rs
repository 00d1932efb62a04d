//! Prevents the deadlock with a client that reads no reply until it has sent its whole pipeline.
//!
//! ```text
//! the output is full --the client accepts nothing--> read ahead --no memory--> wait --timeout--> disconnect
//!          ^                                             |                      |
//!          '------------- the client accepts some of its replies ---------------'
//! ```
//!
//! The server must hold either the requests or their replies. A `GET` is shorter than its reply and a `SET` is longer,
//! so requests execute whenever the [backlog](super::backlog) is larger than the output. Together the two then take
//! about twice as much memory as the cheaper one.

use super::backlog::{Backlog, ReadAhead};
use super::output::Output;
use crate::config::timeouts::{BACKLOG_CHECK_INTERVAL, DEADLOCK_TIMEOUT, READ_AHEAD_DELAY};
use crate::net::socket::{Progress, Socket};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::time::{Instant, Sleep, sleep};

/// Watches a connection that starts no requests because its client has not read its replies.
#[derive(Default)]
pub(crate) struct DeadlockWatch(Option<Stall>);

/// A period in which the client has accepted no output.
struct Stall {
    progress: Progress,
    /// When to read ahead again.
    pause: Pin<Box<Sleep>>,
    /// Since when the backlog could not grow.
    full_since: Option<Instant>,
}

/// What the connection must do next.
#[derive(PartialEq, Eq)]
pub(crate) enum Resolution {
    /// Check whether requests can start again.
    Continue,
    /// Close the connection, because each side waits for the other.
    Disconnect,
}

impl DeadlockWatch {
    /// Reads ahead if the client has stopped reading. The caller must be woken when the socket becomes writable.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        socket: &mut Socket,
        backlog: &mut Backlog,
        output: &mut Output,
    ) -> Poll<io::Result<Resolution>> {
        let progress = socket.progress();
        self.0.take_if(|stall| stall.progress != progress);
        let stall = self.0.get_or_insert_with(|| Stall {
            progress,
            pause: Box::pin(sleep(READ_AHEAD_DELAY)),
            full_since: None,
        });
        loop {
            ready!(stall.pause.as_mut().poll(cx));
            match ready!(backlog.poll_fill(cx, socket, output.len()))? {
                ReadAhead::Buffered => {
                    stall.full_since = None;
                    output.allow(backlog.len());
                    return Poll::Ready(Ok(Resolution::Continue));
                }
                // The client is not blocked, so it may read later.
                ReadAhead::Ended => return Poll::Pending,
                ReadAhead::Full => {
                    let now = Instant::now();
                    if now - *stall.full_since.get_or_insert(now) >= DEADLOCK_TIMEOUT {
                        return Poll::Ready(Ok(Resolution::Disconnect));
                    }
                    stall.pause.as_mut().reset(now + BACKLOG_CHECK_INTERVAL);
                }
            }
        }
    }
}
