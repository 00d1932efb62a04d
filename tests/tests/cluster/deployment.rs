//! Runs the deployment files in `shell/packaging`, with their addresses and paths mapped to this machine.

mod chart;
mod containers;
mod engine;
mod kubernetes;
mod production;

use redis::{Commands, Connection, RedisResult};
use rustix::process::Pid;
use skink_tests::cluster::{Addresses, PATIENCE, wait_until};
use skink_tests::watchdog;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use tempfile::NamedTempFile;

const PASSWORD: &str = "a-password-for-the-tests";

/// A process that nobody waits for when it starts. It is killed with SIGKILL on drop.
struct Process {
    child: Child,
    log: NamedTempFile,
}

impl Process {
    fn start(command: &mut Command) -> Process {
        let log = NamedTempFile::new().unwrap();
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log.reopen().unwrap()).spawn();
        let child = child.unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
        watchdog::adopt(Pid::from_child(&child));
        Process { child, log }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        watchdog::forget(Pid::from_child(&self.child));
        if std::thread::panicking() {
            eprintln!(
                "log of process {}:\n{}",
                self.child.id(),
                std::fs::read_to_string(&self.log).unwrap_or_default()
            );
        }
    }
}

/// Waits until an HTTP probe of `replica` returns 200.
fn wait_for_probe(addresses: Addresses, replica: usize, port: u16, path: &str) {
    let get = || -> io::Result<String> {
        let mut stream = TcpStream::connect((addresses.host(replica), port))?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: skink\r\nConnection: close\r\n\r\n").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response)
    };
    let succeeds = || get().is_ok_and(|response| response.starts_with("HTTP/1.1 200"));
    wait_until(&format!("{path} of replica {replica}"), succeeds, || format!("{:?}", get()));
}

fn connect(address: &str) -> RedisResult<Connection> {
    let settings = redis::RedisConnectionInfo::default().set_password(PASSWORD);
    let info = format!("redis://{address}").parse::<redis::ConnectionInfo>()?.set_redis_settings(settings);
    let connection = redis::Client::open(info)?.get_connection_with_timeout(PATIENCE)?;
    connection.set_read_timeout(Some(PATIENCE))?;
    Ok(connection)
}

/// Repeats an idempotent request until it succeeds.
fn insist(address: &str, request: impl Fn(&mut Connection) -> RedisResult<()>) {
    let attempt = || request(&mut connect(address)?);
    wait_until(&format!("a reply from {address}"), || attempt().is_ok(), || format!("{:?}", attempt()));
}

/// Checks that each of `keys` has the value that `value` returns for it.
fn assert_present(address: &str, keys: &[String], value: impl Fn(&str) -> String) {
    for keys in keys.chunks(100) {
        insist(address, |connection| {
            let found: Vec<Option<String>> = connection.mget(keys)?;
            assert_eq!(found.len(), keys.len());
            for (key, found) in keys.iter().zip(found) {
                assert!(found == Some(value(key)), "the acknowledged write of {key} is lost at {address}");
            }
            Ok(())
        });
    }
}

/// One client per address, which sets new keys to their own names and reconnects after any error.
struct Writers {
    acknowledgements: Receiver<String>,
    acknowledged: Vec<String>,
    /// The clients stop when this is dropped.
    running: Arc<()>,
}

impl Writers {
    fn start(addresses: &[String]) -> Writers {
        let (sender, acknowledgements) = channel();
        let running = Arc::new(());
        for (writer, address) in addresses.iter().cloned().enumerate() {
            let (sender, running) = (sender.clone(), Arc::downgrade(&running));
            std::thread::spawn(move || {
                let mut connection = connect(&address);
                for number in (0u64..).take_while(|_| running.strong_count() > 0) {
                    let key = format!("{writer}-{number}");
                    if connection.as_mut().is_ok_and(|connection| connection.set::<_, _, ()>(&key, &key).is_ok()) {
                        let _ = sender.send(key);
                    } else {
                        std::thread::sleep(Duration::from_millis(20));
                        connection = connect(&address);
                    }
                }
            });
        }
        Writers { acknowledgements, acknowledged: Vec::new(), running }
    }

    /// Waits until `count` more writes are acknowledged.
    fn advance(&mut self, count: usize) {
        self.acknowledged.extend(self.acknowledgements.try_iter());
        for _ in 0..count {
            self.acknowledged.push(self.acknowledgements.recv_timeout(PATIENCE).expect("writes are acknowledged"));
        }
    }

    /// Stops the clients, and returns all acknowledged keys.
    fn stop(self) -> Vec<String> {
        drop(self.running);
        self.acknowledged.into_iter().chain(self.acknowledgements).collect()
    }
}
