//! Timeouts for the clients of a stalled or slow replica.
//!
//! A stalled replica cannot report its own stall, so the proxy tells clients to use another one. A slow replica times a
//! request only from when it dequeues it, and in its own ticks, so the proxy also enforces a limit in real time.

use super::{Completion, Funding, InFlight, Pending, Proxy, State, Submission};
use crate::config::timeouts::REQUEST_GRACE;
use skink_replication::batch::admission::SmallWrite;
use skink_replication::batch::{Refusal, WriteError};
use std::time::Duration;

/// The errors for the clients of a stalled replica.
pub struct StallErrors {
    /// For a request that may still be executed.
    pub uncertain: WriteError,
    /// For a request that was not executed.
    pub refused: Refusal,
}

impl StallErrors {
    /// Returns the errors for a stall of this duration.
    pub fn of(duration: Duration) -> StallErrors {
        let why = format!("this replica has been stalled for {} s; its disk may be unresponsive", duration.as_secs());
        let refused = Refusal::Unavailable(format!("{why}; the request was not executed: use another replica"));
        let uncertain = WriteError::Uncertain(why);
        StallErrors { uncertain, refused }
    }
}

impl State {
    /// Fails the commands that have waited longer than `limit` on the request clock, and returns their number.
    fn fail_overdue(&mut self, now: Duration, limit: Duration, mut withdraw: impl FnMut(SmallWrite)) -> usize {
        let is_overdue = |since| now.saturating_sub(since) > limit;
        let why =
            || format!("this replica or the others are too slow: the command has waited for {} ms", limit.as_millis());
        let mut count = 0;
        // The batches keep their slots, so that timeouts do not increase the load on the replica.
        for batch in self.in_flight.values_mut().filter(|batch| is_overdue(batch.until)) {
            for (owner, position) in batch.owners.drain(..) {
                owner.fill(position, Completion::Reply(Err(WriteError::Uncertain(why())), None));
                count += 1;
            }
        }
        while let Some(pending) = self.pending.pop_front_if(|first| is_overdue(first.request_time)) {
            let refused = Refusal::Unavailable(format!("{}; the request was not executed", why()));
            self.refuse(pending, refused, &mut withdraw);
            count += 1;
        }
        count
    }

    /// Answers a command that has left the queue without being in a batch. `withdraw` receives its credit.
    fn refuse(&mut self, pending: Pending, refusal: Refusal, withdraw: impl FnOnce(SmallWrite)) {
        let Submission { bytes, funding, .. } = pending.submission;
        self.bytes -= bytes;
        self.pending_bytes -= bytes;
        if let Funding::Credit(write) = funding {
            withdraw(write);
        }
        pending.owner.fill(pending.position, Completion::Reply(Err(refusal.into()), None));
    }
}

impl Proxy {
    /// Fails the commands that have exceeded the request timeout by more than `REQUEST_GRACE`.
    pub(super) fn fail_overdue(&self) {
        if let Some(timeout) = self.replica.request_timeout() {
            let withdraw = |write| self.small_writes.borrow_mut().withdraw(write);
            let count =
                self.state.borrow_mut().fail_overdue(self.request_clock.now(), timeout + REQUEST_GRACE, withdraw);
            self.counters.refused.add(count as u64);
        }
    }

    /// Fails all pending requests if the replica has been stalled for longer than clients should wait.
    pub(super) fn fail_if_stalled(&self) {
        let Some(duration) = self.replica.keeps_clients_waiting() else { return };
        let StallErrors { uncertain, refused } = StallErrors::of(duration);
        self.fail_all(&uncertain, &refused);
    }

    /// Fails all pending requests: with `uncertain` if the replica has them, and otherwise with `refused`.
    pub fn fail_all(&self, uncertain: &WriteError, refused: &Refusal) {
        let state = &mut *self.state.borrow_mut();
        for InFlight { owners, bytes, .. } in std::mem::take(&mut state.in_flight).into_values() {
            state.bytes -= bytes;
            self.counters.refused.add(owners.len() as u64);
            for (owner, position) in owners {
                owner.fill(position, Completion::Reply(Err(uncertain.clone()), None));
            }
        }
        self.counters.refused.add(state.pending.len() as u64);
        while let Some(pending) = state.pending.pop_front() {
            state.refuse(pending, refused.clone(), |write| self.small_writes.borrow_mut().withdraw(write));
        }
        state.bytes -= state.reads.refuse(refused);
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Completion, Funding, InFlight, Mailbox, Pending, State, Submission};
    use skink_engine::command::{DatabaseCommand, Plan, Reply};
    use skink_engine::testing::plan;
    use skink_replication::batch::{Refusal, WriteError};
    use std::rc::Rc;
    use std::time::{Duration, Instant};

    /// Every write moves these several times. A larger one is copied by a call of `memcpy`.
    #[test]
    fn values_that_every_write_moves_are_small() {
        let sizes = [size_of::<Plan>(), size_of::<Pending>(), size_of::<Reply>()];
        assert!(sizes.iter().all(|size| *size <= 128), "{sizes:?}");
    }

    #[test]
    fn overdue_commands_fail_and_batches_keep_slots() {
        let (start, mailbox, mut state) = (Instant::now(), Rc::<Mailbox>::default(), State::default());
        let at = Duration::from_secs;
        let owners = vec![(Rc::clone(&mailbox), mailbox.reserve())];
        state
            .in_flight
            .insert(1, InFlight { owners, bytes: 10, payload_bytes: 5, since: start, until: at(1), sent: start });
        for request_time in [at(2), at(9)] {
            state.pending.push_back(Pending {
                submission: Submission::new(plan(&DatabaseCommand::Flush.into()), 7, Funding::None),
                owner: Rc::clone(&mailbox),
                position: mailbox.reserve(),
                since: start,
                request_time,
            });
        }
        (state.bytes, state.pending_bytes) = (24, 14);
        let counts = [11, 12, 13, 14].map(|now| state.fail_overdue(at(now), Duration::from_secs(10), drop));
        assert_eq!(counts, [0, 1, 1, 0]);
        assert!(matches!(mailbox.take(), Some(Completion::Reply(Err(WriteError::Uncertain(_)), _))));
        assert!(matches!(
            mailbox.take(),
            Some(Completion::Reply(Err(WriteError::Refused(Refusal::Unavailable(_))), _))
        ));
        assert!(mailbox.take().is_none());
        assert_eq!((state.in_flight.len(), state.pending.len(), state.bytes, state.pending_bytes), (1, 1, 17, 7));
    }
}
