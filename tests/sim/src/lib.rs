//! The deterministic simulator. It runs the real state machines on one thread, with a virtual clock, network and disks, all
//! driven by one seed.
//!
//! There are six kinds of simulation. The first has real targets and a checking initiator:
//!
//! ```text
//!   Initiator ─┐                                        ┌─ SessionMachine ── scsi Task ── LogicalUnit
//!   Initiator ─┼─ Net: fragments, delays, disconnects ──┤ Target (plays the role of the engine)  │
//!   Initiator ─┘                                        └──────────────── FaultDevice: cache, torn writes, stalls, errors
//!         └─ checked by: Oracle (data), Reservations (write access), the initiator's own protocol checks
//! ```
//!
//! The second puts a real initiator host in front of the targets, with sessions, disks, multiple paths and block requests
//! ([`san`]). The third is a cluster whose nodes agree on membership and fence failed nodes ([`cluster`]). The fourth has the
//! directors of a load balancer ([`lvs`]). The fifth has a storage pool and its operator ([`pool`]). The sixth has two hosts on one
//! LUN ([`two_hosts`]).
//!
//! | module | contents |
//! |---|---|
//! | [`target`] | a target: the session state machine, LUNs, tasks and task management; supports mutations |
//! | [`target_node`] | a target with its disks, across crashes |
//! | [`initiator`] | an initiator that checks every byte it receives |
//! | [`host`] | an initiator host: sessions and their disks; supports mutations |
//! | [`checker`] | the record of initiators' commands, and the checks of their results |
//! | [`single_target`] | initiators and one target: load, faults and scenarios |
//! | [`san`] | the same for a host and its targets |
//! | [`two_hosts`] | two hosts that write to one LUN |
//! | [`cluster`] | cluster nodes: network, storage, power and invariants |
//! | [`lvs`] | directors that share an address and their connections; supports mutations |
//! | [`pool`] | a pool on several disks, and what an operator does to them; supports mutations |
//! | [`run`] | running one seed or many, and replay |
//! | [`shrink`] | minimizing a failing fault schedule |
//!
//! The clock, networks, disks, traces and schedules come from common/world. To simulate another subsystem, add its state
//! machines, faults and invariants, and a line in [`run`].
//!
//! These invariants are checked at every step:
//!
//! - A command is answered at most once, and never after its abort or a reset was answered.
//! - Sequence numbers and tags follow RFC 7143.
//! - A read returns a version that the block may hold ([`world::disk::Oracle`]).
//! - Data that was acknowledged as durable survives a crash, and a refused write is never visible.
//! - A reservation with APTPL survives crashes and keeps other initiators from writing.
//! - Unit attentions are reported.
//! - Memory, tasks and queues stay bounded, and are released in the end.
//! - Nothing waits forever once the faults have ended, and nothing panics.
//!
//! For a host, these also apply:
//!
//! - A request completes exactly once, with its buffers.
//! - Data covered by a flush or a FUA write is on stable storage, despite any loss of paths, sessions or power.
//! - Old data reappears only after a power loss, which the next flush then reports.
//! - An error occurs only after all paths have been down for the replacement timeout, and then promptly. Service resumes
//!   afterwards.

pub mod checker;
pub mod cluster;
pub mod host;
pub mod initiator;
pub mod lvs;
mod partial_io;
pub mod pool;
pub mod run;
pub mod san;
pub mod shrink;
pub mod single_target;
pub mod target;
pub mod target_node;
pub mod two_hosts;

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure(pub String);

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Failure {}

/// Returns a failure with a formatted message.
#[macro_export]
macro_rules! fail {
    ($($arg:tt)*) => {
        return Err($crate::Failure(format!($($arg)*)))
    };
}
