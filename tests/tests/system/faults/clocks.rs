//! Wrong clocks. One of three does no harm. After a majority was ahead, writes that set an expiry are refused until the
//! clocks catch up, and everything else works.

use super::process::Process;
use rustix::process::Signal;
use skink_tests::cluster::{Addresses, REPLICAS};
use skink_tests::wire::pipeline;
use skink_tests::{LiveImport, RedisServer, Watchdog, Wire};
use std::path::PathBuf;
use std::time::{Duration, Instant, UNIX_EPOCH};
use tempfile::TempDir;

const OK: &str = "+OK\\r\\n";

/// Servers whose wall clocks the test can set while they run.
struct Machines {
    library: PathBuf,
    folder: TempDir,
    addresses: Addresses,
}

impl Machines {
    fn new() -> Machines {
        let folders =
            [format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH), "/usr/lib".into(), "/usr/lib64".into()];
        let libraries = folders.map(|folder| PathBuf::from(folder).join("faketime/libfaketimeMT.so.1"));
        let library = libraries.into_iter().find(|library| library.exists()).expect("libfaketime is not installed");
        Machines { library, folder: tempfile::tempdir().unwrap(), addresses: Addresses::free() }
    }

    fn clock_file(&self, replica: usize) -> PathBuf {
        self.folder.path().join(format!("clock-{replica}"))
    }

    fn set_clock(&self, replica: usize, offset: &str) {
        let new = self.folder.path().join("new");
        std::fs::write(&new, offset).unwrap();
        std::fs::rename(new, self.clock_file(replica)).unwrap();
    }

    fn start(&self, replica: usize, offset: &str, in_cluster: bool) -> Process {
        self.set_clock(replica, offset);
        Process::spawn(&self.folder.path().join(replica.to_string()), &self.addresses.client(replica), |command| {
            if in_cluster {
                command.args(["--replica", &replica.to_string(), "--cluster", &self.addresses.members(replica, false)]);
            }
            command.env("LD_PRELOAD", &self.library).env("FAKETIME_TIMESTAMP_FILE", self.clock_file(replica));
            command.env("FAKETIME_NO_CACHE", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        })
    }
}

fn is_refused(reply: &str) -> bool {
    reply.starts_with("-CLOCKAHEAD nothing was executed") && reply.contains("skink restore --reset-clock")
}

#[test]
#[ignore = "needs libfaketime and redis72-server"]
fn live_import_keeps_times_to_live_between_different_clocks() {
    let _watchdog = Watchdog::minutes(3, "live_import_keeps_times_to_live_between_different_clocks");
    let (machines, source) = (Machines::new(), RedisServer::start());
    source.wire().say("SET session v EX 1800");
    for (replica, offset) in [(1, "+1h"), (2, "-1h")] {
        let (server, address) = (machines.start(replica, offset, false), machines.addresses.client(replica));
        let mut wire = server.wire();
        wire.insist_on("DBSIZE");
        assert!(LiveImport::ready(source.address(), &address).succeed().contains("expiry times are shifted"));
        let ttl = wire.say("TTL session");
        assert!((1600..=1801).contains(&ttl[1..].trim_end_matches("\\r\\n").parse().unwrap()), "{ttl}");

        wire.insist_on("FLUSHALL");
        let import = LiveImport::ready(source.address(), &address);
        machines.set_clock(replica, "+2h");
        import.expect_end(1, "has jumped");
    }
}

