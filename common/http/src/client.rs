//! The blocking HTTP client of webhooks and the CSI driver.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use ureq::Agent;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a client that trusts the certificates in `ca_file`, or else the system's. It uses no proxy, follows no redirects, and treats no status as an
/// error. It reuses no connection, because only the timeout for connecting detects a dead server quickly.
pub fn agent(ca_file: Option<&Path>, timeout: Duration) -> Result<Agent> {
    let found = match ca_file {
        Some(_) => rustls_native_certs::load_certs_from_paths(ca_file, None),
        None => rustls_native_certs::load_native_certs(),
    };
    if let Some(path) = ca_file.filter(|_| found.certs.is_empty() || !found.errors.is_empty()) {
        bail!(
            "{}: {}",
            path.display(),
            found.errors.first().map_or_else(|| "expected PEM certificates".into(), ToString::to_string)
        );
    }

    let roots = RootCerts::from(found.certs.iter().map(|der| Certificate::from_der(der).to_owned()));
    #[allow(deprecated, reason = "it lacks post-quantum key exchange, and the other provider needs cmake")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = TlsConfig::builder().root_certs(roots).unversioned_rustls_crypto_provider(provider).build();
    let config = Agent::config_builder()
        .tls_config(tls)
        .proxy(None)
        .max_redirects(0)
        .http_status_as_error(false)
        .max_idle_connections(0);

    Ok(config.timeout_connect(Some(CONNECT_TIMEOUT)).timeout_global(Some(timeout)).build().into())
}
