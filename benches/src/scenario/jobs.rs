//! Experiments with real job queues. One process adds and runs the jobs: `benches/bullmq/load.js` for BullMQ, and
//! `benches/sidekiq/load.rb` for Sidekiq.

use crate::Result;
use crate::cluster::{Cluster, Postgres, Process, TIMEOUT, wait_for};
use crate::load::{Load, OnError};
use crate::machine::{self, wait_until_idle};
use crate::results::Measurement;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/bullmq");
const LIBRARIES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/libraries/bullmq");
const SIDEKIQ_LOAD: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/sidekiq/load.rb");
/// BullMQ's adds in flight, and its worker's concurrency.
const CONCURRENCY: usize = 32;
const WARM_UP_JOBS: usize = 10 * CONCURRENCY;
/// BullMQ's jobs per second during faults. The rate is fixed, because a faster system would have more jobs to lose.
const FAULT_RATE: u32 = 1000;

/// What happens to the servers while jobs run.
#[derive(Debug, Clone, Copy)]
pub enum Fault {
    /// This many servers are killed and restarted in turn. The primary is next, unless it has had its turn.
    Kills(usize),
    /// The current primary is killed and restarted, this many times.
    PrimaryKills(usize),
    /// The primary is cut off from its peers for good. Clients still reach it.
    Partition,
}

impl Fault {
    fn failures(self) -> usize {
        match self {
            Self::Kills(kills) | Self::PrimaryKills(kills) => kills,
            Self::Partition => 1,
        }
    }

    /// Returns how many of `jobs` jobs are released at a time.
    ///
    /// There is a step for each failure, and a last one, so that the final counts come from the final primary. Every
    /// failure thus happens under load, however long the cluster takes to recover from the previous one.
    fn step(self, jobs: usize) -> usize {
        jobs.div_ceil(self.failures() + 1)
    }

    /// Runs all steps but the last, each with its failure. Returns the server that remains cut off, if any.
    fn inject(self, cluster: &mut Cluster, queue: &mut Queue, step: usize) -> Result<Option<usize>> {
        let mut spared: Vec<usize> = (0..cluster.contender().replicas).collect();
        let mut cut_off = None;
        for first in (0..self.failures()).map(|failure| failure * step) {
            queue.release_step()?;
            queue.wait_for_adds(first + step / 5)?;
            match self {
                Self::Kills(_) | Self::PrimaryKills(_) => {
                    let mut victim = cluster.primary(None)?;
                    if let Self::Kills(_) = self {
                        victim = spared.remove(spared.iter().position(|server| *server == victim).unwrap_or(0));
                    }
                    cluster.kill(victim);
                    // The outage must end without the victim.
                    queue.wait_for_adds(first + step / 2)?;
                    cluster.rejoin(victim)?;
                }
                Self::Partition => cut_off = Some(cluster.cut_off_leader()?),
            }
            queue.wait_for_adds(first + step)?;
        }
        Ok(cut_off)
    }
}

/// Describes the versions of Sidekiq, its Redis client and Ruby. Fails unless Sidekiq 7 is installed.
pub fn sidekiq_versions() -> Result<String> {
    let versions =
        r#"puts "Sidekiq #{Sidekiq::VERSION} with redis-client #{RedisClient::VERSION} on Ruby #{RUBY_VERSION}""#;
    machine::output("ruby", &["-r", "sidekiq", "-e", versions])
        .filter(|versions| versions.starts_with("Sidekiq 7."))
        .ok_or_else(|| "Sidekiq 7 is not installed".into())
}

/// Installs the pinned BullMQ unless it is present, and describes the versions. Fails without Node or npm.
pub fn install_bullmq() -> Result<String> {
    fs::create_dir_all(LIBRARIES)?;
    fs::copy(format!("{SOURCE}/package.json"), format!("{LIBRARIES}/package.json"))?;
    let versions = "const { bullmq, ioredis } = require(process.argv[1] + '/package.json').dependencies; \
                    `BullMQ ${bullmq} with ioredis ${ioredis} on Node ${process.versions.node}`";
    machine::output("npm", &["install", "--prefer-offline", "--no-audit", "--ignore-scripts", "--prefix", LIBRARIES])
        .and_then(|_| machine::output("node", &["--print", versions, SOURCE]))
        .ok_or_else(|| format!("cannot install BullMQ; check that `npm install` works in {LIBRARIES}").into())
}

/// Adds jobs at the leader for `window`. Measures their rate until the last has completed, and the CPU time of all
/// servers per job.
pub fn throughput(mut cluster: Cluster, window: Duration) -> Result<Vec<Measurement>> {
    measure_jobs(bullmq_at_leader(&mut cluster, window)?, window, || cluster.cpu_time())
}

