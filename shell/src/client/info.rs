//! The fields that a Skink server reports in `INFO`.

use super::{Client, Reply};
use crate::terminal::sanitize::sanitize;
use skink_engine::command::ClusterVersion;

/// A server's reply to `INFO`.
pub struct Info(String);

impl Info {
    /// Asks a server for the sections `server` and `replication`.
    ///
    /// # Errors
    /// Returns a description if the connection fails or the server refuses.
    pub fn ask(client: &mut Client) -> Result<Info, String> {
        match client.request(&[b"INFO", b"server", b"replication"]).map_err(|error| error.to_string())? {
            Reply::Bulk(text) | Reply::Verbatim(text) => Ok(Info(String::from_utf8_lossy(&text).into_owned())),
            reply => Err(sanitize(&format!("the server answered INFO with: {reply}"))),
        }
    }

    /// Returns a field's value, without control characters.
    pub fn field(&self, name: &str) -> Option<String> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(sanitize)
    }

    /// Returns the number of the cluster version, or 0 if the server reports none.
    pub fn cluster_version(&self) -> u16 {
        self.version("cluster_version")
    }

    /// Returns the number of the newest cluster version that the server supports.
    pub fn max_cluster_version(&self) -> u16 {
        self.version("max_cluster_version")
    }

    /// Returns whether the server or this program supports a higher cluster version than the cluster has.
    pub fn is_upgrade_pending(&self) -> bool {
        self.cluster_version() < self.max_cluster_version().max(ClusterVersion::NEWEST.into())
    }

    fn version(&self, name: &str) -> u16 {
        self.field(name).and_then(|number| number.parse().ok()).unwrap_or_default()
    }
}
