//! A disk that does not answer: the replica can do nothing, and its clients hear of it.

use crate::SMALL;
use crate::client::is_refused;
use skink_tests::cluster::{others, wait_until};
use skink_tests::server::run;
use skink_tests::small_disk::SmallDisk;
use skink_tests::wire::request;
use skink_tests::{Cluster, Server, Watchdog, tools};
use std::time::Duration;

/// The replica whose disk stalls.
const STALLED: usize = 2;

#[test]
fn clients_of_a_replica_whose_disk_stalls_are_refused_and_the_others_go_on() {
    let _watchdog = Watchdog::minutes(5, "clients_of_a_replica_whose_disk_stalls_are_refused_and_the_others_go_on");
    let Some(disk) = SmallDisk::mount_that_stalls(400) else { return };
    let options = [SMALL, &["--request-timeout-ms", "1000"]].concat();
    let mut cluster = Cluster::start_on(&options, |folder, replica| match replica {
        STALLED => disk.path("data"),
        _ => folder.join(format!("data-{replica}")),
    });
    for _ in 0..2 {
        // As the leader, and then as one that comes back.
        cluster.make_leader(STALLED);
        assert_eq!(cluster.wire(STALLED).say("SET k before"), "+OK\\r\\n");
        cluster.wait_for_info(STALLED, "replica_state", |state| state == "serving");
        if !disk.stall(true) {
            return tools::forbidden("a file system can't be told to stall here");
        }
        let mut asked = cluster.wire(STALLED);
        [[b"SET".as_slice(), b"k", b"unknown"].as_slice(), &[b"GET", b"k"], &[b"GET", b"k"]]
            .iter()
            .for_each(|words| asked.send(&request(words)));
        let write = asked.reply().escape_ascii().to_string();
        assert!(write.starts_with("-UNCERTAIN ") || write.starts_with("-TRYAGAIN "), "{write}");
        for _ in 0..2 {
            let reply = asked.reply().escape_ascii().to_string();
            assert!(is_refused(&reply), "{reply}");
        }
        for words in ["SCAN 0", "WATCH k", "DBSIZE"] {
            let reply = cluster.wire(STALLED).say(words);
            assert!(is_refused(&reply), "{words}: {reply}");
        }
        for (words, code) in [("CHECKPOINT", "-ERR "), ("REPLICA REMOVE 9", "-UNCERTAIN ")] {
            let reply = cluster.wire(STALLED).say(words);
            assert!(reply.starts_with(code) && reply.contains("stood still"), "{words}: {reply}");
        }
        let mut saver = cluster.wire(STALLED);
        assert!((0..200).any(|_| saver.say("BGSAVE").contains("already in progress")), "they pile up");
        let mut stale = cluster.wire(STALLED);
        assert_eq!(stale.say("CLIENT STALE-READS ON"), "+OK\\r\\n");
        for words in ["SCAN 0", "DBSIZE"] {
            let reply = stale.say(words);
            assert!(is_refused(&reply), "stale {words}: {reply}");
        }
        assert_eq!(cluster.info(STALLED, "ready").as_deref(), Some("0"));
        cluster.leader_of(&others(STALLED));
        assert_eq!(cluster.wire(others(STALLED)[0]).say("SET k after"), "+OK\\r\\n");
        cluster.wait_for_info(STALLED, "replica_state", |state| state != "serving");
        // It takes the others for unreachable: one of them is asked.
        let addresses = [STALLED, others(STALLED)[0]].map(|replica| cluster.addresses().client(replica));
        let status = || run(["status", "--connect", &addresses.join(",")]).text;
        let says = format!("2 of 3 replicas serve, says {}", addresses[1]);
        wait_until("the status is that of the others", || status().contains(&says), status);
        assert!(disk.stall(false));
        let answers = || {
            let value = cluster.wire(STALLED).say("GET k");
            value.contains("after") || value.contains("unknown")
        };
        wait_until("it answers again", answers, || cluster.wire(STALLED).say("GET k"));
        assert!(cluster.server(STALLED).log().contains("this replica stood still"));
    }
    cluster.finish();
}

/// The others find a new leader at once where connections end, and would else wait for an election timeout.
#[test]
fn a_replica_that_stops_leaves_the_others_before_its_last_checkpoint() {
    let _watchdog = Watchdog::minutes(2, "a_replica_that_stops_leaves_the_others_before_its_last_checkpoint");
    let Some(disk) = SmallDisk::mount_that_stalls(400) else { return };
    // What it says to people must not wait for that disk.
    let log = tempfile::NamedTempFile::new().unwrap();
    std::os::unix::fs::symlink(log.path(), disk.path("data.log")).unwrap();
    let mut cluster = Cluster::start_on(SMALL, |folder, replica| match replica {
        STALLED => disk.path("data"),
        _ => folder.join(format!("data-{replica}")),
    });
    cluster.make_leader(STALLED);
    assert_eq!(cluster.wire(STALLED).say("SET k v"), "+OK\\r\\n");
    // The log has its seal by then, and no election is to come of the pauses: only the checkpoint is left to wait for the disk.
    let is_calm = || {
        let before = cluster.server(STALLED).log();
        std::thread::sleep(Duration::from_millis(1500));
        cluster.server(STALLED).log() == before
    };
    wait_until("calm", is_calm, || cluster.server(STALLED).log());
    if !disk.stall(true) {
        return tools::forbidden("a file system can't be told to stall here");
    }
    cluster.server(STALLED).ask_to_stop();
    // A port that is open, and where nobody accepts, lets only so many connect without waiting.
    let is_gone = || std::net::TcpStream::connect(cluster.addresses().peer(STALLED)).is_err();
    let has_left = (0..40).inspect(|_| std::thread::sleep(Duration::from_millis(700))).any(|_| is_gone());
    let is_at_work = cluster.server_mut(STALLED).is_alive();
    let state = cluster.info(STALLED, "replica_state");
    assert!(disk.stall(false));
    assert_eq!(state.as_deref(), Some("stopped"));
    assert!(has_left && is_at_work, "{}", cluster.server(STALLED).log());
    assert!(cluster.server_mut(STALLED).wait_for_end().success());
}

#[test]
fn a_stop_does_not_wait_for_a_backup() {
    let _watchdog = Watchdog::minutes(2, "a_stop_does_not_wait_for_a_backup");
    let Some(disk) = SmallDisk::mount_that_stalls(400) else { return };
    let mut server = Server::start(&[SMALL, &["--backup-dir", disk.path("backups").to_str().unwrap()]].concat());
    let mut wire = server.wire();
    assert_eq!(wire.say("SET k v"), "+OK\\r\\n");
    if !disk.stall(true) {
        return tools::forbidden("a file system can't be told to stall here");
    }
    wire.send(&request(&[b"STATEMENT", b"BACKUP TO 'today'"]));
    wait_until("the backup", || server.log().contains("backup started"), || server.log());
    server.ask_to_stop();
    // The system keeps the thread that waits for this disk, and so the process; the one that it began with has ended.
    let has_ended = || std::fs::read_to_string(format!("/proc/{}/stat", server.pid())).unwrap().contains(") Z ");
    let has_ended = (0..600).inspect(|_| std::thread::sleep(Duration::from_millis(100))).any(|_| has_ended());
    assert!(disk.stall(false));
    assert!(has_ended && server.wait_for_end().success(), "{}", server.log());
}
