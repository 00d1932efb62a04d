//! Measures checkpoints of three replicas under load: the paper's figure 1 (throughput against the checkpoint interval)
//! and table I (checkpoint duration and minimum log size, by state size). See [`intervals`].

use clap::Args;
use skink_benches::cli::{Binary, Common};
use skink_benches::cluster::Cluster;
use skink_benches::cluster::contender::Contender;
use skink_benches::cluster::intervals::{self, Beside};
use skink_benches::plot::{Chart, Curve, Scale};
use skink_benches::report::{Measurement, Report, interleave};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    common: Common,
    #[command(flatten)]
    binary: Binary,
    /// Sizes of the state for table I, in MB, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "128,256,512,1024,2048")]
    sizes: Vec<u64>,
    /// Seconds between checkpoints for figure 1, separated by commas; 0 for none. Each runs as long as the longest.
    #[arg(long, value_delimiter = ',', default_value = "0,1,15,30,60")]
    intervals: Vec<f64>,
    /// Number of client connections.
    #[arg(long, default_value_t = 4)]
    connections: usize,
    /// Also measure each interval at this share of the throughput without checkpoints, such as 0.7.
    #[arg(long)]
    share: Option<f64>,
    /// Segments of the state [default: the server's].
    #[arg(long)]
    segments: Option<u16>,
    /// Also measure table I with this Skink binary, for comparison.
    #[arg(long, value_name = "BINARY")]
    baseline: Option<PathBuf>,
}

impl Arguments {
    /// Starts a cluster that takes no automatic checkpoints unless it needs disk space.
    fn cluster(&self, skink: &Path, name: &str) -> Result<Cluster, Box<dyn Error>> {
        // Use large WAL files, because a checkpoint is also due when headers fill an eighth of one.
        let mut more = ["--checkpoint-log-mb", "1000000", "--log-file-mb", "512"].map(str::to_owned).to_vec();
        more.extend(self.segments.map(|segments| format!("--segments={segments}")));
        Ok(Cluster::start_with(Contender::Skink, skink, self.common.temporary_folder(name)?, &more)?)
    }
}

pub fn main(arguments: Arguments) -> Result<(), Box<dyn Error>> {
    let (common, skink) = (&arguments.common, arguments.binary.path()?);
    if arguments.share.is_some_and(|share| !(share > 0.0 && share <= 1.0 && arguments.intervals.contains(&0.0))) {
        return Err("--share is above 0 and at most 1, and needs 0 among the --intervals, for the peak".into());
    }
    let longest = Duration::try_from_secs_f64(arguments.intervals.iter().copied().fold(0.0, f64::max))?;
    let span = if common.quick { common.stretch() } else { longest.max(common.stretch()) };
    let beside = Beside { span, connections: arguments.connections, stretch: common.stretch(), rate: None };
    let mut report = Report::new("intervals");
    let workload = common.workload();
    report.note(common.describe(&workload));
    let (sizes, seconds) = match common.quick {
        true => (&arguments.sizes[..1], &arguments.intervals[..1]),
        false => (&arguments.sizes[..], &arguments.intervals[..]),
    };
    let builds = [("", &skink)].into_iter().chain(arguments.baseline.iter().map(|other| (", baseline", other)));
    let cases: Vec<_> = sizes.iter().flat_map(|mb| builds.clone().map(move |build| (*mb, build))).collect();
    interleave(&cases, common.rounds(), |(mb, (label, build)), round| {
        let workload = common.workload_of(mb * 1_000_000 / (common.value_bytes() as u64 + 8));
        let mut cluster = arguments.cluster(build, "sizes")?;
        cluster.fill(&workload)?;
        for measurement in intervals::one(&mut cluster, beside, &workload, (round as u64 + 1) << 40)? {
            report.add(&format!("{mb} MB{label}"), round, measurement);
        }
        cluster.stop()?;
        Ok::<_, Box<dyn Error>>(())
    })?;
    let name = |seconds: &f64| if *seconds > 0.0 { format!("every {seconds} s") } else { "none".to_owned() };
    const METRIC: &str = "throughput with checkpoints";
    let measure = |report: &mut Report, beside: Beside, label: &str| {
        interleave(seconds, common.rounds(), |seconds, round| {
            let mut add = |measurement| report.add(&name(seconds), round, measurement);
            let mut cluster = arguments.cluster(&skink, "intervals")?;
            cluster.fill(&workload)?;
            let interval = Some(*seconds).filter(|seconds| *seconds > 0.0).map(Duration::from_secs_f64);
            let (throughput, gap) =
                intervals::every(&mut cluster, beside, interval, &workload, (round as u64 + 1) << 40)?;
            add(Measurement::higher(format!("{METRIC}{label}"), "k/s", throughput / 1e3));
            add(Measurement::lower(format!("longest time without any answer{label}"), "ms", gap.as_secs_f64() * 1e3));
            add(Measurement::lower(format!("checkpoints that were taken{label}"), "", intervals::taken(&cluster)?));
            if interval.is_none() && beside.rate.is_none() {
                let (second, version) = (span.min(Duration::from_secs(1)), ((round as u64 + 1) << 40) + (1 << 39));
                let shares = intervals::syncs_alone(&mut cluster, beside, second, &workload, version)?;
                for (what, share) in ["each segment file", "the file system"].into_iter().zip(shares) {
                    let metric = format!("throughput while {what} is only synced every second, of that without");
                    add(Measurement::higher(metric, "x", share));
                }
            }
            cluster.stop()?;
            Ok::<_, Box<dyn Error>>(())
        })
    };
    measure(&mut report, beside, "")?;
    if let (Some(share), Some(peak)) = (arguments.share, report.median(METRIC, "none")) {
        measure(
            &mut report,
            Beside { rate: Some(share * peak * 1e3), ..beside },
            &format!(", at {share} of the peak"),
        )?;
    }
    if let Some(out) = &common.out {
        let point = |seconds: &f64| Some((*seconds, report.median(METRIC, &name(seconds))?));
        let with = seconds.iter().filter(|seconds| **seconds > 0.0).filter_map(point).collect();
        let mut curves = vec![Curve { name: "with checkpoints".to_owned(), points: with }];
        if let Some(none) = report.median(METRIC, "none") {
            let last = seconds.iter().copied().fold(1.0, f64::max);
            curves.push(Curve { name: "without".to_owned(), points: vec![(0.0, none), (last, none)] });
        }
        let chart = Chart {
            title: "throughput, k/s".to_owned(),
            x: "seconds between checkpoints".to_owned(),
            curves,
            scale: Scale::Linear,
        };
        chart.write(out, "intervals")?;
    }
    report.publish(common.out.as_deref())?;
    Ok(())
}
