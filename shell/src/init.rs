//! `skink init`: writes everything that the machines of a new cluster need, and prints the remaining steps.
//!
//! ```text
//! keep/   the CA with its key, all passwords, and the admin's variables; goes to no machine
//! HOST/   that machine's settings, certificates and users, the backup job's login, and a script that installs them
//! ```
//!
//! The texts are the files in `init/`, in which each `@NAME@` is replaced. No file is ever overwritten.

use crate::certs::{self, Authority, CertsError, NewFile, PRIVATE, PUBLIC, Subject};
use clap::Args;
use sha2::{Digest, Sha256};
use skink_tools::terminal::report;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use thiserror::Error;

const KEEP: &str = "keep";
const PROGRAM: u32 = 0o700;
/// Each user, and its permissions.
const USERS: [(&str, &str); 3] =
    [("admin", "~* &* +@all"), ("app", "~* &* +@all -@dangerous +info"), ("backup", "%R~* +backup +info")];

/// Arguments of `skink init`.
#[derive(Debug, Args)]
pub struct InitArguments {
    /// The machines' names or IP addresses, by which they reach each other and clients reach them. Three tolerate one
    /// failure, and five tolerate two
    #[arg(value_name = "HOST", required = true, num_args = 1..=15, value_delimiter = ',', value_parser = machine)]
    hosts: Vec<String>,
    /// Further names by which clients connect, such as that of a load balancer.
    #[arg(long, value_name = "HOST,...", value_delimiter = ',', value_parser = certs::host)]
    alias: Vec<String>,
    /// Directory for the new files, created if it does not exist.
    #[arg(long, value_name = "DIR", default_value = "cluster")]
    out: PathBuf,
}

/// Why no cluster was prepared.
#[derive(Debug, Error)]
pub enum InitError {
    /// The names cannot be those of a cluster.
    #[error("name 1 to 15 machines, each once, and none of them `{KEEP}`")]
    Hosts,
    /// A file would be overwritten.
    #[error("{0} already exists, and nothing was written. For another cluster, name a new directory with --out")]
    Exists(PathBuf),
    /// The system gives no random numbers.
    #[error("cannot generate a password")]
    Random(#[from] getrandom::Error),
    /// A certificate or a file cannot be created.
    #[error(transparent)]
    Files(#[from] CertsError),
}

fn machine(text: &str) -> Result<String, String> {
    if text.starts_with('*') { Err("expected one machine, without a wildcard".into()) } else { certs::host(text) }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn password() -> Result<String, getrandom::Error> {
    let mut bytes = [0; 24];
    getrandom::getrandom(&mut bytes).map(|()| hex(&bytes))
}

/// Returns a host as it stands before a port.
fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.into() }
}

/// Writes the folders, and prints what to do with them.
///
/// # Errors
/// Fails if a name is repeated, or a file exists or cannot be written.
pub fn run(arguments: &InitArguments) -> Result<ExitCode, InitError> {
    let InitArguments { hosts, out, .. } = arguments;
    if hosts.len() > 15 || BTreeSet::from_iter(hosts.iter().map(String::as_str).chain([KEEP])).len() <= hosts.len() {
        return Err(InitError::Hosts);
    }
    let files = files(arguments)?;
    if let Some(file) = files.iter().find(|file| certs::exists(&file.path)) {
        return Err(InitError::Exists(file.path.clone()));
    }
    certs::write_all(&files)?;
    let is_plain = |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
    let out = out.display().to_string();
    let out = if is_plain(&out) { out } else { format!("'{}'", out.replace('\'', r"'\''")) };
    Ok(report::output(&fill(include_str!("init/steps.txt"), hosts).replace("@OUT@", &out)))
}

/// Replaces the names that depend only on the hosts.
fn fill(template: &str, hosts: &[String]) -> String {
    let each =
        |separator, item: &dyn Fn(&str) -> String| Vec::from_iter(hosts.iter().map(|it| item(it))).join(separator);
    let members = hosts.iter().zip(1..).map(|(host, number)| format!("{number} = \"{}:7380\"", bracketed(host)));
    let values = [
        ("@FIRST@", hosts[0].clone()),
        ("@FIRST_ADDRESS@", bracketed(&hosts[0])),
        ("@HOSTS@", each(", ", &|host| format!("\"{host}\""))),
        ("@SERVERS@", each(",", &|host| format!("{}:7379", bracketed(host)))),
        ("@SENTINELS@", each(";", &|host| format!("sentinel://app:{{password}}@{}:27379", bracketed(host)))),
        ("@MEMBERS@", Vec::from_iter(members).join("\n")),
        ("@ANY@", if hosts.iter().any(|host| host.contains(':')) { "[::]" } else { "0.0.0.0" }.into()),
    ];
    values.iter().fold(template.into(), |text, (name, value)| text.replace(name, value))
}

fn files(InitArguments { hosts, alias, out }: &InitArguments) -> Result<Vec<NewFile>, InitError> {
    let mut files = Vec::new();
    let mut add = |folders: &[&str], name: &str, mode, text: &str| {
        let file = |folder: &&str| NewFile { path: out.join(folder).join(name), text: text.into(), mode };
        files.extend(folders.iter().map(file));
    };
    let everywhere = Vec::from_iter([KEEP].into_iter().chain(hosts.iter().map(String::as_str)));
    let machines = &everywhere[1..];

    let authority = Authority::create().map_err(CertsError::from)?;
    let issue = |subject| authority.issue(subject, certs::DEFAULT_DAYS).map_err(CertsError::from);
    let names = BTreeSet::from_iter(hosts.iter().chain(alias).cloned().chain(["localhost".into(), "127.0.0.1".into()]));
    let names = Vec::from_iter(names);
    add(&[KEEP], "ca.key", PRIVATE, &authority.key_pem());
    add(&everywhere, "ca.pem", PUBLIC, authority.certificate_pem());
    add(machines, "server.pem", PRIVATE, &issue(Subject::Server(&names))?);

    let mut users = String::new();
    for (name, permissions) in USERS {
        let password = password()?;
        users += &format!("user {name} on #{} {permissions}\n", hex(&Sha256::digest(&password)));
        let folders = if name == "backup" { &everywhere[..] } else { &[KEEP] };
        add(folders, &format!("{name}.password"), PRIVATE, &(password + "\n"));
    }
    add(&everywhere, "users.acl", PRIVATE, &users);
    add(&everywhere, "restic.password", PRIVATE, &(password()? + "\n"));
    add(&[KEEP], "admin.env", PRIVATE, &fill(include_str!("init/admin.env"), hosts));
    add(machines, "backup.env", PRIVATE, &fill(include_str!("init/backup.env"), hosts));
    add(machines, "install", PROGRAM, include_str!("init/install"));
    for (host, number) in hosts.iter().zip(1..) {
        let settings = fill(include_str!("init/skink.toml"), hosts).replace("@REPLICA@", &number.to_string());
        add(&[host], "skink.toml", PUBLIC, &settings);
        add(&[host], "replica.pem", PRIVATE, &issue(Subject::Replica(number))?);
    }
    Ok(files)
}
