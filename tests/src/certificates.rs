//! Certificates from `skink certs`, for tests with TLS.

use crate::server;
use std::path::Path;
use tempfile::TempDir;

/// A new CA with `replica-1.pem` to `replica-4.pem`, `client-alice.pem`, and `server.pem`, which is valid for
/// `localhost` and 127.0.0.1. The files are removed on drop.
pub struct Certificates(TempDir);

impl Certificates {
    /// Creates the CA and the certificates.
    ///
    /// # Panics
    /// Panics if `skink certs` fails.
    pub fn create() -> Certificates {
        Certificates::for_hosts(&[])
    }

    /// Like [`Certificates::create`], with more host names or IP addresses in `server.pem`.
    ///
    /// # Panics
    /// Panics if `skink certs` fails.
    pub fn for_hosts(hosts: &[&str]) -> Certificates {
        let certificates = Certificates(tempfile::tempdir().expect("a folder for the certificates"));
        let (out, hosts) = (certificates.path(""), [&["localhost", "127.0.0.1"], hosts].concat().join(","));
        let ended =
            server::run(["certs", "--out", &out, "--replica", "1,2,3,4", "--host", &hosts, "--client", "alice"]);
        assert_eq!(ended.code, Some(0), "{}", ended.text);
        certificates
    }

    /// Returns the directory of the files.
    pub fn folder(&self) -> &Path {
        self.0.path()
    }

    /// Returns the path of a file, such as `ca.pem`.
    pub fn path(&self, name: &str) -> String {
        self.folder().join(name).display().to_string()
    }

    /// Returns the flags that give `replica` its peer certificate.
    pub fn peer_options(&self, replica: usize) -> [String; 2] {
        ["--peer-cert".into(), self.path(&format!("replica-{replica}.pem"))]
    }
}
