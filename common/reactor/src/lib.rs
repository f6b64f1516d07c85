//! The reactor: one io_uring a thread, and on it everything that the thread waits for.
//!
//! ```text
//!            ┌────────────────────────────── one thread ───────────────────────────────┐
//!  sockets ──┤ Ring::turn: submit what was queued, spin or sleep, take completions      │
//!  files   ──┤   ├─ sockets, mailboxes ──▶ Ring::next_event  ──▶ the engine             │
//!  timers  ──┤   └─ files ──▶ block::CompletionQueue ──▶ frames of the requests         │
//!  mail    ──┤                                                                          │
//!            └───────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Invariants: an operation owns its buffers and keeps its file open until the kernel is done with it; dropping the
//! ring cancels and waits for every operation before any buffer is freed; a thread that has nothing to do sleeps in the
//! kernel, and spins at most [`SPIN_NS_MAX`] before it does, only while recent gaps were short.
//!
//! This is the one crate with unsafe code: each block says why it is sound.

#![allow(unsafe_code)]
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod blocking;
pub mod clock;
mod entropy;
pub mod file;
mod handle;
mod home;
mod huge;
mod loan;
mod mailbox;
pub mod net;
mod relay;
mod ring;
mod send;
mod served;
mod slot;
pub mod urgent;

pub use blocking::Blocking;
pub use entropy::SystemEntropy;
pub use file::{FileDevice, FileError, FileOptions, TAKEOVER_WAIT};
pub use handle::Handle;
pub use home::{AskError, Home, HomeContext, Resident, ResidentRef};
pub use mailbox::{Mailbox, MailboxFull, Post};
pub use relay::relay;
pub use ring::{Event, Ring, SPIN_NS_MAX};
pub use served::{Inbox, Port, ServedDevice};
