//! Metrics and health over HTTP.

use skink_tests::cluster::wait_until;
use skink_tests::{Server, Watchdog, binary};
use std::collections::HashSet;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};

const UNAVAILABLE: &str = "HTTP/1.1 503 Service Unavailable";

/// Sends an HTTP request, and returns the status line and body of the response.
pub fn get(address: &str, method: &str, path: &str) -> (String, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(format!("{method} {path} HTTP/1.1\r\nHost: {address}\r\n\r\n").as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.lines().next().unwrap().to_string(), body.to_string())
}

/// Extracts the metrics address from the server's log.
pub fn metrics_address(log: &str) -> Option<String> {
    let address = log.lines().find_map(|line| line.split_once("metrics on http://")?.1.strip_suffix("/metrics"));
    address.map(ToString::to_string)
}

/// Parses the Prometheus text format into names and values, and panics on a malformed line.
fn samples(text: &str) -> Vec<(String, f64)> {
    let (mut described, mut samples) = (HashSet::new(), Vec::new());
    for line in text.lines() {
        if let Some(help) = line.strip_prefix("# HELP ") {
            assert!(described.insert(help.split(' ').next().unwrap().to_string()), "twice: {line}");
        } else if !line.starts_with("# TYPE ") {
            let (name, value) = line.rsplit_once(' ').unwrap();
            let family = name.split('{').next().unwrap();
            let of_histogram = ["_bucket", "_sum", "_count"].iter().find_map(|end| family.strip_suffix(end));
            assert!(described.contains(family) || of_histogram.is_some_and(|name| described.contains(name)), "{line}");
            samples.push((name.to_string(), value.parse().unwrap()));
        }
    }
    samples
}

#[test]
fn serves_metrics_and_health() {
    let _watchdog = Watchdog::minutes(5, "serves_metrics_and_health");
    let mut server = Server::start(&["--metrics-listen", "127.0.0.1:0"]);
    let address = metrics_address(&server.log()).unwrap();
    // Idle connections must not block other requests.
    let silent: Vec<TcpStream> = (0..20).map(|_| TcpStream::connect(&address).unwrap()).collect();
    for number in 0..10 {
        server.wire().call(&[b"SET", format!("k{number}").as_bytes(), b"v"]);
    }
    let value = |name: &str| {
        let (status, text) = get(&address, "GET", "/metrics");
        assert_eq!(status, "HTTP/1.1 200 OK");
        samples(&text).into_iter().find(|(found, _)| found == name).unwrap_or_else(|| panic!("no {name} in {text}")).1
    };
    wait_until("readiness", || value("skink_ready") == 1.0, || server.log());
    assert_eq!(["skink_serving", "skink_keys", "skink_commands_total"].map(value), [1.0, 10.0, 10.0]);
    assert_eq!(["skink_command_seconds_count", "skink_command_seconds_bucket{le=\"+Inf\"}"].map(value), [10.0, 10.0]);
    assert!(value("skink_command_seconds_sum") > 0.0 && value("skink_disk_free_bytes") > 0.0);
    assert_eq!(["skink_write_seconds_count", "skink_read_seconds_count"].map(value), [10.0, 0.0]);
    assert!(value("skink_wal_sync_seconds_count") >= 10.0 && value("skink_wal_sync_seconds_sum") > 0.0);
    assert!(value("process_open_fds") > 3.0 && value("process_cpu_seconds_total") >= 0.0);
    assert_eq!(get(&address, "GET", "/ready"), ("HTTP/1.1 200 OK".to_string(), "ready\n".to_string()));
    for path in ["/ready", "/serving", "/live"] {
        assert_eq!(["GET", "HEAD", "OPTIONS"].map(|method| get(&address, method, path).0), ["HTTP/1.1 200 OK"; 3]);
    }
    assert_eq!(get(&address, "HEAD", "/live"), ("HTTP/1.1 200 OK".to_string(), String::new()));
    assert_eq!(get(&address, "GET", "/nothing").0, "HTTP/1.1 404 Not Found");
    assert_eq!(get(&address, "POST", "/metrics").0, "HTTP/1.1 405 Method Not Allowed");
    drop(silent);
    server.stop();
    assert!(TcpStream::connect(&address).is_err());
}

#[test]
fn bootstrapping_replica_is_live_but_not_ready() {
    let _watchdog = Watchdog::minutes(5, "bootstrapping_replica_is_live_but_not_ready");
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let cluster = format!("1={free},2=127.0.0.1:1,3=127.0.0.1:2");
    // The replica never becomes ready, so stop it by closing its stdin.
    let mut child = Command::new(binary::skink())
        .args(["serve", "--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0", "--end-with-stdin", "--data"])
        .arg(folder.path().join("data"))
        .args(["--replica", "1", "--cluster", &cluster])
        .stdin(Stdio::piped())
        .stderr(File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let read = || std::fs::read_to_string(&log).unwrap();
    wait_until("the address of metrics", || metrics_address(&read()).is_some(), read);
    let address = metrics_address(&read()).unwrap();
    assert_eq!(get(&address, "GET", "/live").0, "HTTP/1.1 200 OK");
    assert_eq!(["/ready", "/serving", "/metrics"].map(|path| get(&address, "GET", path).0), [UNAVAILABLE; 3]);
    drop(child.stdin.take());
    child.wait().unwrap();
}
