//! A cache of Django beside BullMQ, with `--cache`.

use super::program::Program;
use crate::SMALL;
use skink_tests::cluster::others;
use skink_tests::tools::{node_with_redis_clients, python_with_redis_py};
use skink_tests::{Cluster, Watchdog};

const PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/applications/frameworks");

#[test]
#[ignore = "runs last, and needs Python, pip, Node and npm"]
fn django_overfills_its_cache_beside_bullmq_through_a_failover() {
    let _watchdog = Watchdog::minutes(10, "django_overfills_its_cache_beside_bullmq_through_a_failover");
    // The second pattern names the jobs too.
    let mut cluster = Cluster::start(&[SMALL, &["--cache", ":1:*,shop:*", "--cache-limit", "4mb"]].concat());
    let leader = cluster.leader();
    let urls = Vec::from_iter(others(leader).iter().map(|it| format!("redis://{}", cluster.addresses().client(*it))));
    cluster.wait_for_info(others(leader)[0], "cache_limit", |limit| limit != "0");
    let mut jobs = Program::start(node_with_redis_clients().current_dir(PROGRAMS).args(["bullmq_busy.js", &urls[1]]));
    assert_eq!(jobs.next().as_deref(), Some("busy"));
    let mut cache = Program::start(python_with_redis_py().current_dir(PROGRAMS).args(["django_full.py", &urls[0]]));
    assert_eq!(cache.next().as_deref(), Some("half"));
    cluster.kill9(leader);
    cache.finish();
    jobs.proceed();
    jobs.finish();
    cluster.restart(leader);
    cluster.finish();
}
