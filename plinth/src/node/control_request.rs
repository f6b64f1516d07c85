//! TRANSITIONAL

pub use control::ControlRequest;
use control::Failure;
use serde::Serialize;
use serde_json::{Value, json};

/// Serializes a reply.
pub fn answer(content: impl Serialize) -> Result<Value, Failure> {
    serde_json::to_value(content).map_err(|e| Failure::new("other", e.to_string()))
}

/// The empty reply of a successful operation.
pub fn done() -> Value {
    json!({})
}
