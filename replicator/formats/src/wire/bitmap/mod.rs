//! Bitmap transfer. A bitmap marks a device's changed blocks, with one bit per 4 KiB, and travels in packets of at most 4096
//! bytes.
//!
//! Each node sends its bitmap from the first bit to the last. A packet holds plain words (BITMAP) or run lengths (COMPRESSED_BITMAP),
//! and the sender may choose the format for each packet. A COMPRESSED_BITMAP that reaches the last bit ends the transfer. If a BITMAP
//! reaches the last bit, an empty BITMAP follows to end the transfer. Neither node needs the whole bitmap in memory, because the
//! encoder and the decoder work with runs of set bits.

mod plain;
mod receive;
mod runs;
mod send;

pub use receive::{BitmapDecoder, BitmapError, SetRuns};
pub use send::BitmapEncoder;

#[cfg(test)]
mod tests;
