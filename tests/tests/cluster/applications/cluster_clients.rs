//! BullMQ on ioredis, redis-py and node-redis in cluster mode, which keep writing under several hash tags.
//!
//! Each program takes a JSON object with `seeds`, `tags`, `run` (which makes its names unique) and `isTuned`. For each
//! success it prints `STREAM NUMBER BEGAN ENDED`, with times in milliseconds since 1970. A stream is a key to which the
//! number was appended, or `added:QUEUE` or `done:QUEUE` for a job.

use super::program::Program;
use super::{host_and_port, writer};
use serde_json::json;
use skink_tests::cluster::PATIENCE;
use skink_tests::wire::{Wire, request};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, UNIX_EPOCH};

/// One hash tag in each quarter of the slots: 3300, 7365, 11298 and 15495.
pub const TAGS: [&str; 4] = ["b", "c", "d", "a"];

/// The settings of the libraries.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Settings {
    /// Only the seed addresses.
    Defaults,
    /// Those that `docs/reference/redis-cluster.md` recommends.
    Tuned,
}

#[derive(Default)]
struct Stream {
    acknowledged: BTreeSet<u64>,
    last_began_ms: u64,
    last_ended_ms: u64,
}

struct Client {
    library: &'static str,
    program: Program,
    stream_count: usize,
    streams: BTreeMap<String, Stream>,
    longest_pause_ms: u64,
}

impl Client {
    fn read_until(&mut self, is_enough: impl Fn(&Client) -> bool) {
        while !is_enough(self) {
            let line = self.program.next().unwrap_or_else(|| panic!("{} has exited", self.library));
            self.record(&line);
        }
    }

    fn record(&mut self, line: &str) {
        let [name, number, began, ended] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let [number, began, ended] = [number, began, ended].map(|text| text.parse::<u64>().unwrap());
        let stream = self.streams.entry(name.into()).or_insert(Stream { last_ended_ms: ended, ..Stream::default() });
        self.longest_pause_ms = self.longest_pause_ms.max(ended.saturating_sub(stream.last_ended_ms));
        stream.acknowledged.insert(number);
        (stream.last_began_ms, stream.last_ended_ms) = (began, ended);
    }

    fn has_done_all_jobs(&self) -> bool {
        let done = |queue: &str| &self.streams[&format!("done:{queue}")].acknowledged;
        let mut queues = self.streams.iter().filter_map(|(name, added)| Some((name.strip_prefix("added:")?, added)));
        queues.all(|(queue, added)| added.acknowledged.is_subset(done(queue)))
    }
}

/// The three running programs, which are killed on drop.
pub struct ClusterClients([Client; 3]);

impl ClusterClients {
    /// Starts the programs with these addresses and hash tags, and waits until they work.
    pub fn start(seeds: &[String], tags: &[&str], settings: Settings) -> ClusterClients {
        let seeds =
            seeds.iter().map(|seed| host_and_port(seed)).map(|(host, port)| json!({"host": host, "port": port}));
        let (run, is_tuned) = (rand::random::<u32>(), settings == Settings::Tuned);
        let site = json!({ "seeds": Vec::from_iter(seeds), "tags": tags, "run": run, "isTuned": is_tuned }).to_string();
        let node = || writer::node("cluster_clients.js");
        let commands =
            [("bullmq", node(), 2), ("node-redis", node(), 1), ("redis-py", writer::python("cluster_clients.py"), 1)];
        let mut clients = ClusterClients(commands.map(|(library, mut command, streams_per_tag)| Client {
            library,
            program: Program::start(command.args([&site, library])),
            stream_count: streams_per_tag * tags.len(),
            streams: BTreeMap::new(),
            longest_pause_ms: 0,
        }));
        clients.wait_for_progress("the start");
        clients
    }

    /// Waits until, under every tag, each library has completed a write or a job that began after this call. Prints
    /// their longest pauses since the last call, which `event` has caused.
    pub fn wait_for_progress(&mut self, event: &str) {
        let now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
        for client in &mut self.0 {
            client
                .read_until(|it| it.streams.values().filter(|it| it.last_began_ms > now_ms).count() == it.stream_count);
            eprintln!(
                "{} paused for {} ms after {event}",
                client.library,
                std::mem::take(&mut client.longest_pause_ms)
            );
        }
    }

    /// Checks that every acknowledged job runs, and that every acknowledged write can be read through `server`.
    pub fn stop_and_check(self, server: &str) {
        let [mut bullmq, writers @ ..] = self.0;
        bullmq.program.proceed();
        bullmq.read_until(Client::has_done_all_jobs);
        for mut writer in writers {
            writer.program.kill();
            Vec::from_iter(writer.program.by_ref()).iter().for_each(|line| writer.record(line));
            for (key, stream) in &writer.streams {
                let executed = read_numbers(server, key);
                let lost: Vec<_> = stream.acknowledged.difference(&executed).collect();
                assert!(lost.is_empty(), "{key} lost {lost:?}");
            }
        }
    }
}

/// Returns the numbers in a key. It follows redirections, and starts over after any failure.
fn read_numbers(server: &str, key: &str) -> BTreeSet<u64> {
    let get = |address: &str| {
        let mut wire = Wire::try_connect(address)?;
        wire.try_send(&request(&[b"GET", key.as_bytes()]))?;
        wire.try_reply()
    };
    let (mut address, deadline) = (server.to_string(), Instant::now() + PATIENCE);
    loop {
        let reply = get(&address).map_or_else(|error| error.to_string(), |reply| String::from_utf8(reply).unwrap());
        assert!(Instant::now() < deadline, "{key}: {reply}");
        address = match reply.split_whitespace().collect::<Vec<_>>()[..] {
            ["-MOVED", _, other] => other.into(),
            [header, ref numbers @ ..] if header.starts_with('$') => {
                return numbers.iter().map(|number| number.parse().unwrap()).collect();
            }
            _ => server.into(),
        };
        std::thread::sleep(Duration::from_millis(20));
    }
}
