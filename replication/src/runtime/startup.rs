//! Opens the data directory, and starts the replica's threads.
//!
//! `start` calls `open`, which finds the cluster (`joining.rs`), opens the engine, and builds the node and its helper
//! threads. Meanwhile a `StartupConnector` already connects to the peers. `spawn` then starts the event loop.

use super::clock::AgreedClock;
use super::joining::Joined;
use super::log_preparation::LogPreparation;
use super::resources::ResourceMonitor;
use super::responder::SharedTransport;
use super::standalone::Standalone;
use super::startup_connector::StartupConnector;
use super::watermark::WatermarkThread;
use super::{Replica, ReplicaOptions, Shared, advice, agreement, background, cluster, joining, members, rebuilding};
use crate::node::{Node, ReadAhead};
use crate::parallelizer::driver::{OnEngine, Workers};
use crate::parallelizer::pool::{self};
use crate::recovery::RecoveryMode;
use crate::thread::spawn;
use parking_lot::Mutex;
use skink_engine::directory::Directory;
use skink_engine::engine::Engine;
use skink_engine::env::Environment;
use skink_engine::error::Fault;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Instant;

pub(super) fn broken_invariant() -> Fault {
    Fault::Bug("a broken invariant stopped the replica; see the message above".into())
}

/// A replica whose data directory is open, and whose event loop has not run yet.
pub(super) struct Opened {
    pub(super) shared: Arc<Shared>,
    pub(super) runner: cluster::Runner,
    pub(super) background_thread: JoinHandle<Result<(), Fault>>,
}

impl Replica {
    /// Opens the data directory and starts the replica. Returns before the WAL is replayed. A cluster member with an
    /// empty directory blocks until it knows which cluster it belongs to, and one whose WAL is corrupt until it may
    /// [rebuild](crate::recovery::rebuild) itself.
    ///
    /// # Errors
    /// The directory cannot be used.
    pub fn start(environment: Environment, root: &Path, options: ReplicaOptions) -> Result<Replica, Fault> {
        Self::start_reporting(environment, root, options, &mut || ())
    }

    /// Like [`Replica::start`], but calls `on_waiting` before each wait for the other replicas.
    ///
    /// # Errors
    /// The directory cannot be used.
    pub fn start_reporting(
        environment: Environment,
        root: &Path,
        options: ReplicaOptions,
        on_waiting: &mut dyn FnMut(),
    ) -> Result<Replica, Fault> {
        let is_member = options.cluster.is_some();
        if is_member && !joining::is_of_a_cluster(&environment, root) {
            on_waiting();
        }
        let start = || Self::start_on(environment.clone(), root, options.clone());
        rebuilding::start_or_rebuild(&environment, root, &options, on_waiting, start)
            .map_err(|fault| advice::at_startup(fault, root, is_member))
    }

    fn start_on(environment: Environment, root: &Path, options: ReplicaOptions) -> Result<Replica, Fault> {
        let Opened { shared, runner, background_thread } = Self::open(environment, root, options)?;
        if shared.options.cluster.is_some() {
            return Self::spawn(shared, None, move || runner.run(background_thread));
        }
        let standalone = Standalone::new(Arc::clone(&shared), runner);
        Self::spawn(shared, Some(Arc::clone(&standalone)), move || standalone.run(background_thread))
    }

