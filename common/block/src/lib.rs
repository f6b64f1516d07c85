//! Block devices: what backs a logical unit, a replica or a volume.
//!
//! ```text
//!   user of a device ── submit(Request) ──▶ layer ── submit ──▶ layer ── submit ──▶ device
//!        ▲                                    │ pushes its frame                     │
//!        └──────── complete(Request) ◀────────┴────────◀──── CompletionQueue ◀───────┘
//! ```
//!
//! A [`BlockDevice`] is shared between threads; [`BlockDevice::open`] makes a [`Channel`] that belongs to one thread.
//! A [`Request`] is an owned object that carries its buffers and its completion frames. `submit` never blocks and never
//! completes inside itself: a finished request goes to the thread's [`CompletionQueue`], and the thread runs that
//! queue once a turn. A layer pushes a frame of its own before it passes a request down and gets it back first.
//! What takes no waiting needs no request: [`Channel::read_now`], [`Channel::write_now`].
//!
//! Invariants: every request that was submitted is completed exactly once, by the thread that submitted it (a request
//! dropped with frames left panics in debug builds); a completed read has all of its bytes; a completed flush means
//! that every write completed before the flush was submitted is on the medium, as does a completed FUA write for itself. That
//! holds after failures too: a device whose medium forgets them has its channels guarded by [`Losses`].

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
