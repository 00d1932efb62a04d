//! Servers that do the least: they read requests, may keep their bytes in one file, and answer `+OK`, all in one thread.
//! They hold no state, the least that there can be, or Skink's segments without the rest of Skink. What they reach is what the sockets, the disk, the kernel and the load generator leave to a server on this
//! machine: a yardstick for the others, not a peer of theirs.

mod clients;
mod kept;
mod member;
mod segments;
mod store;
mod table;

use crate::peers::server::ServerCommand;
use clap::{Subcommand, ValueEnum};
use clients::Clients;
use kept::Kept;
use member::Member;
use segments::Segments;
use skink_engine::engine::EngineOptions;
use skink_engine::env::Environment;
use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use store::{Least, Store};
use table::Table;

/// What each of three that replicate keeps, besides a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum State {
    /// Nothing.
    #[value(name = State::Nothing.name())]
    Nothing,
    /// The last value of each key, in memory.
    #[value(name = State::Table.name())]
    Table,
    /// All that is written, in Skink's storage engine, whose log it has, too.
    #[value(name = State::Engine.name())]
    Engine,
}

impl State {
    /// The name of the three.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Nothing => "bare-three",
            Self::Table => "bare-table",
            Self::Engine => "bare-engine",
        }
    }

    fn store(self, folder: &Path) -> Result<Box<dyn Store>, Box<dyn Error>> {
        if self != Self::Engine {
            return Ok(Box::new(Least {
                kept: Kept::create(folder)?,
                table: (self == Self::Table).then(Table::default),
            }));
        }
        let options = EngineOptions::default();
        let segments = Segments::create(Environment::real(), folder, options)?;
        segments.tend(options.log_file_len);
        Ok(Box::new(segments))
    }
}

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
        /// What it keeps.
        #[arg(long)]
        state: State,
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
pub fn member_command(program: &Path, member: usize, peers: &[u16], state: State) -> ServerCommand {
    ServerCommand::new(state.name(), program, ["bare-member", "{port}", "{dir}"].map(str::to_owned))
        .with([member.to_string()])
        .with(peers.iter().map(u16::to_string))
        .with(["--state", state.name()].map(str::to_owned))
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
        Task::BareMember { port, folder, member, peers, state } => {
            let mut member = Member::meet(*port, state.store(folder)?, *member, peers)?;
            loop {
                member.turn()?;
            }
        }
    }
}
