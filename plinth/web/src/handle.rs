//! Serves the requests of `plinth web` to a running server.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::api::{CertificateAuthority, Distribution};
use crate::certificates::Certificates;
use crate::status_cache::StatusCache;

/// The web UI's addresses and certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WebEndpoint {
    /// The URL to open in a browser.
    pub url: String,
    /// The SHA-256 fingerprint of the certificate, or `None` without TLS.
    pub fingerprint: Option<String>,
    /// The same for each floating address.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub floating: Vec<WebEndpoint>,
}

/// Access to a running server. The methods block.
#[derive(Clone)]
pub struct WebHandle {
    pub(crate) cache: Arc<StatusCache>,
    pub(crate) certificates: Arc<Certificates>,
}

impl WebHandle {
    /// The server's URLs and the fingerprints of their certificates.
    pub fn endpoint(&self) -> WebEndpoint {
        let port = self.cache.options.address.port();
        let floating = |(address, fingerprint)| WebEndpoint {
            url: format!("https://{}/", SocketAddr::new(address, port)),
            fingerprint: Some(fingerprint),
            floating: Vec::new(),
        };

        WebEndpoint {
            url: self.cache.url(&self.cache.host),
            fingerprint: self.certificates.node_fingerprint(&self.cache.host),
            floating: self.certificates.floating_fingerprints().into_iter().map(floating).collect(),
        }
    }

    /// What clients must trust, including the changes that other nodes have just made.
    pub fn authority(&self) -> Result<CertificateAuthority> {
        self.certificates.adopt_shared(&self.cache)?;
        Ok(self.certificates.trust_anchors())
    }

    /// Replaces the CA on all nodes. `caller` is for the audit log.
    pub fn replace_authority(&self, caller: &str) -> Result<Distribution> {
        self.certificates.replace_authority(&self.cache, caller).map(|()| Distribution::default())
    }
}
