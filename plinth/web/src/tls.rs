//! The certificates that the HTTP process presents.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio_rustls::TlsAcceptor;

/// A certificate chain and its private key, in PEM.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyedChain {
    pub certificates: String,
    pub key: String,
}

impl KeyedChain {
    /// Reads a chain and its key, and checks that they are usable.
    pub fn read(certificate: &Path, key: &Path) -> Result<KeyedChain> {
        let read = |path: &Path| {
            let bytes = std::fs::read(path).with_context(|| path.display().to_string())?;
            anyhow::Ok(String::from_utf8_lossy(&bytes).into_owned())
        };

        let chain = KeyedChain { certificates: read(certificate)?, key: read(key)? };
        chain.acceptor().with_context(|| {
            format!("cannot use certificate {} with key {}", certificate.display(), key.display())
        })?;

        Ok(chain)
    }

    fn acceptor(&self) -> Result<TlsAcceptor> {
        #[allow(
            deprecated,
            reason = "it lacks post-quantum key exchange, and the other provider needs cmake"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());

        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(self.certificates.as_bytes()).collect();
        let chain = chain.map_err(|e| anyhow!("{e}; expected a PEM certificate"))?;
        anyhow::ensure!(!chain.is_empty(), "no PEM certificate found");

        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes())
            .map_err(|e| anyhow!("{e}; expected a PEM private key without a passphrase"))?;
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, key)?;

        Ok(Arc::new(config).into())
    }
}

/// The SHA-256 fingerprint of the first certificate in `pem`, as browsers show it.
pub fn fingerprint(pem: &str) -> Option<String> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    let octets: Vec<String> = Sha256::digest(der).iter().map(|byte| format!("{byte:02X}")).collect();
    Some(octets.join(":"))
}

/// The certificate for each of the server's addresses.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsIdentity {
    /// For the addresses that are not in `floating`.
    pub node: KeyedChain,
    pub floating: BTreeMap<IpAddr, KeyedChain>,
}

/// A [`TlsIdentity`] that is ready for handshakes.
pub struct TlsAcceptors {
    node: TlsAcceptor,
    floating: BTreeMap<IpAddr, TlsAcceptor>,
}

impl TlsAcceptors {
    pub fn new(identity: &TlsIdentity) -> Result<TlsAcceptors> {
        let floating = identity.floating.iter().map(|(address, chain)| Ok((*address, chain.acceptor()?)));
        Ok(TlsAcceptors { node: identity.node.acceptor()?, floating: floating.collect::<Result<_>>()? })
    }

    /// The acceptor for a connection to this local address.
    pub fn for_address(&self, local: IpAddr) -> TlsAcceptor {
        self.floating.get(&local.to_canonical()).unwrap_or(&self.node).clone()
    }
}
