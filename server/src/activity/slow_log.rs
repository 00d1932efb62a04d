//! The slow log: the latest requests that took at least a threshold from dispatch to reply.
//!
//! One slow request delays many others. Those are kept in a list of their own, so that they cannot displace it.

use super::clients::Client;
use crate::redis::{CommandSpec, Secrets};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::SystemTime;

/// The highest `slowlog-max-len`. An entry takes at most about 5 KiB.
pub(crate) const MAX_LEN: usize = 10_000;
/// Arguments and bytes per argument that an entry keeps, as in Redis.
const MAX_ARGUMENTS: usize = 32;
const MAX_ARGUMENT_LEN: usize = 128;
pub(super) const REDACTED: &[u8] = b"(redacted)";

/// Appends the start of a request's arguments to `out`, without secrets. Every request needs this before its duration
/// is known, so it only copies.
///
/// The format is the number of arguments, then the full length and the kept bytes of each kept one. Numbers are `u32`.
pub(crate) fn capture(spec: &CommandSpec, arguments: &[Bytes], out: &mut Vec<u8>) {
    out.extend_from_slice(&(arguments.len() as u32).to_ne_bytes());
    let public = public_arguments(spec, arguments);
    // The last place is for the number of omitted arguments.
    let kept = if arguments.len() > MAX_ARGUMENTS { MAX_ARGUMENTS - 1 } else { MAX_ARGUMENTS };
    let kept = &arguments[..kept.min(arguments.len())];
    let (public, secret) = kept.split_at(public.min(kept.len()));
    let mut append = |argument: &[u8]| {
        out.extend_from_slice(&(argument.len() as u32).to_ne_bytes());
        out.extend_from_slice(&argument[..argument.len().min(MAX_ARGUMENT_LEN)]);
    };
    public.iter().for_each(|argument| append(argument));
    secret.iter().for_each(|_| append(REDACTED));
}

/// Returns how many leading arguments cannot be a password.
pub(super) fn public_arguments(spec: &CommandSpec, arguments: &[Bytes]) -> usize {
    // Tools for Redis try to set `requirepass` and `masterauth`.
    let names_secret = |name: &Bytes| {
        name.windows(4).any(|part| part.eq_ignore_ascii_case(b"pass") || part.eq_ignore_ascii_case(b"auth"))
    };
    match spec.secrets {
        Secrets::None => usize::MAX,
        Secrets::From(position) => position.into(),
        Secrets::Settings => arguments.iter().position(names_secret).map_or(usize::MAX, |position| position + 1),
    }
}

/// A slow request.
pub(crate) struct SlowRequest {
    pub(crate) answered_at: SystemTime,
    /// From dispatch to reply.
    pub(crate) duration_us: u64,
    /// The part of that in which the request itself executed, if it is known.
    pub(crate) own_us: Option<u64>,
    /// The output of [`capture`].
    pub(crate) captured: Box<[u8]>,
    pub(crate) client: Arc<Client>,
    /// The name that the client had at that time.
    pub(crate) client_name: Bytes,
}

impl SlowRequest {
    /// Returns the duration for `SLOWLOG GET`.
    pub(crate) fn reported_us(&self) -> u64 {
        self.own_us.unwrap_or(self.duration_us)
    }

    /// Returns the arguments, with notes on what was omitted.
    pub(crate) fn arguments(&self) -> Vec<Vec<u8>> {
        fn split_number(bytes: &[u8]) -> Option<(usize, &[u8])> {
            bytes.split_first_chunk().map(|(number, rest)| (u32::from_ne_bytes(*number) as usize, rest))
        }
        let (count, mut rest) = split_number(&self.captured).unwrap_or_default();
        let mut arguments = Vec::new();
        while let Some((len, bytes)) = split_number(rest) {
            let (kept, later) = bytes.split_at(len.min(MAX_ARGUMENT_LEN));
            let note = if len > kept.len() { format!("... ({} more bytes)", len - kept.len()) } else { String::new() };
            arguments.push([kept, note.as_bytes()].concat());
            rest = later;
        }
        if count > arguments.len() {
            arguments.push(format!("... ({} more arguments)", count - arguments.len()).into_bytes());
        }
        arguments
    }
}

/// The slow log of a server.
pub(crate) struct SlowLog {
    /// In microseconds. A negative value disables the log.
    threshold_us: AtomicI64,
    entries: Mutex<Entries>,
}

struct Entries {
    /// The requests that were slow themselves, with their IDs, newest first.
    requests: VecDeque<(u64, Arc<SlowRequest>)>,
    /// Those that were slow only because they waited, newest first.
    delayed: VecDeque<Arc<SlowRequest>>,
    next_id: u64,
    max_len: usize,
}

impl Default for SlowLog {
    /// Creates a log with the default settings of Redis.
    fn default() -> SlowLog {
        let entries = Entries { requests: VecDeque::new(), delayed: VecDeque::new(), next_id: 0, max_len: 128 };
        SlowLog { threshold_us: AtomicI64::new(10_000), entries: Mutex::new(entries) }
    }
}

impl SlowLog {
    pub(crate) fn threshold_us(&self) -> i64 {
        self.threshold_us.load(Ordering::Relaxed)
    }

    pub(crate) fn set_threshold_us(&self, threshold_us: i64) {
        self.threshold_us.store(threshold_us, Ordering::Relaxed);
    }

    pub(crate) fn is_slow(&self, duration_us: u64) -> bool {
        u64::try_from(self.threshold_us()).is_ok_and(|threshold_us| duration_us >= threshold_us)
    }

    pub(crate) fn max_len(&self) -> usize {
        self.entries.lock().max_len
    }

    pub(crate) fn set_max_len(&self, max_len: usize) {
        let mut entries = self.entries.lock();
        entries.max_len = max_len;
        entries.requests.truncate(max_len);
        entries.delayed.truncate(max_len);
    }

    pub(crate) fn push(&self, request: SlowRequest) {
        let request = Arc::new(request);
        let Entries { requests, delayed, next_id, max_len } = &mut *self.entries.lock();
        if self.is_slow(request.reported_us()) {
            requests.push_front((*next_id, request));
            requests.truncate(*max_len);
            *next_id += 1;
        } else {
            delayed.push_front(request);
            delayed.truncate(*max_len);
        }
    }

    /// Returns the requests that were slow themselves, and then the delayed ones.
    pub(crate) fn all(&self) -> Vec<Arc<SlowRequest>> {
        let entries = self.entries.lock();
        entries.requests.iter().map(|(_, request)| request).chain(&entries.delayed).cloned().collect()
    }

    /// Returns up to `count` requests that were slow themselves, with their IDs, newest first.
    pub(crate) fn latest(&self, count: usize) -> Vec<(u64, Arc<SlowRequest>)> {
        self.entries.lock().requests.iter().take(count).cloned().collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.lock().requests.len()
    }

    pub(crate) fn clear(&self) {
        let mut entries = self.entries.lock();
        entries.requests.clear();
        entries.delayed.clear();
    }
}
