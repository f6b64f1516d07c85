//! Messages between the nodes of a cluster: authenticated, encrypted, in order, over one address a node or several. Sans-IO:
//! datagrams in, datagrams out.
//!
//! ```text
//!   send(peer, message) ─▶ numbered, cut to datagrams ─▶ sealed ─▶ poll_datagram ─▶ UDP, on the best path
//!   handle_datagram ─▶ opened, replays dropped ─▶ acknowledged, put in order ─▶ Event::Message
//! ```
//!
//! Between two lives of two nodes there is one *association*: made by a handshake that proves the cluster's key, and over when
//! the peer was not heard on any path for the dead time, or began another life. Within an association every message that
//! was taken arrives once and in order, or the association ends: there is no gap. Paths come and go without a trace above.
//!
//! Whoever drives [`Links`] takes all events and all datagrams out after each call, and calls [`Links::tick`] at
//! [`Links::next_deadline`].
//!
//! | part | what it is |
//! |---|---|
//! | `wire` | the datagrams, byte by byte |
//! | `noise`, `replay` | the cluster's key, handshakes, sealing; which datagrams came already |
//! | `outgoing`, `incoming` | messages to numbered segments and back: repetition, windows, order |
//! | `path` | whether an address works in both directions, round trips |
//! | `association` | these together, and new keys now and then |
//! | `peer` | how an association begins and ends |
//! | `links`, `shared` | all peers, and the queues to the outside |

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
