//! The *notes* that the servers of a cluster send each other outside the log.
//!
//! A *survey* answers `PUBSUB`: it asks every reachable replica about its subscriptions, and adds up the answers. Notes
//! also carry the *inquiries* of commands such as `CLIENT LIST` about clients at other replicas, as opaque bytes; the
//! question of `WAIT` how far a peer's WAL is durable; and each replica's report of its disk, memory and load and
//! of the keys that it has read in the cache.
//!
//! A note between replicas is the postcard encoding of [`Note`], so changing that type needs a new wire version.

use super::Broker;
use crate::activity::reports::Report;
use crate::redis::{Question, SubscriptionKind};
use crate::resp::Frame;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skink_engine::command::{MAX_WORK, Pattern};
use skink_engine::position::Instance;
use skink_replication::cluster::status::{ClusterStatus, Condition};
use skink_replication::paxos::ReplicaId;
use skink_replication::runtime::{Replica, RequestClock};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::{timeout, timeout_at};

/// The time after which a replica that has not answered is left out.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a survey checks whether to keep waiting for a replica.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// The most bytes in a question or in one replica's answer.
pub(crate) const MAX_NOTE_BYTES: usize = 8 << 20;
/// The most surveys in progress outside script rounds, which bounds the memory of their notes.
const MAX_SURVEYS: usize = 16;
/// The number and the bytes of unhandled notes at which further ones are dropped.
const MAX_RECEIVED: usize = 1024;
const MAX_RECEIVED_BYTES: usize = 128 << 20;
/// The bytes of the channels that are matched with a glob before other tasks have a turn.
const SLICE_BYTES: usize = 16 << 10;

const TOO_LARGE: &str = "ERR the names of the channels exceed 8 MiB; name fewer channels, or use a narrower pattern";

/// Names with their numbers of subscribers, or `None` if there are too many. Only [`Question::Subscribers`] counts.
type Answer = Option<BTreeMap<Bytes, u32>>;

/// A question or its answer. The ID is random, so that an answer to an earlier process is ignored.
#[derive(Serialize, Deserialize)]
pub(super) enum Note {
    Question(u64, Question),
    Answer(u64, Answer),
    Inquiry(u64, Bytes),
    /// The answer to an `Inquiry`.
    Findings(u64, Bytes),
    AskDurable(u64),
    /// The last instance that is durable in the sender's WAL.
    Durable(u64, Instance),
    /// Sent without a question.
    Report(Report),
    /// The hashes of the keys of the cache that clients have read. Sent without a question, since version 10.
    CacheReads(Vec<u64>),
}

impl Note {
    pub(super) fn encode(&self) -> Bytes {
        postcard::to_vec(self).expect("every note has an encoding").into()
    }

    fn send_to_all(&self, replica: &Replica) {
        let (status, note) = (replica.status(), self.encode());
        // The notes would pile up in the queue of a stalled replica, which considers all its peers unreachable.
        let peers =
            status.replicas.iter().filter(|it| it.replica != status.own && it.condition != Condition::Unreachable);
        peers.for_each(|peer| replica.send_note(peer.replica, note.clone()));
    }
}

/// The questions that wait for the answer of a peer, and the unhandled notes of peers.
pub(super) struct Surveys {
    permits: Semaphore,
    waiting: Mutex<HashMap<(ReplicaId, u64), oneshot::Sender<Note>>>,
    received: Mutex<VecDeque<(ReplicaId, Bytes)>>,
    has_received: Notify,
}

impl Surveys {
    pub(super) fn new() -> Surveys {
        let (waiting, received, has_received) = Default::default();
        Surveys { permits: Semaphore::new(MAX_SURVEYS), waiting, received, has_received }
    }

    /// Queues the note of a peer, unless the queue is full.
    pub(super) fn receive(&self, peer: ReplicaId, note: Bytes) {
        let mut received = self.received.lock();
        let bytes: usize = received.iter().map(|(_, note)| note.len()).sum();
        if received.len() < MAX_RECEIVED && bytes < MAX_RECEIVED_BYTES {
            received.push_back((peer, note));
            self.has_received.notify_one();
        }
    }

    /// Sends the note that `question` makes from an ID to the reachable peers that are awaited.
    fn send(
        &self,
        replica: &Replica,
        question: impl FnOnce(u64) -> Note,
        mut is_awaited: impl FnMut(ReplicaId) -> bool,
    ) -> Vec<(ReplicaId, oneshot::Receiver<Note>)> {
        let (status, id) = (replica.status(), rand::random());
        let note = question(id).encode();
        let mut waiting = self.waiting.lock();
        waiting.retain(|_, sender| !sender.is_closed());
        let ask = |peer| {
            let (sender, receiver) = oneshot::channel();
            waiting.insert((peer, id), sender);
            replica.send_note(peer, note.clone());
            (peer, receiver)
        };
        let reachable = status.replicas.iter().filter(|member| member.condition != Condition::Unreachable);
        reachable
            .map(|member| member.replica)
            .filter(|peer| *peer != status.own && is_awaited(*peer))
            .map(ask)
            .collect()
    }
}

