//! The benchmark suite: which scenarios run on which contenders.
//!
//! Contenders take turns within each round, because a machine's speed drifts. A contender that fails is left out of the
//! remaining rounds, and the others continue.

mod commands;
mod instructions;
mod jobs;
mod scale;

use crate::cluster::{Cluster, Contender, SlowDisk, System};
use crate::machine::{self, CpuTime};
use crate::results::{Measurement, Results};
use crate::scenario::recovery::{self, Outage, Sample};
use crate::scenario::{self, PIPELINED, TRAFFIC};
use crate::workload::Workload;
use crate::{Result, parallelizers};
use clap::{Args, ValueEnum, value_parser};
use std::collections::BTreeMap;
use std::path::{self, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};
use tempfile::TempDir;

/// The value size, as in the paper.
const VALUE_BYTES: usize = 1024;
/// The load during recovery as a share of the peak throughput, as in the paper.
const LOAD_SHARE: f64 = 0.7;
/// Valkey's options for short measurements, which a rewrite of its append-only file would dominate.
const NO_REWRITES: &str = "--auto-aof-rewrite-percentage 0";
/// The recovery modes.
pub const MODES: [&str; 4] = ["classic", "speedy", "on-demand", "handoff"];

/// Settings that all benchmarks share.
#[derive(Debug, Args)]
pub struct Settings {
    /// Run a short smoke test, whose figures are meaningless.
    #[arg(long)]
    pub quick: bool,
    /// Number of times that each measurement is repeated.
    #[arg(long, default_value_t = 3, default_value_if("quick", "true", "1"), value_parser = value_parser!(u64).range(1..))]
    rounds: u64,
    /// Number of keys. A recovering replica misses twice as many commands. The paper has 500000.
    #[arg(long, default_value_t = 100_000, default_value_if("quick", "true", "2000"), value_parser = value_parser!(u64).range(100..))]
    keys: u64,
    /// Duration of one throughput measurement, in milliseconds.
    #[arg(long, default_value_t = 5000, default_value_if("quick", "true", "100"), value_parser = value_parser!(u64).range(10..))]
    window_ms: u64,
    /// Factor for the keys and durations of the long sections, from collection-size on.
    #[arg(long, default_value_t = 1.0, default_value_if("quick", "true", "0.01"), value_parser = parse_scale)]
    scale: f64,
    /// Directory for temporary data, on the disk under test.
    #[arg(long, value_name = "DIR", default_value = "target/bench-data")]
    data: PathBuf,
    /// The Skink binary [default: `skink` next to this program].
    #[arg(long, value_name = "PROGRAM")]
    skink: Option<PathBuf>,
    /// The Valkey binary.
    #[arg(long, value_name = "PROGRAM", default_value = "valkey-server")]
    valkey: PathBuf,
    /// The Redis binary.
    #[arg(long, value_name = "PROGRAM", default_value = "redis-server")]
    redis: PathBuf,
    /// The Kvrocks binary.
    #[arg(long, value_name = "PROGRAM", default_value = "kvrocks")]
    kvrocks: PathBuf,
    /// The etcd binary. It is used only if this program was built with the `etcd` feature.
    #[arg(long, value_name = "PROGRAM", default_value = "etcd")]
    etcd: PathBuf,
    /// The PostgreSQL server binary.
    #[arg(long, value_name = "PROGRAM", default_value = "postgres")]
    postgres: PathBuf,
}

fn parse_scale(text: &str) -> std::result::Result<f64, &'static str> {
    text.parse().ok().filter(|scale| (0.001..=10.0).contains(scale)).ok_or("expected a number from 0.001 to 10")
}

impl Settings {
    pub(crate) fn window(&self) -> Duration {
        Duration::from_millis(self.window_ms)
    }

    /// Returns how long a load runs whose throughput is not reported.
    fn short_window(&self) -> Duration {
        self.window().min(scenario::SHORT_WINDOW)
    }

    /// Returns how long the light load runs before a restart.
    fn outage(&self) -> Duration {
        2 * self.short_window()
    }

    /// Returns the number of commands that a recovering replica misses.
    fn missed(&self) -> u64 {
        2 * self.keys
    }

