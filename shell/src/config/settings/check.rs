//! Validates the settings as a whole, builds the server's configuration, and warns about risky combinations.
//!
//! `check` first copies each setting into the configuration. It then checks the addresses and secrets against each
//! other, and ends with the cluster. A *poll* is a request that a shard's server sends to the other shards.

use super::cache::{self, CacheError};
use super::file::FileError;
use super::value::ListenAddress;
use super::{ClusterSettings, LogLevel, Parallelizer, Recovery, Settings, Switch};
use skink_protocol::address::PeerAddress;
use skink_replication::constants::timeouts::DEFAULT_REQUEST_TIMEOUT;
use skink_replication::parallelizer::{DEFAULT_BITMAP_BITS, Kind};
use skink_replication::paxos::ReplicaId;
use skink_replication::recovery::RecoveryMode;
use skink_replication::runtime::ClusterOptions;
use skink_replication::types::address::Endpoint;
use skink_server::{
    Certificate, InvalidPattern, PeerCertificate, SentinelConfig, ServerConfig, ShardAccess, Sharding, UserFile,
};
use skink_tools::client::DEFAULT_ADDRESS;
use skink_tools::client::secret;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;
use thiserror::Error;

/// The lowest recovery rate in MiB per second. Data is sent in chunks, which a lower limit could not spread out.
const MIN_RECOVERY_RATE_MB: u32 = 8;

/// How to get peer certificates.
const CREATE_CERTIFICATES: &str =
    "Create certificates with `skink certs --out DIR`, and start each replica with --peer-cert DIR/replica-N.pem";

/// An error in the settings.
#[derive(Debug, Error)]
pub enum SettingsError {
    /// The configuration file is unreadable or invalid.
    #[error(transparent)]
    File(#[from] FileError),
    /// No data directory was given.
    #[error(
        "no data directory given: pass --data DIR, set SKINK_DATA, or set data = \"DIR\" in the configuration file"
    )]
    NoData,
    /// The recovery rate limit is too low.
    #[error("--recovery-rate-mb {0} is too low: use at least {MIN_RECOVERY_RATE_MB}, or 0 for no limit")]
    RecoveryRate(u32),
    /// A pattern for redelivery is invalid.
    #[error("the --redeliver pattern `{0:.100}` is invalid: {1}")]
    Redeliver(String, InvalidPattern),
    /// The settings of the cache are invalid.
    #[error(transparent)]
    Cache(#[from] CacheError),
    /// A cluster setting was given without the others that it requires.
    #[error(
        "{given} needs {missing}: a clustered replica requires both --replica and --cluster, or `replica` in \
         [cluster] and [cluster.members] in the configuration file"
    )]
    Incomplete {
        /// The flag that was given.
        given: &'static str,
        /// The missing flags.
        missing: &'static str,
    },
    /// This replica is not in the member list.
    #[error(
        "replica {own} is not in the cluster, which has {members}: add {own}=HOST:PORT to --cluster, or correct \
         --replica"
    )]
    NotAMember {
        /// This replica's number.
        own: ReplicaId,
        /// The members' numbers.
        members: String,
    },
    /// The peer listen address does not resolve.
    #[error(
        "replica {own} cannot resolve its peer address {address}; give an IP address of this machine with \
         --peer-listen"
    )]
    Unresolved {
        /// This replica's number.
        own: ReplicaId,
        /// The address.
        address: String,
        /// The resolver's error.
        source: io::Error,
    },
    /// The client and peer listeners would use the same port.
    #[error("replica {own} would listen on {address} for clients and for other replicas: give --listen another port")]
    SamePort {
        /// This replica's number.
        own: ReplicaId,
        /// The conflicting address.
        address: SocketAddr,
    },
    /// Without peer certificates, other machines could join.
    #[error(
        "{what} is not a loopback address, and without TLS any host could join the cluster. {CREATE_CERTIFICATES}, or \
         use loopback addresses (127.0.0.1)"
    )]
    NoPeerCertificate {
        /// A description of the offending address.
        what: String,
    },
    /// Without a password, other machines could read and write.
    #[error(
        "{0} is reachable from other machines, but no client password is set: pass --password-file or --acl-file, \
         or listen on 127.0.0.1 or [::1]"
    )]
    NoPassword(SocketAddr),
    /// Without peer certificates, a local user could join as a replica and bypass the login that this flag sets up.
    #[error(
        "{0} needs --peer-cert in a cluster: otherwise any user of this machine could join as a replica and bypass the \
         login. {CREATE_CERTIFICATES}"
    )]
    LoginWithoutPeerCertificate(&'static str),
    /// The first flag was given without the second, which names a certificate.
    #[error("{0} needs {1}")]
    NoCertificate(&'static str, &'static str),
    /// A setting of the Sentinel port was given, but the port is not enabled.
    #[error("{0} needs --sentinel-listen")]
    NoSentinel(&'static str),
    /// The first flag, which concerns shards, was given without the second.
    #[error("{0} needs {1}")]
    NoShardSetting(&'static str, &'static str),
    /// Polls would carry their password in plain text, and remote shards would refuse them.
    #[error(
        "--shard-map with --tls-cert needs --shard-ca, the CAs of the other shards' certificates, to poll over TLS"
    )]
    NoShardCa,
    /// A shard was told not to answer the protocol that it consists of.
    #[error("a shard always answers the Redis Cluster protocol: remove --shard or --redis-cluster false")]
    ShardWithoutProtocol,
    /// A map was given, but not this cluster's part in it.
    #[error("--shard-map needs --shard with this cluster's name in the map")]
    NoShard,
    /// The Sentinel port would be one that the server already uses.
    #[error("the server already listens on {0} for clients or other replicas: give --sentinel-listen another port")]
    SentinelPortInUse(SocketAddr),
    /// An advertised address is a wildcard.
    #[error("{0} {1} is a wildcard address: give the host name or IP address at which clients reach this machine")]
    AdvertisedWildcard(&'static str, PeerAddress),
    /// Clients would be sent to a port that speaks another protocol.
    #[error("{0} is given in both {1} and {2}: the client, Sentinel and peer ports each need their own address")]
    AdvertisedTwice(PeerAddress, &'static str, &'static str),
    /// Two files define the users.
    #[error("--acl-file and --password-file cannot be combined: define the user `default` in the ACL file instead")]
    TwoUserFiles,
}

