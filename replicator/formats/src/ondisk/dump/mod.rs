//! The text format of `drbdmeta dump-md`.

mod lexer;
mod read;
mod write;

pub use read::{DumpError, DumpReader};
pub use write::{BitmapPrinter, head};

/// Marks a dump whose activity log was not applied. Such a dump cannot be restored.
const UNCLEAN_MARKER: &str = "This_is_an_unclean_meta_data_dump._Don't_trust_the_bitmap.";
