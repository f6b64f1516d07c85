//! The small value that a resource carries from one lock holder to the next.

use serde::{Deserialize, Serialize};

/// The size of a value block in bytes.
pub const VALUE_BYTES: usize = 32;

/// The limit for a value block's sequence number. No real value is written this often.
pub(crate) const VALUE_SEQUENCE_MAX: u64 = 1 << 62;

/// A value block as one node knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueBlock {
    /// The sequence number, which counts writes. A greater number means a newer value.
    pub number: u64,
    /// Whether this is known to be the last value written.
    pub valid: bool,
    /// The content of the value block.
    pub bytes: [u8; VALUE_BYTES],
}
