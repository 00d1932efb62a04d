//! IO threads: each runs its connections and its proxy on an event loop of its own. The first also runs the server's
//! background tasks, such as alarms, the routing of messages and moves of slots.

use super::listener::Accepted;
use crate::activity::blocking;
use crate::activity::clients::Client;
use crate::activity::health::HealthReports;
use crate::config::SentinelAuth;
use crate::config::timeouts::{ANSWERING_TIME, BLOCKING_TASKS_TIMEOUT, ENDING_TIME, FINISHING_TIME};
use crate::connection::sentinel::SentinelConnection;
use crate::connection::thread::drain::Stage;
use crate::connection::thread::{ThreadContext, deliveries, eviction};
use crate::connection::{Connection, moves};
use crate::context::ServerContext;
use crate::discovery::failover::{Failover, cut_off_refusal, cut_off_uncertainty};
use crate::discovery::sentinel::Sentinel;
use crate::net::admission::ConnectionSlot;
use crate::net::socket::{Admits, Socket};
use crate::observability::{alarms, vitals};
use crate::proxy::Proxy;
use skink_replication::runtime::RequestClock;
use std::io::ErrorKind;
use std::net::TcpStream;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};

/// An IO thread's part in a shutdown. Neither channel carries a value: closing it is the signal.
pub struct ShutdownSignals {
    /// Dropped when the thread's connections no longer need the replica.
    pub drained: std::sync::mpsc::Sender<()>,
    /// Closes when the replica has stopped.
    pub replica_stopped: watch::Receiver<()>,
}

/// Runs one IO thread. `proxy` is its number, from 1. When `sockets` closes, it drains its connections and ends.
pub fn run(
    proxy: u32,
    server: Arc<ServerContext>,
    request_clock: RequestClock,
    mut sockets: mpsc::UnboundedReceiver<Accepted>,
    signals: ShutdownSignals,
) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(%error, "cannot start an event loop");
            return;
        }
    };
    let local = tokio::task::LocalSet::new();
    local.block_on(&runtime, async move {
        // One thread does this for the whole server.
        let is_first = proxy == 1;
        if is_first {
            tokio::task::spawn_local(alarms::watch(Arc::clone(&server)));
            tokio::task::spawn_local(vitals::report(Arc::clone(&server)));
            tokio::task::spawn_local(Arc::clone(&server.clients).close_idle());
            // Three tasks follow the replica's health: they route published messages, invalidate clients' caches, and
            // wake blocked clients.
            let reports = HealthReports::start(Arc::clone(&server.replica));
            let (shared, broker_reports) = (Arc::clone(&server), reports.clone());
            tokio::task::spawn_local(async move {
                shared
                    .broker
                    .run(&shared.replica, broker_reports, |inquiry| shared.master_clients().answer(inquiry))
                    .await
            });
            let (shared, tracker_reports) = (Arc::clone(&server), reports.clone());
            tokio::task::spawn_local(async move { shared.tracker.run(tracker_reports).await });
            let shared = Arc::clone(&server);
            tokio::task::spawn_local(async move { blocking::run(&shared.waiters, &shared.replica, reports).await });
            let shared = Arc::clone(&server);
            tokio::task::spawn_local(async move {
                // After slots have moved, subscribers must check whether their channels are still on this shard.
                if let Some(check) = &shared.slot_check {
                    check.watch_channels(&shared.broker).await;
                }
            });
            if let Some(shards) = server.shards.clone() {
                tokio::task::spawn_local(Arc::clone(&shards).watch_conflicts());
                tokio::task::spawn_local(shards.watch(Arc::clone(&server.broker)));
            }
            // A standalone server is always the master.
            if let Some(failover) = server.failover.clone().filter(|_| server.replica.is_clustered()) {
                tokio::task::spawn_local(watch_topology(failover, Arc::clone(&server)));
            }
            if server.sentinel.is_some() && server.replica.is_clustered() {
                let shared = Arc::clone(&server);
                tokio::task::spawn_local(async move { shared.master_clients().follow_subscriptions().await });
            }
        }
        let proxies = server.config.effective_io_threads();
        let counters = server.counters.of_thread(proxy as usize - 1);
        let (proxy, outcomes) =
            Proxy::new(proxy, proxies, Arc::clone(&server.replica), request_clock.clone(), Arc::clone(&counters));
        tokio::task::spawn_local(Rc::clone(&proxy).run(outcomes));
        if let Some(failover) = server.failover.clone() {
            tokio::task::spawn_local(fail_requests_when_cut_off(failover, Rc::clone(&proxy)));
        }
        let context = Rc::new(ThreadContext::new(server, request_clock, proxy, counters, proxies));
        let confirmations = tokio::task::spawn_local(deliveries::confirm(Rc::clone(&context)));
        if is_first {
            tokio::task::spawn_local(deliveries::return_overdue(Rc::clone(&context)));
            tokio::task::spawn_local(eviction::run(Rc::clone(&context)));
            tokio::task::spawn_local(moves::run(Rc::clone(&context)));
        }
        while let Some(Accepted { socket, slot, sentinel }) = sockets.recv().await {
            context.counters.connections.add(u64::from(sentinel.is_none()));
            let listed = sentinel.as_ref().map_or(&context.server.clients, |it| &it.clients).register(&socket);
            let context = Rc::clone(&context);
            tokio::task::spawn_local(async move {
                // `slot` is this connection's share of the connection limit. A shutdown waits for `_member` to drop.
                let (slot, _member) = (Rc::new(slot), context.drain.join().await);
                let client = Arc::clone(listed.client());
                tokio::select! {
                    biased;
                    () = slot.evicted() => {}
                    () = listed.client().killed() => {}
                    () = serve(Rc::clone(&context), sentinel, socket, Rc::clone(&slot), client) => {}
                }
            });
        }
        // Confirm no more deliveries: draining may keep a job queue's worker from recording the job that it has popped.
        confirmations.abort();
        let ShutdownSignals { drained, mut replica_stopped } = signals;
        // Let connections end when idle, then answer only what has started. Once the replica has stopped, end the rest.
        context.drain.run_stage(Stage::Finishing, FINISHING_TIME).await;
        context.drain.run_stage(Stage::Answering, ANSWERING_TIME).await;
        drop(drained);
        let _ = replica_stopped.changed().await;
        let clients = context.drain.run_stage(Stage::Ending, ENDING_TIME).await;
        if clients > 0 {
            tracing::warn!(clients, "closing connections whose clients may not have read all replies");
        }
    });
    drop(local);
    runtime.shutdown_timeout(BLOCKING_TASKS_TIMEOUT);
}

