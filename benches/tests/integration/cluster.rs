//! Runs the scenarios on real processes of other systems. `skink-bench report --quick` covers Skink.

use skink_benches::cluster::{Cluster, Contender, System};
use skink_benches::scenario::{self, TRAFFIC};
use skink_benches::workload::Workload;
use std::sync::Arc;
use std::time::Duration;

const WINDOW: Duration = Duration::from_millis(200);

/// Starts a cluster and restarts one of its servers. The throughput scenario then fails if a key is missing.
fn run_scenarios(system: System, program: &str, replicas: usize) -> Cluster {
    let (contender, workload) = (Contender::new(program, system, program, replicas), Workload::new(500, 64, 3));
    let mut cluster = Cluster::start(contender, Arc::new(workload), tempfile::tempdir().unwrap()).unwrap();
    let mut measurements = scenario::restart(&mut cluster, WINDOW).unwrap();
    measurements.extend(scenario::throughput(&mut cluster, &TRAFFIC, WINDOW).unwrap());
    assert!(measurements.iter().all(|measurement| measurement.value > 0.0), "{measurements:?}");
    cluster
}

#[test]
#[ignore = "needs redis-server"]
fn scenarios_run_on_replicated_redis() {
    run_scenarios(System::Valkey, "redis-server", 3);
}

#[test]
#[ignore = "needs redis-server"]
fn scenarios_run_on_standalone_redis() {
    run_scenarios(System::Valkey, "redis-server", 1);
}

#[cfg(feature = "etcd")]
#[test]
#[ignore = "needs etcd"]
fn etcd_failover_takes_an_election_timeout() {
    let failover = scenario::failover(&mut run_scenarios(System::Etcd, "etcd", 3), WINDOW).unwrap();
    assert!(failover.value > 100.0, "{failover:?}");
}
