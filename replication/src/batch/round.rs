//! A script round: the calls that the leader runs on one state, and the batch of their writes.
//!
//! Calls and replies are opaque here. The node keeps a handle, and its runtime runs the [`Round`], possibly on
//! a thread that never returns. The node can therefore end a round at any time, and keep the calls that are complete.
//!
//! A *call* is an encoded request that runs on the leader, usually a script. A *submission* is a series of calls of one
//! client. `Round::new` creates the round and its handle. The runtime calls `run_next` until it returns `false`, and
//! drops the round. The node takes the results with `RoundHandle::end`.
//!
//! Batches *in flight* precede the round in the log, but are not executed yet. A call has a *conflict* if it uses a key
//! that they may write and whose new value the draft lacks. It then runs again in a later round.

use super::admission::{Admission, Denial, Reservation};
use super::{Refusal, WriteError, encode_large};
use crate::constants::sizes::MAX_CALL_LEN;
use crate::constants::timeouts::{LIBRARY_TIMEOUT, LOADING_TIMEOUT};
use crate::types::header::Content;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skink_engine::command::FLUSH_ADVICE;
use skink_engine::command::{Action, Flush, Plan, ReadTime, ScriptId};
use skink_engine::engine::{Draft, Drafted, DraftedChanges, Engine, InFlight};
use skink_engine::env::Clock;
use skink_engine::position::Instance;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// A round starts no further call after this time and its extension, because other writes wait for it.
pub(crate) const TIME_SLICE: Duration = Duration::from_millis(5);

/// The one call that is not opaque: alone in its submission, it overtakes all others and kills the running script.
pub const KILL_CALL: &[u8] = b"";
/// The reply to [`KILL_CALL`] if it has killed a script. If none was busy, the reply is empty.
pub const KILLED: &[u8] = b"killed";
/// The reply to [`KILL_CALL`] if the busy script is not its owner's to kill.
pub const KILL_DENIED: &[u8] = b"denied";

/// Identifies a user at all replicas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserId(pub [u8; 16]);

/// The user that has sent a submission of calls.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// Its identity.
    pub user: UserId,
    /// Whether it may kill the calls of other users.
    pub is_admin: bool,
}

/// The reply to a call, or why there is none.
pub type CallOutcome = Result<Bytes, WriteError>;

/// Receives the outcomes of the first calls of a submission. The other calls did not run. There is at least one
/// outcome, unless the submission [follows another](Caller::follows_previous).
pub type SubmissionReply = Box<dyn FnOnce(Vec<CallOutcome>) + Send>;

/// A client that sends submissions. Once it is dropped, its calls behind a long round are withdrawn.
#[derive(Debug, Default)]
pub struct Client {
    /// The id of its last submission.
    pub(crate) last_submission: AtomicU64,
}

/// The sender of a submission.
pub struct Caller {
    /// The client.
    pub client: Weak<Client>,
    /// Whether the client's previous submission is unanswered. This one then runs only after all calls of that, and
    /// takes effect only if they do. Otherwise it is returned without any outcome.
    pub follows_previous: bool,
}

/// How a call has ended.
pub enum Ending {
    /// Its writes stand, and this is its reply.
    Commit(Bytes),
    /// Its writes are discarded, and this is its reply.
    Discard(Bytes),
    /// Its writes are discarded, and it has no reply.
    Refuse(Refusal),
    /// Its writes are discarded, and it runs again in a later round.
    Postpone,
}

/// A call that has run. Its reply is valid only once the round is confirmed (L3).
pub(crate) struct Completed {
    pub(crate) reply: Result<Bytes, Refusal>,
    pub(crate) has_writes: bool,
    /// The script in which it has ended, if any.
    pub(crate) script: Option<ScriptId>,
    pub(crate) run_time: Duration,
}

