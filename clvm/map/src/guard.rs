//! Somebody who has to see bytes of a volume before they are changed.

use std::fmt;
use std::ops::Range;

use block::Caller;

/// See the module, and [`crate::Volume::set_guard`].
pub trait Guard: Send + Sync + fmt::Debug {
    /// Whether these bytes may be changed. If not, they begin where the first ones are that may not, and `caller` is called when it is
    /// worth asking again. On any thread; it must not block.
    fn admits(&self, bytes: &mut Range<u64>, caller: &Caller) -> bool;
}
