//! The client's side of TLS: which servers to trust, for the shell and for a server that polls other shards.

use super::tls::{Certificate, CertificateError, read_authorities, read_certificates, read_identity, unreadable};
use crate::util::hot_reload::FileContents;
use skink_replication::transport::cryptography;
use std::path::PathBuf;
use std::sync::Arc;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{Resumption, VerifierBuilderError, WebPkiServerVerifier, verify_server_name};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    self, CertificateError as Defect, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};
use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der::Decode;

/// Accepts the listed certificates themselves, and any certificate that they signed. The exact match is needed because
/// `openssl req -x509` marks self-signed certificates as CAs, which WebPKI rejects as server certificates.
/// Either way, the server's certificate must be within its validity period and valid for the server's name.
#[derive(Debug)]
pub struct Trusted {
    listed: Vec<CertificateDer<'static>>,
    authorities: Arc<WebPkiServerVerifier>,
}

impl Trusted {
    /// Trusts the `listed` certificates, and those that `authorities` have signed.
    ///
    /// # Errors
    /// There is no authority.
    pub fn new(listed: Vec<CertificateDer<'static>>, authorities: RootCertStore) -> Result<Self, VerifierBuilderError> {
        let authorities = WebPkiServerVerifier::builder_with_provider(Arc::new(authorities), cryptography()).build()?;
        Ok(Trusted { listed, authorities })
    }

