//! The text format of `drbdmeta dump-md`.

mod lexer;
mod read;
mod write;

pub use read::{Dump, DumpError};
pub use write::{Words, head};

/// Marks a dump whose activity log was not applied. Such a dump cannot be restored.
const UNCLEAN: &str = "This_is_an_unclean_meta_data_dump._Don't_trust_the_bitmap.";
