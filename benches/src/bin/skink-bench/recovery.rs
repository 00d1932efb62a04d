//! Measures the recovery of one replica of three that missed many commands, in each recovery mode: the paper's table II
//! and figures 5 to 7.
//!
//! Each round first measures the peak throughput with a checkpoint every 20,000 batches. Then, for each mode and
//! dependency, it starts a new cluster, takes a checkpoint, and runs a fixed share of the peak. It kills a follower
//! with `kill -9`, and restarts it once it has missed the given number of commands. See [`recovery`].

use clap::Args;
use skink_benches::cli::{Binary, Common};
use skink_benches::cluster::Cluster;
use skink_benches::cluster::contender::Contender;
use skink_benches::cluster::recovery::{
    self, Absence, DOWNLOAD, FIRST_NEW, INSTALLATION, LAST_OLD, LOG, Recovery, SAVED, Step, UP_TO_DATE, Updates,
};
use skink_benches::load::Keys;
use skink_benches::plot::{Bars, Chart, Curve, Scale};
use skink_benches::report::{Measurement, Report};
use skink_benches::workload::Pick;
use std::error::Error;
use std::path::{Path, PathBuf};

/// Commands between two checkpoints in the paper: 20,000 batches of 50.
const INTERVAL: u64 = 1_000_000;
/// Approximate number of points in a time series.
const POINTS: usize = 40;

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    common: Common,
    #[command(flatten)]
    binary: Binary,
    /// Recovery modes, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "classic,speedy,on-demand,handoff")]
    modes: Vec<String>,
    /// Dependencies, in per cent, separated by commas; with `uniform`, old and new commands draw from all keys.
    #[arg(long, value_delimiter = ',', default_value = "0,5,uniform")]
    dependencies: Vec<String>,
    /// Commands that the replica misses [default: 1000000; 2000 with --quick].
    #[arg(long)]
    missing: Option<u64>,
    /// Number of client connections.
    #[arg(long, default_value_t = 4)]
    connections: usize,
    /// The load, as a share of its peak.
    #[arg(long, default_value_t = 0.7)]
    share: f64,
    /// MiB of WAL after which the other replicas take a checkpoint. The default avoids one during recovery.
    #[arg(long, default_value_t = 2048)]
    checkpoint_log_mb: u64,
    /// Size of a WAL file, in MiB. A checkpoint is also due when headers fill an eighth of one.
    #[arg(long, default_value_t = 256)]
    log_file_mb: u64,
    /// Segments of the state [default: the server's].
    #[arg(long)]
    segments: Option<u16>,
    /// Restart the replica without its data, as in the paper.
    #[arg(long)]
    empty_disk: bool,
    /// Evict the replica's files from the page cache before it starts, as after a reboot.
    #[arg(long)]
    cold: bool,
    /// Also measure each case with this Skink binary under the same load, for comparison.
    #[arg(long, value_name = "BINARY")]
    baseline: Option<PathBuf>,
}

/// A recovery mode combined with a dependency.
#[derive(Clone)]
struct Case {
    mode: String,
    dependency: String,
    /// The baseline binary, if this case uses it.
    baseline: Option<PathBuf>,
}

impl Case {
    fn name(&self) -> String {
        let percent = if self.dependency == "uniform" { "" } else { " %" };
        let build = if self.baseline.is_some() { ", baseline" } else { "" };
        format!("{}, {}{percent}{build}", self.mode, self.dependency)
    }

    /// Returns the case's name for use in file names.
    fn stem(&self) -> String {
        format!("{}-{}", self.mode, self.dependency)
    }

    fn keys(&self) -> Result<Keys, Box<dyn Error>> {
        match self.dependency.as_str() {
            "uniform" => Ok(Keys::Random(Pick::Uniform)),
            percent => Ok(Keys::Halves(percent.parse::<f64>()? / 100.0)),
        }
    }
}

pub fn main(arguments: Arguments) -> Result<(), Box<dyn Error>> {
    let common = &arguments.common;
    let workload = common.workload();
    let dependencies = if common.quick { &arguments.dependencies[..1] } else { &arguments.dependencies[..] };
    let case = |dependency: &String, mode: &String| Case {
        mode: mode.clone(),
        dependency: dependency.clone(),
        baseline: None,
    };
    let cases = dependencies.iter().flat_map(|dependency| arguments.modes.iter().map(|mode| case(dependency, mode)));
    let baseline = |case: &Case| Some(Case { baseline: Some(arguments.baseline.clone()?), ..case.clone() });
    let cases: Vec<Case> = cases.flat_map(|case| [baseline(&case), Some(case)]).flatten().collect();
    let mut report = Report::new("recovery");
    report.note(common.describe(&workload));
    report.note(format!(
        "{} connections with pipelines of 50 at the other replicas, at {} of their peak",
        arguments.connections, arguments.share
    ));
    let mut failures = 0;
    for round in 0..common.rounds() {
        // Continue with the other rounds, and fail at the end.
        if let Err(error) = one_round(&arguments, &cases, round, &mut report) {
            eprintln!("round {round} has no more figures: {error}");
            failures += 1;
        }
    }
    compare(&mut report, &cases);
    report.publish(common.out.as_deref())?;
    if let Some(out) = &common.out {
        break_down(&report, &cases, out)?;
    }
    match failures {
        0 => Ok(()),
        count => Err(format!("{count} rounds could not be measured to their ends").into()),
    }
}

