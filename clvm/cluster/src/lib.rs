//! Volume groups that several nodes use at once: a change of one reaches all of them before anybody goes on.
//!
//! ```text
//!   who changes a group           all nodes, itself included
//!   ask(Suspend) ───────────────▶ requests for the volumes whose tables change wait ─▶ done
//!   writes the group's next text
//!   ask(Reload) ────────────────▶ the tables are those of the disks, requests go on ─▶ done
//! ```
//!
//! Everything goes through a group of the cluster ([`ha_node::group`]), so that all nodes hear it in one order. Invariants:
//! 1. While a text is written, no node that can still write uses a table that the text changes. So a node that is lost is waited for until it
//!    is harmless.
//! 2. Where the one who asked is lost, its volumes go on by what the disks say, once it is harmless: it may still have written until then.
//! 3. Each question is answered once.
//!
//! Nothing here keeps two nodes from changing one group at a time: who does has the group's lock. What a node activates while a group is
//! being changed is the lock's business, too.

mod everywhere;
mod task;
#[cfg(test)]
mod tests;

pub use everywhere::{Act, Asker, Everywhere, QUESTIONS_MAX, Refused};
pub use task::{Step, Task, VERSION};

/// The group of all nodes with volumes.
pub const GROUP: &str = "volumes";