    fn workload(&self) -> Workload {
        Workload::new(self.keys, VALUE_BYTES, 1)
    }

    fn folder(&self) -> Result<TempDir> {
        fs::create_dir_all(&self.data)?;
        Ok(tempfile::tempdir_in(path::absolute(&self.data)?)?)
    }

    fn contender(&self, name: &str, system: System, replicas: usize) -> Contender {
        let sibling = || env::current_exe().unwrap_or_default().with_file_name("skink");
        let program = match system {
            System::Skink => self.skink.clone().unwrap_or_else(sibling),
            System::Valkey => self.valkey.clone(),
            System::Kvrocks => self.kvrocks.clone(),
            System::Etcd => self.etcd.clone(),
            System::Postgres => self.postgres.clone(),
        };
        Contender::new(name, system, program, replicas)
    }

    /// Returns Skink, Valkey and Redis, with `suffix` after their names. Redis runs exactly like Valkey.
    fn skink_and_peers(&self, suffix: &str, replicas: usize) -> [Contender; 3] {
        let contender = |name, system| self.contender(&format!("{name}{suffix}"), system, replicas);
        let peer = |name| contender(name, System::Valkey).options(NO_REWRITES);
        [contender("skink", System::Skink), peer("valkey"), Contender { program: self.redis.clone(), ..peer("redis") }]
    }

    /// Returns Skink, Valkey, Redis and another system, all with its number of replicas.
    fn compared_with(&self, other: Contender) -> [Contender; 4] {
        let [skink, valkey, redis] = self.skink_and_peers("", other.replicas);
        [skink, valkey, redis, other]
    }

    fn start(&self, contender: Contender) -> Result<Cluster> {
        Cluster::start(contender, Arc::new(self.workload()), self.folder()?)
    }
}

/// A part of the report, with its own results file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Section {
    /// The paper's recovery experiments.
    Recovery,
    /// The parallelizers.
    Parallelizers,
    /// Throughput and latency of one server.
    Server,
    /// Throughput and latency of three replicas.
    Cluster,
    /// Throughput with 1 ms added to each sync, and the CPU time of Skink's threads.
    SlowDisk,
    /// Failover and restart times.
    Failures,
    /// Outage and lost writes of Sentinel clients when the primary is killed.
    Sentinel,
    /// BullMQ's jobs per second and server CPU time per job, and a restart under that load.
    Jobs,
    /// BullMQ's lost jobs and outage when servers are killed or cut off.
    JobFailover,
    /// Sidekiq's lost and repeated jobs when the primary is killed or cut off.
    Sidekiq,
    /// Latency in round trips between distant replicas.
    RoundTrips,
    /// Throughput of one server on lists, sets, hashes and sorted sets.
    Collections,
    /// Instructions per request of one server.
    Instructions,
    /// Point operations on a thousand and on a million elements.
    CollectionSize,
    /// What a second worker gains on one server.
    Workers,
    /// Rate and disk use under minutes of overwrites, and disk use after deleting all keys.
    Sustained,
    /// Restart times of a server that is killed again and again under load.
    Restarts,
    /// Throughput with four times as much data as memory.
    LargerThanMemory,
    /// Memory, disk use and restart time with 50 million small keys.
    ManyKeys,
    /// Restart times with 0.1 to 8 GB of data, with a warm and a cold page cache.
    StateSize,
    /// Recovery at the paper's size, with its parallelizer and worker threads.
    PaperBitmap,
    /// Recovery at the paper's size, with the default settings.
    PaperDefaults,
}

