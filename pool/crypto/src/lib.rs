//! The keys and ciphers of an encrypted pool.
//!
//! ```text
//!   node's key ─┬─ wraps ─▶ DataKey ─▶ AES-XTS: volumes, write log, catalog
//!   recovery key ┘
//!        └─ derives ─▶ backup key ─▶ AES-GCM: backups
//! ```
//!
//! The data key never changes, and is stored only in the two [`KeySlot`]s of the pool's labels.

pub mod envelope;
mod keys;
mod slots;
mod sys;

pub use keys::{DataKey, Key, KeyError, SECTOR_BYTES, SectorCipher};
pub use slots::{KeySlot, KeySlots};
