//! The heartbeat responder, which answers heartbeats while the replica thread is busy with commands.
//!
//! A command on a million elements computes for longer than the election timeout. When the state is not in memory, one
//! batch can cause thousands of page faults, and a local read holds its segments' locks during its own. None of these
//! can be interrupted. An election would not help, because the next leader executes the same commands.
//!
//! The responder acts only while there is progress: page faults complete, or a thread that executes commands is
//! running. It covers a wait for the WAL only for as long as the size explains, so a replica whose disk has stalled
//! still falls silent (rule 13). Heartbeats affect only who leads, not safety.
//!
//! A *turn* is the replica thread's work between two polls of the sockets. If one is long because of its work, and not
//! only of page faults, the responder also tells the peers and this replica's server that the replica is busy. They
//! then wait for it, instead of taking it to be stalled.

use super::Shared;
use crate::constants::sizes::MAX_BODY_LEN;
use crate::constants::timeouts::{
    BUSY_THRESHOLD, MAX_BUSY_TIME, RESPONDER_INTERVAL, RESPONDER_MAX_TURN, RESPONDER_PROGRESS_TIMEOUT, STALL_THRESHOLD,
    WAL_TIME_PER_MIB,
};
use crate::core::peers::message::PeerMessage;
use crate::paxos::{Heartbeat, ReplicaId, SessionNumber, Sign};
use crate::thread::spawn;
use crate::transport::{Channel, Transport, TransportError, TransportEvent};
use crate::types::wire::WireVersion;
use bytes::Bytes;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use skink_engine::error::Fault;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Bytes of messages kept for the replica thread, above which the responder stops. The largest payload may arrive
/// while the one before it executes.
const MAX_BUFFERED: usize = MAX_BODY_LEN + (32 << 20);

/// The transport, which the replica thread shares with the responder.
pub(super) struct SharedTransport {
    state: Arc<Mutex<State>>,
    /// The thread exits when the sender is dropped.
    responder: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

struct State {
    transport: Transport,
    peers: BTreeMap<ReplicaId, Peer>,
    /// The reply to give, or `None` to stay silent.
    reply: Option<Heartbeat>,
    turn: Turn,
    /// What the responder has received during this turn.
    events: Vec<TransportEvent>,
}

/// An open session.
struct Peer {
    session: SessionNumber,
    version: WireVersion,
    /// The round of the last request, until the responder has answered it. The replica thread may have taken it and
    /// then blocked. If both answer, the peer ignores the second reply.
    round: Option<u32>,
}

/// The replica thread's work since its last poll.
struct Turn {
    began: Instant,
    /// When the responder last acted in its place.
    covered: Option<Instant>,
    /// During a WAL write, the time until which its size explains it.
    write_deadline: Option<Instant>,
}

/// When the responder last saw each kind of progress.
#[derive(Default)]
struct Progress {
    page_fault: Option<Instant>,
    computation: Option<Instant>,
}

/// What the responder does for the replica thread.
#[derive(Debug, PartialEq, Eq)]
enum Cover {
    Heartbeats,
    /// It also reports that the replica is busy.
    Busy,
}

impl Turn {
    fn new() -> Turn {
        Turn { began: Instant::now(), covered: None, write_deadline: None }
    }

