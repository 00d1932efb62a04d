//! `skink-bench`: all benchmarks, one subcommand each. `benches/README.md` explains how to run them.

mod checkpoint;
mod cluster;
mod comeback;
mod embedded;
mod growth;
mod intervals;
mod recovery;
mod restart;
mod schedule;
mod server;
mod space;

use clap::Parser;
use skink_benches::child;
use std::error::Error;

/// Benchmarks of Skink and its competitors.
#[derive(Parser)]
#[command(name = "skink-bench")]
enum Benchmark {
    /// Measures the stalls, throughput and written bytes of checkpoints.
    Checkpoint(checkpoint::Arguments),
    /// Measures three replicas against etcd and replicated Redis.
    Cluster(cluster::Arguments),
    /// Measures a follower's restart against etcd and Redis.
    Comeback(comeback::Arguments),
    /// Measures the storage engine against other embedded engines.
    Embedded(embedded::Arguments),
    /// Measures how recovery scales with the state and the number of missed commands.
    Growth(growth::Arguments),
    /// Measures throughput against the checkpoint interval.
    Intervals(intervals::Arguments),
    /// Measures a replica's recovery under load, in each recovery mode.
    Recovery(recovery::Arguments),
    /// Measures the time from process start to the first correct reply.
    Restart(restart::Arguments),
    /// Measures the cost and the parallelism of the parallelizers.
    Schedule(schedule::Arguments),
    /// Measures a standalone server against Redis.
    Server(server::Arguments),
    /// Measures memory and disk usage.
    Space(space::Arguments),
    // Hidden subcommands, with which `restart` and `space` run an engine in a child process.
    #[command(flatten)]
    Child(child::Task),
}

fn main() -> Result<(), Box<dyn Error>> {
    match Benchmark::parse() {
        Benchmark::Checkpoint(arguments) => checkpoint::main(arguments),
        Benchmark::Cluster(arguments) => cluster::main(arguments),
        Benchmark::Comeback(arguments) => comeback::main(arguments),
        Benchmark::Embedded(arguments) => embedded::main(arguments),
        Benchmark::Growth(arguments) => growth::main(arguments),
        Benchmark::Intervals(arguments) => intervals::main(arguments),
        Benchmark::Recovery(arguments) => recovery::main(arguments),
        Benchmark::Restart(arguments) => restart::main(arguments),
        Benchmark::Schedule(arguments) => schedule::main(arguments),
        Benchmark::Server(arguments) => server::main(arguments),
        Benchmark::Space(arguments) => space::main(arguments),
        Benchmark::Child(task) => child::perform(&task),
    }
}
