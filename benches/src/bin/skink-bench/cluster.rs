//! Compares three replicas of Skink over loopback TCP with etcd, with replicated Redis using `WAIT 1`, and with
//! standalone Skink and Redis.
//!
//! All contenders run throughout and hold all keys. Each round measures every scenario on all contenders in turn, so
//! that compared values are taken seconds apart. The steady-state scenarios come first, then those that kill or pause
//! replicas; a cluster recovers fully after each of these. A contender whose program is missing is left out with a
//! message.

use clap::Args;
use skink_benches::cli::{Binary, Common};
use skink_benches::cluster::contender::{CONTENDERS, Contender};
use skink_benches::cluster::steady::{self, Scenario, updates_label};
use skink_benches::cluster::{Cluster, ClusterError, failover, memory, outage, pause};
use skink_benches::figures::MachineTime;
use skink_benches::plot::{Chart, Curve, Scale};
use skink_benches::report::{Goal, Measurement, Reach, Report, interleave};
use skink_benches::workload::Workload;
use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

const PIPELINED: &str = "SET, 64 clients, pipeline 50 (etcd: 8 clients, transactions of 50)";
const READS: &str = "linearizable GET, 64 clients (Redis: at the master)";
/// Client counts for plain updates, without and with plots.
const CLIENTS: &[usize] = &[1, 64, 512];
const CLIENTS_OF_PLOTS: &[usize] = &[1, 4, 16, 64, 256, 512];

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    common: Common,
    #[command(flatten)]
    binary: Binary,
    /// Leave out etcd.
    #[arg(long)]
    no_etcd: bool,
    /// Leave out Redis, with and without replicas.
    #[arg(long)]
    no_redis: bool,
    /// Also measure Skink with sequential execution, and with two worker threads per replica.
    #[arg(long)]
    schedulers: bool,
    /// Also measure three replicas of this Skink binary, for comparison.
    #[arg(long, value_name = "BINARY")]
    baseline: Option<PathBuf>,
    /// Leave out contenders, by name, separated by commas.
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    without: Vec<String>,
    /// Only scenarios whose label contains this text, such as "SET", "64 clients", "leader", "follower", "pause" or "memory".
    #[arg(long, default_value = "")]
    only: String,
    /// Threads of the load generator. The generator for etcd always has one.
    #[arg(long, default_value_t = 1)]
    load_threads: usize,
    /// Duration of each overload scenario, in seconds.
    #[arg(long, default_value_t = 5.0)]
    overload_seconds: f64,
    /// Folder for plots against the number of clients, as SVG and CSV. More client counts are measured for them.
    #[arg(long, value_name = "FOLDER")]
    plots: Option<PathBuf>,
}

/// The steps of a round, in order.
enum Step {
    Steady(Scenario),
    Pause,
    Failover,
    Outage,
    Memory,
}

impl Step {
    fn label(&self) -> &str {
        match self {
            Self::Steady(scenario) => &scenario.label,
            Self::Pause => pause::METRIC,
            Self::Failover => "kill -9 of the leader",
            Self::Outage => "a follower goes and comes back",
            Self::Memory => "memory under overload, and with a stopped follower",
        }
    }

    fn concerns(&self, contender: Contender) -> bool {
        match self {
            Self::Steady(_) => true,
            Self::Failover => contender.is_led_by_any(),
            Self::Pause | Self::Outage | Self::Memory => contender.replicas() > 1,
        }
    }
}

