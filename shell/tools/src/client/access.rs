//! Client authentication and verification of the server's TLS certificate.

use super::past::Past;
use super::servers::Endpoint;
use crate::client::secret::{self, SecretError};
use clap::Args;
use rustls::client::Resumption;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use skink_commands::key::Space;
use skink_protocol::trust::Trusted;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use thiserror::Error;

/// User, password and TLS options shared by the client subcommands.
#[derive(Debug, Clone, Default, Args)]
pub struct AccessArguments {
    /// User to authenticate as [default: default]
    #[arg(long, global = true, value_name = "NAME", env = "SKINK_USER")]
    pub user: Option<String>,
    /// File whose first line is the client password.
    #[arg(long, global = true, value_name = "FILE", env = "SKINK_PASSWORD_FILE")]
    pub password_file: Option<PathBuf>,
    /// Connect with TLS, trusting the server or CA certificates in this PEM file.
    #[arg(long, global = true, value_name = "FILE", env = "SKINK_TLS_CA")]
    pub tls_ca: Option<PathBuf>,
    /// Connect with TLS, presenting the client certificate in this PEM file.
    #[arg(long, global = true, value_name = "FILE", env = "SKINK_TLS_CLIENT_CERT")]
    pub tls_cert: Option<PathBuf>,
    /// Private key of the client certificate [default: the certificate file]
    #[arg(long, global = true, value_name = "FILE", env = "SKINK_TLS_CLIENT_KEY", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,
}

/// An error in the connection options, or in loading the password or certificates.
#[derive(Debug, Error)]
pub enum AccessError {
    /// The password file is unreadable or invalid.
    #[error(transparent)]
    Password(#[from] SecretError),
    /// The certificate file is unreadable or invalid.
    #[error("cannot load certificates from {path}: {what}")]
    Certificates {
        /// The certificate file.
        path: PathBuf,
        /// The reason.
        what: String,
    },
    /// The client's private key is unreadable, or does not belong to its certificate.
    #[error("cannot use the private key in {path}: {what}; --tls-key names the file with the key of --tls-cert")]
    Key {
        /// The key file.
        path: PathBuf,
        /// The reason.
        what: String,
    },
    /// TLS was requested without `--tls-ca`, and the system's certificates are unusable.
    #[error("cannot load the system's root certificates ({0}); name the certificates to trust with --tls-ca")]
    SystemRoots(String),
    /// The URL names a database, but the subcommand cannot be limited to one.
    #[error("this command applies to all databases; remove /{0} from the URL")]
    Database(Space),
}

/// A client's user, password, TLS configuration and database.
#[derive(Debug, Clone, Default)]
pub struct Access {
    user: Option<Vec<u8>>,
    password: Option<Arc<secret::Line>>,
    pub(super) encryption: Option<Arc<ClientConfig>>,
    pub(super) database: Space,
    /// The restore point to read, if not the present.
    pub(super) past: Option<Arc<Past>>,
}

impl Access {
    /// Loads the files named in `arguments`, for connections to `server`.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub(super) fn read(arguments: &AccessArguments, server: &Endpoint) -> Result<Access, AccessError> {
        let user = server.user.clone().or_else(|| arguments.user.clone().map(String::into_bytes));
        let password = match &server.password {
            Some(password) => Some(password.clone()),
            None => arguments.password_file.as_deref().map(secret::read_line).transpose()?,
        };
        let needs_tls = server.needs_tls || arguments.tls_ca.is_some() || arguments.tls_cert.is_some();
        let encryption = needs_tls.then(|| trust(arguments)).transpose()?;
        let database = server.database.unwrap_or_default();
        Ok(Access {
            user,
            password: password.map(Arc::new),
            encryption: encryption.map(Arc::new),
            database,
            past: None,
        })
    }

    pub(super) fn log_in(&mut self, user: &[u8], password: &[u8]) {
        self.user = Some(user.to_vec());
        self.password = Some(Arc::new(secret::Line::new(password.to_vec())));
    }

    pub(super) fn log_out(&mut self) {
        (self.user, self.password) = (None, None);
    }

