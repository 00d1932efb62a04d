//! The client's side of TLS: which servers to trust, for the shell and for a server that polls other shards.

use super::tls::{Certificate, CertificateError, read_authorities, read_certificates, read_identity, unreadable};
use crate::util::hot_reload::FileContents;
use skink_replication::transport::cryptography;
use std::path::PathBuf;
use std::sync::Arc;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{VerifierBuilderError, WebPkiServerVerifier};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{self, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

/// Accepts the listed certificates themselves, and any certificate that they signed. The exact match is needed because
/// `openssl req -x509` marks self-signed certificates as CAs, which WebPKI rejects as server certificates.
#[derive(Debug)]
pub struct Trusted {
    named: Vec<CertificateDer<'static>>,
    authorities: Arc<WebPkiServerVerifier>,
}

impl Trusted {
    /// Trusts the `named` certificates, and those that `authorities` have signed.
    ///
    /// # Errors
    /// There is no authority.
    pub fn new(named: Vec<CertificateDer<'static>>, authorities: RootCertStore) -> Result<Self, VerifierBuilderError> {
        let authorities = WebPkiServerVerifier::builder_with_provider(Arc::new(authorities), cryptography()).build()?;
        Ok(Trusted { named, authorities })
    }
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

/// Reads the file of `--shard-ca`, and that of `--shard-cert` if there is a second path.
pub(crate) fn read_shard_config(paths: &[PathBuf], files: &mut FileContents) -> Result<ClientConfig, CertificateError> {
    let (ca, flag) = (&paths[0], "--shard-ca");
    let named = read_certificates(files, ca).map_err(unreadable("CA certificate", flag, ca))?;
    let trusted = Trusted::new(named, read_authorities(files, ca, flag)?).expect("there is a CA");
    let builder = ClientConfig::builder_with_provider(cryptography()).with_safe_default_protocol_versions();
    let builder = builder.expect("the provider has these versions");
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(trusted));
    let Some(own) = paths.get(1) else { return Ok(builder.with_no_client_auth()) };
    let (chain, key) = read_identity(files, own, own, ["--shard-cert"; 2])?;
    let files = Certificate { chain: own.clone(), key: own.clone() };
    builder.with_client_auth_cert(chain, key).map_err(|source| CertificateError::Unusable { files, source })
}
