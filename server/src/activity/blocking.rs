//! Blocking commands, such as `BLPOP`. A client that waits is known only to its server.
//!
//! ```text
//! effects --change feed--> run --> Registry --signal--> Waiter, in its connection --probe or attempt--> the replica
//!                                     ^-----claim----------'
//! ```
//!
//! A *probe* is a read that counts what each key offers. An *attempt* is the command in its non-blocking form. Only
//! attempts take elements, and a probe does not reach the log, so a needless signal costs no more than a local read.

pub(crate) mod registry;
mod sources;
#[cfg(test)]
mod tests;
pub(crate) mod waiter;

use super::health::{Health, HealthReports};
use parking_lot::Mutex;
use registry::{Registry, Signal};
use skink_replication::cluster::status::Condition;
use skink_replication::runtime::Replica;

/// Signals waiters when their keys or the replica's condition change, until the event loop ends.
pub(crate) async fn run(registry: &Mutex<Registry>, replica: &Replica, reports: HealthReports) {
    tokio::join!(follow_changes(registry, replica), follow_health(registry, reports));
}

async fn follow_changes(registry: &Mutex<Registry>, replica: &Replica) {
    loop {
        for key in std::future::poll_fn(|cx| replica.engine().store().changes().poll_changed(cx)).await {
            registry.lock().signal_key(&key);
        }
        tokio::task::yield_now().await;
    }
}

async fn follow_health(registry: &Mutex<Registry>, mut reports: HealthReports) {
    while let Some(health) = reports.next().await {
        match health {
            Health::CutOff => registry.lock().report_outage(),
            Health::Available(Some(Condition::CatchingUp)) => registry.lock().signal_all(Signal::Behind),
            Health::Available(_) | Health::Unavailable => {}
        }
    }
}
