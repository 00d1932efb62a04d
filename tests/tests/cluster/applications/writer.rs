//! A client process that appends the numbers 0, 1, 2, ... to a key of its own, and prints those that were acknowledged.
//! The key's value is therefore a record of which writes were executed, and how often.

use super::program::Program;
use serde_json::Value;
use skink_tests::{Wire, tools};
use std::process::{Command, Stdio};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/applications");
/// The number of new writes that show that a writer works.
const NEW_WRITES: u64 = 10;

#[derive(Debug, Clone, Copy)]
pub enum Library {
    RedisPy,
    Ioredis,
    NodeRedis,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Settings {
    /// Those of the guide's example, which never resend a command.
    Guide,
    /// Those of an application that sets only the sentinels and the name.
    Defaults,
}

/// Returns a command for a Python that can import the guide's examples.
pub fn python_with_examples() -> Command {
    let mut command = tools::python_with_redis_py();
    let libraries = command.get_envs().find(|(name, _)| *name == "PYTHONPATH").and_then(|(_, path)| path).unwrap();
    let path = std::env::join_paths([libraries, super::EXAMPLES.as_ref()]).unwrap();
    command.env("PYTHONPATH", path);
    command
}

/// Returns a command that runs a Python script of this folder.
pub fn python(script: &str) -> Command {
    let mut command = python_with_examples();
    command.arg(format!("{SCRIPTS}/{script}")).stdin(Stdio::null());
    command
}

/// Returns a command that runs a Node script of this folder.
pub fn node(script: &str) -> Command {
    let mut command = tools::node_with_redis_clients();
    command.arg(format!("{SCRIPTS}/{script}"));
    command
}

/// A running writer, which is killed on drop.
pub struct Writer {
    program: Program,
    key: String,
    settings: Settings,
    acknowledged: Vec<u64>,
}

impl Writer {
    /// Starts a writer. `writer.py` describes `site`.
    pub fn start(library: Library, settings: Settings, site: &Value) -> Writer {
        let mut command = match library {
            Library::RedisPy => python("writer.py"),
            Library::Ioredis | Library::NodeRedis => node("writer.js"),
        };
        command.args(match library {
            Library::RedisPy => None,
            Library::Ioredis => Some("ioredis"),
            Library::NodeRedis => Some("node-redis"),
        });
        let name = format!("{settings:?}").to_lowercase();
        let key = format!("app:{library:?}:{name}:{:08x}", rand::random::<u32>());
        let program = Program::start(command.args([&name, &key, &site.to_string()]));
        Writer { program, key, settings, acknowledged: Vec::new() }
    }

    /// Returns the numbers that were appended, in order.
    fn executed(&self, wire: &mut Wire) -> Vec<u64> {
        let reply = String::from_utf8(wire.insist(&[b"GET", self.key.as_bytes()])).unwrap();
        // Skip the bulk string's header.
        reply.split_whitespace().skip(1).map(|number| number.parse().unwrap()).collect()
    }

    /// Waits for the acknowledgement of several writes that have not been executed yet.
    pub fn wait_for_new_writes(&mut self, wire: &mut Wire) {
        let latest = self.executed(wire).into_iter().max();
        let mut new = 0;
        while new < NEW_WRITES {
            let number = self.program.next().unwrap_or_else(|| panic!("{} has exited", self.key)).parse().unwrap();
            self.acknowledged.push(number);
            new += u64::from(Some(number) > latest);
        }
    }

    /// Checks that every acknowledged write was executed, and with the guide's settings that none was executed twice.
    pub fn stop_and_check(mut self, wire: &mut Wire) {
        self.program.kill();
        self.acknowledged.extend(self.program.by_ref().map(|line| line.parse::<u64>().unwrap()));
        let mut executed = self.executed(wire);
        executed.sort_unstable();
        let lost: Vec<_> = self.acknowledged.iter().filter(|number| executed.binary_search(number).is_err()).collect();
        assert!(lost.is_empty(), "{} lost {lost:?}", self.key);
        let has_repeats = executed.windows(2).any(|pair| pair[0] == pair[1]);
        assert!(self.settings == Settings::Defaults || !has_repeats, "{} resent a write: {executed:?}", self.key);
    }
}
