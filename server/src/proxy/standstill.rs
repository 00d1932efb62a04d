//! Clients of a replica that stands still: it can't tell them that it does, and they are to use another one.
//!
//! And of one that is slow: it counts a request's time from when it takes it, and in its own turns.

use super::{Delivery, InFlight, Proxy, State};
use skink_replication::batch::{Refusal, WriteError};
use std::time::{Duration, Instant};

/// How often it is looked at.
pub const LOOK: Duration = Duration::from_millis(250);
/// How much longer than the request timeout a command waits at most, by the clock. The replica knows better what is wrong, and so goes first.
const GRACE: Duration = Duration::from_secs(5);

/// What clients of a replica that has stood still for so long are told: those whose commands it may still execute, and the others.
pub struct Standstill {
    /// The request may still be executed.
    pub unknown: WriteError,
    /// Nothing of the request has happened.
    pub untouched: Refusal,
}

impl Standstill {
    /// After so long.
    pub fn of(duration: Duration) -> Standstill {
        let why =
            format!("this replica has stood still for {} s; perhaps its disk does not answer", duration.as_secs());
        let untouched = Refusal::CatchingUp(format!("{why}; the request was not executed: use another replica"));
        let unknown = WriteError::Uncertain(why);
        Standstill { unknown, untouched }
    }
}

impl State {
    /// Refuses the commands that have waited for longer than this; how many.
    fn give_up_overdue(&mut self, now: Instant, limit: Duration) -> usize {
        let is_overdue = |since: Instant| now.saturating_duration_since(since) > limit;
        let why =
            || format!("this replica or the others are too slow: the command has waited for {} ms", limit.as_millis());
        let mut count = 0;
        // Their batches keep their slots, so that no more is handed in than before.
        for batch in self.in_flight.values_mut().filter(|batch| is_overdue(batch.until)) {
            for (owner, place) in batch.owners.drain(..) {
                owner.fill(place, Delivery::Reply(Err(WriteError::Uncertain(why())), None));
                count += 1;
            }
        }
        while let Some(pending) = self.pending.pop_front_if(|first| is_overdue(first.since)) {
            self.bytes -= pending.bytes;
            self.pending_bytes -= pending.bytes;
            let untouched = Refusal::CatchingUp(format!("{}; the request was not executed", why()));
            pending.owner.fill(pending.place, Delivery::Reply(Err(untouched.into()), None));
            count += 1;
        }
        count
    }
}

impl Proxy {
    /// Refuses the commands that have waited far longer than clients are to.
    pub(super) fn give_up_overdue(&self) {
        if let Some(timeout) = self.replica.request_timeout() {
            let count = self.state.borrow_mut().give_up_overdue(Instant::now(), timeout + GRACE);
            self.commands.refuse(count);
        }
    }

    /// Refuses all that waits, if the replica stands still for longer than clients are to wait.
    pub(super) fn give_up_if_it_stands_still(&self) {
        let Some(duration) = self.replica.keeps_clients_waiting() else { return };
        let Standstill { unknown, untouched } = Standstill::of(duration);
        let state = &mut *self.state.borrow_mut();
        for InFlight { owners, bytes, .. } in std::mem::take(&mut state.in_flight).into_values() {
            state.bytes -= bytes;
            self.commands.refuse(owners.len());
            for (owner, place) in owners {
                owner.fill(place, Delivery::Reply(Err(unknown.clone()), None));
            }
        }
        self.commands.refuse(state.pending.len());
        state.pending_bytes = 0;
        for pending in state.pending.drain(..) {
            state.bytes -= pending.bytes;
            pending.owner.fill(pending.place, Delivery::Reply(Err(untouched.clone().into()), None));
        }
        state.bytes -= state.reads.refuse(&untouched);
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Delivery, InFlight, Mailbox, Pending, State};
    use skink_engine::command::Command;
    use skink_replication::batch::{LocalCommand, Refusal, WriteError};
    use std::rc::Rc;
    use std::time::{Duration, Instant};

    #[test]
    fn what_is_overdue_hears_whether_it_may_be_executed_and_what_is_under_way_keeps_its_slot() {
        let (start, mailbox, mut state) = (Instant::now(), Rc::<Mailbox>::default(), State::default());
        let at = |seconds| start + Duration::from_secs(seconds);
        let owners = vec![(Rc::clone(&mailbox), mailbox.reserve())];
        state.in_flight.insert(1, InFlight { owners, bytes: 10, payload_bytes: 5, since: at(0), until: at(1) });
        for since in [at(2), at(9)] {
            let local = LocalCommand { command: Command::Flush, is_ordered: true };
            state.pending.push_back(Pending {
                local,
                owner: Rc::clone(&mailbox),
                place: mailbox.reserve(),
                bytes: 7,
                since,
            });
        }
        (state.bytes, state.pending_bytes) = (24, 14);
        let counts = [11, 12, 13, 14].map(|now| state.give_up_overdue(at(now), Duration::from_secs(10)));
        assert_eq!(counts, [0, 1, 1, 0]);
        assert!(matches!(mailbox.take(), Some(Delivery::Reply(Err(WriteError::Uncertain(_)), _))));
        assert!(matches!(mailbox.take(), Some(Delivery::Reply(Err(WriteError::Refused(Refusal::CatchingUp(_))), _))));
        assert!(mailbox.take().is_none());
        assert_eq!((state.in_flight.len(), state.pending.len(), state.bytes, state.pending_bytes), (1, 1, 17, 7));
    }
}
