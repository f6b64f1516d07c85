//! The API's request to invite a host into the cluster, and its reply.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A host to invite.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewInvitation {
    /// Its name or address.
    #[schemars(pattern(r"^[A-Za-z0-9:][A-Za-z0-9._:%-]*$"), length(max = 255))]
    pub host: String,
    /// Make it the witness instead of a node. It replaces the current witness.
    #[serde(default)]
    pub witness: bool,
    /// The witness does nothing else. The nodes get root on it, so that upgrades and shutdowns include it.
    #[serde(default)]
    pub dedicated: bool,
    /// A new node's addresses on the cluster's further networks.
    #[serde(default)]
    #[schemars(length(max = 8), inner(pattern(r"^[A-Za-z0-9:][A-Za-z0-9._:%-]*$"), length(max = 255)))]
    pub altnames: Vec<String>,
    /// If this request starts a cluster: the milliseconds of silence after which a node is declared dead.
    #[schemars(range(min = 1, max = i32::MAX))]
    pub token_ms: Option<u32>,
}

/// An invitation. It does not implement `Debug`, because its command contains a secret.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Invitation {
    /// Its ID.
    pub id: String,
    /// The cluster's name.
    pub cluster: String,
    /// The command to run as root on the invited host. It works once, and no other reply contains it.
    pub command: String,
    /// When it expires, in seconds since 1970.
    pub expires: u64,
}
