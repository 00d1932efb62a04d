//! The sections with BullMQ and Sidekiq. Every measurement gets new servers, because it needs an empty queue.

use super::{Run, Settings, thousands};
use crate::Result;
use crate::cluster::{Cluster, Contender, Postgres, System};
use crate::results::Measurement;
use crate::scenario::jobs::{self, Fault};
use crate::workload::Workload;
use std::sync::Arc;
use std::time::Duration;

/// Makes sure that a job library can run, and describes its versions.
type PrepareClient = fn() -> Result<String>;

fn start(settings: &Settings, contender: &Contender) -> Result<Cluster> {
    Cluster::start(contender.clone(), Arc::new(Workload::new(1000, 100, 1)), settings.folder()?)
}

impl Run<'_> {
    pub(super) fn jobs(&mut self) {
        let settings = self.settings;
        let mut contenders = [settings.skink_and_peers("-1", 1), settings.skink_and_peers("-3", 3)].concat();
        contenders.push(settings.contender("postgres-1", System::Postgres, 1));
        self.with_client(jobs::install_bullmq, contenders, |contender| {
            if contender.system == System::Postgres {
                jobs::postgres_throughput(&Postgres::start(contender, settings.folder()?)?, settings.window())
            } else {
                jobs::throughput(start(settings, contender)?, settings.window())
            }
        });
        let replicated = settings.contender("skink-3", System::Skink, 3);
        self.with_client(jobs::install_bullmq, [replicated], |contender| {
            jobs::restart(start(settings, contender)?, settings.outage())
        });
    }

    /// Measures only BullMQ's rate and the CPU time per job.
    pub(super) fn job_throughput(&mut self, contenders: impl IntoIterator<Item = Contender>) {
        let settings = self.settings;
        self.with_client(jobs::install_bullmq, contenders, |contender| {
            jobs::throughput(start(settings, contender)?, settings.window())
        });
    }

    pub(super) fn job_failover(&mut self) {
        // Each of Valkey's failovers takes seconds.
        let (count, kills) = if self.settings.quick { (200, 1) } else { (10_000, 3) };
        self.results.set_fact("jobs", thousands(count as u64));
        self.under_faults(jobs::install_bullmq, &[Fault::Kills(kills), Fault::Partition], |cluster, fault| {
            jobs::bullmq_failover(cluster, fault, count)
        });
    }

    pub(super) fn sidekiq(&mut self) {
        let kills = 5;
        let faults = [Fault::Partition, Fault::PrimaryKills(kills)];
        // The smoke test has only the partition, which ends with a kill, and does not wait for redeliveries.
        let (count, faults, quiet_seconds) =
            if self.settings.quick { (300, &faults[..1], 0) } else { (6000, &faults[..], 3) };
        self.results.set_fact("jobs", thousands(count as u64));
        self.results.set_fact("kills", kills);
        self.under_faults(jobs::sidekiq_versions, faults, |cluster, fault| {
            jobs::sidekiq_failover(cluster, fault, count, quiet_seconds)
        });
    }

    /// Measures both systems with their sentinels, under each fault.
    fn under_faults(
        &mut self,
        client: PrepareClient,
        faults: &[Fault],
        measure: impl Fn(Cluster, Fault) -> Result<Vec<Measurement>>,
    ) {
        let settings = self.settings;
        for &fault in faults {
            let (case, round_trip) = match fault {
                Fault::Kills(_) | Fault::PrimaryKills(_) => ("kills", None),
                Fault::Partition => ("partition", Some(Duration::ZERO)),
            };
            let [skink, valkey, _] = settings.skink_and_peers(&format!("-{case}"), 3);
            let contenders = [skink, valkey].map(|it| Contender { round_trip, ..it.with_sentinels() });
            self.with_client(client, contenders, |contender| measure(start(settings, contender)?, fault));
        }
    }

    fn with_client(
        &mut self,
        client: PrepareClient,
        contenders: impl IntoIterator<Item = Contender>,
        measure: impl Fn(&Contender) -> Result<Vec<Measurement>>,
    ) {
        match client() {
            Ok(versions) => self.results.set_fact("client", versions),
            Err(error) => return self.results.add_failure("client", &error),
        }
        let contenders = self.installed(contenders);
        self.rounds(contenders, |contender| measure(contender));
    }
}
