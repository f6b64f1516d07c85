//! What happens, in the words of clurgmgrd's log and pacemaker's.

use std::fmt;

use base::NodeId;
use ha_conf::rm::Operation;

use crate::agent::Code;

/// How much it matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Level {
    Info,
    Warning,
    Error,
}

/// For the log, and for alerts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Event {
    /// An agent on this node has ended; monitors only where their answer is news.
    Result {
        resource: String,
        node: String,
        operation: Operation,
        interval_ms: u64,
        code: Code,
        /// What would have been right.
        expected: Code,
        reason: String,
        took_ms: u64,
    },
    /// A node came to the group, or went.
    Node { id: NodeId, name: String, is_member: bool },
    /// Anything else.
    Line(Level, String),
}

impl Event {
    /// How much it matters.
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