impl SettingsError {
    /// Returns whether the same settings may work later, once a name resolves or a file system is mounted.
    pub fn may_be_temporary(&self) -> bool {
        matches!(self, SettingsError::Unresolved { .. } | SettingsError::File(FileError::Unreadable { .. }))
    }
}

/// A setting that is allowed but probably unintended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Warning {
    /// A two-replica cluster needs both replicas for a quorum.
    TwoReplicas,
    /// Other users can read a secret.
    OpenSecret {
        /// The secret's file.
        path: PathBuf,
        /// The file's mode.
        mode: u32,
    },
    /// Passwords and data cross the network unencrypted.
    PlainText(SocketAddr),
    /// Remote Sentinel or Redis Cluster clients would be sent to this loopback address.
    AdvertisesLoopback(String),
    /// This server demands something of clients that its own polls lack. The other shards probably demand it too.
    PollsLack {
        /// What is demanded.
        what: &'static str,
        /// The flags that provide it.
        flags: &'static str,
    },
    /// Others are given an address that leads to its port only through NAT or a proxy.
    ListensElsewhere {
        /// The flag that gives the address.
        flag: &'static str,
        /// The address.
        address: PeerAddress,
        /// Where the port listens.
        listen: SocketAddr,
    },
    /// The replica's own host name resolves to a loopback address, as it often does on its own machine.
    ListensOnLoopback {
        /// The resolved listen address.
        listen: SocketAddr,
        /// The address as configured.
        name: String,
    },
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Warning::TwoReplicas => {
                f.write_str("a cluster of two replicas tolerates no failure: writes stop if either one is down")
            }
            Warning::OpenSecret { path, mode } => {
                let path = path.display();
                write!(f, "other users can read the secret in {path} (mode {mode:o}): run chmod 600 {path}")
            }
            Warning::PlainText(listen) => write!(
                f,
                "remote connections to {listen} are unencrypted, including their passwords: pass --tls-cert unless \
                 you trust the network"
            ),
            Warning::AdvertisesLoopback(address) => write!(
                f,
                "this server accepts remote clients, but sends them to {address}, which only this machine can reach: \
                 check --listen and --advertise"
            ),
            Warning::PollsLack { what, flags } => write!(
                f,
                "if the other shards require {what} too, this server cannot learn their primaries: pass {flags}"
            ),
            Warning::ListensElsewhere { flag, address, listen } => write!(
                f,
                "{flag} gives this server's address as {address}, but it listens on {listen}: correct one of them, \
                 unless connections are forwarded"
            ),
            Warning::ListensOnLoopback { listen, name } => write!(
                f,
                "{name} resolves to {listen} on this machine, so other machines cannot reach this replica: set the \
                 listen address with --peer-listen, such as 0.0.0.0:{}",
                listen.port()
            ),
        }
    }
}

