//! Versioned files for the data that a state machine persists, in the format that the state machine defines.

use runtime::state;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Stores a value as a file with version 1. Version 0 had the same fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct VersionedFile<T>(pub T);

impl<T: Serialize + DeserializeOwned> state::Stored for VersionedFile<T> {
    const VERSION: u32 = 1;

    fn next(_: u32, fields: Map<String, Value>) -> Result<Map<String, Value>, state::UpgradeError> {
        Ok(fields)
    }
}
