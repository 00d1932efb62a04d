//! Tests of merging flags with the configuration file, and of invalid combinations.

use super::{Checked, Settings, SettingsError};
use crate::config::cli::{Cli, Command};
use clap::Parser;
use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

const LOCAL: &str = "1=127.0.0.1:7401,2=127.0.0.1:7402,3=localhost:7403";

impl Settings {
    pub(super) fn checked(self, file: Option<&Path>) -> Result<Checked, SettingsError> {
        self.load(file, &mut Default::default()).1
    }
}

/// Parses `line` as the flags of `skink serve`, ignoring its first word.
pub(super) fn flags(line: &str) -> Settings {
    let line = ["skink", "serve"].into_iter().chain(line.split_whitespace().skip(1));
    match Cli::try_parse_from(line).map(|cli| cli.command) {
        Ok(Command::Serve(serve)) => serve.settings,
        other => panic!("not parsed: {other:?}"),
    }
}

fn checked(line: &str) -> Result<Checked, SettingsError> {
    flags(&format!("x --data d {line}")).checked(None)
}

fn error(line: &str) -> String {
    checked(line).map(|_| ()).unwrap_err().to_string()
}

fn warnings(line: &str) -> Vec<String> {
    checked(line).unwrap().warnings.iter().map(ToString::to_string).collect()
}

/// Writes a secret file with mode 600, and returns a flag that names it.
fn secret(folder: &Path) -> String {
    let path = folder.join("secret");
    std::fs::write(&path, "a secret of a replica\n").unwrap();
    set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
    format!("--peer-cert {}", path.display())
}

#[test]
fn defaults_apply_without_flags() {
    let Checked { config, log, warnings } = checked("").unwrap();
    assert_eq!((config.listen.to_string().as_str(), log, warnings), ("127.0.0.1:7379", None, vec![]));
    assert!(config.replica.cluster.is_none());
}

#[test]
fn recovery_rate_is_bounded_or_unlimited() {
    let rate = |flags| checked(flags).unwrap().config.replica.recovery_rate;
    assert_eq!(["", "--recovery-rate-mb 8", "--recovery-rate-mb 0"].map(rate), [Some(200 << 20), Some(8 << 20), None]);
    assert!(error("--recovery-rate-mb 7").contains("use at least 8, or 0 for no limit"));
}

#[test]
fn cluster_flags_build_cluster_options() {
    let checked = checked(&format!("--replica 2 --cluster {LOCAL} --request-timeout-ms 250")).unwrap();
    assert_eq!(checked.warnings, []);
    let cluster = checked.config.replica.cluster.unwrap();
    assert_eq!((cluster.own.get(), cluster.listen.to_string().as_str()), (2, "127.0.0.1:7402"));
    let peers: Vec<(u8, String)> =
        cluster.peers.into_iter().map(|(replica, address)| (replica.get(), address)).collect();
    let expected = [(1, "127.0.0.1:7401"), (2, "127.0.0.1:7402"), (3, "localhost:7403")];
    assert_eq!(peers, expected.map(|(replica, address)| (replica, address.to_string())));
    assert_eq!((checked.config.peer_certificate, cluster.request_timeout), (None, Duration::from_millis(250)));
}

#[test]
fn incomplete_cluster_settings_are_rejected() {
    assert!(error("--replica 1").contains("--replica needs --cluster"));
    assert!(error(&format!("--cluster {LOCAL}")).contains("--cluster needs --replica"));
    assert!(error("--peer-listen 127.0.0.1:1").contains("--peer-listen needs --replica and --cluster"));
    assert!(error("--request-timeout-ms 500").contains("--request-timeout-ms needs"));
    let error = error(&format!("--replica 4 --cluster {LOCAL}"));
    assert!(error.contains("replica 4 is not in the cluster, which has 1, 2, 3: add 4=HOST:PORT"), "{error}");
}

#[test]
fn cluster_without_certificate_requires_loopback() {
    let elsewhere = "--replica 1 --cluster 1=127.0.0.1:7401,2=replica-2.example:7402";
    assert!(error(elsewhere).contains("replica 2 (replica-2.example:7402) is not a loopback address"));
    let open = format!("--replica 1 --cluster {LOCAL} --peer-listen 0.0.0.0:7401");
    assert!(error(&open).contains("peer listen address of replica 1 (0.0.0.0:7401)"), "{}", error(&open));
    let cluster = checked(&format!("{open} --peer-cert c")).unwrap().config.replica.cluster.unwrap();
    assert_eq!(cluster.listen.to_string(), "0.0.0.0:7401");
}

