//! Client authentication and verification of the server's TLS certificate.

use crate::secret::{self, SecretError};
use clap::Args;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use thiserror::Error;

/// Password and TLS options shared by the client subcommands.
#[derive(Debug, Clone, Default, Args)]
pub struct AccessArguments {
    /// File whose first line is the client password.
    #[arg(long, global = true, value_name = "FILE", env = "SKINK_PASSWORD_FILE")]
    pub password_file: Option<PathBuf>,
    /// Connect with TLS, trusting the server or CA certificates in this PEM file.
    #[arg(long, global = true, value_name = "FILE", env = "SKINK_TLS_CA")]
    pub tls_ca: Option<PathBuf>,
}

/// An error in loading the password or certificates.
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
}

/// A client's password and TLS configuration.
#[derive(Debug, Clone, Default)]
pub struct Access {
    password: Option<Arc<secret::Line>>,
    pub(super) encryption: Option<Arc<ClientConfig>>,
}

impl Access {
    /// Loads the files named in `arguments`.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn read(arguments: &AccessArguments) -> Result<Access, AccessError> {
        let password = arguments.password_file.as_deref().map(secret::read_line).transpose()?;
        let encryption = arguments.tls_ca.clone().map(trust).transpose()?;
        Ok(Access { password: password.map(Arc::new), encryption: encryption.map(Arc::new) })
    }

    /// Returns the `HELLO` request that opens a connection.
    pub(super) fn hello_request(&self) -> Vec<&[u8]> {
        match &self.password {
            None => vec![b"HELLO", b"3"],
            Some(password) => vec![b"HELLO", b"3", b"AUTH", b"default", password.reveal()],
        }
    }

    pub(super) fn has_password(&self) -> bool {
        self.password.is_some()
    }
}

/// Builds a TLS configuration that trusts the certificates in `path`.
fn trust(path: PathBuf) -> Result<ClientConfig, AccessError> {
    let wrong = |what: &dyn Display| AccessError::Certificates { path: path.clone(), what: what.to_string() };
    let read = CertificateDer::pem_file_iter(&path).and_then(Iterator::collect::<Result<Vec<_>, pem::Error>>);
    let named = read.map_err(|error| wrong(&error))?;
    if named.is_empty() {
        return Err(wrong(&"the file contains no certificate"));
    }
    let mut authorities = RootCertStore::empty();
    for certificate in &named {
        authorities.add(certificate.clone()).map_err(|error| wrong(&error))?;
    }
    let provider = skink_server::cryptography();
    let authorities = WebPkiServerVerifier::builder_with_provider(Arc::new(authorities), Arc::clone(&provider)).build();
    let trusted = Trusted { named, authorities: authorities.map_err(|error| wrong(&error))? };
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| wrong(&error))?;
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(trusted)).with_no_client_auth())
}

/// Accepts the listed certificates themselves, and any certificate that they signed. The exact match is needed because
/// `openssl req -x509` marks self-signed certificates as CAs, which WebPKI rejects as server certificates.
#[derive(Debug)]
struct Trusted {
    named: Vec<CertificateDer<'static>>,
    authorities: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for Trusted {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.named.contains(certificate) {
            return Ok(ServerCertVerified::assertion());
        }
        self.authorities.verify_server_cert(certificate, between, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.authorities.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.authorities.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.authorities.supported_verify_schemes()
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
    use super::{Access, AccessArguments, name_of};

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
        let access = Access::read(&AccessArguments { password_file: Some(path.clone()), tls_ca: None }).unwrap();
        assert_eq!(access.hello_request().last(), Some(&b"the first password".as_slice()));
        assert!(!format!("{access:?}").contains("the first"));
        let error = Access::read(&AccessArguments { password_file: None, tls_ca: Some(path) }).unwrap_err();
        assert!(error.to_string().contains("contains no certificate"), "{error}");
    }
}
