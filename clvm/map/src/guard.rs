//! A hook that must see a volume's data before it is overwritten.

use std::fmt;
use std::ops::Range;

use block::Caller;

/// Admits or delays the writes to a volume. See [`crate::Volume::set_guard`].
pub trait Guard: Send + Sync + fmt::Debug {
    /// Whether these bytes may be overwritten. If not, advances the start of `bytes` to the first byte that may not, and calls
    /// `caller` when a retry may succeed. This runs on any thread, and must not block.
    fn admits(&self, bytes: &mut Range<u64>, caller: &Caller) -> bool;
}
