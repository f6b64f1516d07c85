//! The node daemon's volume engine. It creates devices for active logical volumes, and changes their VGs while they are in use.
//!
//! ```text
//!   ACTIVATE, COMMIT ─▶ Volumes ─▶ Group: current metadata, open PVs, LVs in use
//!                          │         │ specs: what each LV consists of
//!                          │         ▼
//!                          │        Next: tables, images, stores ─▶ suspend, write the metadata, swap, resume
//!                          ▼
//!                       Keepers: one resync thread    Clerk: completes moves, handles PVs that appear late
//! ```
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod api;
mod clerk;
mod commit;
pub mod copy;
mod devices;
pub mod digits;
mod exchange;
mod group;
mod growth;
mod keepers;
mod kept;
mod lost;
mod made;
mod next;
mod pools;
mod probes;
mod refused;
mod rights;
mod spec;
mod start;
mod together;
mod volumes;

pub use clerk::Clerk;
pub use kept::{FILE, forget_saved};
pub use refused::Refused;
pub use start::Start;
pub use together::{Others, can_be_shared, is_clustered, is_recast, moved};
pub use volumes::{Around, Stacked, Volumes};
