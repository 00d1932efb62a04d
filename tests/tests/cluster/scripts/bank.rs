//! A checked workload: transfers between strings and the fields of a large hash, by scripts and by transactions.
//!
//! Scripts write absolute balances, so one that has read a stale state changes their sum, which is zero. Each transfer
//! appends itself to a journal, and replies with its position there.

use super::load_script;
use crate::client::is_refused;
use crate::load::{Progress, Stop};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use skink_tests::Wire;
use skink_tests::cluster::{Addresses, REPLICAS};
use skink_tests::wire::pipeline;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

/// The refusals of a stopping replica, and of a script that a busy machine has delayed.
const NO_EFFECT: [&str; 2] = ["-ERR the server is shutting down; the request was not", "-ERR the script ran for more"];

/// Each is both a key, and a field in another leaf of the hash.
const ACCOUNTS: [&str; 3] = ["100", "500", "900"];
const TRANSFER: &str = "
    local id, key, field, amount, micros = unpack(ARGV)
    local from, to = redis.call('GET', key) or 0, redis.call('HGET', 'hash', field) or 0
    redis.call('SET', key, from - amount)
    local function now() local time = redis.call('TIME') return time[1] * 1e6 + time[2] end
    local deadline = now() + micros
    while now() < deadline do end
    redis.call('HSET', 'hash', field, to + amount)
    return redis.call('RPUSH', 'journal', id)";
const AUDIT: &str = "return {
    redis.call('MGET', unpack(ARGV)), redis.call('HMGET', 'hash', unpack(ARGV)), redis.call('LLEN', 'journal')}";

#[derive(Clone, Copy, Debug)]
enum Kind {
    Script,
    ScriptInTransaction,
    Transaction,
    /// A transfer of nothing, which travels with any script before it.
    Command,
    ScriptAudit,
    PlainAudit,
}

/// The clients of one replica: their requests, and how many they keep in flight.
const CLIENTS: [(&[Kind], usize); 5] = [
    (&[Kind::Script], 1),
    (&[Kind::Script, Kind::Command], 16),
    (&[Kind::Transaction], 1),
    (&[Kind::ScriptAudit, Kind::PlainAudit], 1),
    (&[Kind::Script, Kind::ScriptInTransaction, Kind::Transaction, Kind::Command, Kind::PlainAudit], 8),
];

#[derive(Debug, PartialEq)]
enum Outcome {
    /// With the length of the journal.
    Answered(usize),
    Failed(String),
    Disconnected,
}

#[derive(Debug)]
struct Request {
    kind: Kind,
    id: String,
    /// The key, the field and the amount. An audit has none.
    transfer: Option<(usize, usize, i64)>,
    outcome: Outcome,
}

/// The requests of each connection, with its replica.
pub struct History(Vec<(usize, Vec<Request>)>);

struct Bank {
    transfer: String,
    audit: String,
    script_time: Duration,
    /// The longest journal that any reply has reported.
    seen: AtomicUsize,
    must_stop: AtomicBool,
    progress: Progress,
}

/// Runs clients at all replicas until `faults` returns. Each scripted transfer lasts at least `script_time`.
pub fn during(addresses: Addresses, seed: u64, script_time: Duration, faults: impl FnOnce(&Progress)) -> History {
    run(CLIENTS, addresses, seed, script_time, faults)
}

/// Like [`during`], with few enough requests in flight for an unoptimized server.
pub fn during_light_load(addresses: Addresses, seed: u64, faults: impl FnOnce(&Progress)) -> History {
    let [script, .., (every_kind, _)] = CLIENTS;
    run([script, (every_kind, 2)], addresses, seed, Duration::ZERO, faults)
}

