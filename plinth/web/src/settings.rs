//! The messages with which the server lists and changes the daemon's shared settings.

use std::net::SocketAddr;

use runtime::control::FailureKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A daemon setting that all nodes share.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SettingView {
    /// The name of the setting, and of the daemon's option.
    pub name: String,
    /// What the setting does.
    pub description: String,
    /// The shared value, if it is set.
    pub address: Option<SocketAddr>,
    /// The option of the daemon that replies. It takes precedence on that node.
    pub local_option: Option<SocketAddr>,
    /// Changes with the shared value.
    pub version: String,
}

/// A request to set or remove a setting.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SettingChange {
    /// The setting's name.
    pub name: String,
    /// The new value, or `None` to remove it.
    pub address: Option<SocketAddr>,
    /// The version that the setting must have.
    pub version: Option<String>,
    /// Who makes the change, for the audit log.
    pub caller: String,
}

impl SettingChange {
    /// The kind of failure if the setting has another version.
    pub const CONFLICT: FailureKind = FailureKind::new("conflict");
    /// The kind of failure if no setting has the name.
    pub const UNKNOWN: FailureKind = FailureKind::new("unknown_setting");
}