#[test]
#[ignore = "needs libfaketime"]
fn standalone_refuses_expiry_after_clock_was_ahead() {
    let _watchdog = Watchdog::minutes(3, "standalone_refuses_expiry_after_clock_was_ahead");
    let machines = Machines::new();
    let server = machines.start(1, "+365d", false);
    assert_eq!(server.wire().say("SET k v EX 100"), OK);
    // Kill the server, so that only the WAL records the time.
    drop(server);
    let server = machines.start(1, "+0", false);
    let mut wire = server.wire();
    let writes = ["SET k w EX 9", "SET k w PX 9", "SET k w EXAT 9", "SET k w PXAT 9", "SETEX k 9 w", "PSETEX k 9 w"];
    let changes = ["GETEX k EX 9", "EXPIRE k 9", "PEXPIRE k 9", "EXPIREAT k 9", "PEXPIREAT k 9"];
    for command in writes.iter().chain(&changes) {
        let reply = wire.say(command);
        assert!(is_refused(&reply), "{command}: {reply}");
    }
    for text in ["UPSERT 'k' = 'w' EXPIRE 9s", "BEGIN; DELETE 'k'; UPSERT 'j' = 'w' EXPIRE 9s; COMMIT"] {
        let reply = String::from_utf8(wire.call(&[b"STATEMENT", text.as_bytes()])).unwrap();
        assert!(is_refused(&reply), "{text}: {reply}");
    }
    let replies = ["MULTI", "DEL k", "SET j w EX 9", "EXEC"].map(|command| wire.say(command));
    assert!(is_refused(&replies[3]), "{replies:?}");
    let replies = ["GET k", "SET k w KEEPTTL", "PERSIST k", "SET j w", "DEL j"].map(|command| wire.say(command));
    assert_eq!(replies, ["$1\\r\\nv\\r\\n", OK, ":1\\r\\n", OK, ":1\\r\\n"]);
    server.wait_for_alarm("clock_ahead", true);
    server.wait_for_status(&[], 1, &["alarm clock_ahead on replica 1", "skink restore --reset-clock"]);

    machines.set_clock(1, "+365d");
    server.wait_for_alarm("clock_ahead", false);
    assert_eq!(wire.say("SET k v EX 100"), OK);
    machines.set_clock(1, "+0");
    assert!(is_refused(&wire.say("SET k v EX 100")), "a clock step takes effect without a restart");
}

#[test]
#[ignore = "needs libfaketime"]
fn expiry_is_refused_only_if_majority_is_behind() {
    let _watchdog = Watchdog::minutes(5, "expiry_is_refused_only_if_majority_is_behind");
    let machines = Machines::new();
    let servers = REPLICAS.map(|replica| machines.start(replica, if replica == 3 { "-365d" } else { "+0" }, true));
    servers[0].wait_for_status(&[], 1, &["alarm clock_skew on replica 3"]);
    servers.iter().for_each(|server| assert_eq!(server.wire().insist_on("SET k 0"), OK));
    for offset in ["-365d", "+365d"] {
        machines.set_clock(3, offset);
        for server in servers.iter().cycle().take(30) {
            // The first expiry waits for the ordered time, and must keep its place in the pipeline.
            let mut wire = server.wire();
            wire.send(&pipeline(&["SET k 1", "SET k 2 EX 100", "GET k"]));
            assert_eq!(
                [(); 3].map(|()| wire.reply()).concat().escape_ascii().to_string(),
                format!("{OK}{OK}$1\\r\\n2\\r\\n")
            );
        }
    }
    servers.iter().for_each(|server| assert!(!server.log().contains("clock_ahead"), "{}", server.log()));

    // All clocks jump ahead for one write, and then back.
    REPLICAS.iter().for_each(|replica| machines.set_clock(*replica, "+365d"));
    while servers[0].wire().insist_on("SET k v EX 100") == OK && !is_next_year(&servers[0]) {}
    REPLICAS.iter().for_each(|replica| machines.set_clock(*replica, "+0"));
    for server in &servers {
        server.wait_for_alarm("clock_ahead", true);
        assert!(is_refused(&server.wire().say("SET k v EX 100")));
        assert_eq!(server.wire().insist_on("SET k v"), OK);
    }
}

#[test]
#[ignore = "needs libfaketime"]
fn replica_that_missed_clock_jump_refuses_expiry() {
    let _watchdog = Watchdog::minutes(5, "replica_that_missed_clock_jump_refuses_expiry");
    let machines = Machines::new();
    let [first, second, mut third] = REPLICAS.map(|replica| machines.start(replica, "+0", true));
    first.wait_for_status(&[], 0, &[]);
    third.signal(Signal::TERM);
    third.wait_for_exit();
    drop((first, second));
    let ahead = [1, 2].map(|replica| machines.start(replica, "+365d", true));
    assert_eq!(ahead[0].wire().insist_on("SET k v"), OK);
    drop(ahead);
    let servers = [3, 2, 1].map(|replica| machines.start(replica, "+0", true));
    for server in &servers {
        let reply = server.wire().insist_on("SET k w EX 100");
        assert!(is_refused(&reply), "{reply}");
    }
}

/// Asserts that a script returns the right time, in milliseconds since the Unix epoch.
fn assert_right_time(wire: &mut Wire, script: &str) {
    assert_is_now(script, || integer(&wire.insist(&[b"EVAL", script.as_bytes(), b"0"])));
}