fn run<const N: usize>(
    clients: [(&[Kind], usize); N],
    addresses: Addresses,
    seed: u64,
    script_time: Duration,
    faults: impl FnOnce(&Progress),
) -> History {
    let mut wire = Wire::connect(&addresses.client(1));
    let [transfer, audit] = [TRANSFER, AUDIT].map(|source| load_script(&mut wire, source));
    let fill = (100..1000).fold("HSET hash".to_owned(), |line, field| format!("{line} {field}x {field:0100}"));
    assert!(wire.insist_on(&fill).starts_with(':'));
    drop(wire);
    let (seen, must_stop, progress) = Default::default();
    let (bank, mut seeds) =
        (&Bank { transfer, audit, script_time, seen, must_stop, progress }, StdRng::seed_from_u64(seed));
    std::thread::scope(|scope| {
        let stop = Stop(&bank.must_stop);
        let start = |replica: usize| {
            clients.map(|(kinds, window)| {
                let mut random = StdRng::seed_from_u64(seeds.random());
                scope.spawn(move || {
                    let mut connections = Vec::new();
                    while !bank.must_stop.load(SeqCst) {
                        let wire = Wire::try_connect(&addresses.client(replica));
                        connections
                            .extend(wire.map(|it| (replica, bank.drive(it, replica, kinds, window, &mut random))));
                        std::thread::sleep(Duration::from_millis(20));
                    }
                    connections
                })
            })
        };
        let clients = REPLICAS.map(start);
        faults(&bank.progress);
        drop(stop);
        History(clients.into_iter().flatten().flat_map(|client| client.join().unwrap()).collect())
    })
}

/// Deletes the journal and the accounts, so that the workload can run again.
pub fn clear(mut wire: Wire) {
    assert!(wire.insist_on(&format!("DEL journal hash {}", ACCOUNTS.join(" "))).starts_with(':'));
}

impl Bank {
    /// Returns a new request, and its commands separated by `; `.
    fn request(&self, kind: Kind, random: &mut StdRng) -> (Request, String) {
        let (id, all) = (format!("{:x}", random.random::<u64>()), ACCOUNTS.join(" "));
        let transfer @ (from, to, amount) =
            (random.random_range(0..3), random.random_range(0..3), random.random_range(-99..99));
        let (key, field, append) = (ACCOUNTS[from], ACCOUNTS[to], format!("RPUSH journal {id}"));
        let script =
            format!("EVALSHA {} 0 {id} {key} {field} {amount} {}", self.transfer, self.script_time.as_micros());
        let (transfer, commands) = match kind {
            Kind::Script => (Some(transfer), script),
            Kind::ScriptInTransaction => {
                (Some(transfer), format!("MULTI; INCR {key}; {script}; DECR {key}; LLEN journal; EXEC"))
            }
            Kind::Transaction => {
                (Some(transfer), format!("MULTI; DECRBY {key} {amount}; HINCRBY hash {field} {amount}; {append}; EXEC"))
            }
            Kind::Command => (Some((from, to, 0)), append),
            Kind::ScriptAudit => (None, format!("EVALSHA_RO {} 0 {all}", self.audit)),
            Kind::PlainAudit => (None, format!("MULTI; MGET {all}; HMGET hash {all}; LLEN journal; EXEC")),
        };
        (Request { kind, id, transfer, outcome: Outcome::Disconnected }, commands)
    }

