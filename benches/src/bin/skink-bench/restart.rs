//! Measures the time from process start to the first correct reply, after a graceful shutdown and after `kill -9` under
//! load, with a warm page cache.
//!
//! In each round a server is started (measured as "clean"), loaded with SETs from 64 clients, killed, started again
//! (measured as "kill"), compacted and shut down. Compaction minimizes the work at the next start: redis-server
//! rewrites its log, and other servers get the command in `--compact`. A server that replies before its replay is
//! complete reports the replay time in `INFO` (`recovery_up_to_date_ms`). For other servers, the replay time is the
//! time to the first reply.
//!
//! Skink's newest checkpoint is also restored to a new folder like a backup, with and without copying it first. That is
//! timed from the start of `skink restore` to the new server's first correct reply.
//!
//! Embedded engines run in child processes: one is killed while 64 threads update durably, another opens the
//! folder and reads a key.

use clap::Args;
use skink_benches::child::{self, Subject};
use skink_benches::cli::{Common, Engines, Servers};
use skink_benches::load::{self, Load, OnLoss, Outcome};
use skink_benches::peers::redis_server;
use skink_benches::peers::server::{Server, ServerCommand, ServerError};
use skink_benches::report::{Measurement, Report, interleave};
use skink_benches::resp::Reply;
use skink_benches::workload::{Random, Workload};
use std::error::Error;
use std::fs::{self, DirEntry};
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Clients of the load under which servers are killed.
const CLIENTS: usize = 64;
/// Time limit on a server's replay.
const REPLAY_LIMIT: Duration = Duration::from_secs(120);

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    common: Common,
    #[command(flatten)]
    servers: Servers,
    #[command(flatten)]
    engines: Engines,
    /// State sizes in MB (values only), separated by commas. Overrides --keys.
    #[arg(long, value_delimiter = ',', default_value = "512")]
    sizes_mb: Vec<u64>,
    /// The command that minimizes the work at the next start, for servers other than redis-server.
    #[arg(long, default_value = "CHECKPOINT")]
    compact: String,
    /// Skip the restore measurement, which copies the whole state in each round.
    #[arg(long)]
    no_restore: bool,
}

enum Kind {
    Server(ServerCommand),
    Engine(Subject),
}

struct Contender {
    name: String,
    kind: Kind,
    folder: TempDir,
}

/// The results of a server's two restarts.
struct Restarts {
    /// Time to the first answer after a clean stop.
    clean: Duration,
    /// Time to the first answer after `kill -9`.
    killed: Duration,
    /// Time until the replay after `kill -9` was complete.
    replayed: Duration,
    /// Updates acknowledged since the last compaction.
    commands: u64,
}

/// The parameters of a restart measurement.
struct Setting<'a> {
    workload: &'a Workload,
    stretch: Duration,
    compact: &'a str,
    restores: bool,
}

pub fn main(arguments: Arguments) -> Result<(), Box<dyn Error>> {
    let common = &arguments.common;
    let mut report = Report::new("restart");
    let sizes = if common.quick { &arguments.sizes_mb[..1] } else { &arguments.sizes_mb };
    for size_mb in sizes {
        let workload = common.workload_of((size_mb * 1_000_000 / common.value_bytes() as u64).max(1));
        report.note(format!("{size_mb} MB: {}", common.describe(&workload)));
        let setting = Setting {
            workload: &workload,
            stretch: common.stretch(),
            compact: &arguments.compact,
            restores: !arguments.no_restore,
        };
        let contenders = prepare(&arguments, &setting)?;
        interleave(&contenders, common.rounds(), |contender, round| {
            eprintln!("{size_mb} MB, round {round}: {}", contender.name);
            // One contender's dirty pages must not keep the disk busy while the next one is measured.
            rustix::fs::sync();
            let number = Random::new(common.seed() + round as u64).below(workload.keys());
            for measurement in measure(contender, &setting, round as u64 + 1, number)? {
                let metric = format!("{size_mb} MB, {}", measurement.metric);
                report.add(&contender.name, round, Measurement { metric, ..measurement });
            }
            Ok::<_, Box<dyn Error>>(())
        })?;
    }
    report.publish(common.out.as_deref())?;
    Ok(())
}

/// Fills every contender and stops it cleanly.
fn prepare(arguments: &Arguments, setting: &Setting<'_>) -> Result<Vec<Contender>, Box<dyn Error>> {
    let mut contenders = Vec::new();
    for command in arguments.servers.commands() {
        eprintln!("loading {}", command.name());
        let folder = arguments.common.temporary_folder(command.name())?;
        let server = command.start(folder.path())?;
        load::run(&Load::fill(server.address()), setting.workload)?;
        compact(&server, command.name(), setting.compact)?;
        server.stop()?;
        contenders.push(Contender { name: command.name().to_owned(), kind: Kind::Server(command), folder });
    }
    for engine in arguments.engines.chosen()? {
        eprintln!("loading {}", engine.name);
        let folder = arguments.common.temporary_folder(engine.name)?;
        child::fill_and_close(engine.name, folder.path(), setting.workload)?;
        let subject = Subject::new(engine.name, folder.path(), setting.workload);
        let name = format!("{}, in the process", engine.name);
        contenders.push(Contender { name, kind: Kind::Engine(subject), folder });
    }
    Ok(contenders)
}

