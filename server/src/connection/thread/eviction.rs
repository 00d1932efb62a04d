//! The task that looks after the [cache](skink_engine::command::cache). It declares this server's options to the
//! cluster, follows the cache's size, shares the reads, and on the leader proposes evictions. Without a cache, it sleeps.

use super::ThreadContext;
use crate::context::ServerContext;
use crate::proxy::Submission;
use crate::proxy::errors::report_fault;
use crate::proxy::job_keys::is_job_key;
use crate::util::blocking::run_blocking;
use skink_engine::command::cache::{CacheDeclaration, CacheDeclarations};
use skink_engine::command::{Command, WriteKind};
use skink_engine::error::Fault;
use skink_engine::eviction::Evictor;
use skink_engine::key::Key;
use skink_engine::version::ClusterVersion;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How often the reads are shared and the declarations are checked, and the longest time between two steps.
const INTERVAL: Duration = Duration::from_millis(50);
/// The pause after a step that has evicted nothing, in which further changes gather.
const PAUSE: Duration = Duration::from_millis(2);
const PAUSE_AFTER_FAULT: Duration = Duration::from_secs(10);

/// Runs until the event loop ends.
pub(crate) async fn run(context: Rc<ThreadContext>) {
    let (server, store) = (&context.server, context.server.replica.engine().store());
    if server.config.cache.is_some() && store.settings().version < ClusterVersion::V10 {
        tracing::warn!("no key is evicted until the upgrade is finalized: run `skink upgrade --finalize`");
    }
    loop {
        poll_fn(|cx| {
            // This asks for a wake-up when the setting changes.
            let _ = store.changes().poll_cache(cx);
            let has_cache = server.config.cache.is_some() || store.settings().cache.current().is_some();
            if has_cache { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        declare(&context).await;
        follow(&context).await;
        store.changes().watch_cache(None);
        server.broker.cache.set(None);
        sleep(INTERVAL).await;
    }
}

/// Returns whether the state is complete, and about as recent as the other replicas'.
fn is_ready(server: &ServerContext) -> bool {
    let replica = &server.replica;
    (replica.leads() || replica.statistics().is_ready.load(Ordering::Relaxed))
        && replica.has_all_segments()
        && !replica.engine().store().is_adopting()
}

/// Returns the next change that the declarations need: this server's own, or on the leader, a former member's.
fn missing_declaration(server: &ServerContext, declared: &CacheDeclarations) -> Option<CacheDeclaration> {
    let (status, cache) = (server.replica.status(), server.config.cache.clone());
    if declared.of(status.own.get()) != cache.as_ref() {
        return Some(CacheDeclaration { replica: status.own.get(), cache });
    }
    let has_left = |number: &u8| status.replicas.iter().all(|member| member.replica.get() != *number);
    let replica = declared.replicas().find(has_left).filter(|_| server.replica.leads())?;
    Some(CacheDeclaration { replica, cache: None })
}

/// Proposes a missing declaration. Returns whether none was missing.
async fn declare(context: &ThreadContext) -> bool {
    let (server, settings) = (&context.server, context.server.replica.engine().store().settings());
    let Some(declaration) = missing_declaration(server, &settings.cache) else { return true };
    if is_ready(server) && settings.version >= ClusterVersion::V10 && server.replica.admit(WriteKind::LogOnly).is_ok() {
        context.execute(std::iter::once(Submission::of_write(context.plan(declaration.into()), None))).await;
    }
    false
}

/// Follows the cache that is in effect, until that changes or a step fails.
async fn follow(context: &ThreadContext) {
    let (server, store) = (&context.server, context.server.replica.engine().store());
    let Some(cache) = store.settings().cache.current().cloned() else { return };
    let patterns = Vec::from_iter(cache.patterns.iter().map(ToString::to_string)).join(",");
    tracing::info!(patterns, limit = cache.limit, "keys of the cache are evicted beyond its limit");
    server.broker.cache.set(Some(&cache));
    let (mut evictor, mut due, mut is_declared) = (Evictor::new(store, cache), Instant::now(), false);
    loop {
        if Instant::now() >= due {
            server.broker.share_cache_reads(&server.replica);
            (is_declared, due) = (declare(context).await, Instant::now() + INTERVAL);
        }
        if store.settings().cache.current() != Some(evictor.cache()) {
            return;
        }
        if !is_ready(server) {
            server.broker.cache.set_bytes(evictor.bytes(), false);
            sleep(INTERVAL).await;
            continue;
        }
        // A server that was restarted with other options must not evict by the old ones.
        let may_evict = is_declared && server.replica.leads() && server.replica.admit(WriteKind::Remove).is_ok();
        let (shared, began) = (Arc::clone(server), Instant::now());
        let Ok((result, back)) = run_blocking(move || (step(&shared, &mut evictor, may_evict), evictor)).await else {
            return;
        };
        evictor = back;
        match result {
            Ok(evictions) if evictions.is_empty() => {
                // A census, or a search that finds nothing, takes at most half of a core.
                sleep(PAUSE.max(began.elapsed())).await;
                let is_over = may_evict && evictor.bytes() > evictor.cache().limit;
                if !is_over && !evictor.is_counting() {
                    let _ = timeout(INTERVAL, poll_fn(|cx| store.changes().poll_cache(cx))).await;
                }
            }
            Ok(evictions) => {
                let writes = evictions.into_iter().map(|it| Submission::of_write(context.plan(it), None));
                if context.execute(writes).await.contains(&None) {
                    sleep(INTERVAL).await;
                }
            }
            Err(fault) => {
                drop(report_fault(&server.replica, &fault));
                server.broker.cache.set_bytes(evictor.bytes(), false);
                return sleep(PAUSE_AFTER_FAULT).await;
            }
        }
    }
}

/// Updates the estimate, and returns the next evictions. It may wait for the disk.
fn step(server: &ServerContext, evictor: &mut Evictor, may_evict: bool) -> Result<Vec<Command>, Fault> {
    let store = server.replica.engine().store();
    let is_protected = |key: Key<'_>| is_job_key(&server.replica, &server.redelivery.recognizer, key);
    evictor.update(store, &is_protected)?;
    server.broker.cache.set_bytes(evictor.bytes(), !evictor.is_counting());
    let reads = server.broker.cache.reads().filter(|_| may_evict);
    reads.map_or(Ok(Vec::new()), |reads| evictor.choose(store, &reads, &is_protected))
}