    /// Returns what the responder should do, if anything.
    fn cover(&self, now: Instant, progress: &Progress) -> Option<Cover> {
        let since = |then| now.saturating_duration_since(then);
        let is_recent = |then: Option<Instant>| then.is_some_and(|then| since(then) < RESPONDER_PROGRESS_TIMEOUT);
        let length = since(self.began);
        // After a gap, the peers may have moved on, and the replica thread must notice the stall.
        let has_gap = since(self.covered.unwrap_or(self.began)) >= STALL_THRESHOLD;
        let is_write_late = self.write_deadline.is_some_and(|deadline| now >= deadline);
        if has_gap || is_write_late || !(RESPONDER_INTERVAL..MAX_BUSY_TIME).contains(&length) {
            None
        } else if self.write_deadline.is_some() || is_recent(progress.computation) {
            Some(if length >= BUSY_THRESHOLD { Cover::Busy } else { Cover::Heartbeats })
        } else if is_recent(progress.page_fault) && length < RESPONDER_MAX_TURN {
            Some(Cover::Heartbeats)
        } else {
            None
        }
    }
}

impl SharedTransport {
    /// Wraps a transport that has produced `events` so far. The responder runs only if there can be peers.
    pub(super) fn new(transport: Transport, events: Vec<TransportEvent>, shared: &Arc<Shared>) -> Result<Self, Fault> {
        let (mut peers, turn) = (BTreeMap::new(), Turn::new());
        note(&mut peers, &events);
        let state = Arc::new(Mutex::new(State { transport, peers, reply: None, turn, events }));
        let has_peers = shared.options.cluster.is_some();
        let (shared, thread_state) = (Arc::clone(shared), Arc::clone(&state));
        let (sender, stop) = mpsc::channel();
        let thread =
            has_peers.then(|| spawn("skink-heartbeat", move || run(&shared, &thread_state, &stop))).transpose()?;
        Ok(SharedTransport { state, responder: thread.map(|thread| (sender, thread)) })
    }

    /// Locks the transport. Do not touch the engine while holding the guard.
    pub(super) fn lock(&self) -> MappedMutexGuard<'_, Transport> {
        MutexGuard::map(self.state.lock(), |state| &mut state.transport)
    }

    /// Sets the reply that the responder gives from now on; `None` silences it. If the replica thread is
    /// about to wait for the WAL, `write_len` is the bytes that it waits for.
    pub(super) fn begin_step(&self, write_len: Option<usize>, reply: impl FnOnce() -> Option<Heartbeat>) {
        if self.responder.is_some() {
            let mut state = self.state.lock();
            state.reply = reply();
            state.turn.write_deadline = write_len.map(|len| Instant::now() + WAL_TIME_PER_MIB * (len >> 20) as u32);
        }
    }

    /// Like [`Transport::poll`], including what the responder has received. Begins a new turn, and returns when the
    /// responder last acted in the previous one.
    pub(super) fn poll(
        &self,
        timeout: Duration,
        events: &mut Vec<TransportEvent>,
    ) -> Result<Option<Instant>, TransportError> {
        let mut state = self.state.lock();
        state.poll(timeout)?;
        events.append(&mut state.events);
        Ok(std::mem::replace(&mut state.turn, Turn::new()).covered)
    }
}

impl Drop for SharedTransport {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.responder.take() {
            drop(sender);
            // A panic has already been printed, and cost only heartbeats.
            let _ = thread.join();
        }
    }
}

impl State {
    fn poll(&mut self, timeout: Duration) -> Result<(), TransportError> {
        let known = self.events.len();
        self.transport.poll(if known == 0 { timeout } else { Duration::ZERO }, &mut self.events)?;
        note(&mut self.peers, &self.events[known..]);
        Ok(())
    }

    fn buffered(&self) -> usize {
        let len = |event: &TransportEvent| match event {
            TransportEvent::Received { body, .. } => body.len(),
            _ => 0,
        };
        self.events.iter().map(len).sum()
    }

    /// Answers the pending requests, if the replica thread needs that. Polling also sends the keepalives.
    fn respond(&mut self, shared: &Shared, progress: &Progress) {
        let now = Instant::now();
        let (Some(reply), Some(cover)) = (self.reply, self.turn.cover(now, progress)) else { return };
        // The replica thread reports a failure at its next poll.
        if self.buffered() > MAX_BUFFERED || self.poll(Duration::ZERO).is_err() {
            return;
        }
        for (id, peer) in &mut self.peers {
            if let Some(round) = peer.round.take() {
                let bytes = reply.in_round(round).encode(peer.version);
                let _ = self.transport.send(*id, peer.session, Channel::Heartbeat, &bytes, &Bytes::new());
            }
        }
        if cover == Cover::Busy {
            self.report_busy(shared);
        }
        self.transport.flush();
        self.turn.covered = Some(now);
    }

    fn report_busy(&mut self, shared: &Shared) {
        shared.beat(true, Duration::ZERO);
        shared.cluster_status.lock().renew();
        for (id, peer) in &self.peers {
            let (head, body) = PeerMessage::Busy.encode(peer.version);
            let _ = self.transport.send(*id, peer.session, Channel::Control, &head, &body);
        }
    }
}