    pub(super) fn open(environment: Environment, root: &Path, mut options: ReplicaOptions) -> Result<Opened, Fault> {
        let began = Instant::now();
        // All threads get the cluster time from this clock.
        let clock = Arc::new(AgreedClock::new(Arc::clone(&environment.clock)));
        let environment = Environment { clock: Arc::clone(&clock) as Arc<_>, ..environment };
        if options.cluster.is_none() && options.recovery.uses_handoff() {
            // A standalone server has no donor.
            options.recovery = RecoveryMode::OnDemand;
        }
        // Refuse another release's directory before joining, which may write to it.
        Directory::at(root).check_release(&environment)?;
        let (joined, mut transport) = match &options.cluster {
            Some(cluster) => joining::join(&environment, root, &options, cluster)?,
            None => joining::standalone(&environment, root, &options)?,
        };
        // Until the engine is opened below, `engine` is only its options.
        let Joined { membership, engine, mut cluster_identity } = joined;
        let started = Instant::now();
        if let Some(cluster_identity) = &cluster_identity {
            transport.open_sessions(
                agreement::agreement(&cluster_identity.founding, engine.log_file_len),
                membership.incarnation,
            );
            // `is_made` says that an earlier run has created the directory. After such a restart, dial all peers.
            if cluster_identity.label.is_made {
                transport.rejoin();
            } else {
                // The peers may still be waiting to hear that the cluster has been founded.
                options
                    .cluster
                    .iter()
                    .flat_map(|cluster| cluster.peers.keys())
                    .for_each(|peer| transport.discover(*peer));
            }
        }
        let waker = transport.waker();
        let connector = StartupConnector::begin(transport)?;
        // A restored directory first moves to the instance after which its new cluster begins.
        super::restored::apply_offset(&environment, root, cluster_identity.as_ref().map(|it| &it.label))?;
        // A hand-off may make most of the WAL unnecessary, so only its last writes are read at first.
        let tail = options.recovery.uses_handoff().then_some(cluster::TAIL_WRITES);
        let (engine, opened) = Engine::open_at_tail(environment.clone(), root, engine, tail)?;
        engine.record_read_errors()?;
        engine.archive().set_retention(options.retention);
        match options.has_restore_points {
            true => engine.archive().points().turn_on(),
            false => engine.archive().points().remove_all()?,
        }
        let engine = Arc::new(engine);
        let (open_ms, checkpoint, frames) =
            (started.elapsed().as_millis() as u64, opened.manifest.instance, opened.log.frames.len());
        if let Some(cluster_identity) = &mut cluster_identity {
            cluster_identity.record_creation(&engine)?;
        }
        // Build the node, and give it the threads that read and execute for it.
        let node_options = cluster::node_options(&options, engine.format().log_file_len);
        let mut node = Node::start(Arc::clone(&engine), opened, &membership, node_options)?;
        if let Some(addresses) = options.advertised.clone() {
            node.set_addresses(addresses);
        }
        node.set_read_ahead(ReadAhead::new(&engine));
        let wakes = waker.clone();
        // If the wake-up fails, the next tick picks up the result.
        node.use_io_threads(move || drop(wakes.wake()));
        let pool_options =
            pool::Options { workers: options.workers, parallelizer: options.parallelizer, ..pool::Options::default() };
        if let Some(parallel_executor) = Workers::start(&pool_options, Arc::new(OnEngine::new(&engine)))? {
            node.set_parallel_executor(parallel_executor);
        }
        let origin = cluster_identity.as_ref().map_or(engine.format().directory, |it| it.founding.origin());
        let shared = Arc::new(Shared::new(engine, options, origin, &node, waker, clock));
        let start_ms = started.elapsed().as_millis() as u64;
        tracing::info!(%checkpoint, frames, open_ms, start_ms, "opened the data directory");
        // Start the threads for maintenance and for the WAL files.
        let (background, background_thread) = background::start(Arc::clone(&shared), membership.configuration.clone())?;
        let log_preparation = LogPreparation::start(Arc::clone(&shared))?;
        let watermark = WatermarkThread::start(Arc::clone(&shared))?;
        let roster = cluster_identity.map(members::Roster::new);
        // Take the transport back from the connector, with the events that have arrived meanwhile.
        let (transport, events) = connector.end()?;
        let transport = SharedTransport::new(transport, events, &shared)?;
        let wal_threads = (log_preparation, watermark);
        let runner = cluster::Runner::new(began, Arc::clone(&shared), node, transport, roster, background, wal_threads);
        Ok(Opened { shared, runner, background_thread })
    }

    pub(super) fn spawn(
        shared: Arc<Shared>,
        standalone: Option<Arc<Standalone>>,
        run: impl FnOnce() -> Result<(), Fault> + Send + 'static,
    ) -> Result<Replica, Fault> {
        let ends = Arc::clone(&shared);
        let monitor = ResourceMonitor::start(Arc::clone(&shared))?;
        let thread = spawn("skink-replica", move || {
            let shared = ends;
            // A panic means a broken invariant. Catch it so that callers do not wait for a dead thread.
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run));
            shared.must_stop.store(true, Ordering::Release);
            shared.jobs.finish();
            drop(monitor);
            let result = result.unwrap_or_else(|_| Err(broken_invariant()));
            let (root, is_member) = (shared.engine.directory().root(), shared.options.cluster.is_some());
            let result = result.map_err(|fault| advice::for_corruption(fault, root, is_member));
            if let Err(fault) = &result
                && !matches!(fault, Fault::StartAgain(_))
            {
                tracing::error!(%fault, "replica thread exiting");
            }
            shared.has_stopped.store(true, Ordering::Release);
            shared.leadership_transfer.finish();
            result
        })?;
        Ok(Replica { shared, thread: Mutex::new(Some(thread)), standalone })
    }
}