/// Like [`throughput`], with BullMQ's PostgreSQL backend.
pub fn postgres_throughput(server: &Postgres, window: Duration) -> Result<Vec<Measurement>> {
    let mut load = bullmq_for(window);
    load.env("BULLMQ_POSTGRES_URL", server.url());
    measure_jobs(load, window, || server.cpu_time())
}

fn measure_jobs(
    mut load: Command,
    window: Duration,
    cpu_time: impl Fn() -> Result<Duration>,
) -> Result<Vec<Measurement>> {
    wait_until_idle(window / 2);
    // The warm-up opens the connections and loads the scripts. The measured jobs follow in a single step.
    load.args(["--warm-up", &WARM_UP_JOBS.to_string(), "--step", "Infinity"]);
    let mut queue = Queue::start(load)?;
    queue.wait_for("the warm-up", |queue| queue.is_ready)?;
    let cpu_before = cpu_time()?;
    queue.release_step()?;
    queue.wait_until_done()?;
    let cpu = cpu_time()?.saturating_sub(cpu_before);
    let (first, last) = queue.added.first().zip(queue.completed.values().max()).ok_or("no job completed")?;
    let seconds = last.saturating_sub(first.1).max(window).as_secs_f64();
    let jobs = queue.completed.len() as f64;
    Ok(vec![
        Measurement::new("rate", "/s", jobs / seconds),
        Measurement::new("cpu", "µs", cpu.as_secs_f64() * 1e6 / jobs),
    ])
}

/// Returns the command that runs `load.js` with space-separated `arguments`.
fn bullmq(arguments: &str) -> Command {
    let mut node = Command::new("node");
    node.arg(format!("{SOURCE}/load.js")).args(format!("{arguments} --concurrency {CONCURRENCY}").split(' '));
    node.env("NODE_PATH", format!("{LIBRARIES}/node_modules"));
    node
}

fn bullmq_for(time: Duration) -> Command {
    bullmq(&format!("--jobs Infinity --seconds {}", time.as_secs_f64()))
}

fn bullmq_at_leader(cluster: &mut Cluster, time: Duration) -> Result<Command> {
    let leader = cluster.leader()?;
    let mut load = bullmq_for(time);
    load.args(["--address", &cluster.endpoint(leader).address.to_string()]);
    Ok(load)
}

/// Returns the sentinels as `HOST:PORT,...`, and the first primary as `MONITORED_ADDRESS=CLIENT_ADDRESS`.
fn sentinels_and_alias(cluster: &Cluster) -> (String, String) {
    let sentinels = cluster.sentinels().iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    (sentinels, format!("{}={}", cluster.monitored_address(), cluster.endpoint(0).address))
}

/// Runs `jobs` Sidekiq jobs through Sentinel and the fault. Counts the lost and the repeated ones, once the primary has
/// held no job for `quiet_seconds`.
pub fn sidekiq_failover(
    mut cluster: Cluster,
    fault: Fault,
    jobs: usize,
    quiet_seconds: usize,
) -> Result<Vec<Measurement>> {
    let step = fault.step(jobs);
    let (sentinels, alias) = sentinels_and_alias(&cluster);
    let mut sidekiq = Command::new("sidekiq");
    sidekiq.args(["--concurrency", "10", "--require", SIDEKIQ_LOAD]).env("SENTINELS", sentinels).env("ALIAS", alias);
    for (name, number) in [("JOBS", jobs), ("STEP", step), ("QUIET_SECONDS", quiet_seconds)] {
        sidekiq.env(name, number.to_string());
    }
    let mut queue = Queue::start(sidekiq)?;
    if let Some(cut_off) = fault.inject(&mut cluster, &mut queue, step)? {
        // Sidekiq never leaves a primary that accepts its writes.
        cluster.kill(cut_off);
    }
    queue.release_step()?;
    queue.wait_until_done()?;
    cluster.check_running()?;
    ["lost", "repeated"].into_iter().map(|name| Ok(Measurement::new(name, "jobs", queue.total(name)?))).collect()
}

/// Runs `jobs` BullMQ jobs through Sentinel, and measures what the fault costs.
pub fn bullmq_failover(mut cluster: Cluster, fault: Fault, jobs: usize) -> Result<Vec<Measurement>> {
    let step = fault.step(jobs);
    let (sentinels, alias) = sentinels_and_alias(&cluster);
    let mut queue = Queue::start(bullmq(&format!(
        "--sentinels {sentinels} --alias {alias} --jobs {jobs} --step {step} --rate {FAULT_RATE}"
    )))?;
    fault.inject(&mut cluster, &mut queue, step)?;
    queue.release_step()?;
    queue.wait_until_done()?;
    cluster.check_running()?;
    let pauses = queue.added.chunks(step).flat_map(|adds| adds.windows(2)).map(|it| it[1].1.saturating_sub(it[0].1));
    let delays = queue.added.iter().filter_map(|(id, added)| Some(queue.completed.get(id)?.saturating_sub(*added)));
    Ok(vec![
        Measurement::time("outage", pauses.max().unwrap_or_default()),
        Measurement::time("slowest", delays.max().unwrap_or_default()),
        Measurement::new("lost", "jobs", queue.total("lost")?),
        Measurement::new("repeated", "jobs", queue.total("repeated")?),
        Measurement::new("failed", "jobs", queue.total("failed")?),
        Measurement::new(
            "forgotten",
            "jobs",
            queue.total("added")? - queue.total("completed")? - queue.total("failed")?,
        ),
    ])
}

