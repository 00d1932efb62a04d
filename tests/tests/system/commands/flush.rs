//! `FLUSHDB` of a database that one command cannot empty.

use skink_tests::small_disk::SmallDisk;
use skink_tests::{Server, Watchdog, Wire};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const ADVICE: &str = "outside of transactions and scripts, FLUSHDB has no limit";

/// Returns a connection to database 1, after giving database 0 a key.
fn connect(server: &Server) -> Wire {
    let mut wire = server.wire();
    wire.set_patience(Duration::from_secs(240));
    wire.exchange("SET other v; SELECT 1", "+OK; +OK");
    wire
}

fn set_many(wire: &mut Wire, prefix: &str, numbers: std::ops::Range<usize>) -> String {
    wire.say(&numbers.fold("MSET".to_string(), |request, number| request + &format!(" {prefix}{number} v")))
}

fn assert_in_steps(wire: &mut Wire) {
    let history = wire.call(&[b"STATEMENT", b"SHOW HISTORY"]).escape_ascii().to_string();
    assert!(history.contains("FLUSHDB on database 1 in steps"), "{history}");
}

#[test]
#[ignore = "slow: writes over a million keys"]
fn many_keys_are_flushed_while_another_client_adds_more() {
    let _watchdog = Watchdog::minutes(10, "many_keys_are_flushed_while_another_client_adds_more");
    let server = Server::start(&[]);
    let [mut wire, mut writer] = [connect(&server), connect(&server)];
    (0..105).for_each(|part| assert!(set_many(&mut wire, "old", part * 10_000..(part + 1) * 10_000).starts_with('+')));
    wire.exchange("MULTI; FLUSHDB; EXEC", "+OK; +QUEUED");
    assert!(wire.words().ends_with(ADVICE) && wire.say("EVAL redis.call('FLUSHDB') 0").contains(ADVICE));
    let is_flushed = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let parts = (0..).take_while(|_| !is_flushed.load(Ordering::Relaxed));
        scope.spawn(|| parts.for_each(|part| drop(set_many(&mut writer, "new", part * 500..(part + 1) * 500))));
        let reply = wire.say("FLUSHDB ASYNC");
        is_flushed.store(true, Ordering::Relaxed);
        assert!(reply.starts_with("+OK"), "{reply}");
    });
    wire.exchange("KEYS old*; SELECT 0; GET other", "*0; +OK; v");
    assert_in_steps(&mut wire);
}

/// With this much memory, the leader evaluates the flush like a script, which `SCRIPT KILL` can stop.
#[test]
#[ignore = "needs root and a memory cgroup"]
fn killed_flush_deletes_nothing() {
    let _watchdog = Watchdog::minutes(10, "killed_flush_deletes_nothing");
    let server = Server::start_with_memory(2048, &[]);
    let [mut wire, mut admin] = [connect(&server), connect(&server)];
    (0..90).for_each(|part| assert!(set_many(&mut wire, "old", part * 10_000..(part + 1) * 10_000).starts_with('+')));
    let is_answered = AtomicBool::new(false);
    let reply = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_answered.load(Ordering::Relaxed) && admin.say("SCRIPT KILL").starts_with('-') {
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        let reply = wire.say("FLUSHDB");
        is_answered.store(true, Ordering::Relaxed);
        reply
    });
    assert!(reply.starts_with("-ERR Script killed"), "{reply}");
    wire.exchange("DBSIZE", ":900000");
}

#[test]
#[ignore = "slow: writes 270 MB"]
fn long_keys_are_flushed_in_order_and_without_events() {
    let _watchdog = Watchdog::minutes(10, "long_keys_are_flushed_in_order_and_without_events");
    let server = Server::start(&["--max-value-mb", "1"]);
    let [mut wire, mut watcher, mut subscriber] = [(); 3].map(|()| connect(&server));
    let padding = "k".repeat(32_760);
    (0..83).for_each(|part| assert!(set_many(&mut wire, &padding, part * 100..(part + 1) * 100).starts_with('+')));
    subscriber.exchange("CONFIG SET notify-keyspace-events Eg; SUBSCRIBE __keyevent@1__:del", "+OK; *3");
    watcher.exchange(&format!("WATCH {padding}7"), "+OK");
    wire.exchange("SET before v; FLUSHDB; DBSIZE; SET after v; DEL after", "+OK; +OK; :0; +OK; :1");
    subscriber.exchange("", "*3 message __keyevent@1__:del after");
    watcher.exchange("MULTI; SET k v; EXEC", "+OK; +QUEUED; *-1");
    assert_in_steps(&mut wire);
}

#[test]
#[ignore = "needs root to mount a file system"]
fn full_disk_is_flushed_although_the_tombstones_exceed_its_reserve() {
    let _watchdog = Watchdog::minutes(10, "full_disk_is_flushed_although_the_tombstones_exceed_its_reserve");
    let disk = SmallDisk::mount(48);
    let server = Server::on(&disk.path("data"), &["--segments", "16", "--log-file-mb", "2", "--max-value-mb", "1"]);
    let (mut wire, padding) = (connect(&server), "k".repeat(1000));
    // These writes are long enough to be compressed. Otherwise the WAL would fill the disk, and a checkpoint free it.
    let parts =
        (0..500).find(|part| set_many(&mut wire, &padding, part * 100..(part + 1) * 100).starts_with("-DISKFULL"));
    assert!(parts > Some(100), "{parts:?}");
    wire.exchange("FLUSHDB; DBSIZE; SELECT 0; GET other", "+OK; :0; +OK; v");
    assert_in_steps(&mut wire);
}
