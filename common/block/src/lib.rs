//! Block devices, which back logical units, replicas and volumes.
//!
//! ```text
//!   user of a device ── submit(Request) ──▶ layer ── submit ──▶ layer ── submit ──▶ device
//!        ▲                                    │ pushes its frame                     │
//!        └──────── complete(Request) ◀────────┴────────◀──── CompletionQueue ◀───────┘
//! ```
//!
//! A [`BlockDevice`] is shared between threads, and [`BlockDevice::open`] creates a [`Channel`] that belongs to one thread. A
//! [`Request`] is an owned object that carries its buffers and its completion frames. `submit` never blocks and never completes a
//! request itself: completed requests go to the thread's [`CompletionQueue`], which the thread runs once per loop iteration. A
//! layer pushes its own frame before it passes a request down, and so sees the completion first. I/O that needs no waiting can
//! use the fast path, without a request: [`Channel::read_now`], [`Channel::write_now`].
//!
//! Invariants:
//!
//! - Every submitted request completes exactly once, on the submitting thread. Dropping a request with frames left panics in
//!   debug builds.
//! - A completed read contains all of its data.
//! - After a flush completes, every write that completed before the flush was submitted is on stable storage. So is a completed
//!   FUA write.
//! - This also holds after failures: [`Losses`] guards the channels of a device that would otherwise forget them.

mod at_once;
mod buf;
mod calls;
mod device;
mod error;
mod gate;
mod losses;
mod memory;
mod null;
mod pages;
mod registry;
mod request;
mod stream;
mod tether;

pub use at_once::{Found, Loan};
pub use buf::{Buf, LooseBuf, Pool};
pub use calls::{Called, Caller, Calls};
pub use device::{
    BlockDevice, Channel, ChannelContext, Common, Features, Geometry, ResizeWatcher, Watchers, check,
};
pub use error::{IoError, IoErrorKind};
pub use gate::{FencedReads, Gate, GateState, Gated};
pub use losses::{Losses, News};
pub use memory::{MemoryDevice, SparseBytes};
pub use null::NullDevice;
pub use pages::{PAGE_BYTES, Reserve};
pub use registry::Registry;
pub use request::{Bufs, Complete, CompletionQueue, Extent, ExtentState, Op, Request};
pub use stream::{RxBatch, Segment, TxBatch};
pub use tether::Tether;
