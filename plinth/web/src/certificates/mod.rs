//! Chooses, stores and renews the server's certificates.
//!
//! A node keeps a copy of the CA, so that it serves HTTPS before it has quorum. The administrator's certificate, if there is one, is presented everywhere. Otherwise the cluster's CA issues one certificate for
//! the node and one for each floating address. A node that was upgraded from a release without a CA presents its self-signed
//! certificate instead of the former, because OpenSSL and Go accept nothing else from a server whose certificate they have pinned.

mod authority;
mod names;
mod replicated;
mod scope;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;

use anyhow::{Context as _, Result};
use authority::{Authority, ServerCertificate};
use base::stored::UpgradeError;
use base::{Root, lock};
use names::{ClusterNames, NeededNames};
pub use replicated::{OtherNodes, SECTION, check_entry};
use runtime::state;
use scope::Scope;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::sync::watch;

use crate::status_cache::{StatusCache, ViewerPresence, host_name};
use crate::tls::{KeyedChain, TlsIdentity, fingerprint};
use crate::{STATE_DIR, api, is_encrypted, now_ms};

const INSTALLED_CERTIFICATE: &str = "/etc/plinth/web.crt";
const INSTALLED_KEY: &str = "/etc/plinth/web.key";
const STATE_FILE: &str = "authority";
/// Holds a self-signed certificate and its key. Scripts read the certificate to trust from it, so new hosts store their root there.
const PEM_FILE: &str = "certificate.pem";
/// Starts [`PEM_FILE`] if it holds a root.
const ROOT_HEADER: &str = "# A copy of the certificate authority. See `plinth web ca`.\n";
const CERTIFICATE_END: &str = "-----END CERTIFICATE-----";

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct StoredCertificates {
    /// The cluster with which `authority` was last shared.
    cluster: Option<String>,
    authority: Authority,
    /// Except on a new host, each name has its own certificate, because a client rejects a whole certificate if one of its names
    /// is not in the scope of the client's root.
    node: Vec<ServerCertificate>,
    /// The self-signed certificates that other nodes present.
    self_signed_by_node: BTreeMap<String, String>,
}

impl state::Stored for StoredCertificates {
    const VERSION: u32 = 2;

    fn next(version: u32, mut fields: Map<String, Value>) -> Result<Map<String, Value>, UpgradeError> {
        if version != 1 {
            return Err(UpgradeError::UnknownVersion(version));
        }

        let node = fields.remove("node").filter(|certificate| !certificate.is_null());
        fields.insert("node".into(), node.into_iter().collect());
        Ok(fields)
    }
}

impl StoredCertificates {
    fn certified_names(&self) -> Scope {
        let mut scope = Scope::default();
        let certificates = self.node.iter().chain(self.authority.floating().values());
        certificates.flat_map(|certificate| &certificate.names).for_each(|name| scope.add_name(name));
        scope
    }

    /// Returns certificates for all of `names`.
    fn node_certificates(
        &self,
        cache: &StatusCache,
        mut names: BTreeSet<String>,
        now_s: u64,
    ) -> Result<Vec<ServerCertificate>> {
        let authority = &self.authority;

        // A new certificate disconnects a browser whose user has accepted the old one, for example while it creates a cluster.
        let is_watched = cache.viewer_presence() == ViewerPresence::Local;
        let can_stay = |certificate: &&ServerCertificate| {
            let is_valid = authority.is_current(certificate, now_s)
                || is_watched && authority.is_usable(certificate, now_s);
            is_valid && !certificate.names.is_disjoint(&names)
        };

        let mut certificates: Vec<ServerCertificate> = self.node.iter().filter(can_stay).cloned().collect();
        names.retain(|name| certificates.iter().all(|certificate| !certificate.names.contains(name)));

        // A new host's root covers all of its names, so one fingerprint is enough for them.
        let is_new_host = self.node.is_empty() && authority.roots().count() == 1 && !names.is_empty();
        let groups: Vec<BTreeSet<String>> =
            if is_new_host { vec![names] } else { names.into_iter().map(|name| [name].into()).collect() };

        for group in groups {
            certificates.push(authority.issue(&cache.host, group, now_s)?);
        }
        Ok(certificates)
    }
}

/// The certificate that takes precedence over the CA's.
#[derive(Default)]
enum Override {
    #[default]
    None,
    Installed(KeyedChain),
    SelfSigned(KeyedChain),
}

