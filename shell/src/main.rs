//! The `skink` binary: the server, the interactive shell and the operator tools.
//!
//! | exit code | meaning |
//! | --- | --- |
//! | 0 | success |
//! | 1 | failure; the reason is on stderr |
//! | 2 | invalid command line or configuration file; `serve`: the data needs another version |
//! | 3 | `serve`: the server stopped on a fatal fault; `status`: no server answered |
//! | 128 + n | terminated by signal n |
//!
//! Each module imports only from the rows below it.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `commands` | The subcommands that run a server or read its files |
//! | `process` | Log output; the user that the process acts as |
//! | `config` | The command line, environment variables and the configuration file |
//! | `init` | `skink init` |
//! | `certs` | `skink certs` |
//! | [`skink_tools`] | The interactive shell, and the other subcommands that are only clients |

mod certs;
mod commands;
mod config;
mod init;
mod process;

use config::cli::Command;
use skink_tools::{export, import, membership, slots, status, terminal, undo, upgrade};
use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().collect();
    let (command, variables) = match config::cli::parse(&arguments) {
        Ok(parsed) => parsed,
        Err(error) if error.use_stderr() && commands::serve::asks_for_json(&arguments) => {
            return commands::serve::reject_in_json(&error);
        }
        Err(error) => error.exit(),
    };
    // By default SIGXFSZ kills a process whose file reaches the size limit. With a handler the write fails, and the
    // error names the limit.
    if let Err(error) = signal_hook::flag::register(signal_hook::consts::SIGXFSZ, std::sync::Arc::default()) {
        return terminal::report::exit_code(Err(error));
    }
    if matches!(command, Command::Verify(_) | Command::Inspect(_) | Command::Restore(_)) {
        skink_server::reserve_descriptors();
        if let Err(fault) = skink_server::check_offline_memory() {
            return terminal::report::exit_code(Err(fault));
        }
    }
    match command {
        Command::Serve(arguments) => commands::serve::run(*arguments, &variables),
        Command::Shell(arguments) => terminal::report::exit_code(commands::shell::run(&arguments)),
        Command::Verify(arguments) => terminal::report::exit_code(commands::verify::run(&arguments)),
        Command::Inspect(arguments) => terminal::report::exit_code(commands::inspect::run(&arguments)),
        Command::Backup(arguments) => terminal::report::exit_code(commands::backup::run(&arguments)),
        Command::Restore(arguments) => terminal::report::exit_code(commands::restore::run(&arguments)),
        Command::Export(arguments) => terminal::report::exit_code(export::run(&arguments)),
        Command::Import(arguments) => terminal::report::exit_code(import::run(&arguments)),
        Command::Undo(arguments) => terminal::report::exit_code(undo::run(&arguments)),
        Command::Status(arguments) => terminal::report::exit_code(status::run(&arguments)),
        Command::Replica(arguments) => terminal::report::exit_code(membership::run(&arguments)),
        Command::Upgrade(arguments) => terminal::report::exit_code(upgrade::run(&arguments)),
        Command::Slots(arguments) => terminal::report::exit_code(slots::run(&arguments)),
        Command::Init(arguments) => terminal::report::exit_code(init::run(&arguments)),
        Command::Certs(arguments) => terminal::report::exit_code(certs::run(&arguments)),
        Command::Demo(arguments) => terminal::report::exit_code(commands::demo::run(&arguments)),
        Command::Completions { shell } => commands::manual::completions(shell),
        Command::ManPages { folder } => terminal::report::exit_code(commands::manual::man_pages(&folder)),
    }
}