fn measure(
    contender: &Contender,
    setting: &Setting<'_>,
    stretch: u64,
    number: u64,
) -> Result<Vec<Measurement>, Box<dyn Error>> {
    let ms = |duration: Duration| duration.as_secs_f64() * 1e3;
    let (clean, killed, replay) = match &contender.kind {
        Kind::Server(command) => {
            let seen = restart_server(command, contender.folder.path(), setting, stretch, number)?;
            (seen.clean, seen.killed, Some((seen.commands, seen.replayed)))
        }
        Kind::Engine(subject) => {
            let clean = subject.time_open(number)?;
            subject.kill_under_load(stretch, setting.stretch)?;
            let killed = subject.time_open(number)?;
            // A second open completes any remaining recovery work before the next clean measurement.
            subject.time_open(number)?;
            (clean, killed, None)
        }
    };
    let mut measurements = vec![
        Measurement::lower("clean stop: first answer", "ms", ms(clean)),
        Measurement::lower("kill -9: first answer", "ms", ms(killed)),
    ];
    if let Some((commands, replayed)) = replay {
        let commands = commands as f64 / 1e3;
        measurements.push(Measurement::higher("kill -9: commands since compacting", "k", commands));
        measurements.push(Measurement::lower("kill -9: all of them replayed", "ms", ms(replayed)));
        let rate = commands / replayed.as_secs_f64();
        measurements.push(Measurement::higher("kill -9: replayed since the start of the process", "k/s", rate));
    }
    if let Kind::Server(command) = &contender.kind
        && command.name() == "skink"
        && setting.restores
    {
        let folder = contender.folder.path();
        let copied = ms(restore(command, folder, setting, number, &[])?);
        let on_demand = ms(restore(command, folder, setting, number, &["--on-demand"])?);
        measurements.push(Measurement::lower("restored: first answer", "ms", copied));
        measurements.push(Measurement::lower("restored --on-demand: first answer", "ms", on_demand));
    }
    Ok(measurements)
}

fn restart_server(
    command: &ServerCommand,
    folder: &Path,
    setting: &Setting<'_>,
    stretch: u64,
    number: u64,
) -> Result<Restarts, Box<dyn Error>> {
    let mut server = command.spawn(folder)?;
    let clean = await_value(&mut server, setting.workload, number)?;
    let load = Load { on_loss: OnLoss::End, ..Load::updates(server.address()) }
        .connections(CLIENTS)
        .first_version(stretch << 40)
        // The kill ends the load. This limit applies only if the kill fails.
        .duration(setting.stretch + Duration::from_secs(60));
    let outcome = thread::scope(|scope| -> Result<Outcome, Box<dyn Error>> {
        let running = scope.spawn(|| load::run(&load, setting.workload));
        thread::sleep(setting.stretch);
        server.kill()?;
        Ok(running.join().expect("the load generator panicked")?)
    })?;
    let mut server = command.spawn(folder)?;
    let killed = await_value(&mut server, setting.workload, number)?;
    let replayed = until_replayed(&server)?.unwrap_or(killed);
    compact(&server, command.name(), setting.compact)?;
    server.stop()?;
    Ok(Restarts { clean, killed, replayed, commands: outcome.requests })
}

/// Waits for the server's replay to complete, and returns the duration that the server reports, if any.
fn until_replayed(server: &Server) -> Result<Option<Duration>, ServerError> {
    let mut client = server.client()?;
    let asked = Instant::now();
    while asked.elapsed() < REPLAY_LIMIT {
        let Some(text) = server.info(&mut client, "recovery_up_to_date_ms")? else { return Ok(None) };
        if let Ok(ms) = text.trim().parse() {
            return Ok(Some(Duration::from_millis(ms)));
        }
        thread::sleep(Duration::from_millis(5));
    }
    Err(server.timeout())
}

/// Restores the newest checkpoint to another folder, serves it, and measures the time to the first correct reply.
fn restore(
    command: &ServerCommand,
    folder: &Path,
    setting: &Setting<'_>,
    number: u64,
    how: &[&str],
) -> Result<Duration, Box<dyn Error>> {
    let checkpoints = fs::read_dir(folder.join("data/checkpoints"))?.collect::<Result<Vec<_>, _>>()?;
    let newest = checkpoints.iter().map(DirEntry::path).max().ok_or("there is no checkpoint")?;
    let (target, backup) = (folder.join("restored"), folder.join("backup"));
    fs::create_dir_all(&target)?;
    fs::create_dir_all(&backup)?;
    for file in fs::read_dir(newest)? {
        let file = file?;
        fs::copy(file.path(), backup.join(file.file_name()))?;
    }
    let started = Instant::now();
    let mut restore = Command::new(command.program());
    restore.arg("restore").arg(&backup).arg("--data").arg(target.join("data")).args(how);
    let ended = restore.output()?;
    if !ended.status.success() {
        return Err(String::from_utf8_lossy(&ended.stderr).into());
    }
    let restored = started.elapsed();
    let mut server = command.spawn(&target)?;
    let answered = await_value(&mut server, setting.workload, number)?;
    server.kill()?;
    fs::remove_dir_all(&target)?;
    fs::remove_dir_all(&backup)?;
    Ok(restored + answered)
}

/// Returns the time from process start until a GET returns the key's correct value.
fn await_value(server: &mut Server, workload: &Workload, number: u64) -> Result<Duration, ServerError> {
    let is_correct = |reply: Reply<'_>| match reply {
        Reply::Bulk(value) => workload.check_value(number, value).is_some(),
        _ => false,
    };
    server.await_reply(&[b"GET", &workload.key(number)], is_correct)
}

fn compact(server: &Server, name: &str, request: &str) -> Result<(), ServerError> {
    if name == redis_server::NAME {
        return redis_server::rewrite_log(server);
    }
    server.ask(&mut server.client()?, request)
}
