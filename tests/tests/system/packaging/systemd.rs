//! Readiness notification, with a socket that stands in for systemd's.

use super::{Service, finish, skink};
use skink_tests::cluster::{Addresses, REPLICAS};
use skink_tests::{Watchdog, Wire};
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use tempfile::TempDir;

/// Returns a folder, a notification socket in it, and a command that reports to that socket.
fn unit(line: &str) -> (TempDir, UnixDatagram, Command) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("notify");
    let command = skink(folder.path(), line, &[("NOTIFY_SOCKET", path.to_str().unwrap())]);
    (folder, UnixDatagram::bind(path).unwrap(), command)
}

fn receive(socket: &UnixDatagram) -> String {
    let mut message = [0; 512];
    let len = socket.recv(&mut message).unwrap();
    String::from_utf8_lossy(&message[..len]).into_owned()
}

#[test]
fn server_reports_ready_and_stopping() {
    let _watchdog = Watchdog::minutes(5, "server_reports_ready_and_stopping");
    let (_folder, socket, command) = unit("serve");
    let server = Service::spawn(command);
    let ready = receive(&socket);
    let address = ready.strip_prefix("READY=1\nSTATUS=Listening on ").unwrap();
    assert_eq!(Wire::connect(address.trim()).say("SET k v"), "+OK\\r\\n");
    server.stop();
    assert_eq!(receive(&socket), "STOPPING=1\nSTATUS=Stopping\n");
}

#[test]
fn failed_start_is_never_ready() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let cluster = Addresses::free().members(1, false);
    let line = format!("serve --listen {} --replica 1 --cluster {cluster}", taken.local_addr().unwrap());
    let (_folder, socket, command) = unit(&line);
    assert_eq!(finish(command).0, 1);
    socket.set_nonblocking(true).unwrap();
    socket.recv(&mut [0; 512]).unwrap_err();
}

#[test]
fn new_cluster_can_start_one_replica_at_a_time() {
    let _watchdog = Watchdog::minutes(5, "new_cluster_can_start_one_replica_at_a_time");
    let addresses = Addresses::free();
    let units = REPLICAS.map(|replica| {
        let cluster = addresses.members(replica, false);
        let (folder, socket, command) = unit(&format!("serve --replica {replica} --cluster {cluster}"));
        let server = Service::spawn(command);
        assert!(receive(&socket).starts_with("READY=1\nSTATUS=Waiting for the other replicas"));
        (server, socket, folder)
    });
    for (_, socket, _) in &units {
        assert!(receive(socket).starts_with("READY=1\nSTATUS=Listening on "));
    }
}
