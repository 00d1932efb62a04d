//! `--cache` on one server. `cluster/applications/eviction.rs` has it on three, with real libraries.

use skink_tests::wire::request;
use skink_tests::{Server, Watchdog, Wire};

const LIMIT: u64 = 1 << 20;

/// Writes strings of 1000 bytes.
fn fill(wire: &mut Wire, prefix: &str, numbers: std::ops::Range<u32>) {
    for chunk in Vec::from_iter(numbers).chunks(200) {
        let set = |number| request(&[b"SET", format!("{prefix}{number}").as_bytes(), &[b'v'; 1000]]);
        wire.send(&Vec::from_iter(chunk.iter().flat_map(set)));
        chunk.iter().for_each(|_| assert_eq!(wire.reply(), b"+OK\r\n"));
    }
}

fn count(wire: &mut Wire, request: &str) -> u64 {
    wire.exchange(request, "");
    wire.words().trim_start_matches(':').parse().unwrap()
}

#[test]
fn only_named_keys_are_evicted_and_only_while_the_options_say_so() {
    let _watchdog = Watchdog::minutes(5, "only_named_keys_are_evicted_and_only_while_the_options_say_so");
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let mut server = Server::on(&data, &["--cache", "db0=page:*", "--cache-limit", "1mb"]);
    server.wait_for_info("cache_limit", |limit| limit == LIMIT);
    let (mut wire, mut subscriber, mut tracker) = (server.wire(), server.wire(), server.wire());
    wire.exchange(
        "CONFIG GET cache; CONFIG GET maxmemory-policy",
        "*2 cache db0=page:*; *2 maxmemory-policy noeviction",
    );
    wire.exchange(
        "CONFIG SET notify-keyspace-events Ke; SET page:first 1; SET page:hot 1; SELECT 1",
        "+OK; +OK; +OK; +OK",
    );
    subscriber.exchange("SUBSCRIBE __keyspace@0__:page:first", "*3 subscribe");
    tracker.say("HELLO 3");
    tracker.exchange("CLIENT TRACKING ON; GET page:first", "+OK; 1");
    fill(&mut wire, "page:", 0..1500);
    wire.exchange("SELECT 0", "+OK");
    fill(&mut wire, "session:", 0..1500);
    assert_eq!(server.info("evicted_keys"), 0);
    for round in 0..50 {
        fill(&mut wire, "page:", round * 100..(round + 1) * 100);
        wire.exchange("GET page:hot", "1");
    }
    server.wait_for_info("cache_bytes", |bytes| bytes <= LIMIT);
    let (kept, each) = (count(&mut wire, "DBSIZE") - 1501, count(&mut wire, "MEMORY USAGE page:4999"));
    assert!((LIMIT * 8 / 10..LIMIT * 12 / 10).contains(&(kept * each)), "{kept} keys of {each} bytes");
    assert!(subscriber.words().ends_with("page:first evicted"));
    assert_eq!(tracker.words(), ">2 invalidate *1 page:first");
    server.stop();

    let server = Server::on(&data, &[]);
    let mut wire = server.wire();
    assert_eq!(count(&mut wire, "EXISTS session:0 session:1499"), 2);
    fill(&mut wire, "page:", 0..5000);
    server.wait_for_info("cache_limit", |limit| limit == 0);
    assert_eq!(count(&mut wire, "DBSIZE"), 6501);
    wire.exchange("SELECT 1; DBSIZE", "+OK; :1500");
}

#[test]
fn keys_of_job_libraries_stay_whatever_the_pattern() {
    let _watchdog = Watchdog::minutes(5, "keys_of_job_libraries_stay_whatever_the_pattern");
    let server = Server::start(&["--cache", "*", "--cache-limit", "1mb", "--redeliver", "mine"]);
    server.wait_for_info("cache_limit", |limit| limit == LIMIT);
    let call = r#"{"class":"Mail","args":[],"jid":"0123456789abcdef01234567"}"#;
    let jobs = format!(
        "HSET {{shop}}:pdf:meta opts.maxLenEvents 1; SET {{shop}}:pdf:id 1; HSET {{shop}}:pdf:a:b name x; \
         SET bull:mail:1:lock x; XADD rq:results:1 1 f v; SADD app:queues app:queue:high; HSET app:job:1 data x; \
         ZADD app:wip:high 1 1; HSET own:job:1 origin high; SADD queues default; LPUSH queue:default x; \
         SET stat:processed 1; SADD processes host:1:a; HSET host:1:a busy 1; HSET host:1:a:work t x; \
         SADD _kombu.binding_permanent.a b; SET v4:old:id 1; LPUSH v4:old:wait 1; HSET v4:old:1 data x; \
         ZADD ns:schedule 1 {call}; SET pre-celery-task-meta-1 x; HSET unacked 1 x; HSET huey.results.a 1 x; LPUSH mine x"
    );
    let others = "SET app:cache:1 x; HSET job:1 f v; LPUSH recent x; ZADD top 1 x; SET page:queue:1 x; HSET a:meta f v";
    let mut wire = server.wire();
    jobs.split("; ").chain(others.split("; ")).for_each(|line| assert!(!wire.say(line).starts_with('-'), "{line}"));
    fill(&mut wire, "page:", 0..5000);
    for (lines, expected) in [(&jobs[..], 1), (others, 0)] {
        for key in lines.split("; ").map(|line| line.split(' ').nth(1).unwrap()) {
            assert_eq!(count(&mut wire, &format!("EXISTS {key}")), expected, "{key}");
        }
    }
}
