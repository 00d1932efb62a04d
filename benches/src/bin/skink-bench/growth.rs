//! Measures how recovery scales with the state size, the missed commands, the number of segments, the value size, key
//! skew and transactions. The setup is that of `skink-bench recovery`, except that the peak is the best window without
//! checkpoints. That peak is higher, so the load is a smaller share of it.
//!
//! Each point differs from the base case in one parameter. A contender is a point combined with a recovery mode.

use clap::Args;
use skink_benches::cli::{Binary, Common};
use skink_benches::cluster::Cluster;
use skink_benches::cluster::contender::Contender;
use skink_benches::cluster::recovery::{self, Absence, FIRST_NEW, UP_TO_DATE, Updates};
use skink_benches::load::Keys;
use skink_benches::plot::Bars;
use skink_benches::report::{Report, interleave};
use skink_benches::workload::{Pick, Workload};
use std::error::Error;

/// State size of the base case, in MB. The arguments give its value size.
const STATE_MB: u64 = 512;
/// Missed commands in the base case.
const MISSING: u64 = 200_000;
/// Limit on the missed data, in MB, which reduces the number of missed commands for large values.
const MISSING_MB: u64 = 1_000;

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    common: Common,
    #[command(flatten)]
    binary: Binary,
    /// Recovery modes, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "handoff,on-demand")]
    modes: Vec<String>,
    /// Sizes of the state, in MB, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "128,512,2048")]
    states: Vec<u64>,
    /// Numbers of missed commands, in thousands, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "10,100,1000,4000")]
    missing: Vec<u64>,
    /// Numbers of segments, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "16,256,4096")]
    segments: Vec<u64>,
    /// Value sizes in bytes, separated by commas. Each is measured at the base state size.
    #[arg(long, value_delimiter = ',', default_value = "64,65536")]
    values: Vec<u64>,
    /// Leave out skewed keys and transactions.
    #[arg(long)]
    no_others: bool,
    /// The load, as a share of its peak.
    #[arg(long, default_value_t = 0.4)]
    share: f64,
    /// Evict the replica's files from the page cache before it starts, as after a reboot.
    #[arg(long)]
    cold: bool,
}

/// The parameter that differs from the base case.
#[derive(Clone, Copy)]
enum Point {
    StateMb(u64),
    MissingThousands(u64),
    Segments(u64),
    ValueBytes(u64),
    Zipf,
    Transactions,
}

impl Point {
    fn name(self) -> String {
        match self {
            Point::StateMb(mb) => format!("state of {mb} MB"),
            Point::MissingThousands(count) => format!("{count} k missed"),
            Point::Segments(count) => format!("{count} segments"),
            Point::ValueBytes(length) => format!("values of {length} B"),
            Point::Zipf => "Zipf 0.99".to_owned(),
            Point::Transactions => "transactions of 10 keys".to_owned(),
        }
    }

    fn state_mb(self) -> u64 {
        if let Point::StateMb(mb) = self { mb } else { STATE_MB }
    }

    fn value_bytes(self, base: u64) -> u64 {
        if let Point::ValueBytes(length) = self { length } else { base }
    }

    fn missing(self, value_bytes: u64) -> u64 {
        let count = if let Point::MissingThousands(count) = self { count * 1_000 } else { MISSING };
        // The limit applies only to the points that vary the value size.
        let most = MISSING_MB * 1_000_000 / value_bytes;
        if let Point::ValueBytes(_) = self { count.min(most) } else { count / self.keys_of_write() as u64 }
    }

    fn keys_of_write(self) -> usize {
        if let Point::Transactions = self { 10 } else { 1 }
    }
}

fn points(arguments: &Arguments) -> Vec<Point> {
    let mut points = Vec::new();
    points.extend(arguments.states.iter().map(|mb| Point::StateMb(*mb)));
    points.extend(arguments.missing.iter().map(|count| Point::MissingThousands(*count)));
    points.extend(arguments.segments.iter().map(|count| Point::Segments(*count)));
    points.extend(arguments.values.iter().map(|length| Point::ValueBytes(*length)));
    if !arguments.no_others {
        points.extend([Point::Zipf, Point::Transactions]);
    }
    points
}

pub fn main(arguments: Arguments) -> Result<(), Box<dyn Error>> {
    let common = &arguments.common;
    let mut report = Report::new("growth");
    report.note(format!(
        "the base: a state of {STATE_MB} MB, values of {} bytes, {} k missed, load at {} of its peak, uniform keys; \
         stretches of {:.1} s",
        common.value_bytes(),
        MISSING / 1_000,
        arguments.share,
        common.stretch().as_secs_f64()
    ));
    let points = if common.quick { vec![Point::Zipf, Point::Transactions] } else { points(&arguments) };
    let mut failures = 0;
    interleave(&points, common.rounds(), |point, round| {
        eprintln!("round {round}: {}", point.name());
        let mut peak = None;
        // Continue with the other points, and fail at the end.
        if let Err(error) =
            arguments.modes.iter().try_for_each(|mode| measure(&arguments, *point, mode, round, &mut peak, &mut report))
        {
            eprintln!("round {round}: {} has no figures: {error}", point.name());
            failures += 1;
        }
        Ok::<_, Box<dyn Error>>(())
    })?;
    report.publish(common.out.as_deref())?;
    if let Some(out) = &common.out {
        Bars::of(&report, FIRST_NEW).write(out, "growth-first-answer")?;
        Bars::of(&report, UP_TO_DATE).write(out, "growth-up-to-date")?;
    }
    match failures {
        0 => Ok(()),
        count => Err(format!("{count} points could not be measured").into()),
    }
}

/// Measures one recovery mode at a point. The first mode also measures the peak, which the others reuse.
fn measure(
    arguments: &Arguments,
    point: Point,
    mode: &str,
    round: usize,
    peak: &mut Option<f64>,
    report: &mut Report,
) -> Result<(), Box<dyn Error>> {
    let common = &arguments.common;
    let value_bytes = point.value_bytes(common.value_bytes() as u64);
    let keys = point.state_mb() * 1_000_000 / (value_bytes + skink_benches::workload::KEY_BYTES as u64);
    let (keys, missing) = if common.quick { (2_000, 2_000) } else { (keys, point.missing(value_bytes)) };
    let workload = Workload::new(keys, value_bytes as usize, common.seed());
    // Large enough that no checkpoint is triggered during recovery.
    let mut more = Vec::from(["--checkpoint-log-mb", "6000", "--log-file-mb", "512"].map(str::to_owned));
    if let Point::Segments(count) = point {
        more.extend(["--segments".to_owned(), count.to_string()]);
    }
    let mut cluster =
        Cluster::start_with(Contender::Skink, &arguments.binary.path()?, common.temporary_folder("growth")?, &more)?;
    cluster.fill(&workload)?;
    let keys = Keys::Random(if let Point::Zipf = point { Pick::Zipf(0.99) } else { Pick::Uniform });
    let updates = Updates { connections: 4, keys, keys_of_write: point.keys_of_write(), stretch: common.stretch() };
    let best = match *peak {
        Some(best) => best,
        None => *peak.insert(recovery::peak(&mut cluster, updates, None, &workload)?.best),
    };
    let rate = best * arguments.share;
    let absence = Absence { updates, rate, missing, mode, loses_disk: false, is_cold: arguments.cold };
    for measurement in recovery::measure(&mut cluster, absence, &workload, (round as u64 + 1) << 40)?.measurements {
        report.add(&format!("{}, {mode}", point.name()), round, measurement);
    }
    Ok(())
}