    /// Says what to do about a server's certificate that was refused. `flag` names the file of trusted certificates.
    pub fn advice(defect: &Defect, flag: &str) -> String {
        match defect {
            Defect::Expired | Defect::ExpiredContext { .. } => {
                format!("renew the server's certificate, also in {flag} if it is listed there, or correct the clock")
            }
            Defect::NotValidYet | Defect::NotValidYetContext { .. } => {
                "check the clocks of this machine and of the one that issued the certificate".into()
            }
            Defect::NotValidForName | Defect::NotValidForNameContext { .. } => {
                "connect with a name that the certificate has, or issue one for this name with `skink certs --host`"
                    .into()
            }
            _ => format!("{flag} must name the server's certificate, or that of the authority that signed it"),
        }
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
        if self.listed.contains(certificate) {
            return verify_listed(certificate, name, now).map(|()| ServerCertVerified::assertion());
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

/// Checks the dates and the name of a certificate that needs no issuer, because it is listed itself.
fn verify_listed(certificate: &CertificateDer<'_>, name: &ServerName<'_>, time: UnixTime) -> Result<(), rustls::Error> {
    let parsed = CertificateInner::<Raw>::from_der(certificate).map_err(|_| Defect::BadEncoding)?;
    let (validity, subject) = (parsed.tbs_certificate().validity(), parsed.tbs_certificate().subject());
    let [not_before, not_after] =
        [validity.not_before, validity.not_after].map(|date| UnixTime::since_unix_epoch(date.to_unix_duration()));
    if time < not_before {
        return Err(Defect::NotValidYetContext { time, not_before }.into());
    }
    if time > not_after {
        return Err(Defect::ExpiredContext { time, not_after }.into());
    }
    match verify_server_name(&ParsedCertificate::try_from(certificate)?, name) {
        // By default, `openssl req -x509` adds no alternative names. OpenSSL's clients then use the common name too.
        Err(rustls::Error::InvalidCertificate(Defect::NotValidForNameContext { expected, presented }))
            if presented.is_empty() =>
        {
            match subject.common_name().map_err(|_| Defect::BadEncoding)?.map(String::from) {
                Some(common_name) if common_name.eq_ignore_ascii_case(&name.to_str()) => Ok(()),
                other => {
                    let presented = other.iter().map(|common_name| format!("CommonName({common_name:?})")).collect();
                    Err(Defect::NotValidForNameContext { expected, presented }.into())
                }
            }
        }
        result => result,
    }
}

/// Reads the file of `--shard-ca`, and that of `--shard-cert` if there is a second path.
pub(crate) fn read_shard_config(paths: &[PathBuf], files: &mut FileContents) -> Result<ClientConfig, CertificateError> {
    let (ca, flag) = (&paths[0], "--shard-ca");
    let listed = read_certificates(files, ca).map_err(unreadable("CA certificate", flag, ca))?;
    let trusted = Trusted::new(listed, read_authorities(files, ca, flag)?).expect("there is a CA");
    let builder = ClientConfig::builder_with_provider(cryptography()).with_safe_default_protocol_versions();
    let builder = builder.expect("the provider has these versions");
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(trusted));
    let mut config = match paths.get(1) {
        None => builder.with_no_client_auth(),
        Some(own) => {
            let (chain, key) = read_identity(files, own, own, ["--shard-cert"; 2])?;
            let files = Certificate { chain: own.clone(), key: own.clone() };
            builder.with_client_auth_cert(chain, key).map_err(|source| CertificateError::Unusable { files, source })?
        }
    };
    // A resumed session verifies no certificate, so it would outlive one that expires.
    config.resumption = Resumption::disabled();
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::{Arc, Certificate, ClientConfig, Defect, FileContents, Resumption, read_shard_config, rustls};
    use crate::net::tls::Tls;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};
    use rustls::{ClientConnection, Connection, HandshakeKind, ServerConnection};
    use tempfile::NamedTempFile;

    /// Returns a file with a self-signed certificate and its key.
    fn self_signed(name: &str, last_year: i32) -> NamedTempFile {
        let (mut parameters, key) = (CertificateParams::new([name.into()]).unwrap(), KeyPair::generate().unwrap());
        parameters.not_after = date_time_ymd(last_year, 12, 31);
        let file = NamedTempFile::new().unwrap();
        std::fs::write(&file, parameters.self_signed(&key).unwrap().pem() + &key.serialize_pem()).unwrap();
        file
    }

    /// Returns a shard's client and a server that both present and trust the certificate in `file`.
    fn ends(file: &NamedTempFile, verifies_clients: bool) -> (ClientConfig, Tls) {
        let path = || file.path().to_path_buf();
        let client = read_shard_config(&[path(), path()], &mut FileContents::default()).unwrap();
        (client, Tls::open(Certificate { chain: path(), key: path() }, verifies_clients.then(path), None).unwrap())
    }

    fn handshake(client: &ClientConfig, server: &Tls) -> Result<HandshakeKind, rustls::Error> {
        let client = ClientConnection::new(Arc::new(client.clone()), "localhost".try_into().unwrap())?;
        let (mut from, mut to) = (Connection::from(client), Connection::from(ServerConnection::new(server.get())?));
        while from.wants_write() {
            let mut bytes = Vec::new();
            from.write_tls(&mut bytes).unwrap();
            assert_eq!(to.read_tls(&mut &bytes[..]).unwrap(), bytes.len());
            to.process_new_packets()?;
            std::mem::swap(&mut from, &mut to);
        }
        Ok(from.handshake_kind().unwrap())
    }

    #[test]
    fn shard_ca_checks_dates_and_name_of_listed_certificate() {
        let defect = |name, last_year| {
            let (client, server) = ends(&self_signed(name, last_year), false);
            match handshake(&client, &server) {
                Err(rustls::Error::InvalidCertificate(defect)) => defect,
                other => panic!("{name} until {last_year}: {other:?}"),
            }
        };
        assert!(matches!(defect("localhost", 2001), Defect::ExpiredContext { .. }));
        assert!(matches!(defect("elsewhere.example", 4000), Defect::NotValidForNameContext { .. }));
    }

    #[test]
    fn certificates_are_verified_on_every_connection() {
        let file = self_signed("localhost", 4000);
        let second_handshake = |client_resumes, verifies_clients| {
            let (mut client, server) = ends(&file, verifies_clients);
            if client_resumes {
                client.resumption = Resumption::default();
            }
            assert_eq!(handshake(&client, &server), Ok(HandshakeKind::Full));
            handshake(&client, &server).unwrap()
        };
        assert_eq!(second_handshake(false, false), HandshakeKind::Full, "a shard verifies the server");
        assert_eq!(second_handshake(true, true), HandshakeKind::Full, "the server verifies a client");
        assert_eq!(second_handshake(true, false), HandshakeKind::Resumed, "other clients may resume");
    }
}
