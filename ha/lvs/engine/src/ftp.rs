//! The warning for FTP services. ip_vs forwards FTP's data connections with its ip_vs_ftp helper, and Plinth has no such helper.

use lvs_core::model::{Protocol, ServiceKey};

const CONTROL_PORT: u16 = 21;

/// Returns the warning if this service receives FTP's control connections.
pub fn warning(key: ServiceKey) -> Option<String> {
    let ServiceKey::Port { protocol: Protocol::Tcp, address } = key else { return None };
    (address.port() == CONTROL_PORT).then(|| {
        format!(
            "{key}: FTP data connections are not forwarded or translated, because Plinth has no FTP helper; use one persistent service \
             for port 0 or a firewall mark, and make the servers announce {} in passive mode",
            address.ip()
        )
    })
}
