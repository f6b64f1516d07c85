//! Serves the requests of `plinth web` to a running server.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use runtime::task;
use serde::{Deserialize, Serialize};

use crate::api::{CertificateAuthority, Distribution};
use crate::cluster_sync::ClusterSync;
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
    pub(crate) sync: Arc<ClusterSync>,
    pub(crate) runtime: tokio::runtime::Handle,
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
            fingerprint: self.sync.certificates.node_fingerprint(&self.cache.host),
            floating: self.sync.certificates.floating_fingerprints().into_iter().map(floating).collect(),
        }
    }

    /// What clients must trust.
    pub fn authority(&self) -> CertificateAuthority {
        self.sync.certificates.trust_anchors()
    }

    /// Replaces the CA on all nodes.
    pub fn replace_authority(&self) -> Result<Distribution> {
        // A root that this node does not know yet would survive.
        self.synchronize()?;
        self.sync.certificates.replace_authority(&self.cache)?;
        self.synchronize()
    }

    /// Exchanges users, sessions and the CA with the other nodes.
    pub fn synchronize(&self) -> Result<Distribution> {
        let (sender, reply) = task::reply_channel(1);
        let sync = Arc::clone(&self.sync);
        self.runtime.spawn(async move { sender.send(sync.synchronize().await) });

        let result =
            reply.recv_timeout(tool::LONG_REQUEST_TIMEOUT).context("the web server does not reply")?;
        Ok(Distribution { pending_nodes: result? })
    }
}
