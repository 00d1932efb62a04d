//! Measures anonymous memory and disk usage, after loading and after overwriting every key several times.
//!
//! Anonymous memory consists of the heap, stacks and private copies of file pages. Embedded engines run in a child
//! process, in which the load generator uses about 2 MiB. An engine's own cache counts as memory, because the engine
//! chooses to keep it.

use clap::Args;
use skink_benches::child::Subject;
use skink_benches::cli::{Common, Engines, Servers};
use skink_benches::figures::{anonymous_bytes, disk_bytes};
use skink_benches::load::{self, Load};
use skink_benches::peers::server::{Server, ServerCommand};
use skink_benches::report::{Measurement, Report, interleave};
use skink_benches::workload::Workload;
use std::error::Error;
use std::thread;

const MIB: f64 = (1 << 20) as f64;

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    common: Common,
    #[command(flatten)]
    servers: Servers,
    #[command(flatten)]
    engines: Engines,
    /// How many times every key is overwritten.
    #[arg(long, default_value_t = 10)]
    overwrites: u64,
    /// Entries of a server's data folder that hold its log, separated by commas. The "log aside" figure excludes them.
    #[arg(long, value_delimiter = ',', default_value = "log,wal,journal")]
    log_entries: Vec<String>,
}

enum Contender {
    Server(ServerCommand),
    Engine(&'static str),
}

pub fn main(arguments: Arguments) -> Result<(), Box<dyn Error>> {
    let common = &arguments.common;
    let workload = common.workload();
    let mut report = Report::new("space");
    report.note(common.describe(&workload));
    report.note(format!(
        "{} MB of keys and values, overwritten {} times",
        workload.live_bytes() / 1_000_000,
        arguments.overwrites
    ));
    let mut contenders: Vec<_> = arguments.servers.commands().into_iter().map(Contender::Server).collect();
    contenders.extend(arguments.engines.chosen()?.iter().map(|engine| Contender::Engine(engine.name)));
    interleave(&contenders, common.rounds(), |contender, round| match contender {
        Contender::Server(command) => server(command, &arguments, &workload, round, &mut report),
        Contender::Engine(name) => engine(name, &arguments, &workload, round, &mut report),
    })?;
    report.publish(common.out.as_deref())?;
    Ok(())
}

fn memory(when: &str, bytes: f64) -> Measurement {
    Measurement::lower(format!("memory beyond mapped files {when}"), "MiB", bytes / MIB)
}

fn disk(what: &str, bytes: f64, workload: &Workload) -> Measurement {
    Measurement::lower(format!("disk {what}"), "x live data", bytes / workload.live_bytes() as f64)
}

fn server(
    command: &ServerCommand,
    arguments: &Arguments,
    workload: &Workload,
    round: usize,
    report: &mut Report,
) -> Result<(), Box<dyn Error>> {
    eprintln!("round {round}: {}", command.name());
    let folder = arguments.common.temporary_folder(command.name())?;
    let server = command.start(folder.path())?;
    let name = command.name();
    report.add(name, round, memory("when empty", anonymous_bytes(server.pid())? as f64));
    load::run(&Load::fill(server.address()), workload)?;
    add_server(report, name, round, "after loading", &server, arguments, workload)?;
    for version in 1..=arguments.overwrites {
        load::run(&Load::fill(server.address()).first_version(version), workload)?;
    }
    add_server(report, name, round, "after overwriting", &server, arguments, workload)?;
    server.stop()?;
    Ok(())
}

fn add_server(
    report: &mut Report,
    name: &str,
    round: usize,
    when: &str,
    server: &Server,
    arguments: &Arguments,
    workload: &Workload,
) -> Result<(), Box<dyn Error>> {
    // Compaction and deletion run in the background, so let them settle before measuring.
    thread::sleep(arguments.common.stretch());
    report.add(name, round, memory(when, anonymous_bytes(server.pid())? as f64));
    let entries = disk_bytes(server.data())?;
    let total: u64 = entries.values().sum();
    let log: u64 = arguments.log_entries.iter().filter_map(|entry| entries.get(entry)).sum();
    report.add(name, round, disk(when, total as f64, workload));
    report.add(name, round, disk(&format!("{when}, log aside"), (total - log) as f64, workload));
    Ok(())
}

fn engine(
    name: &str,
    arguments: &Arguments,
    workload: &Workload,
    round: usize,
    report: &mut Report,
) -> Result<(), Box<dyn Error>> {
    eprintln!("round {round}: {name}");
    let folder = arguments.common.temporary_folder(name)?;
    for (figure, value) in Subject::new(name, folder.path(), workload).space(arguments.overwrites)? {
        let measurement = match figure.strip_prefix("disk ") {
            Some(when) => disk(when, value, workload),
            None => Measurement::lower(figure, "MiB", value / MIB),
        };
        report.add(name, round, measurement);
    }
    Ok(())
}
