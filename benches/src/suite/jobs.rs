//! The sections with BullMQ. Every measurement gets new servers, because it needs an empty queue.

use super::{NO_REWRITES, Run, thousands};
use crate::Result;
use crate::cluster::{Cluster, Contender, System};
use crate::results::Measurement;
use crate::scenario::jobs::{self, Fault};
use crate::workload::Workload;
use std::sync::Arc;
use std::time::Duration;

impl Run<'_> {
    pub(super) fn jobs(&mut self) {
        let settings = self.settings;
        let contenders = [self.skink_and_valkey("1", 1), self.skink_and_valkey("3", 3)].concat();
        self.with_bullmq(contenders, |cluster| jobs::throughput(cluster, settings.window()));
        let replicated = settings.contender("skink-3", System::Skink, 3);
        self.with_bullmq([replicated], |cluster| jobs::restart(cluster, settings.outage()));
    }

    pub(super) fn job_failover(&mut self) {
        // Each of Valkey's failovers takes seconds.
        let (count, kills) = if self.settings.quick { (200, 1) } else { (10_000, 3) };
        self.results.set_fact("jobs", thousands(count as u64));
        let cases = [("kills", Fault::Kills(kills), None), ("partition", Fault::Partition, Some(Duration::ZERO))];
        for (case, fault, round_trip) in cases {
            let contenders = self.skink_and_valkey(case, 3).map(|it| Contender { round_trip, ..it.with_sentinels() });
            self.with_bullmq(contenders, |cluster| jobs::survive(cluster, fault, count));
        }
    }

    fn skink_and_valkey(&self, case: &str, replicas: usize) -> [Contender; 2] {
        let contender = |name, system| self.settings.contender(&format!("{name}-{case}"), system, replicas);
        [contender("skink", System::Skink), contender("valkey", System::Valkey).options(NO_REWRITES)]
    }

    fn with_bullmq(
        &mut self,
        contenders: impl IntoIterator<Item = Contender>,
        measure: impl Fn(Cluster) -> Result<Vec<Measurement>>,
    ) {
        match jobs::install() {
            Ok(versions) => self.results.set_fact("client", versions),
            Err(error) => return self.results.add_failure("bullmq", &error),
        }
        let (settings, contenders) = (self.settings, self.installed(contenders));
        let workload = Arc::new(Workload::new(1000, 100, 1));
        self.rounds(contenders, |it| measure(Cluster::start(it.clone(), Arc::clone(&workload), settings.folder()?)?));
    }
}
