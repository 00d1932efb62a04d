//! A checked workload: many clients on all replicas, running while a test injects a fault.

use crate::client::Client;
use crate::counter::{self, Counter};
use skink_tests::Cluster;
use skink_tests::cluster::{REPLICAS, wait_until};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The clients of all replicas.
pub struct Load {
    clients: Vec<Client>,
    counter: Counter,
}

/// The number of acknowledged writes per replica.
#[derive(Default)]
pub struct Progress {
    acknowledged: [AtomicU64; 3],
}

impl Progress {
    /// Counts a write that `replica` has acknowledged.
    pub fn count(&self, replica: usize) {
        self.acknowledged[replica - 1].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of writes that `replica` has acknowledged.
    pub fn of(&self, replica: usize) -> u64 {
        self.acknowledged[replica - 1].load(Ordering::Relaxed)
    }

    /// Waits until each of `replicas` has acknowledged `more` further writes.
    pub fn wait_for(&self, replicas: &[usize], more: u64) {
        for (replica, before) in replicas.iter().map(|replica| (*replica, self.of(*replica))).collect::<Vec<_>>() {
            let is_there = || self.of(replica) >= before + more;
            wait_until(&format!("writes at replica {replica}"), is_there, || {
                format!("{} more", self.of(replica) - before)
            });
        }
    }
}

/// Stops the clients on drop, even if the test panics.
pub struct Stop<'a>(pub &'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Load {
    /// Creates `clients` clients for each replica.
    pub fn new(cluster: &Cluster, clients: usize, seed: u64) -> Load {
        let client = |number: usize| {
            let replica = REPLICAS[number % REPLICAS.len()];
            Client::new(number, replica, cluster.addresses().client(replica), seed)
        };
        Load { clients: (0..clients * REPLICAS.len()).map(client).collect(), counter: Counter::default() }
    }

    /// Runs the clients until `something` returns.
    pub fn during<T>(&mut self, something: impl FnOnce(&Progress) -> T) -> T {
        let (counter, must_stop) = (&self.counter, AtomicBool::new(false));
        let progress = Progress::default();
        std::thread::scope(|scope| {
            let _stop = Stop(&must_stop);
            for client in &mut self.clients {
                let acknowledged = &progress.acknowledged[client.replica() - 1];
                let must_stop = &must_stop;
                scope.spawn(move || client.run(counter, acknowledged, must_stop));
            }
            something(&progress)
        })
    }

    /// Checks that every replica has every acknowledged write.
    pub fn check(&mut self, cluster: &Cluster) {
        // Right after a failure, a replica may still report that it has no quorum.
        for replica in REPLICAS {
            let answer = || cluster.wire(replica).say("GET none");
            wait_until(&format!("replica {replica} to answer"), || answer() == "$-1\\r\\n", answer);
            let mut wire = cluster.wire(replica);
            self.clients.iter_mut().for_each(|client| client.check(&mut wire));
            let count = wire.insist_on(&format!("INCRBY {} 0", counter::KEY));
            let number = count.trim_start_matches(':').trim_end_matches("\\r\\n").parse();
            self.counter.check(number.unwrap_or_else(|_| panic!("the counter at replica {replica}: {count}")));
        }
        eprintln!("{} increments were answered", self.counter.answered());
    }
}
