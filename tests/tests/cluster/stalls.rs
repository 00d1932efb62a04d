//! A stalled disk: the replica cannot make progress, and its clients get errors instead of hanging.

use crate::SMALL;
use crate::client::is_refused;
use skink_tests::cluster::{others, wait_until};
use skink_tests::server::run;
use skink_tests::small_disk::SmallDisk;
use skink_tests::wire::request;
use skink_tests::{Cluster, Server, Watchdog};
use std::time::Duration;

/// The replica whose disk stalls.
const STALLED: usize = 2;

#[test]
#[ignore = "needs root and mkfs.ext4 to mount and freeze a file system"]
fn stalled_replica_refuses_clients_while_others_serve() {
    let _watchdog = Watchdog::minutes(5, "stalled_replica_refuses_clients_while_others_serve");
    let disk = SmallDisk::mount_that_stalls(400);
    let options = [SMALL, &["--request-timeout-ms", "1000"]].concat();
    let mut cluster = Cluster::start_on(&options, |folder, replica| match replica {
        STALLED => disk.path("data"),
        _ => folder.join(format!("data-{replica}")),
    });
    for _ in 0..2 {
        // Stall the leader twice; the second time, it has recovered from the first stall.
        cluster.make_leader(STALLED);
        assert_eq!(cluster.wire(STALLED).say("SET k before"), "+OK\\r\\n");
        cluster.wait_for_info(STALLED, "replica_state", |state| state == "serving");
        assert!(disk.stall(true), "cannot freeze the file system");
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
        for (words, code) in [("CHECKPOINT", "-ERR "), ("REPLICA REMOVE 9", "-UNCERTAIN ")] {
            let reply = cluster.wire(STALLED).say(words);
            assert!(reply.starts_with(code) && reply.contains("has been stalled"), "{words}: {reply}");
        }
        // The replica now knows of its stall. Until then, it may answer a read that needs no disk.
        for words in ["SCAN 0", "WATCH k", "DBSIZE"] {
            let reply = cluster.wire(STALLED).say(words);
            assert!(is_refused(&reply), "{words}: {reply}");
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
        // The stalled replica considers its peers unreachable, so `skink status` asks one of them.
        let addresses = [STALLED, others(STALLED)[0]].map(|replica| cluster.addresses().client(replica));
        let status = || run(["status", "--connect", &addresses.join(",")]).text;
        let says = format!("2 of 3 replicas are serving, according to {}", addresses[1]);
        wait_until("the status is that of the others", || status().contains(&says), status);
        assert!(disk.stall(false));
        let answers = || {
            let value = cluster.wire(STALLED).say("GET k");
            value.contains("after") || value.contains("unknown")
        };
        wait_until("it answers again", answers, || cluster.wire(STALLED).say("GET k"));
        assert!(cluster.server(STALLED).log().contains("replica stalled: its disk"));
    }
    cluster.finish();
}

/// The peers must not wait for a replica that only has its final checkpoint left to write.
#[test]
#[ignore = "needs root and mkfs.ext4 to mount and freeze a file system"]
fn shutdown_disconnects_peers_before_final_checkpoint() {
    let _watchdog = Watchdog::minutes(2, "shutdown_disconnects_peers_before_final_checkpoint");
    let disk = SmallDisk::mount_that_stalls(400);
    // The server's log file must not be on the stalled disk.
    let log = tempfile::NamedTempFile::new().unwrap();
    std::os::unix::fs::symlink(log.path(), disk.path("data.log")).unwrap();
    let mut cluster = Cluster::start_on(SMALL, |folder, replica| match replica {
        STALLED => disk.path("data"),
        _ => folder.join(format!("data-{replica}")),
    });
    // A leader would need its disk to promise to its successor.
    cluster.make_leader(others(STALLED)[0]);
    assert_eq!(cluster.wire(STALLED).say("SET k v"), "+OK\\r\\n");
    // Wait until the WAL is sealed and the pauses can cause no more elections, so that only the checkpoint needs the
    // disk.
    let is_calm = || {
        let before = cluster.server(STALLED).log();
        std::thread::sleep(Duration::from_millis(1500));
        cluster.server(STALLED).log() == before
    };
    wait_until("calm", is_calm, || cluster.server(STALLED).log());
    assert!(disk.stall(true), "cannot freeze the file system");
    cluster.server(STALLED).ask_to_stop();
    // Poll slowly: an open port that accepts nothing blocks new connections once its backlog is full.
    let is_gone = || std::net::TcpStream::connect(cluster.addresses().peer(STALLED)).is_err();
    let has_left = (0..40).inspect(|_| std::thread::sleep(Duration::from_millis(700))).any(|_| is_gone());
    let is_at_work = cluster.server_mut(STALLED).is_alive();
    assert!(disk.stall(false));
    assert!(has_left && is_at_work, "{}", cluster.server(STALLED).log());
    assert!(cluster.server_mut(STALLED).wait_for_end().success());
}

#[test]
#[ignore = "needs root and mkfs.ext4 to mount and freeze a file system"]
fn shutdown_does_not_wait_for_backup() {
    let _watchdog = Watchdog::minutes(2, "shutdown_does_not_wait_for_backup");
    let disk = SmallDisk::mount_that_stalls(400);
    let mut server = Server::start(&[SMALL, &["--backup-dir", disk.path("backups").to_str().unwrap()]].concat());
    let mut wire = server.wire();
    assert_eq!(wire.say("SET k v"), "+OK\\r\\n");
    assert!(disk.stall(true), "cannot freeze the file system");
    wire.send(&request(&[b"STATEMENT", b"BACKUP TO 'today'"]));
    wait_until("the backup", || server.log().contains("backup started"), || server.log());
    server.ask_to_stop();
    // The thread blocked on the disk keeps the process alive, so check that the main thread has exited.
    let has_ended = || std::fs::read_to_string(format!("/proc/{}/stat", server.pid())).unwrap().contains(") Z ");
    let has_ended = (0..600).inspect(|_| std::thread::sleep(Duration::from_millis(100))).any(|_| has_ended());
    assert!(disk.stall(false));
    assert!(has_ended && server.wait_for_end().success(), "{}", server.log());
    assert_eq!(wire.reply(), b"-ERR the server is shutting down; the request was interrupted\r\n");
}
