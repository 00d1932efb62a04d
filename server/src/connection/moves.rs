//! Runs the [moves of slots](skink_replication::moves) on this server: the commands that start them, the requests of
//! other shards, and the task that takes the steps.
//!
//! That module has the logic of a move. `Mover` is its `Host`, through which it reads, writes and reaches other shards.

use super::pipeline::Pipeline;
use super::pipeline::operation::{self, Effect, OperationResult};
use super::thread::ThreadContext;
use super::thread::drain::Stage;
use crate::config::timeouts::{ADMISSION_CHECK_INTERVAL, THROTTLE_TIMEOUT};
use crate::discovery::shards::Shards;
use crate::discovery::shards::caller::Caller;
use crate::proxy::Submission;
use crate::proxy::barrier::{self, read_settings};
use crate::proxy::errors::StepError;
use crate::proxy::throttle::Load;
use crate::redis::{SlotRequest, quote};
use crate::resp::Frame;
use crate::util::blocking::run_blocking;
use crate::util::log_limiter::LogLimiter;
use skink_engine::command::{Command, CommandError, Ownership, Plan, Reply, WriteKind};
use skink_engine::engine::{Engine, PinnedCut, Pinning};
use skink_engine::env::memory::{self, Purpose};
use skink_engine::error::decoding_problem;
use skink_replication::batch::admission::{Basis, Denial, Reservation};
use skink_replication::batch::{Refusal, WriteError};
use skink_replication::moves::{self, Advance, Host, MoveError, MoveOptions, Progress, Request, Response};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The longest pause between two looks at the state of the shards.
const IDLE_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a first failed step, during which slots may be paused. It doubles up to [`MAX_RETRY_INTERVAL`].
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(1);

const NOT_A_SHARD: &str =
    "ERR this server was not started as a shard; give all replicas --shard NAME and --shard-map FILE";

impl From<StepError> for MoveError {
    fn from(error: StepError) -> MoveError {
        MoveError(if let StepError::Command(error) = error { error.to_string() } else { error.to_string() })
    }
}

/// This server, as a move sees it.
struct Mover {
    context: Rc<ThreadContext>,
    shards: Arc<Shards>,
    name: String,
    caller: Caller,
    created: Instant,
}

impl Mover {
    /// Returns `None` unless the server was started as a shard.
    fn new(context: &Rc<ThreadContext>) -> Option<Mover> {
        let shards = context.server.shards.clone()?;
        let name = shards.name()?.into();
        Some(Mover { context: Rc::clone(context), shards, name, caller: Caller::default(), created: Instant::now() })
    }

    async fn answer(&self, request: SlotRequest) -> Result<Frame, MoveError> {
        match request {
            SlotRequest::Move(slots, target) => match self.shards.find(&target) {
                Some(target) if target == self.name => return Err(MoveError("the target is this shard".into())),
                Some(target) => moves::start(self, slots, &target).await?,
                None => return Err(MoveError(format!("the shard map has no shard or node '{}'", quote(&target)))),
            },
            SlotRequest::Cancel => moves::cancel(self).await?,
            SlotRequest::Assign(slots) => moves::assign(self, slots).await?,
            SlotRequest::Import(parts) => {
                let len: usize = parts.iter().map(|part| part.len()).sum();
                memory::claim(Purpose::Request, 2 * len).map_err(CommandError::OutOfMemory)?;
                let request = postcard::from_bytes(&{ parts }.concat());
                let request =
                    request.map_err(|error| MoveError(format!("invalid request: {}", decoding_problem(error))))?;
                let response = moves::serve(self, request).await?;
                return Ok(Frame::bulk(postcard::to_vec(&response).expect("every response has an encoding")));
            }
        }
        Ok(Frame::OK)
    }

    /// Sends a command of a move through the log. It has no connection, so it makes the checks of a write itself.
    async fn execute(&self, plan: Plan) -> Result<Reply, StepError> {
        let (server, proxy) = (&self.context.server, &self.context.proxy);
        server.replica.engine().check_version(&plan).map_err(WriteError::rejected)?;
        if plan.command().action.is_on_settings() {
            // Moving slots away is a way out of a full disk, so the steps may use its reserve.
            server.replica.admit(WriteKind::LogOnly)?;
            return Ok(proxy.execute(Submission::of_write(plan, None)).await?);
        }
        plan.check_key_count()?;
        if plan.size() > server.replica.max_batch_len() {
            return Err(WriteError::rejected("the request is longer than a batch may be").into());
        }
        let deadline = self.context.request_clock.now() + THROTTLE_TIMEOUT;
        let load = Load { weight: plan.size() as u64, rewritten: 0 };
        let (_permit, reservation) = loop {
            if let Some(permit) = server.throttle.try_admit(load, server.cluster_debt())
                && let Some(reservation) = self.reserve(&plan)?
            {
                break (permit, reservation);
            }
            if self.context.request_clock.now() >= deadline {
                return Err(operation::admission_timeout().into());
            }
            tokio::time::sleep(ADMISSION_CHECK_INTERVAL).await;
        };
        Ok(proxy.execute(Submission::of_write(plan, Some(reservation))).await?)
    }