/// The writes of one call, ready for the round's batch.
struct Writes {
    transaction: Plan,
    /// The bytes that they take of the batch's capacity.
    batch_len: usize,
    /// The whole batch, if they are large.
    encoded: Option<(Content, Bytes)>,
    reservation: Option<Reservation>,
}

/// Learns of an aborted script, and whether the end of its round has interrupted it.
pub type AbortObserver = Box<dyn Fn(ScriptId, bool) + Send>;

#[derive(Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    #[default]
    BetweenCalls,
    /// Since this time on the monotonic clock.
    InCall(Duration),
    Finished,
}

/// Tells later rounds that a call has run in vain. The interpreter then forgets what it keeps between calls (L5).
pub(crate) type DiscardFlag = Arc<AtomicBool>;

/// Stands for the calls of one round. Dropping it sets the [`DiscardFlag`], unless they were confirmed.
#[derive(Default)]
pub(crate) struct Unconfirmed(Option<DiscardFlag>);

impl Unconfirmed {
    pub(crate) fn confirm(mut self) {
        self.0 = None;
    }
}

impl Drop for Unconfirmed {
    fn drop(&mut self) {
        self.0.iter().for_each(|flag| flag.store(true, Ordering::SeqCst));
    }
}

/// What a round has produced so far.
#[derive(Default)]
pub(crate) struct Results {
    pub(crate) stage: Stage,
    /// The script that the current call is running.
    pub(crate) script: Option<ScriptId>,
    /// When the current call must have finished loading code, on the monotonic clock.
    pub(crate) load_deadline: Option<Duration>,
    /// The number of the latest call that has loaded code, and the time that it has spent on that.
    load_time: (usize, Duration),
    pub(crate) calls: Vec<Completed>,
    pub(crate) transactions: Vec<Plan>,
    /// Their header content and payload, if the last is large. Encoding it would stall the replica's thread.
    pub(crate) encoded: Option<(Content, Bytes)>,
    /// Their disk space.
    pub(crate) reservation: Option<Reservation>,
    pub(crate) abort_observer: Option<AbortObserver>,
    /// Whether the next call must wait for a batch in flight.
    pub(crate) has_conflict: bool,
    /// Whether the replies hold only once the log has the round's batch, even if that is empty.
    pub(crate) needs_log: bool,
    /// The node keeps this until the round has its verdict.
    pub(crate) unconfirmed: Unconfirmed,
    /// The outcome of the transactions, if the round has finished and its draft has no other writes.
    pub(crate) drafted: Option<(Drafted, DraftedChanges)>,
}

/// Tells the node which script a round is running.
pub struct CurrentScript {
    results: Arc<Mutex<Results>>,
    clock: Arc<dyn Clock>,
}

impl CurrentScript {
    /// Names the script, or `None` for a plain command. This holds until the call ends.
    pub fn set(&self, script: Option<ScriptId>) {
        self.results.lock().script = script;
    }

    /// Times a command that loads or manages code. All those of a call share one limit.
    pub fn limit_loading(&self) -> LoadLimit<'_> {
        let mut results = self.results.lock();
        if results.load_time.0 != results.calls.len() {
            results.load_time = (results.calls.len(), Duration::ZERO);
        }
        let left = LOADING_TIMEOUT.saturating_sub(results.load_time.1);
        self.limit(&mut results, left)
    }

    /// Times the loading of one library, within such a command.
    pub fn limit_library(&self) -> LoadLimit<'_> {
        self.limit(&mut self.results.lock(), LIBRARY_TIMEOUT)
    }

    fn limit(&self, results: &mut Results, time: Duration) -> LoadLimit<'_> {
        let (began, outer) = (self.clock.elapsed(), results.load_deadline);
        results.load_deadline = Some(outer.unwrap_or(Duration::MAX).min(began + time));
        LoadLimit { script: self, began, outer }
    }
}

/// While this exists, the node aborts the call at a deadline. That works even if the call cannot be interrupted.
#[must_use]
pub struct LoadLimit<'a> {
    script: &'a CurrentScript,
    began: Duration,
    /// The deadline that applies afterwards.
    outer: Option<Duration>,
}

