//! The distributed lock manager, on which clustered volumes and file systems rely. It has the lock modes and rules of VMS and of
//! the kernel's DLM. Mastering, recovery and deadlock detection form a state machine without I/O.
//!
//! ```text
//!                     Lockspace::lock, convert, unlock ──▶ LockReply::Done immediately, or LockEvent::Done later
//!                                     │ master?
//!                     this node ◀─────┴─────▶ another node: Message, batched in frames ──▶ its Lockspace ──▶ Done, Blocks
//!
//!   ha_node's group ─ GroupEvent ─▶ handle_group_event: assigns masters, identically on all nodes        poll_broadcast ─▶ the same group
//! ```
//!
//! [`Lockspace`] is one lockspace on one node, and [`Dlm`] holds all of a node's lockspaces. `core` has the tables and rules of
//! one master, `lockspace` has the protocol between nodes, and [`wire`] has its messages. `plinth-bench volumes locks` is the
//! benchmark, and tests/world injects faults.
//!
//! # Masters
//!
//! A hash of its name assigns each resource to one of [`SHARDS`] shards. Each shard has one
//! master, which queues and grants all of its locks. *Every member knows the master of every shard*, because masters change only
//! through group events, which all members receive in the same order.
//!
//! There is no resource directory. The first request for an unused name goes straight to its master. If this node is the master, the
//! request is granted without a message. This is safe even if the caller does not know whether the name is new. A shard's master is
//! the master of every name that the shard will ever contain, so no other node can have granted a lock on that name.
//!
//! A master hands a shard over to a node that uses it much more than all others. A node that mounts a file system tends to lock
//! neighbouring block numbers, so a lockspace can exclude the last bytes of each name from the hash ([`LockspaceConfig::tail`]).
//! Names that differ only in those bytes share a shard, and a node that creates files there locks them without a message. Volumes
//! use a `tail` of 0, so each name is hashed in full.
//!
//! # Epochs
//!
//! Each group event starts an epoch, and all members number the epochs identically. A frame carries its sender's epoch. A
//! receiver that has not reached that epoch buffers the frame until it has. A message about a shard has no effect if it was sent
//! before the shard's current master took over. Together, these rules ensure that sender and receiver always mean the same
//! master, however late either learns of a change.
//!
//! # Recovery
//!
//! When a master fails, the same event determines its successor on all members, and each member reports its granted and waiting
//! locks to the successor (`lockspace::recovery`). Only the shards of failed masters are rebuilt. Other shards keep granting, and a
//! failed node's locks in them remain until it is fenced. A rebuilt shard also waits for the fencing, because no other node knows
//! what the previous master had granted to itself.
//!
//! Requests in flight are resent to the new master and take effect once, because a reply from the previous master carries an
//! earlier epoch and is ignored. A down-conversion or unlock takes effect on the holder immediately, before any master learns of
//! it. A rebuilt master therefore never finds two conflicting modes: each mode that a holder relies on was granted, and was
//! compatible with all others at that time.
//!
//! There are two exceptions, in which the master takes the *old* mode away before the holder knows: a conversion between PR and
//! CW, and a conversion with CONVDEADLK. Until the reply arrives, the holder may rely only on CR in the first case, and on NL in
//! the second.
//!
//! A value block survives if the previous master is alive, or if a holder has read it and has excluded writers since. Otherwise
//! the newest value that any holder knows is used, and readers are told that it may be outdated (VALNOTVALID). A resource without
//! locks is retained for ten seconds. For ten seconds after a master fails, a new resource in its shards also reports
//! VALNOTVALID, because it may not really be new.
//!
//! # Guarantees
//!
//! While a node holds a valid lease ([`Lockspace::handle_lease`]), no other node holds a lock that conflicts with one of its own.
//! Without quorum, nothing is granted, and requests are refused with that reason ([`LockRefusal::NoQuorum`]).
//!
//! NOQUEUE never waits for another holder or for fencing, but it does wait for a master without a valid lease. [`LockStatus::WouldBlock`]
//! therefore means that another holder has the lock or wants it, or that a failed node may have it.
//!
//! Each accepted request completes exactly once, with a [`LockReply::Done`] or an [`LockEvent::Done`].
//!
//! # Driving the state machine
//!
//! The engine passes in group events, each extension of the lease, and frames. After each call, it polls for frames, group
//! messages and events. All requests since the previous poll are sent as one batch. Connections between members deliver frames in
//! order. When a connection ends, the engine calls [`Lockspace::handle_connection_closed`] before it sends or receives anything
//! on the next one, and the two nodes report their locks to each other again.

mod core;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod lockspace;
mod members;
mod mode;
mod name;
mod node;
mod types;
mod value_block;
pub mod wire;

pub use core::IDLE_RESOURCES_MAX;

#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use lockspace::{LOCAL_LOCKS_MAX, LOCKS_MAX, Lockspace, LockspaceConfig};
pub use members::EARLY_FRAME_BYTES_MAX;
pub use mode::{Flags, Mode, ValueBlockEffect};
pub use name::{NAME_BYTES_MAX, ResourceName, SHARDS};
pub use node::*;
pub use types::*;
pub use value_block::{VALUE_BYTES, ValueBlock};