/// Asserts that `time_ms` returns a time during its call, within the tolerated skew.
fn assert_is_now(what: &str, time_ms: impl FnOnce() -> i64) {
    let now_ms = || UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
    let (before, found, after) = (now_ms(), time_ms(), now_ms());
    assert!((before - 250..=after + 250).contains(&found), "{what} is off by {} ms", found - before);
}

fn integer(reply: &[u8]) -> i64 {
    let reply = String::from_utf8_lossy(reply);
    reply.trim_matches([':', '\r', '\n']).parse().unwrap_or_else(|_| panic!("{reply}"))
}

/// Asserts that writes, reads and scripts at a replica all use the right time.
fn assert_uses_right_time(server: &Process) {
    let (mut wire, mut deadline) = (server.wire(), 0);
    assert_is_now("the start of a TTL", || {
        assert_eq!(wire.insist_on("SET lock v PX 600000"), OK);
        deadline = integer(&wire.insist(&[b"PEXPIRETIME", b"lock"]));
        deadline - 600_000
    });
    assert_is_now("the time of a read", || deadline - integer(&wire.insist(&[b"PTTL", b"lock"])));
    assert_right_time(&mut wire, "return tonumber(redis.call('XADD', 's', '*', 'f', 'v'):match('%d+'))");
    assert_right_time(&mut wire, "local time = redis.call('TIME') return time[1] * 1000 + time[2] / 1000");
}

#[test]
#[ignore = "needs libfaketime"]
fn steps_of_one_clock_do_not_enter_the_log_through_scripts() {
    let _watchdog = Watchdog::minutes(5, "steps_of_one_clock_do_not_enter_the_log_through_scripts");
    let machines = Machines::new();
    let servers = REPLICAS.map(|replica| machines.start(replica, "+0", true));
    servers[0].wait_for_status(&[], 0, &[]);
    assert_eq!(servers[0].wire().insist_on("SET session v EX 3600"), OK);
    // One of them leads.
    for (replica, server) in REPLICAS.into_iter().zip(&servers) {
        let mut wire = server.wire();
        for offset in ["+1d", "+0", "-1d", "+0"].repeat(4) {
            machines.set_clock(replica, offset);
            let began = Instant::now();
            while began.elapsed() < Duration::from_millis(50) {
                assert_eq!(integer(&wire.insist(&[b"EVAL", b"return redis.call('EXISTS', 'session')", b"0"])), 1);
            }
        }
    }
    servers.iter().for_each(assert_uses_right_time);
}

#[test]
#[ignore = "needs libfaketime"]
fn offset_of_one_clock_only_raises_an_alarm() {
    let _watchdog = Watchdog::minutes(5, "offset_of_one_clock_only_raises_an_alarm");
    let machines = Machines::new();
    let servers = REPLICAS.map(|replica| machines.start(replica, "+0", true));
    servers[0].wait_for_status(&[], 0, &[]);
    for (replica, server) in REPLICAS.into_iter().zip(&servers) {
        assert!(!server.log().contains("clock_skew"), "{}", server.log());
        for offset in ["+4", "-4"] {
            machines.set_clock(replica, offset);
            assert_uses_right_time(server);
            server.wait_for_alarm("clock_skew", true);
            // An idle log falls behind, and no longer hides a slow clock.
            std::thread::sleep(Duration::from_millis(400));
            assert_uses_right_time(server);
        }
        machines.set_clock(replica, "+0");
    }
    servers[0].wait_for_status(&[], 0, &[]);

    // The two replicas that are left disagree, and one of them has just started.
    let [first, second, third] = servers;
    drop((second, third));
    for offset in ["-1d", "+1d"] {
        let second = machines.start(2, offset, true);
        [&second, &first].into_iter().for_each(assert_uses_right_time);
        second.wait_for_alarm("clock_skew", true);
    }
}

/// Returns whether the expiry of `k` shows that the ordered time has jumped.
fn is_next_year(server: &Process) -> bool {
    let seconds: u64 = server.wire().insist_on("EXPIRETIME k").trim_matches([':', '\\', 'r', 'n']).parse().unwrap_or(0);
    seconds > UNIX_EPOCH.elapsed().unwrap().as_secs() + 300 * 24 * 3600
}
