//! Blocking commands, such as `BLPOP`. A client that waits is known only to its server.
//!
//! ```text
//! effects --change feed--> run --> Registry --signal--> Waiter, in its connection --probe or attempt--> the replica
//!                                     ^-----claim----------'
//! ```
//!
//! A *probe* is a read that counts what each key offers. An *attempt* is the command in its non-blocking form. Only
//! attempts take elements and reach the log, so a needless signal costs no more than a local read.

pub(crate) mod registry;
mod sources;
#[cfg(test)]
mod tests;
pub(crate) mod waiter;

use parking_lot::Mutex;
use registry::{Registry, Signal};
use skink_replication::cluster::status::Condition;
use skink_replication::runtime::Replica;
use std::sync::atomic::Ordering;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Signals waiters when their keys or the replica's condition change, until the event loop ends.
pub(crate) async fn run(registry: &Mutex<Registry>, replica: &Replica) {
    tokio::join!(follow_changes(registry, replica), follow_condition(registry, replica));
}

async fn follow_changes(registry: &Mutex<Registry>, replica: &Replica) {
    loop {
        for key in std::future::poll_fn(|cx| replica.engine().changes().poll_changed(cx)).await {
            registry.lock().signal_key(&key);
        }
        tokio::task::yield_now().await;
    }
}

async fn follow_condition(registry: &Mutex<Registry>, replica: &Replica) {
    let Some(timeout) = replica.request_timeout() else { return };
    // Counted in intervals, so that a pause of the process is not an outage.
    let mut outage = Duration::ZERO;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let is_serving = replica.statistics().is_serving.load(Ordering::Relaxed);
        outage =
            if is_serving && replica.stalled_for() < timeout / 2 { Duration::ZERO } else { outage + CHECK_INTERVAL };
        if outage > timeout {
            registry.lock().report_outage();
        } else if is_serving && replica.status().own().is_some_and(|own| own.condition == Condition::CatchingUp) {
            registry.lock().signal_all(Signal::Behind);
        }
    }
}
