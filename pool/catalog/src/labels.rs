//! The labels of volumes, which the pool only stores.

use std::collections::BTreeMap;

use crate::error::check_limit;
use crate::names::{NAME_BYTES_MAX, is_word};
use crate::{ErrorKind, PoolResult, Volume};

const LABELS_MAX: usize = 16;
/// Enough for the name of a Kubernetes object.
const VALUE_CHARS_MAX: usize = 253;
/// With this limit, the labels of all volumes fill at most half of the catalog.
const TOTAL_BYTES_MAX: usize = 1024;

pub(crate) fn check_key(key: &str) -> PoolResult {
    if is_word(key, NAME_BYTES_MAX, "._/-") {
        return Ok(());
    }

    Err(ErrorKind::Invalid.error(format!(
        "invalid label {key:?}: expected 1 to {NAME_BYTES_MAX} letters, digits and ._/-, starting with a letter or digit"
    )))
}

pub(crate) fn check(labels: &BTreeMap<String, String>) -> PoolResult {
    for (key, value) in labels {
        check_key(key)?;

        if value.chars().count() > VALUE_CHARS_MAX || base::text::escape_unprintable(value) != *value {
            return Err(ErrorKind::Invalid.error(format!(
                "invalid value of label {key}: expected up to {VALUE_CHARS_MAX} printable characters"
            )));
        }
    }

    let bytes = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    check_limit(labels.len(), LABELS_MAX, "labels for one volume")?;
    check_limit(bytes, TOTAL_BYTES_MAX, "bytes in the labels of one volume")
}

impl Volume {
    /// Whether the volume matches `KEY` or `KEY=VALUE`.
    pub fn has_label(&self, selector: &str) -> bool {
        let labels = &self.extras.labels;

        match selector.split_once('=') {
            Some((key, expected)) => labels.get(key).is_some_and(|value| value == expected),
            None => labels.contains_key(selector),
        }
    }
}
