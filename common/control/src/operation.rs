//! Typed operations, so that the compiler checks that a command and the daemon agree on a request and its reply.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// An operation of the control socket. Declare one with [`operations!`](crate::operations).
///
/// The previous release's commands and daemon use the same name and the same JSON formats for request and reply. New fields must
/// therefore be optional.
pub trait Operation {
    /// The name on the wire, such as `iscsi.login`.
    const NAME: &'static str;
    /// The arguments. `()` is sent as `null`; a handler accepts any body in its place.
    type Request: Serialize + DeserializeOwned + 'static;
    /// The result.
    type Reply: Serialize + DeserializeOwned;
}

/// The reply of an operation that has no result. It is sent as `{}`, and any reply is accepted in its place.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Done {}

impl<'de> Deserialize<'de> for Done {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Done, D::Error> {
        serde::de::IgnoredAny::deserialize(deserializer).map(|_| Done {})
    }
}

/// Declares operations as `Marker = "wire.name": Request => Reply;`.
#[macro_export]
macro_rules! operations {
    ($($(#[$doc:meta])* $marker:ident = $name:literal: $request:ty => $reply:ty;)+) => {$(
        $(#[$doc])*
        #[derive(Debug)]
        pub enum $marker {}

        impl $crate::Operation for $marker {
            const NAME: &'static str = $name;
            type Request = $request;
            type Reply = $reply;
        }
    )+};
}
