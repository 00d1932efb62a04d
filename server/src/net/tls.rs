//! TLS for client connections. The certificate can be renewed without a restart.

use crate::hot_reload::HotReloaded;
use std::path::PathBuf;
use std::sync::Arc;
use thiserror::Error;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{self, ServerConfig};
use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der::Decode;

/// The end of a certificate's validity.
pub(crate) type NotAfter = x509_cert::der::DateTime;

/// The PEM files of the server's TLS certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The server certificate, followed by any intermediate certificates.
    pub chain: PathBuf,
    /// Its private key; may be the same file.
    pub key: PathBuf,
}

/// An error in loading the TLS certificate.
#[derive(Debug, Error)]
pub enum CertificateError {
    /// A file is unreadable or does not contain the expected item.
    #[error(
        "cannot read the {what} in {path}: {source}; --tls-cert names the file with the certificate, --tls-key that with its key"
    )]
    Unreadable {
        /// The expected item: the certificate or the private key.
        what: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The underlying error.
        source: pem::Error,
    },
    /// The certificate and key are invalid or do not match.
    #[error("the certificate in {} cannot be used with the private key in {}: {source}", .files.chain.display(), .files.key.display())]
    Unusable {
        /// The paths of the files.
        files: Certificate,
        /// The underlying error.
        source: rustls::Error,
    },
}

/// The parsed contents of the certificate files.
#[derive(Debug)]
struct Loaded {
    config: Arc<ServerConfig>,
    not_after: Option<NotAfter>,
}

/// The current TLS configuration, reloaded when its files change.
#[derive(Debug)]
pub(crate) struct Tls(HotReloaded<Loaded, CertificateError>);

impl Tls {
    /// Reads the certificate.
    ///
    /// # Errors
    /// The certificate or key is unreadable or invalid.
    pub(crate) fn open(files: Certificate) -> Result<Tls, CertificateError> {
        HotReloaded::open(vec![files.chain, files.key], read).map(Tls)
    }

    /// Returns the configuration to use for a new connection.
    pub(crate) fn get(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.0.get().config)
    }

    /// The earliest expiry in the certificate chain, if it could be parsed.
    pub(crate) fn not_after(&self) -> Option<NotAfter> {
        self.0.get().not_after
    }

    /// Reads the files again, and logs the outcome.
    pub(crate) fn reload(&self) {
        self.0.reload();
    }
}

/// Returns the TLS crypto provider for servers and clients.
#[expect(deprecated, reason = "aws-lc offers post-quantum key exchange, but adds a minute to the build")]
pub fn cryptography() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Clients may accept a certificate that the parser does not, so a failure only costs the expiry alarm.
fn not_after(certificate: &CertificateDer<'_>) -> Option<NotAfter> {
    let parsed = CertificateInner::<Raw>::from_der(certificate)
        .inspect_err(|error| tracing::warn!("cannot parse a certificate, so its expiry is not monitored: {error}"));
    Some(parsed.ok()?.tbs_certificate().validity().not_after.to_date_time())
}

fn read(paths: &[PathBuf]) -> Result<Loaded, CertificateError> {
    let [chain, key] = paths else { unreachable!("there are two files") };
    let unreadable = |what, path: &PathBuf| {
        let path = path.clone();
        move |source| CertificateError::Unreadable { what, path, source }
    };
    let certificates = CertificateDer::pem_file_iter(chain)
        .and_then(Iterator::collect::<Result<Vec<_>, _>>)
        .and_then(|found| if found.is_empty() { Err(pem::Error::NoItemsFound) } else { Ok(found) })
        .map_err(unreadable("certificate", chain))?;
    let private = PrivateKeyDer::from_pem_file(key).map_err(unreadable("private key", key))?;
    let not_after = certificates.iter().filter_map(not_after).min();
    let config = ServerConfig::builder_with_provider(cryptography())
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(certificates, private));
    let files = || Certificate { chain: chain.clone(), key: key.clone() };
    let config = config.map_err(|source| CertificateError::Unusable { files: files(), source })?;
    Ok(Loaded { config: Arc::new(config), not_after })
}

#[cfg(test)]
mod tests {
    use super::{Certificate, CertificateError, Tls};
    use crate::hot_reload::replace;

    #[test]
    fn certificate_requires_matching_key() {
        let folder = tempfile::tempdir().unwrap();
        let files = Certificate { chain: folder.path().join("chain"), key: folder.path().join("key") };
        assert!(matches!(Tls::open(files.clone()), Err(CertificateError::Unreadable { what: "certificate", .. })));
        let made = rcgen::generate_simple_self_signed(["localhost".to_string()]).unwrap();
        let other = rcgen::generate_simple_self_signed(["localhost".to_string()]).unwrap();
        replace(&files.chain, &made.cert.pem());
        replace(&files.key, &made.cert.pem());
        assert!(matches!(Tls::open(files.clone()), Err(CertificateError::Unreadable { what: "private key", .. })));
        replace(&files.key, &other.signing_key.serialize_pem());
        assert!(matches!(Tls::open(files.clone()), Err(CertificateError::Unusable { .. })));
        replace(&files.key, &made.signing_key.serialize_pem());
        let encryption = Tls::open(files.clone()).unwrap();
        // The certificate is replaced before its key. The old pair stays in use until both match.
        let before = encryption.get();
        replace(&files.chain, &other.cert.pem());
        assert!(std::sync::Arc::ptr_eq(&before, &encryption.get()));
        replace(&files.key, &other.signing_key.serialize_pem());
        assert!(!std::sync::Arc::ptr_eq(&before, &encryption.get()));
    }
}
