//! `skink certs`: creates a cluster's CA, and issues certificates for replicas, the client port and clients.
//!
//! ```text
//! ca.pem            the CA's certificate, for every server and client
//! ca.key            the CA's private key, needed only to issue certificates
//! replica-N.pem     a replica's certificate and key, for peer connections
//! server.pem        the certificate and key for the client port
//! client-NAME.pem   a client's certificate and key
//! ```
//!
//! A certificate shares a file with its key, so that one rename renews both. No file is ever overwritten, and a failed
//! run leaves none behind.

mod authority;

pub(crate) use authority::{Authority, Subject};

use clap::Args;
use rustls::pki_types::ServerName;
use skink_replication::transport::REPLICA_NAME;
use skink_tools::client::secret;
use skink_tools::terminal::report;
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use thiserror::Error;

const CA_CERTIFICATE: &str = "ca.pem";
const CA_KEY: &str = "ca.key";
pub(crate) const PRIVATE: u32 = 0o600;
pub(crate) const PUBLIC: u32 = 0o644;
pub(crate) const DEFAULT_DAYS: u16 = 1825;

/// Arguments of `skink certs`.
#[derive(Debug, Args)]
pub struct CertsArguments {
    /// Directory for the new files, created if it does not exist.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Sign with the CA of an earlier run in this directory [default: the one in --out, created if missing]
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,
    /// Issue certificates for these replicas [default: 1,2,3, unless --host or --client is given]
    #[arg(long, value_name = "N,...", value_delimiter = ',', value_parser = clap::value_parser!(u8).range(1..=15))]
    replica: Vec<u8>,
    /// Issue one certificate for the client port, valid for these host names and IP addresses.
    #[arg(long, value_name = "HOST,...", value_delimiter = ',', value_parser = host)]
    host: Vec<String>,
    /// Issue a client certificate for each of these names.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = client_name)]
    client: Vec<String>,
    /// Days until the new certificates expire.
    #[arg(long, value_name = "N", default_value_t = DEFAULT_DAYS)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=3650))]
    days: u16,
}

