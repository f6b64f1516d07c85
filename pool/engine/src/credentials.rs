//! Asks the other nodes whether they have a pool's systemd credential.

use serde_json::Value;

use crate::host::PoolHost;
use crate::nodes::Nodes;
use crate::router::Router;

/// Precedes `NODE/CREDENTIAL` in a router's address. The reply is the ID of that credential's key, or null.
pub(crate) const CREDENTIAL_PREFIX: &str = "credential/";

/// The first other node that replies without the same credential.
pub(crate) fn node_without_credential(
    host: &dyn PoolHost,
    router: &Router,
    name: &str,
    key_id: &str,
) -> Option<String> {
    Nodes::of(host).ok()?.others.into_iter().find(|node| {
        let reply = router.forward(&format!("{CREDENTIAL_PREFIX}{node}/{name}"), Value::Null);

        reply.is_ok_and(|id| id != key_id)
    })
}
