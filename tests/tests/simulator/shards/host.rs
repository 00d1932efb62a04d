//! A simulated process as a [`Host`]. Its futures leave [orders](Order) for the event loop, which polls them every
//! millisecond.

use super::NAMES;
use skink_engine::command::{Command, Ownership};
use skink_engine::engine::{Engine, PinnedCut};
use skink_replication::moves::{Host, MoveError, MoveOptions, Progress, Request, Response};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

/// The time for which a caller waits for another shard.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// A result that a future waits for.
pub struct Promise<T>(Arc<Mutex<Option<Result<T, MoveError>>>>);

impl<T> Clone for Promise<T> {
    fn clone(&self) -> Self {
        Promise(Arc::clone(&self.0))
    }
}

impl<T> Promise<T> {
    /// Sets the result, unless it has one.
    pub fn fulfill(&self, result: Result<T, MoveError>) {
        self.0.lock().unwrap().get_or_insert(result);
    }

    fn take(&self) -> Option<Result<T, MoveError>> {
        self.0.lock().unwrap().take()
    }
}

/// What a future asks of the event loop.
pub enum Order {
    Barrier(Promise<()>),
    Pin(Promise<PinnedCut>),
    Write(Command, Promise<()>),
    Call(Request, Promise<Response>),
    Respond(Result<Response, MoveError>, Promise<Response>),
    /// Adds a line to the trace.
    Note(String),
}

/// What the process knows when its futures are polled.
#[derive(Debug, Clone, Copy, Default)]
pub struct Status {
    pub elapsed: Duration,
    pub time_ms: u64,
    pub leads: bool,
}

pub struct SimulatedHost {
    shard: usize,
    engine: Arc<Engine>,
    options: MoveOptions,
    pub status: Cell<Status>,
    /// The other shard's last report.
    pub last_seen: RefCell<Option<(u64, Arc<Ownership>)>>,
    pub orders: RefCell<Vec<Order>>,
}

/// Completes with the first value that `check` returns.
pub fn until<T>(mut check: impl FnMut() -> Option<T>) -> impl Future<Output = T> {
    poll_fn(move |_| check().map_or(Poll::Pending, Poll::Ready))
}

impl SimulatedHost {
    pub fn new(shard: usize, engine: Arc<Engine>, options: MoveOptions) -> SimulatedHost {
        let (status, last_seen, orders) = Default::default();
        SimulatedHost { shard, engine, options, status, last_seen, orders }
    }

    pub fn order(&self, order: Order) {
        self.orders.borrow_mut().push(order);
    }

    fn promise<T>(&self, order: impl FnOnce(Promise<T>) -> Order) -> Promise<T> {
        let promise = Promise(Arc::default());
        self.order(order(promise.clone()));
        promise
    }

    async fn ask<T>(&self, order: impl FnOnce(Promise<T>) -> Order) -> Result<T, MoveError> {
        let promise = self.promise(order);
        until(|| promise.take()).await
    }
}

impl Host for SimulatedHost {
    fn name(&self) -> &str {
        NAMES[self.shard]
    }

    fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    fn options(&self) -> MoveOptions {
        self.options
    }

    fn leads(&self) -> bool {
        self.status.get().leads
    }

    fn time_ms(&self) -> u64 {
        self.status.get().time_ms
    }

    fn elapsed(&self) -> Duration {
        self.status.get().elapsed
    }

    fn peers(&self) -> Vec<String> {
        vec![NAMES[1 - self.shard].into()]
    }

    fn last_seen(&self, _: &str) -> Option<(u64, Arc<Ownership>)> {
        self.last_seen.borrow().clone()
    }

    fn report(&self, _: Option<Progress>) {}

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> {
        let end = self.elapsed() + duration;
        until(move || (self.elapsed() >= end).then_some(()))
    }

    async fn read_barrier(&self) -> Result<(), MoveError> {
        self.ask(Order::Barrier).await
    }

    async fn pin(&self) -> Result<PinnedCut, MoveError> {
        self.ask(Order::Pin).await
    }

    async fn write(&self, command: Command) -> Result<(), MoveError> {
        self.ask(|promise| Order::Write(command, promise)).await
    }

    async fn call(&self, peer: &str, request: Request) -> Result<Response, MoveError> {
        let (promise, deadline) =
            (self.promise(|promise| Order::Call(request, promise)), self.elapsed() + CALL_TIMEOUT);
        let timeout = || (self.elapsed() >= deadline).then(|| Err(MoveError(format!("shard {peer} does not answer"))));
        until(|| promise.take().or_else(timeout)).await
    }

    fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, MoveError>> {
        let (output, delay) = (work(), self.sleep(Duration::from_millis(1)));
        async {
            delay.await;
            Ok(output)
        }
    }
}