impl Drop for LoadLimit<'_> {
    fn drop(&mut self) {
        let mut results = self.script.results.lock();
        results.load_deadline = self.outer;
        if self.outer.is_none() {
            results.load_time.1 += self.script.clock.elapsed().saturating_sub(self.began);
        }
    }
}

/// The node's end of a round. Dropping it cancels the round.
pub(crate) struct RoundHandle {
    results: Arc<Mutex<Results>>,
    is_cancelled: Arc<AtomicBool>,
    extension: Arc<Mutex<Duration>>,
    unconfirmed: Unconfirmed,
}

impl RoundHandle {
    /// Returns for how long after [`TIME_SLICE`] the round may start calls.
    pub(crate) fn extension(&self) -> Duration {
        *self.extension.lock()
    }

    pub(crate) fn set_extension(&self, extension: Duration) {
        *self.extension.lock() = extension;
    }

    /// Returns the number and the script of the call that is running, if one is.
    pub(crate) fn current_call(&self) -> Option<(usize, Option<ScriptId>)> {
        let results = self.results.lock();
        matches!(results.stage, Stage::InCall(_)).then(|| (results.calls.len(), results.script))
    }

    pub(crate) fn load_deadline(&self) -> Option<Duration> {
        self.results.lock().load_deadline
    }

    pub(crate) fn completed_calls(&self) -> usize {
        self.results.lock().calls.len()
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.results.lock().stage == Stage::Finished
    }

    /// Ends the round. The results are taken before it is cancelled, so none of them comes from an interrupted call.
    pub(crate) fn end(mut self) -> Results {
        let mut results = std::mem::take(&mut *self.results.lock());
        // A call of an unfinished round may still run, or begin.
        if results.stage == Stage::Finished {
            results.unconfirmed = std::mem::take(&mut self.unconfirmed);
        }
        results
    }
}

impl Drop for RoundHandle {
    fn drop(&mut self) {
        self.is_cancelled.store(true, Ordering::SeqCst);
        // A stuck script would keep it, and with it the data directory.
        self.results.lock().reservation = None;
    }
}

/// Calls to run in order. Dropping the round finishes it, after which the node has work.
pub struct Round {
    calls: std::vec::IntoIter<Bytes>,
    /// `None` once it has writes that will not happen. No later call may see those.
    draft: Option<Draft>,
    /// What the draft follows, until the first call begins.
    in_flight: Option<InFlight>,
    /// Weak, because a stuck script must not keep the data directory open.
    admission: Weak<Admission>,
    /// The most bytes in the batch.
    max_len: usize,
    /// The bytes left for transactions, and for replies.
    batch_capacity: usize,
    reply_capacity: usize,
    clock: Arc<dyn Clock>,
    /// When the first call began.
    began: Option<Duration>,
    /// For how long after `TIME_SLICE` calls may still start. The node changes it while the round runs.
    extension: Arc<Mutex<Duration>>,
    results: Arc<Mutex<Results>>,
    is_cancelled: Arc<AtomicBool>,
    discard_flag: DiscardFlag,
}

impl Round {
    /// Creates the round for a batch with this instance and ordered time, and of at most `max_len` bytes. The log before
    /// it has the settled time.
    pub(crate) fn new(
        engine: &Arc<Engine>,
        (instance, time): (Instance, ReadTime),
        in_flight: Option<InFlight>,
        max_len: usize,
        calls: Vec<Bytes>,
        discard_flag: &DiscardFlag,
    ) -> (Round, RoundHandle) {
        let mut draft = Draft::new(engine, instance.revision(0), time.now_ms, max_len);
        draft.set_settled_time(time.settled_ms);
        let (results, is_cancelled, extension) = Default::default();
        let unconfirmed = Unconfirmed(Some(Arc::clone(discard_flag)));
        let handle = RoundHandle { results, is_cancelled, extension, unconfirmed };
        let round = Round {
            calls: calls.into_iter(),
            draft: Some(draft),
            in_flight,
            admission: Weak::new(),
            max_len,
            batch_capacity: max_len,
            reply_capacity: MAX_CALL_LEN,
            clock: Arc::clone(&engine.environment().clock),
            began: None,
            extension: Arc::clone(&handle.extension),
            results: Arc::clone(&handle.results),
            is_cancelled: Arc::clone(&handle.is_cancelled),
            discard_flag: Arc::clone(discard_flag),
        };
        (round, handle)
    }

