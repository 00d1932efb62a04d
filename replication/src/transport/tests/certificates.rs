//! Certificates for the transport tests.

use crate::transport::{PeerTls, PeerTlsError, REPLICA_NAME, TlsSource};
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::sync::{Arc, LazyLock};

/// A certificate chain and its private key.
pub(super) type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// A certificate authority.
pub(super) struct Authority(CertifiedIssuer<'static, KeyPair>);

fn authority_parameters(name: &str) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters
}

impl Authority {
    pub(super) fn new(name: &str) -> Authority {
        Authority(CertifiedIssuer::self_signed(authority_parameters(name), KeyPair::generate().unwrap()).unwrap())
    }

    /// Returns the CA of the replicas under test.
    pub(super) fn ours() -> &'static Authority {
        static OURS: LazyLock<Authority> = LazyLock::new(|| Authority::new("ours"));
        &OURS
    }

    /// Returns an intermediate CA that this one has signed.
    pub(super) fn intermediate(&self) -> Authority {
        let (parameters, key) = (authority_parameters("intermediate"), KeyPair::generate().unwrap());
        Authority(CertifiedIssuer::signed_by(parameters, key, &self.0).unwrap())
    }

    pub(super) fn roots(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        roots
    }

    /// Issues a certificate for `name`, after `change` has edited its parameters.
    pub(super) fn issue(&self, name: &str, change: impl FnOnce(&mut CertificateParams)) -> Identity {
        let (mut parameters, key) = (CertificateParams::new([name.to_string()]).unwrap(), KeyPair::generate().unwrap());
        change(&mut parameters);
        (vec![parameters.signed_by(&key, &self.0).unwrap().into(), self.0.der().clone()], key.into())
    }

    /// Returns the configuration of a replica that trusts this CA.
    pub(super) fn trusted_by(&self, (chain, key): Identity) -> Result<PeerTls, PeerTlsError> {
        PeerTls::new(chain, key, self.roots())
    }

    /// Returns the configuration of a new replica of this CA.
    pub(super) fn replica(&self) -> PeerTls {
        self.trusted_by(self.issue(REPLICA_NAME, |_| {})).unwrap()
    }
}

impl TlsSource for Mutex<PeerTls> {
    fn current(&self) -> PeerTls {
        self.lock().clone()
    }
}

/// Returns the transport option for a configuration that never changes.
pub(super) fn source(tls: PeerTls) -> Option<Arc<dyn TlsSource>> {
    Some(Arc::new(Mutex::new(tls)))
}