#[test]
fn peer_key_and_ca_have_defaults() {
    let cluster = format!("--replica 1 --cluster {LOCAL}");
    let files = |flags: &str| {
        let files = checked(&format!("{cluster} {flags}")).unwrap().config.peer_certificate.unwrap();
        [files.own.chain, files.own.key, files.ca].map(|path| path.display().to_string())
    };
    assert_eq!(files("--peer-cert tls/1.pem"), ["tls/1.pem", "tls/1.pem", "tls/ca.pem"]);
    assert_eq!(files("--peer-cert tls/c --peer-key k --peer-ca a"), ["tls/c", "k", "a"]);
    assert!(error(&format!("{cluster} --peer-key k")).contains("--peer-key needs --peer-cert"));
    assert!(error(&format!("{cluster} --peer-ca a")).contains("--peer-ca needs --peer-cert"));
    assert!(error("--peer-cert c").contains("--peer-cert needs --replica and --cluster"));
}

#[test]
fn client_ca_needs_certificates_for_server_and_peers() {
    assert!(error("--tls-client-ca a").contains("--tls-client-ca needs --tls-cert"));
    let cluster = format!("--tls-cert c --tls-client-ca a --replica 1 --cluster {LOCAL}");
    assert!(error(&cluster).contains("--tls-client-ca needs --peer-cert in a cluster"));
    assert!(error(&format!("--acl-file a --replica 1 --cluster {LOCAL}")).contains("--acl-file needs --peer-cert"));
}

#[test]
fn shard_settings_need_each_other() {
    let shard = "--shard a --shard-map m";
    for (line, expected) in [
        ("--shard a", "--shard needs --shard-map"),
        ("--shard-map m", "--shard-map needs --shard"),
        ("--redis-cluster --shard-ca c", "--shard-ca needs --shard-map"),
        ("--shard-password-file p", "--shard-password-file needs --shard-map"),
        (&format!("{shard} --redis-cluster false"), "a shard always answers"),
        (&format!("{shard} --shard-user u"), "--shard-user needs --shard-password-file"),
        (&format!("{shard} --shard-cert c"), "--shard-cert needs --shard-ca"),
        (&format!("{shard} --tls-cert c"), "--shard-map with --tls-cert needs --shard-ca"),
    ] {
        assert!(error(line).contains(expected), "{line}: {}", error(line));
    }
    let secured = format!("{shard} --acl-file a --tls-cert c --tls-client-ca a --shard-ca a");
    let lacking = warnings(&secured).concat();
    assert!(lacking.contains("--shard-password-file") && lacking.contains("--shard-cert"), "{lacking}");
    let complete = format!("{secured} --shard-password-file p --shard-cert c --listen 0.0.0.0:1");
    assert!(warnings(&complete).is_empty());
    assert!(warnings(&format!("{complete} --advertise localhost:1")).concat().contains("only this machine can reach"));
}

#[test]
fn client_and_peer_ports_must_differ() {
    let cluster = format!("--replica 1 --cluster {LOCAL}");
    assert!(error(&format!("{cluster} --listen 127.0.0.1:7401")).contains("for clients and for other replicas"));
    let folder = tempfile::tempdir().unwrap();
    let secret = secret(folder.path());
    let open = format!("{cluster} {secret} --peer-listen 0.0.0.0:7379");
    assert!(error(&open).contains("listen on 127.0.0.1:7379 for clients"), "{}", error(&open));
}

#[test]
fn unresolvable_peer_listen_is_rejected() {
    let line = format!("--replica 1 --cluster {LOCAL} --peer-listen nobody.invalid:7401");
    assert!(error(&line).contains("give an IP address of this machine with --peer-listen"), "{}", error(&line));
    assert!(checked(&line).unwrap_err().may_be_temporary());
}

