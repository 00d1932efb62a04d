//! Workers that take their jobs as Resque does, with `LPOP`, and find the master through the sentinels.

use redis::Commands;
use redis::sentinel::{SentinelClient, SentinelServerType};
use skink_tests::Cluster;
use skink_tests::cluster::{PATIENCE, REPLICAS};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep};
use std::time::Duration;

const QUEUE: &str = "resque:queue:mail";
const WORKERS: u64 = 8;
/// Keeps the workers from taking the CPU of the other applications.
const PAUSE: Duration = Duration::from_millis(5);

/// The numbers of jobs.
#[derive(Default)]
pub struct Jobs {
    acknowledged: BTreeSet<u64>,
    received: BTreeSet<u64>,
}

/// Running workers. Each also enqueues a job before it takes one.
pub struct Resque {
    must_stop: Arc<AtomicBool>,
    workers: Vec<JoinHandle<Jobs>>,
}

impl Resque {
    pub fn start(cluster: &Cluster) -> Resque {
        let urls = REPLICAS.map(|replica| format!("redis://{}", cluster.addresses().sentinel(replica)));
        let must_stop = Arc::<AtomicBool>::default();
        let start = |number| {
            let client = SentinelClient::build(urls.to_vec(), "skink".to_string(), None, SentinelServerType::Master);
            let must_stop = Arc::clone(&must_stop);
            std::thread::spawn(move || work(client.unwrap(), number << 32, &must_stop))
        };
        Resque { workers: (0..WORKERS).map(start).collect(), must_stop }
    }

    pub fn stop(mut self) -> Jobs {
        self.must_stop.store(true, Ordering::Relaxed);
        let mut all = Jobs::default();
        for jobs in self.workers.drain(..).map(|worker| worker.join().unwrap()) {
            all.acknowledged.extend(jobs.acknowledged);
            all.received.extend(jobs.received);
        }
        all
    }
}

impl Drop for Resque {
    fn drop(&mut self) {
        self.must_stop.store(true, Ordering::Relaxed);
    }
}

fn work(mut client: SentinelClient, mut job: u64, must_stop: &AtomicBool) -> Jobs {
    let mut jobs = Jobs::default();
    let mut work_until_error = || -> redis::RedisResult<()> {
        let mut connection = client.get_connection()?;
        connection.set_read_timeout(Some(PATIENCE))?;
        while !must_stop.load(Ordering::Relaxed) {
            job += 1;
            let () = connection.rpush(QUEUE, job)?;
            jobs.acknowledged.insert(job);
            jobs.received.extend(connection.lpop::<_, Option<u64>>(QUEUE, None)?);
            sleep(PAUSE);
        }
        Ok(())
    };
    while work_until_error().is_err() && !must_stop.load(Ordering::Relaxed) {
        sleep(10 * PAUSE);
    }
    jobs
}

impl Jobs {
    /// Returns the acknowledged jobs that are neither received nor queued. No delivery may be open.
    pub fn lost(&self, cluster: &Cluster) -> Vec<u64> {
        assert!(!self.received.is_empty(), "the workers have run");
        let queued: BTreeSet<u64> = cluster.server(cluster.leader()).connect().lrange(QUEUE, 0, -1).unwrap();
        self.acknowledged.difference(&self.received).filter(|job| !queued.contains(job)).copied().collect()
    }
}