/// Validated settings.
#[derive(Debug)]
pub struct Checked {
    /// The server's configuration.
    pub config: ServerConfig,
    /// The log level, if given.
    pub log: Option<LogLevel>,
    /// Warnings to log at start-up.
    pub warnings: Vec<Warning>,
}

/// Validates the settings and applies defaults for those not given.
pub(super) fn check(settings: Settings) -> Result<Checked, SettingsError> {
    let data = settings.data.ok_or(SettingsError::NoData)?;
    let listen = match settings.listen {
        Some(listen) => listen.get(),
        None => default_listen(),
    };
    let mut config = ServerConfig::new(data, listen);
    config.backup_dir = settings.backup_dir;
    if let Some(segments) = settings.segments {
        config.engine.segments = u16::try_from(segments.get()).unwrap_or(u16::MAX);
    }
    if let Some(mb) = settings.log_file_mb {
        config.engine.log_file_len = u64::from(mb.get()) << 20;
    }
    if let Some(mb) = settings.max_value_mb {
        config.engine.max_value_len = mb.get() << 20;
    }
    if let Some(mb) = settings.checkpoint_log_mb {
        config.replica.checkpoint_log_bytes = u64::from(mb.get()) << 20;
    }
    config.replica.script_timeout = settings.script_timeout_ms.map(|ms| Duration::from_millis(ms.get().into()));
    match settings.redeliver.as_deref() {
        None => {}
        Some([only]) if only.is_empty() || only == "off" => config.redeliver.clear(),
        Some(texts) => {
            let parse = |text: &String| text.parse().map_err(|error| SettingsError::Redeliver(text.clone(), error));
            config.redeliver = texts.iter().map(parse).collect::<Result<_, _>>()?;
        }
    }
    config.cache = cache::check(&settings.cache.unwrap_or_default(), settings.cache_limit)?.map(Into::into);
    if let Some(mb) = settings.recovery_rate_mb.map(|mb| mb.get()) {
        if (1..MIN_RECOVERY_RATE_MB).contains(&mb) {
            return Err(SettingsError::RecoveryRate(mb));
        }
        config.replica.recovery_rate = (mb > 0).then_some(u64::from(mb) << 20);
    }
    if let Some(seconds) = settings.checkpoint_seconds {
        config.replica.checkpoint_interval = Duration::from_secs(u64::from(seconds.get()));
    }
    config.replica.retention = settings.retention.and_then(|retention| retention.get());
    config.replica.has_restore_points = settings.restore_points != Some(Switch::Off);
    if let Some(threads) = settings.io_threads {
        config.io_threads = threads.get() as usize;
    }
    if let Some(parallelizer) = settings.parallelizer {
        config.replica.parallelizer = match parallelizer {
            Parallelizer::Table => Kind::Table,
            Parallelizer::Bitmap => {
                Kind::Bitmap { bits: settings.bitmap_bits.map_or(DEFAULT_BITMAP_BITS, |bits| bits.get()) }
            }
            Parallelizer::Graph => Kind::Graph,
            Parallelizer::Sequential => Kind::Sequential,
        };
    }
    config.replica.workers =
        settings.workers.map_or_else(|| config.default_workers(), |workers| workers.get() as usize);
    if let Some(recovery) = settings.recovery {
        config.replica.recovery = match recovery {
            Recovery::Classic => RecoveryMode::Classic,
            Recovery::Speedy => RecoveryMode::Speedy,
            Recovery::OnDemand => RecoveryMode::OnDemand,
            Recovery::Handoff => RecoveryMode::Handoff,
        };
    }
    let mut warnings = Vec::new();
    config.users = match (settings.acl_file, settings.password_file) {
        (Some(_), Some(_)) => return Err(SettingsError::TwoUserFiles),
        (acl, passwords) => acl.map(UserFile::Acl).or(passwords.map(UserFile::Passwords)),
    };
    config.metrics_listen = settings.metrics_listen.map(ListenAddress::get);
    config.certificate = match (settings.tls_cert, settings.tls_key) {
        (Some(chain), key) => Some(Certificate { key: key.unwrap_or_else(|| chain.clone()), chain }),
        (None, Some(_)) => return Err(SettingsError::NoCertificate("--tls-key", "--tls-cert")),
        (None, None) => None,
    };
    config.client_ca = settings.tls_client_ca;
    if config.client_ca.is_some() && config.certificate.is_none() {
        return Err(SettingsError::NoCertificate("--tls-client-ca", "--tls-cert"));
    }
    config.peer_certificate = peer_certificate(&settings.cluster)?;
    config.advertise = advertised("--advertise", settings.advertise.as_ref())?;
    config.sentinel = match settings.sentinel_listen {
        Some(listen) => Some(SentinelConfig {
            listen: listen.get(),
            name: settings.sentinel_name.unwrap_or_default().get(),
            advertise: advertised("--sentinel-advertise", settings.sentinel_advertise.as_ref())?,
            auth: settings.sentinel_auth.unwrap_or_default().into(),
        }),
        None if settings.sentinel_name.is_some() => return Err(SettingsError::NoSentinel("--sentinel-name")),
        None if settings.sentinel_advertise.is_some() => return Err(SettingsError::NoSentinel("--sentinel-advertise")),
        None if settings.sentinel_auth.is_some() => return Err(SettingsError::NoSentinel("--sentinel-auth")),
        None => None,
    };
    config.sharding = match (settings.shard, settings.shard_map) {
        (Some(_), _) if settings.redis_cluster == Some(false) => return Err(SettingsError::ShardWithoutProtocol),
        (Some(name), Some(map)) => Some(Sharding::Shard { name, map }),
        (Some(_), None) => return Err(SettingsError::NoShardSetting("--shard", "--shard-map")),
        (None, None) if settings.redis_cluster == Some(true) => Some(Sharding::AllSlots),
        (None, Some(_)) => return Err(SettingsError::NoShard),
        (None, None) => None,
    };
    config.shard_access = ShardAccess {
        user: settings.shard_user,
        password_file: settings.shard_password_file,
        ca: settings.shard_ca,
        certificate: settings.shard_cert,
    };
    check_shard_access(&config, &mut warnings)?;
    let sentinel_listen = config.sentinel.as_ref().map(|sentinel| sentinel.listen);
    for remote in std::iter::once(listen).chain(sentinel_listen).filter(|address| !address.ip().is_loopback()) {
        if config.users.is_none() {
            return Err(SettingsError::NoPassword(remote));
        }
        if config.certificate.is_none() {
            warnings.push(Warning::PlainText(remote));
        }
    }
    // Sentinel and Redis Cluster clients are told which address to use. Remote ones cannot use a loopback address.
    let cluster_listen = config.sharding.as_ref().map(|_| listen);
    if sentinel_listen.into_iter().chain(cluster_listen).any(|address| !address.ip().is_loopback()) {
        let loopback = match &settings.advertise {
            Some(address) => address.is_loopback().then(|| address.to_string()),
            None => listen.ip().is_loopback().then(|| listen.to_string()),
        };
        warnings.extend(loopback.map(Warning::AdvertisesLoopback));
    }
    if let Some(address) = settings.advertise.as_ref().filter(|_| settings.advertise == settings.sentinel_advertise) {
        return Err(SettingsError::AdvertisedTwice(address.clone(), "--advertise", "--sentinel-advertise"));
    }
    for (flag, address, listen) in [
        ("--advertise", settings.advertise, Some(listen)),
        ("--sentinel-advertise", settings.sentinel_advertise, sentinel_listen),
    ] {
        let Some((address, listen)) = address.zip(listen) else { continue };
        if settings.cluster.members.iter().flat_map(|it| it.addresses().values()).any(|peer| *peer == address) {
            return Err(SettingsError::AdvertisedTwice(address, flag, "--cluster"));
        }
        if !address.may_lead_to(listen) {
            warnings.push(Warning::ListensElsewhere { flag, address, listen });
        }
    }
    let certificates = config.certificate.iter().chain(config.peer_certificate.as_ref().map(|files| &files.own));
    let keys = certificates.map(|certificate| &certificate.key);
    let secrets = keys.chain(&config.shard_access.password_file).chain(&config.shard_access.certificate);
    for path in config.users.iter().map(UserFile::path).chain(secrets.map(PathBuf::as_path)) {
        if let Some(mode) = secret::open_mode(path) {
            warnings.push(Warning::OpenSecret { path: path.to_path_buf(), mode });
        }
    }
    config.replica.cluster = cluster(settings.cluster, listen, &mut warnings)?;
    let mut taken = std::iter::once(listen).chain(config.replica.cluster.as_ref().map(|cluster| cluster.listen));
    if let Some(address) = sentinel_listen.filter(|sentinel| taken.any(|other| overlap(*sentinel, other))) {
        return Err(SettingsError::SentinelPortInUse(address));
    }
    let login = match &config.users {
        Some(UserFile::Acl(_)) => Some("--acl-file"),
        Some(UserFile::Passwords(_)) => Some("--password-file"),
        None => config.client_ca.is_some().then_some("--tls-client-ca"),
    };
    if let Some(flag) = login
        && config.replica.cluster.is_some()
        && config.peer_certificate.is_none()
    {
        return Err(SettingsError::LoginWithoutPeerCertificate(flag));
    }
    Ok(Checked { config, log: settings.log, warnings })
}