impl Override {
    fn read(root: &Root) -> Result<Override> {
        let certificate = root.join(INSTALLED_CERTIFICATE);
        let key = root.join(INSTALLED_KEY);

        // If just one of the files exists, that is a configuration error.
        if certificate.symlink_metadata().is_ok() || key.symlink_metadata().is_ok() {
            return KeyedChain::read(&certificate, &key).map(Override::Installed);
        }

        let path = root.join(STATE_DIR).join(PEM_FILE);
        if !path.exists() {
            return Ok(Override::None);
        }

        let chain = KeyedChain::read(&path, &path)?;
        Ok(if chain.certificates.starts_with(ROOT_HEADER) {
            Override::None
        } else {
            Override::SelfSigned(chain)
        })
    }

    /// The self-signed certificate without its key.
    fn self_signed_certificate(&self) -> Option<String> {
        let Override::SelfSigned(chain) = self else { return None };
        let start = chain.certificates.find("-----BEGIN CERTIFICATE-----")?;
        let (certificate, _) = chain.certificates[start..].split_once(CERTIFICATE_END)?;
        Some(format!("{certificate}{CERTIFICATE_END}\n"))
    }
}

struct CertificateState {
    current: StoredCertificates,
    /// What the state file contains.
    saved: StoredCertificates,
    preferred: Override,
}

/// This node's certificates. The methods block.
pub struct Certificates {
    root: Root,
    address: SocketAddr,
    state: Mutex<CertificateState>,
    /// `None` for plain HTTP.
    identity: watch::Sender<Option<TlsIdentity>>,
}

impl Certificates {
    /// Reads the files. This must precede everything else that writes to the state directory, and [`Certificates::refresh`] must
    /// follow.
    pub fn open(root: &Root, address: SocketAddr) -> Result<Certificates> {
        let directory = root.join(STATE_DIR);
        let saved: Option<StoredCertificates> = state::read(&directory.join(STATE_FILE))?;
        let is_upgrade = saved.is_none() && directory.join("timeline").exists();
        let read_override = || if is_encrypted(address) { Override::read(root) } else { Ok(Override::None) };
        let mut preferred = read_override()?;

        // The clients of an upgraded host expect a certificate that they can pin, also if it has to be generated again.
        let path = directory.join(PEM_FILE);
        if is_upgrade && is_encrypted(address) && matches!(preferred, Override::None) && !path.exists() {
            let host = host_name();
            let listen_address =
                Some(address.ip()).filter(|ip| !ip.is_unspecified()).map(|ip| ip.to_string());
            let names = names::valid([host.clone(), "localhost".into()].into_iter().chain(listen_address));

            state::write_durably(&path, authority::self_signed(&host, names)?.as_bytes(), 0o600)
                .with_context(|| path.display().to_string())?;
            preferred = read_override()?;
        }

        let saved = saved.unwrap_or_default();
        let state = Mutex::new(CertificateState { current: saved.clone(), saved, preferred });
        Ok(Certificates { root: root.clone(), address, state, identity: watch::Sender::new(None) })
    }

    pub fn subscribe(&self) -> watch::Receiver<Option<TlsIdentity>> {
        self.identity.subscribe()
    }

    /// Rereads the administrator's certificate and the self-signed one. If that fails, nothing changes.
    pub fn reload(&self, cache: &StatusCache) -> Result<()> {
        if is_encrypted(self.address) {
            let preferred = Override::read(&self.root)?;
            lock(&self.state).preferred = preferred;
        }
        self.refresh(cache)
    }

    /// Issues the certificates that are missing or due for renewal.
    pub fn refresh(&self, cache: &StatusCache) -> Result<()> {
        self.update(cache, |_| Ok(()))
    }

    /// Whether a key of the CA is valid for any site.
    pub fn is_unrestricted(&self) -> bool {
        lock(&self.state).current.authority.is_unrestricted()
    }

    fn cluster_names(&self, cache: &StatusCache, authority: &Authority) -> ClusterNames {
        ClusterNames::read(&self.root, &cache.name()).unwrap_or_else(|| ClusterNames {
            floating: authority.floating().keys().copied().collect(),
            ..ClusterNames::default()
        })
    }

