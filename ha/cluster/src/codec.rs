//! The encoding of the cluster's messages and stored records.

use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) fn encode(value: &(impl Serialize + ?Sized)) -> Vec<u8> {
    let encoded = postcard::to_stdvec(value);
    debug_assert!(encoded.is_ok(), "serializing into a vector cannot fail");
    encoded.unwrap_or_default()
}

/// Returns `None` if `bytes` is malformed, or continues after the value.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Some(value),
        _ => None,
    }
}
