//! A Ceph image as a block device, using the installed librados and librbd, which are loaded at run time.
//!
//! ```text
//!   users ══relay══▶ driver (dedicated reactor) ── rbd_aio_* ──▶ librbd's threads ── message ──▶ driver
//!   control thread (may block forever): opens the image, queries its size, takes its lock, closes it
//! ```
//!
//! librbd's cache is off, so an acknowledged write is on the OSDs and visible to all nodes. librbd cannot cancel a request. After a
//! timeout, all new requests therefore fail until librbd has finished the timed-out requests. This ensures that an old write never
//! overwrites a newer write.

mod address;
mod device;
mod driver;
mod fence_log;
mod lock;
mod queries;
mod sys;

pub use address::{AddressError, ImageAddress};
pub use device::Device;
pub use fence_log::FenceLog;
pub use lock::OtherClients;
pub use queries::{probe, probe_blocklisting};
