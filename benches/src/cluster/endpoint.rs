//! Single requests to one server, in its own protocol. Each uses a new connection, because servers restart.

use super::{System, TIMEOUT};
use crate::Result;
#[cfg(feature = "etcd")]
use crate::etcd::BlockingClient;
use crate::resp::{Client, Reply};
use crate::workload::Workload;
use std::collections::HashMap;
use std::net::SocketAddr;

/// Timeout for requests to etcd. It is short, because a member may drop a request while it has no leader.
#[cfg(feature = "etcd")]
const ETCD_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// The client address of a server.
#[derive(Debug, Clone, Copy)]
pub struct Endpoint {
    /// The server's system.
    pub system: System,
    /// The address.
    pub address: SocketAddr,
}

impl Endpoint {
    /// Sends a request in the Redis protocol, and returns the reply if it is a bulk string. Fails on an error reply.
    pub fn request(self, request: &[&[u8]]) -> Result<Option<Vec<u8>>> {
        match Client::connect(self.address, TIMEOUT)?.request(request)? {
            Reply::Error(error) => Err(String::from_utf8_lossy(error).into()),
            Reply::Bulk(value) => Ok(Some(value.to_vec())),
            _ => Ok(None),
        }
    }

    /// Returns the fields of `INFO`.
    pub fn info(self) -> Result<HashMap<String, String>> {
        let text = self.request(&[b"INFO"])?.unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        Ok(fields.map(|(name, value)| (name.to_owned(), value.trim().to_owned())).collect())
    }

    /// Writes a version of the key with this number.
    pub fn write(self, workload: &Workload, number: u64, version: u64) -> Result<()> {
        #[cfg(feature = "etcd")]
        if self.system == System::Etcd {
            return Ok(BlockingClient::connect(self.address, ETCD_TIMEOUT)?.write(workload, &[(number, version)])?);
        }
        let mut value = Vec::new();
        workload.append_value(number, version, &mut value);
        self.request(&[b"SET", &workload.key(number), &value]).map(drop)
    }

    /// Reads the key with this number, and returns its version if it has a valid value.
    pub fn read(self, workload: &Workload, number: u64) -> Result<Option<u64>> {
        let key = workload.key(number);
        let value = match self.system {
            #[cfg(feature = "etcd")]
            System::Etcd => BlockingClient::connect(self.address, ETCD_TIMEOUT)?.read(&key)?,
            _ => self.request(&[b"GET", &key])?,
        };
        Ok(value.and_then(|value| workload.check_value(number, &value)))
    }

    /// Returns whether the server reports that it is the leader of Skink or etcd.
    pub fn is_leader(self) -> Result<bool> {
        #[cfg(feature = "etcd")]
        if self.system == System::Etcd {
            return Ok(BlockingClient::connect(self.address, ETCD_TIMEOUT)?.is_leader()?);
        }
        Ok(self.info()?.get("replica_role").is_some_and(|role| role == "leader"))
    }

    /// Returns whether the server answers reads and has finished catching up.
    pub fn is_up_to_date(self, workload: &Workload) -> bool {
        let expected =
            [("loading", "0"), ("async_loading", "0"), ("master_link_status", "up"), ("replica_state", "serving")];
        let is_expected = |info: HashMap<String, String>| {
            expected.iter().all(|(field, value)| info.get(*field).is_none_or(|found| found == value))
        };
        // An etcd member answers a linearizable read only when it has applied the whole log.
        (self.system == System::Etcd || self.info().is_ok_and(is_expected)) && self.read(workload, 0).is_ok()
    }
}
