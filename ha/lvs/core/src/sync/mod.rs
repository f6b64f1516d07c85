//! The protocol by which directors sync their connections.
//!
//! There is no master. Each director sends a hello four times per second, and maintains one ordered stream to each director that
//! answers. A stream starts with a walk over the whole table, and then carries the changes to the connections that its sender
//! forwards. If there are more changes than the stream can hold, another walk follows. [`wire`] defines the datagrams, and
//! [`ipvs_protocol`] parses those of ip_vs.
//!
//! When a director dies, the survivors do not know which of its connections had packets since its last update. They therefore restart
//! the full timeout of each connection that they adopted.
//!
//! The driver of a [`SyncStateMachine`] passes it each datagram. After each datagram, and at the state machine's deadline, the
//! driver calls `exchange_with_plane` and sends what `transmit` returns. Only `exchange_with_plane` needs the plane, and only
//! briefly.

mod codec;
pub mod ipvs_protocol;
mod peer;
mod record;
mod report;
mod services;
mod state_machine;
mod stream;
pub mod wire;

pub use report::Notice;
pub use state_machine::{JOIN_TIMEOUT, LEAVE_TIMEOUT, PEER_DISCOVERY_TIMEOUT, PEERS_MAX, SyncStateMachine};
