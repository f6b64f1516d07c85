//! Typed operations, so that the compiler checks that a command and the daemon agree on a request and its reply.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// An operation of the control socket. Declare one with [`operations!`](crate::control::operations).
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

    /// Serializes the arguments. [`operations!`](crate::control::operations) implements this and `decode_reply`
    /// without generics, so that they are compiled once, and not in every crate that sends the request.
    fn encode_request(request: &Self::Request) -> serde_json::Result<Value> {
        serde_json::to_value(request)
    }

    /// Parses the result.
    fn decode_reply(reply: Value) -> serde_json::Result<Self::Reply> {
        serde_json::from_value(reply)
    }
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

        impl $crate::control::Operation for $marker {
            const NAME: &'static str = $name;
            type Request = $request;
            type Reply = $reply;

            #[inline(never)]
            fn encode_request(request: &Self::Request) -> $crate::control::json::Result<$crate::control::json::Value> {
                $crate::control::json::to_value(request)
            }

            #[inline(never)]
            fn decode_reply(reply: $crate::control::json::Value) -> $crate::control::json::Result<Self::Reply> {
                $crate::control::json::from_value(reply)
            }
        }
    )+};
}
