//! Attempts to bypass the password or to lock out authenticated clients.

use super::{PASSWORD, monitoring, secret, tls};
use skink_tests::cluster::wait_until;
use skink_tests::limited::LimitedServer;
use skink_tests::wire::pipeline;
use skink_tests::{Server, Watchdog, Wire, server};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

fn authenticated(address: &str) -> Wire {
    let mut wire = Wire::connect(address);
    assert_eq!(wire.call(&[b"AUTH", PASSWORD.as_bytes()]), b"+OK\r\n");
    wire
}

#[test]
fn cluster_with_passwords_requires_peer_certificates() {
    let _watchdog = Watchdog::minutes(5, "cluster_with_passwords_requires_peer_certificates");
    let folder = tempfile::tempdir().unwrap();
    let (passwords, data) = (secret(folder.path(), "passwords", PASSWORD), folder.path().join("data"));
    let cluster = ["--replica", "1", "--cluster", "1=127.0.0.1:1,2=127.0.0.1:2,3=127.0.0.1:3", "--end-with-stdin"];
    let files = ["--data", data.to_str().unwrap(), "--password-file", passwords.to_str().unwrap()];
    let ended = server::run([&["serve", "--listen", "127.0.0.1:0"][..], &cluster, &files].concat());
    assert!(ended.code == Some(2) && ended.text.contains("--password-file needs --peer-cert"), "{ended:?}");
    assert!(!data.exists());
}

#[test]
#[ignore = "slow: takes several seconds"]
fn password_guesses_are_throttled() {
    let _watchdog = Watchdog::minutes(5, "password_guesses_are_throttled");
    let folder = tempfile::tempdir().unwrap();
    let passwords = secret(folder.path(), "passwords", PASSWORD);
    let server = Server::start(&["--password-file", passwords.to_str().unwrap(), "--io-threads", "1"]);
    let mut administrator = authenticated(server.address());
    let (answered, done, began) = (AtomicU64::new(0), AtomicBool::new(false), Instant::now());
    let guess = |line: &str, depth: usize| {
        while !done.load(Ordering::Relaxed) {
            let mut wire = server.wire();
            wire.send(&pipeline(&vec![line; depth]));
            for _ in 0..depth {
                if done.load(Ordering::Relaxed) || !wire.try_reply().is_ok_and(|it| it.starts_with(b"-WRONGPASS")) {
                    break;
                }
                answered.fetch_add(1, Ordering::Relaxed);
            }
        }
    };
    let (login, ping) = std::thread::scope(|scope| {
        for line in ["AUTH wrong", "HELLO 3 AUTH default wrong"] {
            for depth in [1, 1, 1, 200] {
                scope.spawn(move || guess(line, depth));
            }
        }
        wait_until("30 guesses", || answered.load(Ordering::Relaxed) >= 30, || server.log());
        let replies = (server.wire().call(&[b"AUTH", PASSWORD.as_bytes()]), administrator.say("PING"));
        done.store(true, Ordering::Relaxed);
        replies
    });
    assert_eq!((login.as_slice(), ping.as_str()), (b"+OK\r\n".as_slice(), "+PONG\\r\\n"));
    // A burst of 11, then 10 a second. A slow machine only lowers the count.
    let (answered, allowed) = (answered.into_inner(), 12 + began.elapsed().as_millis() as u64 / 100);
    assert!(answered <= allowed, "{answered} guesses were answered, {allowed} are allowed");
}

#[test]
fn unauthenticated_sockets_cannot_lock_out_an_administrator() {
    let _watchdog = Watchdog::minutes(5, "unauthenticated_sockets_cannot_lock_out_an_administrator");
    let folder = tempfile::tempdir().unwrap();
    let (certificate, key) = tls::certificate();
    let file = |name: &str, text: &str| secret(folder.path(), name, text).to_str().unwrap().to_string();
    let (passwords, both) = (file("passwords", PASSWORD), file("certificate", &format!("{certificate}{key}")));
    let access = ["--password-file", &passwords, "--tls-cert", &both];
    let options = [&access[..], &["--segments", "8", "--metrics-listen", "127.0.0.1:0"]].concat();
    let server = LimitedServer::start(folder.path(), "-n 300", &options);
    let mut earlier = authenticated(server.address());
    // Silent, stuck in a TLS handshake, and stuck in a request.
    let openings: [&[u8]; 3] = [b"", b"\x16\x03\x01", b"*2\r\n$4\r\nAUTH\r\n"];
    let flood = |address: &str, opening: &[u8]| -> Vec<TcpStream> {
        let open = |_| TcpStream::connect(address).inspect(|mut socket| drop(socket.write_all(opening))).unwrap();
        (0..150).map(open).collect()
    };
    for opening in openings {
        let _sockets = flood(server.address(), opening);
        assert_eq!(authenticated(server.address()).say("CHECKPOINT"), "+OK\\r\\n");
    }
    let stats = earlier.say("INFO stats");
    assert!(stats.contains("evicted_clients:") && !stats.contains("evicted_clients:0"), "{stats}");
    // The metrics port also evicts its oldest socket.
    wait_until("the metrics address", || monitoring::metrics_address(&server.log()).is_some(), || server.log());
    let address = monitoring::metrics_address(&server.log()).unwrap();
    let mut sockets = flood(&address, b"");
    assert_eq!(monitoring::get(&address, "GET", "/serving").0, "HTTP/1.1 200 OK");
    sockets[80].set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    assert_eq!(sockets[80].read(&mut [0]).unwrap(), 0);
}
