//! The errors in a fence device's configuration.

use crate::diagnostics::quote_value;

/// Why a fence device can never fence a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FenceDeviceError {
    /// No `fencedevice` has this name.
    #[error("no fence device {0:?} is configured")]
    UnknownDevice(String),
    /// This device has no `agent`.
    #[error("fence device {0:?} has no agent")]
    NoAgent(String),
    /// This agent is neither a plain name nor an absolute path.
    #[error("invalid agent {}: expected a name such as fence_apc, or an absolute path", quote_value(.0))]
    InvalidAgent(String),
    /// This fabric device is configured to reboot.
    #[error("{0} cuts off storage access and cannot reboot a node; use the action off")]
    FabricReboot(String),
    /// The action is unknown.
    #[error("invalid action {} for {device}: expected off, on or reboot", quote_value(.action))]
    InvalidAction {
        /// The device's name.
        device: String,
        /// The configured action.
        action: String,
    },
    /// The delay is not a number of seconds.
    #[error("invalid delay {} for {device}: expected a number of seconds", quote_value(.delay))]
    InvalidDelay {
        /// The device's name.
        device: String,
        /// The configured delay.
        delay: String,
    },
    /// The device removes a key that the node does not register.
    #[error(
        "{device} fences {node} with a different key than <unfence> registers; set the same `key` in both, or in neither"
    )]
    KeyMismatch {
        /// The device's name.
        device: String,
        /// The node's name.
        node: String,
    },
    /// Two nodes register the same key.
    #[error("{node} and {other} have the same key for {device}; give each node its own `key`, or none")]
    SharedKey {
        /// The device's name.
        device: String,
        /// The name of the node to be fenced.
        node: String,
        /// The name of the other node.
        other: String,
    },
}