    /// Limits the calls to the disk space and memory that the cluster has.
    pub(crate) fn set_admission(&mut self, admission: &Arc<Admission>) {
        self.draft.iter_mut().for_each(|draft| draft.set_memory(admission.smallest_memory()));
        self.admission = Arc::downgrade(admission);
    }

    /// Returns the flag that is set at the deadline, and before the state changes. Later results are ignored.
    pub fn cancel_flag(&self) -> &Arc<AtomicBool> {
        &self.is_cancelled
    }

    /// Returns where calls name their scripts.
    pub fn current_script(&self) -> CurrentScript {
        CurrentScript { results: Arc::clone(&self.results), clock: Arc::clone(&self.clock) }
    }

    /// Sets the observer of aborts. Only the node knows whether a cancelled call is aborted, or runs again.
    pub fn observe_aborts(&self, observer: AbortObserver) {
        self.results.lock().abort_observer = Some(observer);
    }

    /// Returns whether any call, of this round or an earlier one, has turned out to have no effect since the last time.
    pub fn take_discard_flag(&self) -> bool {
        self.discard_flag.load(Ordering::Relaxed) && self.discard_flag.swap(false, Ordering::SeqCst)
    }

    /// Runs the next call, and returns `false` if there is none. A call may run again in a later round, so the effects
    /// of `run` outside the draft must be undone if [`Round::take_discard_flag`] says so.
    pub fn run_next(&mut self, run: impl FnOnce(&Bytes, &mut Draft) -> Ending) -> bool {
        let now = self.clock.elapsed();
        let began = *self.began.get_or_insert(now);
        if now >= began + TIME_SLICE + *self.extension.lock() || self.is_cancelled.load(Ordering::SeqCst) {
            return false;
        }
        let Some(call) = self.calls.next() else { return false };
        let Some(mut draft) = self.draft.take() else { return false };
        self.results.lock().stage = Stage::InCall(now);
        self.in_flight.take().into_iter().for_each(|in_flight| draft.follow(in_flight));
        let ending = run(&call, &mut draft);
        let (had_writes, is_commit) = (draft.has_writes(), matches!(ending, Ending::Commit(_)));
        // The reply and the writes of the call, or `None` if it must run again in a later round.
        let outcome = match ending {
            _ if draft.has_conflict() => None,
            Ending::Commit(reply) | Ending::Discard(reply) if reply.len() > MAX_CALL_LEN => {
                Some((Err(reply_too_long(MAX_CALL_LEN)), None))
            }
            Ending::Commit(reply) => match self.close_call(&mut draft) {
                Ok(writes) => Some((Ok(reply), writes)),
                Err(Denial::Refused(refusal)) => Some((Err(refusal), None)),
                Err(Denial::Wait | Denial::Evaluate) => None,
            },
            Ending::Postpone => None,
            Ending::Discard(reply) => Some((Ok(reply), None)),
            Ending::Refuse(refusal) => Some((Err(refusal), None)),
        };
        let mut results = self.results.lock();
        results.stage = Stage::BetweenCalls;
        results.has_conflict = draft.has_conflict();
        results.needs_log = draft.needs_log();
        let script = results.script.take();
        // The first call always fits. One that does not, or that must wait for disk space or for a batch in flight, is
        // left for a later round.
        let fits = |(reply, writes): &(Result<Bytes, Refusal>, Option<Writes>)| {
            reply.as_ref().map_or(0, Bytes::len) <= self.reply_capacity
                && writes.as_ref().is_none_or(|writes| writes.batch_len <= self.batch_capacity)
        };
        let outcome = outcome.filter(fits);
        if !(is_commit && matches!(outcome, Some((Ok(_), _)))) {
            self.discard_flag.store(true, Ordering::SeqCst);
        }
        // The draft is kept if the call has written nothing, or if its writes join the batch. Later calls must not see
        // discarded writes. A large call takes all changes with it, so no call may follow it either.
        if !had_writes || matches!(&outcome, Some((_, Some(Writes { encoded: None, .. })))) {
            self.draft = Some(draft);
        }
        let Some((reply, writes)) = outcome else {
            self.calls = Default::default();
            return true;
        };
        self.reply_capacity -= reply.as_ref().map_or(0, Bytes::len);
        let run_time = self.clock.elapsed().saturating_sub(now);
        results.calls.push(Completed { reply, script, run_time, has_writes: writes.is_some() });
        if let Some(Writes { transaction, batch_len, encoded, reservation }) = writes {
            self.batch_capacity -= batch_len;
            results.transactions.push(transaction);
            results.encoded = encoded;
            if let Some(reservation) = reservation {
                reservation.add_to(&mut results.reservation);
            }
        }
        true
    }

