//! Clients that must show who they are, in the open and in TLS, and those who only watch.
#![allow(clippy::unwrap_used, reason = "tests: a failure is a panic")]

#[path = "access/attacks.rs"]
mod attacks;
#[path = "access/monitoring.rs"]
mod monitoring;
#[path = "access/passwords.rs"]
mod passwords;
#[path = "access/tls.rs"]
mod tls;

use skink_tests::Server;
use skink_tests::cluster::wait_until;
use std::path::{Path, PathBuf};

/// The password of the tests.
const PASSWORD: &str = "the password of tests";

/// Waits until nobody but who asks is connected.
fn all_are_gone(server: &Server) {
    let connected = || {
        let mut wire = server.wire();
        wire.call(&[b"AUTH", PASSWORD.as_bytes()]);
        String::from_utf8(wire.call(&[b"INFO", b"clients"])).unwrap()
    };
    wait_until("an end of all connections", || connected().contains("connected_clients:1\r\n"), connected);
}

/// A file with this text, which its owner alone can read.
fn secret(folder: &Path, name: &str, text: &str) -> PathBuf {
    use std::os::unix::fs::PermissionsExt;
    let path = folder.join(name);
    let new = folder.join("new");
    std::fs::write(&new, text).unwrap();
    std::fs::set_permissions(&new, std::fs::Permissions::from_mode(0o600)).unwrap();
    // In one step, as programs do it that renew something.
    std::fs::rename(&new, &path).unwrap();
    path
}
