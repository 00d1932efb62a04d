//! Clients that write new keys to any available replica, and record the acknowledged ones.

use super::cluster::{Clients, connect_any};
use skink_tests::wire::request;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const WRITERS: usize = 6;
/// Number of acknowledged writes that shows that the cluster is making progress.
const STEP: usize = 200;
const PATIENCE: Duration = Duration::from_secs(120);

/// The running clients.
pub struct Load {
    is_over: Arc<AtomicBool>,
    done: Arc<AtomicUsize>,
    acknowledged: Arc<Mutex<Vec<String>>>,
    writers: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts the clients.
    pub fn start(clients: Clients) -> Load {
        let mut load =
            Load { is_over: Arc::default(), done: Arc::default(), acknowledged: Arc::default(), writers: Vec::new() };
        for writer in 0..WRITERS {
            let (clients, is_over) = (Arc::clone(&clients), Arc::clone(&load.is_over));
            let (done, acknowledged) = (Arc::clone(&load.done), Arc::clone(&load.acknowledged));
            load.writers.push(std::thread::spawn(move || {
                let mut own = Vec::new();
                write(writer, &clients, &is_over, &done, &mut own);
                acknowledged.lock().unwrap().append(&mut own);
            }));
        }
        load
    }

    /// Waits until `STEP` more writes are acknowledged.
    pub fn goes_on(&self) {
        let (began, before) = (Instant::now(), self.done.load(Ordering::Relaxed));
        while self.done.load(Ordering::Relaxed) < before + STEP {
            assert!(began.elapsed() < PATIENCE, "writes have stalled");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Stops the clients and returns the acknowledged keys.
    pub fn stop(self) -> Vec<String> {
        self.is_over.store(true, Ordering::Relaxed);
        for writer in self.writers {
            writer.join().unwrap();
        }
        std::mem::take(&mut *self.acknowledged.lock().unwrap())
    }
}

fn write(writer: usize, clients: &Clients, is_over: &AtomicBool, done: &AtomicUsize, acknowledged: &mut Vec<String>) {
    let (mut number, mut turn, mut wire) = (0, writer, None);
    while !is_over.load(Ordering::Relaxed) {
        let Some(connection) = wire.as_mut() else {
            turn += 1;
            wire = connect_any(clients, turn);
            std::thread::sleep(Duration::from_millis(2));
            continue;
        };
        number += 1;
        let key = format!("{writer}-{number}");
        let sent = connection.try_send(&request(&[b"SET", key.as_bytes(), key.as_bytes()]));
        match sent.and_then(|()| connection.try_reply()) {
            Ok(reply) if reply == b"+OK\r\n" => {
                acknowledged.push(key);
                done.fetch_add(1, Ordering::Relaxed);
            }
            // The replica was killed or removed, or has no quorum. Try another one.
            Ok(reply) => {
                let usual = ["-CLUSTERDOWN", "-ERR the server is", "-UNCERTAIN"];
                assert!(usual.iter().any(|it| reply.starts_with(it.as_bytes())), "{}", reply.escape_ascii());
                wire = None;
            }
            Err(_) => wire = None,
        }
    }
}
