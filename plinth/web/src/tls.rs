//! The certificates that the HTTP process presents.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio_rustls::TlsAcceptor;

#[allow(deprecated, reason = "it lacks post-quantum key exchange, and the other provider needs cmake")]
fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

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
        chain.certified_key().with_context(|| {
            format!("cannot use certificate {} with key {}", certificate.display(), key.display())
        })?;

        Ok(chain)
    }

    fn certified_key(&self) -> Result<Arc<CertifiedKey>> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(self.certificates.as_bytes()).collect();
        let chain = chain.map_err(|e| anyhow!("{e}; expected a PEM certificate"))?;
        anyhow::ensure!(!chain.is_empty(), "no PEM certificate found");

        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes())
            .map_err(|e| anyhow!("{e}; expected a PEM private key without a passphrase"))?;
        Ok(Arc::new(CertifiedKey::from_der(chain, key, &provider())?))
    }
}

/// The SHA-256 fingerprint of the first certificate in `pem`, as browsers show it.
pub fn fingerprint(pem: &str) -> Option<String> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    let octets: Vec<String> = Sha256::digest(der).iter().map(|byte| format!("{byte:02X}")).collect();
    Some(octets.join(":"))
}

/// The certificate for each of the server's names and addresses.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsIdentity {
    pub default: KeyedChain,
    /// The first chain that lists a name is presented for it.
    pub named: Vec<(BTreeSet<String>, KeyedChain)>,
}

impl TlsIdentity {
    pub fn chain_for(&self, name: &str) -> &KeyedChain {
        self.named.iter().find(|(names, _)| names.contains(name)).map_or(&self.default, |(_, chain)| chain)
    }
}

/// Selects the certificate for the name that the client asks for. Clients do not send addresses (RFC 6066 3).
#[derive(Debug)]
struct CertificateSelector {
    by_name: Arc<BTreeMap<String, Arc<CertifiedKey>>>,
    /// For the connection's local address.
    otherwise: Arc<CertifiedKey>,
}

impl ResolvesServerCert for CertificateSelector {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let named = hello.server_name().and_then(|name| self.by_name.get(&name.to_ascii_lowercase()));
        Some(Arc::clone(named.unwrap_or(&self.otherwise)))
    }
}

/// A [`TlsIdentity`] that is ready for handshakes.
pub struct TlsAcceptors {
    default: TlsAcceptor,
    by_address: BTreeMap<IpAddr, TlsAcceptor>,
}

impl TlsAcceptors {
    pub fn new(identity: &TlsIdentity) -> Result<TlsAcceptors> {
        let mut by_name = BTreeMap::new();
        for (names, chain) in identity.named.iter().rev() {
            let key = chain.certified_key()?;
            by_name.extend(names.iter().map(|name| (name.to_ascii_lowercase(), Arc::clone(&key))));
        }

        let by_name = Arc::new(by_name);
        let acceptor = |otherwise: Arc<CertifiedKey>| {
            let config = rustls::ServerConfig::builder_with_provider(Arc::new(provider()))
                .with_safe_default_protocol_versions()?
                .with_no_client_auth()
                .with_cert_resolver(Arc::new(CertificateSelector {
                    by_name: Arc::clone(&by_name),
                    otherwise,
                }));
            anyhow::Ok(TlsAcceptor::from(Arc::new(config)))
        };

        let addresses = by_name.iter().filter_map(|(name, key)| Some((name.parse::<IpAddr>().ok()?, key)));
        let by_address = addresses.map(|(address, key)| Ok((address, acceptor(Arc::clone(key))?)));
        Ok(TlsAcceptors {
            default: acceptor(identity.default.certified_key()?)?,
            by_address: by_address.collect::<Result<_>>()?,
        })
    }

    /// The acceptor for a connection to this local address.
    pub fn for_address(&self, local: IpAddr) -> TlsAcceptor {
        self.by_address.get(&local.to_canonical()).unwrap_or(&self.default).clone()
    }
}