/// Returns the reply to a question, given the names that have subscribers.
pub(crate) fn reply(question: Question, counts: &BTreeMap<Bytes, u32>) -> Frame {
    match question {
        Question::Names(..) => Frame::Array(counts.keys().cloned().map(Frame::Bulk).collect()),
        Question::PatternCount => Frame::Integer(counts.len() as i64),
        Question::Subscribers(_, names) => {
            let count = |name| Frame::Integer(counts.get(name).map_or(0, |count| (*count).into()));
            Frame::Array(names.iter().flat_map(|name| [Frame::Bulk(name.clone()), count(name)]).collect())
        }
    }
}

fn fit_in_note(names: &[Bytes]) -> bool {
    names.iter().map(|name| name.len() + 8).sum::<usize>() <= MAX_NOTE_BYTES
}

fn is_in_contact(status: &ClusterStatus, peer: ReplicaId) -> bool {
    !status.overdue.contains(&peer) && !status.peer_overdue.contains(&(peer, status.own))
}

/// Waits for an answer for as long as it is awaited.
async fn receive_while<T>(mut answer: oneshot::Receiver<T>, mut is_awaited: impl FnMut() -> bool) -> Option<T> {
    loop {
        match timeout(CHECK_INTERVAL, &mut answer).await {
            Ok(result) => return result.ok(),
            Err(_) if is_awaited() => {}
            Err(_) => return None,
        }
    }
}

impl Broker {
    /// Returns the reply to a connection's question. Its timeout is on `clock`, which stands still during a long
    /// script.
    pub(crate) async fn survey(&self, replica: &Replica, clock: &RequestClock, question: Question) -> Frame {
        let _permit = self.surveys.permits.acquire().await;
        let mut deadline = None;
        let is_awaited = |_| clock.now() < *deadline.get_or_insert_with(|| clock.now() + SURVEY_TIMEOUT);
        self.gather(replica, question, is_awaited).await
    }

    /// Returns the reply to a script's question. All writes wait meanwhile, so a peer that is late or out of contact
    /// joins `left_out`, and is not asked again. This takes no permit, because their holders wait on the request clock.
    pub(crate) async fn survey_in_round(
        &self,
        replica: &Replica,
        question: Question,
        left_out: &mut BTreeSet<ReplicaId>,
    ) -> Frame {
        let mut asked_at = None;
        let is_awaited = |peer| {
            let is_late = asked_at.get_or_insert_with(Instant::now).elapsed() >= SURVEY_TIMEOUT;
            if is_late || !is_in_contact(&replica.status(), peer) {
                left_out.insert(peer);
            }
            !left_out.contains(&peer)
        };
        self.gather(replica, question, is_awaited).await
    }

    /// Sends an inquiry to the reachable peers, and returns the answers that arrive in time. Operators need this most
    /// when requests are stuck, so the time is not that of the request clock.
    pub(crate) async fn inquire(&self, replica: &Replica, inquiry: Bytes) -> Vec<Bytes> {
        let (deadline, mut answers) = (tokio::time::Instant::now() + SURVEY_TIMEOUT, Vec::new());
        let Ok(_permit) = timeout_at(deadline, self.surveys.permits.acquire()).await else { return answers };
        let fits = inquiry.len() <= MAX_NOTE_BYTES;
        for (_, answer) in self.surveys.send(replica, |id| Note::Inquiry(id, inquiry), |_| fits) {
            if let Ok(Ok(Note::Findings(_, bytes))) = timeout_at(deadline, answer).await {
                answers.push(bytes);
            }
        }
        answers
    }

    /// Records this replica's report, and sends it to the peers.
    pub(crate) fn share(&self, replica: &Replica, report: Report) {
        self.reports.record(replica.status().own, report);
        Note::Report(report).send_to_all(replica);
    }

    /// Tells the peers which keys of the cache have been read here since the last call.
    pub(crate) fn share_cache_reads(&self, replica: &Replica) {
        let hashes = self.cache.take_unsent(replica.released());
        if !hashes.is_empty() {
            Note::CacheReads(hashes).send_to_all(replica);
        }
    }

    /// Adds up the answers. `is_awaited` is called before a peer is asked, and regularly until it has answered.
    async fn gather(
        &self,
        replica: &Replica,
        question: Question,
        mut is_awaited: impl FnMut(ReplicaId) -> bool,
    ) -> Frame {
        let Some(mut total) = self.answer(&question).await else { return Frame::error(TOO_LARGE) };
        for (peer, answer) in self.surveys.send(replica, |id| Note::Question(id, question.clone()), &mut is_awaited) {
            let Some(Note::Answer(_, answer)) = receive_while(answer, || is_awaited(peer)).await else { continue };
            let Some(counts) = answer else { return Frame::error(TOO_LARGE) };
            for (name, count) in counts {
                total.entry(name).and_modify(|sum| *sum = sum.saturating_add(count)).or_insert(count);
            }
        }
        reply(question, &total)
    }