/// Starts a new cluster with all keys. A used one would take checkpoints to free space, and so discard the log that is
/// to be replayed.
fn cluster(arguments: &Arguments, baseline: Option<&Path>) -> Result<Cluster, Box<dyn Error>> {
    let common = &arguments.common;
    let mut more = vec!["--checkpoint-log-mb".to_owned(), arguments.checkpoint_log_mb.to_string()];
    more.extend(["--log-file-mb".to_owned(), arguments.log_file_mb.to_string()]);
    more.extend(arguments.segments.iter().flat_map(|count| ["--segments".to_owned(), count.to_string()]));
    let folder = common.temporary_folder("recovery")?;
    let cluster = Cluster::start_with(Contender::Skink, baseline.unwrap_or(&arguments.binary.path()?), folder, &more)?;
    cluster.fill(&common.workload())?;
    Ok(cluster)
}

fn one_round(arguments: &Arguments, cases: &[Case], round: usize, report: &mut Report) -> Result<(), Box<dyn Error>> {
    let (common, workload) = (&arguments.common, arguments.common.workload());
    let updates = Updates {
        connections: arguments.connections,
        keys: Keys::Random(Pick::Uniform),
        keys_of_write: 1,
        stretch: common.stretch(),
    };
    let interval = if common.quick { 2_000 } else { INTERVAL };
    let mut first = cluster(arguments, None)?;
    let peak = recovery::peak(&mut first, updates, Some(interval), &workload)?;
    report.add(
        "no recovery",
        round,
        recovery::control(&mut first, updates, peak.sustained * arguments.share, &workload)?,
    );
    drop(first);
    for case in cases.iter().cycle().skip(round).take(cases.len()) {
        eprintln!("round {round}: {}", case.name());
        let absence = Absence {
            updates: Updates { keys: case.keys()?, ..updates },
            rate: peak.sustained * arguments.share,
            missing: arguments.missing.unwrap_or(interval),
            mode: &case.mode,
            loses_disk: arguments.empty_disk,
            is_cold: arguments.cold,
        };
        let mut cluster = cluster(arguments, case.baseline.as_deref())?;
        let recovery = recovery::measure(&mut cluster, absence, &workload, (round as u64 + 1) << 40)?;
        if let Some(out) = common.out.as_deref().filter(|_| round == 0 && case.baseline.is_none()) {
            draw(&recovery, case, out)?;
        }
        let peaks = [("peak of the load", peak.sustained), ("its best stretch", peak.best)];
        let peaks = peaks.map(|(name, rate)| Measurement::higher(name, "k/s", rate / 1e3));
        peaks.into_iter().chain(recovery.measurements).for_each(|it| report.add(&case.name(), round, it));
    }
    Ok(())
}

/// Adds the paper's speed-up and gamma (section VI.D), relative to classic recovery with the same dependency in the
/// same round.
fn compare(report: &mut Report, cases: &[Case]) {
    for case in cases {
        let (name, classic) = (case.name(), Case { mode: "classic".to_owned(), ..case.clone() }.name());
        let [first, whole, saved] =
            [FIRST_NEW, UP_TO_DATE, SAVED].map(|metric| report.ratios_to(metric, &name, &classic));
        for (round, (first, whole)) in first.into_iter().zip(whole).enumerate() {
            report.add(&name, round, Measurement::higher("recovery speed-up", "x", 1.0 / first));
            report.add(&name, round, Measurement::lower("gamma, by the first answer", "x", first));
            report.add(&name, round, Measurement::lower("gamma, by fully up to date", "x", whole));
        }
        for (round, saved) in saved.into_iter().enumerate() {
            report.add(&name, round, Measurement::lower("gamma, by up to date and saved", "x", saved));
        }
    }
}

/// Plots the breakdown of the recovery time, as in the paper's figure 7.
fn break_down(report: &Report, cases: &[Case], out: &Path) -> Result<(), Box<dyn Error>> {
    let bar = |case: &Case| {
        let seconds = |metric| report.median(metric, &case.name()).map(|ms| ms / 1e3);
        let (download, installation, log) = (seconds(DOWNLOAD)?, seconds(INSTALLATION)?, seconds(LOG)?);
        let silent = (seconds(FIRST_NEW)? - download - installation).clamp(0.0, log);
        let rest = (seconds(UP_TO_DATE)? - seconds(LAST_OLD)?).max(0.0);
        Some((case.name(), vec![download, installation, silent, log - silent, rest]))
    };
    let bars = Bars {
        title: "from the start of the process, seconds".to_owned(),
        parts: [DOWNLOAD, INSTALLATION, "old commands, no answers", "old commands, answering", "what came meanwhile"]
            .map(str::to_owned)
            .into(),
        bars: cases.iter().filter_map(bar).collect(),
    };
    Ok(bars.write(out, "recovery-breakdown")?)
}

/// Plots old and new commands over time, as in the paper's figures 5 and 6. Old commands that a transferred state
/// replaces count as that state arrives.
fn draw(recovery: &Recovery, case: &Case, out: &Path) -> Result<(), Box<dyn Error>> {
    let steps: Vec<&Step> = recovery.steps.iter().step_by(recovery.steps.len() / POINTS + 1).collect();
    let curve = |name: &str, done: &dyn Fn(&Step) -> f64| {
        let rate = |pair: &[&Step]| (done(pair[1]) - done(pair[0])) / (pair[1].at - pair[0].at).as_secs_f64() / 1e3;
        Curve {
            name: name.to_owned(),
            points: steps.windows(2).map(|pair| (pair[1].at.as_secs_f64(), rate(pair))).collect(),
        }
    };
    let chart = Chart {
        title: format!("k commands/s: {}", case.stem()),
        x: "seconds since the process started".to_owned(),
        curves: vec![
            curve("new commands", &|step| step.new_commands as f64),
            curve("old commands", &|step| (1.0 - step.old_left) * recovery.old_commands as f64),
        ],
        scale: Scale::Linear,
    };
    Ok(chart.write(out, &format!("recovery-{}", case.stem()))?)
}
