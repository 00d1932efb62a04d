//! Hostile connections to the peer port. The replicas must keep serving and log each problem only once.

use crate::SMALL;
use crate::load::Load;
use skink_tests::checksum::crc32;
use skink_tests::cluster::{Addresses, PATIENCE, REPLICAS, wait_until};
use skink_tests::{Cluster, Server, Watchdog, seed};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// Builds a peer protocol frame without computing its checksum.
fn frame(body: &[u8]) -> Vec<u8> {
    let len = body.len() as u32;
    [&len.to_le_bytes()[..], &[0; 4], body].concat()
}

/// Returns inputs that an unauthenticated peer might send.
fn garbage() -> Vec<Vec<u8>> {
    let hello = [b"SKINKREP".as_slice(), &[1, 0, 1, 0], &[0, 1, 1]].concat();
    vec![
        b"GET / HTTP/1.1\r\nHost: a\r\n\r\n".to_vec(),
        b"*1\r\n$4\r\nPING\r\n".to_vec(),
        vec![0; 4096],
        vec![0xff; 4096],
        u32::MAX.to_le_bytes().to_vec(),
        frame(&hello),
        frame(&hello)[..10].to_vec(),
        frame(&vec![1; 3000]),
        [0xff, 0xff, 0xff, 0x7f].repeat(20_000),
        Vec::new(),
    ]
}

fn throw_garbage(addresses: Addresses) {
    for replica in REPLICAS {
        for bytes in garbage() {
            let Ok(mut stream) = TcpStream::connect(addresses.peer(replica)) else { panic!("the peer port is closed") };
            stream.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
            // The replica may close the connection during the write.
            let _ = stream.write_all(&bytes);
            let mut answer = Vec::new();
            let _ = stream.read_to_end(&mut answer);
            assert!(answer.len() < 4096, "replies to unauthenticated peers are short");
        }
    }
}

#[test]
fn garbage_on_peer_port_is_harmless() {
    let test = "garbage_on_peer_port_is_harmless";
    let _watchdog = Watchdog::minutes(5, test);
    let mut cluster = Cluster::start(SMALL);
    let addresses = cluster.addresses();
    let mut load = Load::new(&cluster, 2, seed(test));
    load.during(|progress| {
        for _ in 0..3 {
            throw_garbage(addresses);
            progress.wait_for(&REPLICAS, 20);
        }
        // Open many idle connections.
        let idle: Vec<TcpStream> =
            (0..600).filter_map(|number| TcpStream::connect(addresses.peer(REPLICAS[number % 3])).ok()).collect();
        assert!(idle.len() > 500);
        progress.wait_for(&REPLICAS, 50);
        // A real replica can still connect.
        cluster.kill9(2);
        let more: Vec<TcpStream> = (0..60).filter_map(|_| TcpStream::connect(addresses.peer(1)).ok()).collect();
        cluster.restart(2);
        progress.wait_for(&REPLICAS, 50);
        drop((idle, more));
    });
    load.check(&cluster);
    for replica in REPLICAS {
        let log = cluster.server(replica).log();
        let unauthenticated_peers: Vec<&str> = log.lines().filter(|line| line.contains("a connection from")).collect();
        assert!(
            !unauthenticated_peers.is_empty() && unauthenticated_peers.len() <= 32,
            "{} lines: {log}",
            unauthenticated_peers.len()
        );
        let texts: Vec<&str> =
            unauthenticated_peers.iter().filter_map(|line| line.split("a connection from").nth(1)).collect();
        // Replica 2 was restarted, so it may log each message twice.
        let most = if replica == 2 { 2 } else { 1 };
        for text in &texts {
            assert!(texts.iter().filter(|other| other == &text).count() <= most, "{text}: {log}");
        }
        assert!(
            unauthenticated_peers.iter().any(|line| line.contains("does not speak the replication protocol")),
            "{log}"
        );
    }
    cluster.finish();
}

#[test]
fn peer_of_0_5_0_is_refused() {
    let _watchdog = Watchdog::minutes(5, "peer_of_0_5_0_is_refused");
    let cluster = Cluster::start(SMALL);
    // Wire versions 7 to 8, the newest first. Replica 2 asks replica 1 for a discovery exchange.
    let hello = [b"SKINKREP".as_slice(), &[8, 0, 7, 0], &[3, 2, 1, 1, 0, 0]].concat();
    let len = (hello.len() as u32).to_le_bytes();
    let crc = crc32(&[&len[..], &hello].concat()).to_le_bytes();
    let mut stream = TcpStream::connect(cluster.addresses().peer(1)).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(&[&len[..], &crc, &hello].concat()).unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).unwrap();
    // After the frame's header, a refusal starts with 0 and a welcome with 1.
    assert_eq!(answer.get(8), Some(&0), "{}", answer.escape_ascii());
    let log = || cluster.server(1).log();
    wait_until("the peer's release to be logged", || log().contains("skink 0.5.0 or older"), log);
}

#[test]
fn replica_of_another_cluster_is_rejected() {
    let test = "replica_of_another_cluster_is_rejected";
    let _watchdog = Watchdog::minutes(5, test);
    let mut cluster = Cluster::start(SMALL);
    let mut other = Cluster::start(&[SMALL, &["--request-timeout-ms", "700"]].concat());
    assert_eq!(cluster.wire(1).say("SET k mine"), "+OK\\r\\n");
    assert_eq!(other.wire(1).say("SET k theirs"), "+OK\\r\\n");
    // Start the other cluster's replica 3 in place of this cluster's.
    cluster.kill9(3);
    other.kill9(3);
    let options = cluster.addresses().options(3, false, &[SMALL, &["--request-timeout-ms", "700"]].concat());
    let data = other.server(3).data().to_path_buf();
    let mut lost = Server::on(&data, &options.iter().map(String::as_str).collect::<Vec<_>>());
    wait_until("it to be told", || lost.log().contains("they belong to different clusters"), || lost.log());
    assert!(lost.wire().say("GET k").starts_with("-CLUSTERDOWN "));
    assert_eq!(cluster.wire(1).say("GET k"), "$4\\r\\nmine\\r\\n");
    assert!(lost.log().matches("they belong to different clusters").count() <= 4, "{}", lost.log());
    lost.kill9();
    drop(lost);
    cluster.restart(3);
    other.restart(3);
    cluster.finish();
    other.finish();
}
