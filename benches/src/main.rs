//! The `skink-bench` command line.

use clap::Parser;
use skink_benches::results::Results;
use skink_benches::suite::{self, Settings};
use skink_benches::{Result, report};
use std::path::PathBuf;
use std::process::ExitCode;

/// Benchmarks of Skink.
#[derive(Parser)]
#[command(name = "skink-bench")]
enum Command {
    /// Run the benchmark suite, and write docs/benchmarks.md, docs/paper.md and the figures in README.md.
    Report {
        #[command(flatten)]
        options: report::Options,
        #[command(flatten)]
        settings: Settings,
    },
    /// Compare two builds of Skink: throughput, latency and restart time of three replicas.
    Compare {
        /// The `skink` binary to compare with.
        baseline: PathBuf,
        #[command(flatten)]
        settings: Settings,
    },
}

fn print(results: &Results) -> Result<()> {
    print!("{results}");
    results.fact("failures").map_or(Ok(()), |failures| Err(failures.into()))
}

fn main() -> ExitCode {
    let outcome = match Command::parse() {
        Command::Report { options, settings } => report::run(&options, &settings),
        Command::Compare { baseline, settings } => print(&suite::compare(&settings, baseline)),
    };
    outcome.map_or_else(
        |error| {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}
