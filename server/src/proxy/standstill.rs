//! Clients of a replica that stands still: it can't tell them that it does, and they are to use another one.

use super::{Delivery, InFlight, Proxy};
use skink_replication::batch::Refusal;
use std::time::Duration;

/// How often it is looked at.
pub const LOOK: Duration = Duration::from_millis(250);

/// What clients of a replica that has stood still for so long are told: those whose commands it may still execute, and the others.
pub struct Standstill {
    /// The request may still be executed.
    pub unknown: Refusal,
    /// Nothing of the request has happened.
    pub untouched: Refusal,
}

impl Standstill {
    /// After so long.
    pub fn of(duration: Duration) -> Standstill {
        let why =
            format!("this replica has stood still for {} s; perhaps its disk does not answer", duration.as_secs());
        let unknown = Refusal::NoMajority(format!("{why}; the command may still be executed: use another replica"));
        let untouched =
            Refusal::CatchingUp(format!("{why}; nothing of this request has happened: use another replica"));
        Standstill { unknown, untouched }
    }
}

impl Proxy {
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
            pending.owner.fill(pending.place, Delivery::Reply(Err(untouched.clone()), None));
        }
        state.bytes -= state.reads.refuse(&untouched);
    }
}
