//! The bitmap: one bit for each block of 4 KiB that may differ from the peer's.

mod cache;
mod cursor;
mod page;

pub use cache::{Bitmap, BitmapError, BitmapVersion, PageIo, PinResult};
pub use cursor::{BitmapCursor, CursorResult};
pub use page::PAGE_BITS;
