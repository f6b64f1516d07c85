//! The target's sans-IO NVMe/TCP controller (NVMe Base 2.0, NVM Command Set 1.0, TCP Transport 1.0).
//!
//! It has no storage logic. Each I/O command becomes SCSI tasks, which the executor runs like those of iSCSI. Range locks,
//! reservations, rate limits and fences therefore exist once.
//!
//! ```text
//!   bytes ─▶ rx ─▶ pdu ─▶ queue ─┬─▶ Connect, auth, admin ───────────────────────────────────┬─▶ tx ─▶ bytes
//!                                └─▶ translate ─▶ Action::Execute ─▶ engine ─▶ command_done ─┘
//! ```
//!
//! A queue is one connection. A [`QueueMachine`] has the queues of one thread. The queues of a [`Controller`] may be on different
//! threads, and share only that type.
//!
//! A controller outlives its node's turn at a pool. While the node does not serve the pool, the controller still lists the
//! namespaces, and reports them as inaccessible (ANA). An I/O queue is *attached* to the executor only while the node does.
//!
//! Invariants:
//!
//! 1. Each queue proves a secret itself. Until then, it can neither use nor disturb a controller.
//! 2. A command is completed only after its task has ended, so a write cannot land after the host's retry on another path.
//! 3. A host that gives a controller up retries without a completion. It does so after the keep-alive timeout, from which on the
//!    controller starts no command, or after closing its connections, which the executor checks before it submits a write. The
//!    executor also orders the writes that have already started.
//! 4. No refusal of a Connect sets Do Not Retry, which would make Linux remove the host's disks.
//! 5. Each [`Action::Attach`] is followed by one [`Action::Detach`], after the queue's last task.
//! 6. The memory that a host can occupy is bounded by the constants in `limits`.

mod admin;
mod api;
mod auth;
mod controller;
mod entry;
mod limits;
mod machine;
mod pdu;
mod queue;
mod rx;
mod status;
mod translate;
mod tx;

pub use api::*;
pub use controller::{Addresses, Controller, ControllerIdentity};
pub use machine::{ConnectionLimit, MachineConfig, QueueMachine};
