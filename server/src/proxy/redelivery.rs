//! Redelivery: an element that is popped from a job queue returns to it, unless its client is known to have it.
//!
//! ```text
//! pop --> Take: the element moves to a replicated record --> reply --> the client's replica confirms (Ledger)
//!                                         '--> nobody confirms --> the leader returns the element (Returner)
//! ```
//!
//! A replica handles every failure by not confirming, so there are no sessions and no fencing. [`Ledger`] and
//! [`Returner`] read no clock and send nothing; the IO threads and the simulator drive them. The commands are in
//! [`skink_engine::command::family::delivery`].

mod ledger;
mod returner;

pub use ledger::{Deletion, Ledger, TakeOutcome};
pub use returner::Returner;

use crate::config::QueuePattern;
use crate::config::timeouts::CONFIRMING_TIME;
use crate::redis::quote;
use bytes::Bytes;
use parking_lot::Mutex;
use skink_engine::command::family::delivery::DeliverySlot;
use skink_engine::command::family::list::{ListOperation, Side};
use skink_engine::command::{Action, Command, DeliveryCommand, ListCommand, Matcher};
use skink_replication::runtime::{Replica, RequestClock};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Once};
use std::time::Duration;

/// Keeps a shutdown waiting, while an IO thread has deliveries to confirm.
#[derive(Clone, Default)]
pub(crate) struct TakePermit(Arc<()>);

/// What all threads of a server share about redelivery.
pub(crate) struct Redelivery {
    replica: Arc<Replica>,
    queues: Vec<Matcher>,
    /// `None` once a shutdown has begun.
    permit: Mutex<Option<TakePermit>>,
    hint: Once,
    /// The elements that this replica, as the leader, has pushed back to their lists.
    pub(crate) returned: AtomicU64,
    /// The elements that it has discarded instead, because their key had another type.
    pub(crate) dropped: AtomicU64,
}

/// A pop of a single element.
struct Pop<'a> {
    keys: &'a [Bytes],
    side: Side,
    names_key: bool,
}

impl Pop<'_> {
    #[inline]
    fn of(command: &Command) -> Option<Pop<'_>> {
        match &command.action {
            Action::List(ListCommand::PopFirst { keys, side, count: None }) => {
                Some(Pop { keys, side: *side, names_key: true })
            }
            Action::List(ListCommand::One { key, operation: ListOperation::Pop { side, count: None } }) => {
                Some(Pop { keys: std::slice::from_ref(key), side: *side, names_key: false })
            }
            _ => None,
        }
    }
}

impl Redelivery {
    pub(crate) fn new(replica: Arc<Replica>, patterns: &[QueuePattern]) -> Redelivery {
        Redelivery {
            replica,
            queues: patterns.iter().map(QueuePattern::matcher).collect(),
            permit: Mutex::new(Some(TakePermit::default())),
            hint: Once::new(),
            returned: AtomicU64::default(),
            dropped: AtomicU64::default(),
        }
    }

    fn is_queue(&self, key: &[u8]) -> bool {
        self.queues.iter().any(|pattern| pattern.matches(key))
    }

    /// Returns whether a command is a pop that [becomes a take](Redelivery::substitute).
    #[inline]
    pub(crate) fn covers(&self, command: &Command) -> bool {
        Pop::of(command).is_some_and(|pop| pop.keys.iter().any(|key| self.is_queue(key)))
    }

    /// Replaces a pop from a job queue by a take, which gets its slot when it is submitted.
    #[inline]
    pub(crate) fn substitute(&self, command: &mut Command) {
        if let Some(Pop { keys, side, names_key }) = Pop::of(command)
            && self.covers(command)
        {
            let is_kept = keys.iter().map(|key| self.is_queue(key)).collect();
            let take =
                DeliveryCommand::Take { keys: keys.to_vec(), is_kept, side, slot: DeliverySlot::default(), names_key };
            command.action = take.into();
        }
    }

    /// Logs the first blocking pop on a list that no pattern matches.
    pub(crate) fn hint_at_setting(&self, command: &Command) {
        // Each Celery worker first waits on a list of control replies, which must not use up the hint.
        let may_hold_jobs = |key: &&Bytes| !self.is_queue(key) && memchr::memmem::find(key, b".pidbox").is_none();
        if !self.hint.is_completed()
            && let Some(key) = Pop::of(command).and_then(|pop| pop.keys.iter().find(may_hold_jobs))
        {
            self.hint.call_once(|| {
                tracing::info!(
                    list = ?quote(key).to_string(),
                    "a blocking pop uses a list without redelivery, so a failure can lose the popped element; if the \
                     list is a job queue, add it to --redeliver (this is logged only once)"
                );
            });
        }
    }

    /// Returns the permit to start takes, or `None` during a shutdown.
    pub(crate) fn permit(&self) -> Option<TakePermit> {
        self.permit.lock().clone()
    }

    /// Lets no more takes start, and blocks for a limited time until the IO threads have confirmed their deliveries.
    pub(crate) fn finish(&self, request_clock: &RequestClock) {
        let Some(TakePermit(holders)) = self.permit.lock().take() else { return };
        let deadline = request_clock.now() + CONFIRMING_TIME;
        while Arc::strong_count(&holders) > 1 && !self.replica.has_stopped() {
            if request_clock.now() >= deadline {
                return tracing::warn!("stopping with unconfirmed deliveries; their jobs will return to their queues");
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
