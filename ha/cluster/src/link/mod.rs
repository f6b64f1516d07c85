//! Authenticated, encrypted and ordered messages between cluster nodes, over one or more addresses per node. This module is
//! sans-IO: it consumes and produces datagrams.
//!
//! ```text
//!   send(peer, message) ─▶ number, split into datagrams ─▶ encrypt ─▶ poll_datagram ─▶ UDP, on the best path
//!   handle_datagram ─▶ decrypt, drop replays ─▶ acknowledge, put in order ─▶ LinkEvent::Message
//! ```
//!
//! Each pair of node incarnations has one *association*. It begins with a handshake that proves knowledge of the cluster key. It
//! ends when the peer has been silent on all paths for `deadtime`, or starts a new incarnation. Within an association, every
//! accepted message arrives exactly once and in order, or else the association ends, so there are no gaps. Path failures are
//! transparent to the layers above.
//!
//! The caller must drain all events and datagrams from [`Links`] after each call, and must call [`Links::tick`] at
//! [`Links::next_deadline`].
//!
//! | module | purpose |
//! |---|---|
//! | `wire` | the datagram format |
//! | `noise`, `replay` | the cluster key, handshakes and encryption; replay detection |
//! | `outgoing`, `incoming` | conversion between messages and numbered segments: retransmission, windows, ordering |
//! | `path` | whether an address works in both directions, and round-trip times |
//! | `association` | combines these, and rekeys periodically |
//! | `peer` | how an association begins and ends |
//! | `links`, `shared` | all peers, and the output queues |

mod api;
mod association;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod incoming;
mod links;
mod noise;
mod outgoing;
mod path;
mod peer;
mod replay;
mod shared;
mod wire;

pub use api::*;
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use links::Links;
pub use noise::handshake;
