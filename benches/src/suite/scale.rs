//! The sections with lasting load or large data. They are long, so each contender is loaded once, and runs alone.
//! A contender that fails keeps the figures of the steps that it completed.

use super::{LOAD_SHARE, Run, VALUE_BYTES, replay_options, thousands};
use crate::Result;
use crate::cgroup::MemoryLimit;
use crate::cluster::{Cluster, Contender, System};
use crate::machine::wait_until_idle;
use crate::results::Measurement;
use crate::scenario::recovery::{self, Outage};
use crate::scenario::{self, GETS, SETS, restarts, sustained};
use crate::workload::{VALUE_HEADER_BYTES, Workload};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

/// The number of keys under lasting load, as in the paper.
const KEYS: u64 = 500_000;
/// The memory limit. It does not scale, because the servers need some memory without any data.
const MEMORY_MIB: u64 = 512;
/// Kvrocks's default cache is 4 GiB. This one and four write buffers take half of the memory limit.
const KVROCKS_MEMORY: &str = "--rocksdb.block_cache_size 128 --rocksdb.write_buffer_size 32";

impl Run<'_> {
    /// Scales a number of keys.
    pub(super) fn keys(&self, keys: u64) -> u64 {
        (keys as f64 * self.settings.scale).ceil() as u64
    }

    /// Scales a duration.
    fn seconds(&self, seconds: u64) -> Duration {
        Duration::from_millis((seconds as f64 * 1e3 * self.settings.scale).ceil() as u64)
    }

    /// Scales a duration, and records it as a fact.
    fn stated_seconds(&mut self, name: &str, seconds: u64) -> Duration {
        let duration = self.seconds(seconds);
        self.results.set_fact(name, duration.as_secs_f64());
        duration
    }

    fn standalone(&self) -> [Contender; 3] {
        let systems = [("skink-1", System::Skink), ("valkey-1", System::Valkey), ("kvrocks-1", System::Kvrocks)];
        systems.map(|(name, system)| self.settings.contender(name, system, 1))
    }

    fn replicated_and_standalone(&self) -> Vec<Contender> {
        [self.settings.contender("skink-3", System::Skink, 3)].into_iter().chain(self.standalone()).collect()
    }

    /// Starts each installed contender without data, and lets `measure` add its figures.
    fn each_once(
        &mut self,
        contenders: impl IntoIterator<Item = Contender>,
        workload: Workload,
        mut measure: impl FnMut(&mut Cluster, &mut Vec<Measurement>) -> Result<()>,
    ) {
        self.results.set_fact("data-keys", thousands(workload.keys()));
        self.results.set_fact("data-megabytes", thousands(workload.live_bytes() / 1_000_000));
        let workload = Arc::new(workload);
        for (name, contender) in self.installed(contenders) {
            eprintln!("  {name}");
            wait_until_idle(self.seconds(3));
            let mut figures = Vec::new();
            let outcome = self.settings.folder().and_then(|folder| {
                let mut cluster = Cluster::start_empty(contender, Arc::clone(&workload), folder)?;
                measure(&mut cluster, &mut figures).or_else(|error| {
                    // A server's exit explains more than the error of its client, which can come a moment earlier.
                    thread::sleep(Duration::from_secs(1));
                    cluster.check_running().and(Err(error))
                })
            });
            figures.into_iter().for_each(|figure| self.results.add(&name, figure));
            if let Err(error) = outcome {
                self.results.add_failure(&name, &error);
            }
        }
    }

    pub(super) fn sustained(&mut self) {
        let (replicated, standalone) = (self.seconds(120), self.seconds(60));
        let wait = self.stated_seconds("deletion-wait", 20);
        let workload = Workload::new(self.keys(KEYS), VALUE_BYTES, 1).with_large_pool();
        self.each_once(self.replicated_and_standalone(), workload, |cluster, figures| {
            cluster.fill(None)?;
            let duration = if cluster.contender().replicas > 1 { replicated } else { standalone };
            figures.extend(sustained::overwrite(cluster, duration)?);
            figures.extend(sustained::delete_all(cluster, wait)?);
            Ok(())
        });
    }

    pub(super) fn restarts(&mut self) {
        let (rest, time) = (self.seconds(10), self.stated_seconds("interval", 3));
        let workload = Workload::new(self.keys(KEYS), VALUE_BYTES, 1).with_compressible_values();
        // At the default rate, a hand-off ends before the next kill, and nothing would be interrupted.
        let replicated = self.settings.contender("skink-3", System::Skink, 3).options("--recovery-rate-mb 8");
        self.each_once(
            [replicated].into_iter().chain(self.standalone()).collect::<Vec<_>>(),
            workload,
            |cluster, figures| {
                cluster.fill(None)?;
                let (rest, kills) = if cluster.contender().replicas > 1 { (rest, 7) } else { (time, 3) };
                thread::sleep(rest);
                figures.extend(restarts::interrupt(cluster, kills, time)?);
                Ok(())
            },
        );
    }

    pub(super) fn larger_than_memory(&mut self) {
        let limit = MemoryLimit::new(MEMORY_MIB << 20)
            .inspect_err(|error| eprintln!("  cannot limit memory, so starting from a cold page cache: {error}"))
            .ok();
        let memory = match limit {
            Some(_) => format!("A cgroup limits each server to {MEMORY_MIB} MiB, including its page cache"),
            None => "**Not limited**, for lack of a cgroup. The reads and the writes each begin after a restart, \
                     with a cold page cache that then fills"
                .to_owned(),
        };
        self.results.set_fact("memory", memory);
        self.results.set_fact("kvrocks-options", KVROCKS_MEMORY);
        let (load_limit, window) = (self.stated_seconds("load-limit", 60), self.stated_seconds("duration", 8));
        let [skink, _, kvrocks] = self.standalone();
        let cgroup = limit.as_ref().map(MemoryLimit::members_file);
        let contenders = [skink, kvrocks.options(KVROCKS_MEMORY)].map(|it| Contender { cgroup: cgroup.clone(), ..it });
        let workload = Workload::new(self.keys(4 * (MEMORY_MIB << 20) / VALUE_BYTES as u64), VALUE_BYTES, 1);
        let steps = |cluster: &mut Cluster, figures: &mut Vec<Measurement>| {
            figures.push(Measurement::new("load", "/s", cluster.fill(Some(load_limit))?.throughput()));
            figures.push(Measurement::megabytes("data", cluster.workload().live_bytes()));
            for traffic in [GETS, SETS] {
                if limit.is_none() {
                    cluster.restart_cold(0)?;
                }
                figures.extend(scenario::throughput(cluster, &[traffic], window)?);
            }
            Ok(())
        };
        let kills = || limit.as_ref().map_or(0, MemoryLimit::kills);
        self.each_once(contenders, workload.with_large_pool(), |cluster, figures| {
            let before = kills();
            let outcome = steps(cluster, figures);
            if kills() == before {
                return outcome;
            }
            // Otherwise the exit status, which does not name the cause, would be reported.
            cluster.kill(0);
            Err("the kernel killed the server for exceeding the memory limit".into())
        });
    }

    /// Measures the recovery modes with the paper's numbers of keys and old commands, and 5% dependency probability.
    pub(super) fn paper_size(&mut self, modes: &[&str], execution: &str) {
        let (settings, keys, missed) = (self.settings, self.keys(KEYS), self.keys(2 * KEYS));
        self.results.set_fact("old-commands", thousands(missed));
        let contenders = modes.iter().map(|mode| {
            let options = if *mode == "handoff" { String::new() } else { replay_options(mode, missed) };
            settings.contender(mode, System::Skink, 3).options(format!("{options} {execution}"))
        });
        let mut shared_rate = None;
        self.each_once(contenders, Workload::new(keys, VALUE_BYTES, 1), |cluster, figures| {
            cluster.fill(None)?;
            let rate = match shared_rate {
                Some(rate) => rate,
                None => *shared_rate.insert(LOAD_SHARE * recovery::peak(cluster, keys / 2)?),
            };
            figures.push(Measurement::new("rate", "/s", rate));
            for round in 1..=settings.rounds {
                eprintln!("    round {round}");
                cluster.wait_until_ready()?;
                let outage = Outage { rate, missed, dependency: 0.05, loses_disk: false };
                figures.extend(recovery::measure(cluster, outage)?.measurements);
            }
            Ok(())
        });
        modes.iter().for_each(|mode| self.add_speedup(mode, "classic"));
    }

    pub(super) fn state_size(&mut self) {
        let (settings, writes) = (self.settings, self.keys(10_000));
        self.results.set_fact("writes", thousands(writes));
        for (name, keys) in [("small", 100_000), ("medium", 500_000), ("large", 2_000_000), ("huge", 8_000_000)] {
            let workload = Workload::new(self.keys(keys), VALUE_BYTES, 1).with_large_pool();
            self.each_once([settings.contender(name, System::Skink, 1)], workload, |cluster, figures| {
                figures.push(Measurement::new("data", "GB", cluster.workload().live_bytes() as f64 / 1e9));
                cluster.fill(None)?;
                // The warm rounds come first, while the page cache still holds what was loaded.
                for cache in ["warm", "cold"] {
                    for _ in 0..settings.rounds {
                        let times = restarts::after_writes(cluster, writes, cache == "cold")?.into_iter();
                        figures.extend(times.map(|it| Measurement { metric: format!("{cache}-{}", it.metric), ..it }));
                    }
                }
                Ok(())
            });
        }
    }

    pub(super) fn many_keys(&mut self) {
        let (load_limit, window) = (self.stated_seconds("load-limit", 100), self.stated_seconds("duration", 5));
        let workload = Workload::new(self.keys(50_000_000), VALUE_HEADER_BYTES, 1);
        self.each_once(self.standalone(), workload, |cluster, figures| {
            figures.push(Measurement::new("load", "/s", cluster.fill(Some(load_limit))?.throughput()));
            let keys = cluster.workload().keys();
            figures.push(Measurement::new("keys", "million", keys as f64 / 1e6));
            figures.extend(scenario::throughput(cluster, &[GETS], window)?);
            let (memory, disk) = (cluster.memory(0)?, cluster.disk_bytes());
            for (name, bytes) in [("anonymous", memory.anonymous), ("resident", memory.resident), ("disk", disk)] {
                figures.push(Measurement::megabytes(name, bytes));
                figures.push(Measurement::new(format!("{name}-per-key"), "bytes", bytes as f64 / keys as f64));
            }
            cluster.kill(0);
            let first_reply = scenario::first_reply(cluster, 0, keys - 1)?;
            let start = std::time::Instant::now();
            cluster.endpoint(0).request(&[b"APPEND", &cluster.workload().key(keys - 1), b"x"])?;
            figures.push(Measurement::time("first-reply", first_reply));
            figures.push(Measurement::time("first-update", first_reply + start.elapsed()));
            Ok(())
        });
    }
}
