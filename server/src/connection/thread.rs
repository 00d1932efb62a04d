//! What the connections of one IO thread share: its proxy, its memory budgets, its deliveries and the stage of its
//! shutdown.

pub(super) mod budget;
pub(crate) mod deliveries;
pub(crate) mod drain;
pub(crate) mod eviction;

use crate::activity::counters::ThreadCounters;
use crate::context::ServerContext;
use crate::proxy::{Mailbox, Proxy, Submission};
use budget::Budget;
use deliveries::Deliveries;
use drain::Drain;
use skink_engine::command::{Command, Plan, Reply};
use skink_replication::batch::Refusal;
use skink_replication::runtime::RequestClock;
use std::rc::Rc;
use std::sync::Arc;

/// State shared by the connections of one IO thread.
pub(crate) struct ThreadContext {
    pub(crate) server: Arc<ServerContext>,
    pub(crate) counters: Arc<ThreadCounters>,
    pub(crate) drain: Drain,
    pub(super) request_clock: RequestClock,
    pub(super) proxy: Rc<Proxy>,
    pub(super) deliveries: Deliveries,
    pub(super) input_budget: Rc<Budget>,
    pub(super) output_budget: Budget,
}

impl ThreadContext {
    pub(crate) fn new(
        server: Arc<ServerContext>,
        request_clock: RequestClock,
        proxy: Rc<Proxy>,
        counters: Arc<ThreadCounters>,
        io_threads: usize,
    ) -> ThreadContext {
        ThreadContext {
            server,
            counters,
            drain: Drain::default(),
            request_clock,
            proxy,
            deliveries: Deliveries::new(),
            input_budget: Rc::new(Budget::for_requests()),
            output_budget: Budget::for_replies(io_threads),
        }
    }

    pub(super) fn plan(&self, command: Command) -> Plan {
        self.server.replica.engine().store().plan(command)
    }

    /// Executes writes in order. A write that is refused or uncertain has no reply.
    async fn execute(&self, writes: impl Iterator<Item = Submission>) -> Vec<Option<Reply>> {
        let mailbox = Rc::<Mailbox>::default();
        let mut replies: Vec<_> = writes.map(|write| self.proxy.submit(write, &mailbox)).map(|()| None).collect();
        for reply in &mut replies {
            *reply = mailbox.next_reply().await.ok();
        }
        replies
    }

    /// Counts a refusal as this server's failure, unless the write was only too large for a disk with space. A worker
    /// may drop the job that it could not record, so such failures make unconfirmed jobs return.
    pub(super) fn count_if_disk_full(&self, refusal: &Refusal) {
        if matches!(refusal, Refusal::DiskFull(_)) && self.server.replica.admission().is_nearly_full() {
            self.counters.refused.add(1);
        }
    }
}
