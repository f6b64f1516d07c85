//! The requests and replies about an encrypted pool's keys.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::{self, NAME_PATTERN};
use crate::{PoolResult, Secret};

/// Where the nodes get the key that unlocks a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KeySource {
    /// A systemd credential of the daemon on every node. Without one, Plinth generates a key, and keeps it on the nodes' system disks.
    #[serde(default)]
    #[schemars(pattern(NAME_PATTERN))]
    pub credential: Option<String>,
}

impl KeySource {
    /// Checks what the request's schema states.
    pub fn check(&self) -> PoolResult {
        self.credential.as_ref().map_or(Ok(()), |name| names::check("credential", name))
    }
}

/// The key with which an operator unlocks a pool or its backups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoveryKey {
    /// 64 hexadecimal digits, in groups of eight.
    pub recovery_key: Secret,
}

/// A change of the keys that unlock a pool. Its data is not rewritten.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyChange {
    /// Replaces the nodes' key.
    Rewrap(KeySource),
    /// Replaces the recovery key. The client generates it, so that repeating the request is safe.
    SetRecovery(RecoveryKey),
}

/// How a pool is encrypted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EncryptionView {
    /// The systemd credential that unlocks it, or null if the nodes keep a generated key.
    pub credential: Option<String>,
    /// Names the nodes' key. It changes when the pool is rewrapped.
    pub key_id: String,
    /// Names the recovery key, or is null if there is none yet.
    pub recovery_key_id: Option<String>,
}