pub fn main(arguments: Arguments) -> Result<(), Box<dyn Error>> {
    let common = &arguments.common;
    let workload = common.workload();
    let mut report = Report::new("cluster");
    report.note(common.describe(&workload));
    report.note(format!("overload for {:.1} s", arguments.overload().as_secs_f64()));
    goals().into_iter().for_each(|goal| report.goal(goal));
    let mut clusters = start(&arguments, &workload)?;
    let steps = arguments.steps();
    for round in 0..common.rounds() {
        for (index, step) in steps.iter().enumerate() {
            eprintln!("round {round}: {}", step.label());
            let first_version = ((round * steps.len() + index + 1) as u64) << 40;
            interleave(&in_turn(clusters.len(), round), 1, |number, _| {
                let cluster = &mut clusters[*number];
                let before = MachineTime::now();
                let mut measurements = perform(step, cluster, &arguments, &workload, first_version)?;
                if !measurements.is_empty() {
                    measurements.extend(before.and_then(|before| before.stolen_since(step.label())));
                }
                for measurement in measurements {
                    report.add(cluster.contender().name(), round, measurement);
                }
                Ok::<_, ClusterError>(())
            })?;
        }
    }
    let names: Vec<&str> = clusters.iter().map(|cluster| cluster.contender().name()).collect();
    if let Some(folder) = &arguments.plots {
        for (figure, unit) in [("throughput", "k/s"), ("p50", "ms"), ("p99", "ms")] {
            chart(&report, &names, figure, unit).write(folder, &format!("cluster-{figure}"))?;
        }
    }
    clusters.into_iter().try_for_each(Cluster::stop)?;
    report.publish(common.out.as_deref())?;
    Ok(())
}

/// Returns the order of the contenders in a round. One contender's background work slows the next, so each goes first
/// equally often and has more than one predecessor.
fn in_turn(contenders: usize, round: usize) -> Vec<usize> {
    let mut order: Vec<usize> = (0..contenders).map(|turn| (round + turn) % contenders).collect();
    if round % 2 == 1 {
        order[1..].reverse();
    }
    order
}

impl Arguments {
    fn overload(&self) -> Duration {
        let asked = Duration::from_secs_f64(self.overload_seconds.clamp(0.01, 3600.0));
        if self.common.quick { asked.min(self.common.stretch()) } else { asked }
    }

    fn steps(&self) -> Vec<Step> {
        let clients = if self.plots.is_some() { CLIENTS_OF_PLOTS } else { CLIENTS };
        let steady = |label: &str, pipeline: usize, read_share: f64| Scenario {
            label: label.to_owned(),
            pipeline,
            read_share,
            ..Scenario::updates(64)
        };
        let mut steps: Vec<Step> = clients.iter().map(|clients| Step::Steady(Scenario::updates(*clients))).collect();
        let label = format!("{} at a follower", updates_label(1));
        steps.push(Step::Steady(Scenario { label, begins_at_follower: true, ..Scenario::updates(1) }));
        steps.push(Step::Steady(steady(READS, 1, 1.0)));
        steps.push(Step::Steady(steady(PIPELINED, 50, 0.0)));
        steps.extend([Step::Pause, Step::Failover, Step::Outage, Step::Memory]);
        steps.retain(|step| step.label().contains(&self.only));
        steps
    }

    fn leaves_out(&self, contender: Contender) -> bool {
        let by_flag = match contender {
            Contender::Etcd => self.no_etcd,
            Contender::RedisWait | Contender::RedisAlone => self.no_redis,
            Contender::SkinkSequential | Contender::SkinkThreads => !self.schedulers,
            Contender::SkinkBaseline => self.baseline.is_none(),
            Contender::Skink | Contender::SkinkAlone => false,
        };
        by_flag || self.without.iter().any(|name| name == contender.name())
    }
}

/// Starts and fills all contenders that can take part.
fn start(arguments: &Arguments, workload: &Workload) -> Result<Vec<Cluster>, Box<dyn Error>> {
    let known = |name: &&String| !CONTENDERS.iter().any(|contender| contender.name() == *name);
    if let Some(unknown) = arguments.without.iter().find(known) {
        return Err(
            format!("no contender named {unknown}; there are {}", CONTENDERS.map(Contender::name).join(", ")).into()
        );
    }
    let skink = arguments.binary.path()?;
    let mut clusters = Vec::new();
    for contender in CONTENDERS.into_iter().filter(|contender| !arguments.leaves_out(*contender)) {
        let skink = match (contender, &arguments.baseline) {
            (Contender::SkinkBaseline, Some(baseline)) => baseline,
            _ => &skink,
        };
        if let Some(obstacle) = contender.obstacle(skink) {
            eprintln!("leaving out {}: {obstacle}", contender.name());
            continue;
        }
        eprintln!("loading {}", contender.name());
        let folder = arguments.common.temporary_folder(contender.name())?;
        let cluster = Cluster::start(contender, skink, folder)?;
        cluster.fill(workload)?;
        clusters.push(cluster);
    }
    if clusters.is_empty() { Err("nobody takes part".into()) } else { Ok(clusters) }
}