    /// Returns the number of other members that have an instance in their WALs, once it is `wanted`, or at the
    /// deadline. Their statuses tell that too, but later.
    pub(crate) async fn await_durable(
        &self,
        replica: &Replica,
        instance: Instance,
        wanted: usize,
        deadline: Instant,
    ) -> usize {
        let (mut done, mut asked, mut pause) = (BTreeSet::new(), BTreeMap::new(), Duration::from_millis(1));
        loop {
            asked.retain(|peer, answer: &mut oneshot::Receiver<Note>| match answer.try_recv() {
                Ok(note) => {
                    done.extend(matches!(note, Note::Durable(_, durable) if durable >= instance).then_some(*peer));
                    false
                }
                Err(error) => error == oneshot::error::TryRecvError::Empty,
            });
            let status = replica.status();
            let peers = || status.replicas.iter().filter(|member| member.replica != status.own);
            done.extend(peers().filter(|peer| peer.durable >= instance).map(|peer| peer.replica));
            if done.len() >= wanted || Instant::now() >= deadline {
                return done.len();
            }
            let is_awaited = |peer| !done.contains(&peer) && !asked.contains_key(&peer);
            let answers = self.surveys.send(replica, Note::AskDurable, is_awaited);
            asked.extend(answers);
            tokio::time::sleep(pause.min(deadline.saturating_duration_since(Instant::now()))).await;
            pause = (pause + pause / 4).min(10 * CHECK_INTERVAL);
        }
    }

    /// Answers for this replica.
    async fn answer(&self, question: &Question) -> Answer {
        let (kind, matcher) = match question {
            Question::Subscribers(kind, names) => {
                let registry = self.registry.lock();
                let count = |name: &Bytes| (name.clone(), registry.subscriber_count(*kind, name) as u32);
                return fit_in_note(names).then(|| names.iter().map(count).collect());
            }
            Question::Names(kind, glob) => (*kind, glob.clone().map(|glob| Pattern::Glob(glob).matcher())),
            Question::PatternCount => (SubscriptionKind::Pattern, None),
        };
        let (all, mut names) = (self.registry.lock().names(kind).cloned().collect::<Vec<_>>(), Vec::new());
        let (mut slice_bytes, mut total_work) = (0, 0);
        for name in all {
            let (is_match, work) = matcher.as_ref().map_or((true, 0), |glob| glob.examine(&name));
            total_work += work;
            if total_work > MAX_WORK {
                return None;
            }
            slice_bytes += name.len();
            names.extend(is_match.then_some(name));
            if slice_bytes >= SLICE_BYTES {
                slice_bytes = 0;
                tokio::task::yield_now().await;
            }
        }
        fit_in_note(&names).then(|| names.into_iter().map(|name| (name, 0)).collect())
    }

    /// Handles the notes of peers, until the event loop ends.
    pub(super) async fn handle_notes(&self, replica: &Replica, answer: impl Fn(&[u8]) -> Bytes) {
        loop {
            let next = self.surveys.received.lock().pop_front();
            match next {
                Some((peer, note)) => self.on_note(replica, peer, &note, &answer).await,
                None => self.surveys.has_received.notified().await,
            }
            tokio::task::yield_now().await;
        }
    }

    async fn on_note(&self, replica: &Replica, peer: ReplicaId, bytes: &[u8], answer: impl Fn(&[u8]) -> Bytes) {
        match postcard::from_bytes(bytes) {
            Ok(Note::Question(id, question)) => {
                replica.send_note(peer, Note::Answer(id, self.answer(&question).await).encode());
            }
            Ok(Note::Inquiry(id, inquiry)) => replica.send_note(peer, Note::Findings(id, answer(&inquiry)).encode()),
            Ok(Note::AskDurable(id)) => {
                let durable = replica.status().own().map(|own| own.durable).unwrap_or_default();
                replica.send_note(peer, Note::Durable(id, durable).encode());
            }
            Ok(note @ (Note::Answer(id, _) | Note::Findings(id, _) | Note::Durable(id, _))) => {
                if let Some(sender) = self.surveys.waiting.lock().remove(&(peer, id)) {
                    drop(sender.send(note));
                }
            }
            Ok(Note::Report(report)) => self.reports.record(peer, report),
            Ok(Note::CacheReads(hashes)) => self.cache.add_remote(&hashes, replica.released()),
            Err(error) => tracing::debug!(%peer, %error, "ignored an undecodable note"),
        }
    }
}