#[test]
fn addresses_that_miss_their_port_are_reported() {
    let cluster = format!("--replica 1 --cluster {LOCAL} --peer-cert c --password-file p --tls-cert c");
    for (flags, is_reported) in [
        ("--advertise db:7379", true),
        ("--advertise localhost:7379", false),
        ("--listen 10.0.0.1:1 --advertise 10.0.0.2:1", true),
        ("--listen 10.0.0.1:1 --advertise db:1", false),
        ("--listen 0.0.0.0:1 --advertise db:2", true),
        ("--listen 0.0.0.0:1 --advertise [fd00::1]:1", true),
        ("--listen [::]:1 --advertise 10.0.0.1:1", false),
        ("--sentinel-listen 127.0.0.1:1 --sentinel-advertise db:1", true),
        ("--peer-listen 0.0.0.0:7400", true),
        ("--peer-listen 0.0.0.0:7401", false),
    ] {
        let warnings = warnings(&format!("{cluster} {flags}")).concat();
        assert_eq!(warnings.contains("but it listens on"), is_reported, "{flags}: {warnings}");
    }
    assert!(error(&format!("{cluster} --advertise 127.0.0.1:7401")).contains("both --advertise and --cluster"));
    assert!(error("--advertise a:1 --sentinel-listen 127.0.0.1:1 --sentinel-advertise a:1").contains("in both"));
}

#[test]
fn risky_settings_produce_warnings() {
    let two = warnings("--replica 1 --cluster 1=127.0.0.1:7401,2=127.0.0.1:7402");
    assert!(matches!(two.as_slice(), [warning] if warning.contains("tolerates no failure")), "{two:?}");
    let folder = tempfile::tempdir().unwrap();
    let secret = secret(folder.path());
    let line = format!("--replica 1 --cluster 1=localhost:7401,2=10.0.0.2:7402,3=10.0.0.3:7403 {secret}");
    let loopback = warnings(&line);
    assert!(matches!(loopback.as_slice(), [warning] if warning.contains("--peer-listen, such as 0.0.0.0:7401")));
    set_permissions(folder.path().join("secret"), Permissions::from_mode(0o644)).unwrap();
    let open = warnings(&format!("--replica 1 --cluster {LOCAL} {secret}"));
    assert!(matches!(open.as_slice(), [warning] if warning.contains("(mode 644): run chmod 600")), "{open:?}");
}

#[test]
fn flags_override_file_per_setting() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "data = \"from the file\"\nsegments = 4\nio_threads = 3\n[cluster]\nreplica = 1\nrequest_timeout_ms = 900\n\
                members = { 1 = \"127.0.0.1:1\", 2 = \"127.0.0.1:2\", 3 = \"127.0.0.1:3\" }\n";
    std::fs::write(file.path(), text).unwrap();
    let path = file.path().display();
    let Checked { config, .. } =
        flags(&format!("x --config {path} --segments 8 --replica 3")).checked(Some(file.path())).unwrap();
    assert_eq!((config.data.to_str(), config.engine.segments, config.io_threads), (Some("from the file"), 8, 3));
    let cluster = config.replica.cluster.unwrap();
    assert_eq!((cluster.own.get(), cluster.peers.len(), cluster.request_timeout), (3, 3, Duration::from_millis(900)));
    std::fs::write(file.path(), "segments = 4\n").unwrap();
    let error = flags(&format!("x --config {path}")).checked(Some(file.path())).unwrap_err();
    assert!(matches!(error, SettingsError::NoData));
}

#[test]
fn remote_listen_requires_password_and_recommends_tls() {
    let open = "--listen 0.0.0.0:7379";
    assert!(error(open).contains("0.0.0.0:7379 is reachable from other machines, but no client password"));
    assert!(error("--tls-key k").contains("--tls-key needs --tls-cert"));
    let folder = tempfile::tempdir().unwrap();
    let passwords = secret(folder.path()).replace("--peer-cert", "--password-file");
    let plain = warnings(&format!("{open} {passwords}"));
    assert!(matches!(plain.as_slice(), [warning] if warning.contains("--tls-cert")), "{plain:?}");
    let checked = checked(&format!("{open} {passwords} --tls-cert c --metrics-listen localhost:9379")).unwrap();
    assert_eq!(checked.warnings, []);
    let certificate = checked.config.certificate.unwrap();
    assert_eq!((certificate.chain.as_path(), certificate.key.as_path()), (Path::new("c"), Path::new("c")));
    assert_eq!(checked.config.metrics_listen, Some("127.0.0.1:9379".parse().unwrap()));
}