/// Why no certificates were issued.
#[derive(Debug, Error)]
pub enum CertsError {
    /// A file would be overwritten.
    #[error(
        "{path} already exists, and nothing was written. To add certificates, name only the new ones with --replica, \
         --host or --client. To renew one, write it to a new directory: skink certs --ca {ca} --out NEW-DIR ..."
    )]
    Exists {
        /// The file.
        path: PathBuf,
        /// The CA's directory.
        ca: PathBuf,
    },
    /// The CA's files are missing or unreadable.
    #[error("cannot read {path}; --ca names the directory in which `skink certs` created ca.pem and ca.key")]
    NoAuthority {
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The CA's files are corrupt or come from another program.
    #[error(
        "ca.pem and ca.key in {0} are not a CA that `skink certs` created, or do not belong together. If you have your \
         own CA, issue the certificates with its tools"
    )]
    ForeignAuthority(PathBuf),
    /// A file or the directory cannot be created.
    #[error("cannot create {path}")]
    Write {
        /// The file or directory.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// Generating a key or signing failed.
    #[error("cannot create a certificate")]
    Signing(#[from] rcgen::Error),
}

/// A file to create.
pub(crate) struct NewFile {
    pub(crate) path: PathBuf,
    pub(crate) text: String,
    pub(crate) mode: u32,
}

/// Parses a name for a server's certificate.
pub(crate) fn host(text: &str) -> Result<String, String> {
    let host = text.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(text).to_ascii_lowercase();
    let host = host.trim_end_matches('.');
    if host == REPLICA_NAME || host.strip_prefix('*').is_some_and(|domain| REPLICA_NAME.ends_with(domain)) {
        return Err("this name is reserved for replicas: use --replica".into());
    }
    // `ServerName` accepts no wildcard, so check the name with an ordinary label in its place.
    match ServerName::try_from(host.replacen("*.", "any.", usize::from(host.starts_with("*.")))) {
        Ok(_) => Ok(host.to_string()),
        Err(_) => Err("expected a host name or an IP address, without a port".into()),
    }
}

fn client_name(name: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    match (1..=64).contains(&name.len()) && name.chars().all(is_allowed) {
        true => Ok(name.to_string()),
        false => Err("expected 1 to 64 letters, digits or characters of -_.@".into()),
    }
}

/// Issues the certificates, and prints what each file is for.
///
/// # Errors
/// Fails if the CA is unusable, or a file exists or cannot be written.
pub fn run(arguments: &CertsArguments) -> Result<ExitCode, CertsError> {
    let (files, purposes): (Vec<_>, Vec<_>) = issue(arguments)?.into_iter().unzip();
    if let Some(file) = files.iter().find(|file| exists(&file.path)) {
        let ca = arguments.ca.as_ref().unwrap_or(&arguments.out).clone();
        return Err(CertsError::Exists { path: file.path.clone(), ca });
    }
    write_all(&files)?;
    let paths = || files.iter().map(|file| file.path.display().to_string());
    let width = paths().map(|path| path.chars().count()).max().unwrap_or_default();
    let lines = paths().zip(purposes).map(|(path, purpose)| format!("{path:width$}  {purpose}\n"));
    let lines: String = lines.collect();
    Ok(report::output(&format!("{lines}The new certificates are valid for {} days.\n", arguments.days)))
}

/// Returns whether the name is taken, even if only by a dangling link.
pub(crate) fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Loads or creates the CA, and returns all files to write, each with what the user does with it.
fn issue(arguments: &CertsArguments) -> Result<Vec<(NewFile, String)>, CertsError> {
    let out = &arguments.out;
    let new_file = |name: &str, text, mode, purpose| (NewFile { path: out.join(name), text, mode }, purpose);
    let mut files = Vec::new();
    let authority = match &arguments.ca {
        Some(folder) => open_authority(folder)?,
        None if exists(&out.join(CA_KEY)) || exists(&out.join(CA_CERTIFICATE)) => open_authority(out)?,
        None => {
            let authority = Authority::create()?;
            let purpose = "signs certificates: keep it safe, and off the servers".into();
            files.push(new_file(CA_KEY, authority.key_pem(), PRIVATE, purpose));
            authority
        }
    };
    if !read_pem(&out.join(CA_CERTIFICATE)).is_ok_and(|found| found == authority.certificate_pem()) {
        let purpose = "for every replica, next to its certificate, and for clients: --tls-ca".into();
        files.push(new_file(CA_CERTIFICATE, authority.certificate_pem().into(), PUBLIC, purpose));
    }
    for subject in subjects(arguments) {
        let (name, purpose) = match subject {
            Subject::Replica(number) => {
                (format!("replica-{number}.pem"), format!("for replica {number}: skink serve --peer-cert"))
            }
            Subject::Server(_) => ("server.pem".into(), "for the client port: skink serve --tls-cert".into()),
            Subject::Client(name) => (format!("client-{name}.pem"), format!("for {name}: skink shell --tls-cert")),
        };
        files.push(new_file(&name, authority.issue(subject, arguments.days)?, PRIVATE, purpose));
    }
    Ok(files)
}

fn subjects(arguments: &CertsArguments) -> Vec<Subject<'_>> {
    let replicas = BTreeSet::from_iter(&arguments.replica).into_iter().map(|number| Subject::Replica(*number));
    let server = (!arguments.host.is_empty()).then_some(Subject::Server(&arguments.host));
    let clients = BTreeSet::from_iter(&arguments.client).into_iter().map(|name| Subject::Client(name));
    let subjects: Vec<Subject<'_>> = replicas.chain(server).chain(clients).collect();
    if subjects.is_empty() { (1..=3).map(Subject::Replica).collect() } else { subjects }
}

fn open_authority(folder: &Path) -> Result<Authority, CertsError> {
    let read = |name| {
        let path = folder.join(name);
        read_pem(&path).map_err(|source| CertsError::NoAuthority { path, source })
    };
    Authority::open(read(CA_CERTIFICATE)?, &read(CA_KEY)?).ok_or_else(|| CertsError::ForeignAuthority(folder.into()))
}

fn read_pem(path: &Path) -> io::Result<String> {
    String::from_utf8(secret::read_text(path)?).map_err(io::Error::other)
}

/// Creates all files durably, or none. Their folders are private if they are new.
pub(crate) fn write_all(files: &[NewFile]) -> Result<(), CertsError> {
    let failed = |path: &Path, source| CertsError::Write { path: path.into(), source };
    let folders = BTreeSet::from_iter(files.iter().filter_map(|file| file.path.parent()));
    for folder in &folders {
        DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(|error| failed(folder, error))?;
    }
    let mut created = Vec::new();
    let written = files.iter().try_for_each(|NewFile { path, text, mode }| {
        let file = OpenOptions::new().write(true).create_new(true).mode(*mode).open(path);
        let mut file = file.map_err(|error| failed(path, error))?;
        created.push(path);
        file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(|error| failed(path, error))
    });
    let sync = |folder| File::open(folder).and_then(|folder| folder.sync_all()).map_err(|error| failed(folder, error));
    // The first error is the one to report, even if the cleanup fails too.
    let written = written.and_then(|()| folders.into_iter().try_for_each(sync));
    written.inspect_err(|_| created.iter().for_each(|path| drop(fs::remove_file(path))))
}
