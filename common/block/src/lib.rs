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
//! - The flush guarantee also holds after a failed writeback. If a device reports such a failure only once, [`WriteLossTracker`]
//!   remembers it.

mod abortable;
mod buf;
mod device;
mod error;
mod fast_path;
mod gate;
mod memory;
mod notify;
mod null;
mod pages;
mod range_set;
mod registry;
mod request;
mod stream;
pub mod write_journal;
mod write_loss;

pub use abortable::AbortableChannel;
pub use buf::{Buf, DetachedBuf, Pool};
pub use device::{
    BlockDevice, Channel, ChannelContext, Features, Geometry, ResizeWatcher, ResizeWatchers, ShareId,
    SharedDiskInfo, check, check_range,
};
pub use error::{IoError, IoErrorKind};
pub use fast_path::{FastRead, PageLoan};
pub use gate::{FencedReads, Gate, GateState, GatedDevice};
pub use memory::{MemoryDevice, SparseBytes};
pub use notify::{ChannelNotifier, Notifiable, NotifyReceiver};
pub use null::NullDevice;
pub use pages::{PAGE_BYTES, PageReserve};
pub use range_set::RangeSet;
pub use registry::Registry;
pub use request::{Bufs, CompletionHandler, CompletionQueue, CopyHint, Extent, ExtentState, Op, Request};
pub use stream::{RxBatch, Segment, TxBatch};
pub use write_loss::{WriteLossTracker, WritebackErrorCheck};