impl Section {
    /// Returns the name in `--only`, in templates and of the results file.
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// Runs the section. Failures are recorded in the results.
    pub fn run(self, settings: &Settings) -> Results {
        let (mut run, cpu) = (Run::new(settings), CpuTime::now());
        let contender = |name, system, replicas| settings.contender(name, system, replicas);
        match self {
            Self::Recovery => run.recovery(),
            Self::Parallelizers => run.parallelizers(),
            Self::Server => run.throughput(contender("kvrocks", System::Kvrocks, 1)),
            Self::Cluster => run.throughput(contender("etcd", System::Etcd, 3)),
            Self::SlowDisk => run.slow_disk(),
            Self::Failures => {
                let single = [("skink-1", System::Skink), ("valkey-1", System::Valkey), ("kvrocks-1", System::Kvrocks)];
                let replicated = [("skink-3", System::Skink), ("valkey-3", System::Valkey), ("etcd-3", System::Etcd)];
                run.failures(single.map(|(name, system)| contender(name, system, 1)));
                run.failures(replicated.map(|(name, system)| contender(name, system, 3)));
            }
            Self::Sentinel => run.sentinel(),
            Self::Jobs => run.jobs(),
            Self::JobFailover => run.job_failover(),
            Self::Sidekiq => run.sidekiq(),
            Self::RoundTrips => run.round_trips(),
            Self::Collections => run.collections(),
            Self::Instructions => run.instructions(),
            Self::CollectionSize => run.collection_size(),
            Self::Workers => run.workers(),
            Self::Sustained => run.sustained(),
            Self::Restarts => run.restarts(),
            Self::LargerThanMemory => run.larger_than_memory(),
            Self::ManyKeys => run.many_keys(),
            Self::StateSize => run.state_size(),
            Self::PaperBitmap => run.paper_size(&MODES[..3], "--parallelizer bitmap --workers 8"),
            Self::PaperDefaults => run.paper_size(&["handoff"], ""),
        }
        let mut results = run.results;
        results.set_fact("machine", machine::describe());
        results.set_fact("stolen-percent", cpu.stolen_percent());
        results.set_fact("rounds", settings.rounds);
        results.set_fact("keys", thousands(settings.keys));
        results.set_fact("megabytes", settings.workload().live_bytes() / 1_000_000);
        results.set_fact("missed", thousands(settings.missed()));
        results.set_fact("window", settings.window().as_secs_f64());
        results.set_fact("outage", settings.outage().as_secs_f64());
        results
    }
}

/// Returns the options of a recovery mode, without automatic checkpoints, which would discard the log to be replayed.
fn replay_options(mode: &str, missed: u64) -> String {
    // A checkpoint is also due when batch headers fill an eighth of a WAL file.
    let log_file = if missed > 600_000 { "--log-file-mb 256" } else { "" };
    let rate = if mode == "classic" { "--recovery-rate-mb 0" } else { "" };
    format!("--recovery {mode} --checkpoint-log-mb 8192 {log_file} {rate}")
}

fn thousands(number: u64) -> String {
    if number < 1000 { number.to_string() } else { format!("{},{:03}", thousands(number / 1000), number % 1000) }
}

/// Compares three replicas of Skink with three of another build.
pub fn compare(settings: &Settings, baseline: PathBuf) -> Results {
    let mut run = Run::new(settings);
    let builds =
        [Contender::new("baseline", System::Skink, baseline, 3), settings.contender("skink", System::Skink, 3)];
    run.on_clusters(builds, settings.workload(), |cluster| {
        let restart = scenario::restart(cluster, settings.outage())?;
        Ok([restart, scenario::throughput(cluster, &TRAFFIC, settings.window())?].concat())
    });
    run.results
}

/// A benchmark in progress.
struct Run<'a> {
    settings: &'a Settings,
    results: Results,
}

impl<'a> Run<'a> {
    fn new(settings: &'a Settings) -> Self {
        Self { settings, results: Results::default() }
    }

    /// Measures each named subject once per round. The order rotates, so that no subject always goes first.
    fn rounds<T>(
        &mut self,
        mut subjects: Vec<(String, T)>,
        mut measure: impl FnMut(&mut T) -> Result<Vec<Measurement>>,
    ) {
        for round in 1..=self.settings.rounds {
            subjects.retain_mut(|(name, subject)| {
                eprintln!("  round {round}: {name}");
                measure(subject)
                    .map(|measurements| measurements.into_iter().for_each(|it| self.results.add(name, it)))
                    .map_err(|error| self.results.add_failure(name, &error))
                    .is_ok()
            });
            let shift = subjects.len().min(1);
            subjects.rotate_left(shift);
        }
    }

