//! The broadcasts about directory locks. They only shorten the wait of an open, so safety does not depend on them.

use serde::{Deserialize, Serialize};

/// Mounts of every release parse the first four bytes as an empty list of byte-range locks. The last byte is the version.
const PREFIX: &[u8] = b"\x01\0\0\0dirs\x01";
/// The maximum number of notices in one message.
pub(super) const NOTICES_MAX: usize = 1024;

/// A notice about the directory with this file ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Notice {
    /// An open is waiting for the glock.
    Query(u64),
    /// The reply of a holder that cannot release the glock.
    Pinned(u64),
}

pub(super) fn encode(notices: &[Notice]) -> Vec<u8> {
    let encoded = postcard::to_extend(notices, PREFIX.to_vec());
    debug_assert!(encoded.is_ok(), "{encoded:?}");
    encoded.unwrap_or_default()
}

/// Returns `None` if `bytes` is another kind of message.
pub(crate) fn decode(bytes: &[u8]) -> Option<Vec<Notice>> {
    postcard::from_bytes(bytes.strip_prefix(PREFIX)?).ok()
}

#[cfg(feature = "fuzzing")]
pub(crate) fn fuzz(bytes: &[u8]) {
    if let Some(notices) = decode(&[PREFIX, bytes].concat()) {
        assert_eq!(decode(&encode(&notices)), Some(notices));
    }
}