    /// Keeps `window` requests in flight until the connection or the load ends. None is sent twice.
    fn drive(
        &self,
        mut wire: Wire,
        replica: usize,
        kinds: &[Kind],
        window: usize,
        random: &mut StdRng,
    ) -> Vec<Request> {
        let (mut requests, mut in_flight) = (Vec::new(), VecDeque::new());
        loop {
            while in_flight.len() < window && !self.must_stop.load(SeqCst) {
                let (request, commands) = self.request(*kinds.choose(random).unwrap(), random);
                let commands: Vec<&str> = commands.split("; ").collect();
                in_flight.push_back((requests.len(), commands.len(), self.seen.load(SeqCst)));
                requests.push(request);
                // Earlier replies may still be readable after a failure.
                let _ = wire.try_send(&pipeline(&commands));
            }
            let Some((index, replies, seen)) = in_flight.pop_front() else { return requests };
            let Ok(reply) = (0..replies).try_fold(Vec::new(), |_, _| wire.try_reply()) else { return requests };
            let (request, reply) = (&mut requests[index], String::from_utf8(reply).unwrap());
            if reply.starts_with('-') {
                request.outcome = Outcome::Failed(reply);
                std::thread::sleep(Duration::from_millis(10));
                continue;
            }
            let mut numbers = numbers(&reply);
            let len = numbers.pop().unwrap() as usize;
            assert!(len >= seen, "stale at replica {replica}, after {seen}: {request:?} {reply}");
            assert!(request.transfer.is_some() || numbers.iter().sum::<i64>() == 0, "{request:?} {reply}");
            self.seen.fetch_max(len, SeqCst);
            request.outcome = Outcome::Answered(len);
            if let Kind::Script = request.kind {
                self.progress.count(replica);
            }
        }
    }
}

fn values(reply: &str) -> impl Iterator<Item = &str> {
    reply.lines().filter(|line| !line.starts_with(['*', '$']))
}

fn numbers(reply: &str) -> Vec<i64> {
    values(reply).map(|value| value.trim_start_matches(':').parse().expect(reply)).collect()
}

impl History {
    /// Returns the distinct errors that the clients of `replicas` have received.
    pub fn errors(&self, replicas: &[usize]) -> BTreeSet<&str> {
        let requests = self.0.iter().filter(|(replica, _)| replicas.contains(replica)).flat_map(|(_, it)| it);
        requests
            .filter_map(|it| if let Outcome::Failed(error) = &it.outcome { Some(error.trim()) } else { None })
            .collect()
    }

    /// Checks a replica's journal and balances, and returns the number of transfers that were applied but not
    /// acknowledged.
    pub fn check(&self, mut wire: Wire) -> usize {
        let mut read = |words: &str| wire.insist_on(words).replace("\\r\\n", "\n");
        let journal = read("LRANGE journal 0 -1");
        let mut positions: HashMap<&str, usize> = values(&journal).zip(1..).collect();
        assert_eq!(positions.len(), values(&journal).count(), "a transfer was applied twice");
        let (mut strings, mut fields, mut unacknowledged) = ([0; 3], [0; 3], 0);
        for (replica, requests) in &self.0 {
            let mut previous = 0;
            for request in requests {
                let position = positions.remove(request.id.as_str());
                let is_right = match &request.outcome {
                    Outcome::Answered(len) => *len >= previous && position == request.transfer.map(|_| *len),
                    Outcome::Failed(error) if error.starts_with("-UNCERTAIN ") => request.transfer.is_some(),
                    Outcome::Failed(error) => {
                        (is_refused(error) || NO_EFFECT.iter().any(|it| error.starts_with(it))) && position.is_none()
                    }
                    Outcome::Disconnected => true,
                };
                assert!(is_right, "replica {replica}: {request:?} is at {position:?}, after {previous}");
                match request.outcome {
                    Outcome::Answered(len) => previous = len,
                    _ => unacknowledged += usize::from(position.is_some()),
                }
                if let Some((from, to, amount)) = position.and(request.transfer) {
                    (strings[from], fields[to]) = (strings[from] - amount, fields[to] + amount);
                }
            }
        }
        assert!(positions.is_empty(), "unknown transfers: {positions:?}");
        assert_eq!(numbers(&read(&format!("MGET {}", ACCOUNTS.join(" ")))), strings);
        assert_eq!(numbers(&read(&format!("HMGET hash {}", ACCOUNTS.join(" ")))), fields);
        println!(
            "{} transfers, {unacknowledged} unacknowledged: {:#?}",
            values(&journal).count(),
            self.errors(&REPLICAS)
        );
        unacknowledged
    }
}