/// Tells clients when they should use another replica.
async fn watch_topology(failover: Arc<Failover>, server: Arc<ServerContext>) {
    let ServerContext { replica, clients, sentinel, .. } = server.as_ref();
    match sentinel {
        Some(sentinel) => failover.watch(replica, clients, sentinel.observer(clients)).await,
        None => failover.watch(replica, clients, |_| {}).await,
    }
}

/// Answers requests in flight as soon as the replica is cut off, so that their clients need not wait for a timeout.
async fn fail_requests_when_cut_off(failover: Arc<Failover>, proxy: Rc<Proxy>) {
    loop {
        failover.next_outage().await;
        proxy.fail_all(&cut_off_uncertainty(), &cut_off_refusal());
    }
}

/// Serves one client, from the TLS handshake to the end of its connection.
async fn serve(
    context: Rc<ThreadContext>,
    sentinel: Option<Arc<Sentinel>>,
    socket: TcpStream,
    slot: Rc<ConnectionSlot>,
    client: Arc<Client>,
) {
    let ServerContext { tls, access, .. } = context.server.as_ref();
    let admits = match &sentinel {
        Some(sentinel) if sentinel.auth == SentinelAuth::Optional => Admits::Anyone,
        _ if access.requires_login() => Admits::Users,
        _ => Admits::Anonymous,
    };
    let opened = tokio::select! {
        biased;
        opened = Socket::open(socket, tls.as_ref(), admits) => opened,
        () = context.drain.begun() => return,
    };
    match opened {
        Ok(socket) => match sentinel {
            Some(sentinel) => {
                SentinelConnection::new(&context, sentinel, socket, slot, client).run(&context.drain).await
            }
            None => Connection::new(context, socket, slot, client).run().await,
        },
        // A port probe, such as a TCP health check.
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => {}
        Err(error) if context.server.warning_limiter.may_log() => {
            tracing::info!("{} cannot be served: {error}", client.address());
        }
        Err(_) => {}
    }
}