/// Checks the login and TLS for polling other shards.
fn check_shard_access(config: &ServerConfig, warnings: &mut Vec<Warning>) -> Result<(), SettingsError> {
    let ShardAccess { user, password_file, ca, certificate } = &config.shard_access;
    let has_map = config.sharding.as_ref().is_some_and(|sharding| sharding.map().is_some());
    for (is_missing, flag, needed) in [
        (user.is_some() && password_file.is_none(), "--shard-user", "--shard-password-file"),
        (certificate.is_some() && ca.is_none(), "--shard-cert", "--shard-ca"),
        (password_file.is_some() && !has_map, "--shard-password-file", "--shard-map"),
        (ca.is_some() && !has_map, "--shard-ca", "--shard-map"),
    ] {
        if is_missing {
            return Err(SettingsError::NoShardSetting(flag, needed));
        }
    }
    if has_map && config.certificate.is_some() && ca.is_none() {
        return Err(SettingsError::NoShardCa);
    }
    if has_map && config.users.is_some() && password_file.is_none() {
        warnings.push(Warning::PollsLack { what: "a login", flags: "--shard-user and --shard-password-file" });
    }
    if has_map && config.client_ca.is_some() && certificate.is_none() {
        warnings.push(Warning::PollsLack { what: "a client certificate", flags: "--shard-cert" });
    }
    Ok(())
}