    /// Closes the current call's transaction and admits it. Returns `None` if it has no writes.
    fn close_call(&self, draft: &mut Draft) -> Result<Option<Writes>, Denial> {
        let (records_len, kind) = (draft.records_len(), draft.write_kind());
        let failed = |fault| Denial::Refused(Refusal::Unavailable(format!("{fault}; the request was not executed")));
        let Some(transaction) = draft.close().map_err(failed)? else { return Ok(None) };
        // A large call is an `Apply`, which carries its changes. It ends the batch, so all of that is encoded now.
        let (batch_len, encoded) =
            if let Action::Apply(_) = transaction.command().action {
                let earlier = self.results.lock().transactions.clone();
                let encoded = encode_large(&Vec::from_iter(earlier.iter().chain([&transaction])), self.max_len);
                (
                    0,
                    Some(encoded.ok_or_else(|| {
                        Denial::Refused(changes_too_long(self.max_len, transaction.command().flush()))
                    })?),
                )
            } else {
                (transaction.size(), None)
            };
        let wal_len = encoded.as_ref().map_or(batch_len, |(_, payload)| payload.len()) as u64;
        let reservation = self.admission.upgrade().map(|it| it.reserve_draft(wal_len, records_len, kind));
        Ok(Some(Writes { transaction, batch_len, encoded, reservation: reservation.transpose()? }))
    }
}

impl Drop for Round {
    fn drop(&mut self) {
        // The draft is of no use if the round was cancelled, or if no call has put it on top of the batches in flight.
        let is_awaited = self.in_flight.is_none() && !self.is_cancelled.load(Ordering::SeqCst);
        let drafted = self.draft.take().filter(|_| is_awaited).and_then(Draft::finish);
        let mut results = self.results.lock();
        (results.stage, results.drafted) = (Stage::Finished, drafted);
    }
}

fn changes_too_long(max_len: usize, flush: Option<Flush>) -> Refusal {
    let advice = if matches!(flush, Some(Flush::Database(_))) { format!("; {FLUSH_ADVICE}") } else { String::new() };
    Refusal::Rejected(format!(
        "the changes of one call exceeded the log limit of {} MiB after compression, so they had no effect; change \
         fewer keys or jobs at a time{advice}",
        max_len.div_ceil(1 << 20)
    ))
}

/// Returns the error for a call whose reply exceeds `max_len` bytes.
pub fn reply_too_long(max_len: usize) -> Refusal {
    Refusal::Rejected(format!(
        "the reply would have more than {max_len} bytes, so the request had no effect; return less at a time"
    ))
}