    fn update(
        &self,
        cache: &StatusCache,
        change: impl FnOnce(&mut StoredCertificates) -> Result<()>,
    ) -> Result<()> {
        let mut state = lock(&self.state);
        let mut next = state.current.clone();
        let now_s = now_ms() / 1000;
        let names = self.cluster_names(cache, &next.authority);

        if let Some(cluster) = &names.cluster {
            // One cluster's key must not reach another.
            if next.cluster.as_ref().is_some_and(|former| former != cluster) {
                next = StoredCertificates::default();
            }
            next.cluster = Some(cluster.clone());
        }

        // An interface may be down just now, so the names of the existing certificates count too.
        next.authority.add_needed(&next.certified_names());

        change(&mut next)?;
        let needed = NeededNames::read(&cache.host, self.address.ip(), &names)
            .context("cannot list this node's addresses")?;
        next.authority.renew(&needed.scope, &names.floating, now_s)?;

        let floating = names.floating.iter().map(IpAddr::to_string);
        let uncovered = needed.own.iter().cloned().chain(floating).find(|name| !next.authority.covers(name));
        let own_names = if is_encrypted(self.address) { needed.own } else { BTreeSet::new() };
        next.node = next.node_certificates(cache, own_names, now_s)?;

        state.current = next;
        let problem = match self.save(&mut state) {
            Ok(()) => uncovered.map(|name| {
                format!("the CA has too many names to add {name}; run `plinth web ca --replace`")
            }),
            Err(error) => Some(format!("cannot store the certificates: {error:#}")),
        };
        cache.set_problem("authority", problem);

        let identity = state.identity();
        self.identity
            .send_if_modified(|published| std::mem::replace(published, identity.clone()) != identity);
        Ok(())
    }

    fn save(&self, state: &mut CertificateState) -> Result<()> {
        let directory = self.root.join(STATE_DIR);
        if state.saved != state.current {
            state::write(&directory.join(STATE_FILE), &state.current, 0o600)?;
            state.saved = state.current.clone();
        }

        // An existing copy is replaced even if the CA is not in use, because it may hold a key that must be destroyed.
        let Some(root) = state.current.authority.roots().next() else { return Ok(()) };
        let copy = format!("{ROOT_HEADER}{}{}", root.certificates, root.key);
        let path = directory.join(PEM_FILE);
        let is_outdated = match std::fs::read_to_string(&path) {
            Ok(text) => text.starts_with(ROOT_HEADER) && text != copy,
            Err(e) => e.kind() == std::io::ErrorKind::NotFound && state.is_authority_in_use(),
        };

        if is_outdated {
            state::write_durably(&path, copy.as_bytes(), 0o600)
                .with_context(|| path.display().to_string())?;
        }
        Ok(())
    }

    /// What clients must trust.
    pub fn trust_anchors(&self) -> api::CertificateAuthority {
        let state = lock(&self.state);
        let authority = &state.current.authority;
        let roots = authority.roots().map(|root| root.certificates);
        let roots = roots.chain(authority.former_roots().into_iter().cloned());
        let others = state.current.self_signed_by_node.values().cloned();
        let pem: String = roots.chain(state.preferred.self_signed_certificate()).chain(others).collect();

        api::CertificateAuthority {
            fingerprint: fingerprint(&pem).unwrap_or_default(),
            pem,
            in_use: state.is_authority_in_use(),
            unrestricted: authority.is_unrestricted(),
        }
    }

    /// The fingerprint of the certificate for the node's host name, or for the only address at which it listens.
    pub fn node_fingerprint(&self, host: &str) -> Option<String> {
        let ip = self.address.ip();
        let name = if ip.is_unspecified() { host.to_owned() } else { ip.to_string() };
        fingerprint(&self.identity.borrow().as_ref()?.chain_for(&name).certificates)
    }

    /// The floating addresses at which the server can be reached, each with the fingerprint of its certificate.
    pub fn floating_fingerprints(&self) -> Vec<(IpAddr, String)> {
        let state = lock(&self.state);
        let Some(identity) = state.identity().filter(|_| self.address.ip().is_unspecified()) else {
            return Vec::new();
        };

        let addresses = state.current.authority.floating().keys().copied();
        addresses
            .filter(|address| address.is_ipv4() || self.address.is_ipv6())
            .filter_map(|address| {
                Some((address, fingerprint(&identity.chain_for(&address.to_string()).certificates)?))
            })
            .collect()
    }
}

impl CertificateState {
    fn is_authority_in_use(&self) -> bool {
        !self.current.node.is_empty() && !matches!(self.preferred, Override::Installed(_))
    }

    fn identity(&self) -> Option<TlsIdentity> {
        let floating = self.current.authority.floating().values();
        let named = |certificate: &ServerCertificate| (certificate.names.clone(), certificate.pem.clone());

        Some(match &self.preferred {
            Override::Installed(chain) => TlsIdentity { default: chain.clone(), named: Vec::new() },
            Override::SelfSigned(chain) => {
                TlsIdentity { default: chain.clone(), named: floating.map(named).collect() }
            }
            Override::None => TlsIdentity {
                default: self.current.node.first()?.pem.clone(),
                named: floating.chain(&self.current.node).map(named).collect(),
            },
        })
    }
}