/// Tracks the sessions and their heartbeat requests.
fn note(peers: &mut BTreeMap<ReplicaId, Peer>, events: &[TransportEvent]) {
    for event in events {
        match event {
            TransportEvent::Connected { peer, session, version, .. } => {
                peers.insert(*peer, Peer { session: *session, version: *version, round: None });
            }
            TransportEvent::Disconnected { peer, .. } => drop(peers.remove(peer)),
            TransportEvent::Received { peer, channel: Channel::Heartbeat, body, .. } => {
                if let Some(peer) = peers.get_mut(peer)
                    && let Ok(Heartbeat { sign: Sign::Request { round }, .. }) = Heartbeat::decode(body, peer.version)
                {
                    peer.round = Some(round);
                }
            }
            _ => {}
        }
    }
}

fn run(shared: &Shared, state: &Mutex<State>, stop: &mpsc::Receiver<()>) {
    let (mut faults, mut progress) = (major_faults(), Progress::default());
    while stop.recv_timeout(RESPONDER_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let (before, now) = (std::mem::replace(&mut faults, major_faults()), Instant::now());
        // The replica thread holds the lock while it waits for events, and then needs no help.
        let is_turn_long = state.try_lock().is_some_and(|state| state.turn.began + RESPONDER_INTERVAL <= now);
        if faults != before {
            progress.page_fault = Some(now);
        }
        if is_turn_long && is_executing() {
            progress.computation = Some(now);
        }
        if let Some(mut state) = state.try_lock() {
            state.respond(shared, &progress);
        }
    }
}

/// Returns whether the replica thread or a worker is running, or waiting only for a CPU.
fn is_executing() -> bool {
    let threads = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let mut states = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
    states.any(|stat| stat.contains(") R ") && (stat.contains("(skink-replica)") || stat.contains("(worker-")))
}

/// Returns the number of this process's page faults that have waited for the disk.
fn major_faults() -> Option<u64> {
    // Field 12. The second field is the command's name in parentheses, which may contain spaces.
    std::fs::read_to_string("/proc/self/stat").ok()?.rsplit_once(") ")?.1.split(' ').nth(9)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::{Cover, Progress, Turn};
    use std::time::{Duration, Instant};

    #[test]
    fn turn_is_covered_only_while_there_is_progress() {
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        let needs_cover = |now, covered: Option<u64>, last_progress| {
            let progress = Progress { page_fault: Some(at(last_progress)), computation: None };
            Turn { began, covered: covered.map(at), write_deadline: None }.cover(at(now), &progress).is_some()
        };
        assert!(!needs_cover(10, None, 10), "an ordinary turn");
        assert!(needs_cover(40, None, 0));
        assert!(needs_cover(9000, Some(8970), 8500));
        assert!(!needs_cover(2000, Some(1970), 900), "the disk has stopped answering");
        assert!(!needs_cover(2000, Some(1000), 2000), "the process was paused");
        assert!(!needs_cover(600, None, 600), "a WAL write has stalled");
        assert!(!needs_cover(10_000, Some(9970), 10_000), "only other threads make progress");
    }

    #[test]
    fn long_computation_or_large_write_makes_the_replica_busy() {
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        let cover = |now, computation, write_deadline: Option<u64>| {
            let progress = Progress { page_fault: Some(at(now)), computation: Some(at(computation)) };
            Turn { began, covered: Some(at(now)), write_deadline: write_deadline.map(at) }.cover(at(now), &progress)
        };
        assert_eq!(cover(100, 100, None), Some(Cover::Heartbeats));
        assert_eq!(cover(20_000, 20_000, None), Some(Cover::Busy));
        assert_eq!(cover(60_000, 60_000, None), None, "no command takes that long");
        assert_eq!(cover(2000, 0, None), Some(Cover::Heartbeats), "it only waits for a slow disk");
        assert_eq!(cover(2000, 0, Some(3000)), Some(Cover::Busy));
        assert_eq!(cover(3000, 3000, Some(3000)), None, "the write has stalled");
    }
}
