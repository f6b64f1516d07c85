//! Service manager events, worded like the logs of clurgmgrd and Pacemaker.

use std::fmt;

use base::NodeId;
use ha_conf::rm::Operation;

use crate::agent::Code;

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
pub enum Event {
    /// An agent on this node has finished. Monitors are reported only if their result is new information.
    Result {
        resource: String,
        node: String,
        operation: Operation,
        interval_ms: u64,
        code: Code,
        /// The expected result code.
        expected: Code,
        reason: String,
        took_ms: u64,
    },
    /// A node has joined or left the group.
    Node { id: NodeId, name: String, is_member: bool },
    /// Any other message.
    Line(Level, String),
}

impl Event {
    /// Returns the event's severity.
    pub fn level(&self) -> Level {
        match self {
            Event::Result { code, expected, .. } if code != expected => Level::Error,
            Event::Line(level, _) => *level,
            _ => Level::Info,
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Event::Result { resource, node, operation, interval_ms, code, reason, took_ms, .. } => {
                let is_probe = *operation == Operation::Monitor && *interval_ms == 0;
                let what = if is_probe { "probe" } else { operation.word() };
                write!(f, "Result of {what} operation for {resource} on {node}: {}", code.words())?;
                if !reason.is_empty() {
                    write!(f, " ({reason})")?;
                }
                write!(f, " | {took_ms} ms")
            }
            Event::Node { name, is_member, .. } => {
                write!(f, "State change: {name} {}", if *is_member { "UP" } else { "DOWN" })
            }
            Event::Line(_, line) => f.write_str(line),
        }
    }
}