    /// Returns the `HELLO` request that opens a connection. A user without a password accepts the empty one.
    pub(super) fn hello_request(&self) -> Vec<&[u8]> {
        match (self.user.as_deref(), self.password.as_deref().map(secret::Line::reveal)) {
            (None, None) => vec![b"HELLO", b"3"],
            (user, password) => vec![b"HELLO", b"3", b"AUTH", user.unwrap_or(b"default"), password.unwrap_or_default()],
        }
    }

    pub(super) fn has_password(&self) -> bool {
        self.password.is_some()
    }
}

/// Builds a TLS configuration that trusts the certificates of `--tls-ca`, or else the system's, and presents
/// `--tls-cert`.
fn trust(arguments: &AccessArguments) -> Result<ClientConfig, AccessError> {
    let wrong = |what: &dyn Display| match &arguments.tls_ca {
        Some(path) => AccessError::Certificates { path: path.clone(), what: what.to_string() },
        None => AccessError::SystemRoots(what.to_string()),
    };
    let listed = arguments.tls_ca.as_deref().map(read_certificates).transpose()?.unwrap_or_default();
    let mut authorities = RootCertStore::empty();
    for certificate in &listed {
        authorities.add(certificate.clone()).map_err(|error| wrong(&error))?;
    }
    if listed.is_empty() {
        authorities.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    let trusted = Trusted::new(listed, authorities).map_err(|error| wrong(&error))?;
    let builder = ClientConfig::builder_with_provider(skink_protocol::trust::cryptography())
        .with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| wrong(&error))?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(trusted));
    let mut config = match &arguments.tls_cert {
        None => builder.with_no_client_auth(),
        Some(certificate) => {
            let (chain, key_file) =
                (read_certificates(certificate)?, arguments.tls_key.as_ref().unwrap_or(certificate));
            let wrong_key = |what: &dyn Display| AccessError::Key { path: key_file.clone(), what: what.to_string() };
            let text = secret::read_text(key_file).map_err(|error| wrong_key(&error))?;
            let key = PrivateKeyDer::from_pem_slice(&text).map_err(|error| wrong_key(&error))?;
            builder.with_client_auth_cert(chain, key).map_err(|error| wrong_key(&error))?
        }
    };
    // A resumed session verifies no certificate, so it would outlive one that expires.
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Reads a PEM file with at least one certificate.
fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, AccessError> {
    let wrong = |what: String| AccessError::Certificates { path: path.to_path_buf(), what };
    let text = secret::read_text(path).map_err(|error| wrong(error.to_string()))?;
    match CertificateDer::pem_slice_iter(&text).collect::<Result<Vec<_>, pem::Error>>() {
        Ok(certificates) if certificates.is_empty() => Err(wrong("the file contains no certificate".into())),
        read => read.map_err(|error| wrong(error.to_string())),
    }
}

/// Returns the name that the certificate of the server at `HOST:PORT` must match.
pub(super) fn name_of(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    ServerName::try_from(host.to_string()).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::{Access, AccessArguments, Endpoint, name_of};

    #[test]
    fn server_name_is_host_or_ip() {
        let name = |address| name_of(address).map(|name| name.to_str().into_owned()).ok();
        assert_eq!(name("skink-1.example:7379").as_deref(), Some("skink-1.example"));
        assert_eq!(name("10.0.0.1:7379").as_deref(), Some("10.0.0.1"));
        assert_eq!(name("[::1]:7379").as_deref(), Some("::1"));
        assert_eq!(name("not a name:1"), None);
    }

    #[test]
    fn password_is_first_line_of_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("passwords");
        std::fs::write(&path, "\n the first password \nthe second password\n").unwrap();
        let read = |arguments| Access::read(&arguments, &Endpoint::default());
        let access = read(AccessArguments { password_file: Some(path.clone()), ..Default::default() }).unwrap();
        assert_eq!(access.hello_request().last(), Some(&b"the first password".as_slice()));
        assert!(!format!("{access:?}").contains("the first"));
        let error = read(AccessArguments { tls_ca: Some(path), ..Default::default() }).unwrap_err();
        assert!(error.to_string().contains("contains no certificate"), "{error}");
    }
}
