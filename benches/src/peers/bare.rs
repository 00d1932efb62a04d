//! Servers that do the least: they read requests, may keep their bytes in one file, and answer `+OK`, all in one thread.
//! They hold no state, or the least that there can be. What they reach is what the sockets, the disk, the kernel and the load generator leave to a server on this
//! machine: a limit for the others, not a peer of theirs.

mod clients;
mod kept;
mod member;
mod table;

use crate::peers::server::ServerCommand;
use clap::Subcommand;
use clients::Clients;
use kept::Kept;
use member::Member;
use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use table::Table;

/// The name of three that replicate.
pub const THREE: &str = "bare-three";
/// The same, with the last value of each key in memory.
pub const WITH_TABLE: &str = "bare-table";

/// What a bare server does. Not for use by hand.
#[derive(Debug, Clone, Subcommand)]
pub enum Task {
    /// Answers every request.
    #[command(hide = true)]
    Bare {
        /// Loopback port.
        port: u16,
        /// Folder of the file.
        folder: PathBuf,
        /// Answers a request only when its bytes are on disk.
        #[arg(long)]
        durable: bool,
    },
    /// Answers a request when its bytes are on the disks of two of three members.
    #[command(hide = true)]
    BareMember {
        /// Loopback port for clients.
        port: u16,
        /// Folder of the file.
        folder: PathBuf,
        /// Which one it is, from 0. The first one leads.
        member: usize,
        /// Loopback ports at which the members meet.
        peers: Vec<u16>,
        /// Keeps the last value of each key in memory.
        #[arg(long)]
        table: bool,
    },
}

/// A bare server in a process of its own, started by the running program, which must hand its [`Task`] to [`perform`].
pub fn command(durable: bool) -> io::Result<ServerCommand> {
    let name = if durable { "bare, durable" } else { "bare" };
    let mut arguments = vec!["bare", "{port}", "{dir}"];
    arguments.extend(durable.then_some("--durable"));
    Ok(ServerCommand::new(name, std::env::current_exe()?, arguments.into_iter().map(str::to_owned)))
}

/// One of three, started by a program that hands its [`Task`] to [`perform`].
pub fn member_command(program: &Path, member: usize, peers: &[u16], has_table: bool) -> ServerCommand {
    ServerCommand::new(
        if has_table { WITH_TABLE } else { THREE },
        program,
        ["bare-member", "{port}", "{dir}"].map(str::to_owned),
    )
    .with([member.to_string()])
    .with(peers.iter().map(u16::to_string))
    .with(has_table.then(|| "--table".to_owned()))
}

/// Serves until the process is ended.
pub fn perform(task: &Task) -> Result<(), Box<dyn Error>> {
    match task {
        Task::Bare { port, folder, durable } => {
            let mut kept = durable.then(|| Kept::create(folder)).transpose()?;
            let mut clients = Clients::listen(*port)?;
            loop {
                let answers = clients.gather(|bytes| kept.iter_mut().for_each(|kept| kept.append(bytes)))?;
                kept.iter_mut().try_for_each(Kept::write)?;
                clients.answer(&answers);
            }
        }
        Task::BareMember { port, folder, member, peers, table } => {
            let mut member = Member::meet(*port, Kept::create(folder)?, table.then(Table::default), *member, peers)?;
            loop {
                member.turn()?;
            }
        }
    }
}
