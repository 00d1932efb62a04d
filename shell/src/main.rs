//! The `skink` binary: the server, the interactive shell and the operator tools.
//!
//! | exit code | meaning |
//! | --- | --- |
//! | 0 | success |
//! | 1 | failure; the reason is on stderr |
//! | 2 | invalid command line or configuration file; `serve`: the data needs another version |
//! | 3 | `serve`: the server stopped on a fatal fault; `status`: no server answered |
//! | 128 + n | terminated by signal n |

mod backup;
mod certs;
mod cli;
mod client;
mod demo;
mod dump;
mod environment;
mod export;
mod import;
mod inspect;
mod live;
mod logging;
mod manual;
mod membership;
mod numbers;
mod ownership;
mod point_in_time;
mod progress;
mod recovery;
mod replicas;
mod report;
mod restore;
mod sanitize;
mod secret;
mod serve;
mod settings;
mod shell;
mod status;
mod table;
mod verify;

use cli::Command;
use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().collect();
    let (command, variables) = match cli::parse(&arguments) {
        Ok(parsed) => parsed,
        Err(error) if error.use_stderr() && serve::asks_for_json(&arguments) => return serve::reject_in_json(&error),
        Err(error) => error.exit(),
    };
    // By default SIGXFSZ kills a process whose file reaches the size limit. With a handler the write fails, and the
    // error names the limit.
    if let Err(error) = signal_hook::flag::register(signal_hook::consts::SIGXFSZ, std::sync::Arc::default()) {
        return report::conclude(Err(error));
    }
    if matches!(command, Command::Verify(_) | Command::Inspect(_) | Command::Restore(_)) {
        skink_server::reserve_descriptors();
        if let Err(fault) = skink_server::check_offline_memory() {
            return report::conclude(Err(fault));
        }
    }
    match command {
        Command::Serve(arguments) => serve::run(*arguments, &variables),
        Command::Shell(arguments) => report::conclude(shell::run(&arguments)),
        Command::Verify(arguments) => report::conclude(verify::run(&arguments)),
        Command::Inspect(arguments) => report::conclude(inspect::run(&arguments)),
        Command::Backup(arguments) => report::conclude(backup::run(&arguments)),
        Command::Restore(arguments) => report::conclude(restore::run(&arguments)),
        Command::Export(arguments) => report::conclude(export::run(&arguments)),
        Command::Import(arguments) => report::conclude(import::run(&arguments)),
        Command::Status(arguments) => report::conclude(status::run(&arguments)),
        Command::Replica(arguments) => report::conclude(membership::run(&arguments)),
        Command::Certs(arguments) => report::conclude(certs::run(&arguments)),
        Command::Demo(arguments) => report::conclude(demo::run(&arguments)),
        Command::Completions { shell } => manual::completions(shell),
        Command::ManPages { folder } => report::conclude(manual::man_pages(&folder)),
    }
}
