//! Applies the [slot check](crate::discovery::slot_check) to a connection's requests.

use super::Connection;
use crate::discovery::shards::Redirect;
use crate::discovery::slot_check::{Reach, Slots, Verdict, Violation};
use crate::redis::{CommandSpec, ConnectionRequest, Flags, InMulti, Request, RequestError};
use crate::statement::Statement;
use skink_replication::types::address::Endpoint;
use std::fmt::Display;

impl Connection {
    /// Returns whether a request may go on, and otherwise answers it. `listed` are the slots of its arguments.
    #[inline(never)]
    pub(super) fn check_slots(
        &mut self,
        spec: &CommandSpec,
        listed: Slots,
        request: &mut Result<Request, RequestError>,
    ) -> bool {
        let reach = match &*request {
            // Valkey does not compare the watched keys with the queued ones. `WATCH` has checked that they are here.
            Ok(Request::Connection(ConnectionRequest::Exec, _)) => self.transaction.slots().into(),
            // It is an error wherever its keys are.
            Ok(Request::Connection(ConnectionRequest::Watch(_), _)) if self.transaction.is_open() => return true,
            Ok(request) => Reach::of_request(spec, request),
            Err(_) => listed.into(),
        };
        match self.judge(spec.name, reach) {
            Verdict::Accept | Verdict::Tolerate(_) => {}
            Verdict::Refuse(violation) if spec.flags.has(Flags::SELECTS_DATABASE) => {
                self.select_failed();
                self.pipeline.error(violation);
                return false;
            }
            // As in Valkey, these are errors in the arguments, which do not abort a transaction.
            Verdict::Refuse(violation @ (Violation::OtherDatabase | Violation::SortBy | Violation::SortGet)) => {
                *request = Err(RequestError::Other(violation.to_string().trim_start_matches("ERR ").to_owned().into()));
            }
            Verdict::Refuse(violation) => return self.turn_away(spec, request, violation),
            Verdict::Redirect(redirect) => return self.turn_away(spec, request, redirect),
        }
        if let Some(slot) = reach.slots.first() {
            if let Some(member) = self.alternative(spec) {
                self.client.dismiss();
                return self.turn_away(spec, request, Redirect::Moved(slot, member));
            }
            self.transaction.add_slot(slot);
        }
        true
    }

    /// Returns another member of this shard, if this replica cannot serve a request for one of its slots.
    fn alternative(&self, spec: &CommandSpec) -> Option<Endpoint> {
        let (server, is_read) = (&self.context.server, spec.flags.has(Flags::READ_ONLY));
        let failover = server.failover.as_ref().filter(|_| !(is_read && self.session.stale_reads()))?;
        failover.alternative(&server.replica, is_read)
    }

    /// Returns whether the statements of a request may run, and otherwise answers it. It can only be redirected as a
    /// whole, so they all need the same slot.
    pub(super) fn check_statement_slots(&mut self, statements: &[Statement]) -> bool {
        let reach = statements.iter().map(Reach::of_statement).fold(Reach::default(), Reach::and);
        match self.judge("statement", reach) {
            Verdict::Accept | Verdict::Tolerate(_) => return true,
            Verdict::Refuse(violation) => self.pipeline.error(violation),
            Verdict::Redirect(redirect) => self.pipeline.error(redirect),
        }
        self.pipeline.calls_mut().deny();
        false
    }

    /// Judges a request, and counts it if it is only tolerated.
    fn judge(&self, command: &str, reach: Reach) -> Verdict {
        let Some(check) = &self.context.server.slot_check else { return Verdict::Accept };
        let verdict = check.judge(reach);
        if let Verdict::Tolerate(violation) = verdict {
            check.count(violation, command, self.client.address());
        }
        verdict
    }

    /// Rejects a request, with the effects of any other rejection. Returns `false`.
    fn turn_away(&mut self, spec: &CommandSpec, request: &Result<Request, RequestError>, error: impl Display) -> bool {
        self.pipeline.calls_mut().deny();
        if let Ok(Request::Connection(ConnectionRequest::Watch(keys), _)) = request {
            self.watches.refuse(self.session.database(), keys);
        } else if let Ok(Request::Execute { command, .. }) = request
            && self.context.server.redelivery.covers(command)
            && !self.transaction.is_open()
        {
            // A worker that asks for another job has recorded its last one.
            self.context.deliveries.begin_pop(self.client.id());
        } else if spec.rules.in_multi == InMulti::Ends {
            self.transaction.discard(&mut self.watches);
        }
        self.reject(error);
        false
    }
}
