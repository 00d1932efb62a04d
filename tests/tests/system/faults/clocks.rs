//! Clocks that were ahead: writes that set an expiry are refused until the clocks catch up, and everything else works.

use super::process::Process;
use rustix::process::Signal;
use skink_tests::Watchdog;
use skink_tests::cluster::{Addresses, REPLICAS};
use skink_tests::wire::pipeline;
use std::path::PathBuf;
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
    servers[0].wait_for_status(&[], 0, &[]);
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

/// Returns whether the expiry of `k` shows that the ordered time has jumped.
fn is_next_year(server: &Process) -> bool {
    let seconds: u64 = server.wire().insist_on("EXPIRETIME k").trim_matches([':', '\\', 'r', 'n']).parse().unwrap_or(0);
    seconds > std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 300 * 24 * 3600
}