    /// Returns the contenders that are installed, with their names, and records their versions.
    fn installed(&mut self, contenders: impl IntoIterator<Item = Contender>) -> Vec<(String, Contender)> {
        let mut installed = Vec::new();
        for contender in contenders {
            let name = contender.name.clone();
            if contender.system != System::Skink {
                let Some(version) = contender.version() else {
                    eprintln!("  {name} is not measured: its program is missing, or its feature is not enabled");
                    continue;
                };
                self.results.set_fact(&format!("{}-version", name.split('-').next().unwrap_or_default()), version);
            }
            installed.push((name, contender));
        }
        installed
    }

    /// Starts the contenders that are installed, and measures them in rounds.
    fn on_clusters(
        &mut self,
        contenders: impl IntoIterator<Item = Contender>,
        workload: Workload,
        measure: impl FnMut(&mut Cluster) -> Result<Vec<Measurement>>,
    ) {
        let workload = Arc::new(workload);
        let mut clusters = Vec::new();
        for (name, contender) in self.installed(contenders) {
            eprintln!("  loading {name}");
            match self.settings.folder().and_then(|folder| Cluster::start(contender, Arc::clone(&workload), folder)) {
                Ok(cluster) => clusters.push((name, cluster)),
                Err(error) => self.results.add_failure(&name, &error),
            }
        }
        self.rounds(clusters, measure);
    }

    /// Compares Skink, Valkey and Redis with another system.
    fn throughput(&mut self, other: Contender) {
        let (settings, contenders) = (self.settings, self.settings.compared_with(other));
        let workload = settings.workload();
        self.on_clusters(contenders, workload, |cluster| scenario::throughput(cluster, &TRAFFIC, settings.window()));
    }

    fn slow_disk(&mut self) {
        let settings = self.settings;
        let disk = match SlowDisk::build() {
            Ok(disk) => Arc::new(disk),
            Err(error) => return self.results.add_failure("disk", &error),
        };
        let systems = |replicas| {
            let etcd = settings.contender(&format!("etcd-{replicas}"), System::Etcd, replicas);
            settings.skink_and_peers(&format!("-{replicas}"), replicas).into_iter().chain([etcd])
        };
        let on_slow_disk = |contender| Contender { slow_disk: Some(Arc::clone(&disk)), ..contender };
        let contenders = Vec::from_iter([1, 3].into_iter().flat_map(systems).map(on_slow_disk));
        self.results.set_fact("half-window", (settings.window() / 2).as_secs_f64());
        self.results.set_fact("short-window", settings.short_window().as_secs_f64());
        self.on_clusters(contenders.clone(), Workload::new(settings.keys, 100, 1), |cluster| {
            scenario::slow_disk::measure(cluster, settings.window())
        });
        self.job_throughput(contenders.into_iter().filter(|contender| contender.system != System::Etcd));
    }

    fn failures(&mut self, contenders: [Contender; 3]) {
        let settings = self.settings;
        self.on_clusters(contenders, settings.workload(), |cluster| {
            let mut measurements = scenario::restart(cluster, settings.outage())?;
            if cluster.contender().has_elections() {
                measurements.push(scenario::failover(cluster, settings.short_window())?);
            }
            Ok(measurements)
        });
    }

    fn sentinel(&mut self) {
        let settings = self.settings;
        let systems = [("skink", System::Skink), ("valkey", System::Valkey)];
        let contenders =
            self.installed(systems.map(|(name, system)| settings.contender(name, system, 3).with_sentinels()));
        // Each round gets a new cluster, because Valkey's sentinels delay a failover that closely follows another.
        self.rounds(contenders, |contender| {
            scenario::sentinel::kill_primary(settings.start(contender.clone())?, settings.short_window())
        });
    }

    fn round_trips(&mut self) {
        let (settings, round_trip) = (self.settings, Some(Duration::from_millis(40)));
        let contenders = [("skink", System::Skink), ("etcd", System::Etcd)]
            .map(|(name, system)| Contender { round_trip, ..settings.contender(name, system, 3) });
        let workload = Workload::new(1000, 100, 1);
        self.on_clusters(contenders, workload, |cluster| scenario::round_trips(cluster, settings.short_window() / 2));
    }

