//! A cluster's certificate authority (CA). All keys are ECDSA P-256, which is fast and which every TLS client supports.

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, DnType, Error, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use skink_replication::transport::{PeerTls, REPLICA_NAME};
use time::{Duration, OffsetDateTime};

/// The CA's lifetime. It outlasts several generations of certificates.
const CA_DAYS: u16 = 30 * 365;

/// Whom a certificate identifies.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Subject<'a> {
    /// A member of the cluster. The number is only a label.
    Replica(u8),
    /// The client port of servers with these host names and IP addresses.
    Server(&'a [String]),
    /// A client with this name.
    Client(&'a str),
}

/// A CA's certificate and private key.
pub(crate) struct Authority {
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Creates a CA with a new key.
    pub(crate) fn create() -> Result<Authority, Error> {
        let key = new_key()?;
        let parameters = authority_parameters(&key);
        Ok(Authority { certificate: parameters.self_signed(&key)?.pem(), issuer: Issuer::new(parameters, key) })
    }

    /// Restores a CA from the PEM of its certificate and key. Returns `None` unless replicas that trust the certificate
    /// would accept what the key signs.
    pub(super) fn open(certificate: String, key: &str) -> Option<Authority> {
        let key = KeyPair::from_pem(key).ok()?;
        let authority = Authority { certificate, issuer: Issuer::new(authority_parameters(&key), key) };
        let mut trusted = RootCertStore::empty();
        trusted.add_parsable_certificates(CertificateDer::pem_slice_iter(authority.certificate.as_bytes()).flatten());
        let sample = authority.issue(Subject::Replica(1), 1).ok()?.into_bytes();
        let chain = vec![CertificateDer::from_pem_slice(&sample).ok()?];
        PeerTls::new(chain, PrivateKeyDer::from_pem_slice(&sample).ok()?, trusted).is_ok().then_some(authority)
    }

    pub(crate) fn certificate_pem(&self) -> &str {
        &self.certificate
    }

    pub(crate) fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Returns the PEM of a new certificate that is valid for `days`, followed by its private key.
    pub(crate) fn issue(&self, subject: Subject<'_>, days: u16) -> Result<String, Error> {
        let (common_name, names, usages) = match subject {
            Subject::Replica(number) => {
                (format!("Skink replica {number}"), vec![REPLICA_NAME.to_string()], vec![ServerAuth, ClientAuth])
            }
            Subject::Server(hosts) => ("Skink server".to_string(), hosts.to_vec(), vec![ServerAuth]),
            Subject::Client(name) => (name.to_string(), Vec::new(), vec![ClientAuth]),
        };
        let mut parameters = named_and_dated(CertificateParams::new(names)?, common_name, days);
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = usages;
        parameters.use_authority_key_identifier_extension = true;
        let key = new_key()?;
        Ok(parameters.signed_by(&key, &self.issuer)?.pem() + &key.serialize_pem())
    }
}

/// Generates a P-256 key. The default of `rcgen` is P-384, whose slow handshakes delay a restarted replica's first
/// answer.
fn new_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// The CA's name is derived from its key. It thus differs between clusters, and signing needs no certificate parser.
fn authority_parameters(key: &KeyPair) -> CertificateParams {
    let id: String = key.public_key_raw().iter().rev().take(8).map(|byte| format!("{byte:02x}")).collect();
    let mut parameters = named_and_dated(CertificateParams::default(), format!("Skink CA {id}"), CA_DAYS);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters
}

fn named_and_dated(mut parameters: CertificateParams, common_name: String, days: u16) -> CertificateParams {
    let now = OffsetDateTime::now_utc();
    parameters.distinguished_name.push(DnType::CommonName, common_name);
    // Start a day early, for machines whose clocks are behind.
    parameters.not_before = now - Duration::DAY;
    parameters.not_after = now + Duration::days(days.into());
    parameters
}
