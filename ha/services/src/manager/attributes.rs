//! Transient node attributes. Each node owns its table, and publishes all of it after every change.
//!
//! Queries see an attribute's current value. Rules see its effective value, which follows after the attribute's dampening delay.

use std::collections::BTreeMap;

use ha_conf::rm::{
    ATTRIBUTE_NAME_BYTES_MAX, ATTRIBUTE_VALUE_BYTES_MAX, ATTRIBUTES_MAX, is_attribute_name,
    is_attribute_value,
};
use serde::{Deserialize, Serialize};

use crate::manager::api::AttributeChange;

/// The maximum total size of the names and values of one node's attributes.
const TABLE_BYTES_MAX: usize = 32 * 1024;

/// Why an attribute cannot be changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum AttributeError {
    #[error(
        "invalid name: expected at most {ATTRIBUTE_NAME_BYTES_MAX} letters, digits and characters from _-.:@/+"
    )]
    InvalidName,
    #[error("invalid value: expected at most {ATTRIBUTE_VALUE_BYTES_MAX} bytes without control characters")]
    InvalidValue,
    #[error("invalid score: expected a number or INFINITY")]
    InvalidScore,
    #[error("standby and maintenance are stored in cluster.conf, so their lifetime must be forever")]
    NodeMode,
    #[error("the attribute is not set")]
    NotSet,
    #[error(
        "a node can have at most {ATTRIBUTES_MAX} transient attributes, with {TABLE_BYTES_MAX} bytes in total"
    )]
    TableFull,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TransientAttribute {
    value: String,
    /// The dampening delay.
    delay_ms: u64,
    /// Whether the attribute is hidden from rules and from the status.
    is_private: bool,
}

/// The current values of one node's attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AttributeTable(BTreeMap<String, TransientAttribute>);

/// Checks what can be checked without the table.
pub(crate) fn validate(name: &str, change: &AttributeChange) -> Result<(), AttributeError> {
    match change {
        _ if !is_attribute_name(name) => Err(AttributeError::InvalidName),
        AttributeChange::Set { .. } if ["standby", "maintenance"].contains(&name) => {
            Err(AttributeError::NodeMode)
        }
        AttributeChange::Set { value, .. } if !is_attribute_value(value) => Err(AttributeError::InvalidValue),
        _ => Ok(()),
    }
}

impl AttributeTable {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn value(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|attribute| attribute.value.as_str())
    }

    pub fn is_within_limits(&self) -> bool {
        let bytes: usize = self.0.iter().map(|(name, attribute)| name.len() + attribute.value.len()).sum();
        self.0.len() <= ATTRIBUTES_MAX && bytes <= TABLE_BYTES_MAX
    }

    /// Applies `change`, and returns whether the table is different afterwards.
    pub fn change(&mut self, name: &str, change: &AttributeChange) -> Result<bool, AttributeError> {
        validate(name, change)?;
        let mut next = self.clone();
        let old = self.0.get(name);

        match change {
            AttributeChange::Set { value, delay_ms, is_private } => {
                let delay_ms = delay_ms.or(old.map(|old| old.delay_ms)).unwrap_or_default();
                let is_private = *is_private || old.is_some_and(|old| old.is_private);
                next.0.insert(
                    name.to_owned(),
                    TransientAttribute { value: value.clone(), delay_ms, is_private },
                );
            }
            AttributeChange::Delay { delay_ms } => {
                next.0.get_mut(name).ok_or(AttributeError::NotSet)?.delay_ms = *delay_ms;
            }
            AttributeChange::Delete => drop(next.0.remove(name)),
        }

        if !next.is_within_limits() {
            return Err(AttributeError::TableFull);
        }

        Ok(std::mem::replace(self, next) != *self)
    }

    /// Returns the values of the attributes that are not private.
    pub fn public_values(&self) -> BTreeMap<String, String> {
        let all = self.0.iter().filter(|(_, attribute)| !attribute.is_private);
        all.map(|(name, attribute)| (name.clone(), attribute.value.clone())).collect()
    }

    fn public(&self, name: &str) -> Option<&TransientAttribute> {
        self.0.get(name).filter(|attribute| !attribute.is_private)
    }
}

/// What all members know about one node's attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PublishedAttributes {
    pub current: AttributeTable,
    effective: AttributeTable,
}

impl PublishedAttributes {
    /// Creates the entry for a node that has just joined. Its values take effect without a delay.
    pub fn new(table: &AttributeTable) -> PublishedAttributes {
        let mut effective = table.clone();
        effective.0.retain(|_, attribute| !attribute.is_private);
        PublishedAttributes { current: table.clone(), effective }
    }

    /// Replaces the current values, and returns whether any effective value has changed.
    pub fn update(&mut self, table: &AttributeTable) -> bool {
        self.current = table.clone();

        // Deleted attributes that wait for their delays must not accumulate.
        let is_overfull = self.effective.0.len() > 2 * ATTRIBUTES_MAX;
        let due: Vec<String> = self
            .pending()
            .filter(|(_, delay_ms)| *delay_ms == 0 || is_overfull)
            .map(|(name, _)| name.clone())
            .collect();

        for name in due.iter() {
            self.apply(name);
        }

        !due.is_empty()
    }

    /// Makes the current value of an attribute its effective value.
    pub fn apply(&mut self, name: &str) {
        match self.current.public(name) {
            Some(attribute) => self.effective.0.insert(name.to_owned(), attribute.clone()),
            None => self.effective.0.remove(name),
        };
    }

    /// Returns the attributes whose current values are not effective yet, each with its delay.
    pub fn pending(&self) -> impl Iterator<Item = (&String, u64)> {
        let changed = self.current.0.iter().filter(|(name, attribute)| {
            !attribute.is_private && self.effective.value(name) != Some(attribute.value.as_str())
        });
        let deleted = self.effective.0.iter().filter(|(name, _)| self.current.public(name).is_none());

        changed.chain(deleted).map(|(name, attribute)| (name, attribute.delay_ms))
    }

    pub fn effective_values(&self) -> BTreeMap<String, String> {
        self.effective.public_values()
    }
}