/// Restarts a follower of Skink after `outage`, once under `SET`s and once under jobs, both at full speed. Measures its
/// first read of a key that the load keeps writing.
pub fn restart(mut cluster: Cluster, outage: Duration) -> Result<Vec<Measurement>> {
    let measure = |cluster: &mut Cluster, metric: &str, key: &[u8]| {
        let victim = cluster.follower()?;
        cluster.kill(victim);
        thread::sleep(outage);
        let (endpoint, start) = (cluster.endpoint(victim), cluster.restart(victim)?);
        cluster.wait_for("the first reply", |_| endpoint.request(&[b"GET", key]).is_ok_and(|it| it.is_some()))?;
        Result::Ok(Measurement::time(metric, start.elapsed()))
    };
    let (leader, key) = (cluster.leader()?, cluster.workload().key(0));
    let load = cluster.updates(vec![cluster.endpoint(leader).address]).connections(CONCURRENCY);
    let load = Load { on_error: OnError::Retry, ..load };
    let (_, sets) = cluster.under_load(&load, |cluster, _| measure(cluster, "restart-set", &key))?;
    cluster.wait_until_ready()?;
    let mut queue = Queue::start(bullmq_at_leader(&mut cluster, outage + TIMEOUT)?)?;
    queue.wait_for_adds(1)?;
    Ok(vec![sets, measure(&mut cluster, "restart-jobs", b"bull:load:id")?])
}

/// A running `load.js` or `load.rb`, and what it has reported. Times count from the Unix epoch.
struct Queue {
    process: Process,
    /// A file, because a pipe would block the program while nobody reads it.
    output: BufReader<File>,
    partial_line: String,
    last_error: String,
    is_ready: bool,
    /// The acknowledged jobs, in order.
    added: Vec<(u64, Duration)>,
    completed: HashMap<u64, Duration>,
    /// Empty until the program is done.
    totals: HashMap<String, f64>,
}

impl Queue {
    fn start(mut command: Command) -> Result<Self> {
        let file = tempfile::NamedTempFile::new()?;
        command.stdin(Stdio::piped()).stdout(file.reopen()?);
        let (process, output) = (Process(command.spawn()?), BufReader::new(file.into_file()));
        let (partial_line, last_error, added, completed, totals) = Default::default();
        Ok(Self { process, output, partial_line, last_error, is_ready: false, added, completed, totals })
    }

    fn total(&self, name: &str) -> Result<f64> {
        Ok(*self.totals.get(name).ok_or_else(|| format!("the load did not report {name}"))?)
    }

    fn release_step(&mut self) -> Result<()> {
        Ok(self.process.0.stdin.as_mut().ok_or("the load has no input")?.write_all(b"\n")?)
    }

    fn wait_for_adds(&mut self, count: usize) -> Result<()> {
        self.wait_for("jobs to be added", |queue| queue.added.len() >= count)
    }

    fn wait_until_done(&mut self) -> Result<()> {
        self.wait_for("the queue to drain", |queue| !queue.totals.is_empty())
    }

    fn wait_for(&mut self, event: &str, condition: impl Fn(&Self) -> bool) -> Result<()> {
        let outcome = wait_for(event, || {
            let exit = self.process.0.try_wait()?;
            self.read()?;
            match (condition(self), exit) {
                (false, Some(status)) => Err(format!("the load ended with {status}").into()),
                (holds, _) => Ok(holds),
            }
        });
        outcome.map_err(|error| format!("{error}; the client's last error: {:?}", self.last_error).into())
    }

    fn read(&mut self) -> Result<()> {
        while self.output.read_line(&mut self.partial_line)? > 0 && self.partial_line.ends_with('\n') {
            let time = |text: &str| text.parse().map(Duration::from_millis);
            match self.partial_line.trim_end().splitn(3, ' ').collect::<Vec<_>>()[..] {
                [_, "ready"] => self.is_ready = true,
                [at, "added", id] => self.added.push((id.parse()?, time(at)?)),
                [at, "completed", id] => drop(self.completed.insert(id.parse()?, time(at)?)),
                [_, "error", text] => text.clone_into(&mut self.last_error),
                [_, "done", totals] => {
                    for (name, count) in totals.split(' ').filter_map(|total| total.split_once('=')) {
                        self.totals.insert(name.to_owned(), count.parse()?);
                    }
                }
                _ => {}
            }
            self.partial_line.clear();
        }
        Ok(())
    }
}
