//! The addresses that a server advertises to Sentinel and Redis Cluster clients, and their defaults.

use super::ServerConfig;
use skink_replication::types::address::{Advertised, ClientTerms, Endpoint};
use std::net::SocketAddr;

impl ServerConfig {
    /// Returns the addresses to advertise, given those that the two ports listen on. A standalone server may be left
    /// with a wildcard address, which stands for whichever address a client has reached it at.
    pub(crate) fn advertised(&self, client: SocketAddr, sentinel: Option<SocketAddr>) -> Advertised {
        let own_peer = self.replica.cluster.as_ref().and_then(|cluster| cluster.peers.get(&cluster.own));
        let peer_host = own_peer.and_then(|address| address.rsplit_once(':')).map(|(host, _)| host);
        let client = self.advertise.clone().unwrap_or_else(|| reachable(client, peer_host));
        let sentinel = self.sentinel.as_ref().zip(sentinel).map(|(config, listen)| {
            let host = self.advertise.as_ref().map(|address| address.host.as_str()).or(peer_host);
            config.advertise.clone().unwrap_or_else(|| reachable(listen, host))
        });
        let terms = ClientTerms {
            master_name: self.sentinel.as_ref().map(|config| config.name.clone()),
            has_tls: self.certificate.is_some(),
            verifies_clients: self.client_ca.is_some(),
            is_redis_cluster: self.sharding.is_some(),
        };
        Advertised { client, sentinel, terms }
    }
}

/// Returns a listen address, with `host` in place of a wildcard.
fn reachable(listen: SocketAddr, host: Option<&str>) -> Endpoint {
    let host = host.filter(|_| listen.ip().is_unspecified()).map(|host| host.trim_matches(['[', ']']).to_string());
    Endpoint { host: host.unwrap_or_else(|| listen.ip().to_string()), port: listen.port() }
}

#[cfg(test)]
mod tests {
    use crate::config::{SentinelAuth, SentinelConfig, ServerConfig};
    use skink_replication::paxos::ReplicaId;
    use skink_replication::runtime::ClusterOptions;
    use skink_replication::types::address::Endpoint;

    #[test]
    fn wildcard_becomes_the_advertised_host_or_that_of_the_peer_address() {
        let any = "0.0.0.0:1".parse().unwrap();
        let mut config = ServerConfig::new("data".into(), any);
        config.sentinel =
            Some(SentinelConfig { listen: any, name: "skink".into(), advertise: None, auth: SentinelAuth::Required });
        config.replica.cluster = Some(ClusterOptions {
            own: ReplicaId::FIRST,
            listen: any,
            peers: [(ReplicaId::FIRST, "[fd00::1]:7380".to_string())].into(),
            tls: None,
            request_timeout: std::time::Duration::ZERO,
        });
        let text = |config: &ServerConfig, client: &str| {
            let advertised = config.advertised(client.parse().unwrap(), "[::]:2".parse().ok());
            format!("{} {}", advertised.client, advertised.sentinel.unwrap())
        };
        assert_eq!(text(&config, "0.0.0.0:1"), "[fd00::1]:1 [fd00::1]:2");
        assert_eq!(text(&config, "10.0.0.1:1"), "10.0.0.1:1 [fd00::1]:2");
        config.advertise = Some(Endpoint { host: "db.example".into(), port: 9 });
        assert_eq!(text(&config, "0.0.0.0:1"), "db.example:9 db.example:2");
    }
}
