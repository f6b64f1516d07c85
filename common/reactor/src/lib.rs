//! The reactor: one io_uring per thread, which handles everything that the thread waits for.
//!
//! ```text
//!            ┌────────────────────────────── one thread ───────────────────────────────┐
//!  sockets ──┤ Ring::submit_and_wait: submit operations, spin or sleep, reap results   │
//!  files   ──┤   ├─ sockets, mailboxes ──▶ Ring::next_event  ──▶ the engine            │
//!  timers  ──┤   └─ files ──▶ block::CompletionQueue ──▶ the requests' frames          │
//!  messages ─┤                                                                         │
//!            └─────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Invariants:
//!
//! - An operation owns its buffers and keeps its file open until the kernel has finished with it.
//! - Dropping the ring cancels every operation and waits for it before any buffer is freed.
//! - An idle thread sleeps in the kernel. It first spins for at most [`SPIN_NS_MAX`], but only if recent idle periods were short.
//!
//! This is the only crate that allows unsafe code throughout. Each block explains why it is sound.

#![allow(unsafe_code)]
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod blocking;
pub mod clock;
mod entropy;
pub mod file;
mod file_table;
mod handle;
mod huge_pages;
mod kernel_support;
mod liveness;
mod mailbox;
pub mod memory;
mod message;
pub mod net;
mod offload;
mod open_file;
mod reactor_thread;
pub mod realtime;
mod relay;
mod relay_table;
mod ring;
mod send;
mod served_device;
mod small_sectors;
mod zero_copy;

pub use blocking::BlockingDevice;
pub use entropy::SystemEntropy;
pub use file::{FileDevice, FileError, FileOptions, TAKEOVER_TIMEOUT, file_size};
pub use handle::Handle;
pub use mailbox::{Mailbox, MailboxFull, MailboxSender};
pub use reactor_thread::{Handler, HandlerRef, ReactorCallError, ReactorContext, ReactorThread};
pub use relay::relay;
pub use ring::{Event, Ring, SPIN_NS_MAX};
pub use served_device::{DeviceInbox, LocalChannel, ServedDevice};
pub use small_sectors::{SectorLocks, SmallSectorChannel, SmallSectorDevice};
