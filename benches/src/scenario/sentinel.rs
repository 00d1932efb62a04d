//! Kills the primary under clients that find it through Sentinel, and measures their outage and their lost writes.
//!
//! Every write creates a key of its own, so a later write cannot hide the loss of an earlier one.

use crate::Result;
use crate::cluster::{Cluster, MASTER_NAME, TIMEOUT};
use crate::machine::wait_until_idle;
use crate::results::Measurement;
use redis::sentinel::Sentinel;
use redis::{Connection, RedisResult};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const CLIENTS: usize = 16;
/// How long a client waits after an error. Without a pause, the clients would take the CPU from the failover.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const KEYS_PER_READ: usize = 1000;

/// An acknowledged write.
struct Write {
    key: String,
    acknowledged_at: Instant,
}

/// Writes for `window`, kills the primary, and goes on until `window` after all clients have resumed. The primary stays
/// down.
pub fn kill_primary(mut cluster: Cluster, window: Duration) -> Result<Vec<Measurement>> {
    let addresses = cluster.sentinels().to_vec();
    let (counts, stop) = ([const { AtomicU64::new(0) }; CLIENTS], AtomicBool::new(false));
    wait_until_idle(window);
    let (killed_at, clients) = thread::scope(|scope| {
        let (addresses, stop) = (&addresses, &stop);
        let spawn = |(client, count)| scope.spawn(move || write_until(stop, addresses, client, count));
        let clients: Vec<_> = counts.iter().enumerate().map(spawn).collect();
        let killed_at = kill_under_load(&mut cluster, &counts, window);
        stop.store(true, Ordering::Relaxed);
        let clients = clients.into_iter().map(|client| client.join().expect("a client panicked"));
        (killed_at, clients.collect::<RedisResult<Vec<_>>>())
    });
    let (clients, killed_at) = (clients?, killed_at?);
    let outage = clients.iter().map(|writes| longest_pause(writes, killed_at)).max().unwrap_or_default();
    let writes: Vec<Write> = clients.into_iter().flatten().collect();
    let before = writes.iter().filter(|write| write.acknowledged_at <= killed_at).count();
    let lost = count_lost(&mut connect(&mut sentinels(&addresses)?)?, &writes)?;
    Ok(vec![
        Measurement::time("outage", outage),
        Measurement::new("lost", "writes", lost as f64),
        Measurement::new("acknowledged", "writes", before as f64),
    ])
}

/// Returns the time of the kill. `counts` holds each client's number of acknowledged writes.
fn kill_under_load(cluster: &mut Cluster, counts: &[AtomicU64], window: Duration) -> Result<Instant> {
    let run = |cluster: &mut Cluster, event: &str| {
        // The first reply may have been in flight, but the second answers a later request.
        let goals: Vec<u64> = counts.iter().map(|count| count.load(Ordering::Relaxed) + 2).collect();
        let is_reached = |(count, goal): (&AtomicU64, &u64)| count.load(Ordering::Relaxed) >= *goal;
        cluster.wait_for(event, |_| counts.iter().zip(&goals).all(is_reached)).map(|()| thread::sleep(window))
    };
    run(cluster, "all clients to write")?;
    let primary = sentinels(cluster.sentinels())?.master_for(MASTER_NAME, None)?;
    let primary = primary.get_connection_info().addr().to_string();
    let is_primary = |server: &usize| cluster.endpoint(*server).address.to_string() == primary;
    let victim = (0..cluster.contender().replicas).find(is_primary).ok_or("the sentinels name an unknown server")?;
    let killed_at = Instant::now();
    cluster.kill(victim);
    run(cluster, "all clients to resume")?;
    Ok(killed_at)
}

fn sentinels(addresses: &[SocketAddr]) -> RedisResult<Sentinel> {
    Sentinel::build(addresses.iter().map(|address| format!("redis://{address}")).collect())
}

fn connect(sentinels: &mut Sentinel) -> RedisResult<Connection> {
    let connection = sentinels.master_for(MASTER_NAME, None)?.get_connection_with_timeout(TIMEOUT)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    Ok(connection)
}

/// Runs one client, and returns its acknowledged writes in order.
fn write_until(
    stop: &AtomicBool,
    addresses: &[SocketAddr],
    client: usize,
    count: &AtomicU64,
) -> RedisResult<Vec<Write>> {
    let (mut sentinels, mut connection, mut writes) = (sentinels(addresses)?, None, Vec::new());
    for number in (0_u64..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let key = format!("write:{client}:{number}");
        let written = connection.take().map_or_else(|| connect(&mut sentinels), Ok).and_then(|mut connection| {
            redis::cmd("SET").arg(&key).arg(&key).exec(&mut connection).map(|()| connection)
        });
        connection = written.ok();
        if connection.is_some() {
            writes.push(Write { key, acknowledged_at: Instant::now() });
            count.fetch_add(1, Ordering::Relaxed);
        } else {
            thread::sleep(RETRY_PAUSE);
        }
    }
    Ok(writes)
}

/// Returns the longest time between two consecutive writes, of which the second came after `killed_at`.
fn longest_pause(writes: &[Write], killed_at: Instant) -> Duration {
    let pairs = writes.windows(2).filter(|pair| pair[1].acknowledged_at > killed_at);
    pairs.map(|pair| pair[1].acknowledged_at - pair[0].acknowledged_at).max().unwrap_or_default()
}

fn count_lost(connection: &mut Connection, writes: &[Write]) -> RedisResult<usize> {
    let mut found = 0;
    for chunk in writes.chunks(KEYS_PER_READ) {
        let keys: Vec<&str> = chunk.iter().map(|write| write.key.as_str()).collect();
        let values: Vec<Option<String>> = redis::cmd("MGET").arg(&keys).query(connection)?;
        found += keys.iter().zip(values).filter(|(key, value)| value.as_deref() == Some(**key)).count();
    }
    Ok(writes.len() - found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_before_the_kill_do_not_count() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let writes = [0, 9, 10, 13, 14].map(|seconds| Write { key: String::new(), acknowledged_at: at(seconds) });
        assert_eq!(longest_pause(&writes, at(11)), Duration::from_secs(3));
    }
}
