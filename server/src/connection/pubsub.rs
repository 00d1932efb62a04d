//! A connection's requests about subscriptions, and the delivery of its messages.
//!
//! These requests may be part of a transaction, so everything that they wait for happens first, in one operation. They
//! are then answered at once, like other [local](super::local) requests. Unless there is a `PUBSUB` command, the
//! operation normally finishes without yielding: a wait would delay every subscription that is pipelined behind it.

use super::operation::{self, OperationResult};
use super::{Connection, State};
use crate::activity::pubsub::registry::Loss;
use crate::auth::needs::Needs;
use crate::proxy::errors::refusal_text;
use crate::redis::{ConnectionRequest, PubSubRequest};
use crate::resp::Frame;
use skink_engine::position::Instance;
use skink_replication::batch::Refusal;
use skink_replication::node::ReadSet;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::task::Context;
use std::time::Instant;

/// The bytes of unsent output up to which messages are added. The rest stay in the registry, which shares them.
pub(super) const MESSAGE_OUTPUT: usize = 64 << 10;
/// The most `PUBSUB` commands that a transaction answers. Each can take seconds and return megabytes.
const MAX_QUESTIONS: usize = 8;

/// What a request or a transaction has waited for.
pub(super) struct Prepared {
    /// The instance after which new subscriptions get messages.
    since: Result<Instance, Refusal>,
    /// The replies to its `PUBSUB` commands.
    replies: VecDeque<Frame>,
}

impl Connection {
    /// Waits for what `request` needs, which is a request about subscriptions or `EXEC`, and then executes it again.
    pub(super) fn prepare_pubsub(&mut self, request: ConnectionRequest) {
        let own = if let ConnectionRequest::PubSub(own) = &request { Some(own) } else { None };
        let (mut questions, mut adds, mut removes) = (Vec::new(), false, false);
        for request in own.into_iter().chain(self.transaction.pubsub_requests()) {
            match request {
                PubSubRequest::Ask(question) => questions.push(question.clone()),
                PubSubRequest::Subscribe(..) => adds = true,
                PubSubRequest::Unsubscribe(..) => removes |= !self.subscriptions.is_empty(),
            }
        }
        let server = Arc::clone(&self.context.server);
        if server.sends_clients_elsewhere() && own.is_some() && (adds || removes) {
            return self.router().send_elsewhere();
        }
        self.pipeline.start(Box::pin(async move {
            let (replica, mut replies, mut barrier) = (&server.replica, VecDeque::new(), Ok(()));
            for question in questions.into_iter().take(MAX_QUESTIONS) {
                replies.push_back(server.broker.survey(replica, question).await);
            }
            if adds && !server.broker.horizon.is_recent(replica) {
                let (began, no_keys) = (Instant::now(), ReadSet::Keys(Default::default()));
                let passed = operation::read_barrier(Arc::clone(replica), no_keys, false, |_| ()).await;
                barrier =
                    passed.unwrap_or(Err(Refusal::ShuttingDown)).inspect(|()| server.broker.horizon.confirm(began));
            }
            // Messages that this replica has released still belong to the subscriptions that end.
            if removes {
                server.broker.routed().await;
            }
            OperationResult::Prepared(Box::new((
                request,
                Prepared { since: barrier.map(|()| replica.horizon()), replies },
            )))
        }));
    }

    /// Answers a prepared request. The caller must settle the changes to the subscriptions.
    pub(super) fn answer_pubsub(&mut self, request: PubSubRequest) -> Frame {
        let Prepared { since, replies } = self.prepared.as_mut().expect("the request is prepared");
        match (request, since) {
            (PubSubRequest::Subscribe(..), Err(refusal)) => Frame::error(refusal_text(refusal)),
            (PubSubRequest::Subscribe(kind, names), Ok(since)) => {
                // The user's rules may have changed during the wait.
                match self.auth.authorize(|| [Needs::default().and_channels(kind, &names)]) {
                    Ok(()) => self.subscriptions.add(kind, &names, *since),
                    Err(denial) => Frame::error(denial.to_string()),
                }
            }
            (PubSubRequest::Unsubscribe(kind, names), _) => self.subscriptions.remove(kind, names),
            (PubSubRequest::Ask(_), _) => replies.pop_front().unwrap_or_else(|| {
                Frame::error(format!("ERR a transaction has at most {MAX_QUESTIONS} of PUBSUB; send it outside MULTI"))
            }),
        }
    }

    /// Moves messages to the output until it has `bytes`. Returns whether there were any. An error ends the connection.
    #[inline]
    pub(super) fn deliver_messages(&mut self, cx: &Context<'_>, bytes: usize) -> io::Result<bool> {
        if self.subscriptions.is_empty() || self.state != State::Open {
            return Ok(false);
        }
        self.try_deliver(cx, bytes).map_err(|loss| {
            if self.context.server.warning_limiter.may_log() {
                tracing::warn!(client = %self.client.address(), "subscriber disconnected: {loss}");
            }
            io::Error::other(loss)
        })
    }

    fn try_deliver(&mut self, cx: &Context<'_>, bytes: usize) -> Result<bool, Loss> {
        if !self.auth.follow_users() {
            return Err(Loss::Denied);
        }
        if self.subscriptions.is_settled() && self.auth.take_change() {
            let needs = || self.subscriptions.iter().map(|(kind, name)| Needs::default().and_channels(kind, [name]));
            self.auth.authorize(needs).map_err(|_| Loss::Denied)?;
        }
        // The reply to several statements is written piece by piece.
        let is_within_reply = self.pipeline.calls().oldest().is_some_and(|spec| spec.is_named_by("statement"));
        let output = self.pipeline.output_mut();
        let bytes = if is_within_reply { 0 } else { bytes.saturating_sub(output.len()) };
        let deliveries = self.subscriptions.take(bytes, cx.waker())?;
        for delivery in &deliveries {
            if !output.can_hold(delivery.size()) {
                return Err(Loss::Slow);
            }
            delivery.write(&mut output.writer());
        }
        output.update_charge();
        Ok(!deliveries.is_empty())
    }
}
