//! The recovering replica's own clients, which alternate reads and writes on a fixed schedule. Latency counts from the
//! time when a request was due, to avoid coordinated omission: a closed-loop client would sample a long stall only
//! once.

use super::progress::{self, Course};
use super::{ClusterError, LIMIT, Updates};
use crate::load::Keys;
use crate::resp::{Client, Reply};
use crate::workload::{Pick, Picker, Random, Workload};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Returns whether an error reply reports a timeout.
fn is_late(refusal: &[u8]) -> bool {
    let text = String::from_utf8_lossy(refusal);
    text.starts_with("TRYAGAIN") || text.starts_with("UNCERTAIN")
}

/// Number of clients.
const CLIENTS: u64 = 16;
/// Time between a client's requests, which is far longer than a normal reply takes.
const PERIOD: Duration = Duration::from_millis(32);

/// One reply.
#[derive(Debug, Clone, Copy)]
pub(super) struct Own {
    /// The arrival time, relative to the start of the clients or of the replica's process.
    pub at: Duration,
    /// How long after its request was due.
    pub latency: Duration,
    /// Whether the reply is not an error, and the request was sent before the clients stopped.
    pub is_served: bool,
}

/// The replies until shortly after the replica was up to date.
pub(super) struct Answers {
    pub all: Vec<Own>,
    pub course: Course,
}

/// Clients that have not started yet.
pub(super) struct OwnClients<'a> {
    pub address: SocketAddr,
    /// The load, whose key distribution the clients share.
    pub updates: Updates,
    /// Whether the replica has restarted.
    pub has_moved_on: bool,
    pub first_version: u64,
    pub workload: &'a Workload,
}

impl OwnClients<'_> {
    /// Runs the clients for `time`.
    pub fn run_for(&self, time: Duration) -> Result<Vec<Own>, ClusterError> {
        let must_stop = AtomicBool::new(false);
        let begin = Instant::now();
        self.while_they_run(begin, &must_stop, || thread::sleep(time)).map(|(all, ())| all)
    }

    /// Waits for the first replies, then runs the clients until shortly after the replica is up to date. Their requests
    /// are due from `begin` on.
    pub fn run_until_up_to_date<T>(
        &self,
        begin: Instant,
        first: impl FnOnce() -> Result<T, ClusterError>,
    ) -> Result<(Answers, T), ClusterError> {
        thread::scope(|scope| {
            let following = scope.spawn(|| progress::follow(self.address, begin, self.updates.stretch / 3));
            let first = first()?;
            let course = || following.join().expect("who follows the replica panicked");
            let (all, course) = self.while_they_run(begin, &AtomicBool::new(false), course)?;
            Ok((Answers { all, course: course? }, first))
        })
    }

    fn while_they_run<T>(
        &self,
        begin: Instant,
        must_stop: &AtomicBool,
        something: impl FnOnce() -> T,
    ) -> Result<(Vec<Own>, T), ClusterError> {
        thread::scope(|scope| {
            let running: Vec<_> =
                (0..CLIENTS).map(|client| scope.spawn(move || self.run_one(client, begin, must_stop))).collect();
            let done = something();
            must_stop.store(true, Ordering::Relaxed);
            let mut all = Vec::new();
            for client in running {
                all.extend(client.join().expect("a client panicked")?);
            }
            all.sort_unstable_by_key(|answer| answer.at);
            Ok((all, done))
        })
    }

    fn run_one(&self, client: u64, begin: Instant, must_stop: &AtomicBool) -> Result<Vec<Own>, ClusterError> {
        let mut connection = Client::connect(self.address, LIMIT)?;
        let mut random = Random::new(self.workload.seed() ^ self.first_version ^ client);
        let pick = if let Keys::Random(pick) = self.updates.keys { pick } else { Pick::Uniform };
        let mut picker =
            Picker::new(pick, self.workload, self.first_version + client + CLIENTS * u64::from(self.has_moved_on));
        let mut pick = || match (picker.next_number().unwrap_or(0), self.updates.keys) {
            (number, Keys::Halves(dependency)) => {
                self.workload.in_half(number, self.has_moved_on && random.unit() >= dependency)
            }
            (number, _) => number,
        };
        let mut answers = Vec::new();
        for number in 0_u64.. {
            let due = begin + PERIOD / CLIENTS as u32 * (number * CLIENTS + client) as u32;
            let is_over = must_stop.load(Ordering::Relaxed);
            if is_over && due > Instant::now() {
                break;
            }
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let is_served = if is_over {
                false
            } else if (number + client).is_multiple_of(2) {
                self.read(&mut connection, pick())?
            } else {
                let keys: Vec<u64> = std::iter::repeat_with(&mut pick).take(self.updates.keys_of_write).collect();
                self.write(&mut connection, &keys, self.first_version + (1 << 39) + (client << 32) + number)?
            };
            let now = Instant::now();
            answers.push(Own { latency: now - due, at: now - begin, is_served });
        }
        Ok(answers)
    }

    /// Reads a key and checks that its value is valid. Returns whether the request was served.
    fn read(&self, connection: &mut Client, number: u64) -> Result<bool, ClusterError> {
        let wrong = match connection.request(&[b"GET", &self.workload.key(number)])? {
            Reply::Bulk(found) if self.workload.check_value(number, found).is_some() => return Ok(true),
            Reply::Error(text) if is_late(text) => return Ok(false),
            Reply::Error(text) => String::from_utf8_lossy(text).into_owned(),
            Reply::Null => "nothing".to_owned(),
            _ => "what no write wrote".to_owned(),
        };
        Err(io::Error::other(format!("a read of key {number} was answered with {wrong}")).into())
    }

    /// Writes keys atomically. Returns whether the request was served.
    fn write(&self, connection: &mut Client, numbers: &[u64], version: u64) -> Result<bool, ClusterError> {
        let value = |number: &u64| {
            let mut value = Vec::new();
            self.workload.append_value(*number, version, &mut value);
            value
        };
        let pairs: Vec<_> = numbers.iter().map(|number| (self.workload.key(*number), value(number))).collect();
        let name = if let [_] = numbers { &b"SET"[..] } else { b"MSET" };
        let mut request = vec![name];
        request.extend(pairs.iter().flat_map(|(key, value)| [&key[..], value]));
        match connection.request(&request)? {
            Reply::Error(error) if !is_late(error) => {
                Err(io::Error::other(String::from_utf8_lossy(error).into_owned()).into())
            }
            reply => Ok(!matches!(reply, Reply::Error(_))),
        }
    }
}