fn advertised(flag: &'static str, address: Option<&PeerAddress>) -> Result<Option<Endpoint>, SettingsError> {
    match address {
        Some(address) if address.is_unspecified() => Err(SettingsError::AdvertisedWildcard(flag, address.clone())),
        address => Ok(address.map(PeerAddress::endpoint)),
    }
}

/// Returns whether two listen addresses exclude each other.
fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    a.port() == b.port() && a.port() != 0 && (a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified())
}

fn peer_certificate(settings: &ClusterSettings) -> Result<Option<PeerCertificate>, SettingsError> {
    match (settings.peer_cert.clone(), settings.peer_key.clone(), settings.peer_ca.clone()) {
        (Some(chain), key, ca) => Ok(Some(PeerCertificate {
            ca: ca.unwrap_or_else(|| chain.with_file_name("ca.pem")),
            own: Certificate { key: key.unwrap_or_else(|| chain.clone()), chain },
        })),
        (None, Some(_), _) => Err(SettingsError::NoCertificate("--peer-key", "--peer-cert")),
        (None, None, Some(_)) => Err(SettingsError::NoCertificate("--peer-ca", "--peer-cert")),
        (None, None, None) => Ok(None),
    }
}

fn default_listen() -> SocketAddr {
    match DEFAULT_ADDRESS.parse() {
        Ok(address) => address,
        Err(_) => unreachable!("the default address is valid"),
    }
}

