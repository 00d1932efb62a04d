//! Races between a key's expiry and an in-flight write that would persist it.

use crate::SMALL;
use skink_tests::wire::pipeline;
use skink_tests::{Cluster, Server, Watchdog, Wire};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const KEYS: u64 = 150;
/// Interval between the expiry times of consecutive keys.
const STEP: Duration = Duration::from_millis(8);

/// A read strategy, which returns the keys that it does not find.
type Look = fn(&mut Wire, &[String]) -> Vec<String>;

fn one_by_one(wire: &mut Wire, keys: &[String]) -> Vec<String> {
    keys.iter().for_each(|key| wire.send(&pipeline(&[&format!("GET {key}"), "PING", &format!("EXISTS {key}")])));
    let is_gone = |_: &&String| {
        let [value, pong, count] = [(); 3].map(|()| wire.reply());
        assert_eq!(pong, b"+PONG\r\n", "replies keep their order");
        value == b"$-1\r\n" || count == b":0\r\n"
    };
    keys.iter().filter(is_gone).cloned().collect()
}

fn lacking(reply: &str, keys: &[String]) -> Vec<String> {
    assert!(reply.starts_with('*'), "{reply}");
    keys.iter().filter(|key| !reply.contains(*key)).cloned().collect()
}

fn together(wire: &mut Wire, keys: &[String]) -> Vec<String> {
    lacking(&wire.say(&format!("MGET {}", keys.join(" "))), keys)
}

fn as_a_range(wire: &mut Wire, keys: &[String]) -> Vec<String> {
    lacking(&wire.say("KEYS lease:*"), keys)
}

fn since_1970() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}

/// Persists each key with a slow write at about its expiry time. Either may win, but a key read as expired must stay
/// gone.
fn race(mut writer: Wire, mut reader: Wire, look: Look) {
    let keys: Vec<String> = (0..KEYS).map(|number| format!("lease:{number:03}")).collect();
    let first = Duration::from_millis((since_1970() + Duration::from_millis(300)).as_millis() as u64);
    let end = |number: usize| first + STEP * number as u32;
    for (number, key) in keys.iter().enumerate() {
        writer.send(&pipeline(&[&format!("SET {key} {key} PXAT {}", end(number).as_millis())]));
    }
    keys.iter().for_each(|_| assert_eq!(writer.reply(), b"+OK\r\n"));
    let is_over = AtomicBool::new(false);
    let (kept, gone) = std::thread::scope(|scope| {
        let reading = scope.spawn(|| {
            let mut gone = BTreeSet::new();
            while !is_over.load(Ordering::Relaxed) {
                let at = (since_1970().saturating_sub(first).div_duration_f64(STEP) as usize).min(keys.len() - 2);
                gone.extend(look(&mut reader, &keys[at..at + 2]));
            }
            gone
        });
        let mut kept = BTreeSet::new();
        for (number, key) in keys.iter().enumerate() {
            let ahead = Duration::from_micros(100 * (number as u64 % 10));
            std::thread::sleep((end(number) - ahead).saturating_sub(since_1970()));
            // Creating a long string delays the batch.
            writer.send(&pipeline(&[&format!("PERSIST {key}"), "DEL long", "SETRANGE long 999999 x"]));
            kept.extend((writer.reply() == b":1\r\n").then(|| key.clone()));
            writer.reply();
            writer.reply();
        }
        is_over.store(true, Ordering::Relaxed);
        (kept, reading.join().unwrap())
    });
    let both: Vec<_> = kept.intersection(&gone).collect();
    assert!(both.is_empty(), "expired keys reappeared: {both:?}");
}

#[test]
#[ignore = "slow: takes several seconds"]
fn key_read_as_expired_never_reappears() {
    let _watchdog = Watchdog::minutes(5, "key_read_as_expired_never_reappears");
    let (cluster, server) = (Cluster::start(SMALL), Server::start(SMALL));
    let (leader, follower) = (cluster.leader(), cluster.follower());
    for look in [one_by_one as Look, together, as_a_range] {
        race(server.wire(), server.wire(), look);
        race(cluster.wire(follower), cluster.wire(leader), look);
    }
    cluster.finish();
}
