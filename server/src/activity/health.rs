//! The signal that tells blocked clients and subscribers whether their replica still learns of writes.
//!
//! They send no requests that could time out, so they could not otherwise tell an outage from a quiet key or channel.

use skink_replication::cluster::status::Condition;
use skink_replication::runtime::Replica;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;

const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// How well a replica follows its cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    /// It serves requests, in this condition if it is a member.
    Available(Option<Condition>),
    /// It does not serve, or has been stalled for half of the request timeout.
    Unavailable,
    /// It has been unavailable for longer than the request timeout.
    CutOff,
}

/// Receives a replica's health at regular intervals, even if it has not changed.
#[derive(Clone)]
pub(crate) struct HealthReports(watch::Receiver<Health>);

impl HealthReports {
    /// Starts the reports on the calling thread's event loop.
    pub(crate) fn start(replica: Arc<Replica>) -> HealthReports {
        let (sender, receiver) = watch::channel(Health::Unavailable);
        tokio::task::spawn_local(report(replica, sender));
        HealthReports(receiver)
    }

    /// Waits for the next report. A standalone server has none.
    pub(super) async fn next(&mut self) -> Option<Health> {
        self.0.changed().await.ok()?;
        Some(*self.0.borrow())
    }
}

async fn report(replica: Arc<Replica>, sender: watch::Sender<Health>) {
    let Some(timeout) = replica.request_timeout() else { return };
    // Counted in intervals, so that a pause of the process is not an outage.
    let mut outage = Duration::ZERO;
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        let is_serving = replica.statistics().is_serving.load(Ordering::Relaxed);
        let health = if is_serving && replica.stalled_for() < timeout / 2 {
            outage = Duration::ZERO;
            Health::Available(replica.status().own().map(|own| own.condition))
        } else {
            outage += REPORT_INTERVAL;
            if outage > timeout { Health::CutOff } else { Health::Unavailable }
        };
        sender.send_replace(health);
    }
}