    fn parallelizers(&mut self) {
        let settings = self.settings;
        let names = ["sequential", "graph", "bitmap", "table"];
        self.rounds(names.map(|name| (name.to_owned(), name)).into(), |name| {
            parallelizers::measure(name.parse()?, settings.keys / 100, settings.window())
        });
        let server =
            |name| settings.contender(name, System::Skink, 1).options(format!("--workers 2 --parallelizer {name}"));
        self.on_clusters(names.map(server), settings.workload(), |cluster| {
            scenario::throughput(cluster, &[PIPELINED], settings.window())
        });
    }

    /// Measures each mode with dependency probabilities of 0% and 5% (`MODE-0`, `MODE-5`), and with 5% and an empty
    /// disk (`MODE-empty`).
    fn recovery(&mut self) {
        let settings = self.settings;
        let start = |mode: &str| {
            let options = replay_options(mode, settings.missed());
            settings.start(settings.contender(mode, System::Skink, 3).options(options))
        };
        let rate = match start("handoff").and_then(|mut cluster| recovery::peak(&mut cluster, settings.missed())) {
            Ok(peak) => LOAD_SHARE * peak,
            Err(error) => return self.results.add_failure("peak", &error),
        };
        self.results.add("load", Measurement::new("rate", "/s", rate));
        let variants = [("0", 0.0, false), ("5", 0.05, false), ("empty", 0.05, true)];
        let mut cases = Vec::new();
        for (variant, dependency, loses_disk) in variants {
            let outage = Outage { rate, missed: settings.missed(), dependency, loses_disk };
            // With an empty disk, on-demand recovery is a hand-off.
            let modes = MODES.into_iter().filter(|mode| !(loses_disk && *mode == "on-demand"));
            cases.extend(modes.map(|mode| (format!("{mode}-{variant}"), (mode, variant, outage))));
        }
        let mut timelines: BTreeMap<&str, Vec<Vec<Sample>>> = BTreeMap::new();
        self.rounds(cases, |(mode, variant, outage)| {
            let recovery = recovery::measure(&mut start(mode)?, *outage)?;
            if *variant == "5" {
                timelines.entry(mode).or_default().push(recovery.samples);
            }
            Ok(recovery.measurements)
        });
        for (variant, ..) in variants {
            MODES.iter().for_each(|mode| self.add_speedup(&format!("{mode}-{variant}"), &format!("classic-{variant}")));
        }
        for (mode, mut rounds) in timelines {
            rounds.sort_by_key(|samples| samples.last().map(|last| last.at));
            self.add_timeline(&format!("{mode}-5"), &rounds[rounds.len() / 2]);
        }
    }

    /// Adds the paper's recovery speedup for each round: how much sooner than `classic` the first reply came. Its
    /// inverse is the paper's MTTF ratio.
    fn add_speedup(&mut self, case: &str, classic: &str) {
        let times = |case| self.results.get(case, "first-reply").map_or(Vec::new(), |it| it.values().to_vec());
        for (classic, time) in times(classic).into_iter().zip(times(case)) {
            self.results.add(case, Measurement::new("speedup", "x", classic / time));
            self.results.add(case, Measurement::new("mttf-ratio", "%", 100.0 * time / classic));
        }
    }

    /// Adds about 25 points of one recovery's progress, for the plot.
    fn add_timeline(&mut self, case: &str, samples: &[Sample]) {
        let mut points: Vec<&Sample> = samples.iter().rev().step_by(samples.len().div_ceil(25).max(4)).collect();
        points.reverse();
        for pair in points.windows(2) {
            let rate = (pair[1].new_commands - pair[0].new_commands) / (pair[1].at - pair[0].at).as_secs_f64();
            self.results.add(case, Measurement::time("timeline-from", pair[0].at));
            self.results.add(case, Measurement::time("timeline-to", pair[1].at));
            self.results.add(case, Measurement::new("timeline-new", "/s", rate.round().max(0.0)));
            self.results.add(case, Measurement::new("timeline-old", "%", (100.0 * pair[1].old_left).round()));
        }
    }
}