    /// Reserves the disk space and memory of a write. Returns `None` if it must wait for them.
    fn reserve(&self, plan: &Plan) -> Result<Option<Reservation>, Refusal> {
        let replica = &self.context.server.replica;
        let (cost, growth) = self.context.proxy.estimate(plan);
        let mut result = replica.reserve(cost.demand, Basis::Estimated, growth.clone());
        if let Err(Denial::Evaluate) = result {
            let demand = replica.admission().measure_write(plan, cost.demand, replica.read_time().now_ms);
            result = replica.reserve(demand, Basis::Measured, growth);
        }
        match result {
            Ok(reservation) => Ok(Some(reservation)),
            Err(Denial::Wait | Denial::Evaluate) => Ok(None),
            Err(Denial::Refused(refusal)) => Err(refusal),
        }
    }
}

impl Host for Mover {
    fn name(&self) -> &str {
        &self.name
    }

    fn engine(&self) -> &Arc<Engine> {
        self.context.server.replica.engine()
    }

    fn options(&self) -> MoveOptions {
        MoveOptions::default()
    }

    fn leads(&self) -> bool {
        self.context.server.replica.leads()
    }

    fn time_ms(&self) -> u64 {
        let time = self.context.server.replica.read_time();
        time.now_ms.max(time.settled_ms)
    }

    fn elapsed(&self) -> Duration {
        self.created.elapsed()
    }

    fn peers(&self) -> Vec<String> {
        self.shards.peers()
    }

    fn last_seen(&self, peer: &str) -> Option<(u64, Arc<Ownership>)> {
        self.shards.last_report(peer).map(|report| (report.cluster, report.ownership))
    }

    fn report(&self, progress: Option<Progress>) {
        self.shards.work.lock().progress = progress;
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    async fn read_barrier(&self) -> Result<(), MoveError> {
        Ok(read_settings(&self.context.server.replica).await.map(drop).map_err(StepError::from)?)
    }

    async fn pin(&self) -> Result<PinnedCut, MoveError> {
        let pinned = barrier::pin(Arc::clone(&self.context.server.replica), Pinning::Everything, false).await;
        Ok(pinned.unwrap_or(Err(Refusal::ShuttingDown)).map_err(StepError::from)?)
    }

    async fn write(&self, command: Command) -> Result<(), MoveError> {
        match self.execute(self.context.plan(command)).await? {
            Reply::Failed(error) | Reply::RolledBack { error, .. } => Err(error.into()),
            Reply::Aborted => Err(MoveError("another client has changed the same keys; try again".into())),
            _ => Ok(()),
        }
    }

    async fn call(&self, peer: &str, request: Request) -> Result<Response, MoveError> {
        self.caller.call(&self.shards, peer, &request).await
    }

    fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, MoveError>> {
        let running = run_blocking(work);
        async { running.await.map_err(|error| MoveError(error.to_string())) }
    }
}

/// Handles a subcommand of `CLUSTER` that changes the slots.
pub(super) fn execute(request: SlotRequest, context: &Rc<ThreadContext>, pipeline: &mut Pipeline) {
    let Some(mover) = Mover::new(context) else { return pipeline.error(NOT_A_SHARD) };
    let answer = async move {
        let error = |error: MoveError| Frame::error(format!("ERR {}", error.0.replace(char::is_control, " ")));
        OperationResult::Frame(mover.answer(request).await.unwrap_or_else(error))
    };
    pipeline.start_with_effect(Box::pin(answer), Effect::Uncertain);
}

/// Takes the steps that the shard's state asks of this replica, until the server shuts down.
pub(crate) async fn run(context: Rc<ThreadContext>) {
    let Some(mover) = Mover::new(&context) else { return };
    let (limiter, mut retry_interval) = (LogLimiter::default(), RETRY_INTERVAL);
    while context.drain.stage() == Stage::Serving {
        let steps = mover.shards.ownership().steps;
        let result = moves::advance(&mover).await;
        mover.shards.work.lock().error = result.as_ref().err().map(ToString::to_string);
        let pause = match &result {
            Ok(Advance::Stepped) => Duration::ZERO,
            Ok(Advance::Idle) => IDLE_INTERVAL,
            Err(_) => retry_interval,
        };
        retry_interval = if result.is_err() { MAX_RETRY_INTERVAL.min(2 * retry_interval) } else { RETRY_INTERVAL };
        if let Err(error) = &result
            && retry_interval == MAX_RETRY_INTERVAL
            && limiter.may_log()
        {
            tracing::warn!("cannot take the next step with this shard's slots, and will try again: {error}");
        }
        if result != Ok(Advance::Stepped) {
            mover.caller.close();
        }
        let _ = tokio::time::timeout(pause, mover.shards.step_after(steps)).await;
    }
}