fn perform(
    step: &Step,
    cluster: &mut Cluster,
    arguments: &Arguments,
    workload: &Workload,
    first_version: u64,
) -> Result<Vec<Measurement>, ClusterError> {
    if !step.concerns(cluster.contender()) {
        return Ok(Vec::new());
    }
    let stretch = arguments.common.stretch();
    match step {
        Step::Steady(scenario) => {
            steady::measure(cluster, scenario, arguments.load_threads, stretch, workload, first_version)
        }
        Step::Pause => pause::measure(cluster, stretch, workload, first_version),
        Step::Failover => failover::measure(cluster, stretch, workload, first_version),
        Step::Outage => outage::measure(cluster, stretch, workload, first_version),
        Step::Memory => memory::measure(cluster, arguments.overload(), workload, first_version),
    }
}

/// Returns the performance targets for three replicas of Skink.
fn goals() -> Vec<Goal> {
    let [etcd, redis, redis_alone, skink_alone, sequential] = [
        Contender::Etcd,
        Contender::RedisWait,
        Contender::RedisAlone,
        Contender::SkinkAlone,
        Contender::SkinkSequential,
    ]
    .map(Contender::name);
    let goal = |label: &str, figure: &str, against: Option<&'static str>, reach: Reach| Goal {
        metric: if figure.is_empty() { label.to_owned() } else { format!("{label}: {figure}") },
        contender: Contender::Skink.name(),
        against,
        reach,
    };
    let (one, some, many) = (updates_label(1), updates_label(64), updates_label(512));
    vec![
        goal(&some, "throughput", Some(etcd), Reach::AtLeast(6.0)),
        goal(&many, "throughput", Some(etcd), Reach::AtLeast(6.0)),
        goal(&some, "throughput", Some(redis), Reach::AtLeast(1.5)),
        goal(&many, "throughput", Some(redis), Reach::AtLeast(2.0)),
        goal(&one, "p50", Some(redis), Reach::AtMost(1.0)),
        goal(&some, "p99", Some(etcd), Reach::AtMost(0.3)),
        goal(READS, "throughput", Some(etcd), Reach::AtLeast(10.0)),
        goal(PIPELINED, "throughput", Some(redis), Reach::AtLeast(3.0)),
        goal(PIPELINED, "throughput", Some(etcd), Reach::AtLeast(4.0)),
        goal(PIPELINED, "throughput", Some(redis_alone), Reach::AtLeast(0.7)),
        goal(PIPELINED, "throughput", Some(sequential), Reach::AtLeast(1.0)),
        goal(&some, steady::PROCESSOR_FIGURE, Some(skink_alone), Reach::AtMost(3.2)),
        goal(failover::METRIC, "", None, Reach::AtMost(1.0)),
        goal(failover::METRIC, "", Some(etcd), Reach::AtMost(0.5)),
        goal(outage::DOWN_METRIC, "", None, Reach::AtLeast(0.9)),
        goal(outage::CATCHING_UP_METRIC, "", None, Reach::AtLeast(0.9)),
    ]
}

/// Plots the medians of plain updates against the number of clients.
fn chart(report: &Report, contenders: &[&str], figure: &str, unit: &str) -> Chart {
    let curve = |name: &&str| {
        let point = |clients: &usize| {
            let median = report.median(&format!("{}: {figure}", updates_label(*clients)), name)?;
            Some((*clients as f64, median))
        };
        Curve { name: (*name).to_owned(), points: CLIENTS_OF_PLOTS.iter().filter_map(point).collect() }
    };
    let curves = contenders.iter().map(curve).collect();
    Chart { title: format!("SET {figure} ({unit})"), x: "clients".to_owned(), curves, scale: Scale::Logarithmic }
}

#[cfg(test)]
mod tests {
    use super::in_turn;

    #[test]
    fn every_contender_is_first_as_often() {
        for contenders in 1..=6 {
            assert!((0..contenders).map(|round| in_turn(contenders, round)[0]).eq(0..contenders));
        }
        assert_eq!([in_turn(3, 0), in_turn(3, 1)], [[0, 1, 2], [1, 0, 2]]);
    }
}