fn cluster(
    settings: ClusterSettings,
    clients: SocketAddr,
    warnings: &mut Vec<Warning>,
) -> Result<Option<ClusterOptions>, SettingsError> {
    let Some(given) = settings.first_given() else { return Ok(None) };
    let incomplete = |missing| SettingsError::Incomplete { given, missing };
    let (own, members) = match (settings.replica, settings.members) {
        (Some(own), Some(members)) => (own, members),
        (None, Some(_)) => return Err(incomplete("--replica")),
        (Some(_), None) => return Err(incomplete("--cluster")),
        (None, None) => return Err(incomplete("--replica and --cluster")),
    };
    let members = members.addresses();
    let own = u8::try_from(own.get()).ok().and_then(ReplicaId::new);
    let Some(own) = own else { unreachable!("the replica number was range-checked") };
    let Some(own_address) = members.get(&own) else {
        let numbers: Vec<String> = members.keys().map(ToString::to_string).collect();
        return Err(SettingsError::NotAMember { own, members: numbers.join(", ") });
    };
    let listen_address = settings.peer_listen.as_ref().unwrap_or(own_address);
    let listen = listen_address.resolve().map_err(|source| SettingsError::Unresolved {
        own,
        address: listen_address.to_string(),
        source,
    })?;
    if overlap(clients, listen) {
        return Err(SettingsError::SamePort { own, address: clients });
    }
    if settings.peer_cert.is_none() {
        need_loopback(own, listen, members.iter())?;
    }
    if members.len() == 2 {
        warnings.push(Warning::TwoReplicas);
    }
    if listen.ip().is_loopback() && members.values().any(|address| !address.is_loopback()) {
        warnings.push(Warning::ListensOnLoopback { listen, name: listen_address.to_string() });
    } else if !own_address.may_lead_to(listen) {
        warnings.push(Warning::ListensElsewhere { flag: "--cluster", address: own_address.clone(), listen });
    }
    let request_timeout = settings.request_timeout_ms.map(|ms| Duration::from_millis(u64::from(ms.get())));
    Ok(Some(ClusterOptions {
        own,
        listen,
        peers: members.iter().map(|(replica, address)| (*replica, address.to_string())).collect(),
        // The server loads the peer certificate.
        tls: None,
        request_timeout: request_timeout.unwrap_or(DEFAULT_REQUEST_TIMEOUT),
    }))
}

/// Checks that the listen address and all members are loopback addresses, as required without TLS.
fn need_loopback<'a>(
    own: ReplicaId,
    listen: SocketAddr,
    mut members: impl Iterator<Item = (&'a ReplicaId, &'a PeerAddress)>,
) -> Result<(), SettingsError> {
    if let Some((replica, address)) = members.find(|(_, address)| !address.is_loopback()) {
        return Err(SettingsError::NoPeerCertificate { what: format!("replica {replica} ({address})") });
    }
    if listen.ip().is_loopback() {
        return Ok(());
    }
    Err(SettingsError::NoPeerCertificate { what: format!("the peer listen address of replica {own} ({listen})") })
}
