//! A hook that can delay a write, so that the hook can read the old data before it is overwritten.

use std::fmt;
use std::ops::Range;

use block::ChannelNotifier;

/// Admits or delays the writes to a volume. See [`crate::map::MappedVolume::set_guard`].
pub trait WriteGuard: Send + Sync + fmt::Debug {
    /// Whether these bytes may be overwritten. If not, advances the start of `bytes` to the first blocked byte, and signals
    /// `notifier` when a retry may succeed. This runs on any thread, and must not block.
    fn admits(&self, bytes: &mut Range<u64>, notifier: &ChannelNotifier) -> bool;
}
