//! Service manager events, worded like the logs of clurgmgrd and Pacemaker.

use std::fmt;

use base::NodeId;
use ha_conf::rm::Operation;

use crate::manager::agent::OcfCode;

/// The severity of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Level {
    Info,
    Warning,
    Error,
}

/// An event for the log and for alerts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum ManagerEvent {
    /// An agent on this node has finished. Monitors are reported only if their result is new information.
    Result {
        resource: String,
        node: String,
        operation: Operation,
        interval_ms: u64,
        code: OcfCode,
        /// The expected result code.
        expected: OcfCode,
        reason: String,
        took_ms: u64,
    },
    /// A node has joined or left the group.
    Node { id: NodeId, name: String, is_member: bool },
    /// Any other message.
    Message(Level, String),
}

impl ManagerEvent {
    /// Returns the event's severity.
    pub fn level(&self) -> Level {
        match self {
            ManagerEvent::Result { code, expected, .. } if code != expected => Level::Error,
            ManagerEvent::Message(level, _) => *level,
            _ => Level::Info,
        }
    }
}

impl fmt::Display for ManagerEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ManagerEvent::Result {
                resource, node, operation, interval_ms, code, reason, took_ms, ..
            } => {
                let is_probe = *operation == Operation::Monitor && *interval_ms == 0;
                let operation_name = if is_probe { "probe" } else { operation.as_str() };
                write!(
                    f,
                    "Result of {operation_name} operation for {resource} on {node}: {}",
                    code.description()
                )?;

                if !reason.is_empty() {
                    write!(f, " ({reason})")?;
                }

                write!(f, " | {took_ms} ms")
            }
            ManagerEvent::Node { name, is_member, .. } => {
                write!(f, "State change: {name} {}", if *is_member { "UP" } else { "DOWN" })
            }
            ManagerEvent::Message(_, line) => f.write_str(line),
        }
    }
}
