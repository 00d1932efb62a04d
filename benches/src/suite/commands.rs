//! The sections that measure single commands on one server: collections, their sizes, and worker threads.
//!
//! Commands are [templates](Workload::expand). Each data set gets new servers, so that it inherits no background work.

use super::{Run, thousands};
use crate::Result;
use crate::cluster::{Cluster, Contender, System};
use crate::load::{Load, Writes};
use crate::machine::wait_until_idle;
use crate::results::Measurement;
use crate::workload::{VALUE_HEADER_BYTES, Workload};
use std::sync::Arc;
use std::time::Duration;

/// As many as redis-benchmark has by default.
const CLIENTS: usize = 50;
/// The most elements that one request adds while loading.
const BULK_ELEMENTS: u64 = 1000;

/// The start of a command that adds to a key, and its arguments for each element.
type Fill = (&'static str, &'static str);
/// A metric's name, its template, and the pipeline depth.
type Operation = (&'static str, &'static str, usize);

const LIST: Fill = ("RPUSH list", "VALUE");
const SET: Fill = ("SADD set", "element:#");
const HASH: Fill = ("HSET hash", "element:# VALUE");
const SORTED_SET: Fill = ("ZADD zset", "? element:#");
const QUEUE: Operation = ("queue", "LPUSH list VALUE; RPOP list", 1);

/// A server to measure.
struct Subject {
    contender: Contender,
    /// Its key numbers replace `#` in the operations.
    workload: Workload,
    /// The number of keys that each [`Fill`] creates, and of elements in each.
    keys: u64,
    elements: u64,
}

impl Subject {
    fn with_one_collection(contender: Contender, elements: u64) -> Self {
        Self { contender, workload: Workload::new(elements, VALUE_HEADER_BYTES, 1), keys: 1, elements }
    }
}

impl Run<'_> {
    /// Compares the systems. Members are new, because adding an existing one need not write anything.
    pub(super) fn collections(&mut self) {
        let cases: [(Fill, Operation); 4] = [
            (LIST, QUEUE),
            (SET, ("sadd", "SADD set element:?", 1)),
            (HASH, ("hget", "HGET hash element:#", 1)),
            (SORTED_SET, ("zadd", "ZADD zset ? element:?", 1)),
        ];
        let settings = self.settings;
        let contenders = self.installed(settings.compared_with(settings.contender("kvrocks", System::Kvrocks, 1)));
        for (fill, operation) in cases {
            let subjects = contenders.iter().map(|(_, it)| Subject::with_one_collection(it.clone(), settings.keys));
            self.operation(subjects, &[fill], operation);
        }
    }

    /// Compares a small collection with a large one, by operations that keep their sizes.
    pub(super) fn collection_size(&mut self) {
        let cases: [(Fill, Operation); 3] = [
            (LIST, QUEUE),
            (HASH, ("hget-pipeline", "HGET hash element:#", 16)),
            (SORTED_SET, ("zadd", "ZADD zset ? element:#", 1)),
        ];
        let (settings, large) = (self.settings, self.keys(1_000_000));
        self.results.set_fact("elements", thousands(large));
        for (fill, operation) in cases {
            let subjects = [("small", 1000), ("large", large)]
                .map(|(name, size)| Subject::with_one_collection(settings.contender(name, System::Skink, 1), size));
            self.operation(subjects, &[fill], operation);
        }
    }

    /// Compares one worker with two, on many separate keys.
    pub(super) fn workers(&mut self) {
        let settings = self.settings;
        let mut compare = |keys, elements, value_bytes, fills: &[Fill], operation: Operation| {
            let keys = self.keys(keys);
            let subjects = [("one", "--workers 1"), ("two", "--workers 2")].map(|(name, options)| {
                let contender = settings.contender(name, System::Skink, 1).options(options);
                Subject { contender, workload: Workload::new(keys, value_bytes, 1), keys, elements }
            });
            self.operation(subjects, fills, operation);
        };
        compare(100_000, 0, 100, &[], ("pipeline", "SET key:# VALUE", 16));
        let strings = [("SET a:#", "VALUE"), ("SET b:#", "VALUE")];
        compare(500, 1, 64 << 10, &strings, ("bitop", "BITOP XOR out:# a:# b:#", 1));
        let sets = [("SADD a:#", "element:#"), ("SADD b:#", "element:#0")];
        compare(200, 1000, VALUE_HEADER_BYTES, &sets, ("sinterstore", "SINTERSTORE out:# a:# b:#", 1));
        let removal = ("lrem", "RPUSH list:# VALUE; LREM list:# 1 VALUE", 1);
        compare(200, 10_000, VALUE_HEADER_BYTES, &[("RPUSH list:#", "VALUE")], removal);
    }

    /// Loads the subjects, and measures the operation on them in rounds.
    fn operation(&mut self, subjects: impl IntoIterator<Item = Subject>, fills: &[Fill], operation: Operation) {
        let (mut clusters, window) = (Vec::new(), self.settings.window());
        for subject in subjects {
            let name = subject.contender.name.clone();
            eprintln!("  loading {name}");
            match self.start_filled(subject, fills) {
                Ok(cluster) => clusters.push((name, cluster)),
                Err(error) => self.results.add_failure(&name, &error),
            }
        }
        self.rounds(clusters, |cluster| measure(cluster, operation, window));
    }

    fn start_filled(&self, subject: Subject, fills: &[Fill]) -> Result<Cluster> {
        let mut cluster = Cluster::start_empty(subject.contender, Arc::new(subject.workload), self.settings.folder()?)?;
        let workload = cluster.workload();
        for (key, (command, element)) in (0..subject.keys).flat_map(|key| fills.iter().map(move |fill| (key, fill))) {
            let version = cluster.new_version();
            for first in (0..subject.elements).step_by(BULK_ELEMENTS as usize) {
                let mut request = workload.expand(command, key, version);
                for number in first..subject.elements.min(first + BULK_ELEMENTS) {
                    request.extend(workload.expand(element, number, version + number));
                }
                cluster.endpoint(0).request(&request.iter().map(Vec::as_slice).collect::<Vec<_>>())?;
            }
        }
        Ok(cluster)
    }
}

/// Measures the rate of an operation.
fn measure(cluster: &mut Cluster, operation: Operation, window: Duration) -> Result<Vec<Measurement>> {
    let (metric, template, pipeline) = operation;
    let load = cluster.updates(cluster.addresses(None)).connections(CLIENTS).pipeline(pipeline).duration(window);
    wait_until_idle(window / 2);
    let outcome = cluster.run(&Load { writes: Writes::Template(template), ..load })?;
    Ok(vec![Measurement::new(metric, "/s", outcome.throughput())])
}
